"""A data plane in this process, in front of real sockets, with a stick table that is a dict."""

import json
import socket
import time
from array import array
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import trio

from meshlb.config.loader import load
from meshlb.config.schema import Settings
from meshlb.core.pins.pin import FETCH_BACKEND, Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import Address, BackendName, NodeName, PoolName, SessionKey
from meshlb.net.stream import ReactorStream
from meshlb.proxy.content.static_files import _thread_pools
from meshlb.proxy.data_plane.reload_preparation import SINGLE_PROCESS, ProcessRole
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.activity import Activity
from meshlb.wire.messages import Rank
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.patience import PATIENCE_S, TEST_S_MAX, patient_reactor
from tests.runtime.proxy.wire import Message, Origin, Recorder, Wire
from tests.tasks import running_tasks

COOKIE_SECRET = b"c" * 32
KEY_SECRET = b"k" * 32
ASKED = get()
LOGGED = 'access_log = "access.log"'


async def eventually(condition: Callable[[], bool]) -> None:
    """Return once `condition` holds."""
    with trio.fail_after(PATIENCE_S):
        pause_s = 0.001
        while not condition():
            await trio.sleep(pause_s)
            pause_s = min(pause_s * 1.5, 0.05)


class Pins(dict[SessionKey, Pin]):
    """Pins of a test, whoever writes them; `change_counters` changes with each."""

    def __init__(self) -> None:
        super().__init__()
        self.change_counters = memoryview(array("Q", [1, 0]))

    def __setitem__(self, key: SessionKey, pin: Pin) -> None:
        self.change_counters[0] += 1
        super().__setitem__(key, pin)

    def __delitem__(self, key: SessionKey) -> None:
        self.change_counters[0] += 1
        super().__delitem__(key)

    def clear(self) -> None:
        self.change_counters[0] += 1
        super().clear()


class DictTable:
    """A stick table of one node: whoever claims first wins, and moves are always granted."""

    def __init__(self) -> None:
        self._ahead_s = time.time() - trio.current_time()
        self.pins = Pins()
        self.change_counters = self.pins.change_counters
        self.claims: list[Proposal] = []
        self.planted: list[Proposal] = []
        self.touched: list[SessionKey] = []
        self.answers = trio.Event()
        """Claims wait for it."""
        self.answers.set()
        self.refuses = False
        """As in strict mode, while this node is with a minority."""

    def now(self) -> float:
        """Wall-clock seconds that go on as trio's clock does."""
        return trio.current_time() + self._ahead_s

    @property
    def is_strict(self) -> bool:
        return self.refuses

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        pin = self.pins.get(key)
        return pin if pin is not None and pin.is_live(now) else None

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        async def claim() -> None:
            try:
                on_done(await self.claim(proposal))
            except NoQuorumError as error:
                on_done(error)

        trio.lowlevel.spawn_system_task(claim)

    async def claim(self, proposal: Proposal) -> Pin:
        if proposal.backend == FETCH_BACKEND:
            raise NoQuorumError("a single node has no pins to fetch")
        self.claims.append(proposal)
        await self.answers.wait()
        if self.refuses:
            raise NoQuorumError("this node is in a minority of the cluster")
        pin = self.look_up(proposal.key, self.now())
        if pin is None or (proposal.moved_from and proposal.rejects(pin)):
            epoch = proposal.moved_from_epoch + 1 if proposal.moved_from else 0
            pin = self.pin(proposal, epoch)
            self.pins[proposal.key] = pin
        return pin

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        assert epoch is not None or not self.is_strict
        self.planted.append(proposal)
        return self.pins.setdefault(proposal.key, self.pin(proposal, epoch or 0))

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        pass

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        self.touched.append(key)
        self.pins[key] = replace(pin, expires_at=self.now() + ttl_s)

    def pin(self, proposal: Proposal, epoch: int) -> Pin:
        now = self.now()
        return Pin(
            proposal.pool,
            proposal.backend,
            proposal.by,
            epoch,
            Rank.QUORATE,
            int(now * 1_000),
            NodeName("n1"),
            now + proposal.ttl_s,
        )


class Rig:
    """A running data plane; `address` is its first listener's."""

    config: Path
    """The file that it was started from."""

    def __init__(
        self, plane: DataPlane, table: DictTable, nursery: trio.Nursery, may_listen: trio.Event
    ) -> None:
        self.plane = plane
        self.table = table
        self.nursery = nursery
        self.may_listen = may_listen
        self.origins: dict[str, Origin] = {}
        self.clients: list[Wire] = []

    @property
    def address(self) -> Address:
        return next(iter(self.plane.addresses.values()))

    @property
    def tally(self):
        return self.plane.stats.counters.listeners["web"]

    def backend(self, name: str = "s1", pool: str = "app") -> Backend:
        return self.plane.pools[PoolName(pool)].backends[BackendName(name)]

    async def reload(self, *changes: tuple[str, str], more: str = "") -> None:
        """Replace each (old, new) in the configuration, append `more`, and apply the result."""
        text = self.config.read_text()
        for old, new in changes:
            assert old in text
            text = text.replace(old, new)
        self.config.write_text(text + more)
        await self.plane.apply(load(self.config))

    def add_backend(self, name: str) -> str:
        """Open a backend that the test plays, and return the lines that a reload needs for it."""
        self.origins[name] = Origin()
        return f"\n{self.backend_config(name)}\n"

    def backend_config(self, name: str) -> str:
        return _backend(name, self.origins[name].port).rstrip()

    async def client(self, *, receive_bytes: int | None = None) -> Wire:
        """A new client, if need be one whose kernel takes no more than `receive_bytes`."""
        sock = trio.socket.socket()
        if receive_bytes is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        wire = Wire(trio.SocketStream(sock))
        self.clients.append(wire)
        await sock.connect((self.address.host, self.address.port))
        return wire

    def connect_now(self) -> Wire:
        """A new client, without giving the proxy a turn."""
        sock = socket.create_connection((self.address.host, self.address.port))
        wire = Wire(trio.SocketStream(trio.socket.from_stdlib_socket(sock)))
        self.clients.append(wire)
        return wire

    async def exchange(self, request: bytes, *, receive_bytes: int | None = None) -> Wire:
        """A new client that has said `request`."""
        client = await self.client(receive_bytes=receive_bytes)
        await client.say(request)
        return client

    async def asked(
        self, request: bytes = ASKED, *, receive_bytes: int | None = None
    ) -> tuple[Wire, Wire]:
        """A new client that has said `request`, and the backend that has heard it."""
        client = await self.exchange(request, receive_bytes=receive_bytes)
        return client, await self.accept_request()

    async def held_request(self) -> Wire:
        """Return a new client whose claim waits for `table.answers`."""
        self.table.answers, self.table.claims = trio.Event(), []
        client = await self.exchange(ASKED)
        await eventually(lambda: bool(self.table.claims))
        return client

    async def head_forwarded(self, request: bytes) -> tuple[Wire, Wire]:
        """Return a new client that has sent `request`, and the backend that has read its head."""
        return await self.exchange(request), await self.accept_head()

    async def answered(
        self, request: bytes = ASKED, body: bytes = b"", *fields: bytes
    ) -> tuple[Wire, Wire]:
        """Return a new client and its backend, which has answered with `body` and `fields`."""
        client, backend = await self.asked(request)
        await backend.answer(client, body, *fields)
        return client, backend

    async def response_to(self, request: bytes) -> Message:
        """Send `request` from a new client, and return the response."""
        return await (await self.exchange(request)).message()

    async def accept(self, name: str = "s1", *, talks: bool = True) -> Wire:
        """The next connection to a backend that the test plays."""
        return await self.origins[name].accept(talks=talks)

    async def accept_request(self, name: str = "s1") -> Wire:
        """The next connection to a backend, which has heard a request there."""
        backend = await self.accept(name)
        await backend.message()
        return backend

    async def accept_head(self, name: str = "s1") -> Wire:
        """Return the next connection to a backend, which has read a head there, but no body."""
        backend = await self.accept(name)
        await backend.head()
        return backend

    @contextmanager
    def swallowing(self, name: str = "s1") -> Iterator[None]:
        """A backend accepts no further connection, nor refuses one; `open` brings it back."""
        origin = self.origins[name]
        origin.close()
        with ExitStack() as stack:
            stack.enter_context(socket.create_server((origin.host, origin.port), backlog=0))
            for _ in range(3):
                filler = stack.enter_context(socket.socket())
                filler.setblocking(False)
                filler.connect_ex((origin.host, origin.port))
            yield

    def record(self, name: str = "s1") -> Recorder:
        """Let a lenient backend answer from now on."""
        recorder = Recorder(self.origins[name])
        self.nursery.start_soon(recorder.run)
        return recorder

    @property
    def downstreams(self) -> list[ReactorStream]:
        return self.plane.stream_listeners[0].clients.connections

    def is_stalled(self) -> bool:
        """Return whether an exchange of HTTP waits for a slow client or backend, in C or Python."""
        if getattr(self.plane._reactor.fast_path, "stalled", 0):
            return True
        exchanges = [each.exchange for each in self.downstreams if hasattr(each, "exchange")]
        upstreams = [each.upstream for each in exchanges if each.upstream is not None]
        return any(each.backlog for each in (*self.downstreams, *upstreams))

    @property
    def in_use(self) -> dict[str, int]:
        """Everything that a connection may hold."""
        backends = [b for pool in self.plane.pools.values() for b in pool.backends.values()]
        threads = _thread_pools.get(id(self.plane._nursery))
        idle_threads = len(threads._idle) if threads else 0  # Each has a descriptor.
        return {
            "clients": self.tally.connections,
            "tunnels": len(self.plane.tunnels),
            "exchanges": sum(b.connections for b in backends),
            "idle upstreams": sum(len(b.idle) for b in backends),
            "descriptors": len(self.plane._reactor) - len(self._listening) - idle_threads,
        }

    @property
    def _listening(self) -> list[object]:
        registered = self.plane._reactor._handlers
        sockets = self.plane.sockets.values()
        return [sock for sock in sockets if sock.fileno() in registered]

    async def settled(self, **expected: int) -> None:
        """Wait until exactly `expected` is in use; names are those of `in_use`."""
        wanted = dict.fromkeys(self.in_use, 0)
        wanted |= {name.replace("_", " "): count for name, count in expected.items()}
        with suppress(trio.TooSlowError):  # To say what is in use.
            await eventually(lambda: self.in_use == wanted)
        in_use = self.in_use
        assert in_use == wanted

    async def leave(self) -> None:
        """Close what the test opened; afterwards nothing may be left in the proxy."""
        for wire in self.clients:
            wire.stream.socket.close()
        for origin in self.origins.values():
            origin.close()
        await self.settled()


@asynccontextmanager
async def started(
    settings: Settings, table: DictTable, *, may_listen: bool = True, **options: Any
) -> AsyncIterator[Rig]:
    """Run a data plane with its own reactor; `options` are those of `DataPlane`."""
    reactor, gate = patient_reactor(), trio.Event()
    secrets = {"cookie_secrets": (COOKIE_SECRET,), "key_secret": KEY_SECRET}
    plane = DataPlane(settings, table, reactor=reactor, table_now=table.now, **secrets, **options)
    if may_listen:
        gate.set()
    async with running_tasks(reactor.run) as nursery:
        await nursery.start(partial(plane.run, may_listen=gate))
        if may_listen:
            await plane.accepting.wait()
        yield Rig(plane, table, nursery, gate)
    reactor.close()


@asynccontextmanager
async def running(
    directory: Path,
    backends: Mapping[str, int | str],
    *,
    listener: str = "",
    pool: str = "",
    takes_turns: bool = True,
    sticky: str = "",
    health: str = 'interval = "10m"\ntimeout = "1m"',
    protocol: str = "http",
    may_listen: bool = True,
    role: ProcessRole = SINGLE_PROCESS,
    sockets: Mapping[str, socket.socket] = MappingProxyType({}),
    own: Mapping[str, str] = MappingProxyType({}),
) -> AsyncIterator[Rig]:
    """A data plane on a free port in front of `backends` (name → port on loopback or address).

    With `takes_turns`, a pool that names no `balance` gets round robin, so that a test knows which
    backend has to answer a new key.
    """
    if takes_turns and "balance = " not in pool + sticky:
        pool = f'balance = "round-robin"\n{pool}'
    lines = [
        "[node]",
        f'[[listener]]\nname = "web"\nbind = "127.0.0.1:0"\nprotocol = "{protocol}"',
        'pool = "app"\n' * (protocol != "forward") + listener,
        "[pool.app]",
        pool,
        sticky,
        "[pool.app.health]",
        health,
        *(_backend(name, port) + own.get(name, "") for name, port in backends.items()),
    ]
    path = directory / "rig.toml"
    path.write_text("\n".join(lines))
    options = {"may_listen": may_listen, "sockets": sockets, "role": role}
    async with started(load(path), DictTable(), **options) as rig:
        rig.config = path
        with trio.fail_after(TEST_S_MAX):
            yield rig


def _backend(name: str, place: int | str) -> str:
    address = f"127.0.0.1:{place}" if isinstance(place, int) else place
    return f'[[pool.app.backend]]\nname = "{name}"\naddress = "{address}"\n'


@asynccontextmanager
async def scripted(
    directory: Path, *names: str, may_listen: bool = True, **settings: Any
) -> AsyncIterator[Rig]:
    """A data plane before backends that the test plays; nothing may be left when it ends."""
    origins = {name: Origin() for name in names or ("s1",)}
    ports = {name: origin.port for name, origin in origins.items()}
    async with running(directory, ports, may_listen=may_listen, **settings) as rig:
        rig.origins = origins
        try:
            yield rig
            await rig.leave()
        finally:
            for origin in origins.values():
                origin.close()
            for wire in rig.clients:
                wire.stream.socket.close()


def log_lines(directory: Path) -> list[dict[str, Any]]:
    text = (directory / "access.log").read_text(encoding="utf-8")
    return [json.loads(line) for line in text.splitlines()]


def tcp(folder, *names, **settings):
    return scripted(folder, *names, protocol="tcp", **settings)


class LocalOccupancy:
    """Implements `Occupancy` for one backend in one process."""

    def __init__(self) -> None:
        self.own_counter = memoryview(bytearray(4)).cast("i")
        self.others = 0

    def node_total(self) -> int:
        return self.own_counter[0]

    def cluster_total(self) -> int:
        return self.own_counter[0] + self.others

    def activity_at(self, address: str) -> Activity:
        return Activity()


async def reused(rig: Rig) -> tuple[Wire, Wire]:
    """A client after one exchange, and the idle connection to the backend."""
    client, backend = await rig.answered(get(b"/first"), b"first")
    await rig.settled(clients=1, idle_upstreams=1, descriptors=2)
    return client, backend
