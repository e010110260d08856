"""Opens WebSocket and TCP tunnels through a rig, and has the frames that close them."""

from contextlib import suppress

import trio

from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.wire import Wire

RFC_WEBSOCKET = (
    b"Connection: Upgrade",
    b"Upgrade: websocket",
    b"Sec-WebSocket-Version: 13",
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
)
"""The fields of the sample handshake in RFC 6455, to which `ACCEPTING` is the response."""
OPENING = get(b"/chat", *RFC_WEBSOCKET)
ACCEPTING = head(
    b"HTTP/1.1 101 Switching Protocols",
    b"Upgrade: websocket",
    b"Connection: Upgrade",
    b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
)
COME_BACK = b"\x88\x02\x03\xf4"
"""A Close frame with status 1012 (Service Restart), which asks the client to reconnect."""
CLOSE_REPLY = b"\x88\x82\x00\x00\x00\x00\x03\xf4"


async def tunnel(rig: Rig, *fields: bytes) -> tuple[Wire, Wire]:
    """Return both sides of a new WebSocket, whose request has these further `fields`."""
    client, backend = await rig.asked(get(b"/chat", *RFC_WEBSOCKET, *fields))
    await backend.accept_upgrade(client, ACCEPTING)
    return client, backend


async def tcp_tunnel(rig: Rig) -> tuple[Wire, Wire]:
    """Return both sides of a TCP tunnel that has carried two bytes."""
    client = await rig.exchange(b"hi")
    backend = await rig.accept()
    await backend.hear(b"hi")
    return client, backend


async def silent_tcp_tunnel(rig: Rig) -> tuple[Wire, Wire]:
    """Return both sides of a TCP tunnel on which nothing has been sent."""
    await rig.origins["s1"].skip_probes()
    return await rig.client(), await rig.accept(talks=False)


async def goes_on(client: Wire, backend: Wire) -> bool:
    """Whether a tunnel still carries what is said."""
    with suppress(trio.BrokenResourceError):
        await client.say(b"still there")
        if await backend.goes_on():
            await backend.hear(b"still there")
            return True
    return False


async def chat(client: Wire, backend: Wire) -> None:
    """Pass twenty messages in each direction, and expect each to arrive unchanged."""
    for number in range(20):
        await backend.pass_to(client, b"fro %d" % number)
        await client.pass_to(backend, b"to %d" % number)
