"""What active health checks send and expect.

This module has the kinds of value that `[pool.NAME.health]` uses, and the table for one `step` of a
send/expect check, like HAProxy's `tcp-check`. A kind of value is a function that parses an option,
with a description of what it allows. The function raises `ValueError` to refuse a value.
"""

import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final

from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import ValueKind, expression, header_values, public_kind, text
from meshlb.core.expressions import expression_of

PROBE_TEXT_BYTES_MAX: Final = 16_384
"""The longest text that a check sends or expects; it fits one datagram, and one HTTP/2 frame."""


def status_ranges(statuses: str) -> list[range]:
    """Return the ranges of HTTP statuses in a text such as `200-299,302`."""
    # A single status has only one bound, which is both its first and its last.
    all_bounds = (part.split("-") for part in statuses.split(","))
    return [range(int(bounds[0]), int(bounds[-1]) + 1) for bounds in all_bounds]


def _read_statuses(raw: Any, directory: Path) -> str:
    item = r"[2-5][0-9]{2}(-[2-5][0-9]{2})?"
    # A reversed range, such as `299-200`, is empty and therefore false.
    if not re.fullmatch(rf"{item}(, ?{item})*", str(raw)) or not all(status_ranges(str(raw))):
        raise ValueError("not statuses")
    return str(raw)


def _read_probe_text(raw: Any, directory: Path) -> str:
    if not isinstance(raw, str) or not 0 < len(raw.encode()) <= PROBE_TEXT_BYTES_MAX:
        raise ValueError("not a short text")
    return raw


def _read_probe_headers(raw: Any, directory: Path) -> Any:
    """Parse a probe's request headers, refusing `Host` and placeholders such as `{client}`."""
    fields = header_values().read(raw, directory)
    if any(name.lower() == "host" or re.search(r"\{\w+\}", value) for name, value in fields):
        raise ValueError("Host or a placeholder")
    return fields


STATUSES: Final = public_kind(
    'statuses from 200 to 599 and ranges of them, such as "200" or "200-299,401"',
    _read_statuses,
    json={"anyOf": [{"type": "string"}, {"type": "integer"}]},
)
PROBE_TEXT: Final = ValueKind(f"a text of 1 to {PROBE_TEXT_BYTES_MAX} bytes", _read_probe_text)
PROBE_PATTERN: Final = expression(expression_of, "up|ready")
PROBE_HEADERS: Final = replace(
    header_values(),
    allowed="a table of header names and values, without placeholders; for Host, set `host`",
    read=_read_probe_headers,
)
_HEX: Final = text(
    rf"(?:[0-9A-Fa-f]{{2}} ?){{1,{PROBE_TEXT_BYTES_MAX}}}", 'bytes in hexadecimal, such as "00 ff"'
)


class ProbeStepSettings(Table):
    """One step of a health check by TCP or UDP: it sends, and then waits for all that it expects.

    A step that sends examines only what is read afterwards. One that does not also sees what the
    step before it has read. At most 64 KiB are examined.
    """

    send: Annotated[str, PROBE_TEXT] | None = None
    """The text to send; with UDP, as one datagram. It may hold a password, and is never shown."""

    send_hex: Annotated[str, _HEX] | None = None
    """The bytes to send, after those of `send`."""

    expect: Annotated[str, PROBE_TEXT] | None = None
    """A text that the response must contain."""

    expect_hex: Annotated[str, _HEX] | None = None
    """Bytes that the response must contain."""

    expect_regex: Annotated[str, PROBE_PATTERN] | None = None
    """A regular expression that must be found in the response."""
