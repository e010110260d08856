"""Detects overloaded listeners, whose new clients have recently waited long, or were shed.

When a process is short of CPU, new clients wait in a queue (`proxy.admission.overload_queue`), and
may be rejected (shed). Each process counts such clients; this module judges the node's totals.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

import structlog

from meshlb.counters import BUCKETS_S, ListenerCounters
from meshlb.monitoring.findings.finding import ERROR, Finding, FindingType

LATE_S: Final = 1.0
"""A client that has waited longer than this in the queue is late. It must be one of `BUCKETS_S`."""

AFFECTED_MIN: Final = 10
"""This many late clients, or shed clients, make a listener overloaded; fewer are noise."""

OVERLOADED: Final = FindingType(
    "not_served",
    ERROR,
    "Listener {listener} is overloaded",
    detail="in the last {for_s:.0f} s, {late:,} new clients waited more than {late_s:g} s and"
    " {shed:,} were shed; {waiting:,} are waiting now. Add CPU, `workers` or a node",
)

log = structlog.get_logger()


class _Totals(NamedTuple):
    """The numbers of a listener's clients that were late, and that were shed."""

    late: int = 0
    shed: int = 0

    @classmethod
    def of(cls, counters: ListenerCounters) -> _Totals:
        waits = counters.waits.counts
        # The buckets are cumulative: all waits, minus those of at most `LATE_S`.
        return cls(waits[-1] - waits[BUCKETS_S.index(LATE_S)], counters.shed.total())


class OverloadDetector:
    """Detects overload from the growth of listeners' counters since the second-to-last sample."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, dict[str, _Totals]]] = deque(maxlen=2)
        """The last two samples, oldest first: the time of each, and its totals by listener."""
        self._logged_as_overloaded: set[str] = set()
        """The listeners that were last logged as overloaded."""

    def sample(self, listeners: Mapping[str, ListenerCounters], now: float) -> None:
        """Record the counters, and log which listeners have become overloaded or have recovered."""
        self._samples.append(
            (now, {name: _Totals.of(counters) for name, counters in listeners.items()})
        )
        overloaded = self._overloaded(listeners)
        for name in sorted(overloaded.keys() - self._logged_as_overloaded):
            log.warning(
                "listener overloaded",
                listener=name,
                waiting=listeners[name].waiting,
                late=overloaded[name].late,
                shed=overloaded[name].shed,
            )
        for name in sorted(self._logged_as_overloaded - overloaded.keys()):
            log.info("listener no longer overloaded", listener=name)
        self._logged_as_overloaded = set(overloaded)

    def findings(self, listeners: Mapping[str, ListenerCounters], now: float) -> list[Finding]:
        """Return a finding (a problem to report) for each listener that was recently overloaded."""
        return [
            OVERLOADED(
                listener=name,
                for_s=now - self._samples[0][0],
                late_s=LATE_S,
                waiting=listeners[name].waiting,
                **recent._asdict(),
            )
            for name, recent in self._overloaded(listeners).items()
        ]

    def _overloaded(self, listeners: Mapping[str, ListenerCounters]) -> dict[str, _Totals]:
        """Return the recent numbers of late and shed clients of each overloaded listener."""
        if not self._samples:
            return {}
        overloaded = {}
        for name, counters in listeners.items():
            totals = _Totals.of(counters)
            baseline = self._samples[0][1].get(name, _Totals())
            recent = _Totals(
                max(0, totals.late - baseline.late), max(0, totals.shed - baseline.shed)
            )
            if max(recent) >= AFFECTED_MIN:
                overloaded[name] = recent
        return overloaded
