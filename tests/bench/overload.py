"""How many clients a node serves while more arrive than it can serve.

    --seconds N --times 3,10 --variants compiled,workers --bits N

Clients arrive at a fixed rate at one of three nodes. Each makes a full TLS handshake, sends one
request of a session, and gives up after three seconds; each of its steps takes a round trip. The
node has core 0, and a large RSA key makes it slower than its clients. Its capacity is what it
serves for a few clients that come one after the other. The first five seconds, in which the queue
builds up, are not counted.

On a machine with other work, read the column that counts per second of the node's CPU time, and
check in `offered` that the clients have kept up.
"""

import multiprocessing
import os
import re
import select
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import rsa

from tests.bench import curves
from tests.bench.frame import LOAD_CORE, PROXY_CORE, chosen, counts, ending, origins, print_table
from tests.bench.usage import CpuTime
from tests.fakes.certificates import Authority, unverified
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, duties_given_up, new_secret

NEEDS_INSTALLED_RIVALS = True
"""Only the backends are nginx, so no other release has to be fetched."""

PATIENCE_S = 3.0
ROUND_TRIP_S = 0.03
BUILD_UP_S = 5.0
CAPACITY_S = 5.0
CAPACITY_CLIENTS = 48
SESSIONS = 500

VARIANTS = {"compiled": (0, "1"), "plain": (0, "0"), "workers": (2, "1")}
"""The number of workers, and `MESHLB_NATIVE`."""


@dataclass(slots=True)
class Visit:
    sock: ssl.SSLSocket
    session: int
    has_asked: bool = False


class Crowd:
    """Clients of one port, which remember the backend of each session."""

    def __init__(self, port: int) -> None:
        self._port, self._context, self._epoll = port, unverified(), select.epoll()
        self._open: dict[int, Visit] = {}
        self._ends: deque[tuple[float, Visit]] = deque()
        self._steps: deque[tuple[float, Visit]] = deque()
        self._backends: dict[int, bytes] = {}
        self.arrived = self.served = self.moved = 0

    def run(self, seconds: float, is_due: Callable[[float], bool]) -> None:
        """Let a client arrive whenever `is_due` says so; it gets the seconds since the call."""
        began = time.monotonic()
        while (now := time.monotonic()) < began + seconds:
            for _ in range(64):
                if not is_due(now - began):
                    break
                self._arrive(now)
            for fd, _ in self._epoll.poll(0.002):
                self._steps.append((now + ROUND_TRIP_S, self._open[fd]))
            while self._steps and self._steps[0][0] <= now:
                self._step(self._steps.popleft()[1])
            while self._ends and self._ends[0][0] <= now:
                self._close(self._ends.popleft()[1])

    def __len__(self) -> int:
        return len(self._open)

    def _arrive(self, now: float) -> None:
        sock = self._context.wrap_socket(socket.socket(), do_handshake_on_connect=False)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.arrived += 1
        visit = self._open[sock.fileno()] = Visit(sock, self.arrived % SESSIONS)
        self._ends.append((now + PATIENCE_S, visit))
        self._epoll.register(sock, select.EPOLLONESHOT)
        socket.socket.connect_ex(sock, ("127.0.0.1", self._port))
        # `SSLSocket.connect` drops its TLS state if the connection is not there at once.
        sock._sslobj = self._context._wrap_socket(sock, False, None, owner=sock, session=None)
        self._step(visit)

    def _step(self, visit: Visit) -> None:
        sock = visit.sock
        if sock.fileno() < 0:
            return
        try:
            if not visit.has_asked:
                sock._sslobj.do_handshake()
                sock.send(b"GET / HTTP/1.1\r\nHost: a\r\nX-Session: %d\r\n\r\n" % visit.session)
                visit.has_asked = True
            self._judge(visit, sock.recv(65536))
        except ssl.SSLWantReadError:
            self._epoll.modify(sock, select.EPOLLIN | select.EPOLLONESHOT)
        except ssl.SSLWantWriteError:
            self._epoll.modify(sock, select.EPOLLOUT | select.EPOLLONESHOT)
        except OSError:
            self._close(visit)

    def _judge(self, visit: Visit, response: bytes) -> None:
        if found := re.fullmatch(rb"(?s)HTTP/1\.1 200.*\r\n\r\n(s\d).*", response):
            self.served += 1
            self.moved += self._backends.setdefault(visit.session, found[1]) != found[1]
        self._close(visit)

    def _close(self, visit: Visit) -> None:
        if self._open.pop(visit.sock.fileno(), None) is not None:
            visit.sock.close()


def bench(
    root: Path, seconds: int = 60, times: str = "3,10", variants: str = "", bits: int = 6144
) -> None:
    curves.announce()
    key = rsa.generate_private_key(public_exponent=65537, key_size=bits)
    files = Authority(root).sign("bench", private_key=key)
    backends, rows = origins(root), {}
    os.sched_setaffinity(0, {LOAD_CORE})
    for name, (workers, native) in chosen(variants, VARIANTS).items():
        plan = Plan(
            backends=backends,
            secret=new_secret(),
            sticky=(HEADER,),
            workers=workers,
            listener=f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}',
        )
        mesh = Mesh(root / name, plan)
        for node in mesh.nodes:
            node.pin(PROXY_CORE if node is mesh.nodes[0] else LOAD_CORE)
            node.set_environment(MESHLB_NATIVE=native)
        with ending(mesh.nodes):
            mesh.start()
            crowd = Crowd(mesh.nodes[0].port)
            for factor in times.split(","):
                rows[f"meshlb {name}, {factor} ×"] = measure(mesh, crowd, float(factor), seconds)
    columns = counts(
        *("capacity a second", "offered, %", "served, %", "per CPU s, %", "/readyz, ms"),
        *("members suspected", "workers killed", "sessions moved", "duties moved"),
    )
    print_table(f"{seconds} s of overload; % of the capacity", columns, rows)


def measure(mesh: Mesh, crowd: Crowd, factor: float, seconds: int) -> list[float]:
    node = mesh.nodes[0]

    def rates(for_s: float, is_due: Callable[[float], bool]) -> tuple[float, float, float]:
        """Return the arrivals per second, and the clients served per second and per CPU second."""
        arrived, served, cpu = crowd.arrived, crowd.served, CpuTime.of(node)
        crowd.run(for_s, is_due)
        served = crowd.served - served
        cpu_s = (CpuTime.of(node) - cpu).total_s
        return (crowd.arrived - arrived) / for_s, served / for_s, served / cpu_s

    def at_rate(per_s: float) -> Callable[[float], bool]:
        first = crowd.arrived
        return lambda gone_s: crowd.arrived - first < per_s * gone_s

    crowd.run(1, lambda _: len(crowd) < CAPACITY_CLIENTS)
    _, capacity, capacity_by_cpu = rates(CAPACITY_S, lambda _: len(crowd) < CAPACITY_CLIENTS)
    crowd.run(PATIENCE_S, lambda _: False)
    before = _incidents(mesh, crowd)
    is_over, longest_s = multiprocessing.Event(), multiprocessing.Value("d", 0.0)
    prober = multiprocessing.Process(target=probe, args=(node, is_over, longest_s))
    prober.start()
    crowd.run(BUILD_UP_S, at_rate(factor * capacity))
    offered, served, served_by_cpu = rates(seconds, at_rate(factor * capacity))
    is_over.set()
    crowd.run(PATIENCE_S, lambda _: False)
    prober.join()
    assert prober.exitcode == 0, "/readyz has failed"
    after = _incidents(mesh, crowd)
    return [
        capacity,
        100 * offered / capacity,
        100 * served / capacity,
        100 * served_by_cpu / capacity_by_cpu,
        1e3 * longest_s.value,
        *(late - early for early, late in zip(before, after, strict=True)),
    ]


def _incidents(mesh: Mesh, crowd: Crowd) -> list[float]:
    restarts = mesh.nodes[0].metric("meshlb_worker_restarts_total")
    return [_refutations(mesh), restarts, crowd.moved, duties_given_up(mesh.nodes)]


def _refutations(mesh: Mesh) -> int:
    """Return the sum of all incarnations; a member raises its own when it is suspected."""
    return sum(each["incarnation"] for each in mesh.nodes[1].ask("/v1/members")[1]["members"])


def probe(node: Node, is_over: Event, longest_s: Any) -> None:
    while not is_over.wait(0.2):
        asked_at = time.monotonic()
        assert node.ask("/readyz")[0] == 200
        longest_s.value = max(longest_s.value, time.monotonic() - asked_at)
