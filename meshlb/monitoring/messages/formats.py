"""Builds the JSON body for each kind of webhook receiver, such as Slack or Alertmanager.

A text may quote a backend or a client, so mentions such as @all are defused. Markup is escaped, so
that chats show names such as `*.example.com` or `__init__` literally.
"""

import html
import re
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from meshlb.monitoring.findings.finding import ERROR
from meshlb.monitoring.messages.webhook_messages import Message, join_messages
from meshlb.views import iso_time

DISCORD_BYTES_MAX: Final = 2_000
"""The longest text for Discord, which refuses more characters than this."""

BUNDLE_BYTES_MAX: Final = {"discord": DISCORD_BYTES_MAX} | dict.fromkeys(
    ("google_chat", "slack", "teams"), 3_500
)
"""The longest text that combines several messages, by chat format.

Slack splits a message that has more than 4,000 characters.
"""

_SUPPRESS_EMBEDS: Final = 4
"""Discord's message flag that turns off previews of links."""

_CODE_SPAN: Final = r"`[^`\n]+`"
_MARKUP: Final = r"[*~`\\]|\b_|_\b|\]\(|^#"


def count_fitting(format_name: str, messages: Sequence[Message]) -> int:
    """Return how many of `messages`, from the first, fit into one post.

    The first always does. Only chat formats take more than one.
    """
    for count in range(1, len(messages)):
        text = _escape_markdown(join_messages(messages[: count + 1]).text)
        if len(text.encode()) > BUNDLE_BYTES_MAX.get(format_name, 0):
            return count
    return len(messages)


def build_body(format_name: str, message: Message, replaced: Message | None = None) -> object:
    """Return the JSON body of a post.

    `replaced` is the previous start message of the same finding, if any. Only Alertmanager needs
    it.
    """
    if format_name == "alertmanager":
        return _changed_alerts(message, replaced)
    return _BODY_BUILDERS[format_name](message)


def firing_alerts(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """Return alerts for Alertmanager. They have no times, so a wrong clock cannot hide them."""
    return [_alert(message) for message in messages]


def _changed_alerts(message: Message, replaced: Message | None) -> list[dict[str, Any]]:
    """Return the alerts that `message` fires and resolves at Alertmanager.

    Alertmanager identifies an alert by all its labels. So if the severity has changed, the alert
    with the old labels has to be resolved.
    """
    firing = _alert(message)
    resolved = _alert(replaced or message) | {"endsAt": iso_time(time.time())}
    if message.event == "end":
        return [resolved]
    return [firing] if firing["labels"] == resolved["labels"] else [firing, resolved]


def _alert(message: Message) -> dict[str, Any]:
    # A test message or a heartbeat has no finding, and keeps these labels.
    labels = {"alertname": f"Meshlb{message.event.capitalize()}", "severity": "none"}
    if finding := message.finding:
        labels = {
            "alertname": "MeshlbFinding",
            "severity": "page" if finding["severity"] == ERROR else "ticket",
            "kind": finding["kind"],
            "id": message.id,
        }
    summary, _, description = _without_mentions(message.text).partition("\n")
    return {
        "labels": labels | {"cluster": message.source.name},
        "annotations": {"summary": summary, "description": description},
    }


def _meshlb_body(message: Message) -> dict[str, Any]:
    """Return meshlb's own format: the `text` that Slack gets, with fields for programs."""
    body = {"event": message.event, "id": message.id, "message_id": message.message_id}
    finding = {"finding": message.finding} if message.finding else {}
    return {**body, **_slack_body(message), **finding, **message.source._asdict()}


def _slack_body(message: Message) -> dict[str, Any]:
    return {"text": _without_mentions(html.escape(_markup_as_code(message.text), quote=False))}


def _google_chat_body(message: Message) -> dict[str, Any]:
    return {"text": _without_mentions(_markup_as_code(message.text))}


def _discord_body(message: Message) -> dict[str, Any]:
    text = _escape_markdown(message.text)
    return {
        "content": text.encode()[:DISCORD_BYTES_MAX].decode(errors="ignore"),
        "allowed_mentions": {"parse": []},
        "flags": _SUPPRESS_EMBEDS,
    }


def _teams_body(message: Message) -> dict[str, Any]:
    """Return an Adaptive Card. Unlike a `TextBlock`, a `TextRun` is not read as Markdown."""
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [
            {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]}
            for line in _without_mentions(message.text).splitlines()
            if line
        ],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None}
    return {"type": "message", "attachments": [{**attachment, "content": card}]}


def _escape_markdown(text: str) -> str:
    return re.sub(r"[\\*_~`|\[\]#]", r"\\\g<0>", _without_mentions(text))


def _markup_as_code(text: str) -> str:
    """Put words with markup into backticks, as Slack and Google Chat have no escape character."""

    def quote(word: re.Match[str]) -> str:
        has_markup = "``" in word[0] or re.search(_MARKUP, re.sub(_CODE_SPAN, " ", word[0]))
        return "`" + word[0].replace("`", "'") + "`" if has_markup else word[0]

    return re.sub(rf"(?:{_CODE_SPAN}|\S)+", quote, text)


def _without_mentions(text: str) -> str:
    """Defuse @all, <!channel>, <users/all> and <at>, with a zero-width space and look-alikes."""
    return text.replace("@", "@\u200b").replace("<", "‹").replace(">", "›")


_BODY_BUILDERS: Final[dict[str, Callable[[Message], object]]] = {
    "meshlb": _meshlb_body,
    "discord": _discord_body,
    "google_chat": _google_chat_body,
    "slack": _slack_body,
    "teams": _teams_body,
}
