"""Repairs a backend's malformed response head, if it can be read in only one way.

The deviations that are tolerated are those that both HAProxy and nginx tolerate (lines that end in
a bare LF, control characters, whitespace in the status line, other versions), and whitespace before
a colon, which a proxy has to remove (RFC 9112 5.1). A response that two parsers could read as
different messages is refused, with the name of the field. None of this is tolerated from a client.

Only heads that the strict grammar in `fields` rejects get here, so a normal response pays nothing
for this.
"""

import re
from typing import Final

from meshlb.core.protocols.http.fields import (
    RESPONSE_FIELDS_MAX,
    TOKEN_CHAR,
    backend_fault,
    is_field_line,
)

QUOTED_BYTES_MAX: Final = 40
"""The maximum number of bytes of a field name that an error message quotes."""

_status_line = re.compile(
    rb"HTTP/([1-9]\.[0-9]) ++([1-9][0-9]{2})(?>(?: ([^\r\n]*+))?)(\r?+\n)"
).match
_is_token = re.compile(TOKEN_CHAR + rb"++").fullmatch

_FRAMING: Final = frozenset((b"content-length", b"transfer-encoding"))

_CONTROLS: Final = bytes([*range(0x09), *range(0x0A, 0x20), 0x7F])
_CONTROLS_TO_SPACES: Final = bytes.maketrans(_CONTROLS, b" " * len(_CONTROLS))


class MalformedLineError(ValueError):
    """A field line that cannot be repaired unambiguously. The message names the field."""


def repair_head(head: bytes) -> bytes:
    """Return the response `head` in the strict grammar of the module `fields`.

    Args:
        head: from the status line to the empty line at the end. If it has more than
            `RESPONSE_FIELDS_MAX` lines, it is returned unchanged, for the parser to refuse.

    Raises:
        UpstreamError: 502, with the problem and the field.
    """
    match = _status_line(head)
    if match is None:
        raise backend_fault(400, "the status line is malformed")
    version = b"1.0" if match[1] == b"1.0" else b"1.1"
    reason = (match[3] or b"").translate(_CONTROLS_TO_SPACES)
    repaired = [b"HTTP/%b %b %b" % (version, match[2], reason)]

    # The last two items come from the empty line at the end.
    lines = head[match.end() :].split(b"\n")
    if len(lines) - 2 > RESPONSE_FIELDS_MAX:
        return head

    name = b""
    has_seen_crlf = match[4] == b"\r\n"
    ends_in_bare_lf = False
    for line in lines[:-2]:
        if line[:1] in (b" ", b"\t"):
            problem = (
                f"{quote_for_error(name)} is folded over several lines"
                if name
                else "the first field begins with whitespace"
            )
            raise backend_fault(400, problem)
        name = line.partition(b":")[0]
        follows_bare_lf = ends_in_bare_lf
        ends_in_bare_lf = not line.endswith(b"\r")
        if (
            has_seen_crlf
            and (follows_bare_lf or ends_in_bare_lf)
            and name.strip(b" \t").lower() in _FRAMING
        ):
            # A parser that accepts only CRLF would see another value for this framing field, or
            # take the field for part of the previous value.
            raise backend_fault(
                400, f"{quote_for_error(name)} is next to a bare LF, while other lines end in CRLF"
            )
        if not ends_in_bare_lf:
            has_seen_crlf = True
            line = line[:-1]
        try:
            repaired.append(repair_line(line))
        except MalformedLineError as error:
            raise backend_fault(400, str(error)) from None

    if has_seen_crlf and ends_in_bare_lf:
        raise backend_fault(
            400, f"the head ends after a bare LF, in the line of {quote_for_error(name)}"
        )
    return b"\r\n".join((*repaired, b"", b""))


def repair_line(line: bytes) -> bytes:
    """Return the valid field line that `line` stands for; neither has a CRLF.

    Raises:
        MalformedLineError: `line` cannot be repaired.
    """
    if is_field_line(line) is not None:
        return line
    name, colon, value = line.partition(b":")
    if not colon:
        raise MalformedLineError("a field is malformed: a line has no colon")
    name = name.rstrip(b" \t")
    if _is_token(name) is None:
        raise MalformedLineError(
            f"a field is malformed: {quote_for_error(name)} is not a valid name"
        )
    if b"\r" in value or b"\0" in value:
        raise MalformedLineError(f"{quote_for_error(name)} contains a bare CR or a NUL")
    return b"%b: %b" % (name, value.translate(_CONTROLS_TO_SPACES).strip(b" \t"))


def quote_for_error(name: bytes) -> str:
    """Return `name` shortened and in backticks, for an error message."""
    return f"`{name[:QUOTED_BYTES_MAX].decode('latin-1')}`"
