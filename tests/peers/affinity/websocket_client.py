"""A WebSocket client that keeps its session key when it reconnects."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from tests.peers.harness.mesh import Node

MESSAGES = 5
DIALS_MAX = 40


@dataclass(slots=True)
class StickyClient:
    """A client with an identity (a cookie it was given, or a header of its own)."""

    number: int
    ports: Sequence[int]
    identity: dict[str, str]
    backends: list[str] = field(default_factory=list)
    visits: list[int] = field(default_factory=list)
    port: int = 0
    """The node that carries the client now."""

    async def dial(self) -> ClientConnection:
        """Connect through a random node, trying others while one is dead."""
        for _ in range(DIALS_MAX):
            self.port = random.choice(self.ports)
            url = f"ws://127.0.0.1:{self.port}/chat?user={self.number}"
            try:
                connection = await connect(
                    url,
                    additional_headers=self.identity,
                    compression=None,
                    open_timeout=None,
                    ping_interval=None,
                )
            except OSError, EOFError, InvalidHandshake:
                await asyncio.sleep(0.05)
                continue
            assert connection.response is not None
            if set_cookie := connection.response.headers.get("Set-Cookie"):
                self.identity["Cookie"] = set_cookie.partition(";")[0]
            name, visits = str(await connection.recv()).split()
            self.backends.append(name)
            self.visits.append(int(visits))
            return connection
        raise AssertionError(f"client {self.number} found no node in {DIALS_MAX} dials")

    async def talk(self, connection: ClientConnection) -> None:
        """Say things of several sizes, and hear each of them back."""
        for size in random.choices((0, 5, 125, 126, 4_000, 70_000), k=MESSAGES):
            message = random.randbytes(size)
            await connection.send(message)
            assert await connection.recv() == message

    async def drop_and_return(self, times: int) -> None:
        for _ in range(times):
            connection = await self.dial()
            await self.talk(connection)
            if random.random() < 0.5:
                await connection.close()
            else:
                connection.transport.abort()

    async def survive(self, connection: ClientConnection, victim: Node) -> None:
        """Stay on `connection`, or come back if it went through the killed node; then talk."""
        if self.port == victim.port:
            with pytest.raises(ConnectionClosed):
                await connection.recv()
            connection = await self.dial()
        await self.talk(connection)
        await connection.close()
