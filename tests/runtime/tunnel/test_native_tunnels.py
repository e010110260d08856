"""The plans of tunnels stay within their limit."""

import pytest

from meshlb.native import is_compiled
from meshlb.proxy.listeners.tcp_plan import TcpTunnelPlan
from meshlb.tunnel.native_tunnels import SPARE_PLANS_MAX, TunnelPlan
from tests.runtime.proxy.rig import tcp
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
