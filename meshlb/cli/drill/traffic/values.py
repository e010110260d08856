"""A drill's traffic for the Redis port: writes a value at one node, and reads it at the next.

Each session increments its own key, which expires after the drill. No other key is touched.
"""

import ssl
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.traffic.attempt import (
    SERVED,
    DrillSession,
    SessionResponse,
    WorseResponseError,
)
from meshlb.cli.drill.traffic.connections import open_stream, receive_until

TTL_S: Final = 7_200
"""How long a key outlasts its last write: twice the longest `--hold`."""


class WriteTracker:
    """Tracks one session's writes, to know which values it may read back; 0 means no value."""

    def __init__(self) -> None:
        self.loss = ""
        """A description of the first read that missed a confirmed write; empty if none has."""
        self._last_written = self._confirmed = 0
        self._unconfirmed: set[int] = set()
        """The values of writes without a reply. A frozen node may still carry these out at any
        later time, so reading one of them is not a loss.
        """

    def begin_write(self) -> int:
        """Return the next value to write."""
        self._last_written += 1
        self._unconfirmed.add(self._last_written)
        return self._last_written

    def confirm(self, value: int) -> None:
        """Record that a node has stored `value`."""
        self._unconfirmed.discard(value)
        self._confirmed = value

    def record_read(self, value: int) -> None:
        """Record that a node has returned `value`."""
        if value != self._confirmed and value not in self._unconfirmed and not self.loss:
            self.loss = f"read {'an older' if value else 'no'} value after a confirmed write"
        # Later reads are compared with this value.
        self.confirm(value)


class RedisTraffic:
    """The Redis traffic of a drill's sessions."""

    def __init__(self, options: DrillOptions, tls_context: ssl.SSLContext) -> None:
        self._options = options
        self._tls_context = tls_context
        self._trackers: dict[DrillSession, WriteTracker] = defaultdict(WriteTracker)

    @asynccontextmanager
    async def attempt(
        self, url: httpx.URL, session: DrillSession
    ) -> AsyncIterator[SessionResponse]:
        """Read the session's value, and write the next one."""
        tracker = self._trackers[session]
        key = f"meshlb:{session.name}"
        user, password = self._options.login(url)
        async with open_stream(self._options, self._tls_context, url, session) as stream:
            with trio.fail_after(self._options.timeout_s):
                if password:
                    await _call(stream, "AUTH", *filter(None, [user]), password)
                if database := url.path.strip("/"):
                    await _call(stream, "SELECT", database)
                try:
                    stored = await _call(stream, "GET", key)
                    tracker.record_read(int(stored or 0))
                except ValueError:
                    raise WorseResponseError("a value that the drill has not written") from None
                next_value = tracker.begin_write()
                await _call(stream, "SET", key, str(next_value), "EX", str(TTL_S))
                tracker.confirm(next_value)
        # No backend is named, and there is no connection to keep open, so holding it is a plain
        # sleep.
        yield SessionResponse(SERVED, "", trio.sleep, loss=tracker.loss)


async def _call(stream: trio.abc.Stream, *words: str) -> bytes:
    """Send a Redis command, and return its reply; empty for nil.

    Only simple strings and bulk strings without line breaks are understood.
    """
    parts = [b"$%d\r\n%b\r\n" % (len(word), word) for word in map(str.encode, words)]
    await stream.send_all(b"*%d\r\n%b" % (len(parts), b"".join(parts)))
    line = await receive_until(stream, b"\r\n")
    if line.startswith(b"+"):
        return line[1:]
    if line.startswith(b"$"):
        return b"" if line == b"$-1" else await receive_until(stream, b"\r\n")
    if line.startswith(b"-"):
        # Report only the error's code. The rest may repeat the arguments, such as the password.
        code = line[1:].partition(b" ")[0].decode(errors="replace")
        raise WorseResponseError(f"the error {code} for {words[0]}")
    raise WorseResponseError("a response that is not in the Redis protocol")
