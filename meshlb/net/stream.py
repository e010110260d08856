"""One end of a connection in the reactor: a non-blocking socket with a write buffer.

The write buffer, called the backlog, holds the bytes that the kernel has not accepted yet. Code
that feeds a stream stops reading its own source while the backlog is not empty. That back-pressure
keeps the backlog below one read plus one HTTP head. A `ReactorStream` knows neither HTTP nor what
is at its other end.

The base class also has the hooks by which a node manages any client: `drain` and `cut` when it
stops, and `park` and `detach` in a hot upgrade, where a new process takes over the connections. A
detached stream ends with `abandon` if that process has taken its socket, and resumes with `attach`
if not.
"""

import contextlib
import math
import select
import socket
from collections.abc import Sequence
from typing import Final, Protocol

from meshlb.net.deadlines import TICK_S
from meshlb.net.reactor import BROKEN, READ, WRITE, Handler, Reactor
from meshlb.net.sockets.tcp import (
    OUT_OF_RESOURCES,
    RESET_ON_CLOSE,
    acked_bytes,
    stalled_s,
    unacked_bytes,
)

HUNG_UP: Final = select.EPOLLRDHUP
"""The event for the peer's FIN. Streams watch for it while they are not being read."""

READ_BYTES: Final = 65_536
"""The most that one `recv` takes, and so the most that one event moves."""

SMALL_READ_BYTES: Final = 4_096
"""The most that one `recv` takes of data that is expensive to parse, so that the next event need
not wait long.
"""

ADDRESS_MOVE_IDLE_S: Final = 0.3
"""How long a silent client that awaits no response may delay the move of a floating address to
another node.

A connection pool logs in and then falls silent. All new clients of the address wait for as long as
the move does.
"""


class SocketChannel(Protocol):
    """The part of a socket that a stream uses: a plain socket has it, and so does a TLS channel.

    A stream, and the tunnel that takes it over, use nothing else, so another channel only has to
    behave like a non-blocking socket: `BlockingIOError` if the kernel is not ready, `OSError` if
    the connection is lost, `b""` at the end. The reactor watches the descriptor, so `recv` must not
    hold anything back: the kernel would not report it.
    """

    def fileno(self) -> int:
        """Return the descriptor that the reactor watches."""
        ...

    def recv(self, size_bytes: int, flags: int = 0, /) -> bytes:
        """Return up to about `size_bytes` of the peer's data."""
        ...

    def send(self, chunk: bytes | bytearray | memoryview, /) -> int:
        """Send the beginning of `chunk`; return how many bytes were accepted, at least one."""
        ...

    def shutdown(self, how: int, /) -> None:
        """With `SHUT_WR`, tell the peer that nothing more will be sent."""
        ...

    def setsockopt(self, level: int, option: int, value: bytes, /) -> None:
        """Set an option of the underlying socket."""
        ...

    def close(self) -> None:
        """Close the descriptor."""
        ...


def close_in_batches(streams: Sequence[ReactorStream]) -> None:
    """Close streams of one reactor: the first few at once, the others after later batches."""
    if streams:
        streams[0]._reactor.for_each_in_batches(streams, lambda stream: stream.close())


class ReactorStream:
    """Base of everything that reads and writes one socket in the reactor.

    The stream owns the socket. Subclasses implement `received`, or `on_event` if they read in
    another way, and the other `on_…` methods that they need.

    Attributes:
        backlog: bytes accepted by `send` that the kernel has not taken yet; None if there are none.
            If it is empty but not None, only the TLS close_notify is still to be sent.
        closed: whether the socket has been closed, detached, or passed to another owner.
        muted: whether the socket is out of the reactor for the time being; see `mute`.
        progress_at: when the last byte was read or written, in monotonic seconds.
    """

    _sock: SocketChannel
    fd: int
    closed: bool
    backlog: bytearray | None
    progress_at: float
    _check_tick: int
    """The bucket of the timer wheel in which the next check of time-outs is; 0 for none."""

    __slots__ = (
        "_acked_bytes",
        "_check_tick",
        "_interest",
        "_reactor",
        "_sock",
        "backlog",
        "closed",
        "fd",
        "muted",
        "progress_at",
    )

    def __init__(self, reactor: Reactor, sock: SocketChannel) -> None:
        self._reactor = reactor
        self._sock = sock
        self.fd = sock.fileno()
        self.backlog = None
        self.closed = False
        self.muted = False
        self.progress_at = reactor.now
        self._acked_bytes = 0
        """The kernel's count of acknowledged bytes at the last `poll_last_delivery`."""
        self._interest = 0
        """The epoll events for which the socket is watched, unless it is muted or detached."""
        self._check_tick = 0

    def on_event(self, event: int) -> None:
        """Flush the backlog, then read once; called by the reactor. The mask is a hint."""
        if event & WRITE:
            self.flush()
            if self.closed:
                return
        if event & READ:
            self._read()
        elif event & BROKEN:
            self.on_broken()
        elif event & HUNG_UP:
            self.on_hung_up()

    def _read(self) -> None:
        try:
            chunk = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self.on_broken()
            return
        self.received(chunk)

    def received(self, chunk: bytes) -> None:
        """Handle the bytes that were read; an empty `chunk` is the end of the peer's stream."""

    def __call__(self, event: int) -> None:
        """Handle an event, for a stream that is its own `handler`."""
        self.on_event(event)

    def on_hung_up(self) -> None:
        """Handle the peer's FIN on a stream that is not read, but is watched for `HUNG_UP`."""

    def on_drained(self) -> None:
        """Handle the backlog having become empty: the source may be read again."""

    def on_broken(self) -> None:
        """Handle the loss of the connection: the stream has to be aborted."""
        self.abort()

    def check_deadline(self, now: float) -> float | None:
        """Act on time-outs that have passed; return when to check again, or None for never."""
        return None

    def schedule_check(self, at: float) -> None:
        """Schedule a check of the time-outs at `at`, in addition to any other.

        Closing the stream or passing on its socket cancels the check that was scheduled last.
        """
        self._check_tick = self._reactor.schedule(self, at)

    def check_by(self, at: float) -> None:
        """Make sure that the time-outs are checked by `at`, moving a later check forward.

        This is for streams whose `check_deadline` calls `cancel_check`. In others, a check that has
        already taken place would seem to be pending.
        """
        # A tick is the end of its bucket, so this compares `at` with the bucket's beginning.
        if not self._check_tick or (self._check_tick - 1) * TICK_S > at:
            self.cancel_check()
            self.schedule_check(at)

    def cancel_check(self) -> None:
        """Forget the planned check, because `check_deadline` is about to plan the next one."""
        self._reactor.deadlines.forget(self, self._check_tick)
        self._check_tick = 0

    @property
    def handler(self) -> Handler:
        """The function that the reactor calls."""
        return self.on_event

    def open(self, interest: int = READ) -> None:
        """Register the socket with the reactor, for the events in `interest`."""
        self._interest = interest
        self._reactor.register(self.fd, self.handler, interest)

    def take_over(self, other: ReactorStream) -> None:
        """Take the registration, socket and backlog of `other`, which must not be used again."""
        self._interest = other._interest
        self.backlog = other.backlog
        other.spend()
        self.fd = other.fd  # The reactor knows the socket by this number.
        self._reactor.hand_over(self.fd, self.handler)

    def spend(self) -> None:
        """Mark this object as closed, but leave its socket open and registered for a successor."""
        self.closed = True
        self._reactor.deadlines.forget(self, self._check_tick)

    @property
    def can_leave_to_c(self) -> bool:
        """Whether the fast path, the event loop in C, could take over the socket now."""
        # C can use a TLS channel only if its TLS records are already read and written in C.
        is_supported = self.is_plain or getattr(self._sock, "records", None) is not None
        return is_supported and self.backlog is None and not (self.closed or self.muted)

    def leave_to_c(self, interest: int = READ) -> socket.socket | int:
        """Give the socket to the C fast path; return its TLS channel, or else its descriptor."""
        self._watch(interest)
        self.spend()
        return self.sock.detach() if self.is_plain else self.sock

    def watch_reading(self, wanted: bool) -> None:
        """Start or stop reading this stream, and end `mute`; costs nothing without a change."""
        interest = self._interest | READ if wanted else self._interest & ~READ
        if interest != self._interest:
            self._watch(interest)

    def _watch_writing(self, wanted: bool) -> None:
        if not self.muted:
            self._watch(self._interest | WRITE if wanted else self._interest & ~WRITE)

    def _watch(self, interest: int) -> None:
        """Change which events are reported; a muted stream registers again once it is read."""
        if interest == self._interest or self.closed:
            return
        self._interest = interest
        if not self.muted:
            self._reactor.watch(self.fd, interest)
        elif interest & READ:
            self.muted = False
            self._reactor.register(self.fd, self.handler, interest)

    def send(self, chunk: bytes) -> bool:
        """Write `chunk`, and buffer any rest. Return False if there is a backlog or an error."""
        if self.backlog:
            self.backlog += chunk
            return False
        try:
            sent = self._sock.send(chunk)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            self._on_write_error(error)
            return False
        if sent == len(chunk):
            return True
        self.begin_backlog(memoryview(chunk)[sent:])
        return False

    def _on_write_error(self, error: OSError) -> None:
        if error.errno in OUT_OF_RESOURCES:
            # The connection itself is intact, so no later read would show that bytes were lost.
            self._reactor.call_after_batch(lambda: None if self.closed else self.abort())
        self.on_broken()

    def begin_backlog(self, unsent: bytes | memoryview) -> None:
        """Keep `unsent`, which the kernel has not taken, until the socket is writable."""
        self.backlog = bytearray(unsent)
        self._watch_writing(True)

    def stop_writing(self) -> None:
        """Forget the backlog, as nothing that is sent from now on can arrive."""
        self.backlog = None
        self._watch_writing(False)

    def flush(self) -> None:
        """Send the backlog, as the socket is writable again."""
        if not self.backlog:
            is_shutdown_pending = self.backlog is not None
            self.backlog = None
            self._watch_writing(False)
            if is_shutdown_pending:
                self.on_drained()
            return
        try:
            sent = self._sock.send(self.backlog)
        except BlockingIOError:
            return
        except OSError as error:
            self._on_write_error(error)
            return
        self.progress_at = self._reactor.now
        if sent < len(self.backlog):
            del self.backlog[:sent]
            return
        self.backlog = None
        self._watch_writing(False)
        self.on_drained()

    @property
    def is_plain(self) -> bool:
        """Whether the socket is a plain one, without TLS in this process."""
        return type(self._sock) is socket.socket

    @property
    def sock(self) -> socket.socket:
        """The socket itself, for what a `SocketChannel` lacks; the stream still owns it."""
        assert isinstance(self._sock, socket.socket)
        return self._sock

    @property
    def undelivered_bytes(self) -> int:
        """The bytes that the peer has yet to acknowledge, in the backlog and in the kernel."""
        return len(self.backlog or b"") + unacked_bytes(self.sock)

    def count_acks_as_progress(self) -> None:
        """Count as progress whatever the peer has acknowledged since the last call.

        Writes alone do not show the progress of a slow reader. The kernel reports the socket as
        writable only once a third of its buffer is free, which may take longer than a time-out.
        """
        self.progress_at = max(self.progress_at, self.poll_last_delivery())

    def poll_last_delivery(self) -> float:
        """Return when the peer last took some bytes; -inf if it has taken none since the last call.

        The time comes from the kernel; using `now` would extend time-outs by the polling interval.
        """
        acked, _ = acked_bytes(self.sock)
        if acked == self._acked_bytes:
            return -math.inf
        self._acked_bytes = acked
        return self._reactor.now - stalled_s(self.sock)

    def mute(self) -> None:
        """Receive no more events, not even errors, until this stream is to be read again.

        Epoll reports a socket for ever once it has been reset, or has both sent and received a FIN.
        So such a socket is muted while it has to stay open: while its last bytes wait for the other
        side of the proxy to take the earlier ones, or while that side still has bytes to deliver.
        """
        if not self.muted:
            self.muted = True
            self._reactor.unregister(self.fd)

    def shutdown_writing(self) -> bool:
        """Send a FIN; the caller has made sure that the backlog is empty.

        Returns:
            False if TLS cannot send its close_notify yet; `on_drained` is then called once the
            socket is writable.
        """
        try:
            self._sock.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            self.backlog = bytearray()
            self._watch_writing(True)
            return False
        except OSError:
            pass  # It is broken, which the next read will show.
        return True

    def has_request_begun_by(self, at: float) -> bool:
        """Return whether a request that began by the time `at` is still in progress."""
        return False

    def drain(self) -> None:
        """Close now if nothing is in progress, because the node is shutting down."""

    def drain_for_address_move(self) -> None:
        """Like `drain`, but because the floating address is about to move to another node.

        This is called repeatedly.
        """
        if not self.closed:
            self.drain()

    def detach(self) -> None:
        """Receive no more events, but keep the socket open: another process may take it over."""
        self.closed = True
        self._reactor.unregister(self.fd)

    def attach(self) -> None:
        """Undo `detach`, as no other process has taken the socket over."""
        self.closed = False
        if not self.muted:
            self._reactor.register(self.fd, self.handler, self._interest)

    def abandon(self) -> None:
        """Close the socket after `detach`, silently, as another process has taken it over."""
        self._sock.close()

    def park(self) -> None:
        """Begin nothing new on the connection, as another process may take it over."""

    def unpark(self) -> None:
        """Undo `park`, as this process keeps the connection."""

    def may_owe_response(self) -> bool:
        """Return whether the peer might repeat an unsafe request, unless a cut answers it."""
        return False

    def cut_and_linger(self) -> None:
        """Like `cut`, but stay open for a while if the peer has a last response to receive.

        Bytes that arrive at a closed socket cause a reset, which can destroy that response.
        """
        self.cut()

    def cut(self) -> None:
        """Close now, because the node is stopping; anything that is in progress fails."""
        self.abort()

    def close(self) -> None:
        """Leave the reactor and close the socket; the kernel still delivers what it has taken."""
        if not self.closed:
            self.spend()
            self._reactor.unregister(self.fd)
            self._sock.close()

    def abort(self) -> None:
        """Close with a reset, so that the peer sees a broken transfer instead of a normal end."""
        if not self.closed:
            self.reset_on_close()
            self.close()

    def reset_on_close(self) -> None:
        """Make `close` send a reset, and discard what the kernel has not sent yet."""
        with contextlib.suppress(OSError):
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
