"""The kernel relay: a BPF program moves the messages of tunnels, without waking this process.

`KernelRelay` owns the program with its sockmap (`net.bpf.relay_program`), the pairs of slots in the
sockmap, and the one task that polls for the delivery of redirected bytes. The two sockets of a
tunnel have the slots `slot` and `slot ^ 1`. `RelayedEnd` owns when the kernel may carry the bytes
from one end of a tunnel to the other one, and how many.

Each direction of a tunnel that the kernel may carry is in one of these states:

    UNMAPPED    the sockets are not in the sockmap yet; bytes go through user space
                → USER        after some messages, once everything that both sockets had received
                              was read: the program would get partly read data again
                → UNMAPPABLE  if the sockets cannot be put into the sockmap; this is final
    USER        the program passes what arrives to user space, which sends it to the peer
                → KERNEL      once all passed bytes have been sent, and the peer keeps up
    KERNEL      the program puts what arrives into the peer's send queue, within a credit
                → USER        when the program passes bytes, as the credit is used up, or on a FIN
                → DELIVERING  if redirected bytes are still in flight at that moment
    DELIVERING  the passed bytes, or the FIN, wait for the redirected bytes before them
                → USER        once the peer's TCP has taken those

The reasons lie in how the kernel redirects:

- Redirected bytes wait in a queue of the peer's socket that has no limit, and that is discarded
  when the socket is closed. The credit limits it to a part of the peer's send buffer beyond what
  its far end has acknowledged. Further bytes are passed to user space, which has back-pressure. The
  program sends a notice at half of the credit, so a peer that keeps reading gets new credit in
  time.
- Bytes or a FIN from user space would overtake that queue. Both therefore wait until the peer's TCP
  has taken all redirected bytes. The kernel does not announce that, so `KernelRelay.run` polls for
  it.
- Nothing can be spliced from a socket in the sockmap, and the socket cannot leave the sockmap
  before it is closed. A tunnel that begins with bulk data therefore stays in user space, and so
  does a silent one: the relay is meant for messages.
- The program reports through its ring buffer. Epoll reports only the FIN of a socket that the
  kernel carries, because the relay exists to avoid a wake-up for each message.
"""

import secrets
import socket
from array import array
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, Literal

import structlog
import trio

from meshlb.errors import RelayError
from meshlb.net.bpf.calls import BpfError
from meshlb.net.bpf.relay_program import (
    COLUMNS,
    FORWARDED,
    LIMIT,
    LOW,
    NOTICED,
    PASSED,
    REDIRECTED,
    RelayProgram,
)
from meshlb.net.reactor import BROKEN, READ, WRITE, Reactor, end_failed
from meshlb.net.sockets.tcp import acked_bytes, is_unix, silent_s, taken_bytes, unacked_bytes
from meshlb.net.stream import HUNG_UP, ReactorStream
from meshlb.records import dataclass
from meshlb.tunnel.relay_check import check_kernel
from meshlb.tunnel.tunnel import SockmapSlot, Tunnel, TunnelEnd, TunnelState

log = structlog.get_logger()

CREDIT_FRACTION: Final = 4
"""The credit is the peer's send buffer divided by this, so that redirected bytes soon fit."""

CREDIT_BYTES_MAX: Final = 1 << 20
"""The largest credit: the most bytes that wait in the kernel for one reader beyond its buffer."""

UNMAPPED, UNMAPPABLE, USER, KERNEL, DELIVERING = range(5)
"""The states of a direction; see the module's docstring."""


class RelayedEnd(TunnelEnd):
    """One end of a tunnel that the kernel relay may carry.

    Attributes:
        slot: the slot of the socket in the sockmap; -1: it is in none.
        relay: the kernel relay to which the sockmap belongs.
        state: the state of the direction from this end to the peer; see the module's docstring.
    """

    __slots__ = (
        "_messages",
        "_passed_bytes",
        "relay",
        "slot",
        "state",
    )

    _messages: int
    """The number of small reads in a row."""
    _passed_bytes: int
    """The bytes that the program has passed to user space from this socket, and that were read."""
    peer: "RelayedEnd"

    def join(self, relay: "KernelRelay", peer: "RelayedEnd") -> None:
        """Belong to `relay`, which carries this end and `peer` as soon as possible."""
        self.relay = relay
        self.peer = peer
        self.slot = -1
        self.state = UNMAPPED
        self._messages = self._passed_bytes = 0

    def on_inserted(self, slot: int) -> None:
        """Note that the socket is in the sockmap. The program passes everything to user space."""
        self.slot = slot
        self._passed_bytes = 0
        self.relay.program.rows[slot * COLUMNS + NOTICED] = 1

    def resume_at(self, slot: SockmapSlot) -> None:
        """Continue with a slot from another process.

        The program passes everything to user space.
        """
        self.slot = slot.number
        self.state = USER if self.peer.slot >= 0 else UNMAPPABLE
        self._passed_bytes = slot.passed_bytes
        self.relay.counted[self.slot] = self._rows(REDIRECTED)

    def stay_in_kernel(self, slot: int) -> None:
        """Continue after a rest in which the kernel carried the bytes."""
        self.slot = slot
        self.state = KERNEL
        self._interest = HUNG_UP
        self._passed_bytes = self._rows(FORWARDED)

    @property
    def sockmap_slot(self) -> "tuple[KernelRelay | None, int]":
        """The kernel relay, and the slot of this end in its sockmap; -1: none yet."""
        return self.relay, self.slot

    @property
    def may_rest(self) -> bool:
        """Whether this end has been silent so far, or the kernel carries its bytes."""
        if self.state == KERNEL:
            return self._interest == HUNG_UP and not (self.ended or self.shut or self.muted)
        return self.state == UNMAPPED and not self._messages and super().may_rest

    def state_to_move(self) -> TunnelState:
        """Return everything that another process needs to continue with this end and its slot."""
        if self.slot < 0:
            return super().state_to_move()
        slot = SockmapSlot(self.relay.name, self.slot, self._passed_bytes)
        return replace(super().state_to_move(), slot=slot)

    @property
    def may_splice(self) -> bool:
        """Whether bytes can be spliced: not in the sockmap, where splice(2) misses passed bytes."""
        return self.slot < 0 and super().may_splice

    def start(self) -> None:
        """Forward what has arrived before the start; then let the kernel carry the rest."""
        if self.state <= USER:  # After the peer's start, the kernel may carry both.
            super().start()
            self._offload()

    def on_event(self, event: int) -> None:
        """Move one read's worth of bytes, then let the kernel continue if it can."""
        if event & WRITE:
            self.flush()
            if self.closed:
                return
            event &= self._interest | BROKEN  # The peer may have continued, and changed this end.
        if event & (READ | HUNG_UP) or (event & BROKEN and self._interest & (READ | HUNG_UP)):
            self._relay_read()
            self._offload()
        elif event & BROKEN:
            if self.peer.state == KERNEL and not (self.shut or self.deaf or self.lost):
                self.on_broken()  # Otherwise the kernel would keep redirecting to a dead socket.
            if not self.closed:
                self.mute()

    def on_notice(self) -> None:
        """Handle a notice: bytes were passed to user space, or half of the credit is used up."""
        if self.state != KERNEL:
            return
        self.relay.program.rows[self.slot * COLUMNS + NOTICED] = 0
        # Reading takes the socket's lock, under which the program runs. So either this read finds
        # the bytes that were passed, or the program sees NOTICED cleared and sends a new notice.
        self._relay_read()
        if self.state != KERNEL or self.closed:
            self._offload()
        elif self._is_all_read():
            self._extend_credit()
            self.tunnel.rest_soon()
        else:
            self._listen_for(READ)

    def _pass_on(self, chunk: bytes) -> None:
        self._messages = 0 if self.is_bulky else self._messages + 1
        self._passed_bytes += len(chunk)
        if self.state == KERNEL:
            if not self.is_delivered():
                self.peer.backlog = bytearray(chunk)
                self._await_delivery()
                return
            self.state = USER
        self._listen_for(READ if self.peer.send(chunk) else 0)

    def note_messages(self, count: int) -> None:
        """Count the small reads that the C code has made, and let the kernel continue if it can."""
        self._messages = count
        self.offload()

    def _lose(self) -> None:
        self._listen_for(0)
        if self.state in (KERNEL, DELIVERING) and not self.is_delivered():
            self.tunnel.note_end(self, is_reset=True)
            self.lost = self.ended = True
            self._await_delivery()
        else:
            super()._lose()

    def _end(self) -> None:
        self._listen_for(0)
        if self.slot >= 0 and not self._is_all_read():
            self.relay.await_delivery(self)  # The kernel reports the FIN before the last bytes.
            return
        if self.deaf:
            self._lose()
            return
        self.tunnel.note_end(self)
        self.ended = True
        if self.state == KERNEL and not self.is_delivered():
            self._await_delivery()
            return
        self.state = USER
        if not self.peer.backlog:
            self.peer.on_drained()

    def _await_delivery(self) -> None:
        self.state = DELIVERING
        self._listen_for(0)
        self.relay.await_delivery(self)

    def is_delivered(self) -> bool:
        """Return whether the peer's TCP has taken all redirected bytes, or never will."""
        acked, is_closed = acked_bytes(self.peer.sock)
        written = acked + unacked_bytes(self.peer.sock)
        return is_closed or written - self.relay.bases[self.slot] >= self._rows(REDIRECTED)

    def poll(self) -> None:
        """Continue if redirected bytes are delivered or passed ones readable; else poll again."""
        if self.closed:  # Being sent to another process, which may still refuse the tunnel.
            self.relay.await_delivery(self)
        elif self.state == DELIVERING and self.is_delivered():
            self._on_delivered()
        elif self.state == DELIVERING or not self._relay_read():
            self.relay.await_delivery(self)

    def _on_delivered(self) -> None:
        """Send the bytes or the FIN that waited for the delivery of redirected bytes."""
        self.state = USER
        peer = self.peer
        if peer.backlog:
            peer._watch_writing(True)
            peer.flush()
        else:
            peer.on_drained()
        if self.lost and not self.closed:
            super()._lose()

    def on_drained(self) -> None:
        """Let the kernel carry the next bytes, because all earlier ones have been written."""
        super().on_drained()
        self.peer._offload()

    def _enter_sockmap(self) -> None:
        """Put both sockets into the sockmap, unless one has unread bytes."""
        for end in (self, self.peer):
            if end.ended or end.closed or end.backlog or end._relay_read():
                return
        is_mapped = self.relay.insert(self, self.peer)
        self.state = self.peer.state = USER if is_mapped else UNMAPPABLE
        if is_mapped:
            self._offload()
            self.peer._offload()

    @property
    def is_in_user_space(self) -> bool:
        """Whether the kernel neither carries the bytes nor has redirected ones in flight."""
        return self.state in (UNMAPPED, UNMAPPABLE, USER)

    @property
    def is_receive_queue_empty(self) -> bool:
        """Whether no bytes wait to be read, not even behind bytes redirected to this end."""
        return super().is_receive_queue_empty and (self.slot < 0 or self._is_all_read())

    def pause(self) -> None:
        """Make the program pass everything to user space from now on."""
        if self.state != KERNEL:
            return
        self.relay.program.rows[self.slot * COLUMNS + LIMIT] = 0
        # Reading takes the socket's lock: what was redirected under the old limit is counted now.
        self._relay_read()
        if self.state != KERNEL or self.closed:
            return
        if self.is_delivered():
            self.state = USER
            self._listen_for(0 if self.peer.backlog else READ)
        else:
            self._await_delivery()

    def offload(self) -> None:
        """Let the kernel carry the bytes again, after `pause`."""
        if not self.closed:
            self._offload()

    def _offload(self) -> None:
        """Let the kernel carry the next bytes, unless user space still holds earlier ones."""
        peer = self.peer
        if self.relay.is_paused:
            return
        if self.state == UNMAPPED:
            if self._messages >= self.relay.messages_min and not peer.is_bulky:
                self._enter_sockmap()
            return
        if (
            self.state != USER
            or self.ended
            or self.closed
            or peer.backlog
            or self._interest & (READ | HUNG_UP) != READ
            or not self._is_all_read()
        ):
            return
        if 2 * unacked_bytes(peer.sock) > peer.credit_bytes():
            return  # The reader is slow at the moment, and only user space has back-pressure.
        row = self.slot * COLUMNS
        rows = self.relay.program.rows
        self.relay.bases[self.slot] = taken_bytes(peer.sock) - rows[row + REDIRECTED]
        self._extend_credit()
        rows[row + FORWARDED] = self._passed_bytes
        rows[row + NOTICED] = 0
        self.state = KERNEL
        self._listen_for(HUNG_UP)
        # The program may have passed bytes before it saw that it must send a notice.
        if not self._relay_read() and not self._is_all_read():
            self._listen_for(READ)
        else:
            self.tunnel.rest_soon()

    def _is_all_read(self) -> bool:
        """Return whether all passed bytes were read. They queue behind bytes redirected to here."""
        return self._rows(PASSED) == self._passed_bytes

    def _extend_credit(self) -> None:
        """Allow `credit_bytes` of the peer beyond what its far end has acknowledged."""
        peer = self.peer
        acked, _ = acked_bytes(peer.sock)
        credit = peer.credit_bytes()
        row = self.slot * COLUMNS
        rows = self.relay.program.rows
        redirected = rows[row + REDIRECTED]
        limit = max(0, acked - self.relay.bases[self.slot] + credit)
        left = limit - redirected
        rows[row + LIMIT] = limit
        rows[row + LOW] = redirected + left // 2 if left > credit // 4 else limit

    def credit_bytes(self) -> int:
        """Return how much may be redirected here beyond what the far end has acknowledged."""
        size = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
        return min(size // CREDIT_FRACTION, CREDIT_BYTES_MAX)

    def count_redirected(self) -> None:
        """Count what the kernel has redirected from this end, and note when the last byte came."""
        if self.slot < 0:
            return
        redirected = self._rows(REDIRECTED)
        counted = self.relay.counted[self.slot]
        if redirected == counted:
            return
        self.moved_bytes += redirected - counted
        self.relay.counted[self.slot] = redirected
        self.progress_at = max(self.progress_at, self._reactor.now - silent_s(self.sock))

    def _listen_for(self, reading: int) -> None:
        """Watch for `reading`, and for room to write while there is a backlog."""
        self._watch(reading | WRITE if self._interest & WRITE else reading)

    def _rows(self, column: int) -> int:
        return self.relay.program.rows[self.slot * COLUMNS + column]

    def abandon(self) -> None:
        """Close the socket here; it stays in the sockmap for the other process."""
        self.relay.forget(self)
        super().abandon()

    def close(self) -> None:
        """Take the socket out of the sockmap and close it."""
        if not self.closed:
            if self.slot >= 0:
                self.relay.remove(self)
            super().close()


PAIRS_MAX: Final = 65_536
"""The most tunnels that one process can have in the sockmap; others stay in user space."""

MESSAGES_MIN: Final = 8
"""The number of messages in a row from one end after which the tunnel enters the sockmap.

Entering and leaving it costs about as much as the C code takes for this many round trips.
"""

DELIVERY_PAUSE_S: Final = 0.0005
DELIVERY_PAUSE_S_MAX: Final = 0.05
"""The first and the longest pause between two polls for the delivery of redirected bytes."""


class KernelRelay:
    """One BPF program and the tunnels in its sockmap; one process at a time uses it.

    Attributes:
        bases: by slot, all bytes that the peer's TCP had taken, less those that had been
            redirected to it by then.
        counted: by slot, how many of the redirected bytes the tunnel has counted.
        is_paused: the program passes everything to user space.
        messages_min: see `MESSAGES_MIN`.
        name: unique among the relays of all processes.
        program: the BPF program, its sockmap and its counters.
        tunnels: the number of tunnels in the sockmap.
    """

    def __init__(self, reactor: Reactor, program: RelayProgram, *, name: str | None = None) -> None:
        """Own `program`; `run` serves it, `close` releases it once its tunnels have ended."""
        self.program = program
        self.name = name or secrets.token_hex(8)
        self.tunnels = 0
        self._reactor = reactor
        self.messages_min = MESSAGES_MIN
        self.bases = array("q")
        self.counted = array("q")
        self._slots: list[RelayedEnd | Tunnel | None] = []
        self._free_pairs: list[int] = []
        self.is_paused = self.is_paused_for_good = False
        self._undelivered: set[RelayedEnd] = set()
        self._has_undelivered = trio.Event()
        self._is_closed = False
        reactor.register(self.program.ring_fd, self._on_notices)

    def pair(
        self, downstream: ReactorStream, upstream: ReactorStream
    ) -> tuple[RelayedEnd, RelayedEnd] | None:
        """Return ends for a tunnel of two streams, or None unless both use plain TCP.

        The streams must not be used afterwards.
        """
        if not (_may_join(downstream) and _may_join(upstream)):
            return None
        return self._joined(
            RelayedEnd.of(self._reactor, downstream), RelayedEnd.of(self._reactor, upstream)
        )

    def _joined(self, one: RelayedEnd, other: RelayedEnd) -> tuple[RelayedEnd, RelayedEnd]:
        one.join(self, other)
        other.join(self, one)
        return one, other

    def insert(self, one: RelayedEnd, other: RelayedEnd) -> bool:
        """Put the sockets of both ends, from which everything has been read, into the sockmap.

        Returns:
            False if the tunnel stays in user space, because a connection has just ended or no pair
                of slots is free.
        """
        pair = self._take_pair()
        if pair is None:
            return False
        try:
            self.program.insert(2 * pair, one.sock)
        except BpfError:
            self._free_pairs.append(pair)
            return False
        self.tunnels += 1
        self._fill(one, 2 * pair)
        try:
            self.program.insert(2 * pair + 1, other.sock)
        except BpfError:
            # The other connection has just ended. If the first socket left the sockmap, it would
            # lose what it has received since, so it stays. Its limit is 0: the program passes
            # everything.
            return False
        self._fill(other, 2 * pair + 1)
        return True

    def _fill(self, end: RelayedEnd, slot: int) -> None:
        self.bases[slot] = self.counted[slot] = 0
        self._slots[slot] = end
        end.on_inserted(slot)

    def rest(self, tunnel: Tunnel, slot: int) -> None:
        """Let `tunnel`, with one end at `slot`, rest until a notice for its slots wakes it."""
        if slot >= 0:
            self._slots[slot] = self._slots[slot ^ 1] = tunnel

    def awake(
        self, slot: int, downstream_fd: int, upstream_fd: int, silent_since: float
    ) -> tuple[RelayedEnd, RelayedEnd]:
        """Return the ends of a tunnel that was at rest; the downstream one has `slot`, or -1."""
        client, backend = self._joined(
            RelayedEnd.awake(self._reactor, downstream_fd, silent_since),
            RelayedEnd.awake(self._reactor, upstream_fd, silent_since),
        )
        if slot >= 0:
            for end, its_slot in ((client, slot), (backend, slot ^ 1)):
                end.stay_in_kernel(its_slot)
                self._slots[its_slot] = end
        return client, backend

    def adopt(
        self, downstream: TunnelState, upstream: TunnelState
    ) -> tuple[RelayedEnd, RelayedEnd]:
        """Return the ends of a tunnel that another process has sent, with their slots."""
        ends = self._joined(
            RelayedEnd.adopted(self._reactor, downstream),
            RelayedEnd.adopted(self._reactor, upstream),
        )
        slots = downstream.slot, upstream.slot
        for end, slot in zip(ends, slots, strict=True):
            end.slot = slot.number if slot is not None else -1
        for end, slot in zip(ends, slots, strict=True):
            if slot is not None:
                while len(self._slots) <= slot.number:
                    self._add_pair()
                end.resume_at(slot)
                self._slots[slot.number] = end
        self.tunnels += slots != (None, None)
        return ends

    def pause(self, *, for_good: bool = False) -> None:
        """Pass all bytes to user space, before tunnels move to another process.

        The sockets stay in the sockmap, because one that left it would lose the bytes that the
        program has passed to it. The other process therefore has to continue with the same program.
        Only one process may read the notices of a program, so this one stops.

        Args:
            for_good: `resume` has no effect afterwards.
        """
        if not self.is_paused:
            self._reactor.unregister(self.program.ring_fd)
        self.is_paused = True
        self.is_paused_for_good |= for_good
        self._reactor.catch_up()
        for end in self._ends():
            end.pause()

    def resume(self) -> None:
        """Let the kernel carry bytes again, unless the relay is paused for good."""
        if self.is_paused_for_good:
            return
        if self.is_paused:
            self._reactor.register(self.program.ring_fd, self._on_notices)
        self.is_paused = False
        self._reactor.catch_up()
        for end in self._ends():
            end.offload()

    def _take_pair(self) -> int | None:
        if self._free_pairs:
            return self._free_pairs.pop()
        if len(self._slots) == 2 * self.program.pairs_max:
            return None
        self._add_pair()
        return len(self._slots) // 2 - 1

    def _add_pair(self) -> None:
        self._slots += (None, None)
        self.bases.extend((0, 0))
        self.counted.extend((0, 0))

    def _ends(self) -> Iterator[RelayedEnd]:
        """Yield all ends in the sockmap; tunnels at rest wake up."""
        for slot in range(len(self._slots)):
            end = self._end_at(slot)
            if end is not None:
                yield end

    def _end_at(self, slot: int) -> RelayedEnd | None:
        """Return the end at `slot`; a tunnel at rest wakes up."""
        if slot >= len(self._slots):
            return None  # A notice may come before its tunnel, which another process sends.
        found = self._slots[slot]
        if isinstance(found, Tunnel):
            found.wake()
            found = self._slots[slot]
        assert not isinstance(found, Tunnel)
        return found

    def remove(self, end: RelayedEnd) -> None:
        """Take the socket of `end` out of the sockmap, before it is closed."""
        self.forget(end)
        self._slots[end.slot] = None
        self.program.remove(end.sock)
        if self._slots[end.slot ^ 1] is None:
            self._free_pairs.append(end.slot // 2)
            self.tunnels -= 1

    def forget(self, end: RelayedEnd) -> None:
        """Stop calling `end.poll`."""
        self._undelivered.discard(end)

    def await_delivery(self, end: RelayedEnd) -> None:
        """Call `end.poll` once, after a moment."""
        self._undelivered.add(end)
        self._has_undelivered.set()

    def _on_notices(self, event: int) -> None:
        for slot in self.program.notices():
            end = self._end_at(slot)
            if end is not None:
                try:
                    end.on_notice()
                except Exception:
                    end_failed(end)

    async def run(self) -> None:
        """Poll for deliveries until closed or cancelled."""
        while not self._is_closed:
            if not self._undelivered:
                self._has_undelivered = trio.Event()
                await self._has_undelivered.wait()
            pause_s = DELIVERY_PAUSE_S
            while self._undelivered:
                await trio.sleep(pause_s)
                pause_s = min(pause_s * 2, DELIVERY_PAUSE_S_MAX)
                self._reactor.catch_up()
                for end in list(self._undelivered):
                    if end not in self._undelivered:
                        continue  # Another end's `poll` has closed this one.
                    self._undelivered.discard(end)
                    try:
                        end.poll()
                    except Exception:
                        end_failed(end)
                    if end not in self._undelivered:
                        pause_s = DELIVERY_PAUSE_S

    def close(self) -> None:
        """Release the program. All its tunnels must have ended: they would lose bytes."""
        self._is_closed = True
        self._has_undelivered.set()
        self._reactor.unregister(self.program.ring_fd)
        self.program.close()


@dataclass(frozen=True, slots=True)
class RelayChoice:
    """Whether the kernel relays tunnels, and if not, the reason."""

    active: bool
    reason: str = ""


def open_relay(
    mode: Literal["auto", "off", "required"], reactor: Reactor, *, pairs_max: int
) -> tuple[KernelRelay | None, RelayChoice]:
    """Test whether the kernel can relay tunnels, if the operator wants that, and create a relay.

    Args:
        pairs_max: the number of tunnels that fit; 0: this process has no tunnels and only needs the
            choice.

    Raises:
        RelayError: the mode is "required", and the kernel cannot relay tunnels.
    """
    if mode == "off":
        return None, RelayChoice(False, "switched off in the configuration")
    try:
        check_kernel()
        relay = KernelRelay(reactor, RelayProgram(pairs_max)) if pairs_max else None
    except BpfError as error:
        if mode == "required":
            raise RelayError(f'node.kernel_relay is "required", but {error}') from error
        log.info(
            "kernel relay unavailable: WebSockets and TCP work, but cost more CPU",
            reason=str(error),
        )
        return None, RelayChoice(False, str(error))
    return relay, RelayChoice(True)


def _may_join(stream: ReactorStream) -> bool:
    """Return whether a stream uses TCP, without TLS in this process."""
    return stream.is_plain and not is_unix(stream.sock)
