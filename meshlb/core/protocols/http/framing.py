"""Message framing in HTTP/1: where a body ends, and the chunked transfer coding.

This module interprets Content-Length and Transfer-Encoding in requests, and parses chunks and
trailers. For responses, where more is tolerated, `response` interprets these two fields.

Request smuggling is possible if two parties disagree on the end of a body (RFC 9112 section 6). So
a request is refused if the end is declared twice, in a list, or by both fields, even where the RFC
would let a recipient pick one reading.

In a chunked body (RFC 9112 section 7.1) every byte is checked, and a request is forwarded
unchanged. In responses, some old servers pad their chunk sizes with whitespace, put whitespace into
extensions, or send trailers that are not allowed, all of which browsers and other proxies tolerate.
Such a line is corrected or dropped, because not all clients tolerate it. A bare LF does not end a
line, not even in a response: parsers disagree on where the next chunk would start.

A `ChunkedReader` buffers at most one partial line. Its caller forwards the bytes that `feed` has
consumed; for a response, it passes them through `bytes_to_forward` first. If `feed` raises, the
caller must not forward any of that piece, and the connection cannot be used any more.

A sender of many tiny chunks must not delay other clients. So consecutive tiny chunks are consumed
by one match of a regular expression, which costs a hundredth of parsing each chunk. If each chunk
has to be parsed after all, the reader sets `is_expensive`, and its caller feeds it less at a time.
"""

import enum
import re
from collections.abc import Callable
from itertools import chain

from meshlb.core.protocols.http.fields import (
    CLIENT_ADDRESS_FIELDS,
    FIELDS_MAX,
    RESPONSE_FIELDS_MAX,
    TOKEN_CHAR,
    FieldsByName,
    hyphenated,
    is_field_line,
)
from meshlb.core.protocols.http.response_repair import MalformedLineError, repair_line
from meshlb.errors import DownstreamError
from meshlb.records import dataclass

# Framing -----------------------------------------------------------------------------------


LENGTH_DIGITS_MAX = 18
"""The maximum number of digits in Content-Length. It keeps the value below 2**63, which every
implementation can represent."""

LENGTH_MAX = int("9" * LENGTH_DIGITS_MAX)
"""The largest Content-Length."""


class BodyKind(enum.IntEnum):
    """How the end of a body is determined."""

    NONE = 0
    LENGTH = 1
    CHUNKED = 2
    CLOSE = 3
    """The body ends with the connection; only in responses."""


NONE, LENGTH, CHUNKED, CLOSE = BodyKind
"""The kinds as globals for the hot path, because looking one up in its class costs ten times as
much."""


@dataclass(frozen=True, slots=True)
class Body:
    """The framing of the body that follows a head; `length` is -1 if it is not known in advance."""

    kind: BodyKind
    length: int = 0


NO_BODY = Body(NONE)
CHUNKED_BODY = Body(CHUNKED, -1)
CLOSE_BODY = Body(CLOSE, -1)


def declared_length(fields: FieldsByName) -> int | None:
    """Return the value of Content-Length, or None if the field is missing.

    Raises:
        DownstreamError: 400 if the value is malformed, or there are several.
    """
    values = fields.get(b"content-length")
    if values is None:
        return None
    if len(values) > 1:
        raise DownstreamError(400, "more than one Content-Length")
    value = values[0]
    if not value.isdigit() or len(value) > LENGTH_DIGITS_MAX:
        raise DownstreamError(400, "Content-Length is not a number")
    return int(value)


def is_chunked(fields: FieldsByName) -> bool:
    """Return whether Transfer-Encoding is `chunked`, the only value that is accepted.

    Raises:
        DownstreamError: 400, or 501 if the only problem is an unknown coding before `chunked` (RFC
            9112 sections 6.1 and 6.3).
    """
    values = fields.get(b"transfer-encoding")
    if values is None:
        return False
    if len(values) > 1 or b"content-length" in fields:
        raise DownstreamError(400, "Transfer-Encoding is repeated, or combined with Content-Length")
    if values[0].lower() == b"chunked":
        return True

    # Any other value is refused; the rest of this function only chooses the error.
    *earlier_codings, last_coding = (coding.strip(b" ").lower() for coding in values[0].split(b","))
    if last_coding != b"chunked":
        raise DownstreamError(
            400, "the last transfer coding is not chunked: the body has no known end"
        )
    if not all(earlier_codings) or b"chunked" in earlier_codings:
        raise DownstreamError(
            400, "Transfer-Encoding must be a list of codings in which only the last is chunked"
        )
    raise DownstreamError(501, "only the transfer coding chunked is supported")


# Chunks ------------------------------------------------------------------------------------


CHUNK_LINE_BYTES_MAX = 256
"""The longest chunk-size line of a request with its extensions; no program needs long ones."""

RESPONSE_CHUNK_LINE_BYTES_MAX = 4 << 10
"""The longest chunk-size line of a response."""

TRAILER_BYTES_MAX = 8 << 10
"""The maximum total size of a request's trailer fields."""

RESPONSE_TRAILER_BYTES_MAX = 256 << 10
"""The maximum total size of a response's trailer fields. It is as large as for a head, because a
gRPC call that fails after a message has the details of the error in its trailers."""

_QUOTED = rb'"(?>(?:[\t \x21\x23-\x5b\x5d-\x7e\x80-\xff]|\\[\t\x20-\x7e\x80-\xff])*)"'

_EXTENSIONS = (
    rb"(?>(?:;" + TOKEN_CHAR + rb"++(?>(?:=(?:" + TOKEN_CHAR + rb"++|" + _QUOTED + rb"))?))*)"
)

_LENIENT_EXTENSIONS = rb"[\t ]*+(?>(?:;[^\r\n\0]*+)?)"
"""Matches what may follow the size of a chunk in a response: any padding and any extensions."""

_match_size_line = re.compile(rb"([0-9A-Fa-f]{1,15})" + _EXTENSIONS + rb"\r\n").match

_match_lenient_size_line = re.compile(
    rb"(?=[0-9A-Fa-f])0*+([0-9A-Fa-f]{0,15})" + _LENIENT_EXTENSIONS + rb"\r\n"
).match

_TINY_BYTES_MAX = 7
"""The largest content of a chunk that counts as tiny."""

_TINY_LINE_BYTES_MAX = 200
"""The longest size line of a tiny chunk. It is below `CHUNK_LINE_BYTES_MAX`, so that the regular
expressions accept no chunk that would be refused if it were parsed on its own.
"""


def _tiny_chunk_pattern(extensions: bytes, content: bytes) -> bytes:
    """Return a regular expression for one complete tiny chunk.

    A regular expression cannot count, so it has one alternative for each size. `extensions` is the
    pattern for the rest of the size line; `content` is that for the data, with a `%d` for the size.
    """
    # The look-ahead limits the length of the size line.
    line = b"(?=[^\\n]{0,%d}+\\n)%b\\r\\n" % (_TINY_LINE_BYTES_MAX, extensions)
    sizes = range(1, _TINY_BYTES_MAX + 1)
    return rb"0{0,14}+(?:%b)\r\n" % b"|".join(b"%d" % n + line + content % n for n in sizes)


_match_tiny_chunks = re.compile(
    b"(?>(?:%b)*)" % _tiny_chunk_pattern(_EXTENSIONS, b".{%d}"), re.DOTALL
).match

_match_lenient_tiny_chunks = re.compile(
    b"(?>(?:%b)*)" % _tiny_chunk_pattern(_LENIENT_EXTENSIONS, b".{%d}"), re.DOTALL
).match

_find_tiny_contents = re.compile(_tiny_chunk_pattern(rb"[^\r]*+", b"(.{%d})"), re.DOTALL).findall
"""Returns a tuple for each of several tiny chunks that are already validated. One item of the tuple
is the chunk's content; the items for the other sizes are empty.
"""

CHUNKS_PARSED_MAX = 256
"""The maximum number of chunks in one piece that are parsed one by one. If there are more,
`ChunkedReader.is_expensive` asks the caller to feed smaller pieces.
"""

_MERGED_BYTES_MIN = 1 << 10
"""The total size from which consecutive tiny chunks that need correcting are merged into one chunk,
instead of being corrected one by one.
"""

FORBIDDEN_TRAILERS = frozenset(
    (
        b"authorization",
        b"cache-control",
        b"connection",
        b"content-encoding",
        b"content-length",
        b"content-range",
        b"content-type",
        b"cookie",
        b"expect",
        b"forwarded",
        b"host",
        b"keep-alive",
        b"set-cookie",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
    )
)
"""The trailers that would frame, route, authenticate or reinterpret the message (RFC 9110 6.5.1).
`X-Forwarded-*` and `Proxy-*` are refused too."""

_FORBIDDEN_PREFIXES = (b"proxy-", b"x-forwarded-")

_CLIENT_ADDRESS_NAMES = frozenset(name.lower() for name in CLIENT_ADDRESS_FIELDS)


def may_be_response_trailer(name: bytes) -> bool:
    """Return whether a response may have a trailer with the lower-case `name`."""
    return name not in FORBIDDEN_TRAILERS and not name.startswith(_FORBIDDEN_PREFIXES)


def may_be_request_trailer(name: bytes) -> bool:
    """Return whether a request may have a trailer with the lower-case `name`.

    Look-alikes such as `content_length` are refused too, because a backend may mistake them for the
    forbidden field. `hyphenated` turns their punctuation into hyphens.
    """
    name = hyphenated(name)
    return may_be_response_trailer(name) and name not in _CLIENT_ADDRESS_NAMES


class BodyError(ValueError):
    """The body is malformed. The caller decides whose fault that is, and which status to send."""


class _State(enum.IntEnum):
    """The part of the body to which the next byte belongs.

    SIZE → CONTENT → CONTENT_END → SIZE …, and from SIZE, after the chunk of size 0, → TRAILER →
    DONE.
    """

    SIZE = 0
    CONTENT = 1
    CONTENT_END = 2
    TRAILER = 3
    DONE = 4


class ChunkedReader:
    """Validates one chunked body, piece by piece, and finds its end.

    Args:
        decode: whether to collect the content of the chunks, for `payload`.
        is_response: whether the body comes from a backend. Minor faults are then tolerated, and
            `bytes_to_forward` returns the corrected bytes.
        is_trailer_allowed: returns whether a trailer with this lower-case name may be forwarded.
            The default is `may_be_response_trailer` or `may_be_request_trailer`.

    Attributes:
        is_expensive: whether more than `CHUNKS_PARSED_MAX` chunks of the last piece were parsed.
        trailers: with `decode`, the trailer lines that may be forwarded, each with its CRLF.
    """

    __slots__ = (
        "_chunks_parsed",
        "_corrected_parts",
        "_corrected_up_to",
        "_is_response",
        "_is_trailer_allowed",
        "_left_bytes",
        "_partial_line",
        "_payload",
        "_state",
        "_trailer_bytes",
        "_trailer_count",
        "is_expensive",
        "trailers",
    )

    def __init__(
        self,
        *,
        decode: bool = False,
        is_response: bool = False,
        is_trailer_allowed: Callable[[bytes], bool] | None = None,
    ) -> None:
        self._is_response = is_response
        self._is_trailer_allowed = is_trailer_allowed or (
            may_be_response_trailer if is_response else may_be_request_trailer
        )
        self._corrected_parts: list[bytes] = []
        """The pieces of the corrected bytes, which `bytes_to_forward` joins."""
        self._corrected_up_to = 0
        """The offset in the current piece up to which `_corrected_parts` replaces it; 0 if nothing
        in the piece has been corrected.
        """
        self._state = _State.SIZE
        self._left_bytes = 0
        """The number of content bytes that remain in the current chunk."""
        self._partial_line = b""
        self._chunks_parsed = 0
        """The number of chunks in the current piece that were parsed one by one."""
        self.is_expensive = False
        self._payload: list[bytes] | None = [] if decode else None
        self.trailers = b""
        self._trailer_count = 0
        self._trailer_bytes = 0

    @property
    def is_between_chunks(self) -> bool:
        """Whether the reader is at a chunk boundary, where the body could end."""
        return self._state is _State.SIZE and not self._partial_line

    @property
    def is_behind_content(self) -> bool:
        """Whether the content of the latest chunk is complete, and no other chunk has begun."""
        return self._state is _State.CONTENT_END or self.is_between_chunks

    def resume(self, left_bytes: int) -> None:
        """Continue in the middle of a body that another reader, such as the C code, has started.

        Args:
            left_bytes: the number of bytes that remain of the current chunk, including both bytes
                of its CRLF; 0 if a new chunk follows.
        """
        if left_bytes:
            self._left_bytes = left_bytes - len(b"\r\n")
            self._state = _State.CONTENT if self._left_bytes else _State.CONTENT_END

    def feed(self, piece: bytes) -> tuple[int, bool]:
        """Read the next `piece`.

        Returns:
            How many of its bytes belong to the body, and whether the body has ended. Bytes are left
            over only after the end.

        Raises:
            BodyError: the body is malformed.
        """
        position = 0
        size = len(piece)
        self._chunks_parsed = 0
        while position < size:
            state = self._state
            if state is _State.CONTENT:
                position = self._consume_content(piece, position)
            elif state is _State.DONE:
                break
            else:
                if state is _State.SIZE and not self._partial_line:
                    # This is a short cut for chunks that have arrived completely.
                    position = self._consume_complete_chunks(piece, position)
                    if position == size:
                        break
                position = self._consume_line(piece, position, state)
        self.is_expensive = self._chunks_parsed > CHUNKS_PARSED_MAX
        return position, self._state is _State.DONE

    def payload(self) -> bytes:
        """Return the content of the chunks since the last call; needs `decode`."""
        assert self._payload is not None, "made without decode=True"
        payload = b"".join(self._payload)
        self._payload.clear()
        return payload

    def bytes_to_forward(self, piece: bytes) -> bytes:
        """Return the bytes to forward for `piece` of a response, which `feed` has just consumed.

        An incomplete line is held back.
        """
        if not self._corrected_up_to:
            return piece
        corrected = b"".join(self._corrected_parts) + piece[self._corrected_up_to :]
        self._corrected_parts.clear()
        self._corrected_up_to = 0
        return corrected

    def _replace(self, piece: bytes, start: int, end: int, by: bytes) -> None:
        """Make `bytes_to_forward` return `by` in place of `piece[start:end]`."""
        if self._payload is None:  # A caller that decodes uses `payload` instead.
            self._corrected_parts += (piece[self._corrected_up_to : start], by)
            self._corrected_up_to = end

    def _consume_complete_chunks(self, piece: bytes, position: int) -> int:
        """Consume the chunks that are completely in `piece`; return the position after them."""
        start = -1
        # Alternate between tiny chunks and others, until neither makes progress.
        while start != position:
            start = position
            position = self._consume_tiny_chunks(piece, position)
            end = self._consume_complete_chunk(piece, position)
            while end != position:
                position = end
                end = self._consume_complete_chunk(piece, position)
        return position

    def _consume_complete_chunk(self, piece: bytes, position: int) -> int:
        """Consume the chunk at `position`, and return its end.

        Return `position` if the chunk is incomplete, malformed or the last one (of size 0). `feed`
        then reads it line by line.
        """
        size_line = _match_size_line(piece, position)
        if size_line is not None and size_line.end() - position > CHUNK_LINE_BYTES_MAX:
            size_line = None
        needs_repair = size_line is None and self._is_response
        if needs_repair:
            size_line = _match_lenient_size_line(piece, position)
        if size_line is None or size_line.end() - position > RESPONSE_CHUNK_LINE_BYTES_MAX:
            return position

        self._chunks_parsed += 1
        content_start = size_line.end()
        # The lenient pattern leaves out leading zeros, so its group is empty for the size 0.
        end = content_start + int(size_line[1] or b"0", 16)
        if end == content_start or piece[end : end + 2] != b"\r\n":
            return position
        if self._payload is not None:
            self._payload.append(piece[content_start:end])
        elif needs_repair:
            self._replace(piece, position, content_start, size_line[1] + b"\r\n")
        return end + 2

    def _consume_tiny_chunks(self, piece: bytes, position: int) -> int:
        """Consume consecutive tiny chunks with one match; return the position after them."""
        match = _match_tiny_chunks(piece, position)
        assert match is not None
        end = match.end()
        if self._is_response:
            # Tiny chunks with malformed size lines may follow. If they are many, merge them.
            lenient_match = _match_lenient_tiny_chunks(piece, end)
            assert lenient_match is not None
            if lenient_match.end() - end >= _MERGED_BYTES_MIN:
                payload = self._payload_of(piece[end : lenient_match.end()])
                self._replace(
                    piece, end, lenient_match.end(), b"%x\r\n%b\r\n" % (len(payload), payload)
                )
                end = lenient_match.end()
        if self._payload is not None and end > position:
            self._payload.append(self._payload_of(piece[position:end]))
        return end

    def _payload_of(self, tiny_chunks: bytes) -> bytes:
        """Return the joined content of consecutive tiny chunks."""
        contents = _find_tiny_contents(tiny_chunks)
        self._chunks_parsed += len(contents)
        return b"".join(chain.from_iterable(contents))

    def _consume_content(self, piece: bytes, position: int) -> int:
        end = position + self._left_bytes
        if end > len(piece):
            end = len(piece)
        self._left_bytes -= end - position
        if self._payload is not None:
            self._payload.append(piece[position:end])
        if not self._left_bytes:
            self._state = _State.CONTENT_END
        return end

    def _consume_line(self, piece: bytes, position: int, state: _State) -> int:
        """Read one line, or the part of it that has arrived; return the position after it."""
        end = piece.find(b"\n", position) + 1
        part = piece[position:end] if end else piece[position:]
        line = self._partial_line + part if self._partial_line else part
        if len(line) > self._line_bytes_max(state):
            raise BodyError("a chunk-size line or the trailer section is too long")
        if not end:  # There is no LF yet.
            self._partial_line = line
            if self._is_response:
                # Hold the partial line back, because it may turn out to need correcting.
                self._replace(piece, position, len(piece), b"")
            return len(piece)
        if not line.endswith(b"\r\n"):
            raise BodyError("a line of a chunked body ends in a bare LF")
        self._partial_line = b""
        corrected_line = self._parse_line(line, state)
        # They also differ if the start of the line was held back from an earlier piece.
        if self._is_response and corrected_line != part:
            self._replace(piece, position, end, corrected_line)
        return end

    def _line_bytes_max(self, state: _State) -> int:
        if state is _State.TRAILER:
            bytes_max = RESPONSE_TRAILER_BYTES_MAX if self._is_response else TRAILER_BYTES_MAX
            return bytes_max - self._trailer_bytes
        if state is _State.CONTENT_END:
            return 2  # Only a CRLF may follow the content.
        return RESPONSE_CHUNK_LINE_BYTES_MAX if self._is_response else CHUNK_LINE_BYTES_MAX

    def _parse_line(self, line: bytes, state: _State) -> bytes:
        """Parse a complete line with its CRLF, and return the line to forward in its place."""
        if state is _State.SIZE:
            return self._parse_size(line)
        if state is _State.CONTENT_END:
            # the line is at most 2 bytes long, so it is empty
            self._state = _State.SIZE
        elif len(line) > 2:
            return self._parse_trailer(line)
        else:  # An empty line ends the trailers.
            self._state = _State.DONE
        return line

    def _parse_size(self, line: bytes) -> bytes:
        match = _match_size_line(line) if len(line) <= CHUNK_LINE_BYTES_MAX else None
        if match is None and self._is_response:
            match = _match_lenient_size_line(line)
            if match is not None:
                line = (match[1] or b"0") + b"\r\n"
        if match is None:
            raise BodyError("the size of a chunk is malformed")
        self._left_bytes = int(match[1] or b"0", 16)
        self._state = _State.CONTENT if self._left_bytes else _State.TRAILER
        return line

    def _parse_trailer(self, line: bytes) -> bytes:
        """Validate a trailer line, and return the line to forward: empty if it is dropped."""
        self._trailer_count += 1
        self._trailer_bytes += len(line)
        if self._trailer_count > (RESPONSE_FIELDS_MAX if self._is_response else FIELDS_MAX):
            raise BodyError("too many trailers")
        if self._is_response:
            try:
                line = repair_line(line[:-2]) + b"\r\n"
            except MalformedLineError as error:
                raise BodyError(f"in the trailers, {error}") from None
        elif is_field_line(line[:-2]) is None:
            raise BodyError("a trailer is malformed")
        name = line.partition(b":")[0].lower()
        if self._is_trailer_allowed(name):
            if self._payload is not None:
                self.trailers += line
            return line
        if not self._is_response:
            raise BodyError("a field that is not allowed in trailers")
        return b""
