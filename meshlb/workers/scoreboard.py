"""The scoreboard: a few numbers in memory that the main process and its workers share.

Each number is written by one process and read by all of them, at once, without a message or a lock;
it is aligned and written as a whole. The numbers are

- how often the main process has written its store (the stick table on disk), and whether the store
  can be written, so that a worker knows when its cached records may be outdated;
- how often pins have moved to another backend;
- the LMDB reader table that the main process uses, see `meshlb.store.lock_file`;
- the number of clients of each worker: the worker with the fewest accepts the next client, see
  `AcceptShare`;
- the connections of each worker, and of the other nodes, to each backend: every process balances by
  their sum;
- the memory and the disk space that the buffered bodies of each worker take;
- the activity at each backend's address. These are the only numbers that all processes write; see
  `meshlb.upstream.health.activity`.

Only the numbers about the store depend on each other. The main process writes the store, then the
count of writes, then the counts of moved pins by key, then their overall count. A worker reads them
in the opposite order. So it never caches an old pin under a new count, which would keep a session
at its former backend. `meshlb.net.memory_order` enforces that order with memory barriers.

Reads of `change_counters` have no barrier of their own: a look-up begins with a barrier, and a
count that is too old only discards a cached routing decision early. All other numbers are
independent, or are read only after a message from their writer.
"""

import mmap
import os
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, Self

import trio

from meshlb.core.pins.change_counters import CHANGE_COUNTERS
from meshlb.files.memory_files import memory_file
from meshlb.model import BackendId, BackendName, PoolName
from meshlb.net.containment import keep_running
from meshlb.net.memory_order import ordered
from meshlb.proxy.buffers.memory_and_disk_limits import BufferUsage
from meshlb.upstream.health.activity import ACTIVITY_BYTES, Activity

WORKERS_MAX: Final = 256
"""The most workers for which the scoreboard has space."""
BACKENDS_MAX: Final = 4_096
"""The number of backends with an index on the scoreboard; connections to others are counted by each
worker separately."""

ACTIVITIES_MAX: Final = 1 << 17
"""The number of cells for activities. The hash of an address chooses its cell, so that processes
need not agree on one.

With 100 busy addresses, one dead backend in 1,300 shares its cell with one of them. It then looks
busy, and keeps its sessions for half a minute longer.
"""

OTHER_NODES_ROW: Final = 0
"""The row for the connections of other nodes. Each worker has the row of its number, from 1; the
main process, which serves datagrams, has the one after them."""

# The layout of the scoreboard, in this order:
#
#   header            8-byte numbers, at the indices below
#   connections       for each backend, one 4-byte cell for each row
#   change counters   8 bytes each
#   buffered bytes    8 bytes for each row, first in memory and then on disk
#   activities        `ACTIVITY_BYTES` each
_ROWS: Final = WORKERS_MAX + 2
_HEADER_BYTES: Final = 4_096
_CELL_BYTES: Final = 4
_COUNTERS_OFFSET: Final = _HEADER_BYTES + BACKENDS_MAX * _ROWS * _CELL_BYTES
_BUFFERS_OFFSET: Final = _COUNTERS_OFFSET + 8 * CHANGE_COUNTERS
_ACTIVITIES_OFFSET: Final = _BUFFERS_OFFSET + 8 * 2 * _ROWS
_BOARD_BYTES: Final = _ACTIVITIES_OFFSET + ACTIVITIES_MAX * ACTIVITY_BYTES
"""The total size, ten megabytes of address space; pages that are never written take no memory."""

# The indices of the numbers in the header.
_WRITE_COUNT: Final = 0
_DEGRADED: Final = 1
_CLIENTS: Final = 2
"""Worker n has its number of clients at the index `_CLIENTS + n`."""

_READER_TABLE: Final = _HEADER_BYTES // 8 - 1

NOT_ACCEPTING: Final = 1 << 62
"""The client count of a worker that is not accepting; so high that it never has the fewest."""


class Scoreboard:
    """One process's view of the scoreboard, which the main process creates for its workers."""

    def __init__(self, fd: int) -> None:
        """Map the scoreboard behind `fd`, which the caller still owns."""
        self.fd = fd
        self._map = mmap.mmap(fd, _BOARD_BYTES)
        memory = memoryview(self._map)
        self._header = memory[:_HEADER_BYTES].cast("Q")
        self._connection_cells = memory[_HEADER_BYTES:_COUNTERS_OFFSET].cast("i")
        self._change_counters = memory[_COUNTERS_OFFSET:_BUFFERS_OFFSET].cast("Q")
        self._buffered_bytes = memory[_BUFFERS_OFFSET:_ACTIVITIES_OFFSET].cast("Q")
        self._activities = memory[_ACTIVITIES_OFFSET:]
        # These two views access the same memory, but with memory barriers.
        self._ordered_header = ordered(self._header)
        self._ordered_counters = ordered(self._change_counters)

    @classmethod
    def create(cls) -> Self:
        """Return a new scoreboard without clients; `close` closes its descriptor."""
        fd = memory_file(_BOARD_BYTES)
        scoreboard = cls(fd)
        for worker in range(WORKERS_MAX + 1):
            scoreboard.set_clients(worker, NOT_ACCEPTING)
        return scoreboard

    def close(self) -> None:
        """Unmap the scoreboard, and close its descriptor."""
        self._header.release()
        self._connection_cells.release()
        self._change_counters.release()
        self._buffered_bytes.release()
        self._activities.release()
        os.close(self.fd)

    # The store ---------------------------------------------------------------------------

    def write_count(self) -> int:
        """Return how often the store was written."""
        return self._ordered_header[_WRITE_COUNT]

    def publish_write(
        self, committed: bool, change_counters: memoryview, changed_indices: set[int]
    ) -> None:
        """Publish a write to the store, or its failure, to the workers.

        Args:
            committed: whether the write has succeeded.
            change_counters: the store's counters of moved pins; the first is the overall count.
            changed_indices: the indices of the counters that have changed; it is cleared here.
        """
        if committed:
            self._ordered_header[_WRITE_COUNT] += 1
        else:
            self._ordered_header[_DEGRADED] = 1
        for index in changed_indices:
            self._change_counters[index] = change_counters[index]
        changed_indices.clear()
        # An overall count of 0 keeps workers from using cached routing decisions.
        self._ordered_counters[0] = 0 if self.is_degraded() else change_counters[0]

    @property
    def change_counters(self) -> memoryview:
        """The counters of moved pins, which invalidate cached routing decisions.

        The first is the overall count, and 0 while `is_degraded`.
        """
        return self._change_counters[:]

    def is_degraded(self) -> bool:
        """Return whether some pins are only in the main process's memory, not in the store."""
        return self._ordered_header[_DEGRADED] != 0

    def set_degraded(self, degraded: bool) -> None:
        """Set whether some pins are only in the main process's memory."""
        self._ordered_header[_DEGRADED] = degraded
        if degraded:
            self._ordered_counters[0] = 0  # Workers stop using cached routing decisions.

    def reader_table(self) -> int:
        """Return the id of the LMDB reader table in use (`store.lock_file`); 0 if unknown."""
        return self._header[_READER_TABLE]

    def set_reader_table(self, table: int) -> None:
        """Set the reader table of the store that the main process has opened."""
        self._header[_READER_TABLE] = table

    # Clients -----------------------------------------------------------------------------

    def set_clients(self, worker: int, clients: int) -> None:
        """Set the number of clients of a worker; `NOT_ACCEPTING` if it accepts none."""
        self._header[_CLIENTS + worker] = clients

    def least_clients(self, workers: int) -> int:
        """Return the number of clients of the worker that has the fewest."""
        first = _CLIENTS + 1  # Workers are numbered from 1.
        return min(self._header[first : first + workers])

    # Buffers -----------------------------------------------------------------------------

    def buffer_usage(self, *, worker: int, workers: int) -> BufferUsage:
        """Return a view of all workers' buffered bytes, which writes to the cells of `worker`."""
        memory = self._buffered_bytes[:_ROWS]
        disk = self._buffered_bytes[_ROWS:]
        return BufferUsage(memory[: workers + 1], disk[: workers + 1], worker)

    # Connections -------------------------------------------------------------------------

    def occupancy(self, index: int, *, worker: int, workers: int) -> SharedOccupancy:
        """Return a view of one backend's connection counts, which writes the cell of `worker`.

        The main process's number is `workers + 1`.
        """
        assert 0 <= index < BACKENDS_MAX
        assert workers <= WORKERS_MAX
        return SharedOccupancy(
            self._connection_cells, index * _ROWS, self._activities, worker=worker, workers=workers
        )

    def set_remote_connections(self, index: int, connections: int) -> None:
        """Set the number of connections of other nodes to the backend at `index`."""
        self._connection_cells[index * _ROWS + OTHER_NODES_ROW] = connections

    def is_idle(self, index: int) -> bool:
        """Return whether no process of this node has a connection to the backend at `index`."""
        return not any(
            self._connection_cells[index * _ROWS + OTHER_NODES_ROW + 1 : (index + 1) * _ROWS]
        )

    def clear_worker(self, worker: int, indices: Mapping[BackendId, int]) -> None:
        """Clear the clients, buffers and connections of a worker that has ended."""
        # One cell is for the bytes in memory, and one for those on disk.
        self._buffered_bytes[worker] = self._buffered_bytes[_ROWS + worker] = 0
        self.set_clients(worker, NOT_ACCEPTING)
        for index in indices.values():
            self._connection_cells[index * _ROWS + worker] = 0


class SharedOccupancy:
    """The connections to one backend; implements `meshlb.upstream.backend.Occupancy`."""

    __slots__ = (
        "_activities",
        "_cells",
        "_end",
        "_local_start",
        "_start",
        "own_counter",
        "processes",
    )

    def __init__(
        self, cells: memoryview, start: int, activities: memoryview, *, worker: int, workers: int
    ) -> None:
        """Use the backend's cells from index `start` on; `own_counter` is the cell of `worker`."""
        self._cells = cells
        self._activities = activities
        self._start = start
        self._local_start = start + 1  # The first cell is that of the other nodes.
        self._end = start + workers + 2  # The last cell is that of the main process.
        self.own_counter = cells[start + worker : start + worker + 1]
        self.processes = workers

    def of_worker(self, worker: int) -> int:
        """Return the connections of one worker."""
        return self._cells[self._start + worker]

    def node_total(self) -> int:
        """Return the connections of all processes of this node."""
        return sum(self._cells[self._local_start : self._end])

    def cluster_total(self) -> int:
        """Return the connections of all nodes, as far as they are known."""
        return sum(self._cells[self._start : self._end])

    def activity_at(self, address: str) -> Activity:
        """Return the activity that all processes of this node see at a socket address."""
        start = zlib.crc32(address.encode()) % ACTIVITIES_MAX * ACTIVITY_BYTES
        # Each process has its own offset in trio's clock.
        return Activity(self._activities[start : start + ACTIVITY_BYTES], time.monotonic)


class BackendIndices:
    """Assigns each backend the index of its connection counts on the scoreboard.

    A removed backend keeps its index, because its last tunnels are counted there, and it may
    return. Another backend gets that index only if no unused index is left, and no process of this
    node is connected to the removed backend any more. So new names do not exhaust the indices over
    days.
    """

    def __init__(self, scoreboard: Scoreboard) -> None:
        self._scoreboard = scoreboard
        self.assigned: dict[BackendId, int] = {}
        """The index of each backend, including the removed ones."""
        self._existing: set[BackendId] = set()
        self._removed: dict[BackendId, None] = {}
        """The removed backends that still have an index, as an ordered set: the oldest comes first.
        """

    @property
    def present(self) -> dict[BackendId, int]:
        """The indices of the backends that have not been removed."""
        return {
            backend: index
            for backend, index in self.assigned.items()
            if backend not in self._removed
        }

    def assign(self, pool: PoolName, backend: BackendName) -> int | None:
        """Return the index of a backend, a new one if needed; None if the scoreboard is full.

        The index is not reused before `set_backends` or `set_backends_of_pools` has marked the
        backend as removed.
        """
        backend_id = pool, backend
        self._removed.pop(backend_id, None)
        index = self.assigned.get(backend_id)
        if index is None:
            index = len(self.assigned)
            if index >= BACKENDS_MAX:
                # Reuse the index of a removed backend that has no connections left.
                idle_removed = (
                    removed
                    for removed in self._removed
                    if self._scoreboard.is_idle(self.assigned[removed])
                )
                evicted = next(idle_removed, None)
                if evicted is None:
                    return None
                del self._removed[evicted]
                index = self.assigned.pop(evicted)
                self._scoreboard.set_remote_connections(index, 0)
            self.assigned[backend_id] = index
        return index

    def set_backends(self, backends: Iterable[BackendId]) -> None:
        """Note that exactly these backends exist from now on."""
        self._existing = set(backends)
        # Backends that were removed before stay at the front.
        removed = [
            backend for backend in [*self._removed, *self.assigned] if backend not in self._existing
        ]
        self._removed = dict.fromkeys(removed)

    def set_backends_of_pools(
        self, pools: Collection[PoolName], backends: Iterable[BackendId]
    ) -> None:
        """Note that exactly these backends exist in `pools` from now on."""
        old_backends = {backend for backend in self._existing if backend[0] in pools}
        new_backends = set(backends)
        self._existing -= old_backends
        self._existing |= new_backends
        self._removed.update(dict.fromkeys((old_backends - new_backends) & self.assigned.keys()))


LEAD_MAX: Final = 2
"""A worker pauses accepting once its lead over the least loaded worker exceeds this many
clients."""

YIELD_S: Final = 0.01
"""The length of that pause: enough for another worker to wake, yet short for a client."""

FORCED_ACCEPTS_MAX: Final = 64
"""The most clients that a worker accepts after a pause regardless of its lead. That number begins
at one, and doubles with each pause in which the other workers accept nobody.
"""


class AcceptShare:
    """Spreads new clients over the workers; implements `AcceptBalancer` for one of them.

    All workers accept on the same sockets, and the worker that happens to run would take a whole
    burst of clients before another has woken. So a worker that has more clients than another pauses
    for a moment. After the pause it accepts some clients regardless of its lead, and twice as many
    each time that no other worker has accepted any: the others may be stuck, and no client should
    wait for them.

    Each worker also has a fixed share of the connections that a listener may have.
    """

    def __init__(
        self, scoreboard: Scoreboard, *, worker: int, workers: int, clients: Callable[[], int]
    ) -> None:
        """Store the dependencies; `clients` returns the number of this worker's clients.

        `nursery` must be set before any clients arrive.
        """
        self._scoreboard = scoreboard
        self._worker = worker
        self._workers = workers
        self._count_clients = clients
        self._forced_accepts_left = 0
        self._forced_accepts_per_pause = 1
        self._least_at_last_pause = 0
        """The lowest client count among the workers at the last pause; a rise shows that others
        accept.
        """
        self.nursery: trio.Nursery | None = None

    def share_of(self, connections: int) -> int:
        """Return this worker's share of the connections that a listener may have."""
        per_worker, remainder = divmod(connections, self._workers)
        # The first workers get one of the remainder each.
        return per_worker + (self._worker <= remainder)

    def publish_client_count(self) -> int:
        """Write this worker's number of clients to the scoreboard, and return it."""
        clients = self._count_clients()
        self._scoreboard.set_clients(self._worker, clients)
        return clients

    def should_yield(self) -> bool:
        """Return whether to leave the next client to another worker."""
        clients = self.publish_client_count()
        if self._forced_accepts_left:
            self._forced_accepts_left -= 1
            return False
        least = self._scoreboard.least_clients(self._workers)
        if clients <= least + LEAD_MAX:
            return False
        others_took_some = least > self._least_at_last_pause
        self._forced_accepts_per_pause = (
            1 if others_took_some else min(2 * self._forced_accepts_per_pause, FORCED_ACCEPTS_MAX)
        )
        self._least_at_last_pause = least
        return True

    def resume_later(self, resume: Callable[[], None]) -> None:
        """Call `resume` after a pause in which the other workers can accept."""
        assert self.nursery is not None
        self.nursery.start_soon(keep_running, "listeners", self._resume_after_pause, resume)

    async def _resume_after_pause(self, resume: Callable[[], None]) -> None:
        await trio.sleep(YIELD_S)
        self._forced_accepts_left = self._forced_accepts_per_pause
        resume()
