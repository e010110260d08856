"""Notices that a Redis client has left while it waits in a command such as BLPOP."""

__lazy_modules__ = ["meshlb.redis.clients.tls"]

import contextlib
import math
import os
import socket
from typing import Final

import trio

from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.counters import RedisCounters
from meshlb.errors import Cause, RedisLimit
from meshlb.redis.clients.tally import ConnectionTally
from meshlb.redis.clients.tls import RedisTlsStream
from meshlb.redis.protocol.resp import (
    RequestReader,
)

READ_BYTES: Final = 16 * 1024
"""The size of one socket read, which may hold thousands of arguments to parse without yielding."""

POLL_BLOCKED_CLIENT_S: Final = 5.0
"""How often to check if a client with TLS has closed during a blocking command."""

BLOCKED_INPUT_BYTES_MAX: Final = 32 * 1024 * 1024
"""The most bytes of requests behind a blocking command that waits; more end the connection.

If the node stopped reading instead, it could not notice that the client has exited, and the next
item would be lost. Redis has such a limit too.
"""

BLOCKED_UNREAD_BYTES: Final = 1024 * 1024
"""The most bytes of requests behind a blocking command that are left in the kernel's buffer.

An upgrade hands over the socket with that buffer, but only `STATE_BYTES_MAX` of what was read. The
receive window of a connection that has carried little closes earlier, at about 64 KiB.
"""


class BlockedClient:
    """Watches a client's socket while one of its commands blocks, and buffers further requests."""

    def __init__(
        self,
        sock: trio.socket.SocketType | socket.socket,
        tls: RedisTlsStream | None,
        reader: RequestReader,
        tally: ConnectionTally,
        counters: RedisCounters,
    ) -> None:
        self._sock = sock
        self._descriptor = sock.fileno()
        self._tls = tls
        self._reader = reader
        self._tally = tally
        self._counters = counters
        self._scope = trio.CancelScope()
        """The scope in which a blocking command waits."""
        self.has_sent_too_much = False
        """Whether the client has exceeded `BLOCKED_INPUT_BYTES_MAX`."""

    def interrupt(self) -> None:
        """End `wait_until_gone`, if a command is waiting."""
        self._scope.cancel()

    async def wait_until_gone(self) -> None:
        """Wait until the client disconnects or sends too much, or until `interrupt`."""
        with trio.CancelScope() as self._scope, contextlib.suppress(OSError):
            if self._tls is None:
                await self._wait_for_close_or_much_input()

            # The close comes behind all further requests. If these filled the kernel's buffer, it
            # would never arrive, so they are read now, and run later.
            while chunk := await self._read_while_blocked():
                self._tally.received_bytes += len(chunk)
                self._reader.add(chunk)
                if self._reader.unparsed_bytes > BLOCKED_INPUT_BYTES_MAX:
                    self.has_sent_too_much = True
                    self._counters.beyond_limits[RedisLimit.BLOCKED_INPUT] += 1
                    self._tally.note_end(EndedBy.NODE, Cause.BAD_REQUEST)
                    return

    async def _wait_for_close_or_much_input(self) -> None:
        """Leave further requests in the kernel, where they outlast an upgrade, while they fit."""
        await trio.lowlevel.wait_readable(self._descriptor)  # Most clients send nothing.
        # Linux ignores this mark at the end of the stream, and if the receive window closes.
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, BLOCKED_UNREAD_BYTES)
        try:
            await trio.lowlevel.wait_readable(self._descriptor)
        finally:
            with contextlib.suppress(OSError):  # The socket may be closed.
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)

    async def _read_while_blocked(self) -> bytes:
        """Wait for the client's next bytes, and return them; none at the end of the stream."""
        await trio.lowlevel.checkpoint()
        while True:
            with contextlib.suppress(BlockingIOError):
                return self._tls.read() if self._tls else os.read(self._descriptor, READ_BYTES)
            # With TLS, `ClientLiveness` may read the next records first, which wakes nobody.
            with trio.move_on_after(POLL_BLOCKED_CLIENT_S if self._tls else math.inf):
                await trio.lowlevel.wait_readable(self._descriptor)
