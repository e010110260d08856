"""Adds up the connections, tunnels and queued requests of each backend over all nodes.

Balancing and the admin API use these sums. `cluster.backends` exchanges the numbers.
"""

from collections.abc import Callable, Mapping

import trio

from meshlb.cluster.asking import unreachable_nodes
from meshlb.cluster.backends.loads import CONNECTIONS, TUNNELS, WAITING, BackendLoads
from meshlb.cluster.backends.survey import WRITING_MAX, BackendSurvey, BackendUse
from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendId, BackendState
from meshlb.node.moved_sessions import MovedSessions
from meshlb.node.serving import Serving
from meshlb.store import LmdbPins
from meshlb.views import ClusterLoadView, CountedNodesView
from meshlb.wire.versions import Feature


class BackendUsage:
    """The use of backends at this node and at the others, during one membership.

    Attributes:
        survey: asks all nodes for fresh numbers.
        moved_sessions: has all nodes follow the moves of a rebalance.
    """

    def __init__(
        self, mesh: Mesh, serving: Serving, store: LmdbPins, *, is_taking_over: Callable[[], bool]
    ) -> None:
        """Listen to the other members; `run` tells them this node's numbers.

        Args:
            is_taking_over: returns whether the previous process has yet to hand everything over.
        """
        self._mesh = mesh
        self._serving = serving
        self._store = store
        self._is_taking_over = is_taking_over
        self._connections = BackendLoads(
            mesh,
            CONNECTIONS,
            here=serving.backend_counts.connections,
            on_change=serving.backend_counts.set_elsewhere,
            urgent=serving.backend_counts.limited_connections,
            reports_none=True,
        )
        self._tunnels = BackendLoads(mesh, TUNNELS, here=serving.backend_counts.tunnels)
        self._waiting = BackendLoads(
            mesh,
            WAITING,
            here=serving.backend_counts.waiting,
            on_change=serving.backend_counts.set_waiting_elsewhere,
        )
        self.survey = BackendSurvey(
            mesh, here=self._here, close=serving.tunnel_closing.close_tunnels
        )
        self.moved_sessions = MovedSessions(mesh, serving)

    async def run(self) -> None:
        """Broadcast this node's numbers until cancelled."""
        async with trio.open_nursery() as nursery:
            for loads in (self._connections, self._tunnels, self._waiting):
                nursery.start_soon(loads.run)
            nursery.start_soon(self.moved_sessions.run)

    def everywhere(self) -> dict[BackendId, ClusterLoadView]:
        """Return the load of the nodes in `counted` on each backend, without asking them."""
        tunnels_here = self._serving.backend_counts.tunnels()
        waiting_here = self._serving.backend_counts.waiting()
        found = {}
        for backend, connections in self._serving.backend_counts.connections().items():
            connections += self._connections.elsewhere(backend)
            # The two numbers are taken at slightly different moments.
            tunnels = tunnels_here.get(backend, 0) + self._tunnels.elsewhere(backend)
            tunnels = min(tunnels, connections)
            found[backend] = ClusterLoadView(
                connections=connections,
                in_flight=connections - tunnels,
                tunnels=tunnels,
                waiting=waiting_here.get(backend, 0) + self._waiting.elsewhere(backend),
            )
        return found

    def counted(self) -> CountedNodesView:
        """Return which nodes are in the numbers of `everywhere`, and which are not."""
        mesh = self._mesh
        older = tuple(self._mesh.lacking(Feature.DRAIN))
        live = [member.name for member in mesh.proxies() if member.is_live]
        missing = {
            name: "it has not reported yet"
            for name in live
            if name != mesh.name
            and not self._connections.knows(name, reports_none=name not in older)
        }
        missing |= unreachable_nodes(mesh)
        return CountedNodesView(
            this=mesh.name,
            counted=tuple(sorted(name for name in live if name not in missing)),
            missing={str(name): why for name, why in sorted(missing.items())},
            older=older,
        )

    def _here(self, place: BackendId) -> BackendUse:
        """Return the use of a backend in its pool, and in those that share its sessions."""
        serving, backend = self._serving, self._serving.backend(*place)
        pool = serving.plane.pools.get(place[0])
        places = [(each, place[1]) for each in pool.group] if pool and pool.group else [place]
        backends = filter(None, (serving.backend(*each) for each in places))

        def total(counts: Mapping[BackendId, int]) -> int:
            return sum(counts.get(each, 0) for each in places)

        is_upgrading = (
            serving.handover.is_paused
            or self._is_taking_over()
            or not all(each.pid and each.listeners for each in serving.earlier.all)
        )
        tunnels = total(serving.backend_counts.tunnels())
        return BackendUse(
            state="" if backend is None else backend.state.value,
            is_drained=all(each.admin_state is not BackendState.UP for each in backends),
            in_flight=max(0, total(serving.backend_counts.connections()) - tunnels),
            tunnels=tunnels,
            waiting=total(serving.backend_counts.waiting()),
            pins=total(self._store.counts()),
            doubt="it is being upgraded" if is_upgrading else serving.why_behind,
            writing=tuple(sorted(serving.rooms.writing_at(places))[:WRITING_MAX]),
        )
