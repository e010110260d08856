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

QUOTED_BYTES_MAX: Final = 80
"""How many bytes of a text an error message quotes, so that the message fits on one line."""


def quoted(content: bytes) -> str:
    """Return the beginning of `content` in quotes, with escapes for all but printable ASCII."""
    escaped = json.dumps(content[:QUOTED_BYTES_MAX].decode("latin-1")).replace("\\u00", "\\x")
    return escaped + ("..." if len(content) > QUOTED_BYTES_MAX else "")


def describe_missing(received: bytes, text: str | None, pattern: str | None) -> str:
    """Describe the text or pattern that `received` lacks; return an empty string if it has both."""
    if text and text.encode() not in received:
        return quoted(text.encode())
    if pattern and not expression_of(pattern).matches(received):
        return f"a match of '{pattern}'"
    return ""


def describe_mismatch(expected: str, received: bytes, settings: HealthSettings) -> str:
    """Return the message "expected …, but got …" for a probe that has failed.

    Words that the probe has sent are masked in `received`, because servers may echo passwords.
    """
    texts = [settings.body, *(value for _, value in settings.headers or ())]
    sent = [
        text.encode()
        for text in (*texts, *(probe_step.send for probe_step in settings.steps))
        if text
    ]
    sent += [bytes.fromhex(step.send_hex) for step in settings.steps if step.send_hex]

    # A word has at least three bytes between separators. The longest go first, as a word may
    # contain a shorter one.
    words = set(re.findall(rb"[^\s\0\"'=&:,]{3,}", b" ".join(sent)))
    for word in sorted(words, key=len, reverse=True):
        received = received.replace(word, b"***")
    return f"expected {expected}, but got {quoted(received) if received else 'nothing'}"


def check_status(status: int, settings: HealthSettings) -> None:
    """Raise `UpstreamError` unless the check accepts this status.

    A `drain_status` raises too, with the text `ASKS_FOR_DRAIN`, because it also ends the probe.
    """
    if settings.drain_status and any(
        status in drain_range for drain_range in status_ranges(settings.drain_status)
    ):
        raise UpstreamError(502, ASKS_FOR_DRAIN)
    if not any(
        status in accepted_range for accepted_range in status_ranges(settings.status or "200-399")
    ):
        expected = f"expected status {settings.status}, but it " if settings.status else ""
        raise UpstreamError(502, f"{expected}answered {status}")


def has_enough_body(body: bytes, settings: HealthSettings) -> bool:
    """Return whether `body` suffices for the check, so that the rest need not be read."""
    needs_whole_body = settings.reject or settings.reject_regex or settings.expect_regex
    return len(body) >= EXAMINED_BYTES_MAX or not (
        needs_whole_body or describe_missing(body, settings.expect, None)
    )


def check_body(body: bytes, settings: HealthSettings) -> None:
    """Raise `UpstreamError` unless the check accepts this body."""
    body = body[:EXAMINED_BYTES_MAX]
    expected = describe_missing(body, settings.expect, settings.expect_regex)
    if settings.reject and settings.reject.encode() in body:
        expected = f"no {quoted(settings.reject.encode())}"
    if settings.reject_regex and expression_of(settings.reject_regex).matches(body):
        expected = f"no match of '{settings.reject_regex}'"
    if expected:
        raise UpstreamError(502, describe_mismatch(f"{expected} in the body", body, settings))


def standby_settings(settings: HealthSettings) -> HealthSettings:
    """Return a variant of the health check that a healthy standby, such as a replica, passes.

    It uses the options `standby_expect` and `standby_path` in place of the usual expectations.
    """
    expect_options = {"expect": settings.standby_expect, "expect_regex": None}
    if settings.path is None:  # The check has steps, and only the last one changes.
        *earlier_steps, last_step = settings.steps
        last_step = last_step.model_copy(update=expect_options | {"expect_hex": None})
        return settings.model_copy(update={"steps": (*earlier_steps, last_step)})

    # At the usual path a standby may respond with an error status, so only the body decides there.
    page_options = (
        {"path": settings.standby_path} if settings.standby_path else {"status": "200-599"}
    )
    cleared_options = dict.fromkeys(("reject", "reject_regex", "drain_status"))
    return settings.model_copy(update={**expect_options, **page_options, **cleared_options})
