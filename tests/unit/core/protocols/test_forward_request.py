"""Requests to a forward proxy: CONNECT, and targets with their host."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http.request import ForwardRequestParser, RequestHead
from meshlb.errors import DownstreamError


def parse(line: str, *fields: str) -> RequestHead:
    return ForwardRequestParser().parse("\r\n".join((line, *fields, "", "")).encode())


@pytest.mark.parametrize("version", ["1.0", "1.1"])
@pytest.mark.parametrize("host", ["a.example:443", "10.0.0.1:1", "[::1]:443"])
def test_connect_names_its_destination_with_or_without_host(host: str, version: str) -> None:
    for fields in (
        (),
        ("Host: other",),
        ("Content-Length: 0", "Upgrade: x", "Connection: upgrade"),
    ):
        request = parse(f"CONNECT {host} HTTP/{version}", *fields)
        assert request.host == request.target == host.encode()
        assert (request.method, request.upgrade) == (b"CONNECT", b"")


def test_a_whole_url_is_taken_apart() -> None:
    request = parse("GET HTTP://a.example:81/b?c HTTP/1.1", "Host: other", "Proxy-Authorization: x")
    assert (request.host, request.target) == (b"a.example:81", b"/b?c")
    assert request.line == b"GET /b?c HTTP/1.1\r\n"
    assert request.lines_to_forward == b"Host: a.example:81\r\n"
    assert request.field(b"proxy-authorization") == b"x"


@pytest.mark.parametrize(
    ("line", "fields", "status"),
    [
        ("GET / HTTP/1.1", ("Host: a",), 400),
        ("\r\nGET / HTTP/1.1", ("Host: a",), 400),
        ("OPTIONS * HTTP/1.1", ("Host: a",), 400),
        ("GET https://a/ HTTP/1.1", ("Host: a",), 400),
        ("GET ftp://a/ HTTP/1.1", ("Host: a",), 400),
        ("GET http://u:p@a/ HTTP/1.1", ("Host: a",), 400),
        ("GET http://a/ HTTP/1.1", (), 400),
        ("CONNECT http://a:443 HTTP/1.1", (), 400),
        ("CONNECT a:443/path HTTP/1.1", (), 400),
        ("CONNECT a:443 HTTP/2.0", (), 505),
        ("CONNECT a:443 HTTP/1.1", ("Content-Length: 1",), 400),
        ("CONNECT a:443 HTTP/1.1", ("Transfer-Encoding: chunked",), 400),
        ("CONNECT a:443 HTTP/1.1", ("X: " + "x" * 40_000,), 431),
        ("TRACE http://a/ HTTP/1.1", ("Host: a",), 405),
    ],
)
def test_anything_else_is_refused(line: str, fields: tuple[str, ...], status: int) -> None:
    with pytest.raises(DownstreamError) as caught:
        parse(line, *fields)
    assert caught.value.status == status


@given(st.binary(max_size=60), st.sampled_from([b"CONNECT ", b"GET http://", b""]))
def test_arbitrary_bytes_are_parsed_or_refused(rest: bytes, start: bytes) -> None:
    try:
        request = ForwardRequestParser().parse(start + rest + b"\r\n\r\n")
    except DownstreamError:
        return
    assert request.host
