"""Compares a backend's reply with what its health check expects, and describes any mismatch."""

import json
import re
from typing import Final

from meshlb.config.schema import HealthSettings
from meshlb.config.schema.probes import status_ranges
from meshlb.core.expressions import expression_of
from meshlb.errors import UpstreamError
from meshlb.upstream.backend import ASKS_FOR_DRAIN

EXAMINED_BYTES_MAX: Final = 65_536
"""How much of a response a probe examines; thousands of probes may run at a time."""

SHOWN_BYTES_MAX: Final = 80
"""How much of a text a reason quotes, so that it fits a line."""


def quoted(content: bytes) -> str:
    """Return the beginning of `content` in quotes, with escapes for all but printable ASCII."""
    shown = json.dumps(content[:SHOWN_BYTES_MAX].decode("latin-1")).replace("\\u00", "\\x")
    return shown + "..." * (len(content) > SHOWN_BYTES_MAX)


def missing(received: bytes, text: str | None, pattern: str | None) -> str:
    """Describe the text or pattern that `received` lacks; return an empty string if it has both."""
    if text and text.encode() not in received:
        return quoted(text.encode())
    if pattern and not expression_of(pattern).matches(received):
        return f"a match of '{pattern}'"
    return ""


def difference(expected: str, received: bytes, settings: HealthSettings) -> str:
    """Return the reason for a failure, without the words that were sent: servers echo passwords."""
    texts = [settings.body, *(value for _, value in settings.headers or ())]
    sent = [each.encode() for each in (*texts, *(s.send for s in settings.steps)) if each]
    sent += [bytes.fromhex(step.send_hex) for step in settings.steps if step.send_hex]
    words = set(re.findall(rb"[^\s\0\"'=&:,]{3,}", b" ".join(sent)))
    for word in sorted(words, key=len, reverse=True):
        received = received.replace(word, b"***")
    return f"expected {expected}, but got {quoted(received) if received else 'nothing'}"


def check_status(status: int, settings: HealthSettings) -> None:
    """Raise `UpstreamError` unless the check accepts this status.

    A `drain_status` raises too, with the text `ASKS_FOR_DRAIN`, because it also ends the probe.
    """
    if settings.drain_status and any(status in it for it in status_ranges(settings.drain_status)):
        raise UpstreamError(502, ASKS_FOR_DRAIN)
    if not any(status in each for each in status_ranges(settings.status or "200-399")):
        expected = f"expected status {settings.status}, but it " if settings.status else ""
        raise UpstreamError(502, f"{expected}answered {status}")


def is_enough(body: bytes, settings: HealthSettings) -> bool:
    """Return whether the rest of a body cannot change the result."""
    needs_end = settings.reject or settings.reject_regex or settings.expect_regex
    return len(body) >= EXAMINED_BYTES_MAX or not (
        needs_end or missing(body, settings.expect, None)
    )


def check_body(body: bytes, settings: HealthSettings) -> None:
    """Raise `UpstreamError` unless the check accepts this body."""
    body = body[:EXAMINED_BYTES_MAX]
    expected = missing(body, settings.expect, settings.expect_regex)
    if settings.reject and settings.reject.encode() in body:
        expected = f"no {quoted(settings.reject.encode())}"
    if settings.reject_regex and expression_of(settings.reject_regex).matches(body):
        expected = f"no match of '{settings.reject_regex}'"
    if expected:
        raise UpstreamError(502, difference(f"{expected} in the body", body, settings))


def check_for_standbys(settings: HealthSettings) -> HealthSettings:
    """Return the check that a healthy standby passes."""
    expected = {"expect": settings.standby_expect, "expect_regex": None}
    if settings.path is None:
        *first, last = settings.steps
        last = last.model_copy(update=expected | {"expect_hex": None})
        return settings.model_copy(update={"steps": (*first, last)})
    page = {"path": settings.standby_path} if settings.standby_path else {"status": "200-599"}
    unused = dict.fromkeys(("reject", "reject_regex", "drain_status"))
    return settings.model_copy(update={**expected, **page, **unused})
