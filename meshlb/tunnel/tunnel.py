"""Defines a tunnel, which forwards bytes both ways between a client and a backend.

A tunnel begins after an HTTP upgrade, for example to WebSocket, or at a TCP listener.

`Tunnel` starts and closes both ends, times them out, and renews the session's pin (its stick-table
entry). `TunnelEnd` moves the bytes.

Two `TunnelEnd`s refer to each other as `peer`. Bytes that are read from one socket are written to
the other one immediately. While the peer has a backlog of unsent bytes, this end is not read, which
creates back-pressure. A FIN is forwarded once the bytes before it have been written, so a
half-closed tunnel continues in its other direction. If TLS has ended without close_notify at one
end, it does so at the other, because that alert would declare a stream complete which may be
truncated.

A reset must not overtake bytes either. When the connection of one end breaks, the other side first
gets all bytes that had come from there, and then a reset. The broken end has two stages:

1. `deaf`: nothing can be sent to it any more, but what it has sent is still read.
2. `lost`: nothing is left to read. The tunnel is aborted once the other side has acknowledged all
   bytes.

An idle tunnel hibernates to save memory: it keeps only a `Tunnel` and two descriptors, without
ends, buffers, socket objects or a task. The next event, or access to an end, wakes the tunnel.

A tunnel has no status code, so it reports event flags to the registry: which sides have sent bytes
or closed. By these, the registry counts it as served or failed, at its first `check_deadline` or at
its end; see `opening`.

In a hot upgrade of the node, `detach` stops a tunnel. `abandon` follows if the next process has
taken it over, and `attach` if not.
"""

import socket
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, NamedTuple, Protocol, Self

from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.errors import Cause
from meshlb.logs.bugs import report_bug
from meshlb.model import SessionKey
from meshlb.net.reactor import BROKEN, READ, WRITE, Handler, Reactor
from meshlb.net.sockets.tcp import (
    acked_bytes,
    disconnect,
    is_receive_queue_empty,
    silent_s,
    stalled_s,
    unread_bytes,
)
from meshlb.net.stream import READ_BYTES, ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel, was_cut
from meshlb.outcomes import SILENT_S, Reason
from meshlb.records import dataclass
from meshlb.tunnel.opening import (
    BACKEND_ENDED,
    BACKEND_RESET,
    BACKEND_SENT,
    CLIENT_ENDED,
    CLIENT_SENT,
    CLIENT_SENT_LAST,
    CLOSE_FRAME,
    END_JUDGED,
    TLS_HANDSHAKE,
    close_frame_in,
    is_dropped,
)

if TYPE_CHECKING:
    from meshlb.counters import ProxyCounters
    from meshlb.tunnel.tally import TunnelTally
    from meshlb.upstream.backend import Backend


class SockmapSlot(NamedTuple):
    """The slot of a socket in a sockmap of releases up to 0.5.0; see `inherited_sockmaps`."""

    sockmap: str
    """The name of the sockmap."""
    number: int
    """The number of the slot."""
    read_bytes: int
    """How many bytes have been read from the socket since it entered the sockmap."""


@dataclass(frozen=True, slots=True)
class TunnelState:
    """One end of a tunnel, as it is sent to another process."""

    sock: socket.socket
    backlog: bytes
    """The bytes that still have to be written to the socket."""
    ended: bool
    """Whether a FIN has been received on the socket."""
    shut: bool
    """Whether the other end's FIN has been forwarded to the socket."""
    silent_s: float
    """Seconds since the last byte."""
    slot: SockmapSlot | None = None
    """The socket's slot in an inherited sockmap; None if it is in no sockmap."""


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

    end: "TunnelEnd"

    def __call__(self, event: int) -> None:
        self.end.on_event(event)

    def abort(self) -> None:
        self.end.abort()


class TunnelEnd(ReactorStream):
    """One of the two ends of a tunnel: the socket to the client, or that to the backend.

    Attributes:
        peer: the other end of the same tunnel.
        deaf: the connection has broken, so nothing can be sent, but received bytes are still read.
        ended: a FIN has been received on this socket, or the end is `lost`.
        is_bulky: the latest read was larger than most messages are, so splicing pays off.
        lost: the connection has broken, and nothing is left to read.
        moved_bytes: bytes read from this end that the tunnel has not added to the counters yet.
        shut: the peer's FIN has been forwarded to this socket.
    """

    __slots__ = (
        "_tap",
        "deaf",
        "ended",
        "is_bulky",
        "lost",
        "moved_bytes",
        "peer",
        "shut",
        "tunnel",
    )

    peer: "TunnelEnd"
    tunnel: "Tunnel"
    is_bulky: bool
    moved_bytes: int
    _tap: Tap | None

    def __init__(self, reactor: Reactor, sock: SocketChannel) -> None:
        super().__init__(reactor, sock)
        self.ended = self.shut = self.is_bulky = self.deaf = self.lost = False
        self.moved_bytes = 0
        self._tap = None

    @classmethod
    def of(cls, reactor: Reactor, stream: ReactorStream) -> Self:
        """Return an end with the socket of `stream`, which must not be used afterwards."""
        end = cls(reactor, stream._sock)
        end.take_over(stream)
        return end

    @classmethod
    def adopted(cls, reactor: Reactor, state: TunnelState) -> Self:
        """Return an end that another process has sent; bytes flow after `Tunnel.open_ends`."""
        end = cls(reactor, state.sock)
        end.ended = state.ended
        end.shut = state.shut
        end.backlog = bytearray(state.backlog) or None
        end.progress_at = reactor.now - state.silent_s
        return end

    @classmethod
    def awake(cls, reactor: Reactor, fd: int, silent_since: float) -> Self:
        """Recreate an end of a hibernating tunnel; `fd` is the result of `rest`."""
        # The address family may be wrong, but it matters only for reading addresses from the socket
        # object, which no code does at this stage.
        end = cls(reactor, socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fd))
        end.progress_at = silent_since
        end._interest = READ
        reactor.hand_over(fd, end.handler)
        return end

    @property
    def may_rest(self) -> bool:
        """Whether this end is idle and unencrypted, so that it may shrink to its descriptor."""
        return (
            self._interest == READ
            and not (self.ended or self.shut or self.backlog or self.is_bulky or self.muted)
            and self.is_plain
            and self._tap is None
        )

    def rest(self) -> int:
        """Give up this object and its socket object; the descriptor's events go to the tunnel.

        Returns:
            The descriptor, from which `awake` recreates the end.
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
            and not self.owed_bytes
            and self.is_receive_queue_empty
        )

    @property
    def may_move(self) -> bool:
        """Whether another process could take over this end."""
        return self.is_plain and not (self.deaf or self.lost)

    def state_to_move(self) -> TunnelState:
        """Return everything that another process needs to continue with this end."""
        silent_s = max(0.0, self._reactor.now - self.progress_at)
        return TunnelState(self.sock, bytes(self.backlog or b""), self.ended, self.shut, silent_s)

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
            self._lose()
            return True
        if not chunk:
            self._end()
            return True
        self.progress_at = self._reactor.now
        if not self.moved_bytes and chunk.startswith(TLS_HANDSHAKE):
            self._note_tls()
        self.moved_bytes += len(chunk)
        self.is_bulky = len(chunk) >= BULKY_BYTES_MIN
        if chunk[0] == CLOSE_FRAME:
            self._note_close(chunk)
        self._pass_on(chunk)
        return True

    def _note_tls(self) -> None:
        """Note a read that begins like a TLS handshake, if it is the backend's first one."""
        tunnel = self.tunnel
        if tunnel.carries_tls is None and not self.moved_bytes and self is tunnel.upstream:
            tunnel.carries_tls = True

    def _note_close(self, chunk: bytes) -> None:
        """Record a WebSocket's first Close frame, if `chunk` is one."""
        tunnel = self.tunnel
        if tunnel.params.is_websocket and not tunnel.closing:
            tunnel.closing = close_frame_in(chunk, is_from_backend=self is tunnel.upstream)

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
            self._lose()
            return True
        if not spliced_bytes:
            self._end()
            return True
        self.progress_at = self._reactor.now
        self.moved_bytes += spliced_bytes
        self.is_bulky = spliced_bytes >= BULKY_BYTES_MIN
        if unsent:
            self._pass_on(unsent)
        return True

    def handle_read(self, result: bytes | OSError) -> None:
        """Handle the result of a read by the C code, which has counted the bytes already."""
        if isinstance(result, OSError):
            self._lose()
        elif result:
            self._pass_on(result)
        else:
            self._end()

    def _pass_on(self, chunk: bytes) -> None:
        """Send `chunk` to the peer, and stop reading if the peer cannot take all of it now."""
        if self._tap is not None and not (chunk := self._tap(chunk)):
            return
        if not self.peer.send(chunk):
            self.watch_reading(False)

    def _lose(self) -> None:
        """Handle a broken connection that is fully read: reset the peer once it has all bytes."""
        self.tunnel.note_end(self, is_reset=True)
        self._reset_after_delivery()

    def pass_on_unread(self) -> None:
        """Forward the bytes that the kernel has received, even if the peer has a backlog."""
        # Stop after the bytes that are queued now, even if the sender goes on.
        last_byte = self.moved_bytes + unread_bytes(self.fd)
        while self.moved_bytes <= last_byte and not (self.closed or self.ended):
            if not self._relay_read():
                return

    def reset_alone(self) -> None:
        """Reset this connection now, and that of the peer once it has all bytes."""
        disconnect(self.fd)
        self.stop_writing()
        self._reset_after_delivery()

    def _reset_after_delivery(self) -> None:
        """Mark this end as lost, and abort the tunnel once the other side has all its bytes."""
        self.lost = self.ended = True
        if self.peer.lost or self.peer.has_delivered:
            self.tunnel.abort()
            return
        self.mute()
        self.peer.watch_reading(False)
        self.tunnel.await_delivery()

    @property
    def has_delivered(self) -> bool:
        """Whether the remote side has acknowledged everything that was sent to it, or is gone."""
        return self.is_gone or not self.owed_bytes

    @property
    def is_gone(self) -> bool:
        """Whether TCP has closed the connection; received bytes may still wait to be read."""
        _, is_gone = acked_bytes(self.sock)
        return is_gone

    def _end(self) -> None:
        """Handle a FIN from this end."""
        if self.deaf:  # The connection has broken, so this is the end of its input and not a FIN.
            self._lose()
            return
        self.tunnel.note_end(self)
        self.ended = True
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
        if self.peer.lost:
            return  # The tunnel's `check_deadline` sends the reset once the bytes are acknowledged.
        if not self.peer.ended:
            self.peer.watch_reading(True)
            return
        if not self.shutdown_writing():
            return  # TLS cannot send its close_notify yet; this method is called again later.
        self.shut = True
        if self.peer.shut:  # Both directions have ended.
            self.tunnel.close()

    def on_broken(self) -> None:
        """Handle a failed write: the peer gets all bytes from this end, and then a reset."""
        self.tunnel.note_end(self, is_reset=True)
        if not self.is_gone:
            self.tunnel.abort()  # The connection still exists, so its input may never end.
            return
        self.deaf = True
        self.stop_writing()
        self.peer.watch_reading(False)
        if self.ended:
            self._lose()

    def abort(self) -> None:
        """End the whole tunnel with a reset; the reactor calls this when a handler has raised."""
        self.tunnel.abort()


@dataclass(slots=True, eq=False)
class TunnelParams:
    """The backend and settings of a tunnel; tunnels share one such object to save memory.

    A hot upgrade sends the parameters of each tunnel to the next process.
    """

    backend: "Backend"
    """The backend, which counts the tunnels as its connections."""
    ttl_s: float
    """The idle lifetime of the session's pins (stick-table entries)."""
    renew_every_s: float
    """How often a tunnel renews its pin."""
    idle_s: float
    """Seconds without a byte in either direction after which a tunnel is closed."""
    is_websocket: bool
    """Whether the bytes are WebSocket frames."""
    host: "TunnelHost"
    """The listener, which is notified once for each tunnel that has ended."""
    labels: str = ""
    """The labels, `pool/backend/route`, under which the outcome is counted.

    If this is empty, the tunnel's outcome is not counted.
    """
    rule: str = ""
    """The `KeyRule.label` of the session's sticky rule; empty if it has none or is unknown."""


class TunnelHost(Hashable, Protocol):
    """The listener that accepted the client of a tunnel."""

    name: str

    def tunnel_judged(self, reason: Reason, labels: str, times: int = 1, *, is_brief: bool) -> None:
        """Count `times` tunnels with the outcome `reason`.

        `is_brief` says that the backend has sent bytes and then closed at once.
        """
        ...

    def tunnel_began(self) -> None:
        """Count one more tunnel of this listener."""
        ...

    def count_bytes(self, backend: "Backend", up_bytes: int, down_bytes: int) -> None:
        """Count further bytes of one of its tunnels."""
        ...

    def count_use(self, backend: "Backend", figure: str, count: int) -> None:
        """Add to a statistic that rollouts compare; see `ListenerCounters.tunnel_use`."""
        ...

    def tunnel_ended(self) -> None:
        """Note that one of its tunnels has ended or moved to another process."""
        ...


RECHECK_S_MAX = 30.0
"""The longest interval between checks of a tunnel's time-outs.

Until the next check, the timer wheel keeps a tunnel that has ended in memory.
"""

SECOND_CHECK_S = 10.0
"""How soon a new, busy tunnel is checked again, as a rollout may be waiting for its activity."""

MESSAGE_BYTES_MIN = 4
"""The size of a tiny message, so that one heartbeat is not taken for seconds of activity."""

STALL_S_MAX = 30.0
"""How long a pending reset waits for a side that acknowledges none of its remaining bytes."""


class TunnelOwner(Protocol):
    """The part of the registry that a tunnel needs."""

    @property
    def counters(self) -> "ProxyCounters":
        """The counters of the process."""
        ...

    def note(self, tunnel: "Tunnel", event_flags: int) -> None:
        """Add event flags (see `opening`) to those that decide the outcome of `tunnel`."""
        ...

    def judge(self, tunnel: "Tunnel") -> bool:
        """Count `tunnel` as served or failed; return False if no outcome was left to count."""
        ...

    def renew(self, tunnel: "Tunnel") -> None:
        """Keep the pin of `tunnel` alive."""
        ...

    def reroute(self, tunnel: "Tunnel") -> None:
        """See `Tunnel.reroute`."""
        ...

    def release(self, tunnel: "Tunnel") -> None:
        """Remove `tunnel`, which has ended."""
        ...


class Tunnel:
    """Joins a client's end and a backend's end, and manages their time-outs and their closing.

    While it hibernates, the tunnel has two descriptors instead of its ends, and the reactor calls
    the tunnel itself for their events. Access to `downstream` or `upstream` wakes it.

    Attributes:
        credentials: what access rules know about the client; only the listener uses it.
        began_at: when it began, or came from another process, on the reactor's clock.
        carries_tls: the backend has opened with a TLS handshake; None: that is not known yet.
        client_sent_last: the latest bytes that `count_bytes` has seen came from the client.
        closing: how a WebSocket has begun to end, in the bits of `opening.CLOSING`.
        key: the session key whose pin the tunnel keeps alive; None: there is no pin.
        tally: the data for the access log; None: the tunnel is not logged.
    """

    __slots__ = (
        "_downstream",
        "_owner",
        "_reactor",
        "_renew_at",
        "_silent_since",
        "_upstream",
        "began_at",
        "carries_tls",
        "client_sent_last",
        "closed",
        "closing",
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
        owner: TunnelOwner,
        params: TunnelParams,
        *,
        key: SessionKey | None,
        downstream: TunnelEnd,
        upstream: TunnelEnd,
        reactor: Reactor,
        renew_at: float | None = None,
    ) -> None:
        """Join two ends, which may already have a backlog."""
        self._owner = owner
        self._reactor = reactor
        self._silent_since = 0.0
        self.credentials: Hashable = None
        self.tally: TunnelTally | None = None
        self.began_at = reactor.now
        self.params = params
        self.key = key
        self.closed = self.client_sent_last = False
        self.carries_tls: bool | None = None
        self.closing = 0
        self._join(downstream, upstream)
        self._renew_at = reactor.now + params.renew_every_s if renew_at is None else renew_at

        # If the outcome is to be counted, the first `check_deadline` does that, so it comes early.
        first_check_s = SILENT_S - self.age_s if params.labels else RECHECK_S_MAX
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

    def rest(self) -> None:
        """Hibernate if the tunnel is idle: free both ends, and keep only their descriptors."""
        down = self._downstream
        up = self._upstream
        if (
            self.closed
            or isinstance(down, int)
            or isinstance(up, int)
            or not (down.may_rest and up.may_rest)
        ):
            return
        self.count_bytes()
        self._silent_since = self._progress_at
        self._downstream, self._upstream = down.rest(), up.rest()

    def rest_soon(self) -> None:
        """Call `rest` after the events that are being handled now."""
        self._reactor.call_after_batch(self.rest)

    def wake(self) -> None:
        """Recreate both ends if the tunnel is hibernating."""
        down = self._downstream
        up = self._upstream
        since = self._silent_since
        if isinstance(down, int) and isinstance(up, int):
            self._join(
                TunnelEnd.awake(self._reactor, down, since),
                TunnelEnd.awake(self._reactor, up, since),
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
            self.rest_soon()

    def open_ends(self) -> tuple[TunnelEnd, TunnelEnd]:
        """Register both adopted ends with the reactor, and return them; the client's is first."""
        ends = self.downstream, self.upstream
        for end in ends:
            may_read = not (end.ended or end.peer.backlog)
            end.open((READ if may_read else 0) | (WRITE if end.backlog else 0))
        return ends

    @property
    def is_plain(self) -> bool:
        """Whether this process neither encrypts nor decrypts for either end."""
        return self._is_at_rest or (self.downstream.is_plain and self.upstream.is_plain)

    @property
    def may_move(self) -> bool:
        """Whether another process could take over the tunnel."""
        return not self.closed and self.downstream.may_move and self.upstream.may_move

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
        self._end()

    def check_deadline(self, now: float) -> float | None:
        """Do the tunnel's periodic work; return the time of the next check, or None for none.

        This updates the counters, closes the tunnel if it has been idle for too long, renews its
        pin when that is due, and lets it hibernate.
        """
        if self.closed:
            return None
        active_s = self._estimate_active_s(now)
        self.count_bytes()
        is_first_check = self._owner.judge(self)
        if active_s and not is_first_check:
            self.params.host.count_use(self.params.backend, "active_s", active_s)
        if self._is_delivering:
            return self._deliver(now)

        params = self.params
        idle_deadline = self._progress_at + params.idle_s
        if now >= idle_deadline:
            self.note_ended_by(EndedBy.TIMEOUT)
            if self.owes_bytes:
                # After a plain close, the kernel would keep those bytes for a reader that is gone.
                self.abort()
            else:
                self.close()
            return None

        if now >= self._renew_at:
            self._renew_at = now + params.renew_every_s
            self._owner.renew(self)
        self.rest()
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
        if self._is_at_rest or not (sent_bytes := self.upstream.moved_bytes):
            return 0
        sent_in_last_second = now < self.upstream.progress_at + 1
        active_s_max = min(RECHECK_S_MAX, self.age_s - SILENT_S, sent_bytes / MESSAGE_BYTES_MIN)
        return max(1, int(active_s_max)) if sent_in_last_second else 1

    def note_end(self, end: TunnelEnd, *, is_reset: bool = False) -> None:
        """Record that the remote side of `end` has closed or reset its connection."""
        if self.params.is_websocket:
            client_sent_last = self.downstream.progress_at > self.upstream.progress_at
            event_flags = self.closing | (CLIENT_SENT_LAST if client_sent_last else 0)
            if is_dropped(event_flags, by_backend=end is self._upstream):
                self.params.host.count_use(self.params.backend, "dropped", 1)
            self.closing |= END_JUDGED
        if end is self._downstream:
            self._owner.note(self, CLIENT_ENDED)
            if self.tally is not None:
                self.tally.note_end(EndedBy.CLIENT, Cause.CLIENT_CLOSED if is_reset else None)
        else:
            self._owner.note(self, BACKEND_ENDED | (BACKEND_RESET if is_reset else 0))
            if self.tally is not None:
                self.tally.note_end(EndedBy.BACKEND, Cause.BACKEND_FAILED if is_reset else None)

    def note_ended_by(self, ended_by: EndedBy) -> None:
        """Note that this node begins to end the tunnel in an orderly way."""
        self.closing |= END_JUDGED  # The backend's close that follows does not count as a drop.
        if self.tally is not None:
            self.tally.note_end(ended_by)

    @property
    def age_s(self) -> float:
        """The seconds since the start, or since the latest renewal of the pin."""
        return self._reactor.now - self._renew_at + self.params.renew_every_s

    @property
    def owes_bytes(self) -> bool:
        """Whether the tunnel is open, and a side has yet to acknowledge some bytes."""
        return not self.closed and bool(self.downstream.owed_bytes or self.upstream.owed_bytes)

    def awaits_answer(self) -> bool:
        """Return whether the client has sent its FIN, or bytes after the backend's last ones."""
        self.count_bytes()
        if self.client_sent_last or self.downstream.ended:
            return True
        # Also ask the kernel whether it has sent to the backend more recently than it has received.
        # It knows of bytes that waited in a backlog, or passed in an earlier process. It cannot
        # replace `client_sent_last`, because a whole round trip fits into one tick of its clock.
        sock = self.upstream.sock
        try:
            # The order matters: if the clock ticks between the calls, equal times still give False.
            return silent_s(sock) > stalled_s(sock)
        except OSError:  # A Unix socket has no TCP_INFO.
            return False

    def await_delivery(self) -> None:
        """Have `check_deadline` abort the tunnel once the surviving side has all its bytes."""
        self._reactor.schedule(self, self._reactor.now)

    @property
    def _is_delivering(self) -> bool:
        return not self._is_at_rest and (self.downstream.lost or self.upstream.lost)

    def _deliver(self, now: float) -> float | None:
        """Abort if the surviving side has all bytes or stalls; else return when to check again."""
        reader = self.downstream if self.upstream.lost else self.upstream
        reader.look_at_delivery()
        if reader.has_delivered or now >= reader.progress_at + STALL_S_MAX:
            self.abort()
            return None
        return now  # Poll again at the next tick of the timer wheel.

    def close(self) -> None:
        """Close both connections with a FIN; one with unsent bytes is reset instead."""
        if self._finish():
            for end in (self.downstream, self.upstream):
                if end.backlog:
                    end.reset_on_close()
                end.close()
            self._end()

    def reroute(self) -> None:
        """Have the tunnel closed, because a reload has given its route another pool."""
        self._owner.reroute(self)

    def cut(self) -> None:
        """End the tunnel early, with resets, so that neither side takes its stream for complete.

        A WebSocket needs no reset, because a complete one ends with a Close frame.
        """
        if not (self.closed or self.params.is_websocket):
            for end in (self.downstream, self.upstream):
                if not end.shut:
                    end.reset_on_close()
        self.close()

    def cut_client_first(self) -> None:
        """Like `cut`, but the backend still gets all bytes that have arrived from the client."""
        if self.closed or self.downstream.lost:
            return
        self.downstream.pass_on_unread()
        if self.owes_bytes:
            self.downstream.reset_alone()
        else:
            self.cut()

    def abort(self) -> None:
        """Close both connections with a reset, because one of them has broken."""
        if self._finish():
            # `TunnelEnd.abort` would only call this method again, so use that of the base class.
            ReactorStream.abort(self.downstream)
            ReactorStream.abort(self.upstream)
            self._end()

    def _finish(self) -> bool:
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

    def _end(self) -> None:
        """Leave the registry, and drop both ends after this batch of events, which may use them."""
        self._owner.release(self)
        self._reactor.call_after_batch(self._unlink)

    def _unlink(self) -> None:
        for end in (self._downstream, self._upstream):
            if isinstance(end, TunnelEnd):
                end.unlink()
        self._downstream = self._upstream = -1

    @property
    def _is_at_rest(self) -> bool:
        return isinstance(self._downstream, int)

    @property
    def _progress_at(self) -> float:
        """When the last byte was seen."""
        if self._is_at_rest:
            return self._silent_since
        return max(self.downstream.progress_at, self.upstream.progress_at)

    def count_bytes(self) -> None:
        """Add the bytes that have moved since the last call to the counters."""
        if self._is_at_rest:
            return  # Nothing has moved: any byte would have woken the tunnel.
        down = self.downstream
        up = self.upstream
        counters = self._owner.counters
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
            self._owner.note(self, event_flags)
            self.params.host.count_bytes(self.params.backend, down.moved_bytes, up.moved_bytes)
            if self.tally is not None:
                self.tally.received_bytes += down.moved_bytes
                self.tally.sent_bytes += up.moved_bytes
        down.moved_bytes = up.moved_bytes = 0
