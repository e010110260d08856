"""Sends HTTP requests, with or without a body, and opens WebSockets."""

import ssl
import time
from codecs import BOM_UTF8
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any, Final

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions, at_path, port_of
from meshlb.cli.drill.traffic.connections import basic_login, open_stream
from meshlb.cli.drill.traffic.visit import (
    USER_AGENT,
    DrillSession,
    PingTimeoutError,
    SessionResponse,
    WorseResponseError,
    examine,
    filled,
    message_of,
    receive_expected,
)
from meshlb.net.websocket_client import answered, websocket_over
from meshlb.text.host_port import in_brackets, split_port

SOAP_12: Final = b"http://www.w3.org/2003/05/soap-envelope"


@asynccontextmanager
async def visit_page(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Send one request."""
    response = await request(plan, trust, url, session, message_of(plan, session))
    backend = backend_of(plan, response)
    try:
        if not response.is_server_error:  # An error page completes no login and issues no key.
            backend = examine(plan, session, response.content) or backend
    except WorseResponseError as error:
        raise WorseResponseError(f"{error}, with status {response.status_code}") from None
    yield SessionResponse(response.status_code, backend, trio.sleep)


async def request(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: DrillSession, body: bytes
) -> httpx.Response:
    """Send a request on a new connection, unless the session keeps one; keep its cookies."""
    headers = httpx.Headers(_fields(plan, session), encoding="utf-8")
    extensions = {}
    if body:
        headers.setdefault("Content-Type", media_type_of(body))
    if plan.host:
        headers["Host"] = plan.host
        extensions["sni_hostname"] = split_port(plan.host)[0]
    transport = session.transport or httpx.AsyncHTTPTransport(
        verify=trust,
        local_address=session.source or None,
        limits=httpx.Limits(keepalive_expiry=None),
    )
    if session.keeps_connection:
        session.transport = transport
    http = httpx.AsyncClient(
        transport=transport,
        auth=plan.login(url) if plan.password else None,
        timeout=plan.timeout_s,
        trust_env=False,
    )
    async with nullcontext() if session.keeps_connection else http:
        # The timeout of httpx applies to each read, so it never ends an endless response.
        with trio.fail_after(plan.timeout_s + plan.max_gap_s):
            response = await http.request(
                plan.method or ("POST" if body else "GET"),
                at_path(url, filled(url.raw_path, session).decode()),
                content=body or None,
                headers=headers,
                extensions=extensions,
            )
    session.jar.keep(response.headers.get_list("set-cookie"), time.time())
    return response


def media_type_of(body: bytes) -> str:
    """Return the Content-Type for a body, if `--field` gives none."""
    first = body.removeprefix(BOM_UTF8).lstrip()[:1]
    if first == b"<":
        return f"{'application/soap+xml' if SOAP_12 in body else 'text/xml'}; charset=utf-8"
    return "application/json" if first in (b"{", b"[") else "text/plain; charset=utf-8"


def backend_of(plan: DrillOptions, response: httpx.Response) -> str:
    """Return the value of `--backend-header`; empty if there is none."""
    return "".join(response.headers.get_list(plan.backend_header)[:1])


def _fields(plan: DrillOptions, session: DrillSession) -> dict[str, str]:
    given = {name.title(): filled(text.encode(), session).decode() for name, text in plan.fields}
    fields = {"User-Agent": USER_AGENT, **session.fields, **given}
    if "Cookie" in given and session.jar.field:
        fields["Cookie"] += f"; {session.jar.field}"
    return fields


@asynccontextmanager
async def visit_websocket(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Open a WebSocket, which stays open until the session's next turn."""
    async with open_socket(plan, trust, url, session, plan.websocket) as socket:
        backend = "".join(answered(socket, plan.backend_header.lower())[:1])
        if plan.connect is not None and plan.backend_header and not backend:
            # No pin is looked up here, so only this header can identify the backend.
            raise WorseResponseError("a response without the header of --backend-header")
        if message := message_of(plan, session):
            text = message.decode(errors="replace")
            with trio.fail_after(plan.timeout_s):
                await socket.send_message(text if text.encode() == message else message)
        if message or plan.reads_responses:
            receive = partial(receive_message, socket)
            backend = await receive_expected(plan, session, receive) or backend
        yield SessionResponse(101, backend, partial(listen, socket, plan.timeout_s), pings=True)


@asynccontextmanager
async def open_socket(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: DrillSession, path: str
) -> AsyncIterator[Any]:
    """Yield a WebSocket of `trio_websocket`, and keep the cookies of its handshake."""
    host = plan.destination or plan.host or f"{in_brackets(url.host)}:{port_of(url)}"
    path = filled(path.encode(), session).decode()
    fields = _fields(plan, session)
    if url.username and plan.connect is None:
        fields.setdefault("Authorization", basic_login(*plan.login(url)))
    async with (
        open_stream(plan, trust, url, session) as stream,
        websocket_over(stream, host, path, fields=fields, timeout_s=plan.timeout_s) as socket,
    ):
        session.jar.keep(answered(socket, "set-cookie"), time.time())
        yield socket


async def receive_message(socket: Any) -> bytes:
    """Return the next message that is not empty."""
    while not (message := await socket.get_message()):
        pass
    return message.encode() if isinstance(message, str) else bytes(message)


async def listen(
    socket: Any, timeout_s: float, seconds: float, replies: Mapping[str, str] | None = None
) -> None:
    """Receive messages for a while, then ping to detect a peer that died without closing."""

    async def take_messages() -> None:
        while True:  # Unread messages would hold up the answer to the ping.
            message = await socket.get_message()
            if replies and isinstance(message, str) and message in replies:
                await socket.send_message(replies[message])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_messages)
        await trio.sleep(seconds)
        sent_at = trio.current_time()
        with trio.move_on_after(timeout_s) as waiting:
            await socket.ping()
        if waiting.cancelled_caught:
            raise PingTimeoutError(sent_at)
        nursery.cancel_scope.cancel()
