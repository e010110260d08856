"""Exchanges since when backends have served, so that a slow start is alike on all nodes.

Owns the latest observations of each member with a stream, and those that this node has sent. Must
not know pools, nor what follows from the observations: see `core.slow_start`.

Spec: protocol/spec/broadcast.md, B29.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

import trio

from meshlb.cluster.backends.loads import BACKENDS_MAX
from meshlb.cluster.transport.broadcasts import BestEffortBroadcasts, Broadcasts
from meshlb.core.slow_start import Observation
from meshlb.model import BackendId, BackendName, NodeName, PoolName
from meshlb.wire.limits import NAME_BYTES_MAX, PAYLOAD_BYTES_MAX
from meshlb.wire.topics import Topic


class ServingBackend(NamedTuple):
    """The `Observation.ages` of a backend; no `steady_ms` if it takes no new sessions any more."""

    pool: PoolName
    backend: BackendName
    started_ms: int | None
    steady_ms: int | None


class ServingReport(NamedTuple):
    """Some observations of a member; `is_first` if they replace all its earlier ones."""

    is_first: bool
    backends: tuple[ServingBackend, ...]


SERVING: Final = Topic("backends-serving", ServingReport)

_ENTRIES_PER_PAYLOAD: Final = PAYLOAD_BYTES_MAX // (2 * NAME_BYTES_MAX + 32)


class SharedObservations:
    """Sends this node's observations of backends, and keeps those of the other members."""

    def __init__(
        self,
        broadcasts: Broadcasts,
        best_effort: BestEffortBroadcasts,
        *,
        here: Callable[[], Mapping[BackendId, Observation]],
        on_change: Callable[[Collection[BackendId]], None],
    ) -> None:
        """Start to listen.

        Args:
            here: returns this node's observations.
            on_change: called with the backends of which `elsewhere` returns something new.
        """
        self._best_effort, self._here, self._on_change = best_effort, here, on_change
        self._by_member: dict[NodeName, dict[BackendId, Observation]] = {}
        self._sent: Mapping[BackendId, Observation] = {}
        broadcasts.handle(SERVING, self._receive)
        best_effort.watch(opened=self._send_all, closed=self._forget)

    def elsewhere(self, backend: BackendId) -> list[Observation]:
        """Return the observations of the members whose new sessions `backend` takes."""
        return [seen[backend] for seen in self._by_member.values() if backend in seen]

    def send_changes(self) -> None:
        """Send the observations that have changed to all members."""
        before, self._sent = self._sent, self._here()
        now = {**dict.fromkeys(before), **self._sent}
        if changed := {id_: seen for id_, seen in now.items() if seen != before.get(id_)}:
            self._best_effort.post(SERVING, *_reports(changed, is_first=False))

    def _send_all(self, member: NodeName) -> None:
        self.send_changes()
        self._best_effort.post(SERVING, *_reports(self._sent, is_first=True), to=member)

    def _receive(self, sender: NodeName, report: ServingReport) -> None:
        changed = set(self._by_member.pop(sender, ()) if report.is_first else ())
        seen, now = self._by_member.setdefault(sender, {}), trio.current_time()
        for pool, backend, started_ms, steady_ms in report.backends:
            seen.pop((pool, backend), None)
            if steady_ms is not None and len(seen) < BACKENDS_MAX:
                seen[pool, backend] = Observation.of_ages(started_ms, steady_ms, now=now)
            changed.add((pool, backend))
        self._on_change(changed)

    def _forget(self, member: NodeName) -> None:
        self._on_change(self._by_member.pop(member, ()))


def _reports(
    observations: Mapping[BackendId, Observation | None], *, is_first: bool
) -> Iterator[ServingReport]:
    now = trio.current_time()
    backends = [
        ServingBackend(*id_, *((None, None) if seen is None else seen.ages(now)))
        for id_, seen in observations.items()
    ]
    for start in range(0, len(backends) or 1, _ENTRIES_PER_PAYLOAD):
        page = tuple(backends[start : start + _ENTRIES_PER_PAYLOAD])
        yield ServingReport(is_first and start == 0, page)
