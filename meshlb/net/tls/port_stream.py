"""Wraps a `TlsChannel` as a trio stream, for the clients of the admin API and the Redis port."""

import select
import socket
from contextlib import suppress

import trio

from meshlb.net.scheduler import Scheduler, Stage
from meshlb.net.tls.channel import RECORD_BYTES, direct_openssl
from meshlb.net.tls.to_clients import ServerTls, TlsProof, refusal_after_handshake, tls_proof_of


def begins_tls(first_byte: bytes | None) -> bool:
    """Return whether a client's first byte is that of a handshake record (RFC 8446, 5.1)."""
    return first_byte == b"\x16"


class PortStream:
    """A `TlsChannel` with the methods of a trio stream.

    Attributes:
        proof: the TLS version and the client's certificates; None until the handshake is done.
    """

    def __init__(self, sock: trio.socket.SocketType, server: ServerTls) -> None:
        """Use a duplicate of `sock`, which remains the caller's."""
        # `server` owns the channel's callbacks, so keep it alive even if a reload replaces it.
        self._server = server
        self.channel = server.wrap(sock.dup().detach())
        self.proof: TlsProof | None = None

    async def shake_hands(self, scheduler: Scheduler | None = None) -> None:
        """Complete the handshake, or raise `OSError`.

        If there is a `scheduler`, which spreads expensive work over time, it runs each step.
        """
        step = self.channel.shake_hands
        stage = Stage.NEW
        # Each step returns the epoll event to wait for, or 0 once the handshake is done.
        while event := (step() if scheduler is None else await scheduler.run(step, stage)):
            stage = Stage.IN_PROGRESS  # A handshake in progress has priority over new ones.
            if event == select.EPOLLIN:
                await trio.lowlevel.wait_readable(self.channel)
            else:
                await trio.lowlevel.wait_writable(self.channel)

        # Without direct access to OpenSSL, some checks are possible only after the handshake.
        if direct_openssl() is None and (refusal := refusal_after_handshake(self.channel.tls)):
            raise ConnectionAbortedError(refusal[1])
        self.proof = tls_proof_of(self.channel)

    async def receive_some(self, size_bytes: int) -> bytes:
        """Return the next bytes from the client; empty at the end of the stream."""
        await trio.lowlevel.checkpoint()
        while True:
            try:
                return self.channel.recv(size_bytes)
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self.channel)
            except OSError as error:
                raise trio.BrokenResourceError from error

    async def send_all(self, chunk: bytes | bytearray) -> None:
        """Return once the kernel has taken all of `chunk`."""
        unsent = memoryview(chunk)
        while unsent:
            await trio.lowlevel.checkpoint()
            if self.channel.fileno() < 0:
                raise trio.ClosedResourceError
            try:
                unsent = unsent[self.channel.send(unsent) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self.channel)
            except OSError as error:
                raise trio.BrokenResourceError from error

    async def aclose(self) -> None:
        """Close the connection."""
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close the connection, and wake the tasks that wait for it."""
        if self.channel.fileno() >= 0:
            trio.lowlevel.notify_closing(self.channel)
            self.channel.close()


async def discard_until_closed(sock: trio.socket.SocketType) -> None:
    """Half-close a refused client's connection, and discard its bytes until it closes too.

    Closing with unread bytes would send a reset, and the client might not read why it was refused.
    """
    with suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
        while await sock.recv(RECORD_BYTES):
            pass
