"""Users with a cookie, with a header, or with a value at the Redis port, and what they notice.

Like a browser with several addresses from DNS, a user tries the next machine if one fails.
"""

import http.client
import itertools
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.peers.harness.network import Host

KINDS = ("cookie", "header", "value")

FIRST_USERS = 16
"""For each kind. With two backends, a lost session finds its own again half of the time."""

OLD_COOKIE_S = 600.0
"""Every second user ignores new cookies for this long, like one who is away for several jobs."""

PAUSE_S = 0.2
NEWCOMER_EVERY = 25
CONNECT_S, ANSWER_S = 2.0, 30.0

NOTICE_DEAD_MACHINES = {
    socket.TCP_KEEPIDLE: 1,
    socket.TCP_KEEPINTVL: 1,
    socket.TCP_USER_TIMEOUT: 2000,
}
AVOID_S = 10.0
"""Users try a machine last for this long after it has kept one waiting in vain."""


class Credentials(NamedTuple):
    """The operator gives these to the applications."""

    password: str
    ca: str

    def client(self, address: str) -> Redis:
        return Redis(
            address,
            password=self.password,
            ssl=True,
            ssl_ca_data=self.ca,
            ssl_check_hostname=True,
            socket_connect_timeout=CONNECT_S,
            socket_timeout=ANSWER_S,
            socket_keepalive=True,
            socket_keepalive_options=NOTICE_DEAD_MACHINES,
            retry=Retry(NoBackoff(), 0),
        )


@dataclass
class User:
    kind: str
    key: str
    backend: str = ""
    cookie: str = ""
    keeps_cookie_until: float = 0.0
    confirmed: int = 0
    """The last number that the Redis port has confirmed."""


class Traffic:
    """`counts` has the visits that were `served`, `retried` at another machine, or `unserved`."""

    def __init__(self, host: Host, addresses: Callable[[], list[str]]) -> None:
        self._host, self._addresses = host, addresses
        self.credentials = Credentials("", "")
        self.counts: Counter[str] = Counter()
        self.lost: list[str] = []
        self.last_error = ""
        self.users: list[User] = []
        self.pause = threading.RLock()
        """No user comes while another thread holds this."""
        self.is_closed = False
        self._avoided_until: dict[str, float] = {}
        self._clients: dict[str, Redis] = {}
        for _ in range(FIRST_USERS * len(KINDS)):
            self._add_user()

    def _add_user(self) -> User:
        number = len(self.users)
        self.users.append(User(KINDS[number % len(KINDS)], f"user-{number}"))
        return self.users[-1]

    @contextmanager
    def flowing(self) -> Iterator[None]:
        is_over = threading.Event()
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(self._flow, is_over)
            try:
                yield
            finally:
                is_over.set()
                running.result()
                self._disconnect()

    def _flow(self, is_over: threading.Event) -> None:
        for turn in itertools.count():
            if is_over.wait(PAUSE_S):
                return
            if self.is_closed:
                continue
            with self.pause, self._host.entered():
                # Every second user stays away during a job, so that no visit repairs its session.
                user = random.choice(self.users[::2]) if turn % NEWCOMER_EVERY else self._add_user()
                addresses = self._addresses()
                random.shuffle(addresses)
                addresses.sort(key=lambda each: self._avoided_until.get(each, 0) > time.monotonic())
                # An application's library reconnects once if it finds its connection closed.
                tries = (self._visit(user, each) for each in addresses * 2)
                first = next(tries, False)
                self.counts["served" if first else "retried" if any(tries) else "unserved"] += 1

    def visit_all(self) -> bool:
        """Send each user to a machine over a new connection; return whether all were served."""
        with self.pause, self._host.entered():
            self._disconnect()
            addresses = self._addresses()
            users = random.sample(self.users, len(self.users))
            return all(map(self._visit, users, itertools.cycle(addresses)))

    def _disconnect(self) -> None:
        while self._clients:
            self._clients.popitem()[1].close()

    def _visit(self, user: User, address: str) -> bool:
        begin = time.monotonic()
        try:
            (self._count_up if user.kind == "value" else self._request)(user, address)
        except (OSError, RedisError, http.client.HTTPException) as error:
            self.last_error = f"{user.kind} at {address}: {error!r}"
            if time.monotonic() - begin > CONNECT_S / 2:
                self._avoided_until[address] = time.monotonic() + AVOID_S
            if user.kind == "value" and address in self._clients:
                self._clients.pop(address).close()
            return False
        return True

    def _request(self, user: User, address: str) -> None:
        fields = {"X-Session": user.key} if user.kind == "header" else {"Cookie": user.cookie}
        with closing(http.client.HTTPConnection(address, timeout=CONNECT_S)) as connection:
            connection.request("GET", "/", headers=fields)
            connection.sock.settimeout(ANSWER_S)
            with connection.getresponse() as response:
                backend = response.read().decode().strip()
        if response.status != 200:
            raise http.client.HTTPException(response.status)
        if user.backend not in ("", backend):
            self.lost.append(f"{user.kind} of {user.key}: moved to {backend} at {address}")
        user.backend = backend
        if time.monotonic() >= user.keeps_cookie_until:
            user.cookie = response.getheader("Set-Cookie", user.cookie).partition(";")[0]
            if user in self.users[1::2]:
                user.keeps_cookie_until = time.monotonic() + OLD_COOKIE_S

    def _count_up(self, user: User, address: str) -> None:
        if address not in self._clients:
            self._clients[address] = self.credentials.client(address)
        found = int(self._clients[address].get(user.key) or 0)
        if found < user.confirmed:
            self.lost.append(f"value of {user.key}: {found} after {user.confirmed} at {address}")
        self._clients[address].set(user.key, found + 1, ex=86_400)
        user.confirmed = found + 1
