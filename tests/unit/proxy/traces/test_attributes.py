"""What clients choose cannot make the names of spans, or their size, grow without limit."""

from dataclasses import replace

import pytest

from meshlb.proxy.traces.attributes import (
    NAME_BYTES_MAX,
    TEXT_BYTES_MAX,
    attributes_of,
    error_type,
    span_name,
)
from tests.unit.proxy.logs.sample_line import LINE


def test_an_unknown_method_is_not_in_the_name() -> None:
    line = replace(LINE, method=b"FROB")
    assert (span_name(line), attributes_of(line)["http.request.method"]) == ("HTTP /a", "_OTHER")


def test_a_long_text_is_cut_and_bytes_become_text() -> None:
    found = attributes_of(replace(LINE, target=b"/" * 9_000, user_agent=b"\xff"))
    assert (found["url.path"], found["user_agent.original"]) == ("/" * TEXT_BYTES_MAX, r"\xff")


def test_only_a_status_of_the_server_is_an_error() -> None:
    assert [error_type(replace(LINE, status=each)) for each in (404, 500)] == ["", "500"]


@pytest.mark.parametrize(
    "token", [b"SECRET", b"SECRET=", b"SECRET==", b"SECRET:a=b", b"S" * NAME_BYTES_MAX + b"S=a"]
)
def test_a_token_without_a_name_is_redacted(token: bytes) -> None:
    found = attributes_of(replace(LINE, target=b"/a;%b/b?c[]=d&%b" % (token, token)))
    assert (found["url.path"], found["url.query"]) == ("/a;REDACTED/b", "c[]=REDACTED&REDACTED")


@pytest.mark.parametrize(
    ("host", "server"),
    [
        (b"Shop", ("shop", 443)),
        (b"[::1]:8443, inner", ("::1", 8443)),
        (b"shop\r\nX-Forwarded-Port: 444", ("shop", 444)),
    ],
)
def test_the_server_is_the_one_that_the_client_has_asked_for(host: bytes, server: object) -> None:
    lines = b"X-Forwarded-Host: %b\r\n" % host
    found = attributes_of(replace(LINE, client_lines=lines, is_secure=True))
    assert (found["server.address"], found["server.port"]) == server


def test_a_long_field_is_cut_and_a_query_behind_a_long_path_is_left_out() -> None:
    long = b"/" * (TEXT_BYTES_MAX + 1)
    found = attributes_of(replace(LINE, target=long + b"?a=1", user_agent=long))
    assert (len(found["user_agent.original"]), found.get("url.query")) == (TEXT_BYTES_MAX, None)
