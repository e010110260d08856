"""Servers that name themselves to each WebSocket, and rooms that notice splits and lost edits."""

import asyncio
import random
import re
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from itertools import count
from socket import IPPROTO_TCP, TCP_NODELAY, create_server
from typing import NamedTuple
from urllib.parse import unquote

from websockets.utils import accept_key

from tests.bench.rooms.documents import SAVE_S, Documents, Store
from tests.peers.harness.network import Host

ROOMS = 30
MOMENT_S = 3.0
"""How long a room may be at two backends before it counts as split."""

BACKEND_PORT = 9000
PORTS = {"app": 8000, "small": 8001, "short": 8002, "paths": 8003}
"""The pools: the usual one, and those with few connections, a short ttl, and rooms in the path."""

KEY = "A" * 22 + "=="
UPGRADE = "Upgrade: websocket\r\nConnection: Upgrade\r\n"
CLOSE = b"\x88\x80\0\0\0\0"
EDIT, ACKNOWLEDGEMENT = b"\x82\x88\0\0\0\0", b"\x82\x08"
"""The heads of the frames that carry an edit's random bytes to the server and back."""

EDIT_BYTES = 8
EDIT_INTERVAL_S = 0.5


class Outcome(NamedTuple):
    """An event's cells in the tables of split rooms and of rooms that lost edits."""

    split: str
    lost: str


class RoomServer:
    """A backend. In a room whose name has `busy`, s1 sends 60 messages a second."""

    def __init__(self, name: str, host: Host, store: Store) -> None:
        self.name, self.host, self.address = name, host, f"{host.address}:{BACKEND_PORT}"
        self.health = 200
        self.documents = Documents(store)
        self.connections: set[asyncio.StreamWriter] = set()

    async def listen(self) -> None:
        with self.host.entered():
            sock = create_server((self.host.address, BACKEND_PORT))
        self.listener = await asyncio.start_server(self._serve, sock=sock, backlog=1_024)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(writer)
        writer.get_extra_info("socket").setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
        with suppress(OSError, EOFError, asyncio.CancelledError), closing(writer):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            if key := re.search(r"(?i)sec-websocket-key: (\S+)", head):
                fields = f"Sec-WebSocket-Accept: {accept_key(key[1])}\r\nX-Backend: {self.name}"
                writer.write(f"HTTP/1.1 101 Switching\r\n{UPGRADE}{fields}\r\n\r\n".encode())
                if "busy" in head and self.name == "s1":
                    self._tick(writer)
                room = re.findall(r"/(?:ws\?room=)?([^? ]+)", head)[0]
                await self._take_edits(unquote(room).lower(), reader, writer)
            else:
                fields = "Content-Length: 0\r\nConnection: close"
                writer.write(f"HTTP/1.1 {self.health} Health\r\n{fields}\r\n\r\n".encode())
        self.connections.discard(writer)

    async def _take_edits(
        self, room: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with self.documents.opened(room):
            while await reader.readexactly(len(EDIT)) == EDIT:
                self.documents.edit(room, edit := await reader.readexactly(EDIT_BYTES))
                writer.write(ACKNOWLEDGEMENT + edit)

    def _tick(self, writer: asyncio.StreamWriter) -> None:
        if not writer.is_closing():
            writer.write(b"\x81\x01x")
            asyncio.get_running_loop().call_later(1 / 60, self._tick, writer)


class Client:
    """A WebSocket that comes back, at any node that is `alive`, when it is closed or refused."""

    def __init__(self, alive: Sequence[Host], node: Host, pool: str, target: str) -> None:
        self.backend: str | None = None
        self.has_tried = asyncio.Event()
        self.acknowledged: set[bytes] = set()
        self._keeps_editing = pool != "short"  # An idle connection has to keep its pin too.
        self.task = asyncio.create_task(self._run(alive, node, PORTS[pool], target))

    async def _run(self, alive: Sequence[Host], node: Host, port: int, target: str) -> None:
        while True:
            with suppress(OSError, EOFError):
                await self._visit(node, port, target)
            self.backend = None
            self.has_tried.set()
            await asyncio.sleep(random.uniform(0.1, 0.4))
            node = random.choice(alive)

    async def _visit(self, node: Host, port: int, target: str) -> None:
        reader, writer = await asyncio.open_connection(node.address, port)
        with closing(writer):
            fields = f"{UPGRADE}Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}"
            writer.write(f"GET {target} HTTP/1.1\r\nHost: rooms.test\r\n{fields}\r\n\r\n".encode())
            if named := re.search(rb"(?i)x-backend: (\w+)", await reader.readuntil(b"\r\n\r\n")):
                self.backend = named[1].decode()
                self.has_tried.set()
                self._edit(writer)
                while (frame := await reader.readexactly(2))[0] != CLOSE[0]:
                    payload = await reader.readexactly(frame[1])
                    if frame == ACKNOWLEDGEMENT:
                        self.acknowledged.add(payload)
                writer.write(CLOSE)

    def _edit(self, writer: asyncio.StreamWriter) -> None:
        if not writer.is_closing():
            writer.write(EDIT + random.randbytes(EDIT_BYTES))
            if self._keeps_editing:
                asyncio.get_running_loop().call_later(EDIT_INTERVAL_S, self._edit, writer)


class Rooms:
    """The rooms of one event."""

    _numbers = count()

    def __init__(self, alive: Sequence[Host], store: Store, pool: str, word: str) -> None:
        self._alive, self._store, self._pool, self._turn = alive, store, pool, 0
        self._split: set[str] = set()
        self.clients = {f"{word}-{next(self._numbers)}:a": list[Client]() for _ in range(ROOMS)}
        self._watcher = asyncio.create_task(self._watch())

    async def open(self) -> Rooms:
        """Let two clients enter each room, one after the other."""
        for _ in range(2):
            await self.join()
            await asyncio.sleep(0.2)
        return self

    async def join(
        self,
        at_once: int = 1,
        *,
        node: Host | None = None,
        spell: Callable[[str], str] = str,
        patience_s: float = 8,
    ) -> None:
        """Let more clients enter each room in the same instant, at different nodes."""
        for number, room in random.sample([*enumerate(self.clients)], ROOMS):
            is_in_path = self._pool == "paths"
            target = f"/{room}?token={self._turn}" if is_in_path else f"/ws?room={spell(room)}"
            for turn in range(self._turn, self._turn + at_once):
                first = node or self._alive[(number + turn) % len(self._alive)]
                self.clients[room].append(Client(self._alive, first, self._pool, target))
            await asyncio.sleep(0.005)
        self._turn += at_once
        with suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                for each in self._everybody():
                    await each.has_tried.wait()

    def spread(self) -> Counter[str | None]:
        return Counter(clients[0].backend for clients in self.clients.values())

    def leave(self) -> None:
        self._watcher.cancel()
        for clients in self.clients.values():
            while clients:
                clients.pop().task.cancel()

    async def verdict(self, *, all_fit: bool = True) -> Outcome:
        """Wait until it is clear which rooms are split, leave, and look into the store."""

        def out() -> int:
            return all_fit * sum(each.backend is None for each in self._everybody())

        deadline = time.monotonic() + 2 * MOMENT_S
        await asyncio.sleep(0.5)
        while time.monotonic() < deadline:
            if not (self._split_now() - self._split or out()):
                break
            await asyncio.sleep(0.1)
        split, left = len(self._split), len(self._split & self._split_now())
        cell = str(split) + (left < split) * f" ({left} left)" + bool(out()) * f", {out()} out"
        editors = {room: [*clients] for room, clients in self.clients.items()}
        self.leave()
        await asyncio.sleep(SAVE_S + 0.5)
        lost = sum(
            any(each.acknowledged.difference(self._store.get(room, ())) for each in clients)
            for room, clients in editors.items()
        )
        return Outcome(cell, str(lost))

    def _everybody(self) -> list[Client]:
        return [each for clients in self.clients.values() for each in clients]

    def _split_now(self) -> set[str]:
        return {
            room
            for room, clients in self.clients.items()
            if len({each.backend for each in clients} - {None}) > 1
        }

    async def _watch(self) -> None:
        since: dict[str, float] = {}
        while True:
            now = time.monotonic()
            since = {room: since.get(room, now) for room in self._split_now()}
            self._split |= {room for room in since if now > since[room] + MOMENT_S}
            await asyncio.sleep(0.1)
