"""Clients that only listen, at a floating address whose machine is gone all at once."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from tests.peers.addresses.floating_tier import ADDRESSES, FloatingTier, NodeHost
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.network import Network

CLIENTS = 40
DIAL_S = 20.0
KNOWN, TOLD = "meshlb_lost_clients_known", "meshlb_lost_clients_told_total"
SERVING = 'meshlb_pool_backends_serving{pool="chat"}'
BACKENDS = {"c1": 9001, "c2": 9002, "c3": 9003}
CHAT = """
[[listener]]
name = "chat"
bind = "0.0.0.0:8080"
pool = "chat"
[pool.chat]
sticky = [{ by = "cookie" }]
"""


@pytest.fixture
def tier(tmp_path: Path) -> Iterator[FloatingTier]:
    with Network() as network:
        made = FloatingTier(network, tmp_path)
        made.facts["more"] = CHAT + "".join(
            f'[[pool.chat.backend]]\nname = "{name}"\naddress = "{made.client.address}:{port}"\n'
            for name, port in BACKENDS.items()
        )
        with made:
            made.wait_all_answer("each address answers")
            yield made


def metric(machine: NodeHost, name: str) -> int:
    """A number of a node, by its admin API."""
    with socket.socket(socket.AF_UNIX) as admin:
        admin.connect(f"{machine.folder}/admin")
        admin.sendall(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
        text = admin.makefile().read()
    return int(float(text.partition(f"\n{name} ")[2].split()[0]))


class Listener:
    """A client that only listens, without time-outs, and comes back whenever it has lost a node."""

    def __init__(self) -> None:
        self.backends: set[str] = set()
        self.fates: list[object] = []
        self.lost_at = 0.0
        self.connection: ClientConnection | None = None
        self._cookie: dict[str, str] = {}

    async def run(self) -> None:
        while True:
            with contextlib.suppress(OSError, EOFError, InvalidHandshake, ConnectionClosed):
                async with asyncio.timeout(DIAL_S):
                    connection = await self._dial()
                self.connection = connection
                try:
                    await connection.recv()
                except ConnectionClosed as error:
                    self.fates.append(type(error.__cause__))
                    self.lost_at = time.monotonic()
                self.connection = None
            await asyncio.sleep(0.05)

    async def _dial(self) -> ClientConnection:
        connection = await connect(
            f"ws://{ADDRESSES[0]}:8080/",
            additional_headers=self._cookie,
            open_timeout=None,
            ping_interval=None,
        )
        assert connection.response is not None
        if cookie := connection.response.headers.get("Set-Cookie"):
            self._cookie["Cookie"] = cookie.partition(";")[0]
        self.backends.add(str(await connection.recv()))
        return connection

    async def is_served(self) -> bool:
        """Whether its backend answers; a connection that was lost unnoticed is closed.

        On a busy machine an address may move while clients are yet connecting.
        """
        if (connection := self.connection) is None:
            return False
        try:
            async with asyncio.timeout(DIAL_S):
                await (await connection.ping())
        except TimeoutError, ConnectionClosed:
            connection.transport.abort()
            return False
        return True


async def until(condition: Callable[[], bool]) -> None:
    while not await asyncio.to_thread(condition):  # noqa: ASYNC110 - it depends on other processes
        await asyncio.sleep(0.05)


def greeting(name: str) -> Callable[[ServerConnection], Awaitable[None]]:
    """What a backend does: it says its name, and nothing more."""

    async def greet(connection: ServerConnection) -> None:
        await connection.send(name)
        await connection.wait_closed()

    return greet


async def lose_a_machine(tier: FloatingTier, clients: list[Listener]) -> tuple[float, float]:
    """Returns after how many seconds, once another one has the address, all know, and are back."""
    async with AsyncExitStack() as stack, asyncio.timeout(PATIENCE_S):
        for name, port in BACKENDS.items():
            server = serve(greeting(name), tier.client.address, port, ping_interval=None)
            await stack.enter_async_context(server)
        for machine in tier.machines:
            await until(lambda node=machine: metric(node, SERVING) == len(BACKENDS))
        tasks = [asyncio.create_task(client.run()) for client in clients]
        while True:
            place = tier.places().get(ADDRESSES[0])
            others = [machine for machine in tier.machines if machine.folder.name != place]
            served = await asyncio.gather(*(client.is_served() for client in clients))
            known = [await asyncio.to_thread(metric, each, KNOWN) for each in others]
            if all(served) and known == [CLIENTS] * 2:
                break
            await asyncio.sleep(0.2)
        before = [client.connection for client in clients]
        for client in clients:
            client.fates.clear()
        [lost] = [machine for machine in tier.machines if machine not in others]
        tier.network.unplug(lost.host)
        await until(lambda: any(ADDRESSES[0] in each.has() for each in others))
        taken_at = time.monotonic()
        await until(
            lambda: (
                not any(
                    client.connection in (None, connection)
                    for client, connection in zip(clients, before, strict=True)
                )
            )
        )
        back_at = time.monotonic()
        for task in tasks:
            task.cancel()
        return max(client.lost_at for client in clients) - taken_at, back_at - taken_at


def test_clients_that_only_listen_come_back_as_soon_as_another_node_has_the_address(
    tier: FloatingTier,
) -> None:
    clients = [Listener() for _ in range(CLIENTS)]
    with tier.client.entered():
        told_s, back_s = asyncio.run(lose_a_machine(tier, clients))
    print(f"after the takeover, {CLIENTS} silent clients know it in {told_s:.2f} s", end="")
    print(f", and are back in {back_s:.2f} s")
    assert {client.fates[0] for client in clients} == {ConnectionResetError}, "they were told"
    assert {len(client.backends) for client in clients} == {1}, "each is at its backend"
    assert {name for client in clients for name in client.backends} == BACKENDS.keys()
    assert sum(metric(each, TOLD) for each in tier.machines) >= CLIENTS
    assert not tier.doubles
