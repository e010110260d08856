"""Opens HTTP/2 connections to backends, and waits for the backend's SETTINGS.

If a client sends twenty requests at once, the first opens a connection, and the others wait for a
stream slot (a *place*) on it. `reuse` decides who may use an open connection.
"""

import socket
from collections.abc import Awaitable, Callable

import trio

from meshlb.core.protocols.http.response import ResponseParser
from meshlb.errors import UpstreamError
from meshlb.net import own_time
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.connecting import describe_address
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http2 import (
    STREAMS_MAX,
    HeadEncoder,
    Http2Upstream,
    SharedConnection,
)
from meshlb.upstream.connections.reuse import ClientKey, reserve, take_own

OpenSocket = Callable[[Backend, float], Awaitable[socket.socket]]
"""Connects to a backend within this many seconds, or raises `UpstreamError`."""


class _Opening:
    """A connection that is being opened, for which several exchanges of its client may wait.

    Attributes:
        done: set once the connection is open, or has failed.
        error: why it has failed.
        places: how many more may wait, as it will not have room for all.
    """

    def __init__(self, places: int) -> None:
        self.done = trio.Event()
        self.error: UpstreamError | None = None
        self.places = places


class Http2Connector:
    """Finds a place for an exchange, on a connection of its client or on a new one."""

    def __init__(
        self, reactor: Reactor, parser: ResponseParser, open_socket: OpenSocket, *, has_tls: bool
    ) -> None:
        """`open_socket` connects to a backend, and performs the TLS handshake if there is one."""
        self._reactor = reactor
        self._parser = parser
        self._open_socket = open_socket
        self._heads = HeadEncoder(b"https" if has_tls else b"http")
        self._openings: dict[tuple[Backend, ClientKey], list[_Opening]] = {}

    async def obtain(
        self, backend: Backend, client: ClientKey, *, fresh: bool, timeout_s: float
    ) -> Http2Upstream:
        """Return a place at `backend`; it is not counted as in use yet.

        Args:
            fresh: whether the request has failed on a connection that was closing, so that this is
                the last try.

        Raises:
            UpstreamError: no connection can be opened.
        """
        if client is None:
            return Http2Upstream(await self._handshake(backend, timeout_s), reused=False)
        while (place := take_own(backend, client, reused=not fresh)) is None:
            openings = self._openings.get((backend, client), ())
            opening = next((each for each in openings if each.places > 0), None)
            if opening is None:
                return await self._open(backend, client, timeout_s)
            opening.places -= 1
            await opening.done.wait()
            if (error := opening.error) is not None:
                raise UpstreamError(
                    error.status,
                    str(error),
                    may_be_restart=error.may_be_restart,
                    outcome=error.outcome,
                )
        return place

    async def _open(self, backend: Backend, client: ClientKey, timeout_s: float) -> Http2Upstream:
        places = STREAMS_MAX
        for full in backend.reserved.get(client, ()):
            assert isinstance(full, SharedConnection)
            places = full.places_max
        opening = _Opening(places - 1)
        openings = self._openings.setdefault((backend, client), [])
        openings.append(opening)
        try:
            place = Http2Upstream(await self._handshake(backend, timeout_s), reused=False)
        except UpstreamError as error:
            opening.error = error
            raise
        finally:
            openings.remove(opening)
            if not openings:
                del self._openings[backend, client]
            opening.done.set()
        reserve(place, client)
        return place

    async def _handshake(self, backend: Backend, timeout_s: float) -> SharedConnection:
        sock = await self._open_socket(backend, timeout_s)
        shared = SharedConnection(self._reactor, sock, backend, self._parser, self._heads)
        try:
            with own_time.move_on_after(timeout_s):
                await shared.ready.wait()
        except BaseException:
            shared.close()
            raise
        where = describe_address(backend.address)
        if shared.fault:
            fault = f"{where}: no HTTP/2: {shared.fault}"
            raise UpstreamError(
                502, fault, may_be_restart=shared.has_broken_off, outcome=shared.outcome
            )
        if not shared.ready.is_set():
            has_settings = shared.session.has_settings
            shared.close()
            reason = "it allows no requests" if has_settings else "no HTTP/2"
            raise UpstreamError(
                504, f"{where}: {reason} within {timeout_s:g} s", outcome=Reason.CONNECT_TIMEOUT
            )
        return shared
