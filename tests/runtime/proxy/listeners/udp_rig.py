"""A data plane with a UDP listener, whose clients and backends the test plays."""

import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from meshlb.config.loader import parse
from meshlb.model import Address, BackendName, PoolName
from meshlb.net.sockets.udp import DATAGRAM_BYTES_MAX, enlarge_queue
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend
from tests.peers.harness.ports import free_port
from tests.runtime.proxy.rig import TEST_S_MAX, DictTable, eventually, started

BY_ADDRESS = 'sticky = [{ by = "source-ip" }]'


class Port:
    """A UDP socket that the test plays: a client, or a backend."""

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_DGRAM)
        sock.bind((host, port))
        enlarge_queue(sock)
        self.sock = trio.socket.from_stdlib_socket(sock)
        self.host = host
        self.port: int = sock.getsockname()[1]
        self.peer: object = None

    async def hear(self) -> bytes:
        """The next datagram that is no probe; whoever sent it is `peer` then."""
        while True:
            heard, self.peer = await self.sock.recvfrom(DATAGRAM_BYTES_MAX)
            if heard:
                return heard

    async def answer(self, datagram: bytes) -> None:
        await self.sock.sendto(datagram, self.peer)

    async def nothing(self) -> None:
        with trio.move_on_after(0.05):
            heard = await self.hear()
            raise AssertionError(f"heard {heard!r}")

    def close(self) -> None:
        self.sock.close()


class UdpRig:
    """A running data plane with one UDP listener."""

    def __init__(self, plane: DataPlane, table: DictTable, ports: dict[str, Port]) -> None:
        self.plane = plane
        self.table = table
        self.backends = ports
        self.clients: list[Port] = []

    @property
    def address(self) -> Address:
        return self.plane.addresses["dns"]

    @property
    def flows(self) -> int:
        return self.plane.stats.counters.listeners["dns"].connections

    @property
    def dropped(self) -> dict[str, int]:
        return self.plane.stats.counters.datagrams_dropped

    def backend(self, name: str) -> Backend:
        return self.plane.pools[PoolName("app")].backends[BackendName(name)]

    def client(self, host: str = "127.0.0.1") -> Port:
        client = Port(host)
        self.clients.append(client)
        return client

    async def send(self, client: Port, datagram: bytes, host: str = "") -> None:
        await client.sock.sendto(datagram, (host or self.address.host, self.address.port))

    def send_at_once(self, client: Port, *datagrams: bytes) -> None:
        """All of them before the node can read the first one."""
        with socket.socket(fileno=os.dup(client.sock.fileno())) as sock:
            for datagram in datagrams:
                sock.sendto(datagram, (self.address.host, self.address.port))

    async def exchange(self, client: Port, name: str) -> None:
        """A question that reaches this backend, and an answer that comes back."""
        await self.send(client, b"question")
        backend = self.backends[name]
        assert await backend.hear() == b"question"
        await backend.answer(b"answer of " + name.encode())
        assert await client.hear() == b"answer of " + name.encode()


@asynccontextmanager
async def running(
    *names: str,
    bind: str = "127.0.0.1:0",
    listener: str = "",
    pool: str = "",
    is_probed: bool = True,
    last: str = "",
    ports: dict[str, Port] | None = None,
) -> AsyncIterator[UdpRig]:
    host = "::1" if bind.startswith("[") else "127.0.0.1"
    # Once a test has closed an ephemeral port, the kernel may give it to a client or a flow.
    ports = ports or {name: Port(host, free_port()) for name in names or ("s1",)}
    backends = "\n".join(
        f'[[pool.app.backend]]\nname = "{name}"\naddress = "{Address(port.host, port.port)}"'
        for name, port in ports.items()
    )
    probes = 'interval = "50ms"\nfall = 2' if is_probed else 'interval = "5m"'
    settings = parse(
        f'[[listener]]\nname = "dns"\nbind = "{bind}"\nprotocol = "udp"\npool = "app"\n{listener}\n'
        f"[pool.app]\n{pool}\n"
        f'[pool.app.health]\ntimeout = "20ms"\nprotocol = "udp"\n{probes}\n'
        + f"{backends}\n{last}",
        directory=Path("/nowhere"),
    )
    clients: list[Port] = []
    try:
        async with started(settings, DictTable()) as base:
            rig = UdpRig(base.plane, base.table, ports)
            clients = rig.clients
            with trio.fail_after(TEST_S_MAX):
                yield rig
        assert sum(rig.backend(name).connections for name in ports) == 0
    finally:
        for port in [*ports.values(), *clients]:
            port.close()


async def send_while_stopped(rig: UdpRig, client: Port, *datagrams: bytes) -> None:
    rig.backends["s1"].close()
    rig.send_at_once(client, *datagrams)
    await eventually(lambda: bool(rig.plane.listeners.current[0].closed_ports))


def start_again(rig: UdpRig) -> Port:
    rig.backends["s1"] = Port(port=rig.backends["s1"].port)
    return rig.backends["s1"]
