"""Keeps the latest report of each other member on a topic.

For example, each member broadcasts how many connections it has to each backend. A new report
replaces the previous one. `Until` says whether a report is dropped when its sender is gone, or when
the TCP connection to its sender closes.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import enum
from collections.abc import Callable, Collection, Mapping
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.transport.broadcasts import Handler, OnPeer
from meshlb.model import BackendId, NodeName
from meshlb.wire.topics import Topic

BACKENDS_MAX: Final = 4_096
"""The number of backends remembered for each member; further ones are ignored."""

"""The type of a stored report."""


class Until(enum.Flag):
    """The events at which a report expires: its sender is dead or has left, or is disconnected."""

    GONE = enum.auto()
    DISCONNECTED = enum.auto()


class Reports[R]:
    """The latest report of each other member."""

    def __init__[P](
        self,
        mesh: Mesh,
        topic: Topic[P],
        receive: Handler[P],
        until: Until,
        *,
        grace_s: float = 0.0,
        on_reconnected: OnPeer = lambda member: None,
        on_expired: Callable[[NodeName, R | None], object] = lambda member, report: None,
    ) -> None:
        """Listen to `topic`.

        Args:
            receive: validates a message, and passes the report in it to `store`.
            until: the events at which a member's report expires.
            grace_s: how long an expired report is still kept.
            on_reconnected: called with a member that may have missed this node's reports.
            on_expired: called after each event of `until`, with the member and its last report, if
                any.
        """
        self._until = until
        self._grace_s = grace_s
        self._on_expired = on_expired
        self._by_member: dict[NodeName, R] = {}
        self._forget_at: dict[NodeName, float] = {}
        mesh.broadcasts.handle(topic, receive, on_gone=lambda name: self._expire(name, Until.GONE))
        mesh.best_effort.watch(
            opened=on_reconnected, closed=lambda name: self._expire(name, Until.DISCONNECTED)
        )

    def latest(self) -> Mapping[NodeName, R]:
        """Return the reports by member, and forget those whose grace period is over."""
        if self._forget_at:
            now = trio.current_time()
            self.forget(*(member for member, at in self._forget_at.items() if at <= now))
        return self._by_member

    def store(self, member: NodeName, report: R) -> None:
        """Replace the report of a member."""
        self._by_member[member] = report
        self._forget_at.pop(member, None)

    def forget(self, *members: NodeName) -> None:
        """Drop the reports of these members now."""
        for member in members:
            self._by_member.pop(member, None)
            self._forget_at.pop(member, None)

    def has_expired(self, member: NodeName) -> bool:
        """Return whether the report of a member has expired, and is in its grace period."""
        return member in self._forget_at

    def _expire(self, member: NodeName, event: Until) -> None:
        if event in self._until:
            report = self.latest().get(member)
            if self._grace_s and report is not None:
                self._forget_at.setdefault(member, trio.current_time() + self._grace_s)
            else:
                self.forget(member)
            self._on_expired(member, report)


class BackendReports[R](Reports[dict[BackendId, R]]):
    """Reports that have a row for each backend, and arrive in parts."""

    def patch(
        self, member: NodeName, rows: Mapping[BackendId, R | None], *, is_first: bool = False
    ) -> Collection[BackendId]:
        """Change some rows of a member's report, and return the backends that this affects.

        A row of None is deleted. `is_first` marks the first part of a complete report, and deletes
        all earlier rows.
        """
        previous = self.latest().get(member, {})
        updated = {} if is_first else previous
        for backend, row in rows.items():
            if row is None:
                updated.pop(backend, None)
            elif backend in updated or len(updated) < BACKENDS_MAX:
                updated[backend] = row
        self.store(member, updated)
        return {*previous, *rows} if is_first else rows

    def rows_for(self, backend: BackendId) -> list[R]:
        """Return the rows of all members for a backend."""
        return [rows[backend] for rows in self.latest().values() if backend in rows]
