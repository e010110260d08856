"""Names of sessions that servers hand out in their first answer, and what comes back."""

import gzip
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.affinity.learning.issued_session_ids import (
    SCANNED_BYTES_MAX,
    EndpointReader,
    session_id_scanner,
)
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.http.response import ResponseParser

POLLING = b"/socket.io/?EIO=4&transport=polling&t=PXv"
PACKET = b'0{"sid":"lv_VI97HAXpY6yYWAAAC","upgrades":["websocket"],"pingInterval":25000}'
SID = b"lv_VI97HAXpY6yYWAAAC"


def request(target: bytes, method: bytes = b"GET") -> RequestHead:
    return RequestParser().parse(method + b" %b HTTP/1.1\r\nHost: a\r\n\r\n" % target)


def found(
    body: bytes, *lines: bytes, target: bytes = POLLING, step: int = 7, method: bytes = b"GET"
) -> bytes | None:
    """What is read of a body that comes in pieces; None where it is not looked into."""
    fields = b"".join(line + b"\r\n" for line in lines or [b"Content-Length: %d" % len(body)])
    response = ResponseParser().parse(b"HTTP/1.1 200 OK\r\n%b\r\n" % fields, method=b"GET")
    scanner = session_id_scanner(request(target, method), response)
    if scanner is None:
        return None
    for at in range(0, len(body), step):
        if scanner.feed(body[at : at + step]):
            break
    return next(iter(scanner.found.values()), b"")


@pytest.mark.parametrize(
    "body",
    [
        PACKET,
        PACKET.replace(b":", b" : "),
        b"97:" + PACKET + b"2:40",
        b"\0\x09\x07\xff" + PACKET + b"\0\x02\xff40",
        b'___eio[0]("' + PACKET.replace(b'"', b'\\"') + b'");',
        b'0{"pingTimeout":20000,"sid":"lv_VI97HAXpY6yYWAAAC"}',
    ],
)
def test_the_session_is_found_in_each_form_of_the_first_answer(body: bytes) -> None:
    for step in (1, 50, len(body)):
        assert found(body, step=step) == SID


def test_the_answer_may_come_in_chunks() -> None:
    body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(PACKET), PACKET)
    assert found(body, b"Transfer-Encoding: chunked") == SID


def test_a_session_id_is_percent_encoded_as_in_a_query() -> None:
    assert found(b'0{"sid":"a b/\xc3\xa9"}') == b"a%20b%2F%C3%A9"


def test_an_id_is_found_in_a_compressed_response() -> None:
    body = gzip.compress(PACKET)
    fields = (b"Content-Length: %d" % len(body), b"Content-Encoding: gzip")
    assert found(body, *fields) == b"lv_VI97HAXpY6yYWAAAC"


@given(st.lists(st.integers(0, len(PACKET)), max_size=5), st.integers(1, 300), st.binary())
def test_an_id_is_found_across_the_members_of_a_gzip_body(
    cuts: list[int], step: int, trailing: bytes
) -> None:
    bounds = pairwise([0, *sorted(cuts), len(PACKET)])
    body = b"".join(gzip.compress(PACKET[start:end]) for start, end in bounds) + trailing
    fields = (b"Content-Length: %d" % len(body), b"Content-Encoding: gzip")
    assert found(body, *fields, step=step) == SID


def test_other_responses_yield_no_session_id() -> None:
    assert found(b'{"error":"no"}') == b""
    assert found(b"x" * SCANNED_BYTES_MAX + PACKET) == b""
    length = b"Content-Length: 9"
    for target in (b"/", b"/socket.io/", POLLING + b"&sid=7", b"/EIO=4", b"/?xEIO=4"):
        assert found(PACKET, length, target=target) is None
    assert found(PACKET, length, b"Content-Encoding: br") is None
    assert found(b"", b"Content-Length: 0") is None


@pytest.mark.parametrize(
    ("method", "body"),
    [
        (b"POST", b'{"negotiateVersion":1,"connectionId":"c","connectionToken":"t","b":[]}'),
        (b"POST", b'{"connectionId":"t","availableTransports":[]}'),
        (b"GET", b'{"Url":"/signalr","ConnectionToken":"t","ConnectionId":"c"}'),
    ],
)
def test_a_connection_of_signalr_is_found_by_its_token(method: bytes, body: bytes) -> None:
    for step in (1, len(body)):
        assert found(body, target=b"/hub/negotiate?a=b", method=method, step=step) == b"t"
    assert found(body, target=b"/hub", method=method) is None
    assert found(b'{"error":"no"}', target=b"/negotiate", method=method) == b""


def test_a_response_without_an_id_is_not_held_after_its_connection_has_closed() -> None:
    response = ResponseParser().parse(b"HTTP/1.1 200 OK\r\n\r\n", method=b"GET")
    scanner = session_id_scanner(request(b"/negotiate"), response)
    assert scanner is not None
    assert not scanner.feed(b"{}")
    scanner.end()
    assert scanner.feed(b"")


def in_events(stream: bytes, step: int) -> dict[str, bytes] | None:
    """Return the ids in a stream that comes in pieces; None if the reader still waits."""
    reader = EndpointReader()
    pieces = (stream[at : at + step] for at in range(0, len(stream), step))
    return reader.found if any(map(reader.feed, pieces)) else None


@pytest.mark.parametrize(
    ("stream", "ids"),
    [
        (b"event: endpoint\ndata: /m?sessionId=a-1\n\n", {"sessionId": b"a-1"}),
        (b"event: endpoint\r\ndata: /m/?session_id=a1\r\n\r\n", {"session_id": b"a1"}),
        (b"data:http://h/m?id=t&sessionid=a%2F#f\revent:endpoint\r\r", {"sessionid": b"a%2F"}),
        (b"\xef\xbb\xbfevent: endpoint\ndata: ?sessionId=a\n\n", {"sessionId": b"a"}),
        (b": ping\n\nretry: 9\n\nevent: endpoint\ndata: ?sessionId=a\n\n", {"sessionId": b"a"}),
        (b"event: endpoint\ndata: /m?sessionId=a\n", None),
        (b"event: endpoint\ndata: /m?sessionId=\n\n", {}),
        (b"event: endpoint\n\ndata: /m?sessionId=a\n\n", {}),
        (b"data: hello\n\nevent: endpoint\ndata: /m?sessionId=a\n\n", {}),
        (b":" * SCANNED_BYTES_MAX + b"\nevent: endpoint\ndata: /m?sessionId=a\n\n", {}),
    ],
    ids=lambda value: repr(value)[:60],
)
def test_only_a_first_event_called_endpoint_issues_an_id(stream: bytes, ids) -> None:
    for step in (1, 7, len(stream)):
        assert in_events(stream, step) == ids


PARTS = b"\r|\n|\n\n|event: endpoint\n|data: |:|?|&|#|sessionId=|a|\xef\xbb\xbf|\xff".split(b"|")


@given(st.lists(st.sampled_from(PARTS), min_size=1).map(b"".join))
def test_the_ids_in_any_stream_do_not_depend_on_its_pieces(stream: bytes) -> None:
    assert in_events(stream, 1) == in_events(stream, len(stream))
