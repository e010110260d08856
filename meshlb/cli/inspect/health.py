"""Formats a node's findings and recent events for the terminal.

A finding is a problem that the cluster's monitoring reports, such as a backend that is down. An
operator can mute it for a time. `meshlb status`, `top` and `doctor` use these functions.
A finding's `Incident` has its id, its start, the nodes that see it, and the end of any mute.
"""

import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

from rich.text import Text

from meshlb.cli import plain_text
from meshlb.cli.client import AdminClient
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.monitoring.findings.finding import Finding, Incident, Wording
from meshlb.text.name_lists import shortened_list
from meshlb.text.terminal import legible
from meshlb.views import EventView, FindingView, StatusView

SEVERITY_STYLES: Final = {"error": "bold red", "warning": "yellow"}
FINDINGS_IN_SUMMARY: Final = 2
"""The number of findings that the one-line summary names; further ones are only counted."""


def active_findings(status: StatusView) -> list[Finding]:
    """Return the findings in a `status` that are not muted."""
    return list(map(_finding_from_view, status.findings))


def muted_findings(status: StatusView) -> list[Finding]:
    """Return the muted findings in a `status`."""
    return list(map(_finding_from_view, status.muted))


def with_all_findings(client: AdminClient, status: StatusView) -> StatusView:
    """Return `status` with all findings, not only ten of each kind."""
    all_findings = client.get("/v1/findings")["findings"]
    active = [finding for finding in all_findings if not finding["muted_until"]]
    muted = [finding for finding in all_findings if finding["muted_until"]]
    return decode(StatusView, {**status.json, "findings": active, "muted": muted})


def _finding_from_view(view: FindingView) -> Finding:
    common_fields = {name: getattr(view, name) for name in Finding._fields if hasattr(view, name)}
    incident = Incident(view.id, view.since or None, view.nodes, view.muted_until)
    return Finding(**common_fields, wording=Wording(view.text, view.detail), incident=incident)


def summary_line(found: Sequence[Finding], muted: Sequence[Finding] = ()) -> Text:
    """Return one coloured line that says whether all is well, and if not, what is wrong."""
    if muted and not found:
        return Text(
            f"All findings are muted ({sum(finding.stands_for for finding in muted):,})", "bold"
        )
    if not found:
        return Text("All is well", "bold green")
    texts = [finding.text for finding in found[:FINDINGS_IN_SUMMARY]]
    # One finding may stand for several, as a group or "And 12 more" does.
    if remaining_count := sum(finding.stands_for for finding in found[FINDINGS_IN_SUMMARY:]):
        texts.append(f"and {remaining_count:,} more")
    return Text(legible(" · ".join(texts)), SEVERITY_STYLES.get(found[0].severity, ""))


def finding_rows(found: Sequence[Finding], status: StatusView) -> dict[str, Text]:
    """Return the rows of `meshlb status` by name: one for each kind, and one for all muted."""
    lines_by_row: dict[str, list[Text]] = {}
    if not found:
        lines_by_row["health"] = [summary_line(found, muted_findings(status))]
    for finding in (*found, *muted_findings(status)):
        row = "muted" if finding.is_muted else finding.kind.replace("_", " ")
        lines_by_row.setdefault(row, []).extend(finding_lines(finding, status))
    for mute in status.idle_mutes:
        subject = f"{mute.text} [{mute.target}]" if mute.text else mute.target
        until = plain_text.format_time(mute.until)
        line = f"{subject}: hides nothing now, but stays muted until {until}"
        advice = f"; end that with `meshlb unmute {mute.target}`"
        lines_by_row.setdefault("muted", []).append(
            Text.assemble(legible(line), (legible(advice), "dim"))
        )

    if names := status.unreported:  # These live members have not sent their findings.
        why = "starting or unreachable; ask there too"
        lines_by_row["not included"] = [
            Text(legible(f"findings of {shortened_list(names)}: {why}"))
        ]
    return {row: Text("\n").join(row_lines) for row, row_lines in lines_by_row.items()}


def finding_lines(finding: Finding, status: StatusView) -> list[Text]:
    """Return a line with what is wrong, since when and where, and a line for each cause."""
    style = "" if finding.is_muted else SEVERITY_STYLES.get(finding.severity, "")
    line = Text.assemble((legible(finding.text), style))
    line.append(f": {legible(finding.detail)}" if finding.detail else "")
    line.append("".join(f"; {phrase}" for phrase in circumstances(finding.incident, status)), "dim")
    if finding.stands_for > 1:  # It sums up several findings, as a group or "And 12 more" does.
        line.append("; see `meshlb status --all`", "dim")
    elif finding.incident.id:
        line.append(f" [{legible(finding.id)}]", "dim")
    return [line, *(Text(f"cause: {legible(cause)}") for cause in finding.causes)]


def circumstances(incident: Incident, status: StatusView) -> Iterator[str]:
    """Yield since when a finding exists, at which nodes, and until when it is muted."""
    if incident.since is not None:
        age_s = max(0.0, time.time() - datetime.fromisoformat(incident.since).timestamp())
        yield (
            f"since {plain_text.format_time(incident.since)} ({plain_text.format_duration(age_s)})"
        )
    if incident.nodes and status.cluster:
        yield f"seen at {legible(shortened_list(incident.nodes))}"
    if incident.muted_until:
        yield f"muted until {plain_text.format_time(incident.muted_until)}"


def recent_events(client: AdminClient, *, limit: int) -> list[EventView]:
    """Return the node's latest events, oldest first."""
    return decode_each(EventView, client.get("/v1/events", limit=str(limit))["events"])


def event_line(event: EventView) -> Text:
    """Return an event as one line."""
    styled_text = event.text, SEVERITY_STYLES.get(event.level, "")
    return Text.assemble((f"{plain_text.format_time(event.at)}  ", "dim"), styled_text)
