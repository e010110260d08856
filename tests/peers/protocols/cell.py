"""One cell of the table: its listener and backends, and what clients and operators do with them."""

import json
import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from threading import Lock, Semaphore
from typing import Any

from meshlb.outcomes import REDIS_PORT
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import Door
from tests.peers.harness.mesh import Mesh, Node
from tests.peers.harness.ports import free_port
from tests.peers.protocols.clients import SERVER_NAME, Client, Forward, Passthrough, Redis, Udp
from tests.peers.protocols.origin import DatagramOrigin, Origin

SILENCE_S = 1.0
"""How long a UDP client waits for an answer that is not expected; a metric says why none came."""

TRIES_MAX = 10
"""How often a command is given if the machine is too busy to answer it in time."""

READING_PAUSE_S = 0.5

Story = Iterator[Callable[[Mesh], None] | None]
"""A check; `checks` explains its steps."""

_numbers = count()

_operators = Semaphore(3)
"""More commands at once would leave a small machine no time for the nodes."""


class Readings:
    """Shares the answers of admin APIs between all cells, whose polling would overload a node."""

    def __init__(self) -> None:
        self._locks: dict[tuple[Node, str], Lock] = {}
        self._latest: dict[tuple[Node, str], tuple[float, Any]] = {}

    def read(self, node: Node, path: str) -> Any:
        """Return an answer that was asked for after this call began."""
        called_at = time.monotonic()
        with self._locks.setdefault((node, path), Lock()):
            asked_at, answer = self._latest.get((node, path), (0.0, None))
            if asked_at < called_at:
                asked_at = time.monotonic()
                answer = _ask_patiently(node, path)
                self._latest[node, path] = asked_at, answer
                time.sleep(READING_PAUSE_S)
            return answer


def _ask_patiently(node: Node, path: str) -> Any:
    for _ in range(TRIES_MAX - 1 if path == "/metrics" else 1):
        with suppress(ConnectionResetError):  # A scrape without a token is cut after ten seconds.
            return node.ask(path)[1]
    return node.ask(path)[1]


_readings = Readings()


class Cell:
    """A listener with a sticky pool of the backends s1 and s2; or the Redis port, which is shared.

    Attributes:
        options: further options of the listener, or of `[redis]`.
        guards: the same, but for HTTP they belong to the route.
        target: the `pool` or `split` of the clients; empty: a forward proxy has no parent.
        pools: the options of each pool.
    """

    mesh: Mesh

    def __init__(self, name: str, kind: type[Client], folder: Path, tls: ssl.SSLContext) -> None:
        self.name, self.kind, self.folder, self.port = name, kind, folder, free_port()
        self.listener = REDIS_PORT if kind is Redis else self.name
        self.clients = ExitStack()
        origin = DatagramOrigin if kind is Udp else Origin
        self.origins = {name: origin(name, tls) for name in ("s1", "s2")}
        self.destination = f"localhost:{self.origins['s1'].port}"
        self.options: dict[str, Any] = {}
        self.guards: dict[str, Any] = {}
        self.target: dict[str, Any] = {"pool": self.name}
        self.pool: dict[str, Any] = {
            "balance": "round-robin",
            "sticky": [{"by": "source-ip"}],
            "connect_timeout": "1m",
            "health": {"interval": "1m", "timeout": "1m", "rise": 1, "fall": 100},
            "backend": [
                {"name": name, "address": f"127.0.0.1:{each.port}"}
                for name, each in self.origins.items()
            ],
        }
        if kind is Udp:
            self.pool["health"] |= {"protocol": "udp", "step": [{"send": "?", "expect": "s"}]}
        self.pools = {self.name: self.pool}

    def tables(self, node: Node) -> str:
        """Return the listener and its pools as TOML."""
        bind = f"{node.redis_host}:{self.port}"
        listener = {"name": self.name, "bind": bind, "protocol": self.kind.protocol}
        listener["timeouts"] = {"idle": "1h"}
        if self.kind.protocol == "http":
            listener["routes"] = [self.target | self.guards]
        elif self.kind is Passthrough:
            listener |= self.guards | {"sni": [{"names": [SERVER_NAME], **self.target}]}
            listener["pool"] = unused = f"other-names-{self.port}"
            self.pools[unused] = self.pool | {"backend": self.pool["backend"][:1]}
        elif self.kind is Forward:
            listener |= self.guards | {"allow": [self.destination, "127.0.0.1:*"]}
            listener |= {"parents": [self.target]} if self.target else {}
        else:
            listener |= self.guards | self.target
        pools = (f"[pool.{name}]\n{lines(pool)}" for name, pool in self.pools.items())
        return f"[[listener]]\n{lines(listener | self.options)}{''.join(pools)}"

    def go_direct(self) -> None:
        """Let a forward proxy connect to s1 as the destination, and not use the pool as parents."""
        if self.kind is Forward:
            self.target, self.pools = {}, {}

    def close(self) -> None:
        self.clients.close()
        for origin in self.origins.values():
            origin.stop()

    # Clients

    @property
    def node(self) -> Node:
        """The node that clients and operators use unless they name another."""
        return self.mesh.nodes[0]

    def door(self, node: Node) -> Door:
        return node.redis_host, self.mesh.plan.redis_port if self.kind is Redis else self.port

    def connect(self, address: str = "", node: Node | None = None) -> Client:
        """Return a client at `address`, by default with a new session."""
        client = self.kind(address or new_address(), self.door(node or self.node), self.destination)
        return self.clients.enter_context(client)

    def visit(self, address: str = "", node: Node | None = None) -> str:
        """Return the backend that a new connection gets."""
        with self.connect(address, node) as client:
            return client.ask()

    def new_sessions(self, number: int = 4) -> list[str]:
        return [self.visit() for _ in range(number)]

    def is_refused(self, address: str = "") -> bool:
        try:
            with self.connect(address) as client:
                return self.is_cut(client)
        except OSError:
            return True

    def is_cut(self, client: Client) -> bool:
        """Return whether a connected client gets no answer from a backend."""
        try:
            if self.kind is Udp:
                client.sock.settimeout(SILENCE_S)
            client.ask()
        except OSError:
            return True
        return False

    # Operators

    def run(self, *words: str) -> str:
        """Return the output of a command, which has to succeed."""
        with _operators:
            for _ in range(TRIES_MAX):
                done = meshlb(self.node, *words)
                if not re.search("no answer within|closed connection without", done.stderr):
                    break
        assert done.returncode == 0, f"meshlb {' '.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    def order(self, path: str, method: str = "PUT", **body: object) -> None:
        """Make a change through the admin API, and repeat it until all processes have it."""

        def is_confirmed() -> bool:
            with _operators:
                status, answer = self.node.ask(path, method=method, body=body)
            assert status == 200, answer
            return not answer["unconfirmed"]

        wait_until(is_confirmed, f"all nodes confirm {path}")

    def set_state(self, backend: str, state: str) -> None:
        self.order(f"/v1/pools/{self.name}/backends/{backend}/state", state=state)

    def outcomes(self, **labels: str) -> float:
        return self.metric("meshlb_outcomes_total", **labels)

    def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the listener's samples that have these labels."""
        pairs = [f'{key}="{value}"' for key, value in {"listener": self.listener, **labels}.items()]
        samples = _readings.read(self.node, "/metrics").splitlines()
        own = (it for it in samples if it.startswith(name) and all(pair in it for pair in pairs))
        return sum(float(each.rpartition(" ")[2]) for each in own)

    def outages(self) -> list[str]:
        """Return the findings about failing clients of the listener or its pool."""
        findings = _readings.read(self.node, "/v1/findings")["findings"]
        own = (each for each in findings if self.listener in each["about"].values())
        return [each["text"] for each in own if each["kind"] == "errors"]


def new_address() -> str:
    """Return an address of the loopback interface that no client has had."""
    high, low = divmod(next(_numbers), 250)
    return f"127.1.{high % 250}.{low + 1}"


def lines(options: Mapping[str, object]) -> str:
    """Return the lines of a TOML table."""
    return "".join(f"{name} = {_inline(value)}\n" for name, value in options.items())


def _inline(value: object) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(lines(value).splitlines())} }}"
    return f"[{', '.join(map(_inline, value))}]" if isinstance(value, list) else json.dumps(value)
