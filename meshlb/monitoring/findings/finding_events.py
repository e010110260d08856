"""Logs the starts and ends of the cluster's findings, which makes them events."""

import structlog

from meshlb.logs.recent_events import recent
from meshlb.monitoring.findings.earlier_releases import former_ids
from meshlb.monitoring.findings.finding import ERROR, Finding

log = structlog.get_logger()


def open_in_events() -> dict[str, tuple[str, bool]]:
    """Return, by id, the text of each finding that has not ended, and whether it is an error."""
    found = {}
    for each in recent.all():
        if each.event == "finding started":
            found[each.fields["id"]] = each.fields["text"], each.fields.get("severity") == ERROR
        elif each.event == "finding ended":
            found.pop(each.fields["id"], None)
    return found


class FindingEvents:
    """Logs a change once two evaluations in a row have shown it."""

    def __init__(self) -> None:
        self._open = open_in_events()
        self._previous = set(self._open)

    def observe(self, found: list[Finding]) -> None:
        """Log the starts and ends that the current findings confirm."""
        for it in found:
            is_news = it.id not in self._open or (it.severity == ERROR and not self._open[it.id][1])
            if is_news and it.id in self._previous:
                self._open[it.id] = it.text, it.severity == ERROR
                log.info(
                    "finding started",
                    id=it.id,
                    severity=it.severity,
                    text=it.text,
                    detail=it.detail,
                )
        present = {each.id for each in found}
        gone = self._open.keys() - present - self._previous
        for ended in sorted(gone.difference(former_ids(found).values())) if gone else ():
            log.info("finding ended", id=ended, text=self._open.pop(ended)[0])
        self._previous = present
