"""Buffers the body of a response, so that a slow client does not occupy the backend.

Nothing is held back: a piece is stored only while the client has not taken the one before it. The
pieces go to a `Spool`, which keeps them in memory or in a file. If that overflows, the backend is
paused until the client has caught up, and the rest of the response is streamed without a buffer.
"""

from collections.abc import Callable
from typing import Final

from meshlb.errors import UpstreamError
from meshlb.net.stream import READ_BYTES
from meshlb.outcomes import Reason
from meshlb.proxy.buffers.memory_and_disk_limits import BODY_LIMIT, Overflow
from meshlb.proxy.buffers.spool import Spool
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.upstream.connections.http1 import Upstream

EXTRA_READS_MAX: Final = 15
"""The most extra reads from a backend after one epoll event. With only one read in each pass of the
event loop, the backend would be read no faster than each of its hundreds of clients is served.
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
        client_accepts_more: bool,
    ) -> None:
        """Continue the response from `upstream`, whose head has already gone to `connection`.

        Args:
            client_accepts_more: whether the client can take more bytes right now.
        """
        self.backend = upstream.backend
        self._context = context
        self._connection = connection
        self._state = state
        self._upstream: Upstream | None = upstream
        """The backend connection; None once it has sent everything that it will."""
        self._spool: Spool | None = None
        """The bytes that wait for the client; None while there are none."""
        self._is_client_full = not client_accepts_more
        self._has_overflowed = False
        """Whether a spool has overflowed, so that no new one is made."""
        self._is_read_scheduled = False
        self._on_end: Callable[[], None] | None = None

    @property
    def has_stored_bytes(self) -> bool:
        """Whether some of the body is stored here."""
        return self._spool is not None

    def send(self, piece: bytes) -> bool:
        """Forward `piece`, or store it. Return False to pause the backend."""
        if self._spool is None:
            if self._has_overflowed or not self._is_client_full:
                # A full client pauses the backend only if buffering has been given up. Otherwise
                # the next piece is stored.
                return self._deliver(piece) or not self._has_overflowed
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
        if not self._is_read_scheduled:
            self._is_read_scheduled = True
            self._context.reactor.call_after_batch(self._read_more)
        return self._spool.has_capacity

    def _read_more(self) -> None:
        """Read what else the backend has sent, as far as the spool has space for it."""
        budget_bytes = EXTRA_BYTES_MAX
        for _ in range(EXTRA_READS_MAX):
            spool = self._spool
            upstream = self._upstream
            if spool is None or upstream is None or not spool.has_capacity:
                break
            # This passes the bytes to `send`, by way of the exchange.
            read_bytes = upstream.read(max(READ_BYTES, min(spool.free_bytes, LARGE_READ_BYTES)))
            budget_bytes -= read_bytes
            if not read_bytes or budget_bytes <= 0:
                break
        self._is_read_scheduled = False

    def detach_backend(self, on_end: Callable[[], None]) -> None:
        """Detach from the backend, and call `on_end` once all stored bytes have been sent."""
        self._upstream = None
        self._on_end = on_end

    def on_client_drained(self) -> None:
        """Send more, because the client has taken everything."""
        self._is_client_full = False
        # Defer that: an HTTP/2 stream calls this while it is writing, and cannot accept more.
        self._context.reactor.call_after_batch(self._send_more)

    def _send_more(self) -> None:
        """Send as much as the client takes, and resume the backend if there is space again.

        If the backend has finished and everything has been sent, call the callback of
        `detach_backend`.
        """
        while (spool := self._spool) is not None:
            if spool.is_fully_read:  # The client has caught up.
                self._spool = None
                spool.close()
            elif self._is_client_full or not (piece := spool.read()):
                break
            else:
                self._deliver(piece)

        if spool is None:
            can_take_more = not (self._has_overflowed and self._is_client_full)
        else:
            can_take_more = spool.has_capacity
        if self._upstream is not None and can_take_more:
            self._upstream.watch_reading(True)
        elif spool is None and (on_end := self._on_end) is not None:
            self._on_end = None
            on_end()

    def _deliver(self, piece: bytes) -> bool:
        """Send `piece` to the client; return whether the client can take more."""
        self._state.sent_bytes += len(piece)
        self._is_client_full = not self._connection.send(piece)
        return not self._is_client_full

    def on_spool_ready(self) -> None:
        """Continue after disk I/O, which may have freed space, read bytes, or hit a limit."""
        assert self._spool is not None
        if self._spool.overflow is not None and not self._has_overflowed:
            self._stop_buffering(self._spool.overflow)
        self._send_more()

    def _stop_buffering(self, overflow: Overflow) -> None:
        """Give up buffering for the rest of the response, and count why."""
        self._has_overflowed = True
        buffers = self._context.buffers
        buffers.counters.streamed[overflow.label] += 1
        # A body that is merely too large is not logged, unlike a full or failing disk.
        if overflow.label != BODY_LIMIT:
            buffers.log_unbuffered_response(overflow.reason, now=self._context.reactor.now)

    def on_spool_failed(self, reason: str) -> None:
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
