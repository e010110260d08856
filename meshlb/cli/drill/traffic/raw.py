"""A drill's traffic for plain byte streams and datagrams: TCP, TLS, a CONNECT tunnel, or UDP.

A session sends the bytes of `--send`, if any, and checks the reply against `--expect` and the
patterns.
"""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.traffic.attempt import (
    RESPONSE_BYTES_MAX,
    SERVED,
    DrillSession,
    PingTimeoutError,
    SessionResponse,
    check_response,
    next_message,
    receive_expected,
)
from meshlb.cli.drill.traffic.connections import open_stream, open_udp_socket


@asynccontextmanager
async def attempt_stream(
    options: DrillOptions, tls_context: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Open a connection, send the session's message, and check the reply."""
    async with open_stream(options, tls_context, url, session) as stream:
        # A TCP listener accepts a client before it has a backend, so only a reply shows that it
        # serves. A forward proxy confirms a tunnel only once it has reached the destination.
        is_tunnel_enough = (
            options.connect is not None and not options.send and not options.checks_content
        )
        backend = "" if is_tunnel_enough else await _exchange(options, stream, session)
        hold_open = partial(_hold_open, options, stream, session)
        # A connection counts as pinged if holding it ends with a round trip.
        pings = options.keep_open and bool(options.send)
        yield SessionResponse(
            SERVED, backend, hold_open if options.keep_open else trio.sleep, is_pinged=pings
        )


async def _exchange(options: DrillOptions, stream: trio.abc.Stream, session: DrillSession) -> str:
    """Send the session's message and check the reply; return the backend's name in it, or ""."""
    with trio.fail_after(options.timeout_s):
        await stream.send_all(next_message(options, session))
    return await receive_expected(options, session, stream.receive_some)


async def _hold_open(
    options: DrillOptions, stream: trio.abc.Stream, session: DrillSession, seconds: float
) -> None:
    """Keep the connection open for `seconds`, and discard what arrives.

    Then repeat the exchange, if there is something to send, to detect a peer that died without
    closing.
    """
    with trio.move_on_after(seconds):
        async for _ in stream:
            pass
        raise trio.BrokenResourceError  # The peer has closed the connection.
    if options.send:
        sent_at = trio.current_time()
        try:
            await _exchange(options, stream, session)
        except trio.TooSlowError:
            raise PingTimeoutError(sent_at) from None


@asynccontextmanager
async def attempt_datagram(
    options: DrillOptions, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Send one datagram from a new port, and check the datagram that comes back."""
    with trio.fail_after(options.timeout_s):
        async with open_udp_socket(url, session) as sock:
            await sock.send(next_message(options, session))
            received = await sock.recv(RESPONSE_BYTES_MAX)
    yield SessionResponse(SERVED, check_response(options, session, received), trio.sleep)
