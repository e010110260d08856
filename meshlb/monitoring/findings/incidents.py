"""Decides which of a node's findings (detected problems) are reported, and since when.

A finding becomes an open incident once it has lasted for its `after_s`, much as a Prometheus alert
goes from pending to firing.
"""

from collections.abc import Collection, Iterable
from typing import Final

from meshlb.monitoring.findings.finding import Finding
from meshlb.views import iso_time

RESUME_S: Final = 30.0
"""For this long after a start, an incident that was open before reopens without delay."""


class Incidents:
    """Opens an incident for each finding that has lasted long enough, and dates it."""

    def __init__(self, start_times: dict[str, str], previous_run_ids: Collection[str] = ()) -> None:
        """Continue with the incidents from before an upgrade or a restart.

        Args:
            start_times: the start times of the open incidents, by id; this dict is updated in
                place.
            previous_run_ids: the ids of the incidents that were open when the node last ran.
        """
        self._start_times = start_times
        self._previous_run_ids = previous_run_ids
        self._first_seen_at: dict[str, float] = {}
        """The node's uptime when each current finding was first seen, by id."""
        self._open: list[Finding] = []

    def has_open(self, *kinds: str) -> bool:
        """Return whether an incident of one of these kinds is open."""
        # An id is the kind, a hyphen and a hash.
        return any(
            finding_id.partition("-")[0] in kinds
            for finding_id in (*self._start_times, *self._previous_run_ids)
        )

    def update(
        self,
        findings: Iterable[Finding],
        *,
        now: float,
        uptime_s: float,
        silent: Collection[str] = (),
    ) -> list[Finding]:
        """Return the `findings` that are open incidents, each with its earliest known start.

        All other incidents end, unless they are about `silent` members. Those are suspect or dead,
        so it is unknown whether their problems persist.
        """
        if uptime_s > RESUME_S:
            self._previous_run_ids = ()

        current: dict[str, Finding] = {}
        about_silent = (
            incident for incident in self._open if incident.about.get("member") in silent
        )
        for finding in (*findings, *about_silent):
            current.setdefault(finding.id, finding)
        self._first_seen_at = {
            finding_id: self._first_seen_at.get(finding_id, uptime_s) for finding_id in current
        }

        start_times = {}
        self._open = []
        for finding_id, finding in current.items():
            known_start = self._start_times.get(finding_id)
            was_open = known_start or finding_id in self._previous_run_ids
            if was_open or uptime_s - self._first_seen_at[finding_id] >= finding.after_s:
                # Keep the earlier time: after an upgrade, a dead member seems newly dead.
                start_times[finding_id] = min(
                    filter(None, (finding.since, known_start)), default=iso_time(now)
                )
                self._open.append(
                    finding.with_incident(id=finding_id, since=start_times[finding_id])
                )

        self._start_times.clear()
        self._start_times.update(start_times)
        return list(self._open)
