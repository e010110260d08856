"""Starts the servers of one row, and measures what an action costs each of them."""

import http.client
import multiprocessing
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Self

from tests.bench.proxies import haproxy_with
from tests.bench.usage import family, running_s
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON, Child
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port

MESHLB = "meshlb"

PATIENCE_S = 300

BYSTANDER_PAUSE_S = 0.02

_GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"

_BYSTANDER = """
[[listener]]
name = "bystander"
bind = "{host}:{port}"
routes = [{{ answer = {{ text = "ok" }} }}]
"""

HAPROXY_DEFAULTS = """
global
    nbthread 1
    tune.bufsize 65536
    tune.http.maxhdr 200
defaults
    mode http
    timeout connect 5s
    timeout client 5m
    timeout server 5m
"""


@dataclass(frozen=True, slots=True)
class Row:
    """A feature through one interface. `run` gets a `Lab` and a size, and measures each server."""

    usual_size: int
    run: Callable[[Lab, int], None]


class Rows(dict[str, Row]):
    """The rows of one interface, by their names."""

    def add[F: Callable[[Lab, int], None]](self, name: str, usual_size: int) -> Callable[[F], F]:
        """Return a decorator that adds a function as a row; `name` says what the size counts."""

        def register(run: F) -> F:
            self[name] = Row(usual_size, run)
            return run

        return register


@dataclass(slots=True)
class Cost:
    """What an action has cost, with all nodes, workers and commands that took part."""

    cpu_s: float = 0.0
    memory_bytes: int = 0
    """The largest rise of one process's peak memory; for a command, its peak."""
    stall_s: float = 0.0
    """The most CPU time that the first node used while another client waited for a fixed answer."""


@dataclass(frozen=True, slots=True)
class Server:
    """meshlb or a peer, which clients reach at `port`."""

    name: str
    port: int
    children: Sequence[Child]
    bystander_port: int | None = None

    @property
    def node(self) -> Node:
        node = self.children[0]
        assert isinstance(node, Node)
        return node


class Lab:
    """The servers of one row at one size; they end with the `with` block.

    Attributes:
        costs: the result of `measuring`, by the name of the server.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self.costs: dict[str, Cost] = {}
        self._children: list[Child] = []
        self._cost = Cost()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for child in self._children:
            child.kill()

    def start(self, backend: Backend) -> Backend:
        self._children.append(backend)
        backends.start([backend])
        return backend

    def origin(self) -> Backend:
        """Start a backend that answers all requests, and serves its folder `files` at /files/."""
        return self.start(backends.nginx("origin", self.folder))

    def meshlb(
        self, listener: str = "", tables: str = "", *, nodes: int = 1, workers: int = 0
    ) -> Server:
        """Start nodes with these lines of their listener, and further `tables`."""
        bystander_port = free_port()

        def tables_of(node: Node) -> str:
            bystander = _BYSTANDER.format(host=node.redis_host, port=bystander_port)
            web = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\n{listener}\n'
            return bystander + (web if listener else "") + tables

        redis_port = None if listener else free_port()
        plan = Plan(secret=new_secret(), tables=tables_of, workers=workers, redis_port=redis_port)
        mesh = Mesh(self.folder / f"mesh-{bystander_port}", plan, size=nodes)
        self._children += mesh.nodes
        mesh.start()
        if redis_port is not None:
            mesh.wait_for_votes()
        return Server(MESHLB, redis_port or mesh.nodes[0].port, mesh.nodes, bystander_port)

    def nginx(self, http: str, name: str = "nginx") -> Server:
        """Start nginx with this `http` block, in which `PORT` stands for its address."""
        port = free_port()
        block = http.replace("PORT", f"127.0.0.1:{port}")
        return Server(name, port, [self.start(backends.nginx_with(block, name, self.folder, port))])

    def haproxy(self, sections: str) -> Server:
        """Start HAProxy with these sections, in which `PORT` stands for its address."""
        backends.require("haproxy")
        port, config = free_port(), self.folder / "haproxy.cfg"
        config.write_text(HAPROXY_DEFAULTS + sections.replace("PORT", f"127.0.0.1:{port}") + "\n")
        return Server("HAProxy", port, [self.start(haproxy_with(config, self.folder, port))])

    def redis(self) -> Server:
        """Start a Redis that flushes each write, as a node does."""
        port = backends.start_redis(self.folder, "--appendonly", "yes", "--appendfsync", "always")
        self._children.append(Child.started[-1])
        return Server("Redis", port, [self._children[-1]])

    @contextmanager
    def measuring(self, server: Server) -> Iterator[None]:
        """Record what the block costs `server` and the programs of `run`."""
        self._cost = cost = self.costs[server.name] = Cost()
        pids = [pid for child in server.children for pid in family(child.pid)]
        with _bystander(server, cost):
            for pid in pids:
                Path(f"/proc/{pid}/clear_refs").write_text("5")  # This resets the peak.
            peaks = {pid: _peak_bytes(pid) for pid in pids}
            cpu_before_s = sum(map(running_s, pids))
            yield
            pids = [pid for child in server.children for pid in family(child.pid)]
            cost.cpu_s += sum(map(running_s, pids)) - cpu_before_s
        rises = (_peak_bytes(pid) - peaks.get(pid, 0) for pid in pids)
        cost.memory_bytes = max(cost.memory_bytes, *rises, 0)

    def run(self, *argv: object) -> str:
        """Run a program that has to succeed, add its cost, and return its output."""
        with (self.folder / "output").open("w+") as output:
            process = subprocess.Popen([*map(str, argv)], stdout=output, stderr=output)
            # `ru_maxrss` would include this process's memory, so the peak is read while it runs.
            peak_bytes = 0
            while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
                with suppress(IndexError):  # It is ending, and has released its memory.
                    peak_bytes = _peak_bytes(process.pid)
                time.sleep(BYSTANDER_PAUSE_S)
            _, status, usage = ended
            process.returncode = os.waitstatus_to_exitcode(status)
            output.seek(0)
            text = output.read()
        assert process.returncode == 0, text[-2_000:]
        self._cost.cpu_s += usage.ru_utime + usage.ru_stime
        self._cost.memory_bytes = max(self._cost.memory_bytes, peak_bytes)
        return text

    def command(self, server: Server, *words: object) -> str:
        """Run a command of meshlb against the first node of `server`."""
        admin = f"127.0.0.1:{server.node.admin_port}"
        return self.run(PYTHON, "-m", "meshlb", *words, "--admin", admin)


def _peak_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10


@contextmanager
def _bystander(server: Server, cost: Cost) -> Iterator[None]:
    """Have another process ask for a fixed answer during the block, and record the stall."""
    if server.bystander_port is None:
        yield
        return
    here, there = multiprocessing.Pipe()
    arguments = server.children[0].pid, server.bystander_port, there
    process = multiprocessing.get_context("forkserver").Process(target=_keep_asking, args=arguments)
    process.start()
    there.close()
    with here:
        here.recv()
        try:
            yield
        finally:
            here.send(None)
        cost.stall_s = here.recv()
    process.join()


def _keep_asking(pid: int, port: int, parent: Connection) -> None:
    """Send the parent a message once connected, and the longest stall once it asks for that."""
    pids, stall_s = family(pid), 0.0
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as sock:
        sock.sendall(_GET)
        sock.recv(4_096)
        parent.send(None)
        while not parent.poll(BYSTANDER_PAUSE_S):
            before = [*map(running_s, pids)]
            sock.sendall(_GET)
            assert sock.recv(4_096), "the node has closed the bystander's connection"
            stall_s = max(stall_s, *(running_s(p) - s for p, s in zip(pids, before, strict=True)))
    parent.send(stall_s)


def ask_each(
    port: int,
    requests: Iterable[tuple[str, Mapping[str, str]]],
    *,
    method: str = "GET",
    body: bytes | None = None,
    status: int = 200,
) -> bytes:
    """Send pairs of a target and headers on one connection, and return the last body."""
    content = b""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as client:
        for target, headers in requests:
            client.request(method, target, body, dict(headers))
            response = client.getresponse()
            content = response.read()
            assert response.status == status, (response.status, content[:200])
    return content


def lines(template: str, count: int) -> str:
    """Return `count` lines, in each of which `@` stands for the line's number."""
    return "".join(template.replace("@", str(number)) + "\n" for number in range(count))


def pool(origin: Backend, options: str = "", name: str = "app") -> str:
    """Return the table of a pool with one backend."""
    backend = f'backend = [{{ name = "s1", address = "127.0.0.1:{origin.port}" }}]'
    return f"[pool.{name}]\n{backend}\n{options}\n"
