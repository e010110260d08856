"""Tracks a node's *incidents*: findings that have lasted long enough to be reported."""

from collections.abc import Collection, Iterable
from typing import Final

from meshlb.monitoring.findings.finding import Finding
from meshlb.views import iso_time

RESUME_S: Final = 30.0
"""For this long after a start, an incident that was open before reopens without delay."""


class Incidents:
    """Opens an incident for each finding that has lasted long enough, and dates it."""

    def __init__(self, since: dict[str, str], earlier: Collection[str] = ()) -> None:
        """`since` maps the ids of open incidents to their start times; it is updated in place.

        `earlier` has the ids of the incidents that were open when the node last ran.
        """
        self._since = since
        self._earlier = earlier
        self._seen_at: dict[str, float] = {}
        self._open: list[Finding] = []

    def has_open(self, *kinds: str) -> bool:
        """Return whether an incident of one of these kinds is open."""
        return any(name.partition("-")[0] in kinds for name in (*self._since, *self._earlier))

    def update(
        self,
        findings: Iterable[Finding],
        *,
        now: float,
        uptime_s: float,
        silent: Collection[str] = (),
    ) -> list[Finding]:
        """Return the `findings` that are open incidents, each with its earliest known start.

        All other incidents end, unless they are about `silent` members, which cannot be judged.
        """
        if uptime_s > RESUME_S:
            self._earlier = ()
        current: dict[str, Finding] = {}
        for each in (*findings, *(it for it in self._open if it.about.get("member") in silent)):
            current.setdefault(each.id, each)
        self._seen_at = {name: self._seen_at.get(name, uptime_s) for name in current}
        since = {}
        self._open = []
        for name, each in current.items():
            # In an upgrade from a release up to 0.4.1, most times are keyed by subject.
            began = self._since.get(name) or self._since.get(each.subject)
            if began or name in self._earlier or uptime_s - self._seen_at[name] >= each.after_s:
                # Keep the earlier time: after an upgrade, a dead member seems newly dead.
                since[name] = min(filter(None, (each.since, began)), default=iso_time(now))
                self._open.append(each.with_incident(id=name, since=since[name]))
        self._since.clear()
        self._since.update(since)
        return list(self._open)
