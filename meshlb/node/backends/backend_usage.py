"""Adds up the connections, tunnels and queued requests of each backend over all nodes.

Balancing and the admin API use these sums. `cluster.backends` exchanges the numbers.
"""

from collections.abc import Callable, Mapping

import trio

from meshlb.cluster.asking import unreachable_nodes
from meshlb.cluster.backends.loads import CONNECTIONS, TUNNELS, WAITING, BackendLoads
from meshlb.cluster.backends.survey import WRITING_ROOMS_MAX, BackendSurvey, BackendUse
from meshlb.cluster.mesh import Mesh
from meshlb.model import BackendId, BackendState
from meshlb.node.serving import Serving
from meshlb.node.sessions.moved_sessions import MovedSessions
from meshlb.store import LmdbPins
from meshlb.views import ClusterLoadView, CountedNodesView


class BackendUsage:
    """The use of backends at this node and at the other nodes of its cluster.

    Attributes:
        survey: asks all nodes for their current numbers.
        moved_sessions: makes all nodes close the connections of sessions that a rebalance moves.
    """

    def __init__(
        self, mesh: Mesh, serving: Serving, store: LmdbPins, *, is_taking_over: Callable[[], bool]
    ) -> None:
        """Start to receive the other members' numbers; `run` sends them those of this node.

        Args:
            store: the stick table's storage, which counts the pins (sessions) of each backend.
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
            on_change=serving.backend_counts.set_remote_connections,
            urgent=serving.backend_counts.limited_connections,  # Changes of these are sent sooner.
            # Also report a load of zero, so that `counted_nodes` knows of this node.
            reports_none=True,
        )
        self._tunnels = BackendLoads(mesh, TUNNELS, here=serving.backend_counts.tunnels)
        self._waiting = BackendLoads(
            mesh,
            WAITING,
            here=serving.backend_counts.waiting,
            on_change=serving.backend_counts.set_remote_waiting,
        )
        self.survey = BackendSurvey(
            mesh, own_use=self._local_use, close=serving.tunnel_closing.close_tunnels
        )
        self.moved_sessions = MovedSessions(mesh, serving)

    async def run(self) -> None:
        """Broadcast this node's numbers until cancelled."""
        async with trio.open_nursery() as nursery:
            for loads in (self._connections, self._tunnels, self._waiting):
                nursery.start_soon(loads.run)
            nursery.start_soon(self.moved_sessions.run)

    def cluster_loads(self) -> dict[BackendId, ClusterLoadView]:
        """Return each backend's load, summed over the last reports of the `counted_nodes`."""
        tunnels_here = self._serving.backend_counts.tunnels()
        waiting_here = self._serving.backend_counts.waiting()
        loads = {}
        for backend_id, connections in self._serving.backend_counts.connections().items():
            connections += self._connections.elsewhere(backend_id)
            # The two numbers are taken at slightly different moments, so there may seem to be more
            # tunnels than connections.
            tunnels = tunnels_here.get(backend_id, 0) + self._tunnels.elsewhere(backend_id)
            tunnels = min(tunnels, connections)
            loads[backend_id] = ClusterLoadView(
                connections=connections,
                in_flight=connections - tunnels,
                tunnels=tunnels,
                waiting=waiting_here.get(backend_id, 0) + self._waiting.elsewhere(backend_id),
            )
        return loads

    def counted_nodes(self) -> CountedNodesView:
        """Return which nodes are in the numbers of `cluster_loads`, and which are not."""
        mesh = self._mesh
        live_names = [member.name for member in mesh.proxies() if member.is_live]
        missing = {
            name: "it has not reported yet"
            for name in live_names
            if name != mesh.name and not self._connections.knows(name)
        }
        missing |= unreachable_nodes(mesh)
        return CountedNodesView(
            this=mesh.name,
            counted=tuple(sorted(name for name in live_names if name not in missing)),
            missing={str(name): reason for name, reason in sorted(missing.items())},
            older=(),
        )

    def _local_use(self, backend_id: BackendId) -> BackendUse:
        """Return this node's use of a backend, in its pool and those that share its sessions."""
        serving = self._serving
        backend = self._serving.backend(*backend_id)
        # A backend's id is (pool name, backend name).
        pool = serving.plane.pools.get(backend_id[0])
        # A `group` names the pools that share their sessions.
        if pool and pool.group:
            group_ids = [(pool_name, backend_id[1]) for pool_name in pool.group]
        else:
            group_ids = [backend_id]
        backends = filter(None, (serving.backend(*each) for each in group_ids))

        def total(counts: Mapping[BackendId, int]) -> int:
            return sum(counts.get(each, 0) for each in group_ids)

        is_upgrading = (
            serving.handover.is_paused
            or self._is_taking_over()
            # The connections of a process from before an upgrade are unknown until it reports.
            or not all(process.pid and process.listeners for process in serving.earlier.all)
        )
        tunnels = total(serving.backend_counts.tunnels())
        return BackendUse(
            state="" if backend is None else backend.state.value,
            is_drained=all(each.admin_state is not BackendState.UP for each in backends),
            in_flight=max(0, total(serving.backend_counts.connections()) - tunnels),
            tunnels=tunnels,
            waiting=total(serving.backend_counts.waiting()),
            pins=total(self._store.counts()),
            # The reason why this node may have more at the backend than these numbers say.
            doubt="it is being upgraded" if is_upgrading else serving.why_workers_lag,
            # The rooms with writes that await a response.
            writing=tuple(sorted(serving.rooms.writing_at(group_ids))[:WRITING_ROOMS_MAX]),
        )
