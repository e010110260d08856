"""Tracks which connections of one process belong to which room, and at which backend they are.

When a room's pin moves, its connections have to be found without looking at all others. So each
process groups them by `RoomBackend` (room and backend), and reports their numbers to the node's
main process, which compares them with the pins (`node.sessions.rooms`).

For sticky rules with the option `shared`, the register has all tunnels, streams and unanswered
requests. For other rules it has only the tunnels that `room_census` has found at another backend
than their pin names.
"""

import math
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.hooks import Notification
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.upstream.backend import Backend, Endpoint
from meshlb.upstream.pool import Pool

ROWS_MAX: Final = 1_024
"""The most rows in one `RoomReport`, which is a message between two processes."""

REROUTED: Final = "rerouted"
"""The `RoomBackend.rule` of a connection whose route now leads to another pool. No rule has this
label, so the connection is closed like that of a removed rule."""


def is_shared_label(label: str) -> bool:
    """Return whether a `KeyRule.label` is that of a rule with `shared`, even of a removed pool."""
    # A label has two words, and then begins its flags with the digit for `is_shared`.
    return bool(label) and label.split(" ", 2)[-1].startswith("1")


class RoomBackend(NamedTuple):
    """A room, together with a backend at which the room has connections.

    It is also sent between processes, over the `control_channel`.
    """

    key: SessionKey
    pool: PoolName
    rule: str
    """The text that identifies the sticky rule."""
    ttl_s: float
    """The idle lifetime of the room's pin."""
    backend: BackendName
    address: str
    ip: str
    """The IP address, if `address` has a host name."""

    @classmethod
    def at(cls, backend: Backend, key: SessionKey, rule: str, ttl_s: float) -> RoomBackend:
        """Return the room backend of a connection to `backend`, which may be an endpoint."""
        configured_backend = backend.configured_backend
        ip = backend.ip if isinstance(backend, Endpoint) else ""
        return cls(
            key,
            configured_backend.pool,
            rule,
            float(ttl_s),
            configured_backend.name,
            str(configured_backend.address),
            ip,
        )


class RoomReport(NamedTuple):
    """A process's current connection counts, for the room backends where they have changed."""

    is_first: bool
    """Whether this report starts afresh, so that all earlier reports of the process are void."""
    rows: tuple[tuple[RoomBackend, int], ...]
    """Each changed room backend, with its number of connections."""
    writing: tuple[RoomBackend, ...] = ()
    """The room backends among `rows` that have any of the `RoomRegister.unanswered_writes`."""


class RoomRegister:
    """The connections of one process that belong to rooms.

    Attributes:
        backend_of: the `RoomBackend` of each connection; the C code reads it too.
        unanswered_writes: the unanswered requests that may be saving data, each with its deadline,
            which is infinite until one is set.
        find_pool: returns the current pool with a name, if there is one.
        on_reports_pending: called when `take_reports` has something to report again.
    """

    def __init__(self, find_pool: Callable[[PoolName], Pool | None]) -> None:
        self.backend_of: dict[object, RoomBackend] = {}
        self.unanswered_writes: dict[object, float] = {}
        self.find_pool = find_pool
        self.on_reports_pending: Notification[()] = Notification()
        self._connections: dict[RoomBackend, set[object]] = {}
        self._changed: dict[RoomBackend, bool] = {}
        """The room backends to report, each with whether its last report had any connections."""
        self._next_report_is_first = False

    def find_rule(self, pool_name: PoolName, label: str) -> KeyRule | None:
        """Return the pool's sticky rule with `label`; None if a reload changed or removed it."""
        pool = self.find_pool(pool_name)
        return next((rule for rule in pool.rules if rule.label == label), None) if pool else None

    def is_shared(self, pool_name: PoolName, label: str) -> bool:
        """Return whether connections under the sticky rule `label` of a pool belong to rooms.

        They do if the rule has `shared`. In a pool with rooms, so do those of a removed rule.
        """
        if (pool := self.find_pool(pool_name)) is None or not pool.has_rooms:
            return label == REROUTED
        # `id_rules` are the rules for the session ids that backends issue.
        rules = (*pool.rules, *pool.chooser.sessions.id_rules)
        return all(rule.is_shared for rule in rules if rule.label == label)

    def join(self, connection: object, room_backend: RoomBackend) -> None:
        """Add a connection, unless it is registered already."""
        if connection not in self.backend_of:
            self._note_change(room_backend)
            others = self._connections.setdefault(room_backend, set())
            # Equal room backends share one object, which saves memory.
            self.backend_of[connection] = (
                self.backend_of[next(iter(others))] if others else room_backend
            )
            others.add(connection)

    def leave(self, connection: object) -> None:
        """Remove a connection, if it is registered."""
        if (room_backend := self.backend_of.pop(connection, None)) is None:
            return
        self._note_change(room_backend)
        self.unanswered_writes.pop(connection, None)
        self._connections[room_backend].remove(connection)
        if not self._connections[room_backend]:
            del self._connections[room_backend]
            # If the last report had no connections here either, there is nothing to report.
            if not self._changed[room_backend]:
                del self._changed[room_backend]

    def reroute(self, connection: object) -> None:
        """Mark a connection as `REROUTED`, so that it is closed: its route has another pool now."""
        room_backend = self.backend_of[connection]
        write_deadline = self.unanswered_writes.get(connection)
        self.leave(connection)
        self.join(connection, room_backend._replace(rule=REROUTED))
        if write_deadline is not None:
            self.unanswered_writes[connection] = write_deadline

    def begin_write(self, connection: object) -> None:
        """Note that a registered request may be saving data, or cannot be repeated."""
        self.unanswered_writes.setdefault(connection, math.inf)

    def end_write(self, connection: object) -> None:
        """Note that a request has its response, and stays registered only as a stream."""
        if self.unanswered_writes.pop(connection, None) is not None:
            self._note_change(self.backend_of[connection])

    def connections_at(self, room_backend: RoomBackend) -> list[object]:
        """Return the tunnels and HTTP requests at `room_backend`."""
        return list(self._connections.get(room_backend, ()))

    def _note_change(self, room_backend: RoomBackend) -> None:
        """Queue `room_backend` for the next report; call this before its connections change."""
        if not self._changed:
            self.on_reports_pending.notify()
        self._changed.setdefault(room_backend, room_backend in self._connections)

    def start_over(self) -> None:
        """Report everything again, because another process gets the reports from now on."""
        self._changed = dict.fromkeys(self._connections, False)
        self._next_report_is_first = True
        self.on_reports_pending.notify()

    def take_reports(self) -> Iterator[RoomReport]:
        """Yield what has changed since the last call."""
        while self._changed or self._next_report_is_first:
            room_backends = [
                self._changed.popitem()[0] for _ in range(min(ROWS_MAX, len(self._changed)))
            ]
            rows = tuple(
                (room_backend, len(self._connections.get(room_backend, ())))
                for room_backend in room_backends
            )
            is_first = self._next_report_is_first
            self._next_report_is_first = False
            writing = {self.backend_of[request] for request in self.unanswered_writes}.intersection(
                room_backends
            )
            yield RoomReport(is_first, rows, tuple(writing))
