"""WebSocket clients that reconnect when a node closes their connections."""

import asyncio
import random
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from websockets.asyncio.client import connect
from websockets.exceptions import WebSocketException

from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Node

CLIENTS = 90


class Crowd:
    """Clients with a session each, which reconnect to the node that `choose` returns.

    Attributes:
        at: the node of each client that is connected.
        backends: all backends that each client has had.
        codes: how often each Close code was received.
    """

    def __init__(self, nodes: list[Node], trust: ssl.SSLContext | None) -> None:
        self.choose: Callable[[Node], Node] = lambda last: random.choice(nodes)
        self.at: dict[int, Node] = {}
        self.backends: dict[int, set[str]] = {}
        self.codes: Counter[int | None] = Counter()
        self._trust = trust

    async def visit(self, number: int, node: Node) -> None:
        while True:
            with suppress(OSError, EOFError, WebSocketException):
                await self._stay(number, node)
            self.at.pop(number, None)
            await asyncio.sleep(0.05)
            node = self.choose(node)

    async def _stay(self, number: int, node: Node) -> None:
        async with connect(
            f"{'wss' if self._trust else 'ws'}://localhost:{node.port}/",
            host="127.0.0.1",
            ssl=self._trust,
            additional_headers={"X-Session": f"user-{number}"},
            open_timeout=None,
            ping_interval=None,
        ) as client:
            self.backends.setdefault(number, set()).add(str(await client.recv()).split()[0])
            for _ in range(6):  # With these it gets into the kernel, where it can.
                await client.send("hello")
                await client.recv()
            self.at[number] = node
            await client.wait_closed()
            self.codes[client.close_code] += 1

    async def counts(self, nodes: list[Node]) -> list[int]:
        """Return the clients of each node, once all are connected."""
        await asyncio.to_thread(wait_until, lambda: len(self.at) == CLIENTS, "all are connected")
        return [[*self.at.values()].count(node) for node in nodes]


@asynccontextmanager
async def crowd_at(
    first: list[Node], mesh: Mesh, trust: ssl.SSLContext | None = None
) -> AsyncIterator[Crowd]:
    crowd = Crowd(mesh.nodes, trust)
    visits = [asyncio.create_task(crowd.visit(n, first[n % len(first)])) for n in range(CLIENTS)]
    try:
        await crowd.counts(first)
        yield crowd
    finally:
        for visit in visits:
            visit.cancel()
        await asyncio.gather(*visits, return_exceptions=True)


async def rebalance(node: Node, *words: str) -> tuple[int, str]:
    done = await asyncio.to_thread(meshlb, node, "rebalance", *words)
    return done.returncode, done.stdout + done.stderr
