"""Opens WebSocket and TCP tunnels through a rig, and has the frames that close them."""

from contextlib import suppress

import trio

from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.wire import Wire

WEBSOCKET = (
    b"Connection: Upgrade",
    b"Upgrade: websocket",
    b"Sec-WebSocket-Version: 13",
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
)
OPENING = get(b"/chat", *WEBSOCKET)
ACCEPTING = head(
    b"HTTP/1.1 101 Switching Protocols",
    b"Upgrade: websocket",
    b"Connection: Upgrade",
    b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
)
COME_BACK = b"\x88\x02\x03\xf4"
GOING_AWAY = b"\x88\x02\x03\xe9"
CLOSE_REPLY = b"\x88\x82\x00\x00\x00\x00\x03\xe9"


async def tunnel(rig: Rig, *fields: bytes) -> tuple[Wire, Wire]:
    """Return both sides of a new WebSocket, whose request has these further `fields`."""
    client, backend = await rig.asked(get(b"/chat", *WEBSOCKET, *fields))
    await backend.say(ACCEPTING)
    await client.head()
    return client, backend


async def tcp_tunnel(rig: Rig) -> tuple[Wire, Wire]:
    """Return both sides of a TCP tunnel that has carried two bytes."""
    client = await rig.exchange(b"hi")
    backend = await rig.accept()
    await backend.hear(b"hi")
    return client, backend


async def goes_on(client: Wire, backend: Wire) -> bool:
    """Whether a tunnel still carries what is said."""
    with suppress(trio.BrokenResourceError):
        await client.say(b"still there")
        if await backend.goes_on():
            await backend.hear(b"still there")
            return True
    return False


async def chat(client, backend) -> None:
    for number in range(20):  # With these it gets into the kernel, where it can.
        await backend.pass_to(client, b"fro %d" % number)
        await client.pass_to(backend, b"to %d" % number)
