"""The writer of the C code at its limit: a message is written in full, or left to Python."""

import pytest

from meshlb.native import is_compiled
from tests.fuzz.fast_path import CHUNKED_FORM, FORM, SWITCH, WEBSOCKET
from tests.native.building import hooks

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

COOKIES = b"GET / HTTP/1.1\r\nHost: a\r\nCookie: a=b;LB=x;c=d\r\n\r\n"
RESPONSE = b"HTTP/1.1 200 OK\r\nExpires: 0\r\nContent-Length: 2\r\n\r\nhi"
LONG_FIELD = b"X-Long: " + b"x" * 300 + b"\r\n\r\n"


def test_no_kind_of_write_goes_beyond_the_limit() -> None:
    whole = b"first text lower 007%d" % (2**64 - 1)
    for size in range(len(whole) + 2):
        memory = bytearray(2 * len(whole))
        assert hooks().write_each_kind(memory, size) == (whole if size >= len(whole) else None)
        assert not any(memory[size:]), f"expected no write beyond {size} bytes"


@pytest.mark.parametrize(
    ("hook", "arguments"),
    [
        *[("read_request", (r, b"LB\0LB\0")) for r in (COOKIES, FORM, CHUNKED_FORM, WEBSOCKET)],
        ("read_response", ((RESPONSE, b""), False, True, 0, b"Set-Cookie: LB=x\r\n")),
        ("read_switch", (SWITCH,)),
        ("write_block", (b"HTTP/1.1 200 OK\r\n" + LONG_FIELD,)),
        ("write_request_block", (b"GET / HTTP/1.1\r\nHost: a\r\n" + LONG_FIELD,)),
    ],
)
def test_a_message_that_does_not_fit_is_left_to_python(
    hook: str, arguments: tuple[object, ...]
) -> None:
    def written_within(size: int) -> bytes | None:
        hooks().limit_output(size)
        try:
            result = getattr(hooks(), hook)(*arguments)
        finally:
            hooks().limit_output(-1)
        text: bytes | None = result[0] if isinstance(result, tuple) else result
        return text

    whole = written_within(-1)
    assert whole is not None
    assert {written_within(size) for size in range(len(whole))} == {None}
    assert written_within(len(whole) + len(b"Cookie: ")) == whole  # That may be taken back.
