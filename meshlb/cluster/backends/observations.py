"""Exchanges since when backends have served, so that a slow start is alike on all nodes.

A node that has just started cannot know whether web1 is still warming up or has served for days. So
each member sends an `Observation` of each backend: since when that backend has accepted new
sessions. See `core.upstream.slow_start`.

Spec: protocol/spec/broadcast.md, B29.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.core.upstream.slow_start import Observation
from meshlb.model import BackendId, BackendName, NodeName, PoolName
from meshlb.upstream.slow_start import PeerObservations
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class ServingBackend(NamedTuple):
    """One member's `Observation` of a backend, with its times as ages."""

    pool: PoolName
    backend: BackendName
    started_ms: int | None
    """How long ago the backend began to accept new sessions; None if it already did when the sender
    started.
    """
    steady_ms: int | None
    """For how long it has accepted them without a failed probe; None if it accepts none now."""


class ServingReport(NamedTuple):
    """A page of a member's observations; with `is_first`, it replaces all earlier ones."""

    is_first: bool
    backends: tuple[ServingBackend, ...]


SERVING_TOPIC: Final = Topic("backends-serving", ServingReport, in_lockdown=True)
"""The members' observations; they pass even while stolen secrets are being replaced."""


class SharedObservations(PeerObservations):
    """Sends this node's observations of backends, and keeps those of the other members."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        here: Callable[[], Mapping[BackendId, Observation]],
        on_change: Callable[[Collection[BackendId]], None],
    ) -> None:
        """Start to receive the observations of the other members.

        Args:
            here: returns this node's observations.
            on_change: called with the backends for which `elsewhere` returns something new.
        """
        self._best_effort = mesh.best_effort
        self._own_observations = here
        self._on_change = on_change
        self._sent: Mapping[BackendId, Observation] = {}
        self._reports = BackendReports[Observation](
            mesh,
            SERVING_TOPIC,
            self._receive,
            Until.DISCONNECTED,
            on_reconnected=self._send_all,
            on_expired=lambda member, backends: on_change(backends or ()),
        )

    def elsewhere(self, backend: BackendId) -> list[Observation]:
        """Return the observations of the other members that send new sessions to `backend`."""
        return self._reports.rows_for(backend)

    def send_changes(self) -> None:
        """Send the observations that have changed to all members."""
        previous = self._sent
        self._sent = self._own_observations()
        # A backend that is no longer observed maps to None, which withdraws its observation.
        current = {**dict.fromkeys(previous), **self._sent}
        changed = {
            backend: observation
            for backend, observation in current.items()
            if observation != previous.get(backend)
        }
        if changed:
            self._best_effort.post(SERVING_TOPIC, *_pages(changed, is_first=False))

    def _send_all(self, member: NodeName) -> None:
        """Send all observations to a member that has just connected."""
        self.send_changes()
        self._best_effort.post(SERVING_TOPIC, *_pages(self._sent, is_first=True), to=member)

    def _receive(self, sender: NodeName, report: ServingReport) -> None:
        now = trio.current_time()
        rows = {
            (pool, name): (
                None if steady_ms is None else Observation.from_ages(started_ms, steady_ms, now=now)
            )
            for pool, name, started_ms, steady_ms in report.backends
        }
        self._on_change(self._reports.patch(sender, rows, is_first=report.is_first))


def _pages(
    observations: Mapping[BackendId, Observation | None], *, is_first: bool
) -> Iterator[ServingReport]:
    """Split `observations` into pages; with `is_first`, they replace all earlier reports."""
    now = trio.current_time()
    backends = [
        ServingBackend(*backend, *((None, None) if observation is None else observation.ages(now)))
        for backend, observation in observations.items()
    ]
    for number, page in enumerate(paginate(backends)):
        yield ServingReport(is_first and number == 0, page)
