"""What a client may say, what it may not, and what goes upstream for it."""

import pytest

from meshlb.bounded import MEMO_KEY_BYTES_MAX
from meshlb.core.protocols.http.fields import FIELDS_MAX, HEAD_BYTES_MAX
from meshlb.core.protocols.http.framing import LENGTH_DIGITS_MAX, BodyKind
from meshlb.core.protocols.http.request import (
    FORWARDS_DIGITS_MAX,
    LINE_START_BYTES,
    ForwardRequestParser,
    RequestHead,
    RequestParser,
    find_cookie,
    find_further_cookies,
    may_begin_request,
    split_lb_cookies,
    without_secure_prefix,
)
from meshlb.errors import DownstreamError

GET, OLD_GET = "GET / HTTP/1.1", "GET / HTTP/1.0"
POST, OLD_POST = "POST / HTTP/1.1", "POST / HTTP/1.0"
HANDSHAKE = (
    "Upgrade: websocket",
    "Connection: keep-alive, Upgrade",
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version: 13",
)


def head(*lines: str, start: str = GET, host: bool = True) -> bytes:
    every = (start, *(("Host: a",) if host else ()), *lines, "", "")
    return "\r\n".join(every).encode("latin-1")


def parse(*lines: str, start: str = GET, host: bool = True) -> RequestHead:
    return RequestParser(drop_cookies=[b"LB"]).parse(head(*lines, start=start, host=host))


def status_of(raw: bytes) -> int:
    with pytest.raises(DownstreamError) as caught:
        RequestParser().parse(raw)
    return caught.value.status


def test_a_plain_request_is_forwarded_as_it_came():
    request = parse("Accept: */*", "X-Odd:  two  words ")
    assert (request.method, request.target, request.minor) == (b"GET", b"/", 1)
    assert request.line == b"GET / HTTP/1.1\r\n"
    assert request.lines_to_forward == b"Host: a\r\nAccept: */*\r\nX-Odd:  two  words \r\n"
    assert request.host == b"a"
    assert request.body.kind is BodyKind.NONE
    assert request.keep_alive
    assert not request.websocket
    assert request.upgrade_lines == b""


@pytest.mark.parametrize("blanks", ["\t", " \t", "\t ", "\t\t"])
def test_a_tab_behind_a_value_is_not_part_of_the_value_and_does_not_go_on(blanks: str):
    assert parse(f"Content-Length: 5{blanks}", start=POST).body.length == 5
    chunked = parse(f"Transfer-Encoding: chunked{blanks}", start=POST)
    assert chunked.body.kind is BodyKind.CHUNKED
    request = parse(
        f"Host: a{blanks}",
        f"Connection: close{blanks}",
        f"Max-Forwards: 3{blanks}",
        f"X-Odd:\tone\ttwo{blanks}",
        f"Cookie: a=b{blanks}",
        host=False,
    )
    assert request.host == b"a"
    assert not request.keep_alive
    assert sorted(request.lines_to_forward.split(b"\r\n")[:-1]) == [
        b"Cookie: a=b",
        b"Host: a",
        b"Max-Forwards: 3",
        b"X-Odd: one\ttwo",
    ]


class TestMemory:
    def test_a_head_that_was_seen_before_reads_the_same(self):
        parser = RequestParser(drop_cookies=[b"LB"])
        lines = "Cookie: LB=x; a=b", "Content-Length: 3"
        first = parser.parse(head(*lines, start="POST /1 HTTP/1.1"))
        again = parser.parse(head(*lines, start="PUT /2 HTTP/1.1"))
        assert (again.method, again.target, again.line) == (b"PUT", b"/2", b"PUT /2 HTTP/1.1\r\n")
        assert (again.lines_to_forward, again.body) == (first.lines_to_forward, first.body)
        assert again.lb_cookies == first.lb_cookies

    def test_clients_that_differ_in_their_cookies_alone_keep_their_own(self):
        parser = RequestParser(drop_cookies=[b"LB"])
        for client in ("1", "2", "1"):
            request = parser.parse(head(f"Cookie: a={client}; LB=x{client}", "Connection: close"))
            assert request.lb_cookies == [b"x" + client.encode()]
            assert request.cookies == (b"a=" + client.encode(),)
            assert request.lines_to_forward == b"Host: a\r\nCookie: a=%b\r\n" % client.encode()
            assert not request.keep_alive

    def test_one_connection_cannot_change_what_another_one_sees(self):
        parser = RequestParser()
        assert parser.parse(head("Content-Length: 3", start=OLD_POST, host=False)).minor == 0
        with pytest.raises(DownstreamError):
            parser.parse(head("Content-Length: 3", start=POST, host=False))

    def test_only_an_identical_head_hits_the_cache(self):
        parser = RequestParser()
        whole = head("X: 1")
        assert parser.cached_head(whole) is None
        request = parser.parse(whole)
        assert parser.cached_head(whole) is request
        for other in (whole[:-1], whole + whole, whole + b"x" * MEMO_KEY_BYTES_MAX):
            assert parser.cached_head(other) is None


@pytest.mark.parametrize(
    ("start", "lines", "forward"),
    [
        (GET, ("Empty:", "Name: \xe4\xff"), "Empty:\r\nName: \xe4\xff\r\n"),
        # Hop by hop.
        (GET, ("Keep-Alive: timeout=5", "Proxy-Connection: keep-alive", "A: 1"), "A: 1\r\n"),
        (GET, ("Proxy-Authorization: Basic x", "Proxy: http://evil", "A: 1"), "A: 1\r\n"),
        (GET, ("Upgrade: h2c", "HTTP2-Settings: AAA", "TE: gzip", "A: 1"), "A: 1\r\n"),
        (GET, ("X-Hop: 1", "Connection: close, x-HOP", "X-End: 2"), "X-End: 2\r\n"),
        (
            GET,
            ("TE: trailers, deflate;q=0.5", "Connection: TE"),
            "TE: trailers\r\nConnection: TE\r\n",
        ),
        # The body's end.
        (POST, ("Content-Length: 0042",), "Content-Length: 42\r\n"),
        (POST, ("Content-Length: 0",), "Content-Length: 0\r\n"),
        (POST, ("Transfer-Encoding: Chunked ",), "Transfer-Encoding: chunked\r\n"),
        # HTTP/1.0 knows no `100 Continue`.
        (
            POST,
            ("Content-Length: 1", "Expect: 100-Continue"),
            "Content-Length: 1\r\nExpect: 100-continue\r\n",
        ),
        (OLD_POST, ("Content-Length: 1", "Expect: 100-continue"), "Content-Length: 1\r\n"),
        # Only OPTIONS counts down.
        ("OPTIONS * HTTP/1.1", ("Max-Forwards: 2",), "Max-Forwards: 1\r\n"),
        ("OPTIONS * HTTP/1.1", ("Max-Forwards: 0",), "Max-Forwards: 0\r\n"),
        (GET, ("Max-Forwards: 0",), "Max-Forwards: 0\r\n"),
    ],
)
def test_hop_by_hop_fields_are_not_forwarded(start, lines, forward):
    request = parse(*lines, start=start)
    assert request.lines_to_forward == b"Host: a\r\n" + forward.encode("latin-1")
    assert request.keep_alive == (start[-1] == "1" and "close" not in "".join(lines))
    assert request.expect_continue == ("Expect" in forward)
    assert request.is_final_recipient == (start[:7] == "OPTIONS" and "0" in forward)


def test_forwarding_headers_are_extracted_from_the_head():
    request = parse(
        "X-Forwarded-For: 1.1.1.1",
        "x-forwarded-for: 2.2.2.2",
        "X_Forwarded_For: 3.3.3.3",
        "X-Forwarded-Port: 80",
        "Forwarded: for=4.4.4.4",
    )
    assert request.lines_to_forward == b"Host: a\r\n"
    assert dict(request.forwarding_headers) == {
        b"x-forwarded-for": b"1.1.1.1, 2.2.2.2",
        b"x-forwarded-port": b"80",
        b"forwarded": b"for=4.4.4.4",
    }


@pytest.mark.parametrize(
    ("line", "kind", "length"),
    [
        ("Content-Length: 0042", BodyKind.LENGTH, 42),
        ("Content-Length: " + "9" * LENGTH_DIGITS_MAX, BodyKind.LENGTH, 10**LENGTH_DIGITS_MAX - 1),
        ("Content-Length: 0", BodyKind.NONE, 0),
        ("Transfer-Encoding: cHUNKED", BodyKind.CHUNKED, -1),
        ("Transfer-Encoding: chunked \t ", BodyKind.CHUNKED, -1),
        ("Content-Length: 1\t", BodyKind.LENGTH, 1),
    ],
)
def test_a_request_says_how_its_body_ends(line, kind, length):
    body = parse(line, start=POST).body
    assert (body.kind, body.length) == (kind, length)
    assert length < 2**63


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        (("Content-Length: 3", "Transfer-Encoding: chunked"), 400),
        (("Content-Length: 3", "Transfer-Encoding: gzip"), 400),
        (("Content-Length: 3", "Content-Length: 3"), 400),
        (("Content-Length: 3", "content-length: 4"), 400),
        (("Content-Length: 3, 3",), 400),
        (("Content-Length: +3",), 400),
        (("Content-Length: -1",), 400),
        (("Content-Length: 0x3",), 400),
        (("Content-Length: 1_0",), 400),
        (("Content-Length: 1.0",), 400),
        (("Content-Length: 1e3",), 400),
        (("Content-Length: 3 3",), 400),
        (("Content-Length:",), 400),
        (("Content_Length: 3",), 400),
        (("content.length: 3",), 400),
        (("TRANSFER_encoding: chunked",), 400),
        (("Content-Length: " + "9" * (LENGTH_DIGITS_MAX + 1),), 400),
        (("Content-Length: \xb2",), 400),
        (("Transfer-Encoding: chunked", "Transfer-Encoding: chunked"), 400),
        (("Transfer-Encoding: chunked", "Transfer-Encoding: identity"), 400),
        (("Transfer-Encoding: chunked, chunked",), 400),
        (("Transfer-Encoding: chunked, gzip",), 400),
        (("Transfer-Encoding: , chunked",), 400),
        (("Transfer-Encoding: gzip,,chunked",), 400),
        (("Transfer-Encoding: gzip, chunked,",), 400),
        (("Transfer-Encoding: gzip,\tchunked",), 400),
        (("Transfer-Encoding: gzip",), 400),
        (("Transfer-Encoding: identity",), 400),
        (("Transfer-Encoding: xchunked",), 400),
        (("Transfer-Encoding: chunked;q=1",), 400),
        (('Transfer-Encoding: "chunked"',), 400),
        (("Transfer-Encoding:",), 400),
        (("Transfer-Encoding: \x0bchunked",), 400),
        (("Transfer-Encoding: gzip, chunked",), 501),
        (("Transfer-Encoding: x-new\t, CHUNKED",), 501),
        (("Transfer-Encoding: a;p=1, b, chunked",), 501),
    ],
)
def test_an_end_that_can_be_read_in_two_ways_is_refused(lines, status):
    assert status_of(head(*lines, start=POST)) == status


@pytest.mark.parametrize(
    "line",
    [
        "Name : value",
        "X-Forwarded-For : value",
        " Name: value",
        "\tName: value",
        "Name: one\r\n two",
        "Name",
        ": value",
        "Na me: value",
        "Na(me: value",
        "N\xe4me: value",
        "Name: a\x00b",
        "Name: a\x01b",
        "Name: a\x7fb",
        "Name: a\rb",
        "Name: a\nb",
        "Name: a\n",
        "\r\nName: b",
        # Connection cannot nominate what a request needs.
        *("Connection: Host", "Connection: content-length", "Connection: Transfer-Encoding"),
        *("Connection: Cookie", "Connection: Authorization"),
        *("Max-Forwards: x", "Max-Forwards: -1", f"Max-Forwards: {'9' * 10}"),
        "Max-Forwards: 1\r\nMax-Forwards: 2",
        "Host: a",  # The second one.
    ],
)
def test_a_malformed_field_is_refused(line):
    assert status_of(head(line)) == 400


def test_expectations_other_than_continue_fail():
    assert status_of(head("Expect: tea")) == 417


def test_expect_continue_is_ignored_without_a_body():
    assert not parse("Expect: 100-continue").expect_continue


def test_http_1_0_has_no_chunks():
    assert status_of(head("Transfer-Encoding: chunked", start=OLD_POST)) == 400


def test_fields_and_their_bytes_are_limited():
    raw = head(*["A: 1"] * (FIELDS_MAX - 1))
    assert RequestParser(head_bytes_max=len(raw)).parse(raw).host == b"a"
    for limit, too_large in ((len(raw) - 1, raw), (9_999, head(*["A: 1"] * FIELDS_MAX))):
        with pytest.raises(DownstreamError, match=r"more than 100 fields|longer than") as caught:
            RequestParser(head_bytes_max=limit).parse(too_large)
        assert caught.value.status == 431


@pytest.mark.parametrize(
    "host",
    [
        *("a", "a.b:80", "a:65535", "[::1]", "[::1]:80", "[::ffff:1.2.3.4]:1", "1.2.3.4"),
        *("x_y", "%c3%a4", "a:", "a_b-c.~!"),
    ],
)
def test_a_host_is_a_name_or_an_address(host):
    assert parse(f"Host: {host}", host=False).host == host.encode()


@pytest.mark.parametrize(
    "host",
    [
        *("", ":80", "a b", "a/b", "a@b", "a,b", "a:b", "a:1:2", "a:123456", "a[b]", "a\\b", "a#"),
        *("::1", "[::1", "[]", "%zz", "\xe4"),
    ],
)
def test_a_malformed_host_is_refused(host):
    assert status_of(head(f"Host: {host}", host=False)) == 400


def test_http_1_1_needs_a_host():
    assert status_of(head(host=False)) == 400


@pytest.mark.parametrize(
    ("start", "line", "host"),
    [
        ('GET /?q={"a":"<b>"} HTTP/1.1', b'GET /?q={"a":"<b>"} HTTP/1.1', b"a"),
        ("GET //a;b=c?d HTTP/1.1", b"GET //a;b=c?d HTTP/1.1", b"a"),
        ("GET /%zz?{|}^`\\[] HTTP/1.1", b"GET /%zz?{|}^`\\[] HTTP/1.1", b"a"),
        ("GET /gr\xc3\xbc?q=\xfc HTTP/1.1", b"GET /gr%C3%BC?q=%FC HTTP/1.1", b"a"),
        ("GET http://a/gr\xc3\xbc?q=\xfc HTTP/1.1", b"GET /gr%C3%BC?q=%FC HTTP/1.1", b"a"),
        ("GET http://b HTTP/1.1", b"GET / HTTP/1.1", b"b"),
        ("GET HTTPS://b:80/c?d HTTP/1.1", b"GET /c?d HTTP/1.1", b"b:80"),
        ("GET http://[::1]?d HTTP/1.0", b"GET /?d HTTP/1.1", b"[::1]"),
        ("OPTIONS * HTTP/1.1", b"OPTIONS * HTTP/1.1", b"a"),
        ("OPTIONS http://b HTTP/1.1", b"OPTIONS * HTTP/1.1", b"b"),
        ("OPTIONS http://b/ HTTP/1.1", b"OPTIONS / HTTP/1.1", b"b"),
        ("\r\n\r\nGET /a HTTP/1.1", b"GET /a HTTP/1.1", b"a"),
    ],
)
def test_a_target_goes_upstream_in_origin_form_and_overrules_host(start, line, host):
    request = parse("A: 1", start=start)
    assert (request.line, request.host) == (line + b"\r\n", host)
    assert request.lines_to_forward == b"Host: %b\r\nA: 1\r\n" % host


@pytest.mark.parametrize(
    ("start", "status"),
    [
        ("", 400),
        ("GET /", 400),
        ("GET  / HTTP/1.1", 400),
        ("GET / HTTP/1.1 ", 400),
        (" GET / HTTP/1.1", 400),
        ("GET\t/ HTTP/1.1", 400),
        ("GET / http/1.1", 400),
        ("GET / HTTP/11", 400),
        ("GET / HTTP/1.1\n", 400),
        ("\nGET / HTTP/1.1", 400),
        ("G(T / HTTP/1.1", 400),
        ("GET /a b HTTP/1.1", 400),
        ("GET /\x01 HTTP/1.1", 400),
        ("GET /# HTTP/1.1", 400),
        ("GET a HTTP/1.1", 400),
        ("GET * HTTP/1.1", 400),
        ("GET ftp://a/ HTTP/1.1", 400),
        ("GET http:///a HTTP/1.1", 400),
        ("GET http://user@a/ HTTP/1.1", 400),
        ("GET http://a/# HTTP/1.1", 400),
        ("GET / HTTP/1.2", 505),
        ("GET / HTTP/2.0", 505),
        ("PRI * HTTP/2.0", 505),
        ("CONNECT a:443 HTTP/1.1", 405),
        ("CONNECT /x HTTP/1.1", 405),
        ("CONNECT /x HTTP/1.0", 405),
        ("CONNECT http://a/x HTTP/1.1", 405),
    ],
)
def test_a_malformed_request_line_is_refused(start, status):
    assert status_of(head(start=start)) == status


class TestHttp10:
    def test_goes_upstream_as_http_1_1(self):
        request = parse(start="GET /x HTTP/1.0")
        assert (request.minor, request.line) == (0, b"GET /x HTTP/1.1\r\n")
        assert not request.keep_alive

    def test_keeps_alive_on_request(self):
        assert parse("Connection: Keep-Alive", start=OLD_GET).keep_alive
        assert not parse("Connection: keep-alive, close", start=OLD_GET).keep_alive

    def test_gets_the_default_host_if_it_sent_none(self):
        request = RequestParser(default_host=b"lb").parse(head("A: 1", start=OLD_GET, host=False))
        assert request.lines_to_forward == b"Host: lb\r\nA: 1\r\n"
        assert request.host == b""

    def test_upgrades_to_nothing(self):
        request = parse(*HANDSHAKE, start=OLD_GET)
        assert not request.upgrade
        assert "HTTP/1.0" in request.upgrade_fault


class TestUpgrade:
    def test_a_valid_handshake_is_a_websocket(self):
        request = parse(*HANDSHAKE)
        assert request.websocket
        assert request.upgrade_lines == b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
        assert b"Upgrade" not in request.lines_to_forward
        assert b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n" in request.lines_to_forward

    def test_the_key_is_for_the_backend_to_judge(self):
        short = [line.replace("dGhlIHNhbXBsZSBub25jZQ==", "short") for line in HANDSHAKE]
        assert parse(*short).websocket
        assert parse(*HANDSHAKE[:2], HANDSHAKE[3]).websocket

    @pytest.mark.parametrize("missing", [0, 1])
    def test_both_fields_are_needed(self, missing):
        request = parse(*(line for n, line in enumerate(HANDSHAKE) if n != missing))
        assert not request.websocket
        assert request.upgrade_lines == b""
        assert request.is_login_or_dropped_upgrade == bool(missing)

    def test_an_upgrade_to_another_protocol_may_have_a_body_and_expect_continue(self):
        lines = ("Connection: Upgrade", "Upgrade: tcp", "Content-Length: 2", "Expect: 100-continue")
        request = parse(*lines, start=POST)
        assert (request.upgrade, request.websocket) == (b"tcp", False)
        assert request.expect_continue


@pytest.mark.parametrize(
    ("value", "logs_in"),
    [("NTLM x", True), ("negotiate x", True), ("Basic x", False), ("Bearer ntlm", False)],
)
def test_some_schemes_log_in_the_connection(value, logs_in):
    request = parse(f"authorization: {value}", "A: 1")
    assert request.authenticates_connection == request.is_login_or_dropped_upgrade == logs_in
    assert request.lines_to_forward == f"Host: a\r\nauthorization: {value}\r\nA: 1\r\n".encode()


class TestCookies:
    def test_the_load_balancer_cookie_is_not_forwarded(self):
        request = parse("Cookie: a=1; LB=x=y; b=2", "Cookie: LB=z", "Cookie: c=3;d")
        assert request.lb_cookies == [b"x=y", b"z"]
        assert request.cookies == (b"a=1; b=2", b"c=3;d")
        assert request.lines_to_forward == b"Host: a\r\nCookie: a=1; b=2\r\nCookie: c=3;d\r\n"

    def test_without_a_load_balancer_cookie_all_pass(self):
        request = RequestParser().parse(head("Cookie: LB=x"))
        assert (request.lb_cookies, request.cookies) == ([], (b"LB=x",))

    @pytest.mark.parametrize(
        ("values", "found"),
        [
            ([b"a=1"], b"1"),
            ([b"b=2; a=1"], b"1"),
            ([b"b=2", b"c;a = 1 "], b"1"),
            ([b"a=1; a=2", b"a=3"], b"1"),
            ([b'a="x=y"'], b'"x=y"'),
            ([b"a="], None),
            ([b"a=; a=2"], b"2"),
            ([b"a"], None),
            ([b"A=1; ab=2; ba=3; b=a"], None),
            ([], None),
        ],
    )
    def test_the_first_of_a_name_is_found(self, values, found):
        assert find_cookie(values, b"a") == found

    @pytest.mark.parametrize(
        ("values", "taken", "left"),
        [
            ([b"a=1"], [b"1"], []),
            ([b"b=2;a=1;c=3"], [b"1"], [b"b=2; c=3"]),
            ([b"a=1; b=2; a=3", b"a=4"], [b"1", b"3", b"4"], [b"b=2"]),
            ([b"b=2;  c", b"a=1"], [b"1"], [b"b=2;  c"]),
            ([b"xa=1;ax=2;A=3;y=a"], [], [b"xa=1; ax=2; A=3; y=a"]),
            ([b"a+x=1;a=2;xa+=3;a+x+http = 4"], [b"2", b"1", b"4"], [b"xa+=3"]),
            ([], [], []),
        ],
    )
    def test_all_of_a_name_are_taken_out(self, values, taken, left):
        assert split_lb_cookies(values, b"a") == (taken, left)

    @pytest.mark.parametrize("prefix", [b"__Host-", b"__secure-", b"__Http-", b"__Host-Http-"])
    def test_a_prefixed_cookie_is_also_found_under_its_plain_http_name(self, prefix):
        assert without_secure_prefix(prefix + b"a") == b"a"
        values = [b"%ba=1; a=2; a+x+http=3; %ba+x=4" % (prefix, prefix)]
        assert split_lb_cookies(values, prefix + b"a") == ([b"1", b"3", b"4"], [b"a=2"])


def test_a_field_is_found_whatever_its_case_and_joined_where_it_is_repeated():
    request = parse("X-User:  7 ", "Connection: close", "B: 2", "x-user: 8")
    assert request.field(b"x-user") == b"7, 8"
    assert request.field(b"connection") == b"close"
    assert request.field(b"host") == b"a"
    for _ in range(2):  # The second time from memory.
        assert request.field(b"x-other") is None


def test_only_a_request_without_effects_and_without_a_body_can_be_sent_again():
    requests = parse(), parse("Content-Length: 1"), parse(start="POST / HTTP/1.1")
    assert [request.is_repeatable for request in requests] == [True, False, False]


def test_a_request_knows_its_version():
    assert [parse(start=f"GET / HTTP/1.{minor}").minor for minor in (0, 1)] == [0, 1]


@pytest.mark.parametrize("value", ["a=\x00", "a=1\rb=2", "a=\x7f"])
def test_a_cookie_with_a_control_character_is_refused(value) -> None:
    assert status_of(head(f"Cookie: {value}")) == 400


def test_trace_is_refused_since_it_would_show_the_added_fields() -> None:
    assert status_of(head(start="TRACE / HTTP/1.1")) == 405


def test_a_limited_number_of_field_look_ups_is_remembered() -> None:
    request = parse()
    for number in range(FIELDS_MAX + 1):
        assert request.field(b"x-%d" % number) is None
    assert len(request._fields.looked_up) == FIELDS_MAX


def test_a_parser_limits_heads_also_if_no_limit_is_given() -> None:
    with pytest.raises(DownstreamError, match="head is longer than"):
        RequestParser().parse(
            b"GET / HTTP/1.1\r\nHost: a\r\nX: %b\r\n\r\n" % (b"a" * HEAD_BYTES_MAX)
        )


@pytest.mark.parametrize(
    "raw",
    [
        head("Connection: close", "A: b"),
        head("Cookie: LB=1; a=2"),
        head(start=OLD_GET, host=False),
        head(start="GET http://other/x?y HTTP/1.1"),
        head(start="OPTIONS http://other HTTP/1.1"),
        head(start="OPTIONS * HTTP/1.1"),
    ],
)
def test_the_head_that_a_client_sent_can_be_restored(raw):
    assert RequestParser(drop_cookies=[b"LB"]).parse(raw).as_sent() == raw


def test_the_head_of_a_connect_can_be_restored():
    raw = head(start="CONNECT a:1 HTTP/1.0", host=False)
    assert ForwardRequestParser().parse(raw).as_sent() == raw


def test_a_head_that_represents_http2_is_marked_and_restored_as_http11():
    request = RequestParser(minor=2).parse(head())
    assert (request.minor, request.as_sent()) == (2, head())


@pytest.mark.parametrize("lines", [["Cookie: A=1; B=2; C=3"], ["Cookie: A=1", "Cookie: B=2; C=3"]])
def test_the_host_of_the_target_or_else_of_the_field_decides_which_cookies_are_dropped(lines):
    names = {b"a": [b"A"], b"b": [b"B"], b"": [b"C"]}
    parser = RequestParser(drop_cookies_for_host=lambda host: names[host])
    assert parser.parse(head(*lines)).lb_cookies == [b"1"]
    assert parser.parse(head(*lines, start="GET http://b/ HTTP/1.1")).lb_cookies == [b"2"]
    assert parser.parse(head(*lines, start=OLD_GET, host=False)).lb_cookies == [b"3"]


def test_further_cookies_are_all_of_that_name_but_the_first():
    assert find_further_cookies([b"a=1; b=2; a= 3", b"aa=4; a=5"], b"a") == [b"3", b"5"]


def test_max_forwards_has_a_limited_number_of_digits():
    longest = "Max-Forwards: " + "9" * FORWARDS_DIGITS_MAX
    assert longest.encode() in parse(longest).lines_to_forward
    assert status_of(head(longest + "9")) == 400


def test_a_forwarding_field_with_an_underscore_yields_to_its_usual_spelling():
    odd = "X-Forwarded-Tenant_Id: 1"
    assert parse(odd).forwarding_headers == ((b"x-forwarded-tenant_id", b"1"),)
    both = parse(odd, "X-Forwarded-Tenant-Id: 2")
    assert both.forwarding_headers == ((b"x-forwarded-tenant-id", b"2"),)


def test_a_blank_body_may_hide_a_request_only_if_its_end_is_out_of_sight():
    blanks = b" " * LINE_START_BYTES
    assert not may_begin_request(blanks, is_complete=True)
    assert may_begin_request(blanks, is_complete=False)
    assert may_begin_request(blanks + b" ", is_complete=True)


def test_a_connect_may_be_exactly_as_long_as_the_limit():
    raw = head(start="CONNECT a:1 HTTP/1.1")
    assert ForwardRequestParser(head_bytes_max=len(raw)).parse(raw).host == b"a:1"
    with pytest.raises(DownstreamError) as caught:
        ForwardRequestParser(head_bytes_max=len(raw) - 1).parse(raw)
    assert caught.value.status == 431


@pytest.mark.parametrize("version", ["1.2", "2.0"])
def test_a_connect_of_an_unknown_version_gets_505(version):
    with pytest.raises(DownstreamError) as caught:
        ForwardRequestParser().parse(head(start=f"CONNECT a:1 HTTP/{version}"))
    assert caught.value.status == 505


def test_an_empty_expect_field_asks_for_nothing() -> None:
    assert not parse("Content-Length: 1", "Expect:").expect_continue
