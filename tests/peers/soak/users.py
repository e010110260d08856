"""Users of each protocol. They go from node to node, repeat nothing, and report each incident."""

import re
import traceback
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import count
from random import Random
from threading import Event, Lock, Thread
from typing import Any

from redis import BusyLoadingError, Redis, RedisError, ResponseError
from redis import ConnectionError as RedisConnectionError

from tests.peers.harness.child import LOOK_S_MAX, PATIENCE_S
from tests.peers.harness.mesh import Node
from tests.peers.harness.writers import redis_client
from tests.peers.protocols.cell import new_address
from tests.peers.protocols.clients import Client, Forward, Passthrough, Tcp, Udp, WebSocket
from tests.peers.site.stream_clients import PASSWORD
from tests.peers.soak.browser import Browser, KeepAliveError
from tests.peers.soak.judge import Harm, Incident, Judge
from tests.peers.soak.site import TTL_S, SoakSite

BROWSERS = {"HTTP": "", "HTTPS": "HTTP/1.1", "HTTP/2": "HTTP/2"}
TUNNELS = {
    "WebSocket": WebSocket,
    "TCP": Tcp,
    "TLS": Passthrough,  # The same client, but the node ends its TLS.
    "passthrough": Passthrough,
    "forward": Forward,
}
PROTOCOLS = (*BROWSERS, *TUNNELS, "UDP", "Redis")

VISITORS = 2
"""How many short-lived users each protocol has at a time, next to a resident who never leaves."""

PAUSE_S = (0.1, 4.0)
VISITOR_CONNECTIONS = (1, 1, 2, 4)
VISITOR_QUESTIONS = (1, 1, 2, 4)
RESIDENT_QUESTIONS = (1, 3, 10, 45)
"""The questions on one connection; the longest lasts for more than `TTL_S`."""

RESIDENT_KEYS = 100

PROVISIONAL_S = 1.0
"""A node that has waited this long for the others may answer with a provisional pin."""

VOTERS_SILENT_S = 5.0
"""A node that has waited this long for the voters may refuse a Redis command."""

IN_DOUBT_S = 30.0
"""How long a failed write may still overtake later ones, with a margin for a busy machine."""

LOGIN_S, SLOW_LOGIN = 10.0, "a Redis client could not log in for ten seconds"

IDLE = "a user was held up for half of the ttl"

_numbers = count(1)


class User(ABC):
    """One session. It has one connection at a time, so its answers have an order."""

    def __init__(self, crowd: Crowd, protocol: str, chance: Random, *, stays: bool) -> None:
        self.crowd, self.protocol, self.chance, self.stays = crowd, protocol, chance, stays
        self.site, self.now = crowd.site, crowd.judge.now
        self.node, self.address = crowd.site.steady, crowd.site.local(new_address())
        self.name = f"user-{next(_numbers)}"
        self.backend = ""

    def live(self) -> None:
        for _ in count() if self.stays else range(self.chance.choice(VISITOR_CONNECTIONS)):
            if self.crowd.is_over.is_set():
                return
            questions = self.chance.choice(RESIDENT_QUESTIONS if self.stays else VISITOR_QUESTIONS)
            nodes = [node for node in self.site.nodes if node is not self.site.absent]
            self.visit(self.chance.choice(nodes), questions)

    def visit(self, node: Node, questions: int) -> None:
        self.node = node
        connected_at = self.asked_at = self.now()
        try:
            with closing(self.connect()) as client:
                for _ in range(questions):
                    self.ask(client)
                    self.crowd.count_answer(self.protocol)
                    if self.pause():
                        break
                    self.asked_at = self.now()
        except (ResponseError, BusyLoadingError) as error:
            has_waited = self.now() - self.asked_at >= VOTERS_SILENT_S
            cause = "the voters were silent for five seconds" * has_waited
            self.report(Harm.REFUSED, self.asked_at, f"was refused: {error!r}", cause=cause)
            self.pause()
        except (OSError, EOFError, RedisError) as error:
            text = f"failed after {self.now() - self.asked_at:.1f} s: {error!r}"
            harm = Harm.CLOSED_WHILE_IDLE if isinstance(error, KeepAliveError) else Harm.FAILED
            is_late = self.asked_at == connected_at and self.now() - connected_at >= LOGIN_S
            cause = SLOW_LOGIN * (is_late and isinstance(error, RedisConnectionError))
            self.report(harm, connected_at, text, backends=[self.backend], cause=cause)
            self.pause()

    def pause(self) -> bool:
        """Return whether the run is over."""
        return self.crowd.is_over.wait(self.chance.uniform(*PAUSE_S))

    def report(self, harm: Harm, since: float, text: str, **more: Any) -> None:
        text = f"{self.protocol} {self.name} ({self.address}) {text}"
        incident = Incident(harm, since, self.now(), self.node.name, text, self.protocol, **more)
        self.crowd.judge.undecided.append(incident)

    @abstractmethod
    def connect(self) -> Any:
        """Return a client of the user's present node."""

    @abstractmethod
    def ask(self, client: Any) -> None:
        """Ask once, and report an answer that is not the expected one."""


class StickyUser(User):
    """A user who expects the same backend each time."""

    def live(self) -> None:
        self._fields = self.chance.choice([{}, {"x-session": self.name}])
        self._used_at = self._pinned_at = self.now()
        self._may_be_provisional = False
        super().live()

    def connect(self) -> Browser | Client:
        if (alpn := BROWSERS.get(self.protocol)) is not None:
            door = self.site.door(self.node, "https" if alpn else "http")
            return Browser(self.address, door, self._fields, alpn=alpn)
        door = self.site.door(self.node, self.protocol.lower())
        return TUNNELS.get(self.protocol, Udp)(self.address, door, self.site.destination)

    def visit(self, node: Node, questions: int) -> None:
        self._is_new_connection = True
        super().visit(node, questions)

    def ask(self, client: Browser | Client) -> None:
        backend = self._ask_by_datagram(client) if isinstance(client, Udp) else client.ask()
        if not re.fullmatch(r"s\d+", backend):
            raise ConnectionError(f"expected the name of a backend, got {backend!r}")
        if backend != self.backend:
            if self.backend:
                self._report_move(backend)
            self._may_be_provisional = self.now() - self.asked_at >= PROVISIONAL_S
        if self._is_new_connection or self.protocol in BROWSERS:
            self._pinned_at = self.asked_at  # A tunnel does not notice if its pin changes later.
        self.backend, self._used_at, self._is_new_connection = backend, self.asked_at, False

    def _ask_by_datagram(self, client: Udp) -> str:
        """Stop waiting if the node is killed, which nothing else would tell this client."""
        client.sock.settimeout(LOOK_S_MAX)
        client.send()
        while True:
            try:
                return client.receive()
            except TimeoutError:
                if self.node is self.site.absent or self.now() - self.asked_at > PATIENCE_S:
                    raise

    def _report_move(self, backend: str) -> None:
        cause = "a pin took a second, so it may be provisional" * self._may_be_provisional
        cause = IDLE if self.now() - self._used_at > TTL_S / 2 else cause
        text, backends = f"moved from {self.backend} to {backend}", [self.backend, backend]
        self.report(Harm.MOVED, self._pinned_at, text, backends=backends, cause=cause)


class ValueUser(User):
    """A user who reads a key and then changes it. The resident's keys never expire."""

    def live(self) -> None:
        self._confirmed: dict[str, tuple[str | None, float]] = {}
        self._unconfirmed: dict[str, list[str | None]] = defaultdict(list)
        self._failed_at = self.now()
        super().live()
        for node in self.site.nodes if self.stays else ():
            self.node = node
            self._check_all()

    def connect(self) -> Redis:
        options = {"ssl": self.node is self.site.steady, "ssl_cert_reqs": "none"}
        options |= {"password": PASSWORD, "socket_connect_timeout": PATIENCE_S}
        door = self.site.door(self.node, "redis")
        return redis_client(*door, answer_s_max=PATIENCE_S, **options)

    def ask(self, client: Redis) -> None:
        key = f"{self.name}:{self.chance.randrange(RESIDENT_KEYS) * self.stays}"
        self._check(client, key)
        value = None if self.chance.random() < 0.2 else f"written at {self.now():.3f}"
        self._unconfirmed[key].append(value)
        if value is None:
            client.delete(key)
        else:
            client.set(key, value, ex=None if self.stays else TTL_S)
        self._confirmed[key] = self._unconfirmed[key].pop(), self.asked_at
        if self.asked_at > self._failed_at + IN_DOUBT_S:
            self._unconfirmed[key].clear()

    def report(self, harm: Harm, since: float, text: str, **more: Any) -> None:
        self._failed_at = self.now()
        super().report(harm, since, text, **more)

    def _check(self, client: Redis, key: str) -> None:
        expected, since = self._confirmed.get(key, (None, self.asked_at))
        if (found := client.get(key)) not in (expected, *self._unconfirmed[key]):
            may_expire = found is None and not self.stays and self.now() - since > TTL_S / 2
            text = f"expected {expected!r} in {key}, found {found!r}"
            self.report(Harm.WRONG_VALUE, since, text, cause=IDLE * may_expire)

    def _check_all(self) -> None:
        with self.connect() as client:
            for key in self._confirmed:
                self._check(client, key)


class Crowd:
    """All users, each in a thread."""

    def __init__(self, site: SoakSite, judge: Judge, seed: int) -> None:
        self.site, self.judge, self._seed = site, judge, seed
        self.is_over = Event()
        self.users = Counter(dict.fromkeys(PROTOCOLS, 0))
        self.answers = self.users.copy()
        self._lock = Lock()

    def count_answer(self, protocol: str) -> None:
        with self._lock:
            self.answers[protocol] += 1

    @contextmanager
    def at_work(self) -> Iterator[None]:
        seats = [(protocol, seat) for protocol in PROTOCOLS for seat in range(1 + VISITORS)]
        threads = [Thread(target=self._fill, args=seat, daemon=True) for seat in seats]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self.is_over.set()
        for thread in threads:
            thread.join()
        for protocol in PROTOCOLS:
            if not self.answers[protocol]:
                self.judge.defect("all nodes", f"no user of {protocol} got an answer")

    def _fill(self, protocol: str, seat: int) -> None:
        chance = Random(f"{self._seed} {protocol} {seat}")
        kind = ValueUser if protocol == "Redis" else StickyUser
        while not self.is_over.is_set():
            with self._lock:
                self.users[protocol] += 1
            user = kind(self, protocol, chance, stays=seat == 0)
            try:
                user.live()
            except Exception:
                user.report(Harm.DEFECT, user.now(), f"gave up: {traceback.format_exc()}")
                user.pause()
