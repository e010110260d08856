"""Defines a tunnel, which forwards bytes both ways between a client and a backend.

A tunnel begins after an upgrade, for example to WebSocket, or at a TCP listener.

`Tunnel` starts and closes both ends, times them out and renews the pin. `TunnelEnd` moves bytes.

Two `TunnelEnd`s refer to each other as `peer`. Bytes that are read from one socket are written to
the other one immediately. While the peer has a backlog, this end is not read, which creates
back-pressure. A FIN is forwarded once the bytes before it have been written, so a half-closed
tunnel continues in its other direction. If TLS has ended without close_notify at one end, it does
so at the other, because that alert would vouch for a stream which may be truncated.

A reset must not overtake bytes either. When the connection of one end breaks, the other side gets
all bytes that had come from there, and then a reset:

    deaf    nothing can be sent to this end any more; what it has sent is still read
            → lost, once all of that has been read
    lost    nothing is left to read; the tunnel is aborted once the far end of the peer has
            acknowledged all bytes

An idle tunnel is *at rest*: it has only a `Tunnel` and two descriptors, without ends, buffers,
socket objects or a task. The next event, or access to an end, wakes the tunnel.

A tunnel has no status code, so it reports to its *owner*, the registry, which side has sent bytes
or closed. The owner *judges* it by that, as served or failed, at its first `check_deadline` or at
its end; see `opening`. In an upgrade of the node, `detach` stops a tunnel; `abandon` follows if the
next process has taken it, and `attach` if not.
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
    ended: bool
    shut: bool
    silent_s: float
    """Seconds since the last byte."""
    slot: SockmapSlot | None = None
    """None: the socket is in no sockmap."""


BULKY_BYTES_MIN = READ_BYTES // 2
"""After a read of this size, the next bytes are spliced rather than copied through user space."""


Tap = Callable[[bytes], bytes]
"""Gets each read while a WebSocket is being closed, and returns what to forward instead."""


@dataclass(frozen=True, slots=True)
class _TappedHandler:
    """The handler of an end with a tap. The C code skips ends that are not their own handler."""

    end: "TunnelEnd"

    def __call__(self, event: int) -> None:
        self.end.on_event(event)

    def abort(self) -> None:
        self.end.abort()


class TunnelEnd(ReactorStream):
    """One of the two ends of a tunnel; `peer` is the other one.

    Attributes:
        deaf: the connection is gone, so nothing can be sent there; see the module's docstring.
        ended: this end has sent a FIN, or is lost.
        is_bulky: the latest read was larger than most messages are.
        lost: the connection is gone, and nothing is left to read.
        moved_bytes: bytes read from this end that the tunnel has not added to the counters yet.
        shut: the peer's FIN has been forwarded to this end.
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
        """Return an end of a tunnel that was at rest; `fd` is the result of `rest`."""
        # Only code that reads addresses needs the address family, and none does any more.
        end = cls(reactor, socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, fd))
        end.progress_at = silent_since
        end._interest = READ
        reactor.hand_over(fd, end.handler)
        return end

    @property
    def may_rest(self) -> bool:
        """Whether this end is idle and unencrypted, so that keeping its descriptor is enough."""
        return (
            self._interest == READ
            and not (self.ended or self.shut or self.backlog or self.is_bulky or self.muted)
            and self.is_plain
            and self._tap is None
        )

    def rest(self) -> int:
        """Give up this object and its socket object; events of the descriptor go to the tunnel.

        Returns:
            The descriptor, for `awake`.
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
        """The end itself, because a bound method for each socket would waste memory."""
        return self if self._tap is None else _TappedHandler(self)

    @property
    def tap(self) -> Tap | None:
        """The tap for the reads from this end; usually None."""
        return self._tap

    @tap.setter
    def tap(self, tap: Tap | None) -> None:
        self._tap = tap
        if not (self.closed or self.muted):
            self._reactor.hand_over(self.fd, self.handler)

    def start(self) -> None:
        """Start reading; both ends of the tunnel exist."""
        self.watch_reading(not self.peer.backlog)

    def on_event(self, event: int) -> None:
        """Move one read's worth of bytes to the peer."""
        if event & WRITE:
            if self.moved_bytes and self.peer.moved_bytes:
                # A write changes `progress_at`, by which `count_bytes` tells who has sent last.
                self.tunnel.count_bytes()
            self.flush()
            if self.closed:
                return
            event &= self._interest | BROKEN  # The peer may have continued, and changed this end.
        if event & READ or (event & BROKEN and self._interest & READ):
            self._relay_read()
        elif event & BROKEN:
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
        tunnel = self.tunnel
        if tunnel.params.is_websocket and not tunnel.closing:
            tunnel.closing = close_frame_in(chunk, is_from_backend=self is tunnel.upstream)

    def _splice(self) -> bool:
        """Do as `_relay_read`, without a copy in user space. This pays off only for bulk data."""
        pipe = self._reactor.pipe
        try:
            moved, left = pipe.splice(self.fd, self.peer.fd)
        except BlockingIOError:
            self.is_bulky = False
            return False if pipe.works else self._relay_read()
        except OSError:
            self._lose()
            return True
        if not moved:
            self._end()
            return True
        self.progress_at = self._reactor.now
        self.moved_bytes += moved
        self.is_bulky = moved >= BULKY_BYTES_MIN
        if left:
            self._pass_on(left)
        return True

    def handle_read(self, result: bytes | OSError) -> None:
        """Continue after a read by the C code, which has counted the bytes."""
        if isinstance(result, OSError):
            self._lose()
        elif result:
            self._pass_on(result)
        else:
            self._end()

    def _pass_on(self, chunk: bytes) -> None:
        if self._tap is not None and not (chunk := self._tap(chunk)):
            return
        if not self.peer.send(chunk):
            self.watch_reading(False)

    def _lose(self) -> None:
        """Reset the peer once it has all bytes, because the connection is gone and fully read."""
        self.tunnel.note_end(self, is_reset=True)
        self._reset_after_delivery()

    def pass_on_unread(self) -> None:
        """Forward the bytes that the kernel has received, even if the peer has a backlog."""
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
        self.lost = self.ended = True
        if self.peer.lost or self.peer.has_delivered:
            self.tunnel.abort()
            return
        self.mute()
        self.peer.watch_reading(False)
        self.tunnel.await_delivery()

    @property
    def has_delivered(self) -> bool:
        """Whether the far end has acknowledged everything that was sent to it, or is gone."""
        return self.is_gone or not self.owed_bytes

    @property
    def is_gone(self) -> bool:
        """Whether TCP has closed the connection; received bytes may still wait to be read."""
        _, is_gone = acked_bytes(self.sock)
        return is_gone

    def _end(self) -> None:
        """Handle a FIN from this end."""
        if self.deaf:
            self._lose()
            return
        self.tunnel.note_end(self)
        self.ended = True
        source = self._sock
        sink = self.peer._sock
        if isinstance(sink, TlsChannel) and was_cut(source) and not self.tunnel.params.is_websocket:
            sink.omit_close_notify()
        self.watch_reading(False)
        if not self.peer.backlog:
            self.peer.on_drained()

    def on_drained(self) -> None:
        """Forward the peer's FIN, or read the peer again: all its bytes have been written."""
        if self.peer.lost:
            return
        if not self.peer.ended:
            self.peer.watch_reading(True)
            return
        if not self.shutdown_writing():
            return
        self.shut = True
        if self.peer.shut:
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

    An upgrade sends the parameters of each tunnel along.
    """

    backend: "Backend"
    """The backend, which counts the tunnels as its connections."""
    ttl_s: float
    """The idle lifetime of the pins."""
    renew_every_s: float
    """How often a tunnel renews its pin."""
    idle_s: float
    """Seconds without a byte in either direction after which a tunnel is closed."""
    is_websocket: bool
    """Whether the bytes are WebSocket frames."""
    host: "TunnelHost"
    """The listener, which is notified once for each tunnel that has ended."""
    labels: str = ""
    """The labels under which the outcome is counted, `pool/backend/route`; empty: not counted
    here."""
    rule: str = ""
    """The `KeyRule.label` of the pins; empty if there are none, or if it is not known."""


class TunnelHost(Hashable, Protocol):
    """The listener that accepted the client of a tunnel."""

    name: str

    def tunnel_judged(self, reason: Reason, labels: str, times: int = 1, *, is_brief: bool) -> None:
        """Count the outcome of some of its tunnels."""
        ...

    def tunnel_began(self) -> None:
        """Count one more tunnel of this listener."""
        ...

    def count_bytes(self, backend: "Backend", up_bytes: int, down_bytes: int) -> None:
        """Count further bytes of one of its tunnels."""
        ...

    def count_use(self, backend: "Backend", figure: str, count: int) -> None:
        """Add to one of the figures in `ListenerCounters.tunnel_use`."""
        ...

    def tunnel_ended(self) -> None:
        """Note that one of its tunnels has ended or moved to another process."""
        ...


RECHECK_S_MAX = 30.0
"""The longest interval between checks of a tunnel's time-outs.

Until the next check, the timer wheel keeps a tunnel that has ended in memory.
"""

SECOND_CHECK_S = 10.0
"""How soon a new, busy tunnel is checked again, because a rollout may wait for its activity."""

MESSAGE_BYTES_MIN = 4
"""The size of a tiny message, so that one heartbeat is not taken for seconds of activity."""

STALL_S_MAX = 30.0
"""How long a reset waits for a side that acknowledges none of the bytes still owed to it."""


class TunnelOwner(Protocol):
    """The part of the registry that a tunnel needs."""

    @property
    def counters(self) -> "ProxyCounters":
        """The counters of the process."""
        ...

    def note(self, tunnel: "Tunnel", seen: int) -> None:
        """Add evidence for the outcome of `tunnel`; `seen` has bits of `opening`."""
        ...

    def judge(self, tunnel: "Tunnel") -> bool:
        """Count the outcome of `tunnel`; return False if that has been done before."""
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
    """Two ends, their parameters and their time-outs.

    At rest, the tunnel has two descriptors instead of its ends, and the reactor calls the tunnel
    itself for their events. Access to `downstream` or `upstream` wakes it.

    Attributes:
        credentials: what access rules know about the client; only the listener uses it.
        began_at: when it began, or came from another process, on the reactor's clock.
        carries_tls: the backend has opened with a TLS handshake; None: that is not known yet.
        client_sent_last: the latest bytes that `count_bytes` has seen came from the client.
        closing: how a WebSocket has begun to end, in the bits of `opening.CLOSING`.
        key: the key of the pin that the tunnel keeps alive; None: there is no pin.
        tally: the figures for the access log; None: the tunnel is not logged.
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
    """The end towards the client; at rest, its descriptor."""
    _upstream: TunnelEnd | int
    """The end towards the backend; at rest, its descriptor."""
    _silent_since: float
    """At rest: when the last byte was seen."""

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
        # A tunnel whose outcome is counted gets an early first check, which judges it.
        first_s = SILENT_S - self.age_s if params.labels else RECHECK_S_MAX
        due_at = min(downstream.progress_at + params.idle_s, self._renew_at, reactor.now + first_s)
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
        """Free both end objects, keeping only their descriptors, if the tunnel is idle."""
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
        """Recreate both ends if the tunnel is at rest."""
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
        if down.is_plain:
            self.rest_soon()

    def open_ends(self) -> tuple[TunnelEnd, TunnelEnd]:
        """Register both adopted ends with the reactor, and return them; the client's is first."""
        ends = self.downstream, self.upstream
        for end in ends:
            reads = not (end.ended or end.peer.backlog)
            end.open((READ if reads else 0) | (WRITE if end.backlog else 0))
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
        """Close the tunnel if it has been idle for too long. Renew its pin when that is due."""
        if self.closed:
            return None
        active_s = self._estimate_active_s(now)
        self.count_bytes()
        is_new = self._owner.judge(self)
        if active_s and not is_new:
            self.params.host.count_use(self.params.backend, "active_s", active_s)
        if self._is_delivering:
            return self._deliver(now)
        params = self.params
        idle_at = self._progress_at + params.idle_s
        if now >= idle_at:
            self.note_ended_by(EndedBy.TIMEOUT)
            if self.owes_bytes:
                self.abort()  # The kernel would keep them for a reader that is gone.
            else:
                self.close()
            return None
        if now >= self._renew_at:
            self._renew_at = now + params.renew_every_s
            self._owner.renew(self)
        self.rest()
        is_busy = is_new and active_s and now < self._progress_at + 1
        return min(idle_at, self._renew_at, now + (SECOND_CHECK_S if is_busy else RECHECK_S_MAX))

    def _estimate_active_s(self, now: float) -> int:
        """Estimate for how many seconds since the last check the backend was sending.

        This extrapolates from the last second, so that messages need no bookkeeping.
        """
        if self._is_at_rest or not (sent_bytes := self.upstream.moved_bytes):
            return 0
        is_busy = now < self.upstream.progress_at + 1
        most_s = min(RECHECK_S_MAX, self.age_s - SILENT_S, sent_bytes / MESSAGE_BYTES_MIN)
        return max(1, int(most_s)) if is_busy else 1

    def note_end(self, end: TunnelEnd, *, is_reset: bool = False) -> None:
        """Note for the outcome that the connection of `end` was closed or reset by its peer."""
        if self.params.is_websocket:
            is_last = self.downstream.progress_at > self.upstream.progress_at
            if is_dropped(
                self.closing | CLIENT_SENT_LAST * is_last, by_backend=end is self._upstream
            ):
                self.params.host.count_use(self.params.backend, "dropped", 1)
            self.closing |= END_JUDGED
        if end is self._downstream:
            self._owner.note(self, CLIENT_ENDED)
            if self.tally is not None:
                self.tally.note_end(EndedBy.CLIENT, Cause.CLIENT_CLOSED if is_reset else None)
        else:
            self._owner.note(self, BACKEND_ENDED | BACKEND_RESET * is_reset)
            if self.tally is not None:
                self.tally.note_end(EndedBy.BACKEND, Cause.BACKEND_FAILED if is_reset else None)

    def note_ended_by(self, ended_by: EndedBy) -> None:
        """Note that this node begins to end the tunnel in an orderly way."""
        self.closing |= END_JUDGED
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
        # The kernel also knows of bytes that waited in a backlog, or passed in an earlier process.
        # It cannot replace `client_sent_last`, because a round trip fits into a tick of its clock.
        sock = self.upstream.sock
        try:
            # The order matters: if the clock ticks between the calls, equal times still give False.
            return silent_s(sock) > stalled_s(sock)
        except OSError:  # A Unix socket does not tell.
            return False

    def await_delivery(self) -> None:
        """Abort once the other side has acknowledged all bytes from the end that is lost."""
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
        return now

    def close(self) -> None:
        """Close both connections with a FIN; one with unsent bytes is reset instead."""
        if self._finish():
            for end in (self.downstream, self.upstream):
                if end.backlog:
                    end.reset_on_close()
                end.close()
            self._end()

    def reroute(self) -> None:
        """Have the tunnel closed as if its pin had moved: its route leads to another pool now."""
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
        except Exception:  # No later call would close the sockets and leave the backend.
            report_bug("connections")
        return True

    def _end(self) -> None:
        """Notify the registry. Drop both ends after this batch of events, which may use them."""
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
        if seen := (down.moved_bytes and CLIENT_SENT) | (up.moved_bytes and BACKEND_SENT):
            self.client_sent_last = False
            if up.moved_bytes and self.carries_tls is None:
                self.carries_tls = False
            if down.moved_bytes and (not up.moved_bytes or down.progress_at > up.progress_at):
                seen |= CLIENT_SENT_LAST
                self.client_sent_last = True
            self._owner.note(self, seen)
            self.params.host.count_bytes(self.params.backend, down.moved_bytes, up.moved_bytes)
            if self.tally is not None:
                self.tally.received_bytes += down.moved_bytes
                self.tally.sent_bytes += up.moved_bytes
        down.moved_bytes = up.moved_bytes = 0
