"""The native reader of usual exchanges beside the parsers in Python; see `tests.fuzz.fast_path`."""

import hpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshlb.core.expressions import path_expression_of
from meshlb.core.load.rate_limits import Limits
from meshlb.core.protocols.http.path_patterns import pieces_of, wildcard_captures
from meshlb.core.protocols.http.paths import compared_path
from meshlb.native import is_compiled
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.proxy.route_parts.host_path import HostPath
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.route_matching import PathTable, RouteTable
from tests.fuzz import fast_http2
from tests.fuzz.fast_path import (
    CHUNKED_FORM,
    FORM,
    REQUEST,
    RESPONSE,
    SWITCH,
    WEBSOCKET,
    WORDS,
    check_request,
    check_response,
    check_switch,
)
from tests.native.building import hooks

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

BODIES = [
    b"Content-Length: 2\r\n\r\nhi",
    b"Content-Length: 0\r\n\r\n",
    b"transfer-encoding: chunked\r\n\r\nA\r\n0123456789\r\n0\r\n\r\n",
]

names = st.sampled_from(
    [
        *("Host", "TE", "Expect", "Cookie", "Upgrade", "Forwarded", "Keep-Alive", "Connection"),
        *("Max-Forwards", "Authorization", "Content-Length", "HTTP2-Settings", "Set-Cookie"),
        *("Transfer-Encoding", "Proxy-Connection", "X-Forwarded-For", "Sec-WebSocket-Key", "Date"),
        *("Cache-Control", "Expires", "WWW-Authenticate", "Accept", "Content_Length", "X-A"),
        *(
            "Sec-WebSocket-Version",
            "X-Real-IP",
            "X_Real.IP",
            "Client-IP",
            "X-Client-IP",
            "Client0IP",
        ),
    ]
)
values = st.sampled_from(
    [
        *("", " ", "a", "0", "2", "chunked", "close", "keep-alive", "100-continue", "\t x\t", "ä"),
        *(
            "JS=x",
            "JS=x;a=b",
            "LB=x",
            "LB=",
            "a=b; LB = y ;c",
            "LB",
            "LB+0=z; LB=x",
            "a;;b;",
            "[::1]",
            "a b",
        ),
        *("app.test:80", "app.test:999999", "timeout=9", "timeout=1, max=0", "NTLM x", "Basic x"),
        *("trailers", "h2c", "websocket", "upgrade", "13", "private", "max-age=1, No-Store"),
    ]
)
lines = st.lists(st.builds("{}:{}\r\n".format, names, values), max_size=3).map("".join)
cases = st.sampled_from([str, str.lower, str.upper])


@st.composite
def changed(draw: st.DrawFn, messages: list[bytes]) -> bytes:
    """A message with some lines more, and perhaps with some bytes replaced."""
    head, mark, body = draw(st.sampled_from(messages)).partition(b"\r\n\r\n")
    begun, *fields = head.split(b"\r\n")
    at = draw(st.integers(0, len(fields)))
    more = draw(cases)(draw(lines)).encode()
    kept = [field for field in fields if draw(st.integers(0, 9))]
    message = b"\r\n".join([begun, *kept[:at]]) + b"\r\n" + more
    message += b"\r\n".join(kept[at:]) + mark + body
    if draw(st.booleans()):
        return message
    place = draw(st.integers(0, len(message)))
    put = draw(st.sampled_from(WORDS).map(str.encode) | st.binary(max_size=3))
    return message[:place] + put + message[place + draw(st.integers(0, 3)) :]


@given(changed([REQUEST, FORM, CHUNKED_FORM, WEBSOCKET]))
def test_a_request_is_forwarded_as_python_would(head: bytes) -> None:
    check_request(head)


@given(changed([SWITCH]))
def test_a_101_is_forwarded_as_python_would(chunk: bytes) -> None:
    check_switch(chunk)


UNDATED = RESPONSE.replace(b"Date: ", b"X-Date: ")


@given(changed([begun + b for begun in (RESPONSE, UNDATED) for b in BODIES]), st.data())
def test_a_response_is_forwarded_as_python_would(chunk: bytes, data: st.DataObject) -> None:
    cut = data.draw(st.integers(0, min(len(chunk), 30)))
    check_response(chunk, cut, is_head=data.draw(st.booleans()))


def test_what_browsers_and_servers_say_is_usual() -> None:
    assert check_request(REQUEST)
    assert check_request(FORM)
    assert check_request(WEBSOCKET)
    assert check_switch(SWITCH)
    assert all(check_request(CHUNKED_FORM[:-cut]) for cut in (5, 7, 9, 12, 15))
    assert check_request(CHUNKED_FORM)
    assert check_request(FORM.replace(b"Cookie: ", b"Cookie: a=b; c=d\r\nCookie: e=f; "))
    assert check_request(FORM.replace(b"Cookie: ", b"Forwarded: for=192.0.2.7\r\nCookie: "))
    upgrade = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
    assert check_request(FORM.replace(b"Cookie: ", upgrade + b"Cookie: "))
    assert check_request(REQUEST.replace(b"a=b; ", b"").replace(b"; c=d", b""))
    assert check_request(REQUEST.replace(b"Host: ", b"host:").replace(b".test", b".test:8080"))
    assert all(check_response(RESPONSE + body) for body in BODIES)


texts = st.binary(max_size=40) | st.text("abc/;= 0129~{", max_size=2_500).map(str.encode)
fields = st.tuples((names | st.just(":path")).map(str.lower) | names, values | texts)
requests = st.tuples(
    st.lists(fields, max_size=6), st.booleans(), st.sampled_from([0, 0, 0, 90, 4_096])
)


@given(st.lists(requests, max_size=12))
def test_requests_of_http2_are_translated_as_python_would(requests) -> None:
    encoder, blocks = hpack.Encoder(), []
    for more, is_packed, table_bytes in requests:
        if table_bytes:
            encoder.header_table_size = table_bytes
        blocks.append(encoder.encode([*fast_http2.BROWSER, *more], huffman=is_packed))
    fast_http2.check_blocks(blocks)


@given(st.lists(requests, max_size=12), st.sampled_from(["200", "204", "103", "299", "2x0", "20"]))
def test_responses_of_http2_are_translated_as_python_would(responses, status) -> None:
    encoder, blocks = hpack.Encoder(), []
    for more, is_packed, table_bytes in responses:
        if table_bytes:
            encoder.header_table_size = table_bytes
        fields = [(":status", status), *fast_http2.SERVER[1:], *more]
        blocks.append(encoder.encode(fields, huffman=is_packed))
    fast_http2.check_blocks(blocks, fast_http2.check_response)


def test_a_server_may_add_the_same_fields_to_its_table_again_and_again() -> None:
    blocks = [hpack.Encoder().encode([*fast_http2.SERVER, ("x", str(n // 3))]) for n in range(99)]
    assert fast_http2.check_blocks(blocks, fast_http2.check_response) == len(blocks)


def test_what_browsers_send_by_http2_is_usual_also_when_the_table_overflows() -> None:
    encoder = hpack.Encoder()
    pages = [[*fast_http2.BROWSER, ("referer", "x" * 150 * page)] for page in range(1, 40)]
    assert fast_http2.check_blocks([encoder.encode(page) for page in pages]) == len(pages)


def test_every_byte_that_a_value_may_have_is_unpacked() -> None:
    value = bytes([*range(0x21, 0x7F), *range(0x80, 0x100)])
    blocks = [hpack.Encoder().encode([*fast_http2.BROWSER, (b"x", value[at:])]) for at in range(64)]
    assert [fast_http2.check_blocks([block]) for block in blocks] == [1] * len(blocks)


hosts = st.sampled_from([b"", b"a.test", b"b.test", b"*.test", b"**.test"])
segments = st.sampled_from(["", "a", "b", "ab", "A", "%61", ".", "..", ".a", "a;b"])
paths = st.lists(segments, max_size=4).map(lambda each: "/" + "/".join(each))
kinds = st.sampled_from(["", "is_exact", "is_string_prefix"])
patterns = st.lists(st.sampled_from(["*", "*", "/", "a", "B", "ab"]), min_size=1, max_size=6)
places = st.tuples(hosts, paths.map(str.encode) | st.just(b""), kinds) | st.tuples(
    hosts, patterns.map(lambda each: f"*{''.join(each)}".encode()), st.just("is_pattern")
)


@pytest.fixture(scope="module")
def native():
    return hooks()


@given(st.lists(places, min_size=1, max_size=8), hosts, paths, st.booleans())
@example([(b"", b"/a", ""), (b"", b"", "")], b"a.test", "/ab", False)
@example([(b"", b"/a", ""), (b"", b"", "")], b"a.test", "/ab", True)
@example([(b"", b"/a", "is_string_prefix"), (b"", b"", "")], b"a.test", "/ab", False)
@example([(b"", b"*b/*a", "is_pattern"), (b"", b"/a", "")], b"a.test", "/aB/ab/A", False)
def test_a_route_is_found_as_python_would(native, table, host, path, first_wins) -> None:
    routes = RouteTable(
        [Route(host_path=HostPath(host=h, path=p, **{k: True} if k else {})) for h, p, k in table],
        first_wins=first_wins,
    )
    plain = compared_path(path.encode())
    for paths in routes._path_tables_of(host.replace(b"*", b"c") or b"other"):
        assert native.find_route(paths, plain) is next(paths.matching(plain), None)


expressions = st.sampled_from(["^/a", "(?i)^/a(b)?/(.*)", "^/ab|b$", "a;b", r"^/\.a", "^/a/?$"])


@given(st.lists(expressions, min_size=1, max_size=3), paths, st.sampled_from(["", "%3Bb", "%0A"]))
def test_the_route_of_an_expression_is_found_as_python_would(native, texts, path, end) -> None:
    routes = [
        Route(host_path=HostPath(is_pattern=True, expression=path_expression_of(text)))
        for text in texts
    ]
    paths, plain = PathTable.of(routes, b""), compared_path((path + end).encode())
    assert native.find_route(paths, plain) is next(paths.matching(plain), None)


@given(st.lists(st.sampled_from([*"//.%;aB", "%2e", "%2F", "%7e", "%c3", "%4"])), st.integers(0, 3))
def test_a_path_is_read_as_python_would(native, parts, stripped) -> None:
    path = ("/" + "".join(parts)).encode()
    head = b"GET %b?q HTTP/1.1\r\nHost: a\r\n\r\n" % path
    ours = native.fill((Piece(Fact.PATH_BELOW, stripped),), head, b"", b"")
    rest = compared_path(path)[stripped:]
    assert ours in (None, rest if rest.startswith(b"/") else b"/" + rest)
    assert ours is not None or b"//" in path or {".", "%2e", "%", "%4"} & {*parts}


@given(patterns, paths, st.integers(0, 3))
def test_the_stars_of_a_pattern_match_as_in_python(native, pattern, path, star) -> None:
    pieces, head = pieces_of(f"*{''.join(pattern)}".encode()), f"GET {path} HTTP/1.1\r\n\r\n"
    ours = native.fill((Piece(Fact.STAR, (pieces, star)),), head.encode(), b"", b"")
    matched = wildcard_captures(pieces, compared_path(path.encode())) or []
    assert ours in (None, b"".join(matched[star : star + 1]))


steps = st.tuples(st.floats(0.0, 1.0), st.sampled_from([b"c", b"d"]), st.integers(0, 3))


@given(st.lists(steps, max_size=60), st.integers(1, 3))
def test_a_limit_lets_in_what_python_would(native, visits, processes) -> None:
    sides = [Limits(), Limits()]
    for side in sides:
        side.set_sharing(part=1.0, processes=processes)
    plain, usual = (side.of(b"a route ", requests_per_s=5.0, burst=4) for side in sides)
    now = 1.0
    for pause_s, client, heard in visits:
        now += pause_s
        expected = plain.admit(client, now)
        assert (native.admit(usual, client, now) or usual.admit(client, now)) == expected
        assert usual.wait_s(client, now) == pytest.approx(plain.wait_s(client, now))
        if heard:
            plain.add(client, heard, now)
            usual.add(client, heard, now)
        if pause_s > 0.5:
            assert sides[0].drain_reports() == sides[1].drain_reports()


def test_the_usual_client_is_let_in_without_python(native) -> None:
    limit = Limits().of(b"a route ", requests_per_s=5.0, burst=4)
    assert not native.admit(limit, b"c", 1.0)
    assert limit.admit(b"c", 1.0)
    assert [native.admit(limit, b"c", 1.0) for _ in range(5)] == [True] * 3 + [False] * 2
