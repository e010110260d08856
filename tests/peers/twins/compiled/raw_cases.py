"""Draws cases without HTTP for TCP and UDP listeners, and plays them at one twin.

Each step waits for its effect, so the lines at the end of connections and flows are comparable too.
"""

import asyncio
import re
import socket
import struct
import zlib
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

from tests.peers.twins.compiled.configurations import ACCESS_LOG, LISTENER, POOLS, Document
from tests.peers.twins.compiled.playback import Act, Case, Playback
from tests.peers.twins.compiled.traffic import Order, RawStep, Step
from tests.peers.twins.twin import port

CLIENTS, STRANGERS = "127.0.1", "127.0.2"
"""The networks of the clients, which are the same at both twins."""

VERBS = {
    "udp": ("ask", "ask", "ask", "tell", "burst", "new port", "new port", "stranger"),
    "tcp": (
        "ask",
        "ask",
        "tell",
        "burst",
        "client ends",
        "backend ends",
        "client resets",
        "backend resets",
        "stranger",
    ),
}
SIZES = {"udp": (1, 200, 4_096, 4_097, 65_507), "tcp": (1, 1, 200, 200, 65_537, 1_200_000)}

LISTENER_OPTIONS = {
    "not_from": ([f"{STRANGERS}.0/24"],),
    "limit": ({"connections": 1_000, "per": "1h"},),
}
POOL_OPTIONS = {
    "sticky": ([{"by": "source-ip"}], [{"by": "cookie"}, {"by": "source-ip"}]),
    "balance": ("round-robin", "least-connections"),
}


def draw_raw_case(seed: int) -> Case:
    """Return two acts with traffic, and a third whose time-out ends the flows."""
    dice = Random(seed)
    protocol = dice.choice(("tcp", "udp"))
    names = POOLS[: dice.choice((1, 1, 2))]
    fixed: Document = {"name": LISTENER, "protocol": protocol, "access_log": ACCESS_LOG}
    fixed |= {"pool": names[0]} if len(names) == 1 else {"split": dict.fromkeys(names, 1)}
    pool = _some_of(POOL_OPTIONS, dice) | {"health": {"protocol": protocol, "interval": "5m"}}
    if protocol == "udp":
        fixed |= {"timeouts": {"idle": "1h"}} | _some_of({"max_connections": (1, 3)}, dice)
    acts = []
    for _ in range(2):
        pools = {
            name: pool
            | {"backend": [{"name": f"b{n}", "weight": dice.randint(1, 2)} for n in (1, 2, 3)]}
            for name in names
        }
        listener = fixed | _some_of(LISTENER_OPTIONS, dice)
        acts.append(Act({"listener": [listener], "pool": pools}, _draw_steps(protocol, dice)))
    if protocol == "udp":
        last = listener | {"timeouts": {"idle": "100ms"}}
        acts.append(Act({"listener": [last], "pool": pools}, []))
    else:
        acts[-1].steps.extend(RawStep("client ends", client, 1) for client in range(6))
    return Case(seed, acts)


def _some_of(options: dict[str, tuple[Any, ...]], dice: Random) -> Document:
    return {key: dice.choice(values) for key, values in options.items() if dice.random() < 0.5}


def _draw_steps(protocol: str, dice: Random) -> list[Step]:
    steps: list[Step] = [
        RawStep(dice.choice(VERBS[protocol]), dice.randrange(6), dice.choice(SIZES[protocol]))
        for _ in range(20)
    ]
    state = dice.choice(("draining", "maintenance"))
    return [*steps[:10], Order(state), *steps[10:15], Order("up"), *steps[15:]]


@dataclass
class RawBackend:
    pool: str
    name: str
    host: str
    serving: asyncio.Task[None] | None = None

    async def close(self) -> None:
        self.serving.cancel()
        with suppress(asyncio.CancelledError):
            await self.serving


class RawPlayback(Playback):
    """What the playbacks of TCP and UDP share. Every two clients have the same address."""

    KIND: socket.SocketKind

    def __init__(self, *arguments: Any, number: int) -> None:
        super().__init__(*arguments, number=number)
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self._arrivals: asyncio.Queue[Any] = asyncio.Queue()
        self._open: dict[int, Any] = {}
        self._sources: dict[object, int] = {}

    def _socket(self, host: str, at: int = 0) -> socket.socket:
        self._sockets.append(sock := socket.socket(type=self.KIND | socket.SOCK_NONBLOCK))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, bool(at))
        sock.bind((host, at))
        return sock

    async def _connect(self, host: str) -> socket.socket:
        await self._loop.sock_connect(sock := self._socket(host), self._door)
        return sock

    def _backend(self, pool: str, name: str) -> RawBackend:
        if (pool, name) not in self._backends:
            backend = RawBackend(pool, name, f"{self._network}.{2 + len(self._backends)}")
            sock = self._socket(backend.host, port("backend"))
            backend.serving = asyncio.create_task(self._serve(backend, sock))
            self._backends[pool, name] = backend
        return self._backends[pool, name]

    async def _take(self, step: Step) -> None:
        number = len(self.transcript.steps)
        if isinstance(step, Order):
            await self._obey(step)
        elif step.verb != "stranger":
            await self._talk(step, Random(number).randbytes(step.size))
        elif "not_from" in self._listener:
            self.lines_due += 1
            with suppress(ConnectionError):
                (await self._connect(f"{STRANGERS}.{number}")).send(b"?")
            await self._talk(RawStep("ask", step.client, 1), b"!")  # By then it has been refused.

    def _note(self, who: str, got: bytes) -> None:
        self.transcript.add(f"{who} gets {len(got)} bytes with the sum {zlib.crc32(got)}")
        self._renew_patience()

    def logged(self) -> list[str]:
        """Return the lines without their times, and sorted, since flows time out together."""
        return sorted(re.sub(r'"(at|\w+_ms)": [^,]+', "", line) for line in self._lines())

    async def close(self) -> None:
        await super().close()
        for sock in self._sockets:
            sock.close()


class UdpPlayback(RawPlayback):
    KIND = socket.SOCK_DGRAM
    _datagrams = 0

    def is_complete(self, log: list[str]) -> bool:
        # A client whose flow is evicted begins another one, which `lines_due` does not count.
        counts = re.findall(r'"received_datagrams": (\d+)', "".join(log))
        return super().is_complete(log) and sum(map(int, counts)) >= self._datagrams

    async def _serve(self, backend: RawBackend, sock: socket.socket) -> None:
        while True:
            datagram, source = await self._loop.sock_recvfrom(sock, 1 << 16)
            if datagram:
                self._arrivals.put_nowait((backend, sock, source, datagram))
            else:
                sock.sendto(b"", source)  # The node need not wait for its probe to time out.

    async def _talk(self, step: RawStep, payload: bytes) -> None:
        if step.verb == "new port" or step.client not in self._open:
            self._open[step.client] = await self._connect(f"{CLIENTS}.{1 + step.client // 2}")
            self.lines_due += 1
        client = self._open[step.client]
        datagrams = [payload, b"second", b"third"] if step.verb == "burst" else [payload]
        for datagram in datagrams:
            client.send(datagram)
            self._datagrams += 1
        for _ in datagrams:
            self._latest, sock, source, got = await self._arrivals.get()
            is_same, self._sources[client] = self._sources.get(client) == source, source
            self._note(f"{self._latest.host}, from {'the same' if is_same else 'a new'} port,", got)
        replies = {"tell": [], "burst": [*datagrams, b""]}.get(step.verb, datagrams)
        for reply in replies:
            sock.sendto(reply[1:], source)
        for _ in replies:
            self._note("the client", await self._loop.sock_recv(client, 1 << 16))


class TcpPlayback(RawPlayback):
    KIND = socket.SOCK_STREAM

    async def _serve(self, backend: RawBackend, listening: socket.socket) -> None:
        listening.listen()
        while True:
            sock, _ = await self._loop.sock_accept(listening)
            self._sockets.append(sock)
            with suppress(ConnectionError):
                if await self._loop.sock_recv(sock, 1):  # A probe sends nothing.
                    self._arrivals.put_nowait((backend, sock))

    async def _talk(self, step: RawStep, payload: bytes) -> None:
        if step.client not in self._open:
            client = await self._connect(f"{CLIENTS}.{1 + step.client // 2}")
            client.send(b"?")
            self._latest, backend = await self._arrivals.get()
            self.transcript.add(f"{self._latest.host} gets a connection")
            await self._carry(backend, client, b"hello")
            self._open[step.client] = client, backend
            self.lines_due += 1
        first, second = self._open[step.client][:: -1 if "backend" in step.verb else 1]
        await self._carry(first, second, payload)
        if step.verb == "ask":
            await self._carry(second, first, payload[::-2])
        elif step.verb == "burst":
            for _ in range(20):
                await self._carry(second, first, b"ping")
                await self._carry(first, second, b"pong")
        elif step.verb != "tell":
            del self._open[step.client]
            await self._end(first, second, resets="resets" in step.verb)

    async def _carry(self, source: socket.socket, target: socket.socket, payload: bytes) -> None:
        async def receive() -> None:
            got = bytearray()
            while len(got) < len(payload) and (more := await self._loop.sock_recv(target, 1 << 18)):
                got += more
            self._note("the other end", got)

        await asyncio.gather(self._loop.sock_sendall(source, payload), receive())

    async def _end(self, first: socket.socket, second: socket.socket, *, resets: bool) -> None:
        if resets:
            first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            first.close()
            await self._note_end(second)
        else:
            first.shutdown(socket.SHUT_WR)
            await self._note_end(second)
            await self._carry(second, first, b"after the half close")
            second.close()
            await self._note_end(first)
        first.close()
        second.close()

    async def _note_end(self, sock: socket.socket) -> None:
        try:
            self._note("the other end", await self._loop.sock_recv(sock, 1))
        except ConnectionResetError:
            self.transcript.add("the other end gets a reset")


def playback_for(case: Case) -> type[Playback]:
    if not any(isinstance(step, RawStep) for step in case.steps):
        return Playback
    return UdpPlayback if case.acts[0].document["listener"][0]["protocol"] == "udp" else TcpPlayback
