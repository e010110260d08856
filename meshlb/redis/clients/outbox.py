"""Writes replies and published messages to one Redis client, in order.

Bytes reach the socket in one of three ways, the cheapest first:

    `send_now`  writes at once, if nothing is queued;
    `_flush`    writes what was queued during one batch of epoll events, in one system call;
    `run`       is a task that writes large amounts, and whatever the kernel did not accept.

What is left to `run` is the client's backlog, which counts against the node's `ReplyBudget`.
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
from meshlb.redis.protocol.replies import LongReply
from meshlb.redis.reply_budget import SMALL_REPLY_BYTES, ReplyBudget
from meshlb.redis.time_slices import TaskPace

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

    def cut_for_budget(self) -> None:
        """End the connection, because other clients need the memory that its backlog takes."""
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
        budget: ReplyBudget,
    ) -> None:
        """Write to `stream`, whose socket is `descriptor`.

        Args:
            reactor: the node's epoll loop.
            scope: the scope in which the connection runs; cancelling it disconnects the client.
            liveness: tells whether the client has given up waiting for its replies.
            tally: the connection's counts for the access log.
            budget: the node's budget for replies and messages.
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
        self._budget = budget
        self._chunks: list[bytes] = []
        """The bytes for the next `_flush`, which follow those in `_backlog`."""
        self._backlog: deque[bytes | LongReply] = deque()
        """All that `run` has to write; it removes the first item only once that is written."""
        self._is_closed = False
        self._is_writer_idle = False
        """Whether the task `run` is waiting for `_writer_wakeup`, so that `_flush` may write."""
        self._writer_wakeup = trio.Event()
        self._has_capacity = trio.Event()
        """The event that is set when `is_full` may have become false."""

    @property
    def unsent_bytes_max(self) -> int:
        """How much may be queued before the client's next request has to wait."""
        return SMALL_REPLY_BYTES if self._budget.ordinary.is_used_up else UNSENT_BYTES_MAX

    @property
    def is_full(self) -> bool:
        """Whether the client has to read before its next request may start."""
        return bool(self._backlog) and self.size_bytes > self.unsent_bytes_max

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
        # Many subscribers share the bytes of a long message, and `_flush` would copy them.
        if self.size_bytes > WRITE_BYTES:
            self._extend_backlog()

    def queue_reply(self, reply: bytes | LongReply) -> None:
        """Queue a reply, which may be one that is encoded while it is written."""
        if isinstance(reply, bytes):
            self.queue(reply)
        else:
            self.size_bytes += reply.size_bytes
            self._extend_backlog(reply)

    async def wait_for_capacity(self) -> None:
        """Wait until the client has read enough for its next request to start."""
        while self.is_full:
            self._has_capacity = trio.Event()
            await self._has_capacity.wait()

    def _extend_backlog(self, *replies: LongReply) -> None:
        """Leave all queued bytes to `run`, and then `replies`."""
        items: list[bytes | LongReply] = [*self._chunks, *replies]
        self._chunks.clear()
        if self._is_closed or not items:
            return
        self._backlog += items
        for item in items:
            self._budget.hold(item)
        self._writer_wakeup.set()
        self._budget.note_backlog(self)

    def _pop_backlog(self) -> None:
        """Remove the first item of the backlog, and give it back to the budget."""
        self._budget.release(self._backlog.popleft())

    def cut_off(self) -> None:
        """Disconnect the client; the budget calls this."""
        self._owner.cut_for_budget()
        self.close()

    def close(self) -> None:
        """Drop the backlog, and keep none from now on, because the connection is ending."""
        self._is_closed = True
        while self._backlog:
            self._pop_backlog()
        self._budget.note_progress(self, has_backlog=False)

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
        if self._scope.cancel_called or not self._chunks:
            return
        # While `run` is busy, it also writes these bytes, behind its own.
        if self._backlog or not self._is_writer_idle:
            self._extend_backlog()
            return

        try:
            unsent = self._write_some(b"".join(self._chunks))
            self._chunks.clear()
            self.size_bytes = len(unsent)
            if unsent:
                self._chunks.append(unsent)
                self._extend_backlog()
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
        while self._chunks or self._backlog or not client.is_leaving:
            self._extend_backlog()
            if not self._backlog:
                self._writer_wakeup = trio.Event()
                self._is_writer_idle = True
                try:
                    await self._writer_wakeup.wait()
                finally:
                    self._is_writer_idle = False
                continue

            first = self._backlog[0]
            if isinstance(first, bytes):
                written_bytes = await self._write_chunks()
            else:
                await self._write_long_reply(first)
                written_bytes = first.size_bytes
            if self._is_closed:
                continue
            self._pop_backlog()
            self.size_bytes -= written_bytes
            self._budget.note_progress(self, has_backlog=bool(self._backlog))
            del first  # An idle writer must not keep a reply in memory.
            if self.on_sent is not None:
                self.on_sent()
            if not self.is_full:
                self._has_capacity.set()
                self._owner.advance_soon()

    async def _write_chunks(self) -> int:
        """Join the first chunks of the backlog into one item, write it, and return its size."""
        batch: list[bytes] = []
        batch_bytes = 0
        for item in self._backlog:
            if not isinstance(item, bytes) or (batch and batch_bytes + len(item) > WRITE_BYTES):
                break
            batch.append(item)
            batch_bytes += len(item)
        joined = b"".join(batch)
        for _ in batch:
            self._pop_backlog()
        batch.clear()
        self._backlog.appendleft(joined)
        self._budget.hold(joined)
        await self._send_or_drop(joined)
        return batch_bytes

    async def _write_long_reply(self, reply: LongReply) -> None:
        """Encode `reply` only as fast as the client reads it."""
        batch = bytearray()
        pace = TaskPace()
        for piece in reply.pieces:
            batch += piece
            if len(batch) < WRITE_BYTES:
                await pace.yield_if_due()
                continue
            await self._send_or_drop(batch)
            if self.is_broken or self._is_closed:
                return
            self._budget.note_progress(self, has_backlog=True)
            batch = bytearray()
        await self._send_or_drop(batch)

    async def _send_or_drop(self, encoded: bytes | bytearray) -> None:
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
