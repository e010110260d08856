"""Nodes that publish and subscribe, in one process, and what their clients send and read."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import trio

from meshlb.core.consensus.value import SharedValues
from meshlb.model import Address
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_of, bind_tcp
from meshlb.node.redis.pubsub_wiring import hub_on
from meshlb.redis.clients.server import RedisServer
from meshlb.redis.clients.tls import RedisTls
from meshlb.redis.protocol import resp as replies
from meshlb.redis.pubsub.hub import Hub
from tests.fakes.peer_links import NoLinks
from tests.runtime.cluster.kit import PATIENCE_S, Node
from tests.runtime.proxy.patience import patient_reactor
from tests.tasks import running_tasks

FREE = Address("127.0.0.1", 0)

PASSWORD = "open-sesame"
"""The password of the fixture `guarded_redis`."""


def request(*words: str | bytes) -> bytes:
    """What a Redis client sends."""
    return replies.array(
        [replies.bulk(word.encode() if isinstance(word, str) else word) for word in words]
    )


class Client:
    """A connection and all that has come."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.unread = bytearray()

    async def ask(self, *words: str | bytes) -> bytes:
        """Send a request; all that comes before the answer to a later PING, messages included."""
        await self.stream.send_all(request(*words) + request("PING", "marker"))
        answer = await self.read_until(b"$6\r\nmarker\r\n")
        for pong in (b"*2\r\n$4\r\npong\r\n$6\r\nmarker\r\n", b"$6\r\nmarker\r\n"):
            answer = answer.removesuffix(pong)
        return answer

    async def read_until(self, end: bytes) -> bytes:
        """What comes, up to `end`."""
        begin = 0
        with trio.fail_after(PATIENCE_S):
            while (at := self.unread.find(end, begin)) < 0:
                begin = max(0, len(self.unread) - len(end) + 1)
                chunk = await self.stream.receive_some(64 * 1024)
                assert chunk, f"the connection has ended after {self.unread[-200:]!r}"
                self.unread += chunk
        found = bytes(self.unread[: at + len(end)])
        del self.unread[: len(found)]
        return found

    async def read_to_the_end(self) -> bytes:
        """All that comes before the connection ends."""
        with trio.fail_after(PATIENCE_S):
            async for chunk in self.stream:
                self.unread += chunk
        return bytes(self.unread)


@asynccontextmanager
async def connected(address: Address) -> AsyncIterator[Client]:
    stream = await trio.open_tcp_stream(address.host, address.port)
    async with stream:
        yield Client(stream)


@asynccontextmanager
async def serving(
    hub: Hub | None = None,
    password: str | None = None,
    values: SharedValues | None = None,
    tls: RedisTls | None = None,
    reactor: Reactor | None = None,
) -> AsyncIterator[Address]:
    """A server; without a `hub` that of a node that stands alone."""
    alone = Hub(NoLinks())
    reactor = patient_reactor() if reactor is None else reactor
    with bind_tcp(FREE) as sock, closing(reactor):
        server = RedisServer(hub or alone, values, reactor=reactor, password=password)
        server.use_tls(tls)
        async with running_tasks(reactor.run), trio.open_nursery() as clients:
            await clients.start(server.run, sock)
            yield address_of(sock)
            server.stop()


def hub_of(node: Node) -> Hub:
    """A hub, wired to the mesh of `node` as a node does it."""
    hub = hub_on(node.mesh, node._reactor)
    for link in node.part.dispatcher.links.all():  # These have opened before there was a hub.
        link.close("broken")
    return hub
