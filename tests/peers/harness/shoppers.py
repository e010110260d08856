"""Users who click all the time, each from an address of its own, and notice lost logins."""

import itertools
import random
import re
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from tests.peers.harness.child import PATIENCE_S, wait_until

USERS, IDLE_USERS, THREADS = 300, 30, 3
TURNOVER = 0.05
"""The share of clicks after which a user leaves, and a new one logs in."""

MOVE, BOTH, BACK = "by the move", "with both", "on the way back"


@dataclass
class Browser:
    address: str
    cookies: dict[str, str] = field(default_factory=dict)
    logged_in_at: float = 0.0
    ports_seen: set[int] = field(default_factory=set)

    def get(self, port: int, query: str = "") -> str:
        """Return the page, which is the name of the user who is logged in."""
        head = f"GET /shop.jsp?{query} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n"
        head += f"Cookie: {'; '.join(map('='.join, self.cookies.items()))}\r\n" * bool(self.cookies)
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S, (self.address, 0)) as line:
            line.sendall(f"{head}\r\n".encode())
            response = b"".join(iter(lambda: line.recv(65_536), b"")).decode()
        assert response.startswith("HTTP/1.1 200"), response
        fields, _, page = response.partition("\r\n\r\n")
        self.cookies.update(re.findall(r"(?im)^set-cookie: ([^=]+)=([^;\r]*)", fields))
        self.ports_seen.add(port)
        return page.strip()


class Shoppers:
    """Each click goes to any of `ports`, as if DNS named them all. A failed one fails the test.

    Attributes:
        logged_out: the numbers of the users who have lost a login, for each phase.
        copied_at: when the last finished copy of the sessions began.
        lost_though_copied: the lost logins that are older than that.
    """

    def __init__(self, port: int) -> None:
        self._old, self.ports, self.phase = port, [port], MOVE
        self.logged_out = defaultdict[str, set[int]](set)
        self.copied_at, self.lost_though_copied = 0.0, list[int]()
        self._chance, self._numbers = random.Random(1), itertools.count(256)
        self._users = [self._log_in() for _ in range(USERS + IDLE_USERS)]
        self.clicks = [0] * THREADS
        self._locks = [threading.Lock() for _ in range(THREADS)]
        self._stop, self._threads = threading.Event(), ThreadPoolExecutor(THREADS)

    def __enter__(self) -> Shoppers:
        self._running = [self._threads.submit(self._browse, n) for n in range(THREADS)]
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._threads.shutdown()
        for each in self._running:
            each.result()

    def use(self, ports: list[int], phase: str, *, clicks: int = 1) -> None:
        """Change the DNS name, and wait until each active user has clicked so often."""
        with self.paused():
            self.ports, self.phase = ports, phase
            goals = [done + clicks * USERS // THREADS for done in self.clicks]
        wait_until(
            lambda: (
                all(done >= goal for done, goal in zip(self.clicks, goals, strict=True))
                or any(each.done() for each in self._running)
            ),
            "all users have clicked",
        )

    def wake_idle_users(self) -> None:
        """Let the users click once who otherwise do nothing after their login."""
        for number in range(USERS, USERS + IDLE_USERS):
            self._click(number)

    @contextmanager
    def paused(self) -> Iterator[None]:
        with ExitStack() as stack:
            for lock in self._locks:
                stack.enter_context(lock)
            yield

    @contextmanager
    def copying(self) -> Iterator[None]:
        began_at = time.monotonic()
        yield
        self.copied_at = began_at

    def _browse(self, thread: int) -> None:
        for number in itertools.cycle(range(thread, USERS, THREADS)):
            if self._stop.wait(0.002):
                return
            with self._locks[thread]:
                self._click(number)
                if number % 2 and self._chance.random() < 2 * TURNOVER:  # The others never leave.
                    self._users[number] = self._log_in()
                self.clicks[thread] += 1

    def _click(self, number: int) -> None:
        user, port, copied_at = self._users[number], self._chance.choice(self.ports), self.copied_at
        is_moving = self.phase == BOTH and user.ports_seen == {self._old}
        if user.get(port) != user.address:
            self.logged_out[MOVE if is_moving else self.phase].add(number)
            if user.logged_in_at < copied_at:
                self.lost_though_copied.append(number)
            self._users[number] = self._log_in()

    def _log_in(self) -> Browser:
        high, low = divmod(next(self._numbers), 256)
        user = Browser(f"127.{high}.{low}.1")  # nginx hashes only the first three bytes.
        assert user.get(self._chance.choice(self.ports), f"login={user.address}") == user.address
        user.logged_in_at = time.monotonic()
        return user
