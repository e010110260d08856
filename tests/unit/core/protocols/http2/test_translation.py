"""HTTP/2 messages as HTTP/1.1 ones, and back."""

import pytest

from meshlb.core.protocols.http.framing import LENGTH_DIGITS_MAX, NO_BODY
from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.protocols.http2.hpack import Field
from meshlb.core.protocols.http2.translation import (
    UNKNOWN_LENGTH,
    MalformedMessageError,
    field_list,
    request_fields,
    request_head,
    response_lines,
    trailer_lines,
)
from meshlb.errors import DownstreamError

GET = {b":method": b"GET", b":scheme": b"https", b":path": b"/a?b", b":authority": b"shop:8443"}


def head(*fields: tuple[bytes, bytes], has_body: bool = False, **pseudo: bytes | None) -> bytes:
    every = GET | {b":" + name.encode(): value for name, value in pseudo.items()}
    first = [(name, value) for name, value in every.items() if value is not None]
    return request_head([*first, *fields], has_body=has_body, websocket_key=b"KEY")


def test_a_request_says_the_same_in_http1():
    fields = (b"accept", b"*/*"), (b"cookie", b"a=1"), (b"te", b"trailers"), (b"cookie", b"b=2")
    assert head(*fields) == (
        b"GET /a?b HTTP/1.1\r\nHost: shop:8443\r\naccept: */*\r\nCookie: a=1; b=2\r\n\r\n"
    )


def test_te_may_name_trailers_in_any_case():
    assert head((b"te", b"Trailers")) == head((b"te", b"trailers"))


@pytest.mark.parametrize(
    ("fields", "kind"), [([], b"Transfer-Encoding: chunked"), ([(b"content-length", b"5")], None)]
)
def test_a_body_without_a_length_comes_in_chunks(fields, kind):
    found = head(*fields, has_body=True, method=b"POST")
    assert (b"Transfer-Encoding: chunked" in found) == (kind is not None)
    assert RequestParser().parse(found).body.length == (-1 if kind else 5)


def test_a_websocket_is_an_upgrade_and_promises_no_body():
    fields = (b"sec-websocket-version", b"13"), (b"content-length", b"5"), (b"x-own", b"1")
    request = RequestParser().parse(head(*fields, method=b"CONNECT", protocol=b"websocket"))
    assert (request.method, request.websocket, request.body) == (b"GET", True, NO_BODY)
    assert request.field(b"sec-websocket-key") == b"KEY"
    assert request.field(b"x-own") == b"1"


def test_a_websocket_with_a_key_of_its_own_gets_no_second_key():
    found = head((b"sec-websocket-key", b"OWN"), method=b"CONNECT", protocol=b"websocket")
    assert RequestParser().parse(found).field(b"sec-websocket-key") == b"OWN"


@pytest.mark.parametrize(
    ("scheme", "authority", "host"),
    [
        (b"https", b"shop:8443", b"SHOP:8443"),
        (b"https", b"shop", b"shop:443"),
        (b"https", b"shop:443", b"Shop"),
        (b"http", b"shop", b"shop:80"),
        (b"http", None, b"shop"),
    ],
)
def test_host_may_replace_or_repeat_the_authority(scheme, authority, host):
    found = head((b"host", host), scheme=scheme, authority=authority)
    assert b"\r\nHost: %b\r\n" % (authority or host) in found
    assert found.count(b"ost: ") == 1


@pytest.mark.parametrize(
    "fields",
    [
        [(b"connection", b"close")],
        [(b"transfer-encoding", b"chunked")],
        [(b"upgrade", b"h2c")],
        [(b"te", b"gzip")],
        [(b"Accept", b"x")],
        [(b"a b", b"x")],
        [(b"", b"x")],
        [(b"a", b"x\r\nb: y")],
        [(b"a", b"x\0")],
        [(b"a:", b"x")],
        [(b"a", b"1"), (b":path", b"/")],
        [(b":path", b"/again")],
        [(b":status", b"200")],
        [(b"host", b"another")],
        [(b"host", b"shop:443")],
        [(b"host", b"another"), (b"host", b"shop:8443")],
    ],
)
def test_fields_that_are_unsafe_in_http1_are_refused(fields):
    with pytest.raises(MalformedMessageError):
        head(*fields)


@pytest.mark.parametrize(
    "pseudo",
    [
        {"method": None},
        {"scheme": None},
        {"path": None},
        {"path": b""},
        {"path": b"/a b"},
        {"path": b"http://inner.example/x"},
        {"path": b"x"},
        {"path": b"//\x7f"},
        {"path": b"?x"},
        {"path": b"/\r\nX: y"},
        {"method": b"GET /"},
        {"protocol": b"websocket"},
    ],
)
def test_a_request_without_its_parts_is_refused(pseudo):
    with pytest.raises(MalformedMessageError):
        head(**pseudo)


def test_connect_is_for_websockets_alone():
    with pytest.raises(DownstreamError, match="WebSocket") as refused:
        head(method=b"CONNECT")
    assert refused.value.status == 501


def test_fields_of_the_connection_go_no_further():
    lines = b"Server: x\r\nTransfer-Encoding: chunked\r\nSet-Cookie: a=b: c \r\n"
    assert field_list(lines) == [(b"server", b"x"), (b"set-cookie", b"a=b: c")]


def test_trailers_become_http1_lines_and_invalid_names_are_refused():
    assert trailer_lines([(b"a", b"1"), (b"b", b"")]) == b"a: 1\r\nb: \r\n"
    for name in (b":status", b"A", b"connection"):
        with pytest.raises(MalformedMessageError):
            trailer_lines([(name, b"x")])


def test_a_head_becomes_a_header_list() -> None:
    head = (
        b"POST /a?b HTTP/1.1\r\nHost: shop\r\nX-A: b:c\r\nTE: trailers\r\nConnection: TE\r\n"
        b"Transfer-Encoding: chunked\r\nUpgrade: websocket\r\n\r\n"
    )
    assert request_fields(head, scheme=b"https") == (
        [
            (b":method", b"POST"),
            (b":scheme", b"https"),
            (b":path", b"/a?b"),
            (b":authority", b"shop"),
            (b"x-a", b"b:c"),
            (b"te", b"trailers"),
        ],
        UNKNOWN_LENGTH,
    )


@pytest.mark.parametrize(("line", "length"), [(b"", 0), (b"Content-Length: 7\r\n", 7)])
def test_the_length_of_a_request_is_known(line: bytes, length: int) -> None:
    fields, said = request_fields(b"PUT / HTTP/1.1\r\nHost: a\r\n%b\r\n" % line, scheme=b"http")
    assert said == length
    assert ((b"content-length", b"7") in fields) is bool(length)


def test_a_header_list_becomes_a_head_without_its_end() -> None:
    fields = [(b":status", b"404"), (b"content-length", b"3"), (b"x-a", b"b")]
    lines = b"HTTP/1.1 404 Not Found\r\ncontent-length: 3\r\nx-a: b\r\n"
    assert response_lines(fields) == (404, lines, 3)
    assert response_lines([(b":status", b"100")]) == (
        100,
        b"HTTP/1.1 100 Continue\r\n",
        UNKNOWN_LENGTH,
    )
    assert response_lines([(b":status", b"799")]) == (799, b"HTTP/1.1 799 \r\n", UNKNOWN_LENGTH)


@pytest.mark.parametrize(
    "fields",
    [
        [],
        [(b"x-a", b"b")],
        [(b"x-a", b"200")],
        [(b":status", b"2xx")],
        [(b":status", b"099")],
        [(b":status", b"2000")],
        [(b":status", b"0xx")],
        [(b":status", b"101")],
        [(b":status", b"200"), (b":status", b"200")],
        [(b":status", b"200"), (b"x-a", b"b\r\nx-c: d")],
        [(b":status", b"200"), (b"X-A", b"b")],
        [(b":status", b"200"), (b"transfer-encoding", b"chunked")],
        [(b":status", b"200"), (b"content-length", b"-1")],
    ],
)
def test_a_response_that_http2_does_not_allow_is_malformed(fields: list[Field]) -> None:
    with pytest.raises(MalformedMessageError):
        response_lines(fields)


def test_a_response_whose_length_has_too_many_digits_is_malformed() -> None:
    longest = b"9" * LENGTH_DIGITS_MAX
    assert response_lines([(b":status", b"200"), (b"content-length", longest)])[2] == int(longest)
    with pytest.raises(MalformedMessageError, match="Content-Length"):
        response_lines([(b":status", b"200"), (b"content-length", b"1" * (LENGTH_DIGITS_MAX + 1))])


@pytest.mark.parametrize("name", [b"accept", b"cookie"])
def test_a_pseudo_header_field_after_a_regular_field_is_refused(name):
    with pytest.raises(MalformedMessageError, match="wrong place"):
        head((name, b"a=1"), (b":path", b"/"), path=None)


@pytest.mark.parametrize("name", [b"http2-settings", b"keep-alive", b"proxy-connection"])
def test_the_rarer_connection_fields_are_refused_from_http2_and_dropped_towards_it(name):
    with pytest.raises(MalformedMessageError):
        head((name, b"1"))
    assert field_list(name + b": 1\r\n") == []
