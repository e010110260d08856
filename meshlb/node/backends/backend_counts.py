"""Counts the requests and tunnels that all processes of a node have at each backend.

`backend_usage` sends these counts to the other nodes, and passes their counts to this module.
"""

from collections.abc import Callable, Iterable, Iterator

from meshlb.counters import WorkerCounters
from meshlb.model import BackendId, BackendName, PoolName
from meshlb.node.data_planes import DataPlanes
from meshlb.node.upgrade.earlier_processes import EarlierProcesses
from meshlb.upstream.backend import Backend


class BackendCounts:
    """The open and the queued connections of this node, by backend."""

    def __init__(
        self,
        planes: DataPlanes,
        earlier: EarlierProcesses,
        *,
        backends: Callable[[], Iterator[tuple[BackendId, Backend]]],
        find_backend: Callable[[PoolName, BackendName], Backend | None],
        counters: Callable[[], WorkerCounters],
    ) -> None:
        """Store the dependencies.

        Args:
            planes: the data planes (the parts that proxy traffic) of this process and its workers.
            earlier: the processes that still have connections from before an upgrade.
            backends: yields the backends of all pools.
            counters: returns the sum of the counters of all processes.
        """
        self._own_plane = planes.own
        self._workers = planes.workers
        self._earlier_processes = earlier
        self._backends = backends
        self._find_backend = find_backend
        self._counters = counters
        self._replaced_backends: list[tuple[BackendId, Backend]] = []
        """Backends that a reload has replaced or removed while they had connections."""
        self._successors: list[Backend] = []
        """The backends that have some of those as their `predecessors`."""

    def keep_counting_replaced(self, in_use: Iterable[tuple[BackendId, Backend]]) -> None:
        """Keep counting the connections of the backends that a reload has just replaced.

        `in_use` are the backends that had connections before the reload.
        """
        self._replaced_backends += [
            (backend_id, old_backend)
            for backend_id, old_backend in in_use
            if self._find_backend(*backend_id) is not old_backend
        ]
        self._update_predecessors()

    def connections(self) -> dict[BackendId, int]:
        """Return the number of this node's requests and tunnels at each backend."""
        self._update_predecessors()
        return {backend_id: backend.node_connections for backend_id, backend in self._backends()}

    def _update_predecessors(self) -> None:
        """Have each replaced backend counted at its successor, as long as it has connections."""
        while self._successors:
            self._successors.pop().predecessors = ()
        self._replaced_backends = [
            (backend_id, old_backend)
            for backend_id, old_backend in self._replaced_backends
            if old_backend.connections
        ]

        for backend_id, old_backend in self._replaced_backends:
            backend = self._find_backend(*backend_id)
            # Add the old connections to the new backend of the same name and address. With workers
            # that is not needed: `occupancy`, their counter in shared memory, has them already.
            if backend and backend.address == old_backend.address and backend.occupancy is None:
                backend.predecessors += (old_backend,)
                self._successors.append(backend)

    def is_in_use(self, backend: Backend) -> bool:
        """Return whether any node has a request or a tunnel at `backend`, as far as is known."""
        backend_id = backend.pool, backend.name
        # `load` is the number of requests and tunnels of all nodes.
        return bool(
            backend.load or self.connections().get(backend_id) or self.tunnels().get(backend_id)
        )

    def tunnels(self) -> dict[BackendId, int]:
        """Return how many of the `connections` are tunnels, for each backend that has any."""
        counts = self._own_plane.tunnels.counts(self._own_plane.pools.values())
        for worker in self._workers.slots:
            counts.update(worker.counters.tunnels_at)
        for process in self._earlier_processes.all:
            counts.update(process.tunnels)
        # The counts are keyed by "pool/backend". Without any tunnels, skip the scan of all pools.
        backend_ids = (backend_id for backend_id, _ in self._backends()) if counts else ()
        return {
            backend_id: count
            for backend_id in backend_ids
            if (count := counts["/".join(backend_id)])
        }

    def set_remote_connections(self, backend_id: BackendId, connections: int) -> None:
        """Set the number of connections that the other nodes have to a backend."""
        if (backend := self._find_backend(*backend_id)) is not None:
            backend.peer_connections = connections
        self._workers.set_remote_connections(backend_id, connections)

    def limited_connections(self) -> dict[BackendId, int]:
        """Return the same as `connections`, but only for pools with `max_connections`."""
        return {
            (pool.name, backend.name): backend.node_connections
            for pool in self._own_plane.pools.values()
            if pool.settings.max_connections
            for backend in pool.backends.values()
        }

    def waiting(self) -> dict[BackendId, int]:
        """Return how many requests and tunnels of this node are queued for each backend."""
        limited_pools = [
            pool for pool in self._own_plane.pools.values() if pool.settings.max_connections
        ]
        if limited_pools and (self._workers.worker_count or self._earlier_processes.has_had_any):
            queues = self._counters().proxy.queues
        else:
            # No other process has a queue to add. This method runs every second, so it avoids
            # `_counters`, which also adds up the counters of all listeners.
            queues = {
                label: queue for pool in limited_pools for label, queue in pool.queues().items()
            }
        return {
            (pool.name, name): queues[label].waiting
            for pool in limited_pools
            for name in pool.backends
            if (label := f"{pool.name}/{name}") in queues
        }

    def set_remote_waiting(self, backend_id: BackendId, waiting: int) -> None:
        """Set how many requests the other nodes have queued for a backend."""
        if (backend := self._find_backend(*backend_id)) is not None:
            backend.peer_queued_requests = waiting
