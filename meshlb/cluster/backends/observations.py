"""Exchanges since when backends have served, so that a slow start is alike on all nodes.

A node that has just started cannot know whether web1 is still warming up or has served for days. So
members send their *observations*: since when each backend has taken new sessions. See
`core.upstream.slow_start`.

Spec: protocol/spec/broadcast.md, B29.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.core.upstream.slow_start import Observation
from meshlb.model import BackendId, BackendName, NodeName, PoolName
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class ServingBackend(NamedTuple):
    """The `Observation.ages` of a backend; `steady_ms` is None once it takes no new sessions."""

    pool: PoolName
    backend: BackendName
    started_ms: int | None
    steady_ms: int | None


class ServingReport(NamedTuple):
    """Some observations of a member; `is_first` if they replace all its earlier ones."""

    is_first: bool
    backends: tuple[ServingBackend, ...]


SERVING: Final = Topic("backends-serving", ServingReport, in_lockdown=True)


class SharedObservations:
    """Sends this node's observations of backends, and keeps those of the other members."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        here: Callable[[], Mapping[BackendId, Observation]],
        on_change: Callable[[Collection[BackendId]], None],
    ) -> None:
        """Start to listen.

        Args:
            here: returns this node's observations.
            on_change: called with the backends of which `elsewhere` returns something new.
        """
        self._best_effort = mesh.best_effort
        self._here = here
        self._on_change = on_change
        self._sent: Mapping[BackendId, Observation] = {}
        self._reports = BackendReports[Observation](
            mesh,
            SERVING,
            self._receive,
            Until.DISCONNECTED,
            greet=self._send_all,
            on_end=lambda member, seen: on_change(seen or ()),
        )

    def elsewhere(self, backend: BackendId) -> list[Observation]:
        """Return the observations of the other members that send new sessions to `backend`."""
        return self._reports.of(backend)

    def send_changes(self) -> None:
        """Send the observations that have changed to all members."""
        before = self._sent
        self._sent = self._here()
        now = {**dict.fromkeys(before), **self._sent}
        if changed := {id_: seen for id_, seen in now.items() if seen != before.get(id_)}:
            self._best_effort.post(SERVING, *_pages(changed, is_first=False))

    def _send_all(self, member: NodeName) -> None:
        self.send_changes()
        self._best_effort.post(SERVING, *_pages(self._sent, is_first=True), to=member)

    def _receive(self, sender: NodeName, report: ServingReport) -> None:
        now = trio.current_time()
        rows = {
            (pool, name): None if steady is None else Observation.of_ages(started, steady, now=now)
            for pool, name, started, steady in report.backends
        }
        self._on_change(self._reports.patch(sender, rows, is_first=report.is_first))


def _pages(
    observations: Mapping[BackendId, Observation | None], *, is_first: bool
) -> Iterator[ServingReport]:
    now = trio.current_time()
    backends = [
        ServingBackend(*id_, *((None, None) if seen is None else seen.ages(now)))
        for id_, seen in observations.items()
    ]
    for number, page in enumerate(paginate(backends)):
        yield ServingReport(is_first and number == 0, page)
