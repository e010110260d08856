"""Writes replies and published messages to one Redis client, in order.

Bytes reach the socket in one of three ways, the cheapest first:

    `send_now`  writes at once, if nothing is queued;
    `_flush`    writes what was queued during one batch of epoll events, in one system call;
    `run`       is a task that writes large amounts, and whatever the kernel did not accept.
"""

__lazy_modules__ = ["meshlb.redis.clients.tls"]

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

import trio

from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import write_some
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.liveness import ClientLiveness
from meshlb.redis.clients.tally import ConnectionTally
from meshlb.redis.clients.tls import RedisTlsStream

UNSENT_BYTES_MAX: Final = 1024 * 1024
"""While more bytes than this are queued for a client, its next request has to wait.

A single reply may be larger: MGET returns many values at once.
"""

WRITE_BYTES: Final = 256 * 1024
"""The most bytes that are joined for one write; a longer message is written separately."""


class OutboxOwner(Abortable, Protocol):
    """The connection that an `Outbox` writes for."""

    def advance_soon(self) -> None:
        """Continue with the requests that had to wait until the client read its replies."""
        ...

    def before_write(self) -> None:
        """Note what the client's acknowledgement of the next bytes would hide."""
        ...

    def on_write_failed(self) -> None:
        """Handle a broken connection whose client has sent requests that may still run."""
        ...


class Outbox:
    """The bytes that are waiting to be written to one client.

    Attributes:
        size_bytes: how much is queued, including what `run` is writing at the moment.
        is_broken: whether a write has failed, so that further replies are dropped.
        on_sent: called when queued bytes have been written or dropped. It is set only while the
            node waits for a safe moment to close the connection, or to hand it over in an upgrade.
    """

    def __init__(
        self,
        owner: OutboxOwner,
        stream: trio.SocketStream | RedisTlsStream,
        descriptor: int,
        *,
        reactor: Reactor,
        scope: trio.CancelScope,
        liveness: ClientLiveness,
        tally: ConnectionTally,
    ) -> None:
        """Write to `stream`, whose socket is `descriptor`.

        Args:
            reactor: the node's epoll loop.
            scope: the scope in which the connection runs; cancelling it disconnects the client.
            liveness: tells whether the client has given up waiting for its replies.
            tally: the connection's counts for the access log.
        """
        self._owner = owner
        self._stream = stream
        self._tls = None if isinstance(stream, trio.SocketStream) else stream
        self._descriptor = descriptor
        self._reactor = reactor
        self._scope = scope
        self._liveness = liveness
        self._tally = tally
        self.size_bytes = 0
        self.is_broken = False
        self.on_sent: Callable[[], None] | None = None
        self._chunks: deque[bytes] = deque()
        self._is_writer_idle = False
        """Whether the task `run` is waiting for `_writer_wakeup`, so that `_flush` may write."""
        self._writer_wakeup = trio.Event()
        self._has_capacity = trio.Event()
        """The event that is set when `size_bytes` falls to `UNSENT_BYTES_MAX` or below."""

    def send_now(self, encoded: bytes) -> None:
        """Write what the kernel accepts immediately, if nothing else is queued; queue the rest."""
        if not self.size_bytes:
            encoded = self._write_some(encoded)
        if encoded:
            self.queue(encoded)

    def queue(self, encoded: bytes) -> None:
        """Queue `encoded`, to be written after the reactor's current batch of events."""
        if not self._chunks:
            self._reactor.call_after_batch(self._flush)
        self._chunks.append(encoded)
        self.size_bytes += len(encoded)

    async def queue_and_wait(self, encoded: bytes) -> None:
        """Queue a reply, and wait until at most `UNSENT_BYTES_MAX` are left in the queue."""
        self.queue(encoded)
        while self.size_bytes > UNSENT_BYTES_MAX:
            self._has_capacity = trio.Event()
            await self._has_capacity.wait()

    def _write_some(self, encoded: bytes) -> bytes:
        """Write what the kernel accepts immediately, and return the rest."""
        if not encoded or self.is_broken:
            return encoded
        self._owner.before_write()
        if self._tls is None:
            sent_bytes = write_some(self._descriptor, encoded)
        else:
            sent_bytes = self._tls.write_some(encoded)
        self._tally.sent_bytes += sent_bytes
        return encoded[sent_bytes:]

    def _flush(self) -> None:
        """Write all that is queued at once. Wake `run` if anything is left."""
        # While `run` is busy, it also writes these bytes, behind its own.
        if not self._is_writer_idle or self._scope.cancel_called:
            return
        # Many subscribers share the bytes of a long message, and joining would copy them.
        if self.size_bytes > WRITE_BYTES:
            self._writer_wakeup.set()
            return

        try:
            unsent = self._write_some(b"".join(self._chunks))
            self._chunks.clear()
            self.size_bytes = len(unsent)
            if unsent:
                self._chunks.append(unsent)
                self._writer_wakeup.set()
            elif self.on_sent is not None:
                self.on_sent()
        except Exception:
            abort_after_bug(self._owner)

    def abort(self) -> None:
        """End the connection. The reactor calls this if its call of `_flush` raises."""
        self._scope.cancel()

    def wake_writer(self) -> None:
        """Make `run` notice that the client is leaving."""
        self._writer_wakeup.set()

    async def run(self, client: ClientState) -> None:
        """Write what `_flush` has left; return once `client` is leaving and nothing is queued."""
        while self._chunks or not client.is_leaving:
            if not self._chunks:
                self._writer_wakeup = trio.Event()
                self._is_writer_idle = True
                try:
                    await self._writer_wakeup.wait()
                finally:
                    self._is_writer_idle = False
                continue

            batch = [self._chunks.popleft()]
            batch_bytes = len(batch[0])
            while self._chunks and batch_bytes + len(self._chunks[0]) <= WRITE_BYTES:
                batch.append(self._chunks.popleft())
                batch_bytes += len(batch[-1])
            await self._send_or_drop(b"".join(batch))
            self.size_bytes -= batch_bytes
            if self.on_sent is not None:
                self.on_sent()

            was_full = self.size_bytes + batch_bytes > UNSENT_BYTES_MAX
            if was_full and self.size_bytes <= UNSENT_BYTES_MAX:
                self._has_capacity.set()
                self._owner.advance_soon()

    async def _send_or_drop(self, encoded: bytes) -> None:
        """Write `encoded`, or drop it if the connection is broken."""
        if self.is_broken:
            return
        self._owner.before_write()
        try:
            await self._stream.send_all(encoded)
        except trio.BrokenResourceError:
            if not self._liveness.is_waiting():
                raise
            # The client has closed without giving up, like a shell that pipes in a file and reads
            # no replies. So its remaining requests still run for a short time.
            self.is_broken = True
            self._owner.on_write_failed()
        else:
            self._tally.sent_bytes += len(encoded)
