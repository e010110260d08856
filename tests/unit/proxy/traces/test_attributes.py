"""What clients choose cannot make the names of spans, or their size, grow without limit."""

from dataclasses import replace

from meshlb.proxy.traces.attributes import TEXT_BYTES_MAX, attributes_of, error_type, span_name
from tests.unit.proxy.logs.test_access_line import LINE


def test_an_unknown_method_is_not_in_the_name() -> None:
    line = replace(LINE, method=b"FROB")
    assert (span_name(line), attributes_of(line)["http.request.method"]) == ("HTTP /a", "_OTHER")


def test_a_long_text_is_cut_and_bytes_become_text() -> None:
    found = attributes_of(replace(LINE, target=b"/" * 9_000, user_agent=b"\xff"))
    assert (found["url.path"], found["user_agent.original"]) == ("/" * TEXT_BYTES_MAX, r"\xff")


def test_only_a_status_of_the_server_is_an_error() -> None:
    assert [error_type(replace(LINE, status=each)) for each in (404, 500)] == ["", "500"]
