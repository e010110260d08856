"""Repair of malformed responses: one that can be read in only one way is put into valid form.

Owns the deviations from the grammar of `fields` that are tolerated from a backend. These are the
ones that both HAProxy and nginx tolerate (lines that end in a bare LF, control characters,
whitespace in the status line, other versions), and whitespace before a colon, which a proxy has to
remove (RFC 9112 5.1). A response that two readers could take for different messages is refused,
with the name of the field. Nothing of this is tolerated from a client.

Only heads that the strict grammar rejects get here, so a normal response pays nothing for this.
"""

import re
from typing import Final

from meshlb.core.protocols.http.fields import (
    RESPONSE_FIELDS_MAX,
    TOKEN_CHAR,
    backend_fault,
    is_field_line,
)

SHOWN_BYTES_MAX: Final = 40
"""The part of a name that an error shows."""

_status_line = re.compile(
    rb"HTTP/([1-9]\.[0-9]) ++([1-9][0-9]{2})(?>(?: ([^\r\n]*+))?)(\r?+\n)"
).match
_is_token = re.compile(TOKEN_CHAR + rb"++").fullmatch

_FRAMING: Final = frozenset((b"content-length", b"transfer-encoding"))

_CONTROLS: Final = bytes([*range(0x09), *range(0x0A, 0x20), 0x7F])
_WITHOUT_CONTROLS: Final = bytes.maketrans(_CONTROLS, b" " * len(_CONTROLS))


class MalformedLineError(ValueError):
    """A field line that does not have exactly one meaning; the message contains its name."""


def repair_head(head: bytes) -> bytes:
    """Return the response head that `head` stands for, in the grammar of `fields`.

    Args:
        head: from the status line to the empty line at the end. If it has more than
            `RESPONSE_FIELDS_MAX` lines, it is returned unchanged.

    Raises:
        UpstreamError: 502, with the problem and the field.
    """
    match = _status_line(head)
    if match is None:
        raise backend_fault(400, "the status line is malformed")
    version = b"1.0" if match[1] == b"1.0" else b"1.1"
    reason = (match[3] or b"").translate(_WITHOUT_CONTROLS)
    repaired = [b"HTTP/%b %b %b" % (version, match[2], reason)]
    lines = head[match.end() :].split(b"\n")
    if len(lines) - 2 > RESPONSE_FIELDS_MAX:
        return head
    name = b""
    has_crlf = match[4] == b"\r\n"
    ends_in_lf = False
    for line in lines[:-2]:
        if line[:1] in (b" ", b"\t"):
            problem = (
                f"{shown(name)} is folded over several lines"
                if name
                else "the first field begins with whitespace"
            )
            raise backend_fault(400, problem)
        name = line.partition(b":")[0]
        follows_lf = ends_in_lf
        ends_in_lf = not line.endswith(b"\r")
        if has_crlf and (follows_lf or ends_in_lf) and name.strip(b" \t").lower() in _FRAMING:
            # To a reader that accepts only CRLF, the field has another value, or is part of one.
            raise backend_fault(
                400, f"{shown(name)} is next to a bare LF, while other lines end in CRLF"
            )
        if not ends_in_lf:
            has_crlf = True
            line = line[:-1]
        try:
            repaired.append(repair_line(line))
        except MalformedLineError as error:
            raise backend_fault(400, str(error)) from None
    if has_crlf and ends_in_lf:
        raise backend_fault(400, f"the head ends after a bare LF, in the line of {shown(name)}")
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
        raise MalformedLineError(f"a field is malformed: {shown(name)} is not a valid name")
    if b"\r" in value or b"\0" in value:
        raise MalformedLineError(f"{shown(name)} contains a bare CR or a NUL")
    return b"%b: %b" % (name, value.translate(_WITHOUT_CONTROLS).strip(b" \t"))


def shown(name: bytes) -> str:
    """Return a name in the form in which errors show it."""
    return f"`{name[:SHOWN_BYTES_MAX].decode('latin-1')}`"
