"""UDP listeners: flows by source, answers from where they are expected, limits, lost backends."""

import os
import socket
from collections import Counter

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.model import Address, BackendState
from meshlb.net.descriptors import fd_limit_for_udp_listener
from meshlb.proxy.listeners.udp import DATAGRAMS_PER_EVENT_MAX, UdpListener
from meshlb.proxy.listeners.udp_backlog import BUFFER_BYTES_MAX
from meshlb.proxy.listeners.udp_flow import REPLIES_PER_EVENT_MAX
from tests.descriptors import descriptors_left, open_descriptors
from tests.runtime.proxy.listeners.udp_rig import BY_ADDRESS, Port, UdpRig, running
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import eventually

LARGEST = 65_507


@pytest.mark.parametrize("bind", ["127.0.0.1:0", "[::1]:0", "0.0.0.0:0", "[::]:0"])
async def test_datagrams_of_any_size_go_both_ways_and_are_counted(bind):
    async with running(bind=bind) as rig:
        host = "::1" if bind.startswith("[") else "127.0.0.1"
        client = rig.client(host)
        for size in (1, 1_400, LARGEST if host == "127.0.0.1" else 60_000):
            await rig.send(client, b"q" * size, host)
            assert await rig.backends["s1"].hear() == b"q" * size
            await rig.backends["s1"].answer(b"a" * size)
            assert await client.hear() == b"a" * size
            assert client.peer[:2] == (host, rig.address.port)
        assert rig.flows == 1
        assert (
            rig.plane.stats.counters.relayed_up_bytes
            == rig.plane.stats.counters.relayed_down_bytes
            > 1_400
        )


async def test_a_wildcard_listener_answers_from_the_address_that_was_asked():
    async with running(bind="0.0.0.0:0") as rig:
        client = rig.client()
        for host in ("127.0.0.1", "127.0.0.55", "127.0.0.56"):
            await rig.send(client, b"question", host)
            await rig.backends["s1"].hear()
            await rig.backends["s1"].answer(b"answer")
            await client.hear()
            assert client.peer[0] == host
        assert rig.flows == 3


async def test_each_source_is_a_flow_of_its_own():
    async with running("s1", "s2") as rig:
        one, other = rig.client(), rig.client()
        for _ in range(2):
            await rig.exchange(one, "s1")
            await rig.exchange(other, "s2")
        assert rig.flows == 2
        await one.nothing()


async def test_flows_of_one_address_are_pinned_to_one_backend_by_one_claim():
    async with running("s1", "s2", pool=f'balance = "round-robin"\n{BY_ADDRESS}') as rig:
        for _ in range(3):
            await rig.exchange(rig.client("127.0.0.9"), "s1")
        await rig.exchange(rig.client("127.0.0.10"), "s2")
        assert len(rig.table.claims) == 2


async def test_a_burst_that_comes_while_the_node_is_busy_arrives():
    async with running() as rig:
        lines = [b"line %d" % number for number in range(400)]
        rig.send_at_once(rig.client(), *lines)
        assert [await rig.backends["s1"].hear() for _ in lines] == lines


async def test_datagrams_that_the_kernel_could_not_keep_are_counted():
    async with running() as rig:
        size, sent = 60_000, 300
        rig.send_at_once(rig.client(), *[bytes(size)] * sent)
        counters = rig.plane.stats.counters
        await eventually(
            lambda: counters.relayed_up_bytes // size + rig.dropped.get("unread", 0) == sent
        )
        assert rig.dropped["unread"] > 0
        assert any(each.outcomes["overloaded///"] for each in counters.listeners.values())


async def test_waiting_datagrams_are_limited_over_all_flows():
    async with running(pool=BY_ADDRESS) as rig:
        rig.table.answers = trio.Event()
        listener = rig.plane.listeners.current[0]
        each = 26
        for number in range(6):
            client = rig.client(f"127.0.0.{number + 2}")
            for count in range(each):
                await rig.send(client, bytes(60_000))
                sent = (number * each + count + 1) * 60_000
                await eventually(lambda sent=sent: taken(listener) == sent)
        assert BUFFER_BYTES_MAX - 60_000 < listener.backlogs.size_bytes <= BUFFER_BYTES_MAX
        rig.plane.listeners.current[0].clients.cut()
        assert listener.backlogs.size_bytes == 0


def taken(listener: UdpListener) -> int:
    """Bytes that wait, and those of datagrams of 60,000 that were dropped."""
    dropped = listener.counters.datagrams_dropped.get("waiting", 0)
    return (listener.backlogs.size_bytes // 60_000 + dropped) * 60_000


async def test_a_new_source_beyond_the_limit_takes_the_place_of_the_one_silent_for_longest():
    async with running(listener="max_connections = 2") as rig:
        first, second, third = (rig.client() for _ in range(3))
        await rig.exchange(first, "s1")
        await rig.exchange(second, "s1")
        await rig.exchange(first, "s1")
        of_first = rig.backends["s1"].peer
        await rig.exchange(third, "s1")
        assert (rig.flows, rig.dropped) == (2, {"flow-evicted": 1})
        await rig.exchange(first, "s1")
        assert rig.backends["s1"].peer == of_first, "the flow in use was the one to go"
        await rig.exchange(second, "s1")


async def test_flows_leave_descriptors_to_others():
    count = 100 + open_descriptors()  # Flows get a share of the limit, not of what is free.
    with descriptors_left(count):
        async with running() as rig:
            for number in range(count):
                client = rig.client()
                await rig.send(client, b"%d" % number)
                assert await rig.backends["s1"].hear() == b"%d" % number
                rig.clients.remove(client)
                client.close()
            assert rig.flows == fd_limit_for_udp_listener()
            assert set(rig.dropped) == {"flow-evicted"}


async def test_a_silent_flow_ends_and_a_later_datagram_begins_another(unhurried):
    async with running(listener='timeouts = { idle = "100ms" }') as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        before = rig.backends["s1"].peer
        await eventually(lambda: rig.flows == 0)
        assert (rig.flows, rig.backend("s1").connections) == (0, 0)
        await rig.exchange(client, "s1")
        assert rig.backends["s1"].peer != before


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
async def test_a_backend_whose_port_is_closed_loses_its_flows_to_another(pool):
    async with running("s1", "s2", pool=pool) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        rig.backends["s1"].close()
        with capture_logs():
            heard: list[bytes] = []

            async def listen() -> None:
                heard.append(await rig.backends["s2"].hear())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(listen)
                while not heard:  # What the dead backend was sent is lost, as UDP is.
                    await rig.send(client, b"again")
                    await trio.sleep(0.01)
            await rig.backends["s2"].answer(b"moved")
            assert await client.hear() == b"moved"
        assert rig.flows == 1


async def test_flows_leave_a_backend_that_is_taken_out_of_service():
    async with running("s1", "s2", pool=BY_ADDRESS) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        await rig.exchange(client, "s1")
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        await rig.exchange(client, "s2")
        assert rig.backend("s1").connections == 0
        assert rig.plane.stats.counters.sessions == {"app/known": 0, "app/new": 1, "app/keyless": 0}


async def test_without_any_backend_datagrams_are_dropped_and_counted():
    async with running() as rig:
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        client = rig.client()
        for _ in range(3):
            await rig.send(client, b"question")
        await eventually(lambda: rig.dropped.get("no-backend") == 3)
        assert (rig.flows, rig.dropped) == (0, {"no-backend": 3})
        rig.backend("s1").set_admin_state(BackendState.UP)
        await rig.exchange(client, "s1")


async def test_a_probe_finds_a_closed_port_and_takes_silence_for_health():
    async with running("s1", "s2") as rig:
        with capture_logs():
            rig.backends["s1"].close()
            await eventually(lambda: rig.backend("s1").state is BackendState.DOWN)
            assert "refused" in rig.backend("s1").reason
            assert rig.backend("s2").state is BackendState.UP
            await rig.exchange(rig.client(), "s2")
            rig.backends["s1"] = Port(port=rig.backends["s1"].port)
            await eventually(lambda: rig.backend("s1").state is BackendState.UP)


async def test_a_node_that_leaves_lets_flows_fall_silent_and_begins_none():
    async with running() as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        async with trio.open_nursery() as nursery:

            async def drain() -> None:
                await rig.plane.drain(timeout_s=NEVER_S)

            nursery.start_soon(drain)
            await eventually(lambda: rig.plane.draining)
            await rig.exchange(client, "s1")
            stranger = rig.client()
            await rig.send(stranger, b"too late")
            await eventually(lambda: rig.dropped.get("draining") == 1)
        assert (rig.flows, rig.dropped) == (0, {"draining": 1})


async def test_a_host_name_is_looked_up_for_each_flow():
    async with running() as rig:
        rig.backend("s1").address = Address("localhost", rig.backends["s1"].port)
        await rig.exchange(rig.client(), "s1")


@pytest.mark.plants_bug
async def test_a_flow_that_strikes_a_bug_ends_and_the_others_go_on():
    async with running(pool=BY_ADDRESS) as rig:
        well, ill = rig.client(), rig.client("127.0.0.2")
        await rig.exchange(well, "s1")
        chooser = rig.plane.pools["app"].chooser
        chooser.route, route = (lambda *_: 1 / 0), chooser.route
        with capture_logs() as logs:
            await rig.send(ill, b"question")
            await eventually(lambda: bool(logs))
        assert [line["event"] for line in logs] == ["internal error on a connection; closing it"]
        chooser.route = route
        await rig.exchange(well, "s1")
        await rig.exchange(ill, "s1")


async def test_a_silent_flow_renews_a_pin_with_a_short_ttl():
    async with running(pool='sticky = [{ by = "source-ip", ttl = "1s" }]') as rig:
        await rig.exchange(rig.client(), "s1")
        await eventually(lambda: len(rig.table.touched) + len(rig.table.claims) > 2)


async def test_a_burst_of_replies_is_read_over_several_batches():
    async with running() as rig:
        backend, client = rig.backends["s1"], rig.client()
        await rig.exchange(client, "s1")
        per_batch = counted_by_batch(rig, client)
        with socket.socket(fileno=os.dup(backend.sock.fileno())) as sock:
            for _ in range(2 * REPLIES_PER_EVENT_MAX):
                sock.sendto(b"x", backend.peer)
        await eventually(lambda: per_batch.total() == 2 * REPLIES_PER_EVENT_MAX)
        assert max(per_batch.values()) <= REPLIES_PER_EVENT_MAX


async def test_a_burst_of_datagrams_is_read_over_several_batches():
    async with running() as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        per_batch = counted_by_batch(rig, rig.backends["s1"])
        rig.send_at_once(client, *[b"x"] * (2 * DATAGRAMS_PER_EVENT_MAX))
        await eventually(lambda: per_batch.total() == 2 * DATAGRAMS_PER_EVENT_MAX)
        assert max(per_batch.values()) <= DATAGRAMS_PER_EVENT_MAX


def counted_by_batch(rig: UdpRig, port: Port) -> Counter[int]:
    """Count the bytes that `port` receives in each batch of the node's reactor."""
    reactor, counts = rig.plane._reactor, Counter[int]()

    def count() -> None:
        try:
            while True:
                counts[reactor.batch] += len(os.read(port.sock.fileno(), 100))
        except BlockingIOError:
            reactor.call_after_batch(count)

    reactor.call_after_batch(count)
    return counts


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
async def test_a_shorter_idle_time_out_soon_applies_to_an_existing_flow(unhurried, pool):
    async def leap() -> None:
        for _ in range(3):
            unhurried.jump(5)
            await trio.testing.wait_all_tasks_blocked()

    async with running(listener='timeouts = { idle = "1h" }', pool=pool) as rig:
        await rig.exchange(rig.client(), "s1")
        await leap()
        (listener,) = rig.plane.listeners.current
        timeouts = listener.timeouts.model_copy(update={"idle_s": 1.0})
        listeners = (listener.settings.model_copy(update={"timeouts": timeouts}),)
        await rig.plane.apply(rig.plane.settings.model_copy(update={"listeners": listeners}))
        assert rig.flows == 1
        await leap()
        assert rig.flows == 0


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
async def test_a_busy_flow_leaves_a_stand_in_once_its_backend_is_back(unhurried, pool):
    async with running(
        "s1", "s2", pool=pool, is_probed=False, last="backup = true\nsticky = false"
    ) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        for state, name in (BackendState.MAINTENANCE, "s2"), (BackendState.UP, "s1"):
            rig.backend("s1").set_admin_state(state)
            sources = set()
            for _ in range(2):
                for _ in range(16):
                    unhurried.jump(0.5)
                    await trio.testing.wait_all_tasks_blocked()
                await rig.exchange(client, name)
                sources.add(rig.backends[name].peer)
            assert len(sources) == 1, "the flow was ended without a reason"


@pytest.mark.plants_bug
async def test_a_failing_check_of_access_drops_the_datagram_and_keeps_the_listener(monkeypatch):
    async with running(listener='from = ["127.0.0.0/8"]') as rig:
        with monkeypatch.context() as patch, capture_logs() as logs:
            patch.setattr(UdpListener, "admit", lambda *_: 1 / 0)
            await rig.send(rig.client(), b"refused")
            await eventually(lambda: bool(logs))
        await rig.exchange(rig.client(), "s1")


@pytest.mark.plants_bug
@pytest.mark.plain
async def test_a_listener_whose_handler_has_failed_reads_again(monkeypatch):
    async with running() as rig:
        monkeypatch.setattr(UdpListener, "count_unread", lambda *_: 1 / 0)
        for _ in range(2):
            await rig.exchange(rig.client(), "s1")
        monkeypatch.undo()
