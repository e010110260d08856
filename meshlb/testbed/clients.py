"""Helpers for simulated clients, which keep cookies and reconnect through any node."""

import random
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import httpx
import trio
from trio_websocket import ConnectionClosed, HandshakeError

from meshlb.net.websocket_client import handshake_header_values, open_websocket
from meshlb.testbed.cookie_jar import CookieJar

CONNECTION_ERRORS: Final = (
    OSError,
    httpx.HTTPError,
    HandshakeError,
    ConnectionClosed,
    trio.BrokenResourceError,
    trio.TooSlowError,
)
"""All errors that a failing node or backend can cause at a client."""


class ClientSession:
    """The session of one client: the header fields and cookies by which the nodes recognize it."""

    def __init__(
        self, cookies: Mapping[str, str] | None = None, *, fields: Mapping[str, str] | None = None
    ) -> None:
        self._fixed_fields = dict(fields or {})
        self.jar = CookieJar(**(cookies or {}))

    @property
    def header_fields(self) -> dict[str, str]:
        """The header fields for each request of this client."""
        cookies = self.jar.cookie_header
        return {**self._fixed_fields, **({"Cookie": cookies} if cookies else {})}

    @asynccontextmanager
    async def open_websocket(
        self,
        address: str,
        path: str,
        *,
        timeout_s: float,
        fields: Mapping[str, str] | None = None,
    ) -> AsyncIterator[Any]:
        """Open a WebSocket of this client, and keep the cookies of the response.

        Arguments and errors are those of `meshlb.net.websocket_client.open_websocket`.
        """
        async with open_websocket(
            address,
            path,
            fields={**self.header_fields, **(fields or {})},
            timeout_s=timeout_s,
        ) as socket:
            self.jar.update(handshake_header_values(socket, "set-cookie"), time.time())
            yield socket


class RequestPacer:
    """A rate limiter for `rate` requests per second, in order of arrival and without bursts."""

    def __init__(self, rate: float) -> None:
        self._interval_s = 1 / rate
        self._next_at = 0.0

    async def acquire(self) -> None:
        """Wait until the next request may be sent. Idle time earns no credit for later requests."""
        send_at = max(trio.current_time(), self._next_at)
        self._next_at = send_at + self._interval_s
        await trio.sleep_until(send_at)


def pick_other_node[N](nodes: Sequence[N], previous: N | None) -> N:
    """Return a random node to reconnect to, other than the previous one if there is a choice."""
    return random.choice([node for node in nodes if node != previous] or nodes)
