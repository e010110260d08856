"""Changes the bodies of responses piece by piece on their way from the backend to the client.

Subclasses of `ChangedBody`, such as compression, decide what changes. This module corrects the
framing: a complete body gets a new `Content-Length`, and a streamed one loses its length.
"""

import sys
from abc import ABC, abstractmethod
from typing import Final, Protocol

from meshlb.core.protocols.http.fields import FieldReader, Found, backend_fault, by_name
from meshlb.core.protocols.http.framing import CLOSE, LENGTH_MAX, NONE
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.text.digits import whole_number

BODY_FIELDS: Final = (
    b"accept-ranges",
    b"content-digest",
    b"content-length",
    b"content-md5",
    b"digest",
    b"etag",
    b"repr-digest",
    b"transfer-encoding",
)
"""Fields that describe the exact bytes of a body, and are removed when the body changes."""

DECIDING_FIELDS: Final = (b"cache-control", b"content-encoding", b"content-type", b"vary")
"""Fields that decide whether a body is changed."""

_BODILESS: Final = frozenset((204, 304))
"""Statuses whose responses to GET have no body either."""

_fields = FieldReader(
    (*BODY_FIELDS, *DECIDING_FIELDS),
    passed=DECIDING_FIELDS,
    fields_max=sys.maxsize,  # The parser has already limited their number.
    too_many=502,
    fault=backend_fault,
)


class BodyChange(Protocol):
    """A transformation of one body."""

    def feed(self, piece: bytes) -> bytes:
        """Take `piece`, and return the bytes that can be sent now."""

    def rest(self) -> bytes:
        """Return the bytes still held back when the body has ended."""


class ChangedBody(ABC):
    """One response whose body may change. Its pieces arrive without chunk framing."""

    __slots__ = ("_accepts_chunked", "_change", "_is_framed", "_next")

    def __init__(self, *, accepts_chunked: bool, then: "ChangedBody | None" = None) -> None:
        """Pass the output on to `then`, if given. `accepts_chunked`: the client accepts chunks."""
        self._change: BodyChange | None = None
        self._is_framed = False
        self._next = then
        self._accepts_chunked = accepts_chunked and then is None

    @abstractmethod
    def _look_at(self, response: ResponseHead, found: Found) -> tuple[bytes, BodyChange | None]:
        """Return the lines to add to the head, and the change to the body or None.

        `found` has the fields that `BODY_FIELDS` and `DECIDING_FIELDS` name.
        """

    def begin(self, response: ResponseHead, body: bytes) -> tuple[ResponseHead, bytes]:
        """Return the head and the start of the body. A complete body is changed at once."""
        if response.body.kind is NONE:
            response = self._without_body(response)
        else:
            noted, lines = _fields.split(b"\n%b\r\n" % response.forward)
            added, change = self._look_at(response, by_name(noted))
            if change is None:
                response, body = self._unchanged(response, added, body)
            elif len(body) == response.body.length:
                body = change.feed(body) + change.rest()
                response = response.with_body(added + lines, len(body))
            else:
                self._change = change
                self._is_framed = self._accepts_chunked
                response = response.with_body(added + lines, -1)
                body = self._changed(body)
        return (response, body) if self._next is None else self._next.begin(response, body)

    def _without_body(self, response: ResponseHead) -> ResponseHead:
        """Return the head of the response to a HEAD request (RFC 9110 9.3.2).

        It has the fields that the response to GET would have, but for the length of a changed body,
        which nobody knows.
        """
        length = whole_number(response.field(b"content-length") or b"", at_most=LENGTH_MAX)
        if response.status in _BODILESS or length is None:
            return response
        noted, lines = _fields.split(b"\n%b\r\n" % response.forward)
        whole = response.with_body(response.forward, length)
        added, change = self._look_at(whole, by_name(noted))
        if change is None and not added:
            return response
        return response.carrying(added + (response.forward if change is None else lines))

    def _unchanged(
        self, response: ResponseHead, added: bytes, body: bytes
    ) -> tuple[ResponseHead, bytes]:
        """Return the start of a response that is not changed, but may be framed in chunks."""
        if response.body.length < 0:
            self._is_framed = self._accepts_chunked
            response = response.in_chunks if response.body.kind is CLOSE else response
        if added:
            response = response.carrying(added + response.forward)
        return response, self._framed(body)

    def feed(self, piece: bytes) -> bytes:
        """Take `piece`, and return the bytes that can be sent now."""
        piece = self._changed(piece)
        return self._next.feed(piece) if self._next is not None and piece else piece

    def rest(self, trailers: bytes = b"") -> bytes:
        """Return the bytes still held back, and the end of the framing with these trailer lines."""
        rest = b"" if self._change is None else self._framed(self._change.rest())
        if self._is_framed:
            rest += b"0\r\n%b\r\n" % trailers
        if self._next is None:
            return rest
        return (self._next.feed(rest) if rest else b"") + self._next.rest(trailers)

    def _changed(self, piece: bytes) -> bytes:
        return self._framed(piece if self._change is None else self._change.feed(piece))

    def _framed(self, piece: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(piece), piece) if piece and self._is_framed else piece
