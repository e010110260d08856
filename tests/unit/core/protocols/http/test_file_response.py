"""What a client gets of a file, by its conditions and ranges."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http.file_response import FileMetadata, media_type, respond, segments_of
from tests.fakes.time_zone import time_zone

CHANGED = b"Sun, 06 Nov 1994 08:49:37 GMT"
FACTS = FileMetadata(100, 784_111_777_500_000_000)
TAG = FACTS.etag


def test_a_copy_that_keeps_whole_seconds_has_the_same_tag() -> None:
    assert FileMetadata(100, 784_111_777_000_000_000).etag == TAG


def responded(*fields: bytes, facts: FileMetadata = FACTS) -> tuple[int, int, int]:
    block = b"\n" + b"".join(field + b"\r\n" for field in fields)
    response = respond(block, b"a.html", facts)
    return response.status, response.start, response.start + response.size_bytes


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ((b"If-None-Match: " + TAG,), 304),
        ((b'If-None-Match: "x", W/' + TAG,), 304),
        ((b"If-None-Match: *",), 304),
        ((b'If-None-Match: "x"', b"If-Modified-Since: " + CHANGED), 200),
        ((b"If-Modified-Since: " + CHANGED,), 304),
        ((b"If-Modified-Since: Sun, 06 Nov 1994 08:49:36 GMT",), 200),
        ((b"If-Modified-Since: long ago",), 200),
        ((b"If-Modified-Since: Sun, 06 Nov 99999 08:49:37 GMT",), 200),
        ((b"If-Match: " + TAG, b"If-Unmodified-Since: Sun, 06 Nov 1994 08:49:36 GMT"), 200),
        ((b'If-Match: "x"',), 412),
        ((b"If-Unmodified-Since: Sun, 06 Nov 1994 08:49:36 GMT",), 412),
    ],
)
def test_a_conditional_request_gets_304_only_if_the_file_is_unchanged(fields, status) -> None:
    assert responded(*fields)[0] == status


@pytest.mark.parametrize("zone", ["JST-9", "EST5"])
def test_a_date_without_a_zone_is_in_utc(zone: str) -> None:
    with time_zone(zone):
        assert responded(b"If-Modified-Since: Sun Nov  6 08:49:37 1994")[0] == 304
        assert responded(b"If-Modified-Since: Sun Nov  6 08:49:36 1994")[0] == 200


@pytest.mark.parametrize(
    ("wanted", "part"),
    [
        (b"bytes=0-0", (206, 0, 1)),
        (b"Bytes = 90-", (206, 90, 100)),
        (b"bytes=90-1000", (206, 90, 100)),
        (b"bytes=-10", (206, 90, 100)),
        (b"bytes=-1000", (206, 0, 100)),
        (b"bytes=100-", (416, 0, 0)),
        (b"bytes=-0", (416, 0, 0)),
        (b"bytes=5-4", (200, 0, 100)),
        (b"bytes=-", (200, 0, 100)),
        (b"bytes=0-1,5-6", (200, 0, 100)),
        (b"lines=0-1", (200, 0, 100)),
        (b"bytes=0-" + b"9" * 5_000, (200, 0, 100)),
    ],
)
def test_a_range_header_selects_bytes_of_the_file_or_gets_416(wanted, part) -> None:
    assert responded(b"Range: " + wanted) == part


def test_if_range_gives_206_only_for_a_matching_validator() -> None:
    for known, status in ((TAG, 206), (CHANGED, 206), (b'"x"', 200), (b"W/" + TAG, 200)):
        assert responded(b"Range: bytes=5-", b"If-Range: " + known)[0] == status


def test_an_empty_file_is_sent_whole_unless_the_range_begins_after_it() -> None:
    empty = FileMetadata(0, 0)
    assert responded(facts=empty) == (200, 0, 0)
    for wanted in (b"-5", b"0-", b"0-1023"):
        assert responded(b"Range: bytes=" + wanted, facts=empty) == (200, 0, 0)
    assert responded(b"Range: bytes=5-", facts=empty) == (416, 0, 0)


@pytest.mark.parametrize(
    ("path", "segments"),
    [
        (b"/", []),
        (b"//a%20b//c.html", [b"a b", b"c.html"]),
        (b"/.well-known/security.txt", [b".well-known", b"security.txt"]),
        (b"/a%2Fb", None),
        (b"/a%00", None),
        (b"/.git/config", None),
        (b"/a/%2Eenv", None),
        (b"/../a", None),
        (b"/a%2f..%2f..", None),
    ],
)
def test_a_path_is_split_into_segments_unless_it_is_unsafe_or_hidden(path, segments) -> None:
    assert segments_of(path) == segments


@given(st.binary(max_size=60))
def test_no_path_leads_out_of_a_folder(path: bytes) -> None:
    for segment in segments_of(path) or ():
        assert segment not in (b"", b".", b"..")
        assert not {b"/", b"\0"} & {segment[i : i + 1] for i in range(len(segment))}


@given(st.binary(max_size=60).filter(lambda value: not set(value) & set(b"\r\n")))
def test_whatever_a_client_asks_for_is_within_the_file(value: bytes) -> None:
    for name in (b"Range", b"If-Range", b"If-Match", b"If-None-Match", b"If-Modified-Since"):
        status, start, end = responded(b"%b: %b" % (name, value), b"Range: bytes=5-")
        assert status in (200, 206, 304, 412, 416)
        assert 0 <= start <= end <= FACTS.size_bytes


def test_the_media_type_follows_the_file_extension() -> None:
    assert media_type(b"a.HTML") == b"text/html; charset=utf-8"
    assert media_type(b"a.b.woff2") == b"font/woff2"
    assert media_type(b"README") == media_type(b"a.\xff") == b"application/octet-stream"


def test_a_part_states_its_first_and_its_last_byte():
    response = respond(b"\nRange: bytes=2-4\r\n", b"a.html", FileMetadata(10, 0))
    assert b"Content-Range: bytes 2-4/10\r\n" in response.lines


def test_a_name_without_a_dot_is_not_an_extension() -> None:
    assert media_type(b"html") == b"application/octet-stream"
