"""Makes a client of any protocol wait on its way to a backend, and changes things meanwhile."""

import math
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import trio

from meshlb.core.pins.pin import Proposal
from tests.runtime.proxy.listeners.udp_rig import Port
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, eventually, running
from tests.runtime.proxy.wire import Origin

SESSIONS = 'sticky = [{ by = "source-ip" }]'
ROOMS = 'sticky = [{ by = "source-ip", shared = true }]'
ONE_AT_A_TIME = 'max_connections = 1\nqueue_timeout = "1m"'
SERVER_NAME = "app.example"


class Stage:
    """One client, whose key is pinned to s1. The client waits during the block of each wait."""

    def __init__(self, rig: Rig, protocol: str, servers: dict[str, Origin | Port]) -> None:
        self._rig = rig
        self._protocol = protocol
        self._servers = servers
        chooser = rig.plane.pools["app"].chooser
        session = chooser.sessions.find(None, b"127.0.0.1", rig.table.now())
        self._key = session.key
        proposal = Proposal(session.key, "app", "s1", session.rule.by, session.rule.ttl_s, None)
        rig.table.pins[self._key] = rig.table.pin(proposal, 0)

    @property
    def pinned(self) -> str:
        return self._rig.table.pins[self._key].backend

    async def _send(self, *fields: bytes) -> None:
        if self._protocol == "udp":
            address = self._rig.address
            client = self._servers["client"] = Port()
            await client.sock.sendto(b"line", (address.host, address.port))
        elif self._protocol == "tls":
            await self._rig.exchange(_client_hello())
        else:
            await self._rig.exchange(get(b"/", *fields))

    async def arrival(self) -> str:
        """Return the first server that hears the client, or the status that refuses a check."""
        results = []

        async def listen(name: str, server: Origin | Port) -> None:
            await (server.hear() if isinstance(server, Port) else server.accept())
            results.append(name)

        async def hear_refusal() -> None:
            results.append((await self._rig.clients[0].stream.receive_some()).split()[1].decode())

        async with trio.open_nursery() as nursery:
            for name, server in self._servers.items():
                nursery.start_soon(listen, name, server)
            if self._protocol == "check":
                nursery.start_soon(hear_refusal)
            await eventually(lambda: bool(results))
            nursery.cancel_scope.cancel()
        return " and ".join(results)

    # Waits

    @asynccontextmanager
    async def login(self) -> AsyncIterator[None]:
        await self._send()
        service = await self._servers["spare"].accept()
        await service.message()
        yield
        await service.say(b"HTTP/1.1 204 No Content\r\n\r\n")

    @asynccontextmanager
    async def claim(self, *fields: bytes) -> AsyncIterator[None]:
        table = self._rig.table
        pin = table.pins.pop(self._key)  # Another node has made it, and this one hears of it late.
        table.answers = trio.Event()
        await self._send(*fields)
        await eventually(lambda: bool(table.claims))
        table.pins[self._key] = pin
        yield
        table.answers.set()

    pool_claim = claim

    @asynccontextmanager
    async def inquiry(self) -> AsyncIterator[None]:
        async with self.claim(b"Mcp-Session-Id: 7"):
            assert self._rig.table.claims[0].key != self._key
            yield

    @asynccontextmanager
    async def queue(self) -> AsyncIterator[None]:
        backend = self._rig.backend()
        backend.enter()
        await self._send()
        await eventually(lambda: backend.capacity.counters.waiting == 1)
        yield
        backend.leave()

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[None]:
        with self._rig.swallowing():
            await self._send()
            await eventually(lambda: self._rig.backend().connections == 1)
            yield
        self._servers["s1"].open()

    @asynccontextmanager
    async def restart(self) -> AsyncIterator[None]:
        server = self._servers["s1"]
        server.close()
        await self._send()
        if isinstance(server, Port):
            await eventually(lambda: bool(self._rig.plane.listeners.current[0].closed_ports))
            yield
            self._servers["s1"] = Port(port=server.port)
        else:
            await eventually(lambda: self._rig.backend().outage.since < math.inf)
            yield
            server.open()

    # Events

    async def same_file(self) -> None:
        await self._rig.reload()

    async def new_health(self) -> None:
        end = f':{self._servers["s1"].port}"'
        await self._rig.reload((end, f"{end}\nhealth = {{ port = {self._servers['moved'].port} }}"))

    async def new_address(self) -> None:
        old, new = (f':{self._servers[name].port}"' for name in ("s1", "moved"))
        await self._rig.reload((old, new))

    async def other_pool(self) -> None:
        await self._rig.reload(('"app"', '"other"'))

    async def moved_pin(self) -> None:
        pins = self._rig.table.pins
        pins[self._key] = replace(pins[self._key], backend="s2", epoch=1)

    async def removed_listener(self) -> None:
        await self._rig.reload(('name = "web"', 'name = "renamed"'))


def _client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=SERVER_NAME).do_handshake()
    return outgoing.read()


def _way_to_app(protocol: str, wait: str) -> str:
    """Return the listener's options that lead the client to the pool `app`."""
    if protocol == "tls":
        return f'pool = "spare"\nsni = [{{ names = ["{SERVER_NAME}"], pool = "app" }}]'
    if protocol == "check":
        return 'routes = [{ pool = "spare", auth = { pool = "app", path = "/check" } }]'
    way = 'split = { "app" = 1, spare = 0 }' if wait == "pool_claim" else 'pool = "app"'
    if wait == "login":
        way += ', auth = { pool = "spare", path = "/check" }'
    return f"routes = [{{ {way} }}]" if protocol == "http" else way


@asynccontextmanager
async def staged(directory: Path, protocol: str, wait: str, sticky: str) -> AsyncIterator[Stage]:
    """Run a data plane with the pools `app` (s1, s2), `other` (o1) and `spare`."""
    server_class = Port if protocol == "udp" else Origin
    servers = {name: server_class() for name in ("s1", "s2", "moved", "o1", "spare")}
    if wait == "inquiry":  # Only pools with a cookie look for the ids that backends issue.
        sticky = sticky.replace("[", '[{ by = "cookie" }, ')
    health = 'interval = "10m"\ntimeout = "1m"'
    if protocol == "udp":
        health = 'interval = "10m"\ntimeout = "10ms"\nprotocol = "udp"'
    more = ""
    for pool, name in (("other", "o1"), ("spare", "spare")):
        more += f"[pool.{pool}]\n{sticky}\n[pool.{pool}.health]\n{health}\n"
        more += f'[[pool.{pool}.backend]]\nname = "{name}"\n'
        more += f'address = "127.0.0.1:{servers[name].port}"\n'
    clients = []
    try:
        async with running(
            directory,
            {name: servers[name].port for name in ("s1", "s2")},
            protocol={"tls": "tcp", "check": "http"}.get(protocol, protocol),
            sticky=sticky,
            pool=ONE_AT_A_TIME if wait == "queue" else 'connect_timeout = "1m"',
            health=health,
        ) as rig:
            rig.origins = servers
            rig.clients = clients
            await rig.reload(('pool = "app"', _way_to_app(protocol, wait)), more=more)
            yield Stage(rig, protocol, servers)
    finally:
        for server in servers.values():
            server.close()
        for client in clients:
            client.stream.socket.close()
