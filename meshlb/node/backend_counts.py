"""Counts the requests and tunnels that all processes of a node have at each backend.

`backend_usage` exchanges these counts with the other nodes, and sets theirs here.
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
        """Store the dependencies; `counters` adds up the counters of all processes."""
        self._plane = planes.own
        self._workers = planes.workers
        self._earlier = earlier
        self._backends = backends
        self._find_backend = find_backend
        self._counters = counters
        self._replaced: list[tuple[BackendId, Backend]] = []
        """Backends that a reload has replaced or removed while they had connections."""

    def keep_replaced(self, in_use: Iterable[tuple[BackendId, Backend]]) -> None:
        """Go on counting the connections of those backends that a reload has just replaced."""
        self._replaced += [
            (name, former) for name, former in in_use if self._find_backend(*name) is not former
        ]

    def connections(self) -> dict[BackendId, int]:
        """Return the number of this node's requests and tunnels at each backend."""
        counts = {name: backend.in_use for name, backend in self._backends()}
        self._replaced = [(name, former) for name, former in self._replaced if former.connections]
        for name, former in self._replaced:
            backend = self._find_backend(*name)
            # With workers, the scoreboard counts them under the name.
            if backend and backend.address == former.address and backend.occupancy is None:
                counts[name] += former.connections
        return counts

    def is_in_use(self, backend: Backend) -> bool:
        """Return whether any node has a request or a tunnel at `backend`, as far as is known."""
        name = backend.pool, backend.name
        return bool(backend.load or self.connections().get(name) or self.tunnels().get(name))

    def tunnels(self) -> dict[BackendId, int]:
        """Return how many of the `connections` are tunnels, for each backend that has any."""
        counts = self._plane.tunnels.counts(self._plane.pools.values())
        for slot in self._workers.slots:
            counts.update(slot.counters.tunnels_at)
        for process in self._earlier.all:
            counts.update(process.tunnels)
        names = (name for name, _ in self._backends()) if counts else ()
        return {name: count for name in names if (count := counts["/".join(name)])}

    def set_elsewhere(self, backend: BackendId, connections: int) -> None:
        """Set the number of connections that the other nodes have to a backend."""
        if (known := self._find_backend(*backend)) is not None:
            known.elsewhere = connections
        self._workers.set_elsewhere(backend, connections)

    def limited_connections(self) -> dict[BackendId, int]:
        """Return the same as `connections`, but only for pools with `max_connections`."""
        return {
            (pool.name, backend.name): backend.in_use
            for pool in self._plane.pools.values()
            if pool.settings.max_connections
            for backend in pool.backends.values()
        }

    def waiting(self) -> dict[BackendId, int]:
        """Return how many requests and tunnels of this node are queued for each backend."""
        limited = [pool for pool in self._plane.pools.values() if pool.settings.max_connections]
        if limited and (self._workers.size or self._earlier.has_had_any):
            queues = self._counters().proxy.queues
        else:  # This is asked every second, so it spares the sums of all listeners.
            queues = {label: each for pool in limited for label, each in pool.queues().items()}
        return {
            (pool.name, name): queues[label].waiting
            for pool in limited
            for name in pool.backends
            if (label := f"{pool.name}/{name}") in queues
        }

    def set_waiting_elsewhere(self, backend: BackendId, waiting: int) -> None:
        """Set how many requests the other nodes have queued for a backend."""
        if (known := self._find_backend(*backend)) is not None:
            known.waiting_elsewhere = waiting
