"""Which listeners are overloaded: their new clients have lately waited long, or were shed.

Each process counts such clients in `proxy.admission.overload_queue`; this module judges the sums.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

import structlog

from meshlb.counters import BUCKETS_S, ListenerCounters
from meshlb.monitoring.findings.finding import ERROR, Finding, FindingType

LATE_S: Final = 1.0
"""A client that has waited longer than this for its turn is late; one of `BUCKETS_S`."""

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
    late: int = 0
    shed: int = 0

    @classmethod
    def of(cls, counters: ListenerCounters) -> "_Totals":
        waits = counters.waits.counts
        return cls(waits[-1] - waits[BUCKETS_S.index(LATE_S)], counters.shed.total())


class Overload:
    """Detects overload from the growth of listeners' counters since the second-to-last sample."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, dict[str, _Totals]]] = deque(maxlen=2)
        self._logged: set[str] = set()

    def sample(self, listeners: Mapping[str, ListenerCounters], now: float) -> None:
        """Log which listeners have become overloaded or have recovered, and keep the counters."""
        self._samples.append((now, {name: _Totals.of(each) for name, each in listeners.items()}))
        found = self._overloaded(listeners)
        for name in sorted(found.keys() - self._logged):
            log.warning(
                "listener overloaded",
                listener=name,
                waiting=listeners[name].waiting,
                late=found[name].late,
                shed=found[name].shed,
            )
        for name in sorted(self._logged - found.keys()):
            log.info("listener no longer overloaded", listener=name)
        self._logged = set(found)

    def findings(self, listeners: Mapping[str, ListenerCounters], now: float) -> list[Finding]:
        """Return a finding for each listener that is overloaded, or has just been."""
        return [
            OVERLOADED(
                listener=name,
                for_s=now - self._samples[0][0],
                late_s=LATE_S,
                waiting=listeners[name].waiting,
                **lately._asdict(),
            )
            for name, lately in self._overloaded(listeners).items()
        ]

    def _overloaded(self, listeners: Mapping[str, ListenerCounters]) -> dict[str, _Totals]:
        """Return the late and shed clients of each overloaded listener."""
        if not self._samples:
            return {}
        found = {}
        for name, counters in listeners.items():
            totals = _Totals.of(counters)
            before = self._samples[0][1].get(name, _Totals())
            lately = _Totals(max(0, totals.late - before.late), max(0, totals.shed - before.shed))
            if max(lately) >= AFFECTED_MIN:
                found[name] = lately
        return found
