"""Takes the body of a response from its backend faster than the client reads it.

Nothing is held back: a piece is stored only while the client has not taken the one before it. If
there is no room for more, the backend is paused until the client has caught up, and the rest of the
response streams.
"""

from collections.abc import Callable
from typing import Final

from meshlb.errors import UpstreamError
from meshlb.net.stream import READ_BYTES
from meshlb.outcomes import Reason
from meshlb.proxy.buffers.memory_and_disk_limits import BODY_LIMIT, Overflow
from meshlb.proxy.buffers.spool import Spool
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import reporting
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.upstream.connections.http1 import Upstream

EXTRA_READS_MAX: Final = 15
"""The most extra reads from a backend after one epoll event. With one read per batch, the backend
would be read no faster than each of its hundreds of clients is served.
"""

EXTRA_BYTES_MAX: Final = 786_432
"""The most bytes in those extra reads together, since they may all have to be compressed."""

LARGE_READ_BYTES: Final = 262_144
"""The size limit of one extra read. Few large pieces cost Python less than many small ones."""


class BufferedResponse:
    """One response whose body may be buffered.

    Attributes:
        backend: the backend that sends it.
    """

    def __init__(
        self,
        context: ListenerContext,
        connection: ClientConnection,
        state: RequestState,
        upstream: Upstream,
        *,
        is_flowing: bool,
    ) -> None:
        """Continue the response from `upstream`, whose head `connection` has been given.

        `is_flowing`: the connection takes more at once.
        """
        self.backend = upstream.backend
        self._context = context
        self._connection = connection
        self._state = state
        self._upstream: Upstream | None = upstream
        self._spool: Spool | None = None
        self._is_client_full = not is_flowing
        self._streams = self._will_read = False
        self._on_end: Callable[[], None] | None = None

    @property
    def is_behind(self) -> bool:
        """Whether some of the body is stored here."""
        return self._spool is not None

    def send(self, piece: bytes) -> bool:
        """Forward `piece`, or store it. Return False to pause the backend."""
        if self._spool is None:
            if self._streams or not self._is_client_full:
                return self._deliver(piece) or not self._streams
            context = self._context
            file_bytes_max = context.buffers.settings.body_disk_bytes
            self._spool = Spool(
                context.buffers,
                context.reactor,
                context.nursery,
                self,
                file_bytes_max=file_bytes_max,
            )
        self._spool.append(piece)
        if not self._will_read:
            self._will_read = True
            self._context.reactor.call_after_batch(self._read_on)
        return self._spool.has_room

    def _read_on(self) -> None:
        """Take what else the backend has written, as far as there is room."""
        left_bytes = EXTRA_BYTES_MAX
        for _ in range(EXTRA_READS_MAX):
            spool = self._spool
            upstream = self._upstream
            if spool is None or upstream is None or not spool.has_room:
                break
            read_bytes = upstream.read(max(READ_BYTES, min(spool.room_bytes, LARGE_READ_BYTES)))
            left_bytes -= read_bytes
            if not read_bytes or left_bytes <= 0:
                break
        self._will_read = False

    def end_with(self, on_end: Callable[[], None]) -> None:
        """Detach from the backend, and call `on_end` once all stored bytes have been sent."""
        self._upstream = None
        self._on_end = on_end

    def drained(self) -> None:
        """Send more, because the client has taken everything."""
        self._is_client_full = False
        # An HTTP/2 stream calls this while it is writing, when it cannot accept more.
        self._context.reactor.call_after_batch(self._send_on)

    def _send_on(self) -> None:
        """Send as much as the client takes, and resume the backend if there is room."""
        while (spool := self._spool) is not None:
            if spool.is_read:
                self._spool = None
                spool.close()
            elif self._is_client_full or not (piece := spool.read()):
                break
            else:
                self._deliver(piece)
        has_room = not (self._streams and self._is_client_full) if spool is None else spool.has_room
        if self._upstream is not None and has_room:
            self._upstream.watch_reading(True)
        elif spool is None and (on_end := self._on_end) is not None:
            self._on_end = None
            on_end()

    def _deliver(self, piece: bytes) -> bool:
        self._state.sent_bytes += len(piece)
        self._is_client_full = not self._connection.send(piece)
        return not self._is_client_full

    def on_spool_ready(self) -> None:
        """Continue to send, and to receive if there is room for more."""
        assert self._spool is not None
        if self._spool.overflow is not None and not self._streams:
            self._stream_after(self._spool.overflow)
        self._send_on()

    def _stream_after(self, overflow: Overflow) -> None:
        self._streams = True
        space = self._context.buffers
        space.counters.streamed[overflow.why] += 1
        if overflow.why != BODY_LIMIT:
            space.log_streaming(overflow.reason, now=self._context.reactor.now)

    def on_spool_lost(self, reason: str) -> None:
        """Break the response off, because a part of it is gone."""
        reporting.log_failure(self._state, UpstreamError(503, reason, outcome=Reason.BUFFER_FULL))
        self.abort()

    def abort(self) -> None:
        """Abort the client's connection."""
        self._connection.abort()

    def close(self) -> None:
        """Free the stored bytes, and drop all callbacks."""
        spool = self._spool
        self._spool = None
        self._upstream = None
        self._on_end = None
        if spool is not None:
            spool.close()
