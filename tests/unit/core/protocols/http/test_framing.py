"""Chunked bodies: what passes, what ends them, what breaks them."""

import sys
from itertools import combinations

import pytest

from meshlb.core.protocols.http.fields import FIELDS_MAX, RESPONSE_FIELDS_MAX
from meshlb.core.protocols.http.framing import (
    CHUNK_LINE_BYTES_MAX,
    RESPONSE_CHUNK_LINE_BYTES_MAX,
    RESPONSE_TRAILER_BYTES_MAX,
    TRAILER_BYTES_MAX,
    BodyError,
    ChunkedReader,
)


def refuses(raw: bytes, *, is_response: bool = False) -> bool:
    with pytest.raises(BodyError):
        ChunkedReader(is_response=is_response).feed(raw)
    return True


@pytest.mark.parametrize(
    "raw",
    [
        b"0\r\n\r\n",
        b"5\r\nhello\r\n0\r\nX-Sum: 1\r\n\r\n",
        *(
            b"0" + extension + b"\r\n\r\n"
            for extension in (b";a", b";a=b", b';a="b\\";c"', b";a;b=c")
        ),
    ],
)
def test_a_chunked_body_ends_after_its_trailers(raw):
    assert ChunkedReader().feed(raw + b"GET /") == (len(raw), True)


def test_an_unfinished_body_is_not_done():
    reader = ChunkedReader()
    assert reader.feed(b"5\r\nhel") == (6, False)
    assert reader.feed(b"lo\r\n0\r\n") == (7, False)
    assert reader.feed(b"\r\n") == (2, True)
    assert reader.feed(b"more") == (0, True)


def test_the_payload_can_be_had_without_the_chunks():
    reader = ChunkedReader(decode=True)
    reader.feed(b"5;a=b\r\nhello\r\n00")
    assert reader.payload() == b"hello"
    reader.feed(b"1\r\n!\r\n0\r\nX-Sum: 1\r\n\r\n")
    assert reader.payload() == b"!"
    assert reader.payload() == b""


ODD = (
    b'5   \r\nhello\r\n6 \t\r\n wor ;\r\n1;a="b  c"\r\n \r\n9 ; a=\x01@\r\n123456789\r\n'
    b"0  \r\nX-Sum: 1  2 \r\nX-Old : \x01yes\r\nSet-Cookie: a=b\r\n\r\n"
)
"""What some servers send."""


def forwarded(pieces):
    """What goes on of a response's body, piece by piece."""
    reader = ChunkedReader(is_response=True)
    for piece in pieces:
        assert reader.feed(piece)[0] == len(piece)
        yield reader.bytes_to_forward(piece)


def read(raw):
    """What a strict reader finds in a whole body."""
    reader = ChunkedReader(decode=True)
    assert reader.feed(raw) == (len(raw), True)
    return reader.payload()


@pytest.mark.parametrize("step", range(1, len(ODD) + 1))
def test_a_malformed_chunked_response_is_repaired_however_it_is_split(step):
    passed = b"".join(forwarded(ODD[start : start + step] for start in range(0, len(ODD), step)))
    assert read(passed) == b"hello wor ; 123456789"
    assert passed.endswith(b"\r\n0\r\nX-Sum: 1  2 \r\nX-Old: yes\r\n\r\n")


def test_an_odd_response_can_be_had_without_the_chunks():
    reader = ChunkedReader(decode=True, is_response=True)
    assert reader.feed(ODD) == (len(ODD), True)
    assert reader.payload() == b"hello wor ; 123456789"


@pytest.mark.parametrize("line", [b" 5", b"5 0", b" ", b"5\x0b", b"5\xa0", b"5 \r", b"5;a\rb"])
def test_blanks_anywhere_else_are_refused_in_a_response_too(line):
    for pieces in ([line + b"\r\n"], [bytes((byte,)) for byte in line + b"\r\n"]):
        passed = []
        with pytest.raises(BodyError):
            passed.extend(forwarded(pieces))
        size = b"".join(passed).partition(b";")[0].strip()
        assert size in (b"", b"5"), "no other size has gone on"


TINY = [
    b"1\r\nx\r\n",
    b"1;a=b\r\nx\r\n",
    b"01\r\nx\r\n",
    b"7\r\n1\r\nx\r\n1\r\n",
    b"8\r\n1\r\nx\r\n1\n\r\n",
]


@pytest.mark.parametrize(
    ("chunk", "is_response"),
    [
        *((chunk, who) for chunk in (*TINY[:-1], b"".join(TINY[:-1])) for who in (False, True)),
        (b"1 \r\nx\r\n", True),
    ],
)
def test_a_read_of_tiny_chunks_costs_a_few_steps_and_not_some_for_each(chunk, is_response):
    """One client's chunks of one byte held up all others for a quarter of a second."""
    count = 65_536 // len(chunk)
    reader = ChunkedReader(is_response=is_response)
    steps = 0

    def step(*_):
        nonlocal steps
        steps += 1

    sys.setprofile(step)
    try:
        assert reader.feed(chunk * count) == (len(chunk) * count, False)
    finally:
        sys.setprofile(None)
    assert steps < 1_000


def test_a_reader_says_when_each_chunk_has_to_be_looked_at():
    for reader, chunk in (
        (ChunkedReader(decode=True), TINY[0]),
        (ChunkedReader(is_response=True), b"9 \r\n123456789\r\n"),
    ):
        reader.feed(chunk * 3_000)
        assert reader.is_expensive
        reader.feed(b"2000\r\n" + b"x" * 0x2000)
        assert not reader.is_expensive


def test_runs_of_tiny_chunks_are_read_as_each_of_them():
    body = b"".join(TINY * 3) + b"0\r\n\r\n"
    apart = ChunkedReader(decode=True)
    for start in range(len(body)):
        apart.feed(body[start : start + 1])
    assert read(body) == apart.payload() == b"xxx1\r\nx\r\n11\r\nx\r\n1\n" * 3


def test_the_size_line_is_limited():
    longest = b"0;" + b"a" * (CHUNK_LINE_BYTES_MAX - 4) + b"\r\n"
    assert ChunkedReader().feed(longest + b"\r\n")[1]
    assert refuses(b"0;a" + longest[2:])
    assert refuses(b"0;" + b"a" * CHUNK_LINE_BYTES_MAX)


@pytest.mark.parametrize(
    "raw",
    [
        # A malformed size.
        *(
            size + b"\r\n"
            for size in (b"", b"g", b"-1", b"+1", b"0x1", b" 1", b"1 ", b"1\t", b"1,1")
        ),
        *(size + b"\r\n" for size in (b"1 ;a", b"1;", b"1;a=", b'1;a="b', b"1;a\x00", b"1;\xe4")),
        *(b"1" * 16 + b"\r\n", b"1\r\r\n"),
        # A bare LF.
        *(b"1\n", b"1\r\na\n", b"0\r\n\n", b"0\r\nA: b\n"),
        # A chunk that ends elsewhere than it said, also behind a run of tiny ones.
        *(b"1\r\nab\r\n", b"1\r\na0\r\n", b"2\r\na\r\n0\r\n\r\n"),
        *(b"1\r\nx\r\n" * 9 + b"1\r\nxx\r\n", b"1\r\nx\r\n2\r\nx\r\n0\r\n\r\n"),
        # A malformed trailer.
        *(
            b"0\r\n" + line + b"\r\n\r\n"
            for line in (b"A", b" A: b", b"A : b", b": b", b"A: \x00", b"A: b\rc")
        ),
    ],
)
def test_a_malformed_body_is_refused(raw):
    assert refuses(raw)


@pytest.mark.parametrize(
    "name",
    [
        *(b"Content-Length", b"Content_Length", b"TRANSFER-ENCODING", b"host", b"Connection"),
        *(b"Trailer", b"Set-Cookie", b"X-Forwarded-For", b"x.Forwarded_for"),
        b"Proxy-Authorization",
    ],
)
def test_some_fields_are_no_trailers(name):
    assert refuses(b"0\r\n" + name + b": 1\r\n\r\n")


@pytest.mark.parametrize(
    ("is_response", "fields_max", "bytes_max"),
    [
        (False, FIELDS_MAX, TRAILER_BYTES_MAX),
        (True, RESPONSE_FIELDS_MAX, RESPONSE_TRAILER_BYTES_MAX),
    ],
)
def test_trailers_are_limited_and_a_response_may_have_more(is_response, fields_max, bytes_max):
    longest = b"A: " + b"b" * (bytes_max - 7) + b"\r\n"
    for fits in (b"A: b\r\n" * fields_max, longest):
        reader = ChunkedReader(decode=True, is_response=is_response)
        assert reader.feed(b"0\r\n" + fits + b"\r\n")[1]
        assert reader.trailers == fits
    for more in (b"A: b\r\n" * (fields_max + 1), b"B" + longest, b"A" * (bytes_max + 1)):
        assert refuses(b"0\r\n" + more + b"\r\n", is_response=is_response)


@pytest.mark.parametrize("rest", [b"", b"\r\n", b"lo\r\n"])
def test_a_reader_continues_a_body_in_the_middle_of_a_chunk(rest):
    reader, raw = ChunkedReader(), rest + b"1\r\n!\r\n0\r\n\r\n"
    reader.resume(len(rest))
    assert reader.feed(raw + b"GET /") == (len(raw), True)


def test_a_trailer_of_a_response_that_cannot_be_repaired_is_refused():
    assert refuses(b"0\r\nX-Sum: 1\r2\r\n\r\n", is_response=True)


@pytest.mark.parametrize(
    ("is_response", "most"), [(False, CHUNK_LINE_BYTES_MAX), (True, RESPONSE_CHUNK_LINE_BYTES_MAX)]
)
def test_the_size_line_is_limited_also_if_its_chunk_arrives_whole(is_response, most) -> None:
    rest = b"\r\n%b\r\n0\r\n\r\n" % bytes(0x100)
    assert ChunkedReader(is_response=is_response).feed(b"100;".ljust(most - 2, b"a") + rest)[1]
    assert refuses(b"100;".ljust(most - 1, b"a") + rest, is_response=is_response)


def test_a_long_extension_of_a_response_is_dropped_also_if_it_arrives_in_pieces() -> None:
    pieces = [b"1;" + b"a" * CHUNK_LINE_BYTES_MAX, b"\r\nx\r\n0\r\n\r\n"]
    assert b"".join(forwarded(pieces)) == b"1\r\nx\r\n0\r\n\r\n"


LOOK_ALIKE = b"hello\r\n1\r\nx\r\n0\r\n\r\nend"
"""Content that looks like chunks; so does the end of its size, which is 15 in hexadecimal."""


def test_content_that_looks_like_chunks_is_content_wherever_the_reads_end() -> None:
    body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(LOOK_ALIKE), LOOK_ALIKE)
    for first, second in combinations(range(len(body)), 2):
        reader = ChunkedReader(decode=True)
        ends = [reader.feed(it)[1] for it in (body[:first], body[first:second], body[second:])]
        assert (ends, reader.payload()) == ([False, False, True], LOOK_ALIKE)


@pytest.mark.parametrize("body", [b"0\r\n1\r\nx\r\n\r\n", b"1\r\na1\r\nx\r\n\r\n0\r\n\r\n"])
def test_a_chunk_in_place_of_a_trailer_or_a_line_end_is_refused_wherever_a_read_ends(body) -> None:
    for at in range(len(body)):
        reader = ChunkedReader()
        with pytest.raises(BodyError):
            list(map(reader.feed, (body[:at], body[at:])))


def test_a_reader_is_between_chunks_only_after_a_whole_chunk():
    reader = ChunkedReader()
    assert reader.is_between_chunks
    for byte in b"2\r\nab\r":
        reader.feed(bytes([byte]))
        assert not reader.is_between_chunks
    reader.feed(b"\n")
    assert reader.is_between_chunks


def test_the_receiver_decides_which_trailers_it_gets():
    reader = ChunkedReader(is_response=True, is_trailer_allowed=lambda name: name == b"x-b")
    body = b"0\r\nX-A: 1\r\nX-B: 2\r\n\r\n"
    reader.feed(body)
    assert reader.bytes_to_forward(body) == b"0\r\nX-B: 2\r\n\r\n"


@pytest.mark.parametrize("line_bytes", [8, CHUNK_LINE_BYTES_MAX])
def test_valid_extensions_of_a_response_are_forwarded_wherever_the_reads_are_cut(line_bytes):
    line = b"9;a=".ljust(line_bytes - 2, b"b") + b"\r\n"
    body = (line + b"123456789\r\n") * 2 + b"0;c\r\n\r\n"
    for cut in range(len(body)):
        reader = ChunkedReader(is_response=True)
        forwarded = b""
        for piece in (body[:cut], body[cut:]):
            reader.feed(piece)
            forwarded += reader.bytes_to_forward(piece)
        assert forwarded == body


def test_a_long_run_of_tiny_chunks_with_odd_size_lines_is_forwarded_as_one_chunk():
    reader = ChunkedReader(is_response=True)
    body = b"2 \r\nab\r\n" * 128 + b"0\r\n\r\n"
    assert reader.feed(body) == (len(body), True)
    assert reader.bytes_to_forward(body) == b"100\r\n" + b"ab" * 128 + b"\r\n0\r\n\r\n"
