"""Logs when each finding (reported problem) starts and ends, for the list of recent events."""

import structlog

from meshlb.logs.recent_events import recent
from meshlb.monitoring.findings.finding import ERROR, Finding
from meshlb.monitoring.findings.legacy_ids import legacy_ids

log = structlog.get_logger()


def open_findings_from_events() -> dict[str, tuple[str, bool]]:
    """Return the findings that the recent events show as started, but not as ended.

    The result maps the id of each to its text, and whether it is an error.
    """
    open_findings = {}
    for entry in recent.all():
        if entry.event == "finding started":
            open_findings[entry.fields["id"]] = (
                entry.fields["text"],
                entry.fields.get("severity") == ERROR,
            )
        elif entry.event == "finding ended":
            open_findings.pop(entry.fields["id"], None)
    return open_findings


def last_texts_from_events() -> dict[str, str]:
    """Return the latest text of each finding in the recent events, by its id."""
    starts = (entry.fields for entry in recent.all() if entry.event == "finding started")
    return {fields["id"]: fields["text"] for fields in starts}


class FindingEvents:
    """Logs the start or end of a finding once two evaluations in a row have shown it."""

    def __init__(self) -> None:
        self._open = open_findings_from_events()
        """The findings whose start was logged, by id: their text, and whether they are errors."""
        self._previous_ids = set(self._open)
        """The ids of the findings in the previous evaluation."""

    def observe(self, findings: list[Finding]) -> None:
        """Log the starts and ends that the current findings confirm."""
        for finding in findings:
            # A warning that has become an error is logged as started again.
            is_new = finding.id not in self._open or (
                finding.severity == ERROR and not self._open[finding.id][1]
            )
            if is_new and finding.id in self._previous_ids:
                self._open[finding.id] = finding.text, finding.severity == ERROR
                log.info(
                    "finding started",
                    id=finding.id,
                    severity=finding.severity,
                    text=finding.text,
                    detail=finding.detail,
                )

        current_ids = {finding.id for finding in findings}
        gone_ids = self._open.keys() - current_ids - self._previous_ids
        # A release up to 0.4.1 may have logged the start of a current finding under another id.
        for ended_id in (
            sorted(gone_ids.difference(legacy_ids(findings).values())) if gone_ids else ()
        ):
            log.info("finding ended", id=ended_id, text=self._open.pop(ended_id)[0])
        self._previous_ids = current_ids
