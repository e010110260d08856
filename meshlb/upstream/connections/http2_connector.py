"""Opens HTTP/2 connections to backends, and waits for the backend's SETTINGS.

If a client sends twenty requests at once, the first opens a connection, and the others wait to get
a stream slot on it, that is, one of the concurrent streams that the backend allows. `reuse` decides
which clients may use an open connection.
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
from meshlb.upstream.connections.reuse import (
    ClientKey,
    reserve_for_client,
    take_reserved_stream_slot,
)

OpenSocket = Callable[[Backend, float], Awaitable[socket.socket]]
"""Connects to a backend within this many seconds, or raises `UpstreamError`."""


class _OpeningConnection:
    """A connection that is being opened, for which several exchanges of its client may wait.

    Attributes:
        done: set once the connection is open, or has failed.
        error: why the connection has failed; None if it has not.
        free_slots: how many more exchanges may wait for it, given the expected limit of streams.
    """

    def __init__(self, free_slots: int) -> None:
        self.done = trio.Event()
        self.error: UpstreamError | None = None
        self.free_slots = free_slots


class Http2Connector:
    """Finds a stream slot for an exchange, on a connection of its client or on a new one."""

    def __init__(
        self, reactor: Reactor, parser: ResponseParser, open_socket: OpenSocket, *, has_tls: bool
    ) -> None:
        """Use `open_socket` to connect to a backend, including any TLS handshake."""
        self._reactor = reactor
        self._parser = parser
        self._open_socket = open_socket
        self._head_encoder = HeadEncoder(b"https" if has_tls else b"http")
        self._openings: dict[tuple[Backend, ClientKey], list[_OpeningConnection]] = {}

    async def obtain(
        self, backend: Backend, client: ClientKey, *, fresh: bool, timeout_s: float
    ) -> Http2Upstream:
        """Return a stream slot at `backend`, which is not counted here with `Backend.enter`.

        Args:
            fresh: whether the request asks for a new connection, for example after it has failed on
                one that was closing. The slot then does not count as `reused`, so the request is
                not retried for that reason.

        Raises:
            UpstreamError: no connection can be opened.
        """
        if client is None:  # It makes one request at a time, so there is nothing to share.
            return Http2Upstream(await self._handshake(backend, timeout_s), reused=False)
        # Without a free slot, wait for a connection that this client is already opening, or else
        # open one.
        while (stream_slot := take_reserved_stream_slot(backend, client, reused=not fresh)) is None:
            openings = self._openings.get((backend, client), ())
            opening = next((candidate for candidate in openings if candidate.free_slots > 0), None)
            if opening is None:
                return await self._open(backend, client, timeout_s)
            opening.free_slots -= 1
            await opening.done.wait()
            if (error := opening.error) is not None:
                raise UpstreamError(
                    error.status,
                    str(error),
                    may_be_restart=error.may_be_restart,
                    outcome=error.outcome,
                )
        return stream_slot

    async def _open(self, backend: Backend, client: ClientKey, timeout_s: float) -> Http2Upstream:
        """Open a connection for `client`, and let its other requests wait for the result."""
        # If the client has full connections, expect the same limit of streams as there.
        expected_slots = STREAMS_MAX
        for full_connection in backend.reserved.get(client, ()):
            assert isinstance(full_connection, SharedConnection)
            expected_slots = full_connection.stream_slots_max
        opening = _OpeningConnection(expected_slots - 1)  # One slot is for this request.
        openings = self._openings.setdefault((backend, client), [])
        openings.append(opening)
        try:
            stream_slot = Http2Upstream(await self._handshake(backend, timeout_s), reused=False)
        except UpstreamError as error:
            opening.error = error
            raise
        finally:
            openings.remove(opening)
            if not openings:
                del self._openings[backend, client]
            opening.done.set()
        reserve_for_client(stream_slot, client)
        return stream_slot

    async def _handshake(self, backend: Backend, timeout_s: float) -> SharedConnection:
        """Connect, and wait until the backend's SETTINGS allow at least one request."""
        sock = await self._open_socket(backend, timeout_s)
        connection = SharedConnection(
            self._reactor, sock, backend, self._parser, self._head_encoder
        )
        try:
            # A time-out of `own_time` does not count the time in which this process is stalled.
            with own_time.move_on_after(timeout_s):
                await connection.ready.wait()
        except BaseException:
            connection.close()
            raise

        address_text = describe_address(backend.address)
        if connection.fault:
            fault = f"{address_text}: no HTTP/2: {connection.fault}"
            raise UpstreamError(
                502,
                fault,
                may_be_restart=connection.was_closed_by_backend,
                outcome=connection.outcome,
            )
        if not connection.ready.is_set():  # The wait has timed out.
            has_settings = connection.session.has_settings
            connection.close()
            reason = "it allows no requests" if has_settings else "no HTTP/2"
            raise UpstreamError(
                504,
                f"{address_text}: {reason} within {timeout_s:g} s",
                outcome=Reason.CONNECT_TIMEOUT,
            )
        backend.activity.note_accepted()
        return connection
