"""Buffers a whole request body before a backend gets it, so slow uploads do not occupy backends.

The body is kept until the exchange ends, for retries. A chunked one is sent with `Content-Length`.
"""

from copy import copy
from typing import Final, Protocol

from meshlb.config.values.kinds import show_size
from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.framing import CHUNKED, LENGTH, NO_BODY, Body, ChunkedReader
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import DownstreamError
from meshlb.proxy.buffers.memory_and_disk_limits import BODY_LIMIT
from meshlb.proxy.buffers.spool import Spool
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.upstream.connections.http1 import Upstream

_CONTINUE_RESPONSE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"

_CHUNKED_BODY_FIELDS: Final = (b"expect", b"trailer", b"transfer-encoding")
"""The fields that no longer apply once a chunked body is complete."""


class RequestOwner(Protocol):
    """The part of an `Exchange`, which proxies one request, that its buffered request uses."""

    def on_body_buffered(self, request: RequestHead) -> None:
        """Find a backend for `request`, whose head now states the length of the buffered body."""

    def on_buffer_failed(self, error: DownstreamError) -> None:
        """End the exchange, whose body cannot be buffered."""

    def resume_upload(self) -> None:
        """Continue, because the backend has been given the whole body."""

    def allows_trailer(self, name: bytes) -> bool:
        """Return whether the backend may get a trailer with the lower-case `name`."""

    def abort(self) -> None:
        """Abort the client's connection."""


class BufferedRequest:
    """One request whose body is collected in a `Spool`: in memory, or in a file if it is large.

    Attributes:
        trailers: the trailer lines that followed the body, which only an HTTP/2 backend can get.
        is_sent: whether the latest backend connection has been given the whole body.
    """

    def __init__(
        self,
        context: ListenerContext,
        connection: ClientConnection,
        owner: RequestOwner,
        request: RequestHead,
        max_body_bytes: int,
    ) -> None:
        """Prepare for the body of `request`. `max_body_bytes` is the route's limit; 0: none."""
        self._request = request
        self.trailers = b""
        self.is_sent = False
        self._context = context
        self._connection = connection
        self._owner = owner
        settings = context.buffers.settings
        # Take the lower of two limits, with the name of its option for the error message.
        self._bytes_max, self._limit_option = min(
            (max_body_bytes, "max_body")
            if max_body_bytes
            else (settings.body_disk_bytes, "node.buffers.body_disk"),
            (settings.disk_bytes, "node.buffers.disk"),
        )
        self._spool = Spool(
            context.buffers, context.reactor, context.nursery, self, file_bytes_max=self._bytes_max
        )
        self._chunked_reader: ChunkedReader | None = None
        if request.body.kind is CHUNKED:
            self._chunked_reader = ChunkedReader(
                decode=True, is_trailer_allowed=owner.allows_trailer
            )
        self._is_receiving = True
        self._upstream: Upstream | None = None
        """The backend connection to which the body is being sent, if any."""

    # From the client

    def begin(self) -> None:
        """Begin to read the body from the client, unless its Content-Length is too large."""
        if self._request.body.length > self._bytes_max:
            self._refuse_too_large()
            return
        # No backend has the request yet, so this node answers the expectation itself.
        if self._request.expect_continue:
            continue_response = self._context.heads.response_parser.parse(
                _CONTINUE_RESPONSE, method=self._request.method
            )
            self._connection.write_interim(continue_response)
        self._read_more()

    def store(self, piece: bytes) -> bool:
        """Store a piece of the body. Return False to pause the client.

        The connection has already checked the piece's chunked framing, which is removed here.
        """
        if self._chunked_reader is not None:
            self._chunked_reader.feed(piece)
            piece = self._chunked_reader.payload()
        if self._spool.size_bytes + len(piece) > self._bytes_max:
            self._refuse_too_large()
            return False
        self._spool.append(piece, is_last=not self._connection.uploading)
        self.finish_if_complete()
        # A client that has sent its whole body need not be paused.
        return self._spool.has_capacity or not self._is_receiving

    def finish_if_complete(self) -> None:
        """Pass the request on to its owner if the body is complete, but only once."""
        if not self._is_receiving or self._connection.uploading:
            return
        self._is_receiving = False
        if self._chunked_reader is None:
            self.trailers = self._connection.trailers_after_length() or b""
        else:
            self.trailers = self._chunked_reader.trailers
        self._owner.on_body_buffered(_with_length(self._request, self._spool.size_bytes))

    def _read_more(self) -> None:
        if self._is_receiving:
            self._connection.read_body()
            self.finish_if_complete()

    def _refuse_too_large(self) -> None:
        limit = show_size(self._bytes_max)
        reason = (
            f"expected a body of at most {limit}, found a larger one: see `{self._limit_option}`"
        )
        self._refuse(BODY_LIMIT, DownstreamError(413, reason))

    def _refuse(self, label: str, error: DownstreamError) -> None:
        """Count a refusal under `label`, and end the exchange with `error`."""
        self._context.buffers.counters.refused[label] += 1
        self._owner.on_buffer_failed(error)

    # To a backend

    @property
    def is_sending(self) -> bool:
        """Whether a backend connection is waiting for more of the body."""
        return self._upstream is not None

    def send_to(self, upstream: Upstream) -> None:
        """Send the body from its first byte to `upstream`, which has the head."""
        self._upstream = upstream
        self.is_sent = False
        self._spool.rewind()
        self.send_more()

    def send_more(self) -> None:
        """Send more of the body, until the backend's socket is full or the disk has to be read."""
        while (upstream := self._upstream) is not None:
            if self._spool.is_fully_read:  # Everything has been sent.
                self._upstream = None
                self.is_sent = True
                self._owner.resume_upload()
            elif upstream.backlog or not (piece := self._spool.read()):
                return  # `resume_upload` of the exchange, or `on_spool_ready`, continues.
            else:
                upstream.progress_at = self._context.reactor.now
                upstream.send(piece)

    def stop_sending(self) -> None:
        """Detach from the backend connection without sending the rest of the body."""
        self._upstream = None
        self.is_sent = False

    # The spool

    def on_spool_ready(self) -> None:
        """Continue after disk I/O: send the body if it is complete, or else receive more."""
        if not self._is_receiving:
            self.send_more()
        elif (overflow := self._spool.overflow) is not None:
            self._refuse(overflow.label, DownstreamError(503, overflow.reason))
        elif self._spool.has_capacity:
            self._read_more()

    def on_spool_failed(self, reason: str) -> None:
        """End the exchange, because a part of the body is gone."""
        self._owner.on_buffer_failed(DownstreamError(503, reason))

    def abort(self) -> None:
        """Abort the client's connection; the spool calls this after an internal error."""
        self._owner.abort()

    def close(self) -> None:
        """Free the body."""
        self._is_receiving = False
        self._upstream = None
        self._spool.close()


def _with_length(request: RequestHead, size_bytes: int) -> RequestHead:
    """Return a copy of `request` with a fixed body length of `size_bytes`, and no `Expect`."""
    with_length = copy(request)
    with_length.body = Body(LENGTH, size_bytes) if size_bytes else NO_BODY
    with_length.expect_continue = False
    if request.body.kind is CHUNKED:
        length_line = b"Content-Length: %d\r\n" % size_bytes
        with_length.lines_to_forward = (
            without_fields(request.lines_to_forward, _CHUNKED_BODY_FIELDS) + length_line
        )
    elif request.expect_continue:
        with_length.lines_to_forward = without_fields(request.lines_to_forward, (b"expect",))
    return with_length
