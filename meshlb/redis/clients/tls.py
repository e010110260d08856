"""TLS for Redis clients: the handshake, and a connection that the epoll loop can read and write."""

import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Self

import trio

from meshlb.config import Settings
from meshlb.net import own_time
from meshlb.net.scheduler import Scheduler
from meshlb.net.tls.channel import RECORD_BYTES, is_connection_loss
from meshlb.net.tls.client_chains import pop_refused_certificate
from meshlb.net.tls.failures import reason_with_client
from meshlb.net.tls.own_ports import port_tls
from meshlb.net.tls.port_stream import PortStream, begins_tls, discard_until_closed
from meshlb.net.tls.to_clients import ServerTls
from meshlb.outcomes import Reason
from meshlb.redis.clients.arrivals import ArrivalTimes
from meshlb.redis.clients.gate import REFUSALS
from meshlb.redis.protocol import resp

HANDSHAKE_TIMEOUT_S: Final = 10.0
"""How long a client may take for its handshake; it has the same time to give its password."""

READ_AHEAD_RECORDS_MAX: Final = 64
"""How many TLS records are read ahead, to see whether the client's close_notify follows them.

They hold at most 1 MiB. Further records wait in the kernel, and the client is then assumed to be
still connected.
"""


class RedisTlsStream(PortStream):
    """The TLS connection of one client; its `channel` is the socket that encrypts and decrypts.

    Attributes:
        earliest_arrival_at: the earliest time at which the last record that was read can have
            arrived. It gives the age of the client's last request, which helps to tell whether the
            client has given up waiting for the reply.
    """

    def __init__(
        self, sock: trio.socket.SocketType, server: ServerTls, arrivals: ArrivalTimes
    ) -> None:
        super().__init__(sock, server)
        self._last_empty_at = trio.current_time()
        """The last time at which a read from the socket found nothing."""
        self.earliest_arrival_at = self._last_empty_at
        self._arrivals = arrivals
        """Polls the sockets of all TLS clients, and notes when each last had no unread bytes."""
        self._read_ahead: deque[bytes] = deque()
        """The decrypted records that `has_ended` has read ahead, and `read` has yet to return."""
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
    def has_buffered_input(self) -> bool:
        """Whether `read` has records or the end of the stream to return, which epoll cannot see."""
        return bool(self._read_ahead) or self._has_ended

    @property
    def _may_read_ahead(self) -> bool:
        """Whether `has_ended` would read further records: TLS is open, and the buffer not full."""
        return not self._has_ended and len(self._read_ahead) < READ_AHEAD_RECORDS_MAX

    def has_ended(self) -> bool:
        """Read ahead, and return whether the client has closed TLS.

        The kernel cannot tell: some clients keep TCP open until their close_notify is answered.
        """
        with suppress(BlockingIOError):
            while self._may_read_ahead and (record := self._read_record()):
                self._read_ahead.append(record)
        return self._has_ended

    def read(self) -> bytes:
        """Return the next records, or no bytes at the end of the stream.

        Small records are joined, as the kernel joins a plain client's writes. Otherwise, if the
        client has already closed, the reply to its first record would reset the connection, and the
        other records would be lost.

        Raises:
            BlockingIOError: no record has arrived.
        """
        chunk = self._next_record()
        with suppress(BlockingIOError):
            for _ in range(READ_AHEAD_RECORDS_MAX):
                if len(chunk) >= RECORD_BYTES or not (record := self._next_record()):
                    break
                chunk += record
        return chunk

    def _next_record(self) -> bytes:
        return self._read_ahead.popleft() if self._read_ahead else self._read_record()

    def _read_record(self) -> bytes:
        """Return one record from the socket; no bytes if TLS has ended, or the socket is broken."""
        now = trio.current_time()
        try:
            record = b"" if self._has_ended else self.channel.recv()
        except BlockingIOError:
            self._last_empty_at = now
            raise
        except OSError:
            record = b""
        if record:
            # The record has arrived after the socket was last seen empty, by a read or by a poll.
            self.earliest_arrival_at = max(
                self._last_empty_at, self._arrivals.last_empty_at(self.channel.fileno())
            )
        self._has_ended = not record
        return record

    def write_some(self, content: bytes) -> int:
        """Write without waiting, and return how many bytes the kernel has taken; 0 after an error.

        The next write has to begin with the rest of `content`.
        """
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
    """The settings of the table `redis.tls`, with the certificates and keys loaded from its files.

    Attributes:
        server: performs the handshakes, and checks the certificates of clients.
        allows_plain: whether the same port also admits clients without TLS.
    """

    def __init__(self, server: ServerTls, *, allows_plain: bool) -> None:
        self.server = server
        self.allows_plain = allows_plain

    @classmethod
    def read(cls, settings: Settings) -> Self:
        """Load the files that the settings name; raise `ValueError` if one cannot be used."""
        port = settings.redis
        assert port is not None
        assert port.tls is not None
        server = port_tls(settings, port.tls, name="redis", bind=port.bind)
        return cls(server, allows_plain=port.tls.allow_plain)

    async def accept(
        self,
        plain: trio.SocketStream,
        scheduler: Scheduler,
        arrivals: ArrivalTimes,
        on_refused: Callable[[Reason], None],
    ) -> trio.SocketStream | RedisTlsStream | None:
        """Do the handshake with a new client, and return the stream on which to serve it.

        That is `plain` itself for a client without TLS, if such clients are allowed. None means
        that the client is not served.

        `on_refused` is called with the reason for a refusal. It is not called for a client that
        sends nothing, which has only checked that the port is open. `scheduler` runs the steps of
        the handshake, to spread that expensive work over time.
        """
        first_byte: bytes | None = None
        # This time-out does not count any time in which this process itself was stalled.
        with own_time.move_on_after(HANDSHAKE_TIMEOUT_S), suppress(OSError):
            first_byte = await plain.socket.recv(1, socket.MSG_PEEK)
            if begins_tls(first_byte):
                stream = RedisTlsStream(plain.socket, self.server, arrivals)
                if await self._handshake(stream, scheduler, on_refused):
                    return stream
                await discard_until_closed(plain.socket)  # Let the client read the TLS alert.
            elif first_byte and not self.allows_plain:
                on_refused(Reason.NOT_TLS)
                await plain.socket.send(resp.error(REFUSALS[Reason.NOT_TLS]))
                await discard_until_closed(plain.socket)
        return plain if self.allows_plain and not begins_tls(first_byte) else None

    async def _handshake(
        self, stream: RedisTlsStream, scheduler: Scheduler, on_refused: Callable[[Reason], None]
    ) -> bool:
        """Return whether the handshake succeeds; if not, close `stream` and report the reason."""
        reason = Reason.CLIENT_SLOW  # This is reported if the handshake is cancelled.
        try:
            await stream.shake_hands(scheduler)
        except OSError as error:
            # Forget the refused certificate, if the handshake has recorded one.
            pop_refused_certificate(stream.channel.tls)
            reason = (
                Reason.TLS_BROKEN_OFF if is_connection_loss(error) else reason_with_client(error)
            )
            return False
        finally:
            if stream.proof is None:  # The handshake has not completed.
                stream.close()
                on_refused(reason)
        return True
