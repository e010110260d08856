"""Writes the text of webhook messages, which `formats` then wraps for each receiver."""

import json
import secrets
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from meshlb.core.monitoring.webhook_outbox import Course, Notice
from meshlb.monitoring.findings.finding import ERROR, Finding
from meshlb.text.name_lists import some
from meshlb.text.terminal import legible

TEXT_BYTES_MAX: Final = 600
NODES_MAX: Final = 16
"""The limits of a posted finding, so that it fits one payload between nodes."""

_TRENDS: Final = {1: "This has got worse", -1: "This has got better, but has not ended"}


class Source(NamedTuple):
    """The sender of a message."""

    cluster: str | None
    node: str

    @property
    def name(self) -> str:
        """The name of the cluster, or of a standalone node."""
        return self.cluster or self.node


class Message(NamedTuple):
    """A message before it gets the format of its receiver."""

    event: str
    id: str
    message_id: str
    text: str
    """Plain lines, of which the first can stand alone."""
    source: Source
    finding: dict[str, Any] | None = None


def start_of(finding: Finding) -> Notice:
    """Return the notice that a finding has started."""
    nodes = finding.incident.nodes[:NODES_MAX]
    fields = {
        "kind": finding.kind,
        "severity": finding.severity,
        "text": _clipped(finding.text),
        "detail": _clipped(finding.detail),
        "about": {what: _clipped(name) for what, name in finding.about.items()},
        "causes": list(map(_clipped, finding.causes)),
        "since": finding.since,
        "course": Course(extent=max(1, finding.extent)),
    }
    content = json.dumps(fields, ensure_ascii=False)
    return Notice(finding.id, True, finding.severity == ERROR, nodes, content)


def message_of(notice: Notice, source: Source) -> Message:
    """Return the message for a notice."""
    finding = json.loads(notice.finding) | {"nodes": notice.nodes}
    course = notice.course
    finding.pop("course", None)
    lines = [f"[{source.name}] Ended: {finding['text']}"]
    if notice.is_start:
        lines = [
            f"[{source.name}] {finding['severity'].capitalize()}: {finding['text']}",
            _TRENDS.get(course.trend, ""),
            finding["detail"],
            *(f"Cause: {each}" for each in finding["causes"]),
            f"Seen at {some(notice.nodes)}",
        ]
        if minutes := round(course.hold_s / 60):
            lines.append(f"It has come back, so it ends only after {minutes} quiet minutes")
    event = "start" if notice.is_start else "end"
    text = "\n".join(filter(None, lines))
    return Message(event, notice.id, f"{notice.id}-{notice.serial}", text, source, finding)


def joined(messages: Sequence[Message]) -> Message:
    """Return one message for people with the texts of all, errors first."""
    first, *others = sorted(messages, key=lambda it: (it.finding or {}).get("severity") != ERROR)
    if not others:
        return first
    headline, newline, rest = first.text.partition("\n")
    text = f"{headline} (and {len(others)} more){newline}{rest}"
    return first._replace(text="\n\n".join([text, *(each.text for each in others)]))


def sign_of_life(event: str, source: Source) -> Message:
    """Return a message without a finding; `event` is `test` or `heartbeat`."""
    text = f"[{source.name}] This is a {event} message from meshlb node {source.node}"
    return Message(event, event, f"{event}-{secrets.token_hex(4)}", text, source)


def _clipped(text: str) -> str:
    return legible(text).encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")
