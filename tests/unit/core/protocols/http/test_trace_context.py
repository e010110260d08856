"""The `traceparent` that a backend gets."""

import pytest

from meshlb.core.protocols.http.trace_context import TraceParent, with_parent

VALUE = b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


@pytest.mark.parametrize(("is_continued", "state"), [(True, b"TraceState: a=1\r\n"), (False, b"")])
def test_the_callers_field_is_replaced_in_any_spelling(is_continued: bool, state: bytes) -> None:
    own = TraceParent.parse(VALUE)
    assert own is not None
    head = b"GET /trace HTTP/1.1\r\nTRACEPARENT: x\r\nTraceState: a=1\r\nHost: a\r\n\r\n"
    expected = b"GET /trace HTTP/1.1\r\n%bHost: a\r\ntraceparent: %b\r\n\r\n" % (state, VALUE)
    assert with_parent(head, own, is_continued=is_continued) == expected
