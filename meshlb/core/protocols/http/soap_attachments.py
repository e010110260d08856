"""Finds the envelope in a SOAP message with attachments.

MTOM and SOAP with Attachments are `multipart/related` (RFC 2387); older stacks send DIME
(draft-nielsen-dime-02). The readers here take a message in pieces, and stop after the envelope. The
parsers of Python's `email` would wait for the attachments. `BodyScanner` limits how many bytes the
readers get.
"""

import binascii
import re
import struct
from collections.abc import Callable
from typing import Final

from meshlb.core.protocols.http.body_scanner import BodyReader

_PARAMETER: Final = re.compile(rb';\s*+([\w-]++)\s*+=\s*+(?:"((?:[^"\\]|\\.)*)"?|([^\s;]*+))')
_FIELD: Final = re.compile(rb"\n([\w-]++):(.*+(?:\n[ \t].*+)*)")
_HEAD_END: Final = re.compile(rb"\n\r?\n")

BOUNDARY_BYTES_MAX: Final = 256
"""The longest boundary that is searched for. RFC 2046 allows 70 bytes."""

_TRANSFER_DECODERS: Final[dict[bytes, Callable[[bytes], bytes]]] = {
    b"base64": binascii.a2b_base64,
    b"quoted-printable": binascii.a2b_qp,
}


def parameters_of(content_type: bytes) -> dict[bytes, bytes]:
    """Return the parameters of a Content-Type by their lower-case names."""
    return {
        name.lower(): quoted or unquoted
        for name, quoted, unquoted in _PARAMETER.findall(content_type)
    }


def _content_id(value: bytes) -> bytes:
    """Return a Content-ID without its brackets, which some stacks leave out."""
    return value.removeprefix(b"cid:").strip(b"<>")


class RootPartReader:
    """Searches the root part of a `multipart/related` body, which holds the envelope.

    The root part is the one that the `start` parameter names, or else the first.
    """

    def __init__(self, content_type: bytes, open_root: Callable[[bytes], BodyReader]) -> None:
        """Start a message; `open_root` returns the reader for a root part's Content-Type."""
        parameters = parameters_of(content_type)
        self._delimiter = b"\n--" + parameters.get(b"boundary", b"")[:BOUNDARY_BYTES_MAX]
        self._root_id = _content_id(parameters.get(b"start", b""))
        self._open_root = open_root
        self._root: BodyReader | None = None
        self._decode: Callable[[bytes], bytes] | None = None
        """The decoder for the root part's Content-Transfer-Encoding; None if it needs none."""
        # With this LF in front, a boundary on the very first line matches `_delimiter` too.
        self._unread = bytearray(b"\n")
        self._is_in_head = False

    @property
    def found(self) -> dict[str, bytes]:
        """The session keys that have been found in the root part, by name."""
        return {} if self._root is None else self._root.found

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece, and return whether the search is finished."""
        unread = self._unread
        # A delimiter may begin in the last bytes of the previous piece.
        search_from = max(0, len(unread) - len(self._delimiter))
        unread += piece

        # Alternately skip to the next part and read its headers, until it is the root part.
        while self._root is None:
            advance = self._read_head if self._is_in_head else self._skip_part
            if not advance(search_from):
                return ended  # More bytes are needed.
            self._is_in_head = not self._is_in_head
            search_from = 0

        if self._decode is None:  # XML has an end of its own, so the delimiter is not needed.
            self._unread = bytearray()
            return self._root.feed(bytes(unread), ended=ended)

        # An encoded part is decoded all at once. If it is cut off, use its complete lines.
        if not ended and unread.find(self._delimiter, search_from) < 0:
            return False
        encoded, closing_delimiter, _ = bytes(unread).partition(self._delimiter)
        try:
            content = self._decode(encoded if closing_delimiter else encoded.rpartition(b"\n")[0])
        except binascii.Error:
            return True
        return self._root.feed(content, ended=True)

    def _skip_part(self, search_from: int) -> bool:
        """Drop everything up to the next part; return whether one begins."""
        delimiter_start = self._unread.find(self._delimiter, search_from)
        if delimiter_start >= 0:
            del self._unread[: delimiter_start + len(self._delimiter)]
        return delimiter_start >= 0

    def _read_head(self, search_from: int) -> bool:
        """Read the headers of a part, and open it if it is the root; return False if incomplete."""
        end = _HEAD_END.search(self._unread, search_from)
        if end is None:
            return False
        head = bytes(self._unread[: end.end()])
        del self._unread[: len(head)]
        fields = {name.lower(): value.strip() for name, value in _FIELD.findall(head)}
        if self._root_id in (b"", _content_id(fields.get(b"content-id", b""))):
            self._root = self._open_root(fields.get(b"content-type", b""))
            encoding = fields.get(b"content-transfer-encoding", b"")
            self._decode = _TRANSFER_DECODERS.get(encoding.lower())
        return True


_DIME_HEAD: Final = struct.Struct("!2xHHH4x")
"""The head of a record, with the lengths of the options, the id and the type that follow it."""


class DimeReader:
    """Reads the first record of a DIME message, which has the envelope."""

    def __init__(self, envelope_reader: BodyReader) -> None:
        self.found = envelope_reader.found
        self._envelope_reader = envelope_reader
        self._head: bytearray | None = bytearray()
        """The bytes that have arrived, until the record's head is complete; then None."""

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece, and return whether the search is finished."""
        if (head := self._head) is not None:
            head += piece
            if len(head) < _DIME_HEAD.size:
                return ended
            # The envelope follows the options, the id and the type, each padded to 4 bytes.
            padded_lengths = (length + -length % 4 for length in _DIME_HEAD.unpack_from(head))
            envelope_start = _DIME_HEAD.size + sum(padded_lengths)
            if len(head) < envelope_start:
                return ended
            piece = bytes(head[envelope_start:])
            self._head = None
        return self._envelope_reader.feed(piece, ended=ended)
