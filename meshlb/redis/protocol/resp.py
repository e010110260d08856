"""RESP, the protocol of Redis clients: parses requests, and encodes replies in RESP2 and RESP3.

A request is an array of byte strings: `GET a` is sent as the lines `*2`, `$3`, `GET`, `$1` and `a`.
It may arrive in pieces of any size. Its limits are checked as soon as it announces a size. Empty
lines before it are skipped.

A request may also be an inline command, a plain line of words, as health checks and people with
`nc` send it. The first line of an HTTP request is refused: otherwise a web page could make a
browser send commands in the lines after it.

Each function that encodes returns a complete reply; `array` combines replies into one.
"""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.errors import RedisLimit, RefusalError
from meshlb.records import dataclass

HEADER_BYTES_MAX: Final = 32
"""The maximum length of a header line: `*` or `$`, a number, and CRLF."""

INLINE_BYTES_MAX: Final = 64 * 1024
"""The maximum length of an inline command, as in Redis."""

SMALL_REQUEST_BYTES: Final = 4 * 1024
"""A chunk of up to this size is parsed in one step if it is exactly one request."""

_LINE_END: Final = b"\r\n"
_ARRAY, _BULK = b"*$"
"""The first bytes, as integers, of the header of an array and of a bulk string."""

_WORD: Final = re.compile(
    rb"""(?P<bare>[^\s"']*)
    (?: "(?P<double>(?:[^"\\]|\\.)*)" | '(?P<single>(?:[^'\\]|\\'|\\(?!'))*)' )? (?:\s+|\Z)""",
    re.VERBOSE | re.DOTALL,
)
"""One word of an inline command: bare text, which may end in a part in double or single quotes."""

_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_HTTP: Final = re.compile(rb"HTTP/\d(\.\d)?")

Request = list[bytes]
"""The command and its arguments; never empty."""


class RequestError(RefusalError):
    """The client has sent something that is not a request; nothing after that can be read."""


@dataclass(frozen=True, slots=True)
class RequestLimits:
    """How large one request may be."""

    arguments_max: int
    size_bytes_max: int
    """The maximum total size of all arguments."""


class RequestReader:
    """Parses the requests of one connection; `limits` may be changed between two requests."""

    def __init__(self, limits: RequestLimits) -> None:
        self.limits = limits
        self._buffer: bytes | bytearray = b""
        self._offset = 0
        """The index in `_buffer` up to which it has been parsed."""
        self._is_fresh_chunk = False
        """Whether `_buffer` arrived in one piece, and begins with a request."""
        self.raw_request: bytes | None = None
        """The raw bytes of the last request if it arrived alone and is small; otherwise None."""
        self._arguments: Request = []
        """The complete arguments of the request that is being parsed."""
        self._arguments_left = 0
        """The number of arguments that this request still lacks."""
        self._size_bytes = 0
        """The sum of the argument lengths that this request has announced so far."""
        self._next_argument_bytes: int | None = None
        """The length of the next argument; None while that is unknown."""

    def add(self, chunk: bytes) -> None:
        """Buffer bytes that the client has sent; `next` parses them."""
        self._is_fresh_chunk = self.is_between_requests
        if self._is_fresh_chunk:
            self._buffer = chunk
        else:  # A `bytearray` grows without a copy of everything before.
            if isinstance(self._buffer, bytes):
                self._buffer = bytearray(self._buffer)
            del self._buffer[: self._offset]
            self._buffer += chunk
        self._offset = 0

    @property
    def is_between_requests(self) -> bool:
        """Whether no input is pending, so that the next byte to arrive begins a request."""
        return not self._buffer and not self._arguments_left

    @property
    def unparsed_bytes(self) -> int:
        """The size of the input that `next` has not reached yet."""
        return len(self._buffer) - self._offset

    def pending_input(self, size_bytes_max: int) -> bytes | None:
        """Return all pending input, for another process to parse; None if it is too large.

        The part of a request that has already been parsed is encoded again.
        """
        # Give up before encoding anything if the pending input is already too large.
        if (
            self._size_bytes + len(self._arguments) + len(self._buffer) - self._offset
            > size_bytes_max
        ):
            return None
        parsed = []
        if self._arguments_left:
            parsed = [b"*%d\r\n" % (len(self._arguments) + self._arguments_left)]
            parsed += map(bulk, self._arguments)
        if self._next_argument_bytes is not None:
            parsed.append(b"$%d\r\n" % self._next_argument_bytes)
        return b"".join([*parsed, self._buffer[self._offset :]])

    def next(self) -> Request | None:
        """Return the next request, or None if it has not arrived completely.

        Raises:
            RequestError: at the first byte that cannot belong to a request.
        """
        if not self._buffer:
            return None
        self.raw_request = None

        # Shortcut: a new, small chunk is usually exactly one request.
        if self._is_fresh_chunk:
            self._is_fresh_chunk = False
            if len(self._buffer) <= min(SMALL_REQUEST_BYTES, self.limits.size_bytes_max) and (
                request := self._parse_single_request()
            ):
                self.raw_request = bytes(self._buffer)
                self._buffer = b""
                return request

        request = None
        while not request and self._continue_request():  # Empty requests are skipped.
            request = self._arguments
            self._arguments = []
            self._size_bytes = 0
        if self._offset == len(self._buffer):
            self._buffer = b""
            self._offset = 0
        return request or None

    def _parse_single_request(self) -> Request | None:
        """Return the request if the buffer is exactly one request; otherwise return None."""
        # After the array's header, lines alternate between a length and an argument. If an argument
        # contains CRLF, the lengths do not match, and the general parser takes over.
        header, *lines = bytes(self._buffer).split(_LINE_END)
        arguments = lines[1::2]
        if len(arguments) > self.limits.arguments_max or header != b"*%d" % len(arguments):
            return None
        if lines[::2] != [*[b"$%d" % len(argument) for argument in arguments], b""]:
            return None
        return arguments

    def _continue_request(self) -> bool:
        """Continue parsing; return whether a request is complete now, even an empty array."""
        if not self._arguments and not self._arguments_left:  # A new request begins here.
            if self._skip_empty_lines() or len(self._buffer) == self._offset:
                return False
            if self._buffer[self._offset] != _ARRAY:
                return self._read_inline()
            count = self._read_header(_ARRAY)
            if count is None:
                return False
            if count > self.limits.arguments_max:
                raise RequestError(
                    f"a request may have at most {self.limits.arguments_max} arguments",
                    limit=RedisLimit.ARGUMENTS,
                )
            self._arguments_left = max(0, count)

        buffer = self._buffer
        while self._arguments_left:
            if self._next_argument_bytes is None and not self._read_length():
                return False
            assert self._next_argument_bytes is not None
            start = self._offset
            end = self._offset + self._next_argument_bytes
            if len(buffer) < end + len(_LINE_END):
                return False
            if not buffer.startswith(_LINE_END, end):
                raise RequestError("an argument is longer than its stated length")
            self._arguments.append(bytes(buffer[start:end]))
            self._offset = end + len(_LINE_END)
            self._next_argument_bytes = None
            self._arguments_left -= 1
        return True

    def _skip_empty_lines(self) -> bool:
        """Skip the empty lines that `redis-cli --pipe` sends; return whether a lone CR is left."""
        while self._buffer.startswith(_LINE_END, self._offset):
            self._offset += len(_LINE_END)
        return len(self._buffer) == self._offset + 1 and self._buffer.endswith(b"\r")

    def _read_inline(self) -> bool:
        """Parse an inline command; return False if its line has not arrived completely."""
        size_bytes_max = min(INLINE_BYTES_MAX, self.limits.size_bytes_max)
        end = self._buffer.find(b"\n", self._offset, self._offset + size_bytes_max)
        if end < 0:
            if len(self._buffer) >= self._offset + size_bytes_max:
                raise RequestError("too big inline request", limit=RedisLimit.INLINE_REQUEST)
            return False
        self._arguments = split_inline(bytes(self._buffer[self._offset : end]))
        self._offset = end + 1
        if len(self._arguments) > self.limits.arguments_max:
            raise RequestError(
                f"a request may have at most {self.limits.arguments_max} arguments",
                limit=RedisLimit.ARGUMENTS,
            )
        if self._arguments and _HTTP.fullmatch(self._arguments[-1]):
            raise RequestError("this port speaks the Redis protocol, not HTTP")
        return True

    def _read_length(self) -> bool:
        """Parse the length of the next argument; return False if it has not arrived completely."""
        length = self._read_header(_BULK)
        if length is None:
            return False
        if length < 0:
            raise RequestError("invalid bulk length")
        self._size_bytes += length
        if self._size_bytes > self.limits.size_bytes_max:
            raise RequestError(
                f"a request may have at most {self.limits.size_bytes_max} bytes",
                limit=RedisLimit.REQUEST,
            )
        self._next_argument_bytes = length
        return True

    def _read_header(self, type_byte: int) -> int | None:
        """Parse a line of `type_byte` and a number; return the number, or None if incomplete."""
        buffer = self._buffer
        start = self._offset
        if len(buffer) == start:
            return None
        if buffer[start] != type_byte:
            raise RequestError(f"expected {chr(type_byte)!r}, got {chr(buffer[start])!r}")
        end = buffer.find(_LINE_END, start, start + HEADER_BYTES_MAX)
        if end < 0:
            if len(buffer) >= start + HEADER_BYTES_MAX:
                raise RequestError("a length field is too long")
            return None
        digits = buffer[start + 1 : end]
        if not digits.isdigit() and not digits.removeprefix(b"-").isdigit():
            raise RequestError("a length is not a number")
        self._offset = end + len(_LINE_END)
        return int(digits)


def split_inline(text: bytes) -> Request:
    """Split an inline command into words. Within double quotes, a backslash escapes as in C.

    Raises:
        RequestError: quotes are not closed, or are followed by something other than a blank.
    """
    words: Request = []
    index = 0
    text = text.strip()
    while index < len(text):
        match = _WORD.match(text, index)
        if match is None:
            raise RequestError("unbalanced quotes in request")
        bare, double_quoted, single_quoted = match.groups()
        single_quoted_text = (single_quoted or b"").replace(b"\\'", b"'")
        words.append(
            bare
            + (
                single_quoted_text
                if double_quoted is None
                else _ESCAPE.sub(_unescaped, double_quoted)
            )
        )
        index = match.end()
    return words


def _unescaped(match: re.Match[bytes]) -> bytes:
    hex_digits, letter = match.groups()
    return (
        _ESCAPED.get(letter, letter) if hex_digits is None else bytes.fromhex(hex_digits.decode())
    )


def simple_string(text: str) -> bytes:
    """Encode a simple string, such as `PONG`."""
    return b"+%b\r\n" % _one_line(text)


def error(text: str) -> bytes:
    """Encode an error; its first word is the code that programs check."""
    return b"-%b\r\n" % _one_line(text)


def _one_line(text: str) -> bytes:
    """Encode `text` with spaces for line breaks, after which a client would read another reply."""
    return text.replace("\r", " ").replace("\n", " ").encode(errors="replace")


def integer(number: int) -> bytes:
    """Encode an integer."""
    return b":%d\r\n" % number


def number_text(number: float) -> bytes:
    """Return the shortest text that stands for exactly this number; integers have no point."""
    if number.is_integer() and abs(number) < 10**17:
        return b"%d" % number
    return repr(number).encode()


def bulk(content: bytes) -> bytes:
    """Encode a bulk string, which may hold any bytes."""
    return b"$%d\r\n%b\r\n" % (len(content), content)


def array(replies: Sequence[bytes]) -> bytes:
    """Combine encoded replies into an array."""
    return b"*%d\r\n%b" % (len(replies), b"".join(replies))


@dataclass(frozen=True, slots=True)
class ReplyDialect:
    """The encodings that differ between RESP2 and RESP3, the two versions of the protocol.

    Attributes:
        null: the encoded null, for a missing value.
        null_array: the encoded null, for a missing array.
        push_type: the first byte of a message to a subscriber.
    """

    version: int
    null: bytes
    null_array: bytes
    push_type: bytes

    def push(self, replies: Sequence[bytes]) -> bytes:
        """Encode a message that no request asked for, or a confirmation of a subscription."""
        return b"%b%d\r\n%b" % (self.push_type, len(replies), b"".join(replies))

    def map_header(self, pairs: int) -> bytes:
        """Encode the header of a map with this many pairs; RESP2 sends a map as a flat array."""
        return b"*%d\r\n" % (2 * pairs) if self.version == RESP2.version else b"%%%d\r\n" % pairs

    def float(self, number: float) -> bytes:
        """Encode a number that may have a fraction, with enough digits to restore it exactly."""
        text = number_text(number)
        return bulk(text) if self.version == RESP2.version else b",%b\r\n" % text

    def text(self, text: str) -> bytes:
        """Encode text for people to read; RESP3 sends it as a verbatim string."""
        if self.version == RESP2.version:
            return bulk(text.encode())
        content = b"txt:" + text.encode()
        return b"=%d\r\n%b\r\n" % (len(content), content)


RESP2: Final = ReplyDialect(2, null=b"$-1\r\n", null_array=b"*-1\r\n", push_type=b"*")
RESP3: Final = ReplyDialect(3, null=b"_\r\n", null_array=b"_\r\n", push_type=b">")
DIALECTS: Final = {dialect.version: dialect for dialect in (RESP2, RESP3)}
