"""Opens a session's connections: from its source address, with TLS, and through a forward proxy."""

import re
import socket
import ssl
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions, has_tls, port_of
from meshlb.cli.drill.traffic.visit import USER_AGENT, DrillSession, WorseResponseError
from meshlb.text.host_port import split_port

LINE_BYTES_MAX: Final = 16_384
"""The longest response head of a proxy, or line of the Redis port; a longer one is a failure."""


@asynccontextmanager
async def open_stream(
    plan: DrillOptions, trust: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[trio.abc.Stream]:
    """Yield a stream to the node at `url`, or through it to the destination of `--connect`."""
    with trio.fail_after(plan.timeout_s):
        tcp = await trio.open_tcp_stream(
            url.raw_host.decode(), port_of(url), local_address=session.source or None
        )
    async with tcp:
        session.address = tcp.socket.getsockname()[0]
        with trio.fail_after(plan.timeout_s):
            stream = await _secured(tcp, url, trust, split_port(plan.host)[0])
            if plan.connect is not None:
                await _open_tunnel(stream, plan.destination, *plan.login(url))
                stream = await _secured(stream, plan.connect, trust, "")
        yield stream


async def _secured(
    stream: trio.abc.Stream, url: httpx.URL, trust: ssl.SSLContext, name: str
) -> trio.abc.Stream:
    if not has_tls(url):
        return stream
    name = name or url.raw_host.decode()
    secured = trio.SSLStream(stream, trust, server_hostname=name, https_compatible=True)
    await secured.do_handshake()
    return secured


async def _open_tunnel(stream: trio.abc.Stream, destination: str, user: str, password: str) -> None:
    lines = [f"CONNECT {destination} HTTP/1.1", f"Host: {destination}", f"User-Agent: {USER_AGENT}"]
    if user:
        lines.append(f"Proxy-Authorization: {basic_login(user, password)}")
    await stream.send_all("\r\n".join([*lines, "", ""]).encode())
    status = re.match(rb"HTTP/1\.\d (\d{3})", await receive_until(stream, b"\r\n\r\n"))
    if status is None:
        raise WorseResponseError("a response to CONNECT that is not HTTP")
    if not status[1].startswith(b"2"):
        raise WorseResponseError(f"status {status[1].decode()} instead of a tunnel")


def basic_login(user: str, password: str) -> str:
    """Return the value of an authorization field."""
    return "Basic " + b64encode(f"{user}:{password}".encode()).decode()


async def receive_until(stream: trio.abc.ReceiveStream, end: bytes) -> bytes:
    """Return the bytes before `end`, and leave all that follow it in the stream."""
    received = b""
    while not received.endswith(end):
        if len(received) >= LINE_BYTES_MAX:
            raise WorseResponseError("a response that is too long")
        if not (byte := await stream.receive_some(1)):
            raise trio.BrokenResourceError
        received += byte
    return received.removesuffix(end)


@asynccontextmanager
async def open_datagrams(
    url: httpx.URL, session: DrillSession
) -> AsyncIterator[trio.socket.SocketType]:
    """Yield a UDP socket for the node at `url`; this sends nothing."""
    wanted = (socket.AF_INET6 if ":" in session.source else socket.AF_INET) if session.source else 0
    found = await trio.socket.getaddrinfo(url.raw_host, port_of(url), wanted, socket.SOCK_DGRAM)
    family, *_, address = found[0]
    with trio.socket.socket(family, socket.SOCK_DGRAM) as sock:
        if session.source:
            await sock.bind((session.source, 0))
        await sock.connect(address)
        session.address = sock.getsockname()[0]
        yield sock
