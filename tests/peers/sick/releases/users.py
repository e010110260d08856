"""The users of a site, who count the harm that an event does to them.

Requests begin at a fixed rate, however long they take, so all versions get the same number. They go
to the floating address and to each node's own address. Only slow orders are retried. A failure at a
node's own address counts only if that node passes `/readyz` before and after it.
"""

import asyncio
import math
import socket
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from itertools import count
from typing import Any

from tests.peers.harness.mesh import Node
from tests.peers.sick.releases.java_client import JavaClient
from tests.peers.sick.releases.shop import DATABASE_LISTENER_PORT, ORDER_S, ORDERS_PATH, Shop
from tests.peers.sick.releases.subscribers import Subscribers
from tests.peers.sick.releases.verdicts import Figures
from tests.peers.sick.site import FLOATING, PASSWORD, REDIS_PORT, WEB_PORT, SickSite
from tests.peers.site.machines import Cable
from tests.peers.site.stream import Habit, Stream
from tests.peers.site.stream_clients import StreamTarget
from tests.peers.twins.http1 import Streams, read_head, written_head

TIMEOUT_S = 3.0
LAST_BYTES_S = 8.0
"""In the end, a connection that cannot deliver its last bytes within this time counts as cut."""
KNOWN_SESSIONS = 10
HELD_AT_EACH_NODE = 4
HELD_KINDS = ("WebSocket", "WebSocket", "WebSocket", "download")
OPENING_GAP_S = 0.05
CLOSED_PORT = 9
"""A refusal from this port shows that clients reach a machine, and its node sees no visitor."""
FAILURES = (OSError, EOFError)
WAIT_S_MAX = 10.0
"""A new client of the database gives up after this long."""
POOLED_S = 10.0
"""How long a pool keeps an idle connection to the database."""
RETRIED_STATUSES = ("408", "429", "500", "502", "503", "504")
"""`curl --retry` repeats a request after these, but not after a reset."""
RETRY_PAUSE_S = 1.0
JAVA_ORDERS_PATH = f"{ORDERS_PATH}java-"

Work = Coroutine[Any, Any, object]


class Users:
    """Visitors, slow orders, clients of Redis and a database, subscribers, and open connections.

    Their coroutines run in the thread of the site's crowd.

    Attributes:
        are_asleep: whether only the long-lived connections are in use.
        lost_backends: the backends that sessions may leave.
        harms: the time, the figure and a description of everything that was counted.
        longest_wait: the seconds that a new client of the database has waited, and when it came.
        lag_s: the longest time by which a request began late, because the machine was busy.
    """

    def __init__(self, site: SickSite, shop: Shop) -> None:
        self.are_asleep = False
        self.lost_backends: set[str] = set()
        self.harms: list[tuple[float, str, str]] = []
        self.longest_wait = (0.0, 0.0)
        self.lag_s = 0.0
        self._shop = shop
        self._crowd = site.crowd
        serving = sorted([site.sick, *site.healthy], key=lambda node: node.name)
        self._nodes = {site.address(node.place, Cable.CLIENTS): node for node in serving}
        self._ready = set(self._nodes)
        self._backends: dict[str, str] = {}
        self._split: set[str] = set()
        self._idle_redis: list[Streams] = []
        self._subscribers = Subscribers(self._nodes, self._count)
        self._tasks: list[asyncio.Task[object]] = []
        self._java: JavaClient | None = None
        self._java_orders: dict[str, float] = {}
        """The time of each order that Java has sent, by its path."""
        self._is_over = False

    async def begin(
        self, *, held: int, pause_s: float, has_orders: bool, has_database: bool
    ) -> None:
        """Open `held` connections at the floating address, and send visitors every `pause_s`."""
        if has_orders:
            self._java = await JavaClient.start(timeout_s=ORDER_S + TIMEOUT_S)
        for number in range(KNOWN_SESSIONS):
            await self._come_back(number)
        self._subscribers.begin()
        hosts = [FLOATING] * held + sorted([*self._nodes] * HELD_AT_EACH_NODE)
        for number, host in enumerate(hosts):
            self.spawn(self._hold(host, number))
            await asyncio.sleep(OPENING_GAP_S)
        for action in (self._log_in, self._come_back, self._write):
            self.spawn(self.repeat(action, pause_s))
        self.spawn(self.repeat(self._subscribers.publish, pause_s / 4))
        if has_database:
            self.spawn(self.repeat(self._query, pause_s / 2))
            self.spawn(self.repeat(self._fill_pool, pause_s / 2))
        if has_orders:
            self.spawn(self.repeat(self._order, pause_s))
            self.spawn(self.repeat(self._order_with_java, pause_s))
        self.spawn(self.repeat(self._check_readiness, 1, at_night=True))

    async def finish(self) -> Figures:
        self._is_over = True
        self._shop.is_closing.set()
        await self._crowd.finish()
        await asyncio.gather(*self._tasks)
        await self._subscribers.finish()
        if self._java is not None:
            await self._java.finish()
            self._count_repeated_java_orders()
        for _, writer in self._idle_redis:
            writer.close()
        counts = Counter(figure for _, figure, _ in self.harms)
        return Figures(**counts, waited=round(self.longest_wait[0], 1))

    def spawn(self, work: Work) -> None:
        """Begin work that `finish` waits for."""
        self._tasks.append(asyncio.create_task(work))

    async def repeat(
        self, action: Callable[[int], Work], pause_s: float, *, at_night: bool = False
    ) -> None:
        began_at = time.monotonic()
        for number in count():
            due_at = began_at + number * pause_s
            await asyncio.sleep(due_at - time.monotonic())
            self.lag_s = max(self.lag_s, time.monotonic() - due_at)
            if self._is_over:
                return
            if at_night or not self.are_asleep:
                self.spawn(action(number))

    async def get(
        self,
        host: str,
        session: str,
        *,
        port: int = WEB_PORT,
        timeout_s: float = TIMEOUT_S,
        is_user: bool = True,
    ) -> str | None:
        """Return the name of the backend that answers; None if the request fails."""
        was_ready = host in self._ready
        try:
            async with asyncio.timeout(timeout_s):
                return await _request(await asyncio.open_connection(host, port), "/", session)
        except FAILURES as error:
            must_serve = host == FLOATING or (was_ready and host in self._ready)
            if must_serve and is_user:
                self._count("failed", f"{session} at {host}:{port}: {error!r}")
            return None

    async def visit(self, host: str, session: str) -> None:
        if not (backend := await self.get(host, session)):
            return
        before = self._backends.get(session, backend)
        self._backends[session] = backend
        if before not in (backend, *self.lost_backends) and session not in self._split:
            self._split.add(session)
            self._count("split", f"{session} had {before}, and has {backend} at {host}")

    async def expect_end(self, connection: Streams, side: str) -> None:
        """Count a failure unless one side of a lost connection learns of the loss."""
        reader, writer = connection
        with closing(writer), suppress(ConnectionError):
            try:
                await asyncio.wait_for(reader.read(), LAST_BYTES_S)
            except TimeoutError:
                self._count("failed", f"a lost connection stays open at its {side}")

    def _count(self, figure: str, description: str) -> None:
        self.harms.append((time.time(), figure, description))

    async def _log_in(self, number: int) -> None:
        """Take a new session to all addresses, as DNS round robin may."""
        hosts = [FLOATING, *self._nodes]
        for step in range(len(hosts)):
            await self.visit(hosts[(number + step) % len(hosts)], f"new-{number}")
            await asyncio.sleep(0.2)

    async def _come_back(self, number: int) -> None:
        await self.visit(FLOATING, f"known-{number % KNOWN_SESSIONS}")

    async def _write(self, number: int) -> None:
        """Store a value over a pooled connection, as an application does."""
        connection = None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if self._idle_redis:
                    connection = self._idle_redis.pop()
                else:
                    connection = await asyncio.open_connection(FLOATING, REDIS_PORT)
                    await _command(connection, f"AUTH {PASSWORD}")
                await _command(connection, f"SET cart-{number} full")
            self._idle_redis.append(connection)
        except FAILURES as error:
            self._count("failed", f"Redis: {error!r}")
            if connection:
                connection[1].close()

    async def _order(self, number: int) -> None:
        """Send a slow POST, and repeat it once if its status invites that."""
        path = f"{ORDERS_PATH}{number}"
        try:
            status = await _post(path)
        except FAILURES as error:
            status = repr(error)
        if status != "200":
            self._count("failed", f"{path}: {status}")
        if status in RETRIED_STATUSES:
            await asyncio.sleep(RETRY_PAUSE_S)
            with suppress(*FAILURES):
                await _post(path)
            if self._shop.carried_out[path] > 1:
                self._count("twice", f"{path} was repeated after a {status}")

    async def _order_with_java(self, number: int) -> None:
        """Send a slow POST with Java. Its failures do not count, as Java hides some by retrying."""
        assert self._java is not None
        path = f"{JAVA_ORDERS_PATH}{number}"
        self._java_orders[path] = time.time()
        self._java.post(f"http://{FLOATING}:{WEB_PORT}{path}")

    def _count_repeated_java_orders(self) -> None:
        counts = {path: self._shop.carried_out[path] for path in self._java_orders}
        assert any(counts.values()), "no order of Java has reached the backend"
        for path, sent_at in self._java_orders.items():
            if counts[path] > 1:
                self.harms.append((sent_at, "twice", f"{path} was repeated by Java"))

    async def _query(self, _: int) -> None:
        """Connect to the database for one query, as a script does, and measure the wait."""
        came_at, began_at = time.time(), time.monotonic()
        try:
            (await _connect_to_database()).close()
        except FAILURES as error:
            self._count("failed", f"database: {error!r}")
        self.longest_wait = max(self.longest_wait, (time.monotonic() - began_at, came_at))

    async def _fill_pool(self, _: int) -> None:
        """Log in to the database, and leave the connection idle. Its loss harms nobody."""
        with suppress(*FAILURES), closing(await _connect_to_database()):
            await asyncio.wait_for(self._shop.is_closing.wait(), POOLED_S)

    async def _hold(self, host: str, number: int) -> None:
        """Keep a connection open, and open another after each cut. A pause is not a cut."""
        kind = HELD_KINDS[number % len(HELD_KINDS)]
        target = StreamTarget({"http": (host, WEB_PORT)})
        failed_tries = 0
        while not self._is_over:
            stream = Stream(kind, host, Habit.CHATTY, has_tls=False, lasts_s=math.inf, seed=number)
            task = asyncio.create_task(self._crowd.carry(stream, target, silent_s_max=math.inf))
            while not (stream.errors or self._is_over):  # noqa: ASYNC110 - errors have no event
                await asyncio.sleep(1)
            if not stream.down.received_bytes:
                failed_tries += 1
                continue
            failed_tries = 0
            if not stream.errors:
                stream.must_end.set()
                await asyncio.wait([task], timeout=LAST_BYTES_S)
            if stream.errors or not task.done():
                self._count("cut", f"{stream} at {host}: {stream.errors or 'silent'}")
        if host == FLOATING and failed_tries > 1:  # The last try may have had no time.
            self._count("failed", f"a {kind} could not be opened again at {host}")

    async def _check_readiness(self, _: int) -> None:
        if not any(await asyncio.gather(*map(self._is_ready, self._nodes))):
            self._count("unready", "clients reach no ready node")

    async def _is_ready(self, host: str) -> bool:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                with suppress(ConnectionRefusedError):
                    await asyncio.open_connection(host, CLOSED_PORT)
                await _request(await _connect_to_admin(self._nodes[host]), "/readyz", "")
        except FAILURES:
            self._ready.discard(host)
            return False
        self._ready.add(host)
        return True


async def _connect_to_admin(node: Node) -> Streams:
    with node.place.entered():
        sock = socket.socket()
    with sock:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", node.admin_port))
        return await asyncio.open_connection(sock=sock.dup())


async def _request(connection: Streams, path: str, session: str) -> str:
    reader, writer = connection
    with closing(writer):
        fields = [("host", "localhost"), ("x-session", session)]
        writer.write(written_head(f"GET {path} HTTP/1.1", fields))
        head = await read_head(reader)
        if head.start != "200":
            raise ConnectionError(f"status {head.start}")
        await reader.readexactly(int(head.get("content-length") or 0))
        return head.get("x-backend")


async def _post(path: str) -> str:
    """Return the status of an order, which is sent on a new connection."""
    async with asyncio.timeout(ORDER_S + TIMEOUT_S):
        reader, writer = await asyncio.open_connection(FLOATING, WEB_PORT)
        with closing(writer):
            fields = [("host", "localhost"), ("content-length", "0")]
            writer.write(written_head(f"POST {path} HTTP/1.1", fields))
            return (await read_head(reader)).start


async def _connect_to_database() -> asyncio.StreamWriter:
    """Return a new connection, once the database has answered on it."""
    async with asyncio.timeout(WAIT_S_MAX):
        reader, writer = await asyncio.open_connection(FLOATING, DATABASE_LISTENER_PORT)
        try:
            writer.write(b"log in\n")
            await reader.readuntil(b"\n")
        except BaseException:
            writer.close()
            raise
        return writer


async def _command(connection: Streams, line: str) -> None:
    reader, writer = connection
    writer.write(f"{line}\r\n".encode())
    if (reply := await reader.readline()) != b"+OK\r\n":
        raise ConnectionError(reply)
