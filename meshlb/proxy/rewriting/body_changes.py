"""Changes the bodies of responses piece by piece on their way from the backend to the client.

Subclasses of `BodyEditor`, such as compression, decide what changes. This module corrects the
framing: a complete body gets a new `Content-Length`, and a streamed one loses its length.
"""

import sys
from abc import ABC, abstractmethod
from typing import Final, Protocol

from meshlb.core.protocols.http.fields import FieldReader, FieldsByName, backend_fault, by_name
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

_BODILESS_STATUSES: Final = frozenset((204, 304))
"""The statuses whose responses have no body, even if the request is a GET."""

_field_reader = FieldReader(
    (*BODY_FIELDS, *DECIDING_FIELDS),
    forwarded_names=DECIDING_FIELDS,
    fields_max=sys.maxsize,  # The parser has already limited their number.
    too_many_status=502,
    make_error=backend_fault,
)
"""Extracts the fields of both lists, and passes on all lines except those of `BODY_FIELDS`."""


class BodyTransform(Protocol):
    """A transformation of one body."""

    def feed(self, piece: bytes) -> bytes:
        """Take `piece`, and return the bytes that can be sent now."""

    def finish(self) -> bytes:
        """Return the bytes still held back when the body has ended."""


class BodyEditor(ABC):
    """Edits one response whose body may change, and frames the result for the client.

    The pieces of the body arrive without chunk framing. Several editors can form a chain, in which
    only the last one adds that framing.
    """

    __slots__ = ("_accepts_chunked", "_change", "_next", "_writes_chunks")

    def __init__(self, *, accepts_chunked: bool, next_editor: BodyEditor | None = None) -> None:
        """Prepare for one response.

        Args:
            accepts_chunked: the client accepts chunked transfer encoding.
            next_editor: the next editor in the chain, which gets the output of this one.
        """
        self._change: BodyTransform | None = None
        self._writes_chunks = False
        self._next = next_editor
        self._accepts_chunked = accepts_chunked and next_editor is None

    @abstractmethod
    def _choose_change(
        self, response: ResponseHead, fields: FieldsByName
    ) -> tuple[bytes, BodyTransform | None]:
        """Return the header lines to add, and the transformation of the body; None: it stays.

        `fields` has the values of the fields that `BODY_FIELDS` and `DECIDING_FIELDS` name.
        """

    def begin(self, response: ResponseHead, body: bytes) -> tuple[ResponseHead, bytes]:
        """Return the head and the start of the body to send; `body` is what has arrived so far.

        A complete body is changed at once.
        """
        if response.body.kind is NONE:
            response = self._edit_bodiless(response)
        else:
            fields, kept_lines = _field_reader.split(b"\n%b\r\n" % response.lines_to_forward)
            added_lines, change = self._choose_change(response, by_name(fields))
            if change is None:
                response, body = self._unchanged(response, added_lines, body)
            elif len(body) == response.body.length:  # The body is complete.
                body = change.feed(body) + change.finish()
                response = response.with_body(added_lines + kept_lines, len(body))
            else:
                self._change = change
                self._writes_chunks = self._accepts_chunked
                # The new length is unknown, which -1 stands for.
                response = response.with_body(added_lines + kept_lines, -1)
                body = self._transform(body)
        return (response, body) if self._next is None else self._next.begin(response, body)

    def _edit_bodiless(self, response: ResponseHead) -> ResponseHead:
        """Return the head of the response to a HEAD request (RFC 9110 9.3.2).

        It has the fields that the response to GET would have, except for the length of a changed
        body, which is unknown.
        """
        length = whole_number(response.field(b"content-length") or b"", at_most=LENGTH_MAX)
        if response.status in _BODILESS_STATUSES or length is None:
            return response
        fields, kept_lines = _field_reader.split(b"\n%b\r\n" % response.lines_to_forward)
        response_to_get = response.with_body(response.lines_to_forward, length)
        added_lines, change = self._choose_change(response_to_get, by_name(fields))
        if change is None and not added_lines:
            return response
        return response.with_fields(
            added_lines + (response.lines_to_forward if change is None else kept_lines)
        )

    def _unchanged(
        self, response: ResponseHead, added_lines: bytes, body: bytes
    ) -> tuple[ResponseHead, bytes]:
        """Return the start of a response that is not changed, but may be framed in chunks."""
        if response.body.length < 0:  # The body is chunked, or ends with the connection.
            self._writes_chunks = self._accepts_chunked
            response = response.chunked_copy if response.body.kind is CLOSE else response
        if added_lines:
            response = response.with_fields(added_lines + response.lines_to_forward)
        return response, self._as_chunk(body)

    def feed(self, piece: bytes) -> bytes:
        """Take `piece`, and return the bytes that can be sent now."""
        piece = self._transform(piece)
        return self._next.feed(piece) if self._next is not None and piece else piece

    def finish(self, trailers: bytes = b"") -> bytes:
        """Return the bytes still held back, and the end of the framing with these trailer lines."""
        output = b"" if self._change is None else self._as_chunk(self._change.finish())
        if self._writes_chunks:
            output += b"0\r\n%b\r\n" % trailers
        if self._next is None:
            return output
        return (self._next.feed(output) if output else b"") + self._next.finish(trailers)

    def _transform(self, piece: bytes) -> bytes:
        return self._as_chunk(piece if self._change is None else self._change.feed(piece))

    def _as_chunk(self, piece: bytes) -> bytes:
        """Return `piece` as a chunk if the output is chunked. An empty chunk would end the body."""
        return b"%x\r\n%b\r\n" % (len(piece), piece) if piece and self._writes_chunks else piece
