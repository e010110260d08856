"""Heads of backends in odd form: which have one meaning, and are put in good form."""

import pytest

from meshlb.core.protocols.http.fields import RESPONSE_FIELDS_MAX
from meshlb.core.protocols.http.response_repair import repair_head
from meshlb.errors import UpstreamError

GOOD = b"HTTP/1.1 200 OK\r\nA: b\r\n\r\n"


@pytest.mark.parametrize(
    ("odd", "good"),
    [
        (GOOD, GOOD),
        (GOOD.replace(b"\r\n", b"\n"), GOOD),
        (GOOD.replace(b" 200", b"   200"), GOOD),
        (GOOD.replace(b"1.1", b"1.9"), GOOD),
        (GOOD.replace(b"1.1 ", b"1.0  "), GOOD.replace(b"1.1", b"1.0")),
        (GOOD.replace(b"A:", b"A \t:"), GOOD),
        (GOOD.replace(b"b\r", b"\x01b\x7f\r"), GOOD),
        (GOOD.replace(b" OK", b""), GOOD.replace(b"OK", b"")),
        # A bare LF will do where it frames nothing.
        (GOOD.replace(b"A: b", b"C: d\nA: b"), GOOD.replace(b"A: b", b"C: d\r\nA: b")),
    ],
)
def test_an_unambiguous_malformed_head_is_repaired(odd: bytes, good: bytes) -> None:
    assert repair_head(odd) == good


def test_a_head_with_too_many_lines_is_not_looked_at() -> None:
    many = GOOD.replace(b"A: b\r\n", b"?\r\n" * (RESPONSE_FIELDS_MAX + 1))
    assert repair_head(many) is many


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (b"A: b\nContent-Length: 5\r\n\r\n", "`Content-Length` is next to a bare LF"),
        (b"A: b\nTransfer-Encoding : chunked\r\n\r\n", "`Transfer-Encoding ` is next to"),
        (b"Content-Length: 5\nA: b\r\n\r\n", "`Content-Length` is next to a bare LF"),
        (b"Location: /\n\n", "the head ends after a bare LF, in the line of `Location`"),
        (b"Location: /\n\r\n", "the head ends after a bare LF, in the line of `Location`"),
    ],
)
def test_a_bare_lf_next_to_a_framing_field_is_refused(lines: bytes, reason: str) -> None:
    with pytest.raises(UpstreamError, match=reason):
        repair_head(b"HTTP/1.1 302 Found\r\n" + lines)


def test_a_head_with_as_many_lines_as_allowed_is_repaired() -> None:
    full = GOOD.replace(b"A: b\r\n", b"A: b\r\n" * RESPONSE_FIELDS_MAX)
    assert repair_head(full.replace(b"\r\n", b"\n")) == full


def test_line_ends_are_also_mixed_if_only_a_field_ends_in_crlf() -> None:
    with pytest.raises(UpstreamError, match="next to a bare LF"):
        repair_head(b"HTTP/1.1 200 OK\nA: b\r\nContent-Length: 5\n\n")
