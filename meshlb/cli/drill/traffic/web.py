"""A drill's HTTP traffic: sends requests, with or without a body, and opens WebSockets."""

import ssl
import time
from codecs import BOM_UTF8
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any, Final

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions, at_path, port_of
from meshlb.cli.drill.traffic.attempt import (
    USER_AGENT,
    DrillSession,
    PingTimeoutError,
    SessionResponse,
    WorseResponseError,
    check_response,
    next_message,
    receive_expected,
    with_session_key,
)
from meshlb.cli.drill.traffic.connections import basic_credentials, open_stream
from meshlb.net.websocket_client import handshake_header_values, websocket_over
from meshlb.text.host_port import in_brackets, split_port

SOAP_12: Final = b"http://www.w3.org/2003/05/soap-envelope"
"""The XML namespace by which a SOAP 1.2 body is recognised."""


@asynccontextmanager
async def attempt_http(
    options: DrillOptions, tls_context: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Send one HTTP request, and check its response."""
    response = await request(options, tls_context, url, session, next_message(options, session))
    backend = backend_of(options, response)
    try:
        if not response.is_server_error:  # An error page completes no login and issues no key.
            backend = check_response(options, session, response.content) or backend
    except WorseResponseError as error:
        raise WorseResponseError(f"{error}, with status {response.status_code}") from None
    # The connection is not checked afterwards, so holding it open is a plain sleep.
    yield SessionResponse(response.status_code, backend, trio.sleep)


async def request(
    options: DrillOptions,
    tls_context: ssl.SSLContext,
    url: httpx.URL,
    session: DrillSession,
    body: bytes,
) -> httpx.Response:
    """Send a request with `body`, and store the cookies of its response in the session.

    It uses a new connection, unless the session keeps one open.
    """
    headers = httpx.Headers(_request_headers(options, session), encoding="utf-8")
    extensions = {}
    if body:
        headers.setdefault("Content-Type", media_type_of(body))
    if options.host:
        headers["Host"] = options.host
        extensions["sni_hostname"] = split_port(options.host)[0]

    transport = session.transport or httpx.AsyncHTTPTransport(
        verify=tls_context,
        local_address=session.source or None,
        limits=httpx.Limits(keepalive_expiry=None),
    )
    if session.keeps_connection:
        session.transport = transport
    client = httpx.AsyncClient(
        transport=transport,
        auth=options.login(url) if options.password else None,
        timeout=options.timeout_s,
        trust_env=False,
    )

    # Leaving the client's context would close the connection that the session wants to keep.
    async with nullcontext() if session.keeps_connection else client:
        # The timeout of httpx applies to each read, so it never ends an endless response.
        with trio.fail_after(options.timeout_s + options.max_gap_s):
            response = await client.request(
                options.method or ("POST" if body else "GET"),
                at_path(url, with_session_key(url.raw_path, session).decode()),
                content=body or None,
                headers=headers,
                extensions=extensions,
            )
    session.jar.update(response.headers.get_list("set-cookie"), time.time())
    return response


def media_type_of(body: bytes) -> str:
    """Return the Content-Type for a body, if `--field` gives none."""
    first_byte = body.removeprefix(BOM_UTF8).lstrip()[:1]
    if first_byte == b"<":
        return f"{'application/soap+xml' if SOAP_12 in body else 'text/xml'}; charset=utf-8"
    return "application/json" if first_byte in (b"{", b"[") else "text/plain; charset=utf-8"


def backend_of(options: DrillOptions, response: httpx.Response) -> str:
    """Return the backend's name from the header that `--backend-header` names; "" if absent."""
    return "".join(response.headers.get_list(options.backend_header)[:1])


def _request_headers(options: DrillOptions, session: DrillSession) -> dict[str, str]:
    """Return the request headers: the session's own, and those of `--field`, which win."""
    values: dict[str, list[str]] = defaultdict(list)
    for name, text in options.fields:
        values[name.title()].append(with_session_key(text.encode(), session).decode())
    # The values of a repeated header are combined into one line.
    flag_headers = {
        name: ("; " if name == "Cookie" else ", ").join(texts) for name, texts in values.items()
    }
    headers = {"User-Agent": USER_AGENT, **session.header_fields, **flag_headers}
    # A Cookie from `--field` has replaced the session's cookies, so add those again.
    if "Cookie" in flag_headers and session.jar.cookie_header:
        headers["Cookie"] += f"; {session.jar.cookie_header}"
    return headers


@asynccontextmanager
async def attempt_websocket(
    options: DrillOptions, tls_context: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[SessionResponse]:
    """Open a WebSocket, send the session's message if it has one, and check the reply.

    The WebSocket stays open until the context ends.
    """
    async with open_websocket(options, tls_context, url, session, options.websocket) as socket:
        backend = "".join(handshake_header_values(socket, options.backend_header.lower())[:1])
        if options.connect is not None and options.backend_header and not backend:
            # Through a forward proxy, `--backend-header` replaces the look-up of pins, so nothing
            # else can identify the backend.
            raise WorseResponseError("a response without the header of --backend-header")
        if message := next_message(options, session):
            # Send a text frame if the message is valid UTF-8, and a binary frame otherwise.
            text = message.decode(errors="replace")
            with trio.fail_after(options.timeout_s):
                await socket.send_message(text if text.encode() == message else message)
        if message or options.checks_content:
            receive = partial(receive_message, socket)
            backend = await receive_expected(options, session, receive) or backend
        yield SessionResponse(
            101, backend, partial(hold_websocket, socket, options.timeout_s), is_pinged=True
        )


@asynccontextmanager
async def open_websocket(
    options: DrillOptions,
    tls_context: ssl.SSLContext,
    url: httpx.URL,
    session: DrillSession,
    path: str,
) -> AsyncIterator[Any]:
    """Yield a WebSocket of `trio_websocket`, and store the cookies of its handshake."""
    host = options.destination or options.host or f"{in_brackets(url.host)}:{port_of(url)}"
    path = at_path(url, with_session_key(path.encode(), session).decode()).raw_path.decode()
    fields = _request_headers(options, session)
    # With `--connect`, the login is for the forward proxy, and `open_stream` sends it.
    if url.username and options.connect is None:
        fields.setdefault("Authorization", basic_credentials(*options.login(url)))
    async with (
        open_stream(options, tls_context, url, session) as stream,
        websocket_over(stream, host, path, fields=fields, timeout_s=options.timeout_s) as socket,
    ):
        session.jar.update(handshake_header_values(socket, "set-cookie"), time.time())
        yield socket


async def receive_message(socket: Any) -> bytes:
    """Return the next message that is not empty."""
    while not (message := await socket.get_message()):
        pass
    return message.encode() if isinstance(message, str) else bytes(message)


async def hold_websocket(
    socket: Any, timeout_s: float, seconds: float, replies: Mapping[str, str] | None = None
) -> None:
    """Keep a WebSocket open for `seconds`, then ping to detect a peer that died without closing.

    Messages that arrive meanwhile are discarded, but those in `replies` are answered with its
    values. Raises `PingTimeoutError` if the pong takes longer than `timeout_s`.
    """

    async def drain_messages() -> None:
        while True:  # Unread messages would hold up the answer to the ping.
            message = await socket.get_message()
            if replies and isinstance(message, str) and message in replies:
                await socket.send_message(replies[message])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(drain_messages)
        await trio.sleep(seconds)
        sent_at = trio.current_time()
        with trio.move_on_after(timeout_s) as timeout_scope:
            await socket.ping()
        if timeout_scope.cancelled_caught:
            raise PingTimeoutError(sent_at)
        nursery.cancel_scope.cancel()
