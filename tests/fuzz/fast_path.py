"""Two readers of the usual exchange, the fast path and the parsers in Python: they never differ.

The native one may leave anything to Python. What it takes, Python takes too, as a usual request or
response, and forwards byte by byte as the native one does.

Input: a byte that says what it is, then the message. In front of a response another byte says
whether it answers HEAD, and how much of it has come later than the rest.
"""

import json
import math
from collections.abc import Callable, Iterator
from typing import Any

from meshlb.core.affinity.cookies.cookie import drop_conflicting_line
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.protocols.http.fields import find_head_end, find_response_end
from meshlb.core.protocols.http.framing import BodyKind, ChunkedReader
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.http.response import ResponseParser, date_line
from meshlb.core.protocols.http.websocket import agreed_protocols
from meshlb.core.protocols.http2.hpack import encode
from meshlb.core.protocols.http2.translation import field_list
from meshlb.core.protocols.tls.names_and_tickets import offers_ticket
from meshlb.model import KeySource, StickyBy
from meshlb.proxy.decision_cache.decisions import pack_cookie_names
from meshlb.proxy.fast_path.session_callbacks import LazyRequestHead
from meshlb.proxy.logs.access_line import escaped
from meshlb.proxy.plans.facts import (
    FACT_READERS,
    Escape,
    Fact,
    Piece,
    cache_key_template,
    fact_of_rule,
)
from meshlb.proxy.route_parts.host_path import host_of
from tests.native.building import hook

fill = hook("fill")
finds_ticket = hook("offers_ticket")
read_request = hook("read_request")
read_response = hook("read_response")
read_switch = hook("read_switch")
write_block = hook("write_block")

AT_S = 1_766_275_200

COOKIE_LINE = b"Set-Cookie: LB=0123-abc; Path=/\r\nSet-Cookie: LB+app=0123-abc\r\n"

COOKIES = (b"LB", b"__Host-B", b"c=")

ADDRESS = b"192.0.2.7"
SESSION_FACTS = [
    fact_of_rule(KeyRule(StickyBy(by), "c", 1.0)) for by in KeySource if by is not KeySource.SOAP
]
SESSION_FACTS.append(Piece(Fact.FIELD, b"accept"))
SESSION_FACTS += [
    fact_of_rule(KeyRule(StickyBy(by), name, 1.0, is_shared=True, regex=regex))
    for by, name in (("url-path", ""), ("query", "c"), ("header", "host"))
    for regex in (None, "[^/.]+")
]

REQUEST = (
    b"GET /page;c=1/7?n=8&c=2 HTTP/1.1\r\nHost: app.test\r\nConnection: keep-alive\r\n"
    b"User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\r\n"
    b"Accept: text/html,*/*;q=0.8\r\nAccept-Encoding: gzip, deflate, br, zstd\r\n"
    b"Upgrade-Insecure-Requests: 1\r\nReferer: http://app.test/page/6\r\n"
    b"Cookie: a=b; LB=0123-abc; c=d\r\nPriority: u=0, i\r\n\r\n"
)

FORM = (
    b"POST /basket HTTP/1.1\r\nHost: app.test\r\nContent-Type: text/plain\r\nContent-Length: 5\r\n"
    b"Origin: http://app.test\r\nCookie: LB=0123-abc\r\n\r\napple"
)

CHUNKED_FORM = FORM.replace(b"Content-Length: 5", b"Transfer-Encoding: chunked").replace(
    b"apple", b"5\r\napple\r\n0\r\n\r\n"
)

RESPONSE = (
    b"HTTP/1.1 200 OK\r\nServer: nginx\r\nDate: Sun, 20 Dec 2026 08:00:00 GMT\r\n"
    b"Content-Type: text/plain\r\nConnection: keep-alive\r\nKeep-Alive: timeout=5, max=100\r\n"
)

WEBSOCKET = (
    b"GET /chat HTTP/1.1\r\nHost: app.test\r\nConnection: keep-alive, Upgrade\r\n"
    b"Upgrade: WebSocket\r\nSec-WebSocket-Version: 13\r\nCookie: LB=0123-abc\r\n"
    b"Sec-WebSocket-Key: AAECAwQFBgcICQoLDA0ODw==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
)

SWITCH = (
    b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: WebSocket\r\nConnection: upgrade\r\n"
    b"Sec-WebSocket-Accept: Bz3qJYTGdOe8gUSpLosEdiLKDrk=\r\n\r\n\x81\x02hi"
)

WORDS = (
    "Sec-WebSocket-Version: 13",
    *(
        "GET ",
        " HTTP/1.1",
        "Host: a",
        "Cookie: ",
        "\r\nset-cookie: LB=b",
        "LB=",
        "LB+x=",
        "B+x=",
        "__Host-B=",
        "c=",
        ";c=",
        "&c",
        "; ",
    ),
    *("Connection: keep-alive", "Content-Length: 0", "Content-Length: 2", "\r\n", "\r\n\r\n", "\n"),
    *("Transfer-Encoding: chunked", "TE: trailers", "Upgrade: websocket", "Expect: 100-continue"),
    *("Max-Forwards: 0", "Authorization: NTLM x", "Authorization: Basic x", "X-Forwarded-For: a"),
    *("Forwarded: for=a", "Proxy-Connection: x", "Date: x", "Set-Cookie: a=b", "0\r\n\r\n", "_"),
    *("Upgrade: h2c", "HTTP2-Settings: AAMAAABk", "Connection: Upgrade, HTTP2-Settings"),
    *("2\r\nhi\r\n0\r\n\r\n", "Keep-Alive: timeout=1", "WWW-Authenticate: NTLM", "HTTP/1.1 304 x"),
    *("Cache-Control: max-age=5", "Cache-Control: a, Private=b", "no-store", "Expires: 0"),
    *("Last-Modified: x", "Last-Modified:", "Accept-Encoding: gzip, deflate", "Vary:"),
    *("Connection: close", "\t", "Transfer-Encoding: chunked\t", "Content-Length: 0\t"),
)

ReadRequest = Callable[
    [bytes, bytes],
    tuple[bytes, bytes, bytes, bytes, bool, bool, int, bool] | None,
]


def check(given: bytes, read: ReadRequest = read_request) -> None:
    """Raises what must not happen."""
    assert finds_ticket(given) in (None, offers_ticket(given))
    if given[:1] < b"\x80" or len(given) < 2:
        check_request(given[1:], read)
    else:
        check_response(given[2:], given[1] // 2, is_head=given[1] % 2 == 1)
        check_switch(given[2:])


def check_request(chunk: bytes, read: ReadRequest = read_request) -> bool:
    """Compare the readings of a request; returns whether it is a usual one."""
    ours = read(chunk, pack_cookie_names(COOKIES))
    if ours is None:
        return False
    forward, host, lb_cookies, body, is_over, is_chunked, left_bytes, is_last = ours
    end = find_head_end(chunk, limit=len(chunk), scanned=0)
    assert body == chunk[end:]
    request = RequestParser(head_bytes_max=end, drop_cookies=COOKIES).parse(chunk[:end])
    assert forward == request.line + request.lines_to_forward + request.upgrade_lines
    assert request.websocket == bool(request.upgrade)
    assert (host, lb_cookies) == (request.host, b";".join(request.lb_cookies))
    assert request.minor == 1 or is_last
    check_facts(chunk[:end], lb_cookies, request)
    assert is_chunked == (request.body.kind is BodyKind.CHUNKED)
    if is_chunked:
        check_chunks(body, left_bytes, is_over=is_over, is_response=False)
    else:
        assert is_over == (not left_bytes)
        assert len(body) + left_bytes == request.body.length
    assert request.keep_alive is not is_last
    assert not any(
        (request.expect_continue, request.is_final_recipient, request.authenticates_connection)
    )
    return True


def check_switch(chunk: bytes) -> bool:
    """Compare the readings of a 101 for a WebSocket; returns whether it is a usual one."""
    ours = read_switch(chunk)
    if ours is None:
        return False
    end = find_response_end(chunk)
    response = ResponseParser().parse(chunk[:end], method=b"GET")
    protocol = agreed_protocols(b"websocket", response.field(b"upgrade"))
    assert response.begins_tunnel
    assert protocol
    lines = response.line + response.lines_to_forward
    assert ours == b"%bConnection: Upgrade\r\nUpgrade: %b\r\n\r\n%b" % (
        lines,
        protocol,
        chunk[end:],
    )
    return True


def check_facts(head: bytes, lb_cookies: bytes, request: RequestHead) -> None:
    """Both read the same facts in `head`, and escape them alike."""
    unparsed = LazyRequestHead(
        RequestParser(head_bytes_max=len(head), drop_cookies=COOKIES), head, lb_cookies
    )
    for piece in SESSION_FACTS:
        value = FACT_READERS[piece.fact](piece.argument, request, ADDRESS)
        assert FACT_READERS[piece.fact](piece.argument, unparsed, ADDRESS) == value
        expected = b"k\n" + (b"\n" if value is None else value + b"\r\n")
        ours = fill(cache_key_template(b"k", [piece]), head, lb_cookies, ADDRESS)
        assert ours == expected or (ours is None and head.lower().count(b"\ncookie:") > 1)
    agent = request.field(b"user-agent") or b""
    for piece, expected in (
        (Piece(Fact.HOST), host_of(request.host)),
        (Piece(Fact.METHOD), request.method),
        (Piece(Fact.FIELD, b"user-agent", Escape.COMBINED), escaped(agent)),
        (
            Piece(Fact.FIELD, b"user-agent", Escape.JSON),
            json.dumps(agent.decode("latin-1")).encode(),
        ),
    ):
        assert fill((piece,), head, lb_cookies, ADDRESS) == expected


def check_response(chunk: bytes, cut: int = 0, *, is_head: bool = False) -> bool:
    """Compare the readings of a response; returns whether it is a usual one.

    Args:
        chunk: as much of it as has come.
        cut: so much of it has come later than the rest.
        is_head: it answers HEAD.
    """
    pieces = chunk[: len(chunk) - cut], chunk[len(chunk) - cut :]
    ours, last = (read_response(pieces, is_head, is_last, AT_S) for is_last in (False, True))
    if ours is None:
        return False
    assert last is not None
    forward, status, idle_s, may_begin_login, body_bytes, is_over, is_chunked, *rest = ours
    left_bytes, closes = rest
    end = find_response_end(chunk)
    method = b"HEAD" if is_head else b"GET"
    response = ResponseParser().parse(chunk[:end], method=method)
    body, kind = chunk[end:], response.body.kind
    if kind is BodyKind.CLOSE:
        response = response.chunked_copy
    head = (
        response.line + response.lines_to_forward + (b"" if response.has_date else date_line(AT_S))
    )
    assert forward == b"%b\r\n%b" % (head, body)
    assert last[0] == b"%bConnection: close\r\n\r\n%b" % (head, body)
    first = read_response(pieces, is_head, False, AT_S, COOKIE_LINE)
    added = (
        drop_conflicting_line(COOKIE_LINE, response.lines_to_forward)
        + response.cache_control_for_cookie()
    )
    added += head.removeprefix(response.line + response.lines_to_forward)
    assert first is not None
    assert first[0] == b"%b%b%b\r\n%b" % (response.line, response.lines_to_forward, added, body)
    fields = [(b":status", b"%d" % status), *field_list(head.removeprefix(response.line))]
    assert write_block(head + b"\r\n") == encode(fields)
    assert (status, body_bytes) == (response.status, len(body))
    assert (idle_s - 1 if idle_s else math.inf) == response.idle_s
    assert may_begin_login == response.may_begin_login
    assert response.keep_alive is not bool(closes)
    assert not response.is_login_or_upgrade
    assert is_chunked == (kind is BodyKind.CHUNKED)
    if is_chunked:
        check_chunks(body, left_bytes, is_over=is_over, is_response=True)
    elif kind is BodyKind.CLOSE:
        assert (is_over, left_bytes) == (False, 0)
    else:
        assert is_over == (not left_bytes)
        assert len(body) + left_bytes == response.body.length
    return True


def check_chunks(body: bytes, left_bytes: int, *, is_over: bool, is_response: bool) -> None:
    """Python reads the same in the `body` that has come, and goes on from there."""
    reader: Any = ChunkedReader(is_response=is_response)
    assert reader.feed(body) == (len(body), is_over)
    assert reader.bytes_to_forward(body) == body
    if not is_over:
        rest = b"x" * (left_bytes - 2) + b"\r\n" if left_bytes else b""
        rest += b"1\r\ny\r\n0\r\n\r\n"
        resumed = ChunkedReader(is_response=is_response)
        resumed.resume(left_bytes)
        assert resumed.feed(rest) == reader.feed(rest) == (len(rest), True)


def seeds() -> Iterator[bytes]:
    yield b"\0" + REQUEST
    yield b"\0" + FORM
    for request in (REQUEST, FORM, CHUNKED_FORM, WEBSOCKET):
        yield b"\0" + request.replace(b"HTTP/1.1", b"HTTP/1.0")
        for method in (b"PROPFIND", b"TRACE", b"CONNECT", b"GETS"):
            yield b"\0%b %b" % (method, request.partition(b" ")[2])
    yield b"\0" + CHUNKED_FORM
    # Found by fuzzing: the two readers did not agree on a tab behind a value.
    yield b"\0" + FORM.replace(b"Length: 5", b"Length: 5\t")
    yield b"\0" + CHUNKED_FORM.replace(b"chunked", b"chunked\t")
    for word in WORDS:
        line = word.encode() + b"\r\n"
        yield b"\0" + REQUEST.replace(b"Accept: ", line + b"Accept: ")
        yield b"\0" + WEBSOCKET.replace(b"Cookie: ", line + b"Cookie: ")
        yield b"\xff\0" + SWITCH.replace(b"Sec-", line + b"Sec-")
        yield b"\xff\0" + RESPONSE + line + b"Content-Length: 2\r\n\r\nhi"
    yield b"\xff\0" + RESPONSE + b"Content-Length: 2\r\n\r\nhi"
    yield b"\xff\0" + RESPONSE + b"\r\nhi"
    yield b"\xff\0" + RESPONSE + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"
    yield b"\xff\0" + RESPONSE.replace(b"200 OK", b"304 Not Modified") + b"\r\n"
    yield b"\xff\0" + RESPONSE.replace(b"1.1", b"1.0") + b"Content-Length: 2\r\n\r\nhi"
