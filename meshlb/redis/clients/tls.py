"""TLS for Redis clients: the handshake, and a connection that the reactor can read and write."""

import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

import trio

from meshlb.config import Settings
from meshlb.net import own_time
from meshlb.net.scheduler import Scheduler
from meshlb.net.tls.channel import RECORD_BYTES, was_broken_off
from meshlb.net.tls.client_chains import take_refused
from meshlb.net.tls.failures import reason_with_client
from meshlb.net.tls.own_ports import port_tls
from meshlb.net.tls.port_stream import PortStream, begins_tls, wait_for_end
from meshlb.net.tls.to_clients import ServerTls
from meshlb.outcomes import Reason
from meshlb.redis.clients.arrivals import Arrivals
from meshlb.redis.clients.gate import REFUSALS
from meshlb.redis.protocol import resp

HANDSHAKE_S: Final = 10.0
"""How long a client may take for its handshake, which is as long as for its password."""

AHEAD_RECORDS_MAX: Final = 64
"""How many records are read ahead to see whether the client has closed TLS behind them.

They hold at most 1 MiB. Further ones wait in the kernel, and the client counts as connected.
"""


class RedisTlsStream(PortStream):
    """The TLS connection of one client.

    Attributes:
        asked_at: the earliest time at which the last record that was read can have arrived.
    """

    def __init__(self, sock: trio.socket.SocketType, server: ServerTls, arrivals: Arrivals) -> None:
        super().__init__(sock, server)
        self.asked_at = self._empty_at = trio.current_time()
        self._arrivals = arrivals
        self._ahead: deque[bytes] = deque()
        self._has_ended = False
        try:
            arrivals.add(self.channel.fileno())
        except OSError:
            super().close()
            raise

    def close(self) -> None:
        """Close the connection, and wake the tasks that wait for it."""
        if self.channel.fileno() >= 0:
            self._arrivals.remove(self.channel.fileno())
        super().close()

    @property
    def has_unread(self) -> bool:
        """Whether `read` has a result that the kernel no longer reports."""
        return bool(self._ahead) or self._has_ended

    @property
    def may_read_ahead(self) -> bool:
        """Whether `has_ended` would look at more of what the client sends."""
        return not self._has_ended and len(self._ahead) < AHEAD_RECORDS_MAX

    def has_ended(self) -> bool:
        """Read ahead, and return whether the client has closed TLS.

        The kernel cannot tell: some clients keep TCP open until their close_notify is answered.
        """
        with suppress(BlockingIOError):
            while self.may_read_ahead and (record := self._read_record()):
                self._ahead.append(record)
        return self._has_ended

    def read(self) -> bytes:
        """Return the next records, or no bytes at the end; else raise `BlockingIOError`.

        Small records are joined, as the kernel joins a plain client's writes. Otherwise the reply
        to the first would break the connection of a client that has closed, and lose the others.
        """
        chunk = self._next_record()
        with suppress(BlockingIOError):
            for _ in range(AHEAD_RECORDS_MAX):
                if len(chunk) >= RECORD_BYTES or not (record := self._next_record()):
                    break
                chunk += record
        return chunk

    def _next_record(self) -> bytes:
        return self._ahead.popleft() if self._ahead else self._read_record()

    def _read_record(self) -> bytes:
        now = trio.current_time()
        try:
            record = b"" if self._has_ended else self.channel.recv()
        except BlockingIOError:
            self._empty_at = now
            raise
        except OSError:
            record = b""
        if record:
            self.asked_at = max(self._empty_at, self._arrivals.empty_at(self.channel.fileno()))
        self._has_ended = not record
        return record

    def write_some(self, content: bytes) -> int:
        """Return how much the kernel has taken; the next write has to begin with the rest."""
        try:
            return self.channel.send(content)
        except OSError:
            return 0

    async def send_eof(self) -> None:
        """Send close_notify, and end this side of the connection."""
        while True:
            try:
                return self.channel.shutdown(socket.SHUT_WR)
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self.channel)
            except OSError as error:
                raise trio.BrokenResourceError from error


class RedisTls:
    """The table `redis.tls`, with its files as they were when it was read."""

    def __init__(self, server: ServerTls, *, allows_plain: bool) -> None:
        self.server = server
        self.allows_plain = allows_plain

    @classmethod
    def read(cls, settings: Settings) -> Self:
        """Read the files; raise `ValueError` if one of them cannot be used."""
        port = settings.redis_clients
        name = "pubsub" if settings.redis is None else "redis"
        assert port is not None
        assert port.tls is not None
        server = port_tls(settings, port.tls, name=name, bind=port.bind)
        return cls(server, allows_plain=port.tls.allow_plain)

    async def accept(
        self,
        plain: trio.SocketStream,
        scheduler: Scheduler,
        arrivals: Arrivals,
        refused: Callable[[Reason], None],
    ) -> trio.SocketStream | RedisTlsStream | None:
        """Return the stream on which a new client is served; None if it is not.

        A client that sends nothing has only checked the port, and is not reported as `refused`.
        """
        first: bytes | None = None
        with own_time.move_on_after(HANDSHAKE_S), suppress(OSError):
            first = await plain.socket.recv(1, socket.MSG_PEEK)
            if begins_tls(first):
                stream = RedisTlsStream(plain.socket, self.server, arrivals)
                if await self._shake_hands(stream, scheduler, refused):
                    return stream
                await wait_for_end(plain.socket)
            elif first and not self.allows_plain:
                refused(Reason.NOT_TLS)
                await plain.socket.send(resp.error(REFUSALS[Reason.NOT_TLS]))
                await wait_for_end(plain.socket)
        return plain if self.allows_plain and not begins_tls(first) else None

    async def _shake_hands(
        self, stream: RedisTlsStream, scheduler: Scheduler, refused: Callable[[Reason], None]
    ) -> bool:
        reason = Reason.CLIENT_SLOW
        try:
            await stream.shake_hands(scheduler)
        except OSError as error:
            take_refused(stream.channel.tls)
            reason = Reason.TLS_BROKEN_OFF if was_broken_off(error) else reason_with_client(error)
            return False
        finally:
            if stream.proof is None:
                stream.close()
                refused(reason)
        return True
