"""Connects a WebSocket in an HTTP/2 stream (RFC 8441) to an ordinary tunnel.

A tunnel relays bytes between a client's socket and a backend's. It needs a socket of its own, so a
loopback connection links it to the stream. The C fast path copies ordinary messages between the
two.
"""

from typing import Protocol

from meshlb.net.reactor import BROKEN, READ, Reactor
from meshlb.net.sockets.tcp import connected_pair
from meshlb.net.stream import READ_BYTES, ReactorStream, SocketChannel


class TunnelledStream(Protocol):
    """The part of an `Http2Stream` that a pipe uses."""

    def send(self, chunk: bytes) -> bool:
        """Forward bytes from the tunnel. Return False to pause it."""

    def acknowledge(self, size_bytes: int) -> None:
        """Reopen the client's window by bytes that are no longer buffered here."""

    def end_response(self) -> None:
        """End the stream, because the tunnel has sent everything."""

    def abort(self) -> None:
        """Reset the stream, because the tunnel is gone."""


def pipe_to_tunnel(reactor: Reactor, stream: TunnelledStream) -> tuple[StreamPipe, ReactorStream]:
    """Open a loopback connection; return its end for `stream` and its end for the tunnel."""
    stream_socket, tunnel_socket = connected_pair()
    tunnel_end = ReactorStream(reactor, tunnel_socket)
    tunnel_end.open(0)  # Ask for no events yet, since the tunnel will read it.
    return StreamPipe(reactor, stream_socket, stream), tunnel_end


class StreamPipe(ReactorStream):
    """Carries the bytes of a WebSocket between its HTTP/2 stream and the socket of its tunnel."""

    __slots__ = ("_has_client_ended", "_has_tunnel_ended", "_stream", "_unacknowledged_bytes")

    _stream: TunnelledStream

    def __init__(self, reactor: Reactor, sock: SocketChannel, stream: TunnelledStream) -> None:
        """Own `sock`, whose other end belongs to the tunnel."""
        super().__init__(reactor, sock)
        self._has_client_ended = False
        """Whether the client has ended its side of the stream (END_STREAM)."""
        self._has_tunnel_ended = False
        self._stream = stream
        self._unacknowledged_bytes = 0
        """How much of the client's window the bytes take up that the tunnel has yet to accept."""
        self.open()

    def on_event(self, event: int) -> None:
        """Handle an epoll event: write the backlog, then read once.

        While reading is paused because the client is slow, the tunnel's hang-up has to wait too.
        """
        if event & BROKEN and not event & READ and not self._interest & READ:
            # Stop the events until reading resumes; unread bytes may precede the hang-up.
            self.mute()
            if self._has_tunnel_ended:
                self.on_broken()
        else:
            # Treat a hang-up as readable, so that the bytes before it are still forwarded.
            super().on_event(event | READ if event & BROKEN else event)

    def _read(self) -> None:
        try:
            chunk = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self._stream.abort()
        else:
            self.received(chunk)

    def received(self, chunk: bytes) -> None:
        """Forward bytes from the tunnel to the stream; an empty `chunk` means its end."""
        if not chunk:
            self.watch_reading(False)
            self._has_tunnel_ended = True
            self._stream.end_response()
        elif not self._stream.send(chunk):
            self.watch_reading(False)

    def forward(self, content: bytes, size_bytes: int) -> None:
        """Forward bytes from the stream, which take up `size_bytes` of its window."""
        if self.send(content):
            self._stream.acknowledge(size_bytes)
        else:
            self._unacknowledged_bytes += size_bytes

    def on_drained(self) -> None:
        """Reopen the window, because the tunnel has taken everything."""
        self._reopen_window()
        if self._has_client_ended:
            self._shut_down_to_tunnel()

    def _reopen_window(self) -> None:
        size_bytes = self._unacknowledged_bytes
        self._unacknowledged_bytes = 0
        self._stream.acknowledge(size_bytes)

    def close(self) -> None:
        """Discard what the tunnel has not taken, and reopen the window for other streams."""
        super().close()
        self._reopen_window()

    def on_broken(self) -> None:
        """Stop writing, because the tunnel is gone; what it sent before is still read."""
        self.stop_writing()
        self._reopen_window()
        if self._has_client_ended:
            self._shut_down_to_tunnel()

    def end(self) -> None:
        """Close the tunnel's input after the backlog, because the client has ended its side."""
        self._has_client_ended = True
        if not self.backlog:
            self._shut_down_to_tunnel()

    def _shut_down_to_tunnel(self) -> None:
        """Send a FIN to the tunnel.

        If the tunnel has already ended, also close this pipe, which the stream no longer will.
        """
        self.shutdown_writing()
        if self._has_tunnel_ended:
            self.close()
