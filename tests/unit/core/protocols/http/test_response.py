"""What a backend may answer, what goes to the client for it, and the proxy's own answers."""

import math

import h11
import pytest

from meshlb.core.protocols.http.fields import (
    RESPONSE_FIELDS_MAX,
    RESPONSE_HEAD_BYTES_MAX,
    find_response_end,
)
from meshlb.core.protocols.http.framing import CHUNKED_BODY, CLOSE_BODY, NO_BODY, Body, BodyKind
from meshlb.core.protocols.http.response import ResponseHead, ResponseParser, build_response
from meshlb.errors import UpstreamError

CODING = b"Transfer-Encoding: chunked\r\n"
BYTES_5, LENGTH_5 = Body(BodyKind.LENGTH, 5), b"Content-Length: 5\r\n"


def head(*lines: str, start: str = "HTTP/1.1 200 OK") -> bytes:
    return "\r\n".join((start, *lines, "", "")).encode("latin-1")


def parse(*lines: str, start: str = "HTTP/1.1 200 OK", method: bytes = b"GET") -> ResponseHead:
    return ResponseParser().parse(head(*lines, start=start), method=method)


def refuses(*lines: str, start: str = "HTTP/1.1 200 OK") -> bool:
    with pytest.raises(UpstreamError) as caught:
        parse(*lines, start=start)
    return caught.value.status == 502


def test_a_plain_response_is_forwarded_as_it_came():
    response = parse("Server: x", "Set-Cookie: a=b", "Set-Cookie: c=d", "Content-Length: 5")
    assert (response.status, response.minor, response.line) == (200, 1, b"HTTP/1.1 200 OK\r\n")
    assert response.lines_to_forward == (
        b"Server: x\r\nSet-Cookie: a=b\r\nSet-Cookie: c=d\r\nContent-Length: 5\r\n"
    )
    assert (response.body.kind, response.body.length) == (BodyKind.LENGTH, 5)
    assert response.keep_alive


def test_a_repeated_response_head_comes_from_the_cache():
    parser = ResponseParser()
    raw = head("Content-Length: 5")
    assert parser.parse(raw, method=b"GET") is parser.parse(bytes(bytearray(raw)), method=b"POST")


def test_a_websocket_is_not_remembered_for_its_key_is_random():
    parser = ResponseParser()
    raw = head("Upgrade: websocket", "Connection: Upgrade", start="HTTP/1.1 101 Switching")
    again = bytes(bytearray(raw))
    assert parser.parse(raw, method=b"GET").websocket
    assert parser.parse(raw, method=b"GET") is not parser.parse(again, method=b"GET")


def test_head_and_get_are_not_mixed_up_from_memory():
    parser = ResponseParser()
    raw = head("Content-Length: 5")
    assert parser.parse(raw, method=b"GET").body.kind is BodyKind.LENGTH
    assert parser.parse(raw, method=b"HEAD").body.kind is BodyKind.NONE
    assert parser.parse(raw, method=b"GET").body.kind is BodyKind.LENGTH


@pytest.mark.parametrize(
    ("start", "line"),
    [
        ("HTTP/1.0 404 Not There", b"HTTP/1.1 404 Not There\r\n"),
        ("HTTP/1.1 200", b"HTTP/1.1 200 \r\n"),
        ("HTTP/1.1 200 ", b"HTTP/1.1 200 \r\n"),
        ("HTTP/1.1 999 H\xe4h?", b"HTTP/1.1 999 H\xe4h?\r\n"),
        ("HTTP/1.1  200 OK", b"HTTP/1.1 200 OK\r\n"),
        ("HTTP/1.1 200 O\x00\x1bK", b"HTTP/1.1 200 O  K\r\n"),
        ("HTTP/1.2 200 OK", b"HTTP/1.1 200 OK\r\n"),
        ("HTTP/2.0 200 OK", b"HTTP/1.1 200 OK\r\n"),
    ],
)
def test_the_reason_is_kept_in_a_status_line_of_good_form(start, line):
    assert parse(start=start).line == line


@pytest.mark.parametrize(
    "start",
    [
        "HTTP/1.1 20 OK",
        "HTTP/1.1 2000 OK",
        "HTTP/2 200 OK",
        "http/1.1 200 OK",
        "200 OK",
        "HTTP/1.1 099 No",
        "HTTP/1.1 200\tOK",
        "HTTP/1.1 200 O\rK",
        "\r\nHTTP/1.1 200 OK",
        "",
    ],
)
def test_a_malformed_status_line_is_refused(start):
    assert refuses(start=start)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (" A: b", "the first field begins with whitespace"),
        ("A: b\r\n c", "`A` is folded"),
        ("A", "no colon"),
        (": b", "`` is not a valid name"),
        ("A b: c", "`A b` is not a valid name"),
        ("A: b\x00", "`A` contains"),
        ("A: b\rc", "`A` contains"),
        ("A: b\nContent-Length: 1", "`Content-Length` is next to a bare LF"),
        ("A" * 99 + "/: b", "`" + "A" * 40 + "` is not a valid name"),
    ],
)
def test_a_malformed_field_is_refused_by_its_name(line, reason):
    with pytest.raises(UpstreamError, match=reason):
        parse(line)


@pytest.mark.parametrize("odd", ["A : b", "A \t: b", "A:b\x01", "A: \x7fb"])
def test_an_unambiguous_malformed_field_is_repaired(odd):
    response = parse(odd, "C:d", "Content-Length : 5")
    assert response.lines_to_forward == b"A: b\r\nC:d\r\nContent-Length: 5\r\n"
    assert response.body.length == 5


@pytest.mark.parametrize(
    "raw",
    [
        b"HTTP/1.1 200 OK\nA: b\nContent-Length: 5\n\n",
        b"HTTP/1.1 200 OK\nA: b\r\nContent-Length: 5\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nA: b\r\nContent-Length: 5\r\n\n",
    ],
)
def test_the_lines_of_a_response_may_end_in_a_bare_lf(raw):
    assert find_response_end(raw + b"hello\r\n\r\n") == len(raw)
    response = ResponseParser().parse(raw, method=b"GET")
    assert response.keep_alive_head == b"HTTP/1.1 200 OK\r\nA: b\r\nContent-Length: 5\r\n\r\n"
    assert response.head == raw


def test_the_size_of_a_head_is_limited():
    largest = head("A: " + "1" * (RESPONSE_HEAD_BYTES_MAX - len(head("A: "))))
    assert find_response_end(largest) == RESPONSE_HEAD_BYTES_MAX
    for too_large in (largest[:-1] + b"1", largest.replace(b"A: ", b"AA: ")):
        with pytest.raises(UpstreamError):
            find_response_end(too_large)
    ResponseParser().parse(head(*["A: 1"] * RESPONSE_FIELDS_MAX), method=b"GET")
    with pytest.raises(UpstreamError):
        ResponseParser().parse(head(*["A: 1"] * (RESPONSE_FIELDS_MAX + 1)), method=b"GET")


@pytest.mark.parametrize(
    ("status", "lines", "body", "forward", "keep_alive"),
    [
        (200, [], CLOSE_BODY, b"", False),
        (200, ["Transfer-Encoding: CHUNKED"], CHUNKED_BODY, CODING, True),
        (200, ["Transfer-Encoding: chunked\t"], CHUNKED_BODY, CODING, True),
        (200, ["Transfer-Encoding:,chunked"], CHUNKED_BODY, CODING, True),
        (200, ["Content-Length: 0"], NO_BODY, b"Content-Length: 0\r\n", True),
        (200, ["Content-Length: 5", "Content-Length: 5"], BYTES_5, LENGTH_5, True),
        (200, ["Content-Length: 5, 05"], BYTES_5, LENGTH_5, True),
        (200, ["Content-Length: 5\t"], BYTES_5, LENGTH_5, True),
        (200, ["Content-Length: " + "0" * 30 + "5"], BYTES_5, LENGTH_5, True),
        # Chunks outdo a length, and nothing follows on the connection.
        (200, ["Content-Length: 3", "Transfer-Encoding: chunked"], CHUNKED_BODY, CODING, False),
        (304, ["Content-Length: 5"], NO_BODY, LENGTH_5, True),
        # Some have neither body nor length; where one is announced, the connection ends.
        *((status, ["Content-Length: 0"], NO_BODY, b"", True) for status in (100, 101, 103)),
        *((status, ["Content-Length: 0"], NO_BODY, b"", True) for status in (199, 204)),
        (204, ["Content-Length: 5"], NO_BODY, b"", False),
        (204, ["Transfer-Encoding: chunked"], NO_BODY, b"", False),
        (101, ["Content-Length: 5"], NO_BODY, b"", True),
    ],
)
def test_a_response_says_how_its_body_ends(status, lines, body, forward, keep_alive):
    response = parse(*lines, start=f"HTTP/1.1 {status} X")
    assert (response.body, response.lines_to_forward) == (body, forward)
    assert response.keep_alive == keep_alive


@pytest.mark.parametrize("status", [100, 101, 103, 199])
def test_transfer_encoding_on_an_interim_response_is_dropped(status):
    response = parse("Transfer-Encoding: chunked", "A: b", start=f"HTTP/1.1 {status} X")
    assert (response.body.kind, response.lines_to_forward) == (BodyKind.NONE, b"A: b\r\n")


def test_head_has_a_length_without_a_body():
    assert parse("Content-Length: 5", method=b"HEAD").lines_to_forward == b"Content-Length: 5\r\n"
    response = parse(method=b"HEAD")
    assert response.body.kind is BodyKind.NONE
    assert response.keep_alive


@pytest.mark.parametrize(
    ("lines", "field"),
    [
        (("Content-Length: 3", "Content-Length: 4"), "Content-Length"),
        (("Content-Length: 3, 4",), "Content-Length"),
        (("Content-Length: +3",), "Content-Length"),
        (("Content-Length:",), "Content-Length"),
        (("Content-Length: " + "9" * 19,), "Content-Length"),
        (("Transfer-Encoding: gzip",), "Transfer-Encoding is `gzip`"),
        (("Transfer-Encoding: chunked, identity",), "Transfer-Encoding"),
        (("Transfer-Encoding:",), "Transfer-Encoding"),
        (("Transfer-Encoding: chunked", "Transfer-Encoding: chunked"), "Transfer-Encoding"),
    ],
)
def test_an_end_that_can_be_read_in_two_ways_is_refused_by_the_name_of_its_field(lines, field):
    with pytest.raises(UpstreamError, match=field):
        parse(*lines)


@pytest.mark.parametrize("status", [100, 103, 199])
def test_content_length_on_an_interim_response_is_refused(status):
    with pytest.raises(UpstreamError, match="Content-Length"):
        parse("Content-Length: 5", start=f"HTTP/1.1 {status} X")


@pytest.mark.parametrize(
    ("lines", "forward"),
    [
        (("Keep-Alive: 5", "Upgrade: h2c", "Connection: X-Hop", "X-Hop: 1", "A: b"), "A: b"),
        # Connection cannot take away what the client needs.
        *(
            ((f"Connection: close, {line.partition(':')[0]}", line), line)
            for line in ("Set-Cookie: a=b", "Content-Type: a/b", "Location: /", "Date: x")
        ),
        (("Connection: Content-Length", "Content-Length: 5"), "Content-Length: 5"),
        (
            ("Connection: Transfer-Encoding", "Transfer-Encoding: chunked"),
            "Transfer-Encoding: chunked",
        ),
    ],
)
def test_hop_by_hop_fields_stay_here(lines, forward):
    assert parse(*lines).lines_to_forward == f"{forward}\r\n".encode()


@pytest.mark.parametrize(
    ("start", "lines", "keep_alive"),
    [
        ("HTTP/1.1 200 OK", ("Content-Length: 1", "Connection: close"), False),
        ("HTTP/1.1 200 OK", ("Content-Length: 1", "Connection: x"), True),
        ("HTTP/1.0 200 OK", ("Content-Length: 1", "Connection: x"), False),
        ("HTTP/1.0 200 OK", ("Content-Length: 1", "Connection: Keep-Alive"), True),
        ("HTTP/1.0 200 OK", ("Content-Length: 1", "Connection: keep-alive, close"), False),
        ("HTTP/1.0 200 OK", ("Transfer-Encoding: chunked", "Connection: keep-alive"), False),
        # Nor is a connection kept that ends within a second.
        ("HTTP/1.1 200 OK", ("Content-Length: 0", "Keep-Alive: timeout=0"), False),
        ("HTTP/1.1 200 OK", ("Content-Length: 0", "Keep-Alive: timeout=1"), False),
        ("HTTP/1.1 200 OK", ("Content-Length: 0", "Keep-Alive: timeout=60, max=0"), False),
    ],
)
def test_a_backend_says_whether_its_connection_can_be_used_again(start, lines, keep_alive):
    assert parse(*lines, start=start).keep_alive is keep_alive


class TestWebSocket:
    START = "HTTP/1.1 101 Switching Protocols"

    def test_a_switch_is_recognised(self):
        response = parse(
            "Upgrade: WebSocket",
            "Connection: Upgrade",
            "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
            start=self.START,
        )
        assert response.websocket
        assert (
            response.lines_to_forward == b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"
        )
        assert response.field(b"upgrade") == b"WebSocket"

    def test_another_switch_is_not(self):
        assert not parse("Upgrade: h2c", "Connection: Upgrade", start=self.START).websocket
        assert not parse("Upgrade: websocket", start=self.START).websocket
        assert not parse("Upgrade: websocket", "Connection: Upgrade").websocket


@pytest.mark.parametrize(
    ("stated", "idle_s"),
    [
        (("timeout=5",), 4),
        (("Timeout = 15 , max=100",), 14),
        (('timeout="5"; max=100',), 4),
        (("max=100", "timeout=5"), 4),
        (("300",), 299),
        (("max=1",), math.inf),
        (("timeout=soon",), math.inf),
        ((), math.inf),
    ],
)
def test_a_backend_may_say_how_long_it_keeps_an_idle_connection(stated, idle_s):
    response = parse(*(f"Keep-Alive: {value}" for value in stated), "Content-Length: 0")
    assert (response.keep_alive, response.idle_s) == (True, idle_s)
    assert b"eep-" not in response.lines_to_forward


@pytest.mark.parametrize(
    ("value", "logs_in"),
    [('Basic realm="a", NTLM', True), ("NEGOTIATE x", True), ('Digest realm="a"', False)],
)
def test_some_challenges_are_about_the_connection(value, logs_in):
    response = parse(f"WWW-Authenticate: {value}", "Content-Length: 0", start="HTTP/1.1 401 No")
    assert response.authenticates_connection == response.is_login_or_upgrade == logs_in
    assert response.lines_to_forward.startswith(f"WWW-Authenticate: {value}\r\n".encode())


NOW = 784_111_777.4


def read_as_client(raw: bytes, method: str = "GET") -> tuple[h11.Response, bytes]:
    client = h11.Connection(h11.CLIENT)
    client.send(h11.Request(method=method, target="/", headers=[("Host", "a")]))
    client.send(h11.EndOfMessage())
    client.receive_data(raw)
    response = client.next_event()
    assert isinstance(response, h11.Response)
    body = b""
    while isinstance(event := client.next_event(), h11.Data):
        body += bytes(event.data)
    assert isinstance(event, h11.EndOfMessage)
    assert client.trailing_data == (b"", False)
    return response, body


@pytest.mark.parametrize("status", [200, 400, 405, 408, 417, 431, 500, 501, 502, 503, 504, 505])
def test_a_local_response_is_short_plain_text(status):
    response, body = read_as_client(build_response(status, at=NOW, close=True))
    headers = dict(response.headers)
    assert response.status_code == status
    assert body.startswith(b"%d " % status)
    assert len(body) < 64
    assert headers[b"server"] == b"meshlb"
    assert headers[b"date"] == b"Sun, 06 Nov 1994 08:49:37 GMT"
    assert headers[b"content-type"].startswith(b"text/plain")
    assert headers[b"connection"] == b"close"
    assert (b"allow" in headers) == (status in (200, 405))


def test_a_local_response_can_carry_retry_after_and_keep_the_connection():
    headers = dict(
        read_as_client(build_response(503, at=NOW, close=False, retry_after_s=7))[0].headers
    )
    assert headers[b"retry-after"] == b"7"
    assert b"connection" not in headers


def test_a_local_response_to_head_has_a_length_but_no_body():
    response, body = read_as_client(
        build_response(502, at=NOW, close=False, head_only=True), method="HEAD"
    )
    assert body == b""
    assert dict(response.headers)[b"content-length"] == b"16"


def test_a_response_with_another_body_states_the_framing_of_that_one():
    response = parse("Server: x", "Content-Length: 9")
    shorter, chunked = (response.with_body(b"A: b\r\n", length) for length in (5, -1))
    assert (shorter.lines_to_forward, shorter.body) == (b"A: b\r\n" + LENGTH_5, BYTES_5)
    assert (chunked.lines_to_forward, chunked.body) == (b"A: b\r\n" + CODING, CHUNKED_BODY)
    assert response.with_body(b"", 0).body == Body(BodyKind.LENGTH, 0)


def test_a_body_that_ends_with_the_connection_can_be_sent_in_chunks():
    response = parse("Server: x").chunked_copy
    assert (response.lines_to_forward, response.body) == (b"Server: x\r\n" + CODING, CHUNKED_BODY)


def test_a_page_can_become_a_redirect_that_keeps_its_fields():
    redirect = parse("Content-Length: 5", start="HTTP/1.1 401 No").redirect_to(b"/login")
    assert (redirect.status, redirect.line) == (302, b"HTTP/1.1 302 Found\r\n")
    assert redirect.lines_to_forward == b"Location: /login\r\n" + LENGTH_5


def test_only_a_426_keeps_the_protocols_that_it_asks_for():
    lines = "Upgrade: TLS/1.2", "Content-Length: 0"
    required = parse(*lines, start="HTTP/1.1 426 Upgrade Required")
    assert b"Upgrade: TLS/1.2\r\nConnection: Upgrade\r\n" in required.lines_to_forward
    assert parse(start="HTTP/1.1 426 Upgrade Required").lines_to_forward == b""
    assert b"Upgrade" not in parse(*lines).lines_to_forward


def test_a_local_response_has_the_fields_that_its_status_needs():
    assert b"\r\nProxy-Authenticate: Basic realm=" in build_response(407, at=0, close=False)
    assert b"\r\nLocation: /new\r\n" in build_response(301, at=0, close=False, location=b"/new")


def test_a_response_flags_its_date_a_possible_login_and_a_tunnel():
    plain = parse("Content-Length: 0")
    assert (plain.has_date, plain.may_begin_login, plain.begins_tunnel) == (False,) * 3
    assert parse("Date: Fri, 25 Dec 2026 10:00:00 GMT").has_date
    assert parse("SET-COOKIE: a=b").may_begin_login
    assert parse(start="HTTP/1.1 302 Found").may_begin_login
    assert parse(start="HTTP/1.1 101 Switching Protocols").begins_tunnel


@pytest.mark.parametrize(
    ("status", "begins"), [(199, False), (200, True), (299, True), (300, False)]
)
def test_only_a_success_of_connect_begins_a_tunnel(status, begins):
    assert parse(start=f"HTTP/1.1 {status} X", method=b"CONNECT").begins_tunnel == begins


def test_a_length_may_have_any_number_of_leading_zeros():
    assert parse(f"Content-Length: {'0' * 5_000}5").body == BYTES_5


@pytest.mark.parametrize("earlier", [b"GET", b"HEAD", b"CONNECT"])
@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"CONNECT"])
def test_a_response_does_not_depend_on_the_method_that_got_the_same_head_before(earlier, method):
    came, parser = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", ResponseParser()
    parser.parse(came, method=earlier)
    assert parser.parse(came, method=method) == ResponseParser().parse(came, method=method)


def test_an_empty_replacement_body_has_a_length_and_no_chunks():
    response = parse().with_body(b"A: b\r\n", 0)
    assert response.lines_to_forward == b"A: b\r\nContent-Length: 0\r\n"
    assert response.body.length == 0


def test_added_fields_that_allow_caching_make_the_cookie_need_a_guard():
    response = parse()
    guard = b'Cache-Control: no-cache="Set-Cookie"\r\n'
    assert response.cache_control_for_cookie(b"Cache-Control: max-age=60\r\n") == guard
    assert response.cache_control_for_cookie() == b""


@pytest.mark.parametrize("name", ["WWW-Authenticate", "Proxy-Authenticate"])
def test_an_ntlm_challenge_of_a_server_or_a_proxy_is_part_of_a_login(name):
    response = parse(f"{name}: NTLM abcd")
    assert (response.authenticates_connection, response.is_login_or_upgrade) == (True, True)


def test_an_accepted_connect_is_noteworthy():
    response = parse(method=b"CONNECT")
    assert (response.begins_tunnel, response.is_login_or_upgrade) == (True, True)


def test_a_connection_that_may_be_idle_for_only_a_second_is_kept():
    response = parse("Content-Length: 0", "Keep-Alive: timeout=2")
    assert (response.keep_alive, response.idle_s) == (True, 1)


def test_a_304_announces_no_chunks():
    response = parse("Transfer-Encoding: chunked", start="HTTP/1.1 304 Not Modified")
    assert (response.body, response.lines_to_forward) == (NO_BODY, b"")


def test_a_local_page_does_not_list_the_methods_of_the_proxy():
    assert b"Allow:" not in build_response(200, at=0, close=False, page=(b"text/plain", b"ok"))


def test_a_local_204_ends_with_its_head():
    assert build_response(204, at=0, close=False).endswith(b"\r\n\r\n")
