"""One established stream to a member: sealed, ordered and batched.

`Link` owns the outbox, the frames, and when the link ends. Everything that is queued at a flush is
sent as one sealed frame. A peer is disconnected if it does not read until the outbox is full,
stalls in the middle of a frame, or falls silent; it resumes on a new link.

Two kinds of link move the bytes:

* `SocketLink`, over plain TCP: the reactor reads and writes, so that no frame costs a task switch.
  A flush writes as much as the kernel accepts. The link's one task only checks timeouts.
* `StreamLink`, inside TLS: one task reads and one writes.

Must not know what the messages mean.

Spec: protocol/spec/sealing.md, "Stream frames".
"""

import math
import os
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection
from typing import Final, Literal

import trio

from meshlb.core.clock.ticks import TICK_S, next_tick
from meshlb.errors import SealError, WireError
from meshlb.model import Address, NodeName
from meshlb.net import own_time
from meshlb.net.deadlines import GRACE_S, LATE_S
from meshlb.net.reactor import READ, WRITE, Reactor
from meshlb.net.sockets.tcp import write_some
from meshlb.net.tls.between_nodes import MutualTls
from meshlb.wire.codec import decode, encode_message, join
from meshlb.wire.handshake import Identity, SecureStream
from meshlb.wire.limits import FRAME_PLAIN_BYTES_MAX, MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import STREAM_MESSAGES, Message

OUTBOX_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limit for bytes queued for a peer: twice the deltas of a full replication log, and a pull in
addition. Beyond it the stream ends, and the peer resumes on a new one."""

OUTBOX_BYTES_LOW: Final = 512 * 1024
"""Below this the outbox has room for messages that can wait, such as those of a pull."""

READ_BYTES: Final = 128 * 1024

KEEPALIVE_S: Final = 4.5
"""How often an idle link sends an empty batch: twice within `SILENCE_S`. With 32 members these are
most of an idle node's packets. Probes, not links, determine whether a member is alive."""

SILENCE_S: Final = 10.0
"""The time without a whole frame after which a link is closed, even if single bytes trickle in."""

STALL_S: Final = 10.0
"""How long a peer may take to accept a frame before the link is closed."""

CloseReason = Literal[
    "hung-up", "broken", "silent", "stalled", "outbox-full", "malformed", "replaced", "refused",
    "gone", "key-removed", "certificate", "shutdown",
]  # fmt: skip
"""Why a link ended. `gone`: the member is dead or has left. `key-removed`: the cluster has removed
the secret that authenticated the link. `certificate`: this node no longer trusts the member's
certificate."""

_ARRAY_HEADER_BYTES_MAX: Final = 5

Deliver = Callable[["Link", tuple[Message, ...]], None]
"""Handles the messages of one frame, or of several that have arrived together."""


class Link(ABC):
    """A stream to `peer`. All methods except `run` are synchronous."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        established: SecureStream,
        *,
        dialled: Address | None,
        now: float,
        on_low: Callable[[], None],
        on_unknown: Callable[[int], None] = lambda type_id: None,
    ) -> None:
        """Take ownership of an established stream.

        Args:
            stream: the stream, which the link closes.
            established: the outcome of the handshake.
            dialled: the address that this node dialled; None if the peer dialled.
            now: the time in monotonic seconds.
            on_low: called when a write has left the outbox below `OUTBOX_BYTES_LOW`.
            on_unknown: called with the type id of a message that only a later version knows.
        """
        self.peer: Identity = established.peer
        self.name: NodeName = established.peer.name
        self.key_id = established.key_id
        self.dialect = established.dialect
        self._kinds = established.dialect.kinds
        self.dialled = dialled
        self.opened_at = now
        self.is_open = True
        """Whether the link is in use; once it has started to close, `enqueue` drops messages."""
        self.close_reason: CloseReason | None = None
        self._on_low = on_low
        self._on_unknown = on_unknown
        self._stream = stream
        self._established = established
        self._outbox: deque[bytes] = deque()
        self.outbox_bytes = 0
        """The size of all messages that are in no frame yet; at most `OUTBOX_BYTES_MAX`."""
        self._scope = trio.CancelScope()

    @property
    def is_low(self) -> bool:
        """Whether the outbox has room for messages that can wait, such as those of a pull."""
        return self.is_open and self.outbox_bytes < OUTBOX_BYTES_LOW

    def is_accepted_by(self, tls: MutualTls) -> bool:
        """Return whether the peer's certificate is valid under these settings."""
        return tls.accepts(self._stream, self.name)

    def supports(self, kind: type[Message]) -> bool:
        """Return whether the peer understands messages of `kind`; no others may be sent."""
        return kind in self._kinds

    def send(self, *messages: Message) -> None:
        """Queue those of `messages` that the peer understands, until `flush`."""
        for message in messages:
            if type(message) in self._kinds:
                self.enqueue(encode_message(message))

    def enqueue(self, encoded: bytes) -> None:
        """Queue an encoded message until `flush`, after all earlier ones."""
        if not self.is_open:
            return
        if self.outbox_bytes + len(encoded) > OUTBOX_BYTES_MAX:
            self.close("outbox-full")
            return
        self._outbox.append(encoded)
        self.outbox_bytes += len(encoded)

    def enqueue_all(self, encoded: Collection[bytes]) -> None:
        """Queue several encoded messages in their order; see `enqueue`."""
        size_bytes = sum(map(len, encoded))
        if self.outbox_bytes + size_bytes > OUTBOX_BYTES_MAX:
            self.close("outbox-full")
        if self.is_open:
            self._outbox += encoded
            self.outbox_bytes += size_bytes

    @abstractmethod
    def flush(self) -> None:
        """Send queued messages as soon as the peer accepts them."""

    def close(self, reason: CloseReason) -> None:
        """Close the link; only the first reason is kept."""
        if self.is_open:
            self.is_open, self.close_reason = False, reason
            self._outbox.clear()
            self.outbox_bytes = 0
            self._scope.cancel()

    async def run(self, deliver: Deliver) -> CloseReason:
        """Move bytes until the link ends, then close the stream and return the reason."""
        try:
            with self._scope:
                await self._move(deliver)
        finally:
            self.close("shutdown")
            await trio.aclose_forcefully(self._stream)
        assert self.close_reason is not None
        return self.close_reason

    @abstractmethod
    async def _move(self, deliver: Deliver) -> None:
        """Read and write until the link is closed, which cancels this."""

    def _receive(self, chunk: bytes, deliver: Deliver) -> bool:
        """Handle bytes of the peer; return True if they completed a frame."""
        heard: list[Message] = []
        has_frame = is_malformed = False
        try:
            for plain in self._established.opener.receive(chunk):
                messages = decode(plain, self._on_unknown)
                if not STREAM_MESSAGES.issuperset(map(type, messages)):
                    raise WireError("received a type of message that is not allowed on a stream")
                has_frame = True
                heard += messages
        except (SealError, WireError):
            is_malformed = True
        if heard:
            deliver(self, tuple(heard))
        if is_malformed:
            self.close("malformed")
        return has_frame

    def _next_frame(self) -> bytes:
        return self._established.sealer.seal(join(self._next_batch()))

    def _next_batch(self) -> list[bytes]:
        """Take as many messages from the front of the outbox as fit one frame."""
        room = FRAME_PLAIN_BYTES_MAX - _ARRAY_HEADER_BYTES_MAX
        outbox = self._outbox
        if self.outbox_bytes <= room and len(outbox) <= MESSAGES_PER_FRAME_MAX:
            everything = list(outbox)
            outbox.clear()
            self.outbox_bytes = 0
            return everything
        batch: list[bytes] = []
        while outbox and len(outbox[0]) <= room and len(batch) < MESSAGES_PER_FRAME_MAX:
            encoded = outbox.popleft()
            room -= len(encoded)
            batch.append(encoded)
        self.outbox_bytes -= FRAME_PLAIN_BYTES_MAX - _ARRAY_HEADER_BYTES_MAX - room
        return batch


class SocketLink(Link):
    """A link over a plain TCP connection."""

    def __init__(
        self,
        stream: trio.SocketStream,
        established: SecureStream,
        *,
        reactor: Reactor,
        dialled: Address | None,
        now: float,
        on_low: Callable[[], None],
        on_unknown: Callable[[int], None] = lambda type_id: None,
    ) -> None:
        """Take ownership of a stream, see `Link`; `reactor` moves its bytes after `run`."""
        super().__init__(
            stream, established, dialled=dialled, now=now, on_low=on_low, on_unknown=on_unknown
        )
        self._reactor = reactor
        self._descriptor = stream.socket.fileno()
        self._deliver: Deliver = lambda link, messages: None
        self._is_registered = False
        self._unwritten = b""
        self._heard_at = self._said_at = now
        self._stuck_since = math.inf
        self._nap = trio.CancelScope()

    def flush(self) -> None:
        """Write queued messages, as far as the kernel accepts them."""
        if self._outbox and not self._unwritten and self.is_open:
            self._write()

    def close(self, reason: CloseReason) -> None:
        """Close the link; only the first reason is kept."""
        if self._is_registered:
            self._is_registered = False
            self._reactor.unregister(self._descriptor)
        super().close(reason)

    def abort(self) -> None:
        """Close the link because of a bug; called by the reactor."""
        self.close("broken")

    # Time --------------------------------------------------------------------------------

    async def _move(self, deliver: Deliver) -> None:
        self._deliver = deliver
        self._receive(self._established.rest, deliver)
        if self.is_open:
            self._reactor.register(self._descriptor, self.on_event, self._interest)
            self._is_registered = True
        while True:
            with trio.CancelScope(deadline=self._check_time(trio.current_time())) as self._nap:
                await trio.sleep_forever()
            if trio.current_time() > self._nap.deadline + LATE_S:
                self._excuse(trio.current_time())

    def _excuse(self, now: float) -> None:
        """Give the peer a little more time, as this node was suspended."""
        self._heard_at = max(self._heard_at, now - SILENCE_S + GRACE_S)
        if self._unwritten:
            self._stuck_since = max(self._stuck_since, now - STALL_S + GRACE_S)

    def _check_time(self, now: float) -> float:
        """Close a silent or stalled link, keep an idle one alive; return when to check again."""
        if now >= self._heard_at + SILENCE_S:
            self.close("silent")
        elif self._unwritten:
            if now >= self._stuck_since + STALL_S:
                self.close("stalled")
        elif now >= self._said_at + KEEPALIVE_S:
            self._unwritten = self._next_frame()
            self._write()
        waits_until = (
            self._stuck_since + STALL_S if self._unwritten else self._said_at + KEEPALIVE_S
        )
        due_at = min(self._heard_at + SILENCE_S, waits_until)
        # The process is awake at the tick before, and mostly finds the time put off by then.
        return next_tick(due_at - 2 * TICK_S) if due_at > now + 2 * TICK_S else due_at

    # Bytes -------------------------------------------------------------------------------

    @property
    def _interest(self) -> int:
        return READ | WRITE if self._unwritten else READ

    def on_event(self, event: int) -> None:
        """Handle a socket that is ready or broken."""
        if event & WRITE and self._unwritten:
            self._write()
            if self.is_low:
                self._on_low()
        if self.is_open and event & ~WRITE:
            self._read()

    def _read(self) -> None:
        try:
            chunk = os.read(self._descriptor, READ_BYTES)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self.close("broken")
            return
        if not chunk:
            self.close("hung-up")
        elif self._receive(chunk, self._deliver):
            self._heard_at = self._reactor.now

    def _write(self) -> None:
        """Write the rest of a frame, then everything queued, until the kernel accepts no more."""
        had_to_wait = bool(self._unwritten)
        now = self._said_at = trio.current_time()
        while self._unwritten or self._outbox:
            frame = self._unwritten or self._next_frame()
            self._unwritten = frame[write_some(self._descriptor, frame) :]
            if self._unwritten:
                break
            self._stuck_since = math.inf
        if self._unwritten and self._stuck_since == math.inf:
            self._stuck_since = now
            self._nap.deadline = min(self._nap.deadline, now + STALL_S)
        if self._is_registered and had_to_wait != bool(self._unwritten):
            self._reactor.watch(self._descriptor, self._interest)


class StreamLink(Link):
    """A link over any stream, such as TLS."""

    _queued: trio.Event | None = None
    """Wakes the writer after it has found an empty outbox."""

    def flush(self) -> None:
        """Make the writer send queued messages."""
        if self._outbox and self._queued is not None:
            self._queued.set()

    async def _move(self, deliver: Deliver) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            await self._read(deliver)

    async def _read(self, deliver: Deliver) -> None:
        chunk = self._established.rest
        with own_time.move_on_after(SILENCE_S) as silence:
            while True:
                if self._receive(chunk, deliver):
                    silence.deadline = own_time.current_time() + SILENCE_S
                try:
                    chunk = bytes(await self._stream.receive_some(READ_BYTES))
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    self.close("broken")
                    return
                if not chunk:
                    self.close("hung-up")
                    return
        if silence.cancelled_caught:
            self.close("silent")

    async def _write(self) -> None:
        while True:
            if not self._outbox:
                self._queued = trio.Event()
                with trio.move_on_after(KEEPALIVE_S):
                    await self._queued.wait()
            with own_time.move_on_after(STALL_S) as stall:
                try:
                    await self._stream.send_all(self._next_frame())
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    self.close("broken")
                    return
            if stall.cancelled_caught:
                self.close("stalled")
                return
            if self.outbox_bytes < OUTBOX_BYTES_LOW:
                self._on_low()
