"""Requests in any pieces, and what is none."""

from contextlib import suppress
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.redis.protocol.resp import (
    HEADER_BYTES_MAX,
    INLINE_BYTES_MAX,
    RESP2,
    RESP3,
    Request,
    RequestError,
    RequestLimits,
    RequestReader,
    array,
    bulk,
    error,
    simple_string,
)

LIMITS = RequestLimits(arguments_max=4, size_bytes_max=100)

requests = st.lists(st.binary(max_size=25), min_size=1, max_size=4)


def written(request: Request) -> bytes:
    return array([bulk(argument) for argument in request])


def read(reader: RequestReader, data: bytes) -> list[Request]:
    """The requests that these bytes complete."""
    reader.add(data)
    return [*iter(reader.next, None)]


@given(st.lists(requests, max_size=3), st.integers(0, 300))
def test_another_reader_continues_with_what_has_arrived_of_a_request(
    sent: list[Request], cut: int
) -> None:
    whole, first = b"".join(map(written, sent)), RequestReader(LIMITS)
    before = read(first, whole[:cut])
    assert before + read(RequestReader(LIMITS), first.pending_input(1_000) + whole[cut:]) == sent


@given(st.lists(requests, max_size=5), st.lists(st.integers(0, 600), max_size=10))
def test_requests_are_the_same_however_their_bytes_arrive(
    sent: list[Request], cuts: list[int]
) -> None:
    data = b"".join(map(written, sent))
    edges = [0, *sorted(cut for cut in cuts if cut < len(data)), len(data)]
    reader = RequestReader(LIMITS)
    found: list[Request] = []
    for start, end in pairwise(edges):
        found += read(reader, data[start:end])
    assert found == sent


@given(st.binary(max_size=200))
def test_any_bytes_are_requests_or_refused(data: bytes) -> None:
    with suppress(RequestError):
        assert all(read(RequestReader(LIMITS), data))


@pytest.mark.parametrize(
    "data",
    [
        b"POST / HTTP/1.1\r\n",
        b"a b c d e\r\n",
        b'PING "\r\n',
        b'ECHO "a"b\r\n',
        b"x" * 100,
        b"*x\r\n",
        b"*1_0\r\n",
        b"*5\r\n",
        b"*" + b"9" * 40,
        b"*1\r\n:1\r\n",
        b"*1\r\n$-1\r\n",
        b"*1\r\n$101\r\n",
        b"*2\r\n$100\r\n" + b"x" * 100 + b"\r\n$1\r\n",
        b"*1\r\n$1\r\nxyz",
    ],
)
def test_a_malformed_request_is_refused_as_early_as_possible(data: bytes) -> None:
    with pytest.raises(RequestError):
        read(RequestReader(LIMITS), data)


@pytest.mark.parametrize(
    ("line", "request_"),
    [
        (b"PING\r\n", [b"PING"]),
        (b"\r\n\n  ping  \n", [b"ping"]),
        (b'SET k "a b"\n', [b"SET", b"k", b"a b"]),
        (b"""ECHO 'it\\'s\\n'\n""", [b"ECHO", b"it's\\n"]),
        (b"""ECHO x"\\x41\\n\\"" ""\n""", [b"ECHO", b'xA\n"', b""]),
        (b"\r\n", None),  # `redis-cli --pipe` sends one before it asks whether all has come.
        (b"\r\n\r\n", None),
        (b"*0\r\n*-1\r\n", None),
        (written([b""]), [b""]),
    ],
)
def test_a_line_is_a_request_or_none_as_redis_reads_it(
    line: bytes, request_: Request | None
) -> None:
    data = line + written([b"a"]) + line
    expected = [each for each in (request_, [b"a"], request_) if each is not None]
    assert read(RequestReader(LIMITS), data) == expected
    reader = RequestReader(LIMITS)
    assert [each for at in range(len(data)) for each in read(reader, data[at : at + 1])] == expected


def test_a_request_at_the_limits_is_read() -> None:
    request = [b"x" * 25] * 4
    assert read(RequestReader(LIMITS), written(request)) == [request]


def test_an_error_is_one_line_whatever_it_quotes() -> None:
    assert error("ERR unknown\r\ncommand") == b"-ERR unknown  command\r\n"


def test_resp2_and_resp3_differ_in_maps_texts_and_pushes() -> None:
    assert RESP2.map_header(2) == b"*4\r\n"
    assert RESP3.map_header(2) == b"%2\r\n"
    assert RESP2.text("hi") == b"$2\r\nhi\r\n"
    assert RESP3.text("hi") == b"=6\r\ntxt:hi\r\n"
    assert RESP2.push([bulk(b"x")]) == b"*1\r\n$1\r\nx\r\n"
    assert RESP3.push([bulk(b"x")]) == b">1\r\n$1\r\nx\r\n"


def test_a_request_that_is_too_large_to_hand_over_is_not_copied() -> None:
    reader = RequestReader(LIMITS)
    read(reader, b"*1\r\n$90\r\n" + bytes(50))
    assert reader.pending_input(40) is None


@pytest.mark.parametrize(
    "sent",
    [
        written([b"a"] * 5),
        b"*" + b"0" * HEADER_BYTES_MAX + b"1\r\n",
        b"a" * INLINE_BYTES_MAX + b"\n",
    ],
    ids=["arguments", "length", "plain line"],
)
def test_limits_apply_also_to_a_request_that_arrives_in_one_piece(sent: bytes) -> None:
    with pytest.raises(RequestError):
        read(RequestReader(RequestLimits(arguments_max=4, size_bytes_max=1 << 20)), sent)


def test_a_status_is_one_line_whatever_a_script_puts_into_it() -> None:
    assert simple_string("saved\r\n:1") == b"+saved  :1\r\n"
