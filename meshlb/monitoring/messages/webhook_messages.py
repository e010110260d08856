"""Writes the text of webhook messages, which `formats` then wraps for each receiver.

A finding is a problem that monitoring has detected. A `Notice` of its start or end is what nodes
queue and exchange, and a `Message` is that notice in words.
"""

import json
import secrets
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from meshlb.core.monitoring.webhook_outbox import Course, Notice
from meshlb.monitoring.findings.finding import ERROR, Finding
from meshlb.text.name_lists import shortened_list
from meshlb.text.terminal import legible

TEXT_BYTES_MAX: Final = 600
NODES_MAX: Final = 16
"""The limits on a notice's texts and node names, so that it fits one message between nodes."""

_TREND_SENTENCES: Final = {1: "This has got worse", -1: "This has got better, but has not ended"}
"""The sentences for a finding that has changed since its last notice, by `Course.trend`."""


class MessageSource(NamedTuple):
    """The node that sends a message, and its cluster; that is None for a standalone node."""

    cluster: str | None
    node: str

    @property
    def name(self) -> str:
        """The name of the cluster, or of a standalone node."""
        return self.cluster or self.node


class Message(NamedTuple):
    """A message before it is put into the format of its receiver."""

    event: str
    """What has happened: "start" or "end" of a finding, "test" or "heartbeat"."""
    id: str
    """The id of the finding, which all its messages share; without a finding, the `event`."""
    message_id: str
    text: str
    """Lines of plain text, of which the first can stand alone as a headline."""
    source: MessageSource
    finding: dict[str, Any] | None = None


def start_notice(finding: Finding) -> Notice:
    """Return the notice that a finding has started."""
    nodes = finding.incident.nodes[:NODES_MAX]
    fields = {
        "kind": finding.kind,
        "severity": finding.severity,
        "text": _clipped(finding.text),
        "detail": _clipped(finding.detail),
        "about": {label: _clipped(name) for label, name in finding.about.items()},
        "causes": list(map(_clipped, finding.causes)),
        "since": finding.since,
        # The extent grows when a finding gets worse, for example with more failing backends.
        "course": Course(extent=max(1, finding.extent)),
    }
    content = json.dumps(fields, ensure_ascii=False)
    is_error = finding.severity == ERROR
    return Notice(finding.id, is_start=True, is_error=is_error, nodes=nodes, finding=content)


def message_of(notice: Notice, source: MessageSource) -> Message:
    """Return the message for a notice."""
    finding = json.loads(notice.finding) | {"nodes": notice.nodes}
    # The course says how the finding has developed. It goes into the text, not into the fields.
    course = notice.course
    finding.pop("course", None)

    lines = [f"[{source.name}] Ended: {finding['text']}"]
    if notice.is_start:
        lines = [
            f"[{source.name}] {finding['severity'].capitalize()}: {finding['text']}",
            _TREND_SENTENCES.get(course.trend, ""),
            finding["detail"],
            *(f"Cause: {cause}" for cause in finding["causes"]),
            f"Seen at {shortened_list(notice.nodes)}",
        ]
        if minutes := round(course.hold_s / 60):  # A flapping finding has a hold-down time.
            lines.append(f"It has come back, so it ends only after {minutes} quiet minutes")

    event = "start" if notice.is_start else "end"
    text = "\n".join(filter(None, lines))
    return Message(event, notice.id, f"{notice.id}-{notice.serial}", text, source, finding)


def join_messages(messages: Sequence[Message]) -> Message:
    """Combine `messages` into one for a chat or a mail, with the errors first."""
    first, *others = sorted(
        messages, key=lambda message: (message.finding or {}).get("severity") != ERROR
    )
    if not others:
        return first
    headline, newline, details = first.text.partition("\n")
    text = f"{headline} (and {len(others)} more){newline}{details}"
    return first._replace(text="\n\n".join([text, *(other.text for other in others)]))


def liveness_message(event: str, source: MessageSource) -> Message:
    """Return a message without a finding; `event` is `test` or `heartbeat`."""
    text = f"[{source.name}] This is a {event} message from meshlb node {source.node}"
    return Message(event, event, f"{event}-{secrets.token_hex(4)}", text, source)


def _clipped(text: str) -> str:
    """Return `text` made printable, and cut to `TEXT_BYTES_MAX` without splitting a character."""
    return legible(text).encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")
