"""Opens the connections of a drill's sessions: TCP, TLS, CONNECT tunnels and UDP."""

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
from meshlb.cli.drill.traffic.attempt import USER_AGENT, DrillSession, WorseResponseError
from meshlb.text.host_port import split_port

LINE_BYTES_MAX: Final = 16_384
"""The longest CONNECT response head or Redis reply line; a longer one is a failure."""


@asynccontextmanager
async def open_stream(
    options: DrillOptions, tls_context: ssl.SSLContext, url: httpx.URL, session: DrillSession
) -> AsyncIterator[trio.abc.Stream]:
    """Yield a stream to the node at `url`, or through it to the destination of `--connect`."""
    with trio.fail_after(options.timeout_s):
        tcp = await trio.open_tcp_stream(
            url.raw_host.decode(), port_of(url), local_address=session.source or None
        )
    async with tcp:
        session.address = tcp.socket.getsockname()[0]
        with trio.fail_after(options.timeout_s):
            stream = await _with_tls(tcp, url, tls_context, split_port(options.host)[0])
            if options.connect is not None:
                await _open_tunnel(stream, options.destination, *options.login(url))
                stream = await _with_tls(stream, options.connect, tls_context, "")
        yield stream


async def _with_tls(
    stream: trio.abc.Stream, url: httpx.URL, tls_context: ssl.SSLContext, server_name: str
) -> trio.abc.Stream:
    """Return the stream with TLS on top if the URL's scheme has TLS; otherwise unchanged.

    The certificate must be valid for `server_name`, or for the URL's host if that is empty.
    """
    if not has_tls(url):
        return stream
    server_name = server_name or url.raw_host.decode()
    tls_stream = trio.SSLStream(
        stream, tls_context, server_hostname=server_name, https_compatible=True
    )
    await tls_stream.do_handshake()
    return tls_stream


async def _open_tunnel(stream: trio.abc.Stream, destination: str, user: str, password: str) -> None:
    """Ask a forward proxy for a tunnel to `destination`; the stream then leads there."""
    lines = [f"CONNECT {destination} HTTP/1.1", f"Host: {destination}", f"User-Agent: {USER_AGENT}"]
    if user:
        lines.append(f"Proxy-Authorization: {basic_credentials(user, password)}")
    await stream.send_all("\r\n".join([*lines, "", ""]).encode())
    status = re.match(rb"HTTP/1\.\d (\d{3})", await receive_until(stream, b"\r\n\r\n"))
    if status is None:
        raise WorseResponseError("a response to CONNECT that is not HTTP")
    if not status[1].startswith(b"2"):
        raise WorseResponseError(f"status {status[1].decode()} instead of a tunnel")


def basic_credentials(user: str, password: str) -> str:
    """Return the value of an `Authorization` or `Proxy-Authorization` header for Basic auth."""
    return "Basic " + b64encode(f"{user}:{password}".encode()).decode()


async def receive_until(stream: trio.abc.ReceiveStream, delimiter: bytes) -> bytes:
    """Return the bytes before `delimiter`, and consume `delimiter` as well.

    The stream is read byte by byte, so that all that follows stays in it.
    """
    received = b""
    while not received.endswith(delimiter):
        if len(received) >= LINE_BYTES_MAX:
            raise WorseResponseError("a response that is too long")
        if not (byte := await stream.receive_some(1)):
            raise trio.BrokenResourceError
        received += byte
    return received.removesuffix(delimiter)


@asynccontextmanager
async def open_udp_socket(
    url: httpx.URL, session: DrillSession
) -> AsyncIterator[trio.socket.SocketType]:
    """Yield a UDP socket for the node at `url`; this sends nothing."""
    # The node's address must be of the same family as the source address, if there is one.
    source_family = 0
    if session.source:
        source_family = socket.AF_INET6 if ":" in session.source else socket.AF_INET
    address_infos = await trio.socket.getaddrinfo(
        url.raw_host, port_of(url), source_family, socket.SOCK_DGRAM
    )
    family, *_, address = address_infos[0]
    with trio.socket.socket(family, socket.SOCK_DGRAM) as sock:
        if session.source:
            await sock.bind((session.source, 0))
        await sock.connect(address)
        session.address = sock.getsockname()[0]
        yield sock
