"""The UDP flows that the C code owns: which ones, what they count, and their way to Python."""

import json

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.model import POSITIONS, BackendState
from meshlb.native import is_compiled
from meshlb.net.reactor import HANG_UPS_PER_BATCH_MAX
from meshlb.net.sockets.udp import has_large_queue
from meshlb.outcomes import STILL_WAITING_AFTER_S
from meshlb.proxy.listeners.udp_plan import PICKS_VALID_S, SPARE_SOCKET_S
from meshlb.proxy.upgrade.flow_handover import adopt_flows, release_flows
from tests.descriptors import descriptors_left, open_descriptors
from tests.runtime.proxy.listeners.udp_rig import (
    BY_ADDRESS,
    UdpRig,
    running,
    send_while_stopped,
    start_again,
)
from tests.runtime.proxy.rig import eventually

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the C part is not in use")


@pytest.fixture(autouse=True)
def _without_internal_errors():
    with capture_logs() as logs:
        yield
    assert [line for line in logs if "internal error" in line["event"]] == []


def native(rig: UdpRig) -> int:
    return len(rig.plane.listeners.current[0].clients.native)


@pytest.mark.parametrize("pool", ["", BY_ADDRESS, 'balance = "least-connections"'])
async def test_flows_are_counted_and_logged_without_objects(unhurried, tmp_path, pool):
    log = tmp_path / "access.log"
    listener = f'access_log = "{log}"\ntimeouts.idle = "20s"'
    async with running(pool=pool, listener=listener, is_probed=False) as rig:
        for _ in range(4):
            await rig.exchange(rig.client(), "s1")
        await rig.send(rig.client(), b"ignored")
        await rig.backends["s1"].hear()
        await leap(unhurried, STILL_WAITING_AFTER_S + 1)
        counters = rig.plane.stats.counters.listeners["dns"]
        assert counters.outcomes == {"served/app/s1/": 4, "unanswered/app/s1/": 1}
        assert counters.tunnel_bytes == {"upstream/app/s1": 39, "downstream/app/s1": 48}
        assert native(rig) == rig.flows == counters.accepted == rig.backend("s1").connections == 5
        await leap(unhurried, 20)
        assert rig.flows == 0
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert sorted(line["bytes"] for line in lines) == [0, 12, 12, 12, 12]
    assert {(line["ended_by"], bool(line["key"])) for line in lines} == {
        ("timeout", pool == BY_ADDRESS)
    }


async def leap(clock: trio.testing.MockClock, seconds: float) -> None:
    """Let that time pass, and the grace that a late timer wheel gives."""
    for step in (seconds, 1.2):
        clock.jump(step)
        await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize("bind", ["127.0.0.1:0", "[::1]:0", "0.0.0.0:0", "[::]:0"])
async def test_a_flow_returns_to_the_c_code_after_an_upgrade(bind):
    async with running(bind=bind, is_probed=False) as rig:
        host = {"127.0.0.1:0": "127.0.0.1", "0.0.0.0:0": "127.0.0.5"}.get(bind, "::1")
        client, backend, sources = rig.client(host), rig.backends["s1"], set()
        (listener,) = rig.plane.listeners.current
        for _ in range(2):
            await rig.send(client, b"question", host)
            await backend.answer(await backend.hear())
            assert (await client.hear(), client.peer[0]) == (b"question", host)
            sources.add(backend.peer)
            assert native(rig) == rig.flows == len(sources) == 1
            listener.park()
            adopt_flows(rig.plane, release_flows(rig.plane))
            listener.unpark()


async def test_a_flow_returns_to_the_c_code_after_a_restart_of_its_backend():
    async with running(is_probed=False) as rig:
        await rig.exchange(client := rig.client(), "s1")
        await send_while_stopped(rig, client, b"line")
        assert native(rig) == 0
        assert await start_again(rig).hear() == b"line"
        await rig.exchange(client, "s1")
        assert native(rig) == 1


async def test_prepared_choices_keep_the_order_and_follow_the_backends(unhurried):
    async with running("s1", "s2", is_probed=False) as rig:
        for _ in range(2):
            for name in ("s1", "s2") * 4:
                await rig.exchange(rig.client(), name)
            unhurried.jump(PICKS_VALID_S)
        for name in ("s1", "s2") * 2:
            await rig.exchange(rig.client(), name)
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        await rig.exchange(rig.client(), "s2")


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
async def test_address_rules_and_limits_apply_to_flows_that_need_no_decision(pool):
    rules = 'from = ["127.0.0.1"]\nlimit = { connections = 5, per = "1h" }'
    async with running(listener=rules, pool=pool, is_probed=False) as rig:
        for _ in range(5):
            await rig.send(rig.client("127.0.0.2"), b"stranger")
            await rig.exchange(rig.client(), "s1")
        await rig.send(rig.client(), b"one too many")
        await rig.backends["s1"].nothing()
        await eventually(lambda: rig.dropped == {"refused": 6})


async def test_a_flow_that_waits_for_a_claim_is_evicted_in_its_turn():
    async with running(listener="max_connections = 2", pool=BY_ADDRESS, is_probed=False) as rig:
        for _ in range(2):
            await rig.exchange(rig.client(), "s1")
        rig.table.answers = trio.Event()
        await rig.send(rig.client("127.0.0.2"), b"waits")
        await rig.exchange(rig.client(), "s1")
        assert (native(rig), rig.dropped) == (1, {"flow-evicted": 2})
        await rig.exchange(rig.client(), "s1")
        assert (native(rig), rig.dropped) == (2, {"flow-evicted": 3, "waiting": 1})


async def test_a_flow_that_gets_no_descriptor_is_dropped_and_counted():
    async with running(is_probed=False) as rig:
        await rig.exchange(rig.client(), "s1")
        client = rig.client()
        await trio.sleep(0.05)  # The first probe gives its descriptor back.
        with descriptors_left(0):
            await rig.send(client, b"lost")
            await eventually(lambda: rig.dropped == {"no-backend": 1})
        await rig.exchange(client, "s1")
        assert rig.backend("s1").connections == 2


async def test_busy_flows_do_not_escape_an_order_that_takes_turns():
    async with running("s1", "s2", is_probed=False) as rig:
        clients = [rig.client() for _ in range(4 * HANG_UPS_PER_BATCH_MAX)]
        for number, client in enumerate(clients):
            await rig.exchange(client, f"s{number % 2 + 1}")
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        rig.plane.backend_closing.close(rig.backend("s1"), POSITIONS)
        for client in clients:
            rig.send_at_once(client, b"line")
        await eventually(lambda: rig.backend("s1").connections == 0)


@pytest.mark.parametrize(("bind", "host"), [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1")])
async def test_a_spare_socket_gets_a_new_port_and_no_late_reply(unhurried, bind, host):
    async with running(bind=bind, listener='timeouts.idle = "1s"', is_probed=False) as rig:
        backend, sources = rig.backends["s1"], set()
        clients = [rig.client(host) for _ in range(4)]
        await leap(unhurried, 1)
        before = open_descriptors()
        for client in clients:
            await rig.exchange(client, "s1")
            sources.add(backend.peer)
            while rig.flows:
                unhurried.jump(0.2)
                await trio.testing.wait_all_tasks_blocked()
            await backend.answer(b"late")
            await trio.testing.wait_all_tasks_blocked()
            assert open_descriptors() == before + 1
        assert len(sources) > 1
        await leap(unhurried, SPARE_SOCKET_S)
        assert open_descriptors() == before


@pytest.mark.plants_bug
@pytest.mark.parametrize("broken", ["udp_plan.UdpPlan.adopt", "udp_flow.labels_of"])
async def test_a_flow_that_python_fails_to_take_over_leaves_nothing_behind(monkeypatch, broken):
    async with running(is_probed=False) as rig:
        client = rig.client()
        await rig.exchange(client, "s1")
        descriptors = open_descriptors()
        with capture_logs(), monkeypatch.context() as patch:
            patch.setattr(f"meshlb.proxy.listeners.{broken}", lambda *_: 1 / 0)
            rig.plane.listeners.current[0].clients.native[0].to_python()
        assert rig.flows == rig.backend("s1").connections == 0
        assert open_descriptors() < descriptors
        await rig.exchange(client, "s1")


@pytest.mark.parametrize("has_replies", [False, True])
async def test_only_a_busy_one_way_listener_pauses_and_not_once_it_is_parked(
    mock_clock, has_replies
):
    mock_clock.rate = 1
    async with running(is_probed=False) as rig:
        client, backend, (listener,) = rig.client(), rig.backends["s1"], rig.plane.listeners.current
        if not has_large_queue(listener.sock):
            pytest.skip("net.core.rmem_max is too low")
        if has_replies:
            await rig.exchange(client, "s1")
        lines = [b"%d" % number for number in range(150)]
        mock_clock.rate = 0
        for _ in range(4):
            mock_clock.jump(0.11)
            rig.send_at_once(client, *lines)
            assert [await backend.hear() for _ in lines] == lines
        assert bool(listener._plan.pause_timers) != has_replies
        mock_clock.rate = 1
        listener.park()
        assert not listener._plan.pause_timers
        rig.send_at_once(client, b"parked")
        await backend.nothing()
        listener.unpark()
        assert await backend.hear() == b"parked"
