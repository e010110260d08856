"""Exchanges with the other nodes the addresses of backends that a reload has added."""

from meshlb.cluster.backends.lookup import BackendLookup
from meshlb.cluster.membership.wall_clocks import WallClocks
from meshlb.cluster.mesh import Mesh
from meshlb.model import Address, BackendName, PoolName
from meshlb.node.config.reloading import Reloader
from meshlb.upstream.discovery.service_discovery import DiscoveryPeers


class PeerConfigurations(DiscoveryPeers):
    """Asks the other nodes for backends that this one lacks, and answers their queries."""

    def __init__(self, mesh: Mesh, reloader: Reloader, wall_clocks: WallClocks) -> None:
        self._reloader = reloader
        self._wall_clocks = wall_clocks
        self._lookup = BackendLookup(
            mesh,
            listed=self._configured_address,
            since_ms=lambda: round(1_000 * reloader.loaded_at),
            ahead_s=wall_clocks.ahead_s,
        )

    async def find(self, pool: PoolName, backend: BackendName) -> Address | None:
        return await self._lookup.find(pool, backend)

    def has_member_behind(self) -> bool:
        return self._wall_clocks.has_member_behind()

    def _configured_address(self, pool: PoolName, backend: BackendName) -> Address | None:
        """Return a backend's address in the configuration in force; None if it is not there."""
        pool_settings = self._reloader.settings.pools.get(pool)
        backends = () if pool_settings is None else pool_settings.backends
        return next((each.address for each in backends if each.name == backend), None)
