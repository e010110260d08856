"""Wraps a `TlsChannel` as a trio stream, for the clients of the admin API and the Redis port."""

import select
import socket
from contextlib import suppress

import trio

from meshlb.net.scheduler import Scheduler, Stage
from meshlb.net.tls.channel import RECORD_BYTES, openssl_of_python
from meshlb.net.tls.to_clients import ServerTls, TlsProof, late_refusal, proof_of


def begins_tls(first: bytes | None) -> bool:
    """Return whether a client's first byte is that of a handshake record (RFC 8446, 5.1)."""
    return first == b"\x16"


class PortStream:
    """A `TlsChannel` with the methods of a trio stream.

    Attributes:
        proof: the result of the handshake.
    """

    def __init__(self, sock: trio.socket.SocketType, server: ServerTls) -> None:
        """Use a duplicate of `sock`, which remains the caller's."""
        self._server = server  # It owns callbacks of the channel, and a reload replaces it.
        self.channel = server.wrap(sock.dup().detach())
        self.proof: TlsProof | None = None

    async def shake_hands(self, scheduler: Scheduler | None = None) -> None:
        """Complete the handshake, or raise `OSError`; `scheduler` gives each step its turn."""
        step = self.channel.shake_hands
        stage = Stage.NEW
        while awaited := step() if scheduler is None else await scheduler.run(step, stage):
            stage = Stage.BEGUN
            if awaited == select.EPOLLIN:
                await trio.lowlevel.wait_readable(self.channel)
            else:
                await trio.lowlevel.wait_writable(self.channel)
        if openssl_of_python() is None and (refusal := late_refusal(self.channel.tls)):
            raise ConnectionAbortedError(refusal[1])
        self.proof = proof_of(self.channel)

    async def receive_some(self, size_bytes: int) -> bytes:
        """Return the next bytes of the client; none at the end."""
        await trio.lowlevel.checkpoint()
        while True:
            try:
                return self.channel.recv(size_bytes)
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self.channel)
            except OSError as error:
                raise trio.BrokenResourceError from error

    async def send_all(self, chunk: bytes) -> None:
        """Return once the kernel has taken all of `chunk`."""
        rest = memoryview(chunk)
        while rest:
            await trio.lowlevel.checkpoint()
            if self.channel.fileno() < 0:
                raise trio.ClosedResourceError
            try:
                rest = rest[self.channel.send(rest) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self.channel)
            except OSError as error:
                raise trio.BrokenResourceError from error

    async def aclose(self) -> None:
        """Do as `close`."""
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close the connection, and wake the tasks that wait for it."""
        if self.channel.fileno() >= 0:
            trio.lowlevel.notify_closing(self.channel)
            self.channel.close()


async def wait_for_end(sock: trio.socket.SocketType) -> None:
    """Discard what a refused client sends: closing now would reset it before it reads why."""
    with suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
        while await sock.recv(RECORD_BYTES):
            pass
