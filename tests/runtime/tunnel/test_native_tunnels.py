"""The plans of tunnels, and their timers, stay within their limits."""

import pytest
import trio

from meshlb.native import is_compiled
from meshlb.net.deadlines import GRACE_S
from meshlb.outcomes import STILL_WAITING_AFTER_S
from meshlb.proxy.listeners.tcp_plan import TcpTunnelPlan
from meshlb.tunnel.native_tunnels import SPARE_PLANS_MAX, TunnelPlan
from tests.runtime.proxy.rig import eventually, tcp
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
        timers = []
        for _ in range(4):
            ends = await tcp_tunnel(rig)
            # After its first check, a tunnel's next one is at the end of `tunnel_idle`.
            for step_s in (STILL_WAITING_AFTER_S + 1, GRACE_S + 1):
                mock_clock.jump(step_s)
                await trio.testing.wait_all_tasks_blocked()
            for end in ends:
                await end.stream.aclose()
            (plan,) = rig.plane.tunnels.native.plans
            await eventually(lambda plan=plan: not len(plan.tunnels))
            buckets = rig.plane._reactor.deadlines._buckets.values()
            timers.append(sum(plan.tunnels in bucket for bucket in buckets))
        assert timers == [1, 1, 1, 1]
