"""The plans of tunnels, and their timers, stay within their limits."""

import pytest
from trio.testing import MockClock, wait_all_tasks_blocked

from meshlb.native import is_compiled
from meshlb.net.deadlines import GRACE_S
from meshlb.outcomes import STILL_WAITING_AFTER_S
from meshlb.proxy.listeners.tcp_plan import TcpTunnelPlan
from meshlb.tunnel.native_tunnels import SPARE_PLANS_MAX, TunnelPlan
from tests.runtime.proxy.rig import Rig, eventually, tcp
from tests.runtime.proxy.tunnels.opening import tcp_tunnel

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


async def test_plans_without_tunnels_are_dropped_even_if_nobody_reads_the_counters(tmp_path):
    async with tcp(tmp_path) as rig:
        await tcp_tunnel(rig)
        native = rig.plane.tunnels.native
        (used,) = native.plans
        assert isinstance(used, TcpTunnelPlan)
        for _ in range(3 * SPARE_PLANS_MAX):
            native.plans[TunnelPlan(native, used.params, used.backend, False)] = None
        assert used in native.plans
        assert len(native.plans) <= SPARE_PLANS_MAX + 1


async def test_tunnels_that_come_and_go_leave_no_timers_behind(mock_clock, tmp_path):
    mock_clock.rate = 1
    async with tcp(tmp_path) as rig:
        for _ in range(4):
            await come_and_go(rig, mock_clock)
            assert timers_of_tunnels(rig) == 1


async def test_a_dropped_plan_leaves_no_timer_but_times_out_later_tunnels(mock_clock, tmp_path):
    mock_clock.rate = 1
    async with tcp(tmp_path, listener='timeouts.tunnel_idle = "30s"') as rig:
        await come_and_go(rig, mock_clock)
        rig.plane.tunnels.native.sum_up()
        assert timers_of_tunnels(rig) == 0

        client, _ = await tcp_tunnel(rig)
        rig.plane.tunnels.native.sum_up()
        assert timers_of_tunnels(rig) == 1
        await leap(mock_clock, 31)
        await client.gone()


async def come_and_go(rig: Rig, clock: MockClock) -> None:
    """Close a tunnel after its first check, when its next one is at the end of `tunnel_idle`."""
    ends = await tcp_tunnel(rig)
    await leap(clock, STILL_WAITING_AFTER_S + 1)
    for end in ends:
        await end.stream.aclose()
    await eventually(lambda: not rig.plane.tunnels.native.count)


async def leap(clock: MockClock, seconds: float) -> None:
    """Let that time pass, and the grace that a late timer wheel gives."""
    for step_s in (seconds, GRACE_S + 1):
        clock.jump(step_s)
        await wait_all_tasks_blocked()


def timers_of_tunnels(rig: Rig) -> int:
    """Count the timers of C's sets of clients, except those of the listener's own sets."""
    reactor = rig.plane._reactor
    kind = type(reactor.native_clients())
    own = [listener.clients.native for listener in rig.plane.listeners.current]
    subjects = (subject for bucket in reactor.deadlines._buckets.values() for subject in bucket)
    return sum(type(it) is kind and it not in own for it in subjects)
