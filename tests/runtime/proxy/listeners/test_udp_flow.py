"""UDP flows through restarts of their backend, splits, drains and upgrades; and their log lines."""

import errno
import json
import socket
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock, wait_all_tasks_blocked

from meshlb.config import Settings
from meshlb.config.values.kinds import ServicePort
from meshlb.model import POSITIONS, Address, BackendState
from meshlb.outcomes import Reason
from meshlb.proxy.listeners.udp import REFUSED_SOURCES_MAX
from meshlb.proxy.listeners.udp_flow import RESENDABLE_BYTES_MAX
from meshlb.proxy.upgrade.flow_handover import adopt_flows, release_flows
from meshlb.upstream.backend import ALL_ADDRESSES
from tests.peers.harness.network import Network
from tests.runtime.proxy.listeners.udp_rig import (
    BY_ADDRESS,
    Port,
    UdpRig,
    running,
    send_while_stopped,
    start_again,
)
from tests.runtime.proxy.no_pods import NoPods
from tests.runtime.proxy.rig import eventually


@pytest.fixture(autouse=True)
def _quiet():
    with capture_logs():
        yield


@pytest.mark.parametrize(("names", "pool"), [(("s1", "s2"), BY_ADDRESS), (("s1",), "")])
async def test_datagrams_wait_for_a_restart_and_arrive_once_from_the_same_port(names, pool):
    async with running(*names, pool=pool, is_probed=False) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        source = rig.backends["s1"].peer
        for lines in ([b"alone"], [b"1", b"2", b"3"]):
            await send_while_stopped(rig, client, *lines)
            backend = start_again(rig)
            assert [await backend.hear() for _ in lines] == lines
            await rig.exchange(client, "s1")
            assert backend.peer == source


async def test_a_new_flow_of_a_pinned_client_waits_for_a_restart():
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
        await rig.exchange(rig.client(), "s1")
        await send_while_stopped(rig, rig.client(), b"query")
        assert await start_again(rig).hear() == b"query"


async def test_a_refused_datagram_beyond_the_limit_is_not_sent_again():
    async with running(is_probed=False) as rig:
        await send_while_stopped(rig, rig.client(), bytes(RESENDABLE_BYTES_MAX + 1), b"small")
        assert await start_again(rig).hear() == b"small"
        assert rig.dropped == {"unsent": 1}


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
async def test_datagrams_go_elsewhere_if_the_port_stays_closed(pool):
    async with running("s1", "s2", pool=pool, is_probed=False) as rig:
        await send_while_stopped(rig, rig.client(), b"1", b"2")
        assert [await rig.backends["s2"].hear() for _ in range(2)] == [b"1", b"2"]
        assert not any(rig.plane.listeners.current[0].closed_ports.values())


async def test_a_drain_that_closes_tunnels_ends_a_busy_flow():
    async with running("s1", "s2") as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        rig.plane.backend_closing.close(rig.backend("s1"), 0)
        await rig.exchange(client, "s1")
        rig.plane.backend_closing.close(rig.backend("s1"), POSITIONS)
        await rig.exchange(client, "s2")


async def test_a_released_flow_continues_with_its_replies_and_has_one_log_line(tmp_path):
    log = tmp_path / "access.log"
    async with running("s1", "s2", listener=f'access_log = "{log}"') as rig:
        client, (listener,) = rig.client(), rig.plane.listeners.current
        await rig.exchange(client, "s1")
        listener.park()
        messages = release_flows(rig.plane)
        await rig.backends["s1"].answer(b"late")
        adopt_flows(rig.plane, messages)
        listener.unpark()
        assert await client.hear() == b"late"
        await rig.exchange(client, "s1")
    (line,) = map(json.loads, log.read_text().splitlines())
    counts = {"bytes": 28, "datagrams": 3, "received_bytes": 16, "received_datagrams": 2}
    assert line.items() >= {**counts, "backend": "s1", "ended_by": "node"}.items()


async def test_datagrams_that_wait_for_a_claim_move_with_their_flow():
    async with running(pool=BY_ADDRESS) as rig:
        rig.table.answers, (listener,) = trio.Event(), rig.plane.listeners.current
        await rig.send(rig.client(), b"early")
        await eventually(lambda: rig.flows == 1)
        listener.park()
        adopt_flows(rig.plane, release_flows(rig.plane))
        listener.unpark()
        rig.table.answers.set()
        assert await rig.backends["s1"].hear() == b"early"
        await rig.backends["s1"].nothing()


@pytest.mark.parametrize(("sources", "each"), [(1, 60), (REFUSED_SOURCES_MAX + 4, 1)])
async def test_refused_datagrams_do_not_count_as_a_client_each(unhurried, sources, each):
    async with running(listener='from = ["192.0.2.0/24"]') as rig:
        for _ in range(sources):
            rig.send_at_once(rig.client(), *[b"x"] * each)
        while rig.dropped.get("refused", 0) + rig.dropped.get("unread", 0) < sources * each:
            await trio.lowlevel.checkpoint()
        counters = rig.plane.stats.counters.listeners["dns"]
        assert counters.accepted == counters.unserved == min(sources, REFUSED_SOURCES_MAX)
        assert rig.flows == 0


async def test_a_machine_that_reports_few_refusals_is_not_taken_to_be_back():
    with Network() as network:
        near, far = network.host(), network.host()
        with near.entered():
            async with running(is_probed=False) as rig:
                port = rig.backends["s1"].port
                rig.backend("s1").address = Address(far.address, port)
                await send_while_stopped(rig, rig.client(), b"line")
                with socket.socket(type=socket.SOCK_DGRAM) as other:
                    for _ in range(10):  # This uses up the kernel's first six reports.
                        other.sendto(b"", (far.address, port))
                await trio.sleep(1.5)
                with far.entered():
                    rig.backends["s1"] = Port(far.address, port)
                assert await rig.backends["s1"].hear() == b"line"


async def test_a_datagram_that_is_too_long_for_a_router_reaches_the_same_backend():
    with Network() as network:
        near, router, far = network.host(), network.host(), network.host()
        near.ip(f"route add {far.address} via {router.address}")
        router.ip(f"route add {far.address} dev eth0 mtu lock 1280")
        with router.entered():
            try:
                Path("/proc/sys/net/ipv4/ip_forward").write_text("1")  # noqa: ASYNC240 - no disk
            except OSError as error:
                pytest.skip(f"a namespace cannot be a router here: {error.strerror}")
        with near.entered():
            async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
                with far.entered():
                    backend = rig.client(far.address)
                rig.backend("s1").address = Address(far.address, backend.port)
                await rig.send(rig.client(), bytes(1_400))
                await rig.backends["s2"].nothing()
                assert await backend.hear() == bytes(1_400)


async def test_a_flow_fails_over_to_the_pool_that_a_reload_has_given_its_listener():
    async with running("s1", "s2", "s3", is_probed=False) as rig:
        client, settings = rig.client(), rig.plane.settings
        await rig.exchange(client, "s1")
        app, (listener,) = settings.pools["app"], settings.listeners
        pools = {"app": app, "new": app.model_copy(update={"backends": app.backends[2:]})}
        listeners = (listener.model_copy(update={"pool": "new"}),)
        await rig.plane.apply(settings.model_copy(update={"pools": pools, "listeners": listeners}))
        await rig.exchange(client, "s1")
        await send_while_stopped(rig, client, b"line")
        await rig.backends["s2"].nothing()
        assert await rig.backends["s3"].hear() == b"line"


@pytest.mark.parametrize(("is_pool_kept", "backend"), [(True, "s1"), (False, "s2")])
async def test_an_upgrade_leaves_a_flow_in_the_pool_that_its_listener_had_before_a_reload(
    is_pool_kept, backend
):
    async with running("s1", "s2", is_probed=False) as rig:
        client, settings = rig.client(), rig.plane.settings
        await rig.exchange(client, "s1")
        app, (listener,) = settings.pools["app"], settings.listeners
        pools = {"new": app.model_copy(update={"backends": app.backends[1:]})}
        if is_pool_kept:
            pools["app"] = app
        listeners = (listener.model_copy(update={"pool": "new"}),)
        await rig.plane.apply(settings.model_copy(update={"pools": pools, "listeners": listeners}))
        rig.plane.listeners.current[0].park()
        adopt_flows(rig.plane, release_flows(rig.plane))
        rig.plane.listeners.current[0].unpark()
        await rig.exchange(client, backend)
        await rig.exchange(rig.client(), "s2")
        await rig.plane.apply(settings)


async def test_a_flow_ends_when_its_backend_is_cut_off():
    async with running("s1", "s2", is_probed=False) as rig:
        await rig.exchange(rig.client(), "s1")
        await rig.exchange(rig.client(), "s2")
        rig.plane.cut_offs.cut_off(rig.backend("s1"), ALL_ADDRESSES)
        assert [rig.backend(name).connections for name in ("s1", "s2")] == [0, 1]


async def test_datagrams_that_wait_for_a_backend_go_elsewhere_when_it_is_cut_off():
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
        await send_while_stopped(rig, rig.client(), b"line")
        rig.plane.cut_offs.cut_off(rig.backend("s1"), ALL_ADDRESSES)
        assert not rig.dropped.get("waiting")
        assert await rig.backends["s2"].hear() == b"line"


def with_tcp_clients(rig: UdpRig, checked: socket.socket) -> Settings:
    settings = rig.plane.settings
    check = {"protocol": "tcp", "port": checked.getsockname()[1], "timeout_s": 9.0}
    health = settings.pools["app"].health.model_copy(update={**check, "failures": 1})
    app = settings.pools["app"].model_copy(update={"health": health})
    by_tcp = settings.listeners[0].model_copy(update={"name": "tcp", "protocol": "tcp"})
    changes = {"pools": {"app": app}, "listeners": (*settings.listeners, by_tcp)}
    return settings.model_copy(update=changes)


async def test_a_closed_port_diverts_flows_until_it_opens_while_a_tcp_check_passes(unhurried):
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
        with socket.create_server(("127.0.0.1", 0)) as server:
            await rig.plane.apply(with_tcp_clients(rig, server))
            first, late, idle = (rig.client(f"127.0.0.{number}") for number in (1, 2, 3))
            rig.backend("s2").set_admin_state(BackendState.DRAINING)
            for client in (first, late, idle):
                await rig.exchange(client, "s1")
            rig.backend("s2").set_admin_state(BackendState.UP)
            await send_while_stopped(rig, first, b"line")
            assert await rig.backends["s2"].hear() == b"line"
            assert rig.backend("s1").state is BackendState.UP
            await rig.send(late, bytes(RESENDABLE_BYTES_MAX + 1))  # A refusal would lose it.
            assert await rig.backends["s2"].hear() == bytes(RESENDABLE_BYTES_MAX + 1)
            await rig.exchange(rig.client(), "s2")
            assert len(rig.table.claims) == 3  # No pin has moved.
            start_again(rig)
            await rig.exchange(idle, "s1")


async def pass_a_check(clock: MockClock) -> None:
    for _ in range(16):
        clock.jump(0.5)
        await wait_all_tasks_blocked()


async def upgrade(rig: UdpRig) -> None:
    """Hand the flows over to backends of which nothing is known, as in a new process."""
    listener, settings = rig.plane.listeners.current[0], rig.plane.settings
    messages = release_flows(rig.plane)
    empty = settings.pools["app"].model_copy(update={"backends": ()})
    await rig.plane.apply(settings.model_copy(update={"pools": {"app": empty}}))
    await rig.plane.apply(settings)
    listener.park()
    adopt_flows(rig.plane, messages)
    listener.unpark()


@pytest.mark.parametrize(
    ("last", "is_upgraded"), [("", False), ("", True), ("backup = true\nsticky = false", False)]
)
async def test_a_diverted_flow_returns_only_once_its_port_is_open(unhurried, last, is_upgraded):
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False, last=last) as rig:
        with socket.create_server(("127.0.0.1", 0)) as server:
            await rig.plane.apply(with_tcp_clients(rig, server))
            client = rig.client()
            await rig.exchange(client, "s1")
            await send_while_stopped(rig, client, b"line")
            await pass_a_check(unhurried)
            assert await rig.backends["s2"].hear() == b"line"
            source = rig.backends["s2"].peer
            if is_upgraded:
                await upgrade(rig)
            await pass_a_check(unhurried)
            await rig.exchange(client, "s2")
            assert rig.backends["s2"].peer == source, "the flow was ended too early"
            start_again(rig)
            await pass_a_check(unhurried)
            assert rig.flows == 0, "the flow stays at its stand-in"
            await rig.exchange(client, "s1")
            assert not any(rig.dropped.values())


async def test_a_flow_that_a_firewall_has_diverted_returns_once_the_port_answers(unhurried):
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
        with socket.create_server(("127.0.0.1", 0)) as server:
            await rig.plane.apply(with_tcp_clients(rig, server))
            await rig.send(rig.client(), b"line")
            await rig.backends["s1"].hear()
            listener = rig.plane.listeners.current[0]
            (flow,) = listener.flows
            flow.on_error(OSError(errno.EHOSTUNREACH, "prohibited"))
            await pass_a_check(unhurried)
            assert rig.backend("s2").connections == 1
            await rig.exchange(rig.client(), "s1")
            listener.sum_up()
            await pass_a_check(unhurried)
            assert rig.backend("s2").connections == 0


async def test_an_upgrade_does_not_end_a_flow_whose_pin_has_moved(unhurried):
    async with running("s1", "s2", pool=BY_ADDRESS, is_probed=False) as rig:
        await rig.exchange(rig.client(), "s1")
        key = rig.table.claims[0].key
        rig.table.pins[key] = replace(rig.table.pins[key], backend="s2")
        await upgrade(rig)
        await pass_a_check(unhurried)
        assert rig.backend("s1").connections == 1


async def test_a_port_that_has_answered_is_not_one_way_after_an_upgrade():
    async with running("s1", "s2", is_probed=False) as rig:
        await rig.exchange(rig.client(), "s1")
        await rig.send(rig.client(), b"line")
        await rig.backends["s2"].hear()
        await upgrade(rig)
        assert not rig.backend("s1").udp_port.is_one_way
        assert rig.backend("s2").udp_port.is_one_way


async def test_the_replies_of_an_earlier_backend_do_not_count_for_a_silent_port(unhurried):
    async with running("s1", "s2", is_probed=False) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        await send_while_stopped(rig, client, b"line")
        await pass_a_check(unhurried)
        assert await rig.backends["s2"].hear() == b"line"
        await upgrade(rig)
        assert rig.backend("s2").connections == 1
        assert rig.backend("s2").udp_port.is_one_way


async def test_a_reload_that_is_dropped_gives_a_pool_no_tcp_clients():
    async with running(is_probed=False) as rig:
        rig.plane.backend_watch.discoverer.open_pod_source.bind(NoPods)
        service = ServicePort("shop", "app", "53")  # Reloads keep only the pools of Services.
        app = rig.plane.settings.pools["app"].model_copy(update={"discover": service})
        settings = rig.plane.settings.model_copy(update={"pools": {"app": app}})
        await rig.plane.apply(settings)
        by_tcp = settings.listeners[0].model_copy(update={"name": "tcp", "protocol": "tcp"})
        wanted = settings.model_copy(update={"listeners": (*settings.listeners, by_tcp)})
        (await rig.plane.prepare(wanted)).close()
        assert not rig.plane.pools["app"].has_tcp_clients
        await rig.plane.apply(wanted)
        assert rig.plane.pools["app"].has_tcp_clients


def unreachable_count(rig: UdpRig) -> int:
    outcomes = rig.plane.stats.counters.listeners["dns"].outcomes
    return sum(times for key, times in outcomes.items() if Reason.PORT_UNREACHABLE.label in key)


async def test_flows_that_avoid_a_port_known_to_be_closed_fail_only_without_a_backend(unhurried):
    async with running("s1", "s2", is_probed=False) as rig:
        await send_while_stopped(rig, rig.client(), b"line")
        await rig.backends["s2"].hear()
        rig.backend("s1").udp_port.stays_closed = True
        for _ in range(4):
            await rig.exchange(rig.client(), "s2")
        assert unreachable_count(rig) == 1
        rig.backend("s2").set_admin_state(BackendState.MAINTENANCE)
        await rig.send(rig.client(), b"line")
        await eventually(lambda: unreachable_count(rig) == 2)


async def test_refusals_count_as_failures_in_a_pool_without_tcp_clients(unhurried):
    async with running("s1", "s2", is_probed=False) as rig:
        with socket.create_server(("127.0.0.1", 0)) as server:
            settings = rig.plane.settings
            check = {"protocol": "tcp", "port": server.getsockname()[1], "timeout_s": 9.0}
            health = settings.pools["app"].health.model_copy(update={**check, "failures": 1})
            app = settings.pools["app"].model_copy(update={"health": health})
            await rig.plane.apply(settings.model_copy(update={"pools": {"app": app}}))
            rig.backends["s1"].close()
            await rig.exchange(rig.client(), "s2")
            await eventually(lambda: not rig.backend("s1").healthy)


async def test_a_reply_is_noted_for_the_probes_of_its_backend():
    async with running(is_probed=False) as rig:
        await rig.exchange(rig.client(), "s1")
        rig.plane.listeners.current[0].sum_up()
        assert 0 < rig.backend("s1").udp_port.replied_at <= trio.current_time()
