"""Three readers of HTTP/1.1: a message that meshlb passes on, h11 and llhttp take too, and alike.

What meshlb accepts of a client, both others accept, with the same payload and the same last byte;
it may be stricter, never laxer. Of a backend it bears more than they do: there only h11 is asked,
and only where it takes the message. Nor does it matter in which pieces a message comes, and what
would go on to the other side is one message for both, with the same payload, and not one byte more.

Input: a byte that says what it is (see `Kind`), then a stream that begins with the message.
"""

from collections.abc import Callable, Iterator

from meshlb.core.protocols.http.fields import ErrorFactory, backend_fault, client_fault
from meshlb.core.protocols.http.forwarded import forwarded_elements_reversed
from meshlb.core.protocols.http.framing import Body, BodyError, BodyKind, ChunkedReader
from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.protocols.http.response import ResponseParser
from meshlb.core.protocols.http.set_cookie import read_set_cookie
from meshlb.errors import DownstreamError, UpstreamError
from tests.fakes.http_readers import (
    Reading,
    collect_head,
    h11_request,
    h11_response,
    llhttp_request,
    llhttp_response,
    our_request,
    our_response,
    with_plain_head,
)
from tests.fuzz.reader import Reader

METHODS = (b"GET", b"POST", b"PUT", b"HEAD", b"OPTIONS", b"DELETE", b"PATCH")
"""Those that llhttp knows and that have no rules of their own, as CONNECT and UPGRADE have."""

WORDS = (
    *("GET / HTTP/1.1", "POST ", " HTTP/1.0", "HTTP/1.1 200 OK", "HTTP/1.1 204 x", "HTTP/1.1 304"),
    *("Host: a", "host:", "Content-Length: 5", "content-length:0", "Transfer-Encoding: chunked"),
    *("transfer-encoding:", "chunked", "identity", "gzip, chunked", "Connection: close", "keep-"),
    *("Connection: upgrade", "Upgrade: websocket", "Expect: 100-continue", "TE: trailers"),
    *("Trailer: a", "http://a", "\r\n", "\r\n\r\n", "\n", "\r", "\t", "\0", " ", ";a=b", '"', "\\"),
    *("for=", "proto=https", "Max-Age=0", "Expires=", "06 Nov 1994 08:49:37", "Path=/", "__Host-"),
    *(
        "Content-Length : 5",
        "5, 5",
        "HTTP/1.1  200",
        "HTTP/2.0 200 OK",
        "Connection: content-length",
    ),
    *("5 ;a=\x01\r\nhello\r\n", "0\r\nX : y\r\nHost: a\r\n\r\n", "3\r\nabc\r\n" * 9),
    *("0\r\n\r\n", "5\r\nhello\r\n", "1;a\r\nx\r\n", "\x0b", "\x7f", "\x80", "+5", "0x5", "-1"),
)
"""What the fuzzer puts in, beside bytes of its own."""

Read = Callable[[bytes], Reading | None]


def check(given: bytes, ours: Read | None = None) -> None:
    """Raises what must not happen."""
    reader = Reader(given)
    is_response = bool(reader.number() & 1)
    step = 1 + reader.number() % 16
    stream = reader.rest()
    check_values(stream)
    if is_response:
        check_response(stream, step, ours or our_response)
    else:
        check_request(stream, step, ours or our_request)


def check_values(value: bytes) -> None:
    """Fields with a syntax of their own: Set-Cookie, and Forwarded behind what a client sends."""
    cookie = read_set_cookie(value, now=0)
    if cookie is not None:
        again = read_set_cookie(b"%b=%b;secure;path=/" % (cookie.name, cookie.value), now=0)
        assert again is not None
        assert (again.name, again.value) == (cookie.name, cookie.value), "not as it came"
    last = next(forwarded_elements_reversed(value + b", for=proxy"))
    assert last == {b"for": b"proxy"}, "a client hides what its proxy says"


def check_request(stream: bytes, step: int, read: Read) -> None:
    ours = read(stream)
    assert in_pieces(stream, step, client_fault) == in_pieces(stream, len(stream), client_fault)
    if ours is None or not stream.startswith(tuple(method + b" " for method in METHODS)):
        return
    plain = with_plain_head(stream)
    agree(ours, h11_request(plain), llhttp_request(plain))
    sent = sent_upstream(stream)
    if ours.end is not None and sent is not None:
        passed = Reading(ours.payload, len(sent))
        agree(passed, h11_request(sent), llhttp_request(sent))


def check_response(stream: bytes, step: int, read: Read) -> None:
    ours = read(stream)
    assert in_pieces(stream, step, backend_fault) == in_pieces(stream, len(stream), backend_fault)
    if ours is None or stream[9:12] == b"101":  # For who has asked for it, which is seen elsewhere.
        return
    theirs = h11_response(stream)
    assert theirs in (None, ours), "framed differently"
    sent = sent_downstream(stream)
    if ours.end is not None and sent is not None:
        passed = Reading(ours.payload, len(sent))
        agree(passed, h11_response(sent), llhttp_response(sent))


def agree(ours: Reading, *theirs: Reading | None) -> None:
    for reading in theirs:
        if reading is None and ours.end is None:
            continue  # A line is judged once it has ended; until then it is waited for.
        assert reading is not None, "laxer than another reader"
        assert reading == ours, "framed differently"


def in_pieces(stream: bytes, size: int, fault: ErrorFactory) -> object:
    """What is made of a stream that comes in pieces of `size`."""
    pieces = [stream[start : start + size] for start in range(0, len(stream), size or 1)]
    try:
        found = collect_head(pieces, fault)
        if found is None:
            return None
        head = found[0]
        body = body_of(head, fault)
    except DownstreamError, UpstreamError:
        return None
    if body.kind is not BodyKind.CHUNKED:
        return head, body
    rest = stream[len(head) :]
    chunks = ChunkedReader(decode=True, is_response=fault is backend_fault)
    position, ended = 0, False
    try:
        while position < len(rest) and not ended:
            consumed, ended = chunks.feed(rest[position : position + (size or 1)])
            position += consumed
    except BodyError:
        return None
    return head, position, ended, chunks.payload()


def body_of(head: bytes, fault: ErrorFactory) -> Body:
    if fault is client_fault:
        return RequestParser().parse(head).body
    return ResponseParser().parse(head, method=b"GET").body


def sent_upstream(stream: bytes) -> bytes | None:
    """The request as a backend gets it, with its body as it came."""
    found = collect_head([stream])
    assert found is not None
    request = RequestParser(drop_cookies=[b"a"]).parse(found[0])
    if request.websocket:
        return None
    return (
        request.line
        + request.lines_to_forward
        + b"\r\n"
        + body_that_goes_on(request.body, found[1])
    )


def sent_downstream(stream: bytes) -> bytes | None:
    """The response as a client gets it; None for one whose end is that of the connection."""
    found = collect_head([stream], backend_fault)
    assert found is not None
    response = ResponseParser().parse(found[0], method=b"GET")
    if response.body.kind is BodyKind.CLOSE or response.status == 101:
        return None
    return response.keep_alive_head + body_that_goes_on(response.body, found[1], is_response=True)


def body_that_goes_on(body: Body, rest: bytes, *, is_response: bool = False) -> bytes:
    if body.kind is BodyKind.CHUNKED:
        chunks = ChunkedReader(is_response=is_response)
        return chunks.bytes_to_forward(rest[: chunks.feed(rest)[0]])
    return rest[: body.length]


def seeds() -> Iterator[bytes]:
    heads = (
        b"GET / HTTP/1.1\r\nHost: a\r\n",
        b"POST /a?b=c HTTP/1.1\r\nHost: a:80\r\nCookie: a=b; c=d\r\n",
        b"PUT http://b/c HTTP/1.1\r\nHost: a\r\nConnection: close, x\r\nX: y\r\n",
        b"OPTIONS * HTTP/1.1\r\nhost:a\r\nTE: trailers\r\nExpect: 100-continue\r\n",
        b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n",
    )
    answers = (
        b"HTTP/1.1 200 OK\r\nServer: x\r\n",
        b"HTTP/1.0 404\r\nConnection: keep-alive\r\n",
        b"HTTP/1.1 204 No Content\r\n",
        b"HTTP/1.1 304 Not Modified\r\n",
        b"HTTP/1.1 103 Early\r\nLink: </a>\r\n",
    )
    bodies = (
        b"\r\n",
        b"Content-Length: 5\r\n\r\nhello",
        b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        b'Transfer-Encoding: Chunked\r\n\r\n1;a="b"\r\nx\r\n00\r\nX-Sum: 1\r\n\r\n',
        b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"Content-Length: +5\r\nContent-Length: 5\r\n\r\nhello",
        b"Content-Length : 5\r\nContent-Length: 5\r\nX:\x01\r\n\r\nhello",
        b"Transfer-Encoding: ,chunked\t\r\n\r\n5 ;a=@\r\nhello\r\n0\r\nX : y\r\nHost: a\r\n\r\n",
    )
    for body in bodies:
        for head in heads:
            yield b"\0\3" + head + body + b"GET /next HTTP/1.1\r\n"
        for answer in answers:
            yield b"\1\0" + answer + body + b"HTTP/1.1 299 Next\r\n"
    yield b"\0\3" + heads[0] + b"Content-Length: 5\t\r\n\r\nhello" + b"GET /next HTTP/1.1\r\n"
