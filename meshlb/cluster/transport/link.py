"""One established TCP connection to a member: encrypted, ordered and batched.

Messages wait in an outbox. Everything that is queued at a flush is sent as one sealed (encrypted
and authenticated) frame, as far as it fits. A peer is disconnected if it does not read until the
outbox is full, stalls in the middle of a frame, or falls silent; it resumes on a new link.

The reactor reads and writes, over plain TCP or inside TLS, so that no frame costs a task switch. A
flush writes as much as the kernel accepts. The link's one task only checks timeouts.

Spec: protocol/spec/sealing.md, "Stream frames".
"""

import math
import os
import socket
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final, Literal, Protocol, cast

import trio

from meshlb.cluster.transport.unsendable import encode_or_report
from meshlb.core.clock.ticks import TICK_S, next_tick
from meshlb.errors import SealError, WireError
from meshlb.hooks import LateBound
from meshlb.model import Address, NodeName
from meshlb.net.containment import abort_after_bug
from meshlb.net.deadlines import GRACE_S, LATE_S
from meshlb.net.reactor import READ, WRITE, Reactor
from meshlb.net.sockets.tcp import silent_s, since_last_ack_s, stalled_s, unacked_bytes
from meshlb.net.tls.between_nodes import MemberStream, MutualTls, TlsStream
from meshlb.wire.codec import decode, join
from meshlb.wire.handshake import Identity, SecureStream
from meshlb.wire.limits import FRAME_PLAIN_BYTES_MAX, MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import STREAM_MESSAGES, Message

OUTBOX_BYTES_MAX: Final = 16 * 1024 * 1024
"""The limit for bytes queued for a peer. Beyond it the link closes, and the peer reconnects.

It allows for twice the contents of a full replication log, and for a transfer of the stick table in
addition. Large Redis values take turns; see `core.consensus.send_window`.
"""

OUTBOX_LOW_WATER_BYTES: Final = 512 * 1024
"""The low-water mark: below it the outbox accepts bulk messages, such as a table transfer."""

READ_BYTES: Final = 128 * 1024

KEEPALIVE_S: Final = 4.5
"""How often an idle link sends an empty frame: twice within `RECEIVE_TIMEOUT_S`.

With 32 members these are most of an idle node's packets. SWIM's probes, not links, determine
whether a member is alive.
"""

RECEIVE_TIMEOUT_S: Final = 10.0
"""The time without a whole frame after which a link is closed, even if single bytes trickle in."""

SEND_TIMEOUT_S: Final = 10.0
"""How long a peer may take to accept a frame before the link is closed."""

ACK_S_MAX: Final = 0.06
"""The longest pause between the acknowledgements of a kernel that gets a steady flow of bytes."""

CloseReason = Literal[
    "hung-up", "broken", "silent", "stalled", "outbox-full", "malformed", "replaced", "refused",
    "gone", "key-removed", "certificate", "shutdown",
]  # fmt: skip
"""Why a link ended. `gone`: the member is dead or has left. `key-removed`: the cluster has removed
the secret that authenticated the link. `certificate`: this node no longer trusts the member's
certificate."""

_ARRAY_HEADER_BYTES_MAX: Final = 5
"""The largest MessagePack array header, which precedes the messages of a frame."""


class MessageReceiver(Protocol):
    """Takes what arrives on a link; `Dispatcher` implements this."""

    def deliver(self, link: Link, messages: tuple[Message, ...]) -> None:
        """Handle the messages of one frame, or of several that have arrived together."""


class Link:
    """An authenticated TCP connection to `peer`. All methods except `run` are synchronous."""

    def __init__(
        self,
        stream: MemberStream,
        established: SecureStream,
        *,
        reactor: Reactor,
        dialled: Address | None,
        now: float,
        on_low: Callable[[], None],
        on_unknown: Callable[[int], None] = lambda type_id: None,
    ) -> None:
        """Take ownership of an established stream.

        Args:
            stream: the stream, which the link closes.
            established: the outcome of the handshake.
            reactor: moves the bytes while `run` runs.
            dialled: the address that this node dialled; None if the peer dialled.
            now: the time in monotonic seconds.
            on_low: called when a write has left the outbox below `OUTBOX_LOW_WATER_BYTES`.
            on_unknown: called with the type id of a message that only a later version knows.
        """
        self.peer: Identity = established.peer
        self.name: NodeName = established.peer.name
        self.key_id = established.key_id
        """The id of the cluster secret that authenticated the handshake."""
        self.dialect = established.dialect
        """The protocol version and the features that the two sides have negotiated."""
        self._supported_types = established.dialect.message_classes
        """The message types that the peer understands."""
        self.dialled_address = dialled
        self.opened_at = now
        self.is_open = True
        """Whether the link is in use; once it has started to close, `enqueue` drops messages."""
        self.close_reason: CloseReason | None = None
        self.silence_before_reset_s = 0.0
        """If the peer's machine has reset the link: for how long it had sent no packet when this
        machine last sent one. After a cut, a reset only comes in answer to such a packet."""
        self.last_packet_age_s = 0.0
        """The age of the peer's last packet, usually its close, when the link ended.

        The age is high if this process was stalled when the packet arrived.
        """
        self._on_outbox_space = on_low
        self._on_unknown = on_unknown
        self._stream = stream
        self._established = established
        self._outbox: deque[bytes] = deque()
        self.outbox_bytes = 0
        """The size of all messages that are in no frame yet; at most `OUTBOX_BYTES_MAX`."""
        self._cancel_scope = trio.CancelScope()
        self._reactor = reactor
        self._tls = stream if isinstance(stream, TlsStream) else None
        self._socket = (stream.raw if isinstance(stream, TlsStream) else stream).socket
        self._descriptor = self._socket.fileno()
        self._receiver = LateBound[MessageReceiver]()
        self._is_registered = False
        self._unwritten = b""
        """The rest of a frame that the kernel has not accepted yet, as it goes on the wire."""
        self._now = trio.lowlevel.current_clock().current_time
        self._received_at = self._sent_at = now
        self._stalled_since = math.inf
        """When the kernel first accepted only a part of the current frame."""
        self._sleep_scope = trio.CancelScope()
        """The scope in which `_watch_timeouts` sleeps until the next check of the timeouts."""

    @property
    def has_outbox_space(self) -> bool:
        """Whether the link is open and below its low-water mark, so it accepts bulk messages."""
        return self.is_open and self.outbox_bytes < OUTBOX_LOW_WATER_BYTES

    @property
    def is_acknowledged(self) -> bool:
        """Whether the peer's kernel has acknowledged all that was written, or has just done so."""
        sock = cast("socket.socket", self._socket)
        return self.is_open and (not unacked_bytes(sock) or since_last_ack_s(sock) < ACK_S_MAX)

    def is_accepted_by(self, tls: MutualTls) -> bool:
        """Return whether the peer's certificate is valid under these settings."""
        return tls.accepts(self._stream, self.name)

    def supports(self, kind: type[Message]) -> bool:
        """Return whether the peer understands messages of `kind`; no others may be sent."""
        return kind in self._supported_types

    def send(self, *messages: Message) -> None:
        """Queue those of `messages` that the peer understands, until `flush`."""
        try:
            for message in messages:
                if type(message) in self._supported_types and (
                    encoded := encode_or_report(message)
                ):
                    self.enqueue(encoded)
        except Exception:  # A stream must not go on without one of its messages.
            abort_after_bug(self)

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

    def send_encoded(self, batch: list[bytes]) -> None:
        """Queue and flush encoded messages; most batches fit one frame, and skip the outbox."""
        has_no_backlog = self.is_open and not (self._outbox or self._unwritten)
        if has_no_backlog and 0 < len(batch) <= MESSAGES_PER_FRAME_MAX:
            plaintext = join(batch)
            if len(plaintext) <= FRAME_PLAIN_BYTES_MAX:
                self._write_frame(plaintext)
                return
        self.enqueue_all(batch)
        self.flush()

    def flush(self) -> None:
        """Write queued messages, as far as the kernel accepts them; the others follow later."""
        try:
            while self._outbox and not self._unwritten:
                self._write_frame(join(self._next_batch()))
        except Exception:
            abort_after_bug(self)

    def close(self, reason: CloseReason) -> None:
        """Close the link; only the first reason is kept."""
        if self._is_registered:
            self._is_registered = False
            self._reactor.unregister(self._descriptor)
        if self.is_open:
            self.is_open = False
            self.close_reason = reason
            with suppress(OSError):  # The socket may be closed already.
                age_s = since_last_ack_s(cast("socket.socket", self._socket))
                self.last_packet_age_s = age_s if age_s < math.inf else 0.0
            self._outbox.clear()
            self.outbox_bytes = 0
            self._cancel_scope.cancel()

    def abort(self) -> None:
        """Close the link because of a bug; called by the reactor."""
        self.close("broken")

    async def run(self, receiver: MessageReceiver) -> CloseReason:
        """Move bytes until the link ends, then close the stream and return the reason."""
        self._receiver.bind(receiver)
        try:
            # The read that ended the handshake may have included the first frames.
            self._receive(self._established.trailing_data)
            if self._tls is not None:  # The handshake may have left records in TLS's buffers.
                self._receive_records(self._tls, b"")
            if self.is_open:
                interest = READ | WRITE if self._unwritten else READ
                self._reactor.register(self._descriptor, self.on_event, interest)
                self._is_registered = True
                with self._cancel_scope:
                    await self._watch_timeouts()
        finally:
            self.close("shutdown")
            await trio.aclose_forcefully(self._stream)
        assert self.close_reason is not None
        return self.close_reason

    # Time --------------------------------------------------------------------------------

    async def _watch_timeouts(self) -> None:
        """Check the timeouts, and send keep-alives, until the link closes."""
        while self.is_open:
            with trio.CancelScope(
                deadline=self._check_timeouts(trio.current_time())
            ) as self._sleep_scope:
                await trio.sleep_forever()
            if trio.current_time() > self._sleep_scope.deadline + LATE_S:
                self._extend_timeouts(trio.current_time())

    def _extend_timeouts(self, now: float) -> None:
        """Give the peer a little more time, as this process was suspended and could do no I/O."""
        self._received_at = max(self._received_at, now - RECEIVE_TIMEOUT_S + GRACE_S)
        if self._unwritten:
            self._stalled_since = max(self._stalled_since, now - SEND_TIMEOUT_S + GRACE_S)

    def _check_timeouts(self, now: float) -> float:
        """Close a silent or stalled link, keep an idle one alive; return when to check again."""
        if now >= self._received_at + RECEIVE_TIMEOUT_S:
            self.close("silent")
        elif self._unwritten:
            if now >= self._stalled_since + SEND_TIMEOUT_S:
                self.close("stalled")
        elif now >= self._sent_at + KEEPALIVE_S:
            # Normally the outbox is empty, so this sends an empty frame as a keep-alive.
            self._write_frame(join(self._next_batch()))
            self.flush()

        write_due_at = (
            self._stalled_since + SEND_TIMEOUT_S if self._unwritten else self._sent_at + KEEPALIVE_S
        )
        due_at = min(self._received_at + RECEIVE_TIMEOUT_S, write_due_at)
        # Check a little early, at a periodic tick at which the process is awake anyway. Traffic
        # has usually moved the deadline by then, which saves a wake-up.
        return next_tick(due_at - 2 * TICK_S) if due_at > now + 2 * TICK_S else due_at

    # Reading -----------------------------------------------------------------------------

    def on_event(self, event: int) -> None:
        """Handle a socket that is ready or broken."""
        if event & WRITE:
            self._resume_writing()
            if event == WRITE or not self.is_open:
                return
        try:
            chunk = os.read(self._descriptor, READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self._note_error(error)
            self.close("broken")
            return
        if not chunk:
            self.close("hung-up")
        elif self._tls is None:
            self._receive(chunk)
        else:
            self._receive_records(self._tls, chunk)

    def read_now(self) -> None:
        """Deliver what has arrived, without waiting for the reactor to report it."""
        if self._is_registered:
            self.on_event(READ)

    def _note_error(self, error: OSError) -> None:
        """Note a reset; the kernel reports it only once, to a read or to a write."""
        if isinstance(error, ConnectionResetError):
            sock = cast("socket.socket", self._socket)
            with suppress(OSError):  # Only a TCP socket has these times.
                heard_s = min(since_last_ack_s(sock), silent_s(sock))
                self.silence_before_reset_s = heard_s - stalled_s(sock)

    def _receive_records(self, tls: TlsStream, chunk: bytes) -> None:
        """Decrypt `chunk` with TLS and deliver the result; close the link if TLS has ended."""
        self._receive(tls.decrypt(chunk))
        if tls.close_reason is not None:
            self.close(tls.close_reason)

    def _receive(self, chunk: bytes) -> None:
        """Deliver the messages of the frames that `chunk` completes."""
        received: list[Message] = []
        is_malformed = False
        try:
            for plaintext in self._established.opener.receive(chunk):
                messages = decode(plaintext, self._on_unknown)
                for message in messages:
                    if type(message) not in STREAM_MESSAGES:
                        raise WireError("received a message that is not allowed on a stream")
                # Until the socket is registered, the reactor's cached time may be long past.
                if self._is_registered:
                    self._received_at = self._reactor.now
                received += messages
        except SealError, WireError:
            is_malformed = True
        # The frames before a malformed one are valid, so they are delivered first.
        if received and self.is_open:
            self._receiver.get().deliver(self, tuple(received))
        if is_malformed:
            self.close("malformed")

    # Writing -----------------------------------------------------------------------------

    def _next_batch(self) -> list[bytes]:
        """Take as many messages from the front of the outbox as fit one frame."""
        free_bytes = FRAME_PLAIN_BYTES_MAX - _ARRAY_HEADER_BYTES_MAX
        outbox = self._outbox
        if self.outbox_bytes <= free_bytes and len(outbox) <= MESSAGES_PER_FRAME_MAX:
            all_messages = list(outbox)
            outbox.clear()
            self.outbox_bytes = 0
            return all_messages
        batch: list[bytes] = []
        while outbox and len(outbox[0]) <= free_bytes and len(batch) < MESSAGES_PER_FRAME_MAX:
            encoded = outbox.popleft()
            free_bytes -= len(encoded)
            batch.append(encoded)
        # The batch has used the difference between the frame's capacity and what is still free.
        self.outbox_bytes -= FRAME_PLAIN_BYTES_MAX - _ARRAY_HEADER_BYTES_MAX - free_bytes
        return batch

    def _write_frame(self, plaintext: bytes) -> None:
        """Encrypt and write a frame; any part that the kernel does not accept is written later."""
        frame = self._established.sealer.seal(plaintext)
        if self._tls is not None:
            frame = self._tls.encrypt(frame)
        self._sent_at = self._now()
        if (written := self._write_some(frame)) < len(frame):
            self._unwritten = frame[written:]
            self._stalled_since = self._sent_at
            self._sleep_scope.deadline = min(
                self._sleep_scope.deadline, self._stalled_since + SEND_TIMEOUT_S
            )
            if self._is_registered:
                self._reactor.watch(self._descriptor, READ | WRITE)

    def _write_some(self, content: bytes) -> int:
        """Return how many bytes the kernel took; if the link is broken, a later read shows that."""
        try:
            return os.write(self._descriptor, content)
        except OSError as error:
            self._note_error(error)
            return 0

    def _resume_writing(self) -> None:
        """Write the rest of a frame, then everything queued, until the kernel accepts no more."""
        self._sent_at = self._now()
        self._unwritten = self._unwritten[self._write_some(self._unwritten) :]
        self.flush()
        if not self._unwritten:
            self._reactor.watch(self._descriptor, READ)
        if self.has_outbox_space:
            self._on_outbox_space()
