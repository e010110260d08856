"""Searches the start of a body for a session key, before the message is forwarded.

A session key is the value by which the proxy keeps the requests of one session on one backend. A
SOAP request, for example, may have its session id in a chunked, gzipped body. `BodyScanner` decodes
up to 64 KiB of it for a `BodyReader`, which finds the key. The body is forwarded unchanged.
"""

import zlib
from typing import Final, Protocol

from meshlb.core.protocols.http.framing import BodyError, BodyKind, ChunkedReader
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead

SCANNED_BYTES_MAX: Final = 64 << 10
"""How many bytes at the start of a body are searched, both before and after decompression."""

EXPANSION_MAX: Final = 32
"""How many bytes may be decompressed for each byte that has arrived, beyond `SMALL_BODY_BYTES`.

This stops decompression bombs: the search runs before authentication and rate limits, and 200
compressed bytes can expand to 16,000 XML elements.
"""

SMALL_BODY_BYTES: Final = 2 << 10
"""How many bytes are decompressed in any case, because they cost little."""

_COMPRESSED_ENCODINGS: Final = (b"gzip", b"x-gzip", b"deflate")
SEARCHABLE_CODINGS: Final = (b"identity", *_COMPRESSED_ENCODINGS)
"""The content codings in which a body can be searched."""

_GZIP_OR_ZLIB: Final = 32 + zlib.MAX_WBITS
"""The `wbits` with which zlib detects a gzip or zlib header automatically."""


class BodyReader(Protocol):
    """Looks for session keys in the content of a body, as `SoapHeaderReader` does."""

    @property
    def found(self) -> dict[str, bytes]:
        """The session keys that have been found so far, by name."""

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece of the body, and return whether the search is finished.

        `ended` means that no further piece follows.
        """


def is_searchable(head: RequestHead | ResponseHead) -> bool:
    """Return whether a body follows `head`, in an encoding that `BodyScanner` can unpack."""
    return head.body.kind is not BodyKind.NONE and _encoding(head) in SEARCHABLE_CODINGS


def _encoding(head: RequestHead | ResponseHead) -> bytes:
    return (head.field(b"content-encoding") or b"identity").lower()


class _Decompressor:
    """Unpacks gzip, and `deflate` with zlib's header (RFC 9110) or without it (.NET)."""

    def __init__(self) -> None:
        self._stream: zlib._Decompress | None = None
        self._is_gzip = False
        self._pending = b""
        """The input that has not been decompressed yet."""
        self._left_bytes = SCANNED_BYTES_MAX
        """The remainder of the total limit on decompressed bytes."""
        self._allowed_bytes = SMALL_BODY_BYTES
        """How many more bytes may be decompressed for the input so far; see `EXPANSION_MAX`."""

    def decompress(self, piece: bytes) -> tuple[bytes, bool]:
        """Return the decompressed content of `piece`, and whether no more content follows."""
        if not (piece and self._left_bytes):
            return b"", not self._left_bytes
        if self._stream is None:
            # 0x1F is gzip's first byte; zlib's has the compression method in its low four bits.
            self._is_gzip = piece[0] == 0x1F
            has_header = self._is_gzip or piece[0] & 0x0F == zlib.DEFLATED
            # A negative `wbits` selects raw deflate.
            self._stream = zlib.decompressobj(_GZIP_OR_ZLIB if has_header else -zlib.MAX_WBITS)
        self._allowed_bytes += EXPANSION_MAX * len(piece)
        size_bytes = min(self._allowed_bytes, self._left_bytes)
        self._pending += piece
        content = b""
        while self._pending and len(content) < size_bytes:
            try:
                content += self._stream.decompress(self._pending, size_bytes - len(content))
            except zlib.error:
                return content, True
            self._pending = self._stream.unconsumed_tail or self._stream.unused_data
            if self._stream.eof:
                if not self._is_gzip:
                    return content, True
                # A gzip body may consist of several members (RFC 1952, 2.2).
                self._stream = zlib.decompressobj(_GZIP_OR_ZLIB)
        self._allowed_bytes -= len(content)
        self._left_bytes -= len(content)
        return content, not self._left_bytes


class BodyScanner:
    """Searches the start of a request's or response's body for a session key.

    Removes the framing and the compression for its `BodyReader`.
    """

    def __init__(self, head: RequestHead | ResponseHead, reader: BodyReader) -> None:
        self._reader = reader
        self._decompressor = _Decompressor() if _encoding(head) in _COMPRESSED_ENCODINGS else None
        self._left_bytes = SCANNED_BYTES_MAX
        self._chunks: ChunkedReader | None = None
        if head.body.kind is BodyKind.CHUNKED:
            is_response = isinstance(head, ResponseHead)
            self._chunks = ChunkedReader(decode=True, is_response=is_response)
        elif head.body.kind is BodyKind.LENGTH:
            self._left_bytes = min(head.body.length, SCANNED_BYTES_MAX)

    @property
    def found(self) -> dict[str, bytes]:
        """The session keys that have been found so far, by name."""
        return self._reader.found

    def feed(self, piece: bytes) -> bool:
        """Read the next bytes from the connection, and return whether the search is finished.

        Bytes after the end of the body are ignored.
        """
        piece = piece[: self._left_bytes]
        self._left_bytes -= len(piece)
        ended = not self._left_bytes
        if self._chunks is not None:
            try:
                _, is_body_complete = self._chunks.feed(piece)
                ended = is_body_complete or ended
            except BodyError:
                ended = True  # the code that forwards the body reports the error
            piece = self._chunks.payload()
        if self._decompressor is not None:
            piece, is_exhausted = self._decompressor.decompress(piece)
            ended = ended or is_exhausted
        return self._reader.feed(piece, ended=ended)

    def end(self) -> None:
        """Finish the search, because no more bytes will arrive, whatever the framing says."""
        self._reader.feed(b"", ended=True)
