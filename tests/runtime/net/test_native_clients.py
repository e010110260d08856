"""The clients of the C code time out in turns, and get their objects once."""

import pytest

from meshlb.native import is_compiled
from meshlb.net.deadlines import CHECKS_MAX
from tests.runtime.proxy.rig import LOGGED, log_lines, tcp
from tests.runtime.proxy.tunnels.opening import tcp_tunnel

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


async def test_a_crowd_of_idle_tunnels_times_out(tmp_path):
    async with tcp(tmp_path, listener=f'{LOGGED}\ntimeouts.tunnel_idle = "1s"') as rig:
        for client in [rig.connect_now() for _ in range(2 * CHECKS_MAX)]:
            await client.ended()
    assert [line["ended_by"] for line in log_lines(tmp_path)] == ["timeout"] * 2 * CHECKS_MAX


async def test_a_client_gets_its_objects_once_and_not_after_its_end(tmp_path):
    async with tcp(tmp_path) as rig:
        (client, backend), _ = await tcp_tunnel(rig), await tcp_tunnel(rig)
        first, second = rig.plane.tunnels.native.matching(bool)
        client.reset()
        await backend.broken()
        assert first.to_python() is None
        assert [second.to_python()] == [second.to_python()] == list(rig.plane.tunnels)
