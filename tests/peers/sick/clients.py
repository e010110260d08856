"""The clients of the floating address and of the healthy nodes, and what each of them gets."""

import random
import threading
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from secrets import token_hex
from typing import NamedTuple

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.peers.harness.child import wait_until
from tests.peers.sick.site import FLOATING, LARGE, PASSWORD, REDIS_PORT, WEB_PORT, SickSite
from tests.peers.site.machines import Cable

PAUSE_S, JUDGED_PAUSE_S = 4.0, 1.5
"""The mean time between two attempts of a client. All sites together must not fill the machine."""
KNOWN_SESSIONS = 9
VALUE_BYTES = 2_000
"""A value needs a packet of full size."""


class WrongAnswerError(Exception):
    pass


FAILURES = (OSError, HTTPException, RedisError, WrongAnswerError)


class Attempt(NamedTuple):
    client: str
    """What the client does and where, such as "login at floating"."""
    began_at: float
    took_s: float
    error: str


class Clients:
    """One client of each kind at the floating address, and one at healthy nodes; none retries."""

    def __init__(self, site: SickSite, *, timeout_s: float, roams: bool) -> None:
        """Begin; with `roams`, a session's second request goes to another healthy node."""
        self.attempts: list[Attempt] = []
        self.pause_s = PAUSE_S
        self._site, self._timeout_s, self._roams = site, timeout_s, roams
        self._hosts = [
            FLOATING,
            *(site.address(node.place, Cable.CLIENTS) for node in site.healthy),
        ]
        self._redis = {host: self.connect_redis(host) for host in self._hosts}
        self._value, self._is_over = random.randbytes(VALUE_BYTES), threading.Event()
        with site.switch.entered():
            wait_until(self._prepare, "the healthy cluster serves its first clients")
            self._threads = [
                threading.Thread(target=self._repeat, args=(kind, hosts), daemon=True)
                for kind in (self.login, self.session, self.download, self.read, self.write)
                for hosts in (self._hosts[:1], self._hosts[1:])
            ]
            for thread in self._threads:  # A thread inherits the namespace.
                thread.start()
        site.stack.callback(self.stop)

    def __len__(self) -> int:
        return len(self._threads)

    def stop(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    def login(self, host: str) -> None:
        session = token_hex(8)
        backend = self._get(host, session)
        hosts = self._hosts if host == FLOATING else self._hosts[1:]
        following = hosts[hosts.index(host) - self._roams]
        _expect(self._get(following, session) == backend, "a new session has two backends")

    def session(self, host: str) -> None:
        session, backend = random.choice(self._known)
        _expect(self._get(host, session) == backend, "a known session has moved")

    def download(self, host: str) -> None:
        _expect(self._get(host, "download", "/files/large") == LARGE, "a wrong body")

    def read(self, host: str) -> None:
        _expect(self._redis[host].get("known") == self._value, "a known value is lost")

    def write(self, host: str) -> None:
        key = token_hex(8)
        self._redis[host].set(key, self._value, ex=3600)
        _expect(self._redis[host].get(key) == self._value, "a confirmed write is lost")

    def _prepare(self) -> bool:
        sessions = [f"known-{number}" for number in range(KNOWN_SESSIONS)]
        try:
            self._known = [(session, self._get(FLOATING, session)) for session in sessions]
            self._redis[FLOATING].set("known", self._value)
        except FAILURES:
            return False
        return True

    def connect_redis(self, host: str) -> Redis:
        client = Redis(
            host,
            REDIS_PORT,
            password=PASSWORD,
            socket_timeout=self._timeout_s,
            socket_connect_timeout=self._timeout_s,
            retry=Retry(NoBackoff(), 0),
        )
        return self._site.stack.enter_context(closing(client))

    def _get(self, host: str, session: str, path: str = "/") -> bytes:
        with closing(HTTPConnection(host, WEB_PORT, timeout=self._timeout_s)) as connection:
            connection.request("GET", path, headers={"X-Session": session})
            with connection.getresponse() as response:
                _expect(response.status == 200, f"status {response.status}")
                return response.read()

    def _repeat(self, kind: Callable[[str], None], hosts: list[str]) -> None:
        client = f"{kind.__name__} at {'floating' if FLOATING in hosts else 'healthy'}"
        while not self._is_over.wait(self.pause_s * random.uniform(0.5, 1.5)):
            began_at, error = time.monotonic(), ""
            try:
                kind(random.choice(hosts))
            except FAILURES as failure:
                error = str(failure) or repr(failure)
            self.attempts.append(Attempt(client, began_at, time.monotonic() - began_at, error))


def _expect(is_right: bool, otherwise: str) -> None:
    if not is_right:
        raise WrongAnswerError(otherwise)
