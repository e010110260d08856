"""Heads and bodies beside two other implementations: h11 and llhttp (by way of httptools).

What both of them refuse, we refuse; what we accept, both accept, and all three find the same end
of the body and the same payload. We may be stricter than either, never laxer. Of a backend we bear
more; then this holds for what the client gets.

Exceptions, each by design: empty lines in front of a request line (llhttp accepts them, h11 does
not), and methods that llhttp does not know; neither is generated here.
"""

import contextlib

from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http.fields import find_head_end
from meshlb.core.protocols.http.framing import BodyError, ChunkedReader
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.http.response import ResponseParser
from meshlb.errors import DownstreamError, UpstreamError
from tests.examples import examples
from tests.fakes.http_readers import (
    our_request,
    our_response,
)
from tests.fuzz.http import check_request, check_response

METHODS = ["GET", "POST", "HEAD", "OPTIONS", "DELETE"]

# Streams: mostly valid, then damaged a little where it hurts.

names = st.sampled_from(
    [
        "Host",
        "Accept",
        "X-A",
        "Content-Length",
        "Transfer-Encoding",
        "Connection",
        "Cookie",
        "TE",
        "Expect",
        "X_Y",
        "Trailer",
        "content-length",
        "TRANSFER-ENCODING",
    ]
)
values = st.sampled_from(
    [
        "a",
        "",
        "0",
        "5",
        "5, 5",
        "+5",
        "05",
        "chunked",
        "Chunked",
        "chunked ",
        "\tchunked",
        "gzip, chunked",
        "identity",
        "close",
        "keep-alive",
        "x y",
        "ä",
        "100-continue",
        "a=b; c=d",
    ]
)
loose_lines = st.builds("{}: {}".format, names, values)
chunked_line = st.just("Transfer-Encoding: chunked")
length_line = st.just("Content-Length: 5")
targets = st.sampled_from(["/", "/a?b=c", "/a;b=c", "*", "http://a/b", "a", "/%zz", "/a|b", "//x"])
versions = st.sampled_from(["HTTP/1.1", "HTTP/1.1", "HTTP/1.1", "HTTP/1.0", "HTTP/2.0", "HTTP/1.2"])
statuses = st.sampled_from([200, 200, 200, 404, 204, 304, 100, 500])
chunked_bodies = st.sampled_from(
    [
        b"5\r\nhello\r\n0\r\n\r\n",
        b"0\r\n\r\n",
        b"1;a=b\r\nx\r\n00A\r\n0123456789\r\n0\r\nX-Sum: 1\r\n\r\n",
        b"5\r\nhello\r\n0\r\nContent-Length: 5\r\n\r\n",
    ]
)
bodies = st.sampled_from([b"", b"hello"]) | chunked_bodies
nasty = st.sampled_from([bytes((byte,)) for byte in b'\r\n\t\0\x0b\x7f\x80 :,;05f-x"\\'])
nasty |= st.sampled_from([b"\r\n", b"\r\n\r\n", b"\r\n "])


@st.composite
def damaged(draw: st.DrawFn, stream: bytes) -> bytes:
    for _ in range(draw(st.sampled_from([0, 0, 1, 1, 2]))):
        at = draw(st.integers(0, len(stream)))
        cut = draw(st.sampled_from([0, 0, 1, 2]))
        stream = stream[:at] + draw(nasty | st.just(b"")) + stream[at + cut :]
    return stream


@st.composite
def messages(draw: st.DrawFn, start: str) -> bytes:
    lines = draw(st.lists(loose_lines | chunked_line | length_line, max_size=3))
    head = "\r\n".join([start, *lines, "", ""]).encode("latin-1")
    return draw(damaged(head + draw(bodies)))


@st.composite
def request_streams(draw: st.DrawFn) -> bytes:
    method = draw(st.sampled_from(METHODS))
    start = f"{method} {draw(targets)} {draw(versions)}"
    host = draw(st.sampled_from(["\r\nHost: a", "\r\nHost: a:80", "\r\nhost:a", ""]))
    return draw(messages(start + host)) + b"GET /next HTTP/1.1\r\nHost: next\r\n\r\n"


@st.composite
def response_streams(draw: st.DrawFn) -> bytes:
    start = f"{draw(versions)} {draw(statuses)} Fine"
    return draw(messages(start)) + b"HTTP/1.1 299 Next\r\nContent-Length: 0\r\n\r\n"


@examples(200, in_search=400)
@given(request_streams(), st.integers(1, 8))
def test_requests_are_read_and_passed_on_as_others_read_them(stream, step):
    check_request(stream, step, our_request)


@examples(200, in_search=400)
@given(response_streams(), st.integers(1, 8))
def test_responses_are_read_and_passed_on_as_others_read_them(stream, step):
    check_response(stream, step, our_response)


@examples(100, in_search=200)
@given(st.binary(max_size=200) | request_streams() | response_streams())
def test_arbitrary_bytes_raise_only_errors_of_ours(raw):
    with contextlib.suppress(DownstreamError):
        find_head_end(raw)
    with contextlib.suppress(DownstreamError):
        RequestParser(drop_cookies=[b"a"]).parse(raw)
    with contextlib.suppress(UpstreamError):
        ResponseParser().parse(raw, method=b"GET")
    with contextlib.suppress(BodyError):
        ChunkedReader().feed(raw)


@examples(40, in_search=200)
@given(st.lists(request_streams(), min_size=2, max_size=6))
def test_a_request_reads_the_same_whatever_was_read_before(streams):
    def read(parser: RequestParser, head: bytes) -> dict[str, object] | int:
        try:
            request = parser.parse(head)
        except DownstreamError as error:
            return error.status
        return {name: getattr(request, name) for name in RequestHead.__slots__ if name[0] != "_"}

    shared = RequestParser(drop_cookies=[b"a"])
    for stream in [*streams, *streams]:
        head = stream[: stream.find(b"\r\n\r\n") + 4]
        assert read(shared, head) == read(RequestParser(drop_cookies=[b"a"]), head)
