"""A backend that service discovery has removed does not stay in the caches of plans."""

import gc

import pytest

from meshlb.tunnel.tunnel import TunnelParams
from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import eventually, scripted

UPGRADE = (b"Connection: Upgrade", b"Upgrade: websocket")


def backends_with_plans() -> set[str]:
    """Return the backends of all `TunnelParams` in memory, which each kind of plan has."""
    gc.collect()
    return {each.backend.name for each in gc.get_objects() if type(each) is TunnelParams}


@pytest.mark.parametrize("protocol", ["tcp", "http"])
async def test_the_plans_of_a_removed_backend_are_freed(tmp_path, protocol):
    async with scripted(tmp_path, "leaving", "staying", protocol=protocol) as rig:
        if rig.plane._reactor.fast_path is None:
            pytest.skip("only the compiled part uses plans")
        rig.backend("staying").set_healthy(False)
        for _ in range(2):  # The second client follows a cached decision.
            client = await rig.exchange(get(b"/", *UPGRADE))
            backend = await rig.accept_request("leaving")
            await backend.accept_upgrade(client, head(b"HTTP/1.1 101 Switching", *UPGRADE))
            await client.close()
            await backend.close()
        await eventually(lambda: not rig.plane.tunnels)
        rig.plane.tunnels.count_bytes()
        assert "leaving" in backends_with_plans()

        rig.plane.set_backends("app", rig.plane.pools["app"].settings.backends[1:])
        assert "leaving" not in backends_with_plans()
