"""Defines a tunnel, which forwards bytes both ways between a client and a backend.

A tunnel begins after an HTTP upgrade, for example to WebSocket, or at a TCP listener.

`Tunnel` starts and closes both ends, times them out, and renews the session's pin. `TunnelEnd`
moves the bytes.

Two `TunnelEnd`s refer to each other as `peer`. Bytes that are read from one socket are written to
the other one immediately. While the peer has a backlog of unsent bytes, this end is not read, which
creates back-pressure. A FIN is forwarded once the bytes before it have been written, so a
half-closed tunnel continues in its other direction. If TLS has ended without close_notify at one
end, it does so at the other, because that alert would declare a stream complete which may be
truncated.

A reset must not overtake bytes either. When the connection of one end breaks, the other side first
gets all bytes that had come from there, and then a reset. The broken end has two stages:

1. `is_unwritable`: nothing can be sent to it any more, but what it has sent is still read.
2. `is_lost`: nothing is left to read. The tunnel is aborted once the other side has acknowledged
   all bytes.

In both stages, the tunnel is also aborted if the other side takes none of its remaining bytes for
`STALL_S_MAX`.

An idle tunnel hibernates to save memory: it keeps only a `Tunnel` and two descriptors, without
ends, buffers, socket objects or a task. The next event, or access to an end, wakes the tunnel.

A tunnel has no status code, so it reports event flags to the registry: which sides have sent bytes
or closed. By these, the registry counts it as served or failed, at its first `check_deadline` or at
its end; see `outcome_flags`.

In a hot upgrade of the node, `detach` stops a tunnel. `abandon` follows if the next process has
taken it over, and `attach` if not.
"""

__lazy_modules__ = ["meshlb.counters", "meshlb.tunnel.tally"]

import socket
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Protocol, Self

from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.counters import ProxyCounters
from meshlb.errors import Cause
from meshlb.logs.bugs import report_bug
from meshlb.model import SessionKey
from meshlb.net.reactor import BROKEN, READ, WRITE, Handler, Reactor
from meshlb.net.sockets.tcp import (
    acked_bytes,
    disconnect,
    is_receive_queue_empty,
    silent_s,
    since_last_ack_s,
    stalled_s,
    unread_bytes,
)
from meshlb.net.stream import READ_BYTES, ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel, was_cut
from meshlb.outcomes import STILL_WAITING_AFTER_S, Reason
from meshlb.records import dataclass
from meshlb.tunnel.outcome_flags import (
    BACKEND_ENDED,
    BACKEND_RESET,
    BACKEND_SENT,
    CLIENT_ENDED,
    CLIENT_SENT,
    CLIENT_SENT_LAST,
    CLOSE_FRAME,
    DROP_DECIDED,
    TLS_HANDSHAKE,
    close_frame_flags,
    is_dropped_by_backend,
)
from meshlb.tunnel.tally import TunnelTally

if TYPE_CHECKING:
    from meshlb.upstream.backend import Backend


@dataclass(frozen=True, slots=True)
class TunnelState:
    """One end of a tunnel, as it is sent to another process."""

    sock: socket.socket
    backlog: bytes
    """The bytes that still have to be written to the socket."""
    at_eof: bool
    """Whether a FIN has been received on the socket."""
    fin_forwarded: bool
    """Whether the other end's FIN has been forwarded to the socket."""
    silent_s: float
    """Seconds since the last byte."""


BULKY_BYTES_MIN = READ_BYTES // 2
"""After a read of this size, the next bytes are spliced rather than copied through user space."""


Tap = Callable[[bytes], bytes]
"""A filter that gets each read while a WebSocket is being closed, and returns what to forward."""


@dataclass(frozen=True, slots=True)
class _TappedHandler:
    """The reactor's handler for an end with a tap (a filter for its reads).

    The C code relays only for ends that are their own handler, so this wrapper keeps it from
    bypassing the tap.
    """

    end: TunnelEnd

    def __call__(self, event: int) -> None:
        self.end.on_event(event)

    def abort(self) -> None:
        self.end.abort()


class TunnelEnd(ReactorStream):
    """One of the two ends of a tunnel: the socket to the client, or that to the backend.

    Attributes:
        peer: the other end of the same tunnel.
        is_unwritable: the connection has broken, so nothing can be sent, but received bytes are
            still read.
        at_eof: a FIN has been received on this socket, or the end is `is_lost`.
        is_bulky: the latest read was larger than most messages are, so splicing pays off.
        is_lost: the connection has broken, and nothing is left to read.
        moved_bytes: bytes read from this end that the tunnel has not added to the counters yet.
        fin_forwarded: the peer's FIN has been forwarded to this socket.
        progress_at: when the last byte was read or written, in monotonic seconds.
        muted: the reactor reports no events for the socket, not even errors, until it is read
            again.
    """

    __slots__ = (
        "_tap",
        "at_eof",
        "fin_forwarded",
        "is_bulky",
        "is_lost",
        "is_unwritable",
        "moved_bytes",
        "peer",
        "tunnel",
    )

    peer: TunnelEnd
    tunnel: Tunnel
    is_bulky: bool
    moved_bytes: int
    _tap: Tap | None

    def __init__(self, reactor: Reactor, sock: SocketChannel) -> None:
        super().__init__(reactor, sock)
        self.at_eof = self.fin_forwarded = self.is_bulky = self.is_unwritable = self.is_lost = False
        self.moved_bytes = 0
        self._tap = None

    @classmethod
    def from_stream(cls, reactor: Reactor, stream: ReactorStream) -> Self:
        """Return an end with the socket of `stream`, which must not be used afterwards."""
        end = cls(reactor, stream._sock)
        end.take_over(stream)
        return end

    @classmethod
    def adopted(cls, reactor: Reactor, state: TunnelState) -> Self:
        """Return an end that another process has sent; bytes flow after `Tunnel.open_ends`."""
        end = cls(reactor, state.sock)
        end.at_eof = state.at_eof
        end.fin_forwarded = state.fin_forwarded
        end.backlog = bytearray(state.backlog) or None
        end.progress_at = reactor.now - state.silent_s
        return end

    @classmethod
    def from_hibernation(cls, reactor: Reactor, fd: int, silent_since: float) -> Self:
        """Recreate an end of a hibernating tunnel; `fd` is the result of `hibernate`."""
        # The address family may be wrong, but it matters only for reading addresses from the socket
        # object, which no code does at this stage.
        end = cls(reactor, socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fd))
        end.progress_at = silent_since
        end._interest = READ
        reactor.hand_over(fd, end.handler)
        return end

    @property
    def may_hibernate(self) -> bool:
        """Whether this end is idle and unencrypted, so that it may shrink to its descriptor."""
        return (
            self._interest == READ
            and not (
                self.at_eof or self.fin_forwarded or self.backlog or self.is_bulky or self.muted
            )
            and self.is_plain
            and self._tap is None
            and not self._acked_bytes  # `count_slow_reading` still needs that count.
        )

    def hibernate(self) -> int:
        """Give up this object and its socket object; the descriptor's events go to the tunnel.

        Returns:
            The descriptor, from which `from_hibernation` recreates the end.
        """
        self._reactor.hand_over(self.fd, self.tunnel)
        self.unlink()
        return self.sock.detach()

    def unlink(self) -> None:
        """Break the reference cycles, so that the memory is freed without a garbage collection."""
        self.closed = True
        del self.peer, self.tunnel

    @property
    def is_receive_queue_empty(self) -> bool:
        """Whether the receive queue of the socket is empty."""
        return is_receive_queue_empty(self.fd)

    def is_silent_for(self, quiet_s: float) -> bool:
        """Return whether no byte has passed this end for `quiet_s`, and none is on its way."""
        return (
            self._reactor.now >= self.progress_at + quiet_s
            and not self.undelivered_bytes
            and self.is_receive_queue_empty
        )

    def count_slow_reading(self) -> None:
        """Count as progress what the remote side has taken from the kernel's send buffer."""
        if self._acked_bytes or self.undelivered_bytes:
            # The kernel also keeps sending to a peer that has vanished, but gets no ACK from it.
            last_ack_at = self._reactor.now - since_last_ack_s(self.sock)
            self.progress_at = max(self.progress_at, min(self.poll_last_delivery(), last_ack_at))
            if not self.undelivered_bytes:
                self._acked_bytes = 0  # It has caught up, so the tunnel may hibernate again.

    @property
    def may_hand_over(self) -> bool:
        """Whether another process could take over this end."""
        return self.is_plain and not self.is_broken

    def handover_state(self) -> TunnelState:
        """Return everything that another process needs to continue with this end."""
        silent_s = max(0.0, self._reactor.now - self.progress_at)
        return TunnelState(
            self.sock, bytes(self.backlog or b""), self.at_eof, self.fin_forwarded, silent_s
        )

    @property
    def handler(self) -> Handler:
        """The reactor's handler for this end's events.

        Without a tap, that is the end itself, because a bound method for each socket would waste
        memory.
        """
        return self if self._tap is None else _TappedHandler(self)

    @property
    def tap(self) -> Tap | None:
        """The filter for this end's reads while a WebSocket is being closed; usually None."""
        return self._tap

    @tap.setter
    def tap(self, tap: Tap | None) -> None:
        self._tap = tap
        if not (self.closed or self.muted):
            self._reactor.hand_over(self.fd, self.handler)

    def start(self) -> None:
        """Start reading, unless the peer has a backlog. Both ends of the tunnel must exist."""
        self.watch_reading(not self.peer.backlog)

    def on_event(self, event: int) -> None:
        """Handle an epoll event: write the backlog, and relay one read's bytes to the peer."""
        if event & WRITE:
            if self.moved_bytes and self.peer.moved_bytes:
                # `count_bytes` tells from `progress_at` which side has sent last. A write changes
                # `progress_at` too, so count before it.
                self.tunnel.count_bytes()
            self.flush()
            if self.closed:
                return
            # The flush may have let the peer continue, which may have changed what this end awaits.
            event &= self._interest | BROKEN
        if event & READ or (event & BROKEN and self._interest & READ):
            self._relay_read()
        elif event & BROKEN:
            # This end is not being read now, and epoll would report the breakage again and again.
            self.mute()

    @property
    def may_splice(self) -> bool:
        """Whether the next bytes can be spliced from this socket to the peer's."""
        return (
            self.is_plain
            and self.peer.is_plain
            and not self.peer.backlog
            and self._tap is None
            and self._reactor.pipe.works
        )

    def _relay_read(self) -> bool:
        """Move one read's worth of bytes to the peer. Return False if there was nothing to read."""
        if self.is_bulky and self.may_splice:
            return self._splice()
        try:
            chunk = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            self._on_lost()
            return True
        if not chunk:
            self._on_eof()
            return True
        self.progress_at = self._reactor.now
        if not self.moved_bytes and chunk.startswith(TLS_HANDSHAKE):
            self._note_tls()
        self.moved_bytes += len(chunk)
        self.is_bulky = len(chunk) >= BULKY_BYTES_MIN
        if chunk[0] == CLOSE_FRAME:
            self._note_close(chunk)
        self._forward(chunk)
        return True

    def _note_tls(self) -> None:
        """Note a read that begins like a TLS handshake, if it is the backend's first one."""
        tunnel = self.tunnel
        if tunnel.carries_tls is None and not self.moved_bytes and self is tunnel.upstream:
            tunnel.carries_tls = True

    def _note_close(self, chunk: bytes) -> None:
        """Record a WebSocket's first Close frame, if `chunk` is one."""
        tunnel = self.tunnel
        if tunnel.params.is_websocket and not tunnel.close_flags:
            tunnel.close_flags = close_frame_flags(chunk, is_from_backend=self is tunnel.upstream)

    def _splice(self) -> bool:
        """Do as `_relay_read`, without a copy in user space. This pays off only for bulk data."""
        pipe = self._reactor.pipe
        try:
            spliced_bytes, unsent = pipe.splice(self.fd, self.peer.fd)
        except BlockingIOError:
            self.is_bulky = False
            # If the pipe has turned out not to work, fall back to an ordinary read.
            return False if pipe.works else self._relay_read()
        except OSError:
            self._on_lost()
            return True
        if not spliced_bytes:
            self._on_eof()
            return True
        self.progress_at = self._reactor.now
        self.moved_bytes += spliced_bytes
        self.is_bulky = spliced_bytes >= BULKY_BYTES_MIN
        if unsent:
            self._forward(unsent)
        return True

    def handle_read(self, result: bytes | OSError) -> None:
        """Handle the result of a read by the C code, which has counted the bytes already."""
        if isinstance(result, OSError):
            self._on_lost()
        elif result:
            self._forward(result)
        else:
            self._on_eof()

    def _forward(self, chunk: bytes) -> None:
        """Send `chunk` to the peer, and stop reading if the peer cannot take all of it now."""
        if self._tap is not None and not (chunk := self._tap(chunk)):
            return
        if not self.peer.send(chunk):
            self.watch_reading(False)

    def _on_lost(self) -> None:
        """Handle a broken connection that is fully read: reset the peer once it has all bytes."""
        self.tunnel.note_end(self, is_reset=True)
        self._reset_after_delivery()

    def forward_unread(self) -> None:
        """Forward the bytes that the kernel has received, even if the peer has a backlog."""
        # Stop after the bytes that are queued now, even if the sender goes on.
        last_byte = self.moved_bytes + unread_bytes(self.fd)
        while self.moved_bytes <= last_byte and not (self.closed or self.at_eof):
            if not self._relay_read():
                return

    def reset_before_peer(self) -> None:
        """Reset this connection now, and that of the peer once it has all bytes."""
        disconnect(self.fd)
        self.stop_writing()
        self._reset_after_delivery()

    def _reset_after_delivery(self) -> None:
        """Mark this end as lost, and abort the tunnel once the other side has all its bytes."""
        self.is_lost = self.at_eof = True
        if self.peer.is_lost or self.peer.has_delivered:
            self.tunnel.abort()
            return
        self.mute()
        self.peer.watch_reading(False)
        self.tunnel.abort_after_delivery()

    @property
    def is_broken(self) -> bool:
        """Whether the connection is known to have broken; received bytes may be left to read."""
        return self.is_unwritable or self.is_lost

    @property
    def has_delivered(self) -> bool:
        """Whether the remote side has acknowledged everything that was sent to it, or is gone."""
        return self.is_gone or not self.undelivered_bytes

    @property
    def is_gone(self) -> bool:
        """Whether TCP has closed the connection; received bytes may still wait to be read."""
        _, is_gone = acked_bytes(self.sock)
        return is_gone

    def _on_eof(self) -> None:
        """Handle a FIN from this end."""
        if self.is_unwritable:
            # The connection has broken, so this is the end of its input and not a FIN.
            self._on_lost()
            return
        self.tunnel.note_end(self)
        self.at_eof = True
        source = self._sock
        sink = self.peer._sock
        # A TLS stream that ended without close_notify may be truncated, and must not look complete
        # to the other side. A WebSocket has its Close frame for that.
        if isinstance(sink, TlsChannel) and was_cut(source) and not self.tunnel.params.is_websocket:
            sink.omit_close_notify()
        self.watch_reading(False)
        if not self.peer.backlog:
            self.peer.on_drained()

    def on_drained(self) -> None:
        """Resume reading the peer, or forward its FIN, now that all its bytes have been written."""
        if self.peer.is_lost:
            return  # The tunnel's `check_deadline` sends the reset once the bytes are acknowledged.
        if not self.peer.at_eof:
            self.peer.watch_reading(True)
            return
        if not self.shutdown_writing():
            return  # TLS cannot send its close_notify yet; this method is called again later.
        self.fin_forwarded = True
        if self.peer.fin_forwarded:  # Both directions have ended.
            self.tunnel.close()

    def on_broken(self) -> None:
        """Handle a failed write: the peer gets all bytes from this end, and then a reset."""
        self.tunnel.note_end(self, is_reset=True)
        if not self.is_gone:
            self.tunnel.abort()  # The connection still exists, so its input may never end.
            return
        if self.peer.is_broken:
            self.tunnel.abort()  # Nobody is left to get any bytes.
            return
        self.is_unwritable = True
        self.stop_writing()
        self.peer.watch_reading(False)
        if self.at_eof:
            self._on_lost()

    def abort(self) -> None:
        """End the whole tunnel with a reset; the reactor calls this when a handler has raised."""
        self.tunnel.abort()


@dataclass(slots=True, eq=False)
class TunnelParams:
    """The backend and settings of a tunnel; tunnels share one such object to save memory.

    A hot upgrade sends the parameters of each tunnel to the next process.
    """

    backend: Backend
    """The backend, which counts the tunnels as its connections."""
    ttl_s: float
    """The idle lifetime of the session's pins."""
    renew_every_s: float
    """How often a tunnel renews its pin."""
    idle_s: float
    """Seconds without a byte in either direction after which a tunnel is closed."""
    is_websocket: bool
    """Whether the bytes are WebSocket frames."""
    listener: TunnelListener
    """The listener, which is notified once for each tunnel that has ended."""
    labels: str = ""
    """The labels, `pool/backend/route`, under which the outcome is counted.

    If this is empty, the tunnel's outcome is not counted.
    """
    rule_label: str = ""
    """The text that identifies the session's sticky rule; empty if it has none or is unknown."""


class TunnelListener(Hashable, Protocol):
    """The listener that accepted the client of a tunnel."""

    name: str

    def count_tunnel_outcome(
        self, reason: Reason, labels: str, times: int = 1, *, is_brief: bool
    ) -> None:
        """Count `times` tunnels with the outcome `reason`.

        `is_brief` says that the backend has sent bytes and then closed at once.
        """
        ...

    def tunnel_began(self) -> None:
        """Count one more tunnel of this listener."""
        ...

    def count_bytes(self, backend: Backend, up_bytes: int, down_bytes: int) -> None:
        """Count further bytes of one of its tunnels."""
        ...

    def count_use(self, backend: Backend, figure: str, count: int) -> None:
        """Add to a statistic that rollouts compare between backends.

        `figure` is `websockets`, `dropped` (WebSockets whose end the backend has initiated) or
        `active_s` (seconds in which it was sending).
        """
        ...

    def tunnel_ended(self) -> None:
        """Note that one of its tunnels has ended or moved to another process."""
        ...


RECHECK_S_MAX = 30.0
"""The longest interval between checks of a tunnel's time-outs.

Until the next check, the timer wheel keeps a tunnel that has ended in memory.
"""

RENEWAL_INTERVAL_S_MAX = 60.0
"""The longest time for which an open connection leaves its pin untouched, unless it has renewed the
pin in advance. So this is also the longest wait for a tunnel's first renewal.
"""

SECOND_CHECK_S = 10.0
"""How soon a new, busy tunnel is checked again, as a rollout may be waiting for its activity."""

MESSAGE_BYTES_MIN = 4
"""The size of a tiny message, so that one heartbeat is not taken for seconds of activity."""

STALL_S_MAX = 30.0
"""How long a pending reset waits for a side that acknowledges none of its remaining bytes."""


class TunnelRegistry(Protocol):
    """The part of the registry that a tunnel needs."""

    @property
    def counters(self) -> ProxyCounters:
        """The counters of the process."""
        ...

    def add_event_flags(self, tunnel: Tunnel, event_flags: int) -> None:
        """Add event flags (see `outcome_flags`) to those that decide the outcome of `tunnel`."""
        ...

    def count_outcome(self, tunnel: Tunnel) -> bool:
        """Count `tunnel` as served or failed; return False if no outcome was left to count."""
        ...

    def renew(self, tunnel: Tunnel) -> None:
        """Keep the pin of `tunnel` alive."""
        ...

    def reroute(self, tunnel: Tunnel) -> None:
        """Have `tunnel` closed, because a reload has given its route another pool."""
        ...

    def release(self, tunnel: Tunnel) -> None:
        """Remove `tunnel`, which has ended."""
        ...


class Tunnel:
    """Joins a client's end and a backend's end, and manages their time-outs and their closing.

    While it hibernates, the tunnel has two descriptors instead of its ends, and the reactor calls
    the tunnel itself for their events. Access to `downstream` or `upstream` wakes it.

    Attributes:
        credentials: what access rules know about the client; only the listener uses it.
        began_at: when it began, or came from another process, on the reactor's clock.
        carries_tls: the backend's first bytes were a TLS handshake; None: that is not known yet.
        client_sent_last: the latest bytes that `count_bytes` has seen came from the client.
        close_flags: how a WebSocket has begun to end, in the bits of `outcome_flags.CLOSING`.
        key: the session key whose pin the tunnel keeps alive; None: there is no pin.
        tally: the data for the access log; None: the tunnel is not logged.
    """

    __slots__ = (
        "_downstream",
        "_reactor",
        "_registry",
        "_renew_at",
        "_silent_since",
        "_upstream",
        "began_at",
        "carries_tls",
        "client_sent_last",
        "close_flags",
        "closed",
        "credentials",
        "key",
        "params",
        "tally",
    )

    _downstream: TunnelEnd | int
    """The end towards the client; during hibernation, its descriptor."""
    _upstream: TunnelEnd | int
    """The end towards the backend; during hibernation, its descriptor."""
    _silent_since: float
    """The time of the last byte; valid only during hibernation."""

    def __init__(
        self,
        owner: TunnelRegistry,
        params: TunnelParams,
        *,
        key: SessionKey | None,
        downstream: TunnelEnd,
        upstream: TunnelEnd,
        reactor: Reactor,
        renew_at: float | None = None,
        began_at: float | None = None,
    ) -> None:
        """Join two ends, which may already have a backlog."""
        self._registry = owner
        self._reactor = reactor
        self._silent_since = 0.0
        self.credentials: Hashable = None
        self.tally: TunnelTally | None = None
        self.began_at = reactor.now if began_at is None else began_at
        self.params = params
        self.key = key
        self.closed = self.client_sent_last = False
        self.carries_tls: bool | None = None
        self.close_flags = 0
        self._join(downstream, upstream)
        if renew_at is None:
            renew_at = reactor.now + min(params.renew_every_s, RENEWAL_INTERVAL_S_MAX)
        self._renew_at = renew_at

        # If the outcome is to be counted, the first `check_deadline` does that, so it comes early.
        first_check_s = STILL_WAITING_AFTER_S - self.age_s if params.labels else RECHECK_S_MAX
        due_at = min(
            downstream.progress_at + params.idle_s, self._renew_at, reactor.now + first_check_s
        )
        reactor.schedule(self, max(reactor.now, due_at))

    def _join(self, downstream: TunnelEnd, upstream: TunnelEnd) -> None:
        self._downstream = downstream
        self._upstream = upstream
        downstream.tunnel = upstream.tunnel = self
        downstream.peer = upstream
        upstream.peer = downstream

    @property
    def downstream(self) -> TunnelEnd:
        """The end towards the client."""
        self.wake()
        assert isinstance(self._downstream, TunnelEnd)
        return self._downstream

    @property
    def upstream(self) -> TunnelEnd:
        """The end towards the backend."""
        self.wake()
        assert isinstance(self._upstream, TunnelEnd)
        return self._upstream

    @property
    def client_fd(self) -> int:
        """The descriptor of `downstream`, which can be read without waking the tunnel."""
        down = self._downstream
        return down if isinstance(down, int) else down.fd

    def hibernate(self) -> None:
        """Hibernate if the tunnel is idle: free both ends, and keep only their descriptors."""
        down = self._downstream
        up = self._upstream
        if (
            self.closed
            or isinstance(down, int)
            or isinstance(up, int)
            or not (down.may_hibernate and up.may_hibernate)
        ):
            return
        self.count_bytes()
        self._silent_since = self._progress_at
        self._downstream, self._upstream = down.hibernate(), up.hibernate()

    def hibernate_soon(self) -> None:
        """Call `hibernate` after the events that are being handled now."""
        self._reactor.call_after_batch(self.hibernate)

    def wake(self) -> None:
        """Recreate both ends if the tunnel is hibernating."""
        down = self._downstream
        up = self._upstream
        since = self._silent_since
        if isinstance(down, int) and isinstance(up, int):
            self._join(
                TunnelEnd.from_hibernation(self._reactor, down, since),
                TunnelEnd.from_hibernation(self._reactor, up, since),
            )

    def __call__(self, event: int) -> None:
        """Wake up at an event. Epoll is level-triggered, so the new end gets the event as well."""
        self.wake()

    def start(self) -> None:
        """Start forwarding bytes; the tunnel may have ended before this returns."""
        down = self.downstream
        up = down.peer
        down.start()
        if not self.closed:
            up.start()
        if down.is_plain:  # An end with TLS cannot hibernate.
            self.hibernate_soon()

    def open_ends(self) -> tuple[TunnelEnd, TunnelEnd]:
        """Register both adopted ends with the reactor, and return them; the client's is first."""
        ends = self.downstream, self.upstream
        for end in ends:
            may_read = not (end.at_eof or end.peer.backlog)
            end.open((READ if may_read else 0) | (WRITE if end.backlog else 0))
        return ends

    @property
    def is_plain(self) -> bool:
        """Whether this process neither encrypts nor decrypts for either end."""
        return self._is_hibernating or (self.downstream.is_plain and self.upstream.is_plain)

    @property
    def may_hand_over(self) -> bool:
        """Whether another process could take over the tunnel."""
        return not self.closed and self.downstream.may_hand_over and self.upstream.may_hand_over

    def detach(self) -> None:
        """Stop moving bytes, because another process may take over the tunnel."""
        self.count_bytes()
        self.closed = True
        self.downstream.detach()
        self.upstream.detach()

    def attach(self) -> None:
        """Continue after `detach`, because no other process has taken over the tunnel."""
        self.closed = False
        self.downstream.attach()
        self.upstream.attach()
        # The timer wheel may have dropped the tunnel.
        self._reactor.schedule(self, self._reactor.now)

    def abandon(self) -> None:
        """Close the sockets without a FIN, because another process has taken over the tunnel."""
        self.downstream.abandon()
        self.upstream.abandon()
        self._unregister()

    def check_deadline(self, now: float) -> float | None:
        """Do the tunnel's periodic work; return the time of the next check, or None for none.

        This updates the counters, closes the tunnel if it has been idle for too long, renews its
        pin when that is due, and lets it hibernate.
        """
        if self.closed:
            return None
        active_s = self._estimate_active_s(now)
        self.count_bytes()
        is_first_check = self._registry.count_outcome(self)
        if self._is_reset_pending:
            return self._abort_if_delivered(now)
        if active_s and not is_first_check:
            self.params.listener.count_use(self.params.backend, "active_s", active_s)

        params = self.params
        if now >= self._progress_at + params.idle_s:
            self.downstream.count_slow_reading()
            self.upstream.count_slow_reading()
        idle_deadline = self._progress_at + params.idle_s
        if now >= idle_deadline:
            self.note_ended_by(EndedBy.TIMEOUT)
            if self.has_unacked_bytes:
                # After a plain close, the kernel would keep those bytes for a reader that is gone.
                self.abort()
            else:
                self.close()
            return None

        if now >= self._renew_at:
            self._renew_at = now + params.renew_every_s
            self._registry.renew(self)
        self.hibernate()
        is_new_and_busy = is_first_check and active_s and now < self._progress_at + 1
        return min(
            idle_deadline,
            self._renew_at,
            now + (SECOND_CHECK_S if is_new_and_busy else RECHECK_S_MAX),
        )

    def _estimate_active_s(self, now: float) -> int:
        """Estimate for how many seconds since the last check the backend was sending.

        This extrapolates from the last second, so that messages need no bookkeeping.
        """
        if self._is_hibernating or not (sent_bytes := self.upstream.moved_bytes):
            return 0
        sent_in_last_second = now < self.upstream.progress_at + 1
        active_s_max = min(
            RECHECK_S_MAX, self.age_s - STILL_WAITING_AFTER_S, sent_bytes / MESSAGE_BYTES_MIN
        )
        return max(1, int(active_s_max)) if sent_in_last_second else 1

    def note_end(self, end: TunnelEnd, *, is_reset: bool = False) -> None:
        """Record that the remote side of `end` has closed or reset its connection."""
        if self.params.is_websocket:
            client_sent_last = self.downstream.progress_at > self.upstream.progress_at
            event_flags = self.close_flags | (CLIENT_SENT_LAST if client_sent_last else 0)
            if is_dropped_by_backend(event_flags, by_backend=end is self._upstream):
                self.params.listener.count_use(self.params.backend, "dropped", 1)
            # This flag keeps the other side's close from being counted as well.
            self.close_flags |= DROP_DECIDED
        if end is self._downstream:
            self._registry.add_event_flags(self, CLIENT_ENDED)
            if self.tally is not None:
                self.tally.note_end(EndedBy.CLIENT, Cause.CLIENT_CLOSED if is_reset else None)
        else:
            self._registry.add_event_flags(self, BACKEND_ENDED | (BACKEND_RESET if is_reset else 0))
            if self.tally is not None:
                self.tally.note_end(EndedBy.BACKEND, Cause.BACKEND_FAILED if is_reset else None)

    def note_ended_by(self, ended_by: EndedBy) -> None:
        """Note that this node begins to end the tunnel in an orderly way."""
        # A drop is the end of a WebSocket that the backend has initiated.
        # The backend's close that follows does not count as a drop.
        self.close_flags |= DROP_DECIDED
        if self.tally is not None:
            self.tally.note_end(ended_by)

    @property
    def age_s(self) -> float:
        """The seconds since `began_at`."""
        return self._reactor.now - self.began_at

    @property
    def has_unacked_bytes(self) -> bool:
        """Whether the tunnel is open, and a side has yet to acknowledge some bytes."""
        return not self.closed and bool(
            self.downstream.undelivered_bytes or self.upstream.undelivered_bytes
        )

    def client_awaits_response(self) -> bool:
        """Return whether the client has sent its FIN, or bytes after the backend's last ones."""
        self.count_bytes()
        if self.client_sent_last or self.downstream.at_eof:
            return True
        # Also ask the kernel whether it has sent to the backend more recently than it has received.
        # It knows of bytes that waited in a backlog, or passed in an earlier process. It cannot
        # replace `client_sent_last`, because a whole round trip fits into one tick of its clock.
        sock = self.upstream.sock
        try:
            # The order matters: if the clock ticks between the calls, equal times still give False.
            # `silent_s` is the time since the socket last received data, `stalled_s` since it last
            # sent any.
            return silent_s(sock) > stalled_s(sock)
        except OSError:  # A Unix socket has no TCP_INFO.
            return False

    def abort_after_delivery(self) -> None:
        """Have `check_deadline` abort the tunnel once the surviving side has all its bytes."""
        self._reactor.schedule(self, self._reactor.now)

    @property
    def _is_reset_pending(self) -> bool:
        return not self._is_hibernating and (self.downstream.is_broken or self.upstream.is_broken)

    def _abort_if_delivered(self, now: float) -> float | None:
        """Abort if the surviving side has all bytes or stalls; else return when to check again."""
        broken = self.upstream if self.upstream.is_broken else self.downstream
        reader = broken.peer
        reader.count_acks_as_progress()
        if reader.has_delivered:
            # Until it is lost, the broken end may have more bytes to read.
            is_over = broken.is_lost or now >= self._progress_at + self.params.idle_s
        else:
            is_over = now >= reader.progress_at + STALL_S_MAX
        if is_over:
            self.abort()
            return None
        return now  # Poll again at the next tick of the timer wheel.

    def close(self) -> None:
        """Close both connections with a FIN; one with unsent bytes is reset instead."""
        if self._mark_closed():
            for end in (self.downstream, self.upstream):
                if end.backlog:
                    end.reset_on_close()
                end.close()
            self._unregister()

    def reroute(self) -> None:
        """Have the tunnel closed, because a reload has given its route another pool."""
        self._registry.reroute(self)

    def cut(self) -> None:
        """End the tunnel early, with resets, so that neither side takes its stream for complete.

        A WebSocket needs no reset, because a complete one ends with a Close frame.
        """
        if not (self.closed or self.params.is_websocket):
            for end in (self.downstream, self.upstream):
                if not end.fin_forwarded:
                    end.reset_on_close()
        self.close()

    def cut_client_first(self) -> None:
        """Like `cut`, but the backend still gets all bytes that have arrived from the client."""
        if self.closed or self.downstream.is_lost:
            return
        self.downstream.forward_unread()
        if self.has_unacked_bytes:
            self.downstream.reset_before_peer()
        else:
            self.cut()

    def abort(self) -> None:
        """Close both connections with a reset, because one of them has broken."""
        if self._mark_closed():
            # `TunnelEnd.abort` would only call this method again, so use that of the base class.
            ReactorStream.abort(self.downstream)
            ReactorStream.abort(self.upstream)
            self._unregister()

    def _mark_closed(self) -> bool:
        """Mark the tunnel as closed, count its bytes and log it; return False if already closed."""
        if self.closed:
            return False
        self.closed = True
        try:
            self.count_bytes()
            if self.tally is not None:
                self.tally.finish()
        except Exception:
            # Do not raise: the tunnel is marked as closed, so no later call would close the sockets
            # and release the backend.
            report_bug("connections")
        return True

    def _unregister(self) -> None:
        """Leave the registry, and drop both ends after this batch of events, which may use them."""
        self._registry.release(self)
        self._reactor.call_after_batch(self._unlink)

    def _unlink(self) -> None:
        for end in (self._downstream, self._upstream):
            if isinstance(end, TunnelEnd):
                end.unlink()
        self._downstream = self._upstream = -1

    @property
    def _is_hibernating(self) -> bool:
        return isinstance(self._downstream, int)

    @property
    def _progress_at(self) -> float:
        """When the last byte was seen."""
        if self._is_hibernating:
            return self._silent_since
        return max(self.downstream.progress_at, self.upstream.progress_at)

    def count_bytes(self) -> None:
        """Add the bytes that have moved since the last call to the counters."""
        if self._is_hibernating:
            return  # Nothing has moved: any byte would have woken the tunnel.
        down = self.downstream
        up = self.upstream
        counters = self._registry.counters
        counters.relayed_up_bytes += down.moved_bytes
        counters.relayed_down_bytes += up.moved_bytes
        # Each side that has sent bytes contributes its flag; 0 means that nothing has moved.
        if event_flags := (down.moved_bytes and CLIENT_SENT) | (up.moved_bytes and BACKEND_SENT):
            self.client_sent_last = False
            if up.moved_bytes and self.carries_tls is None:
                self.carries_tls = False
            if down.moved_bytes and (not up.moved_bytes or down.progress_at > up.progress_at):
                event_flags |= CLIENT_SENT_LAST
                self.client_sent_last = True
            self._registry.add_event_flags(self, event_flags)
            self.params.listener.count_bytes(self.params.backend, down.moved_bytes, up.moved_bytes)
            if self.tally is not None:
                self.tally.received_bytes += down.moved_bytes
                self.tally.sent_bytes += up.moved_bytes
        down.moved_bytes = up.moved_bytes = 0
