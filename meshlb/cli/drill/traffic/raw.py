"""Sends bytes and expects bytes: over TCP, TLS, a CONNECT tunnel, or UDP."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.traffic.connections import open_datagrams, open_stream
from meshlb.cli.drill.traffic.visit import (
    RESPONSE_BYTES_MAX,
    SERVED,
    DrillSession,
    PingTimeoutError,
    SessionResponse,
    examine,
    message_of,
    receive_expected,
)


@asynccontextmanager
async def visit_stream(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Open a connection, and make one exchange on it."""
    async with open_stream(plan, trust, url, session) as stream:
        # A TCP listener accepts a client before it has a backend; a forward proxy does not.
        is_proven = plan.connect is not None and not plan.send and not plan.reads_responses
        backend = "" if is_proven else await _exchange(plan, stream, session)
        stay = partial(_stay_open, plan, stream, session)
        pings = plan.keep_open and bool(plan.send)
        yield SessionResponse(SERVED, backend, stay if plan.keep_open else trio.sleep, pings=pings)


async def _exchange(plan: DrillOptions, stream: trio.abc.Stream, session: DrillSession) -> str:
    with trio.fail_after(plan.timeout_s):
        await stream.send_all(message_of(plan, session))
    return await receive_expected(plan, session, stream.receive_some)


async def _stay_open(
    plan: DrillOptions, stream: trio.abc.Stream, session: DrillSession, seconds: float
) -> None:
    """Read for a while, then repeat the exchange to detect a peer that died without closing."""
    with trio.move_on_after(seconds):
        async for _ in stream:
            pass
        raise trio.BrokenResourceError
    if plan.send:
        sent_at = trio.current_time()
        try:
            await _exchange(plan, stream, session)
        except trio.TooSlowError:
            raise PingTimeoutError(sent_at) from None


@asynccontextmanager
async def visit_datagram(
    plan: DrillOptions, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Send one datagram from a new port, and wait for one."""
    with trio.fail_after(plan.timeout_s):
        async with open_datagrams(url, session) as sock:
            await sock.send(message_of(plan, session))
            received = await sock.recv(RESPONSE_BYTES_MAX)
    yield SessionResponse(SERVED, examine(plan, session, received), trio.sleep)
