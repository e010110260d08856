"""The start of a body, which is searched for a session key before its message is passed on.

Owns how many bytes are searched, and how they are unpacked. The body itself stays as it is. Must
not know what a key looks like.
"""

from typing import Final, Protocol

from meshlb.core.protocols.http.framing import BodyError, BodyKind, ChunkedReader
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead

ENVELOPE_BYTES_MAX: Final = 64 << 10
"""How many bytes at the start of a body are searched, including its framing."""


class BodyReader(Protocol):
    """Looks for session keys in the content of a body, as `SoapHeaderReader` does."""

    @property
    def found(self) -> dict[str, bytes]:
        """The keys, by name."""

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece, and return whether `found` is complete.

        `ended` means that nothing follows.
        """


class Envelope:
    """The start of a request's or response's body, which may contain a session key.

    Removes the framing for its `BodyReader`.

    Attributes:
        found: the texts of the requested elements by name.
    """

    def __init__(self, head: RequestHead | ResponseHead, header: BodyReader) -> None:
        """Start the body that follows `head`."""
        self.found = header.found
        self._header = header
        self._left_bytes = ENVELOPE_BYTES_MAX
        self._chunks: ChunkedReader | None = None
        if head.body.kind is BodyKind.CHUNKED:
            is_response = isinstance(head, ResponseHead)
            self._chunks = ChunkedReader(decode=True, is_response=is_response)
        elif head.body.kind is BodyKind.LENGTH:
            self._left_bytes = min(head.body.length, ENVELOPE_BYTES_MAX)

    def feed(self, piece: bytes) -> bool:
        """Read the next bytes of the connection; those after the body are ignored.

        Returns:
            Whether `found` is complete.
        """
        piece = piece[: self._left_bytes]
        self._left_bytes -= len(piece)
        ended = not self._left_bytes
        if self._chunks is not None:
            try:
                ended = self._chunks.feed(piece)[1] or ended
            except BodyError:
                ended = True  # the code that forwards the body reports the error
            piece = self._chunks.payload()
        return self._header.feed(piece, ended=ended)

    def end(self) -> None:
        """Finish the body: nothing follows, whatever the framing says."""
        self._header.feed(b"", ended=True)
