"""How many requests a client gets through all nodes of a cluster that has a limit of 100 a second.

    --sizes 3,5 --cases even,cut --seconds N --proxies meshlb,nginx

A client asks 200 times a second, each time a node at random; what is let in is counted second by
second, once the burst is spent. Every node is a host on a network of its own, so that a cut can
part them; the client reaches all of them meanwhile. It goes elsewhere when a node is gone.

Beside meshlb there are as many HAProxies and nginx, each in two ways:

- HAProxies that tell each other their stick table (`peers`), with `http_req_rate`. What a peer
  tells replaces what the others have. Refused requests count too.
- HAProxies with a table each, of what they let in. All of them know all tables, and add them up.
- nginx with the whole limit at each node, and nginx with an equal part of it, by `limit_req`.
"""

import asyncio
import itertools
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

from tests.bench.frame import chosen, ending
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, tool
from tests.peers.harness.child import Child
from tests.peers.harness.http import Connection, Door
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.network import Host, Network

LIMIT = 100
BURST = 20
WARM_UP_S = 5.0
PORT = 8080
PEERS_PORT = 10_000

HAPROXY = """
global
    maxconn 4000
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
peers mesh
{peers}
frontend www
    bind {address}:{port}
{rules}
    http-request return status 200 content-type text/plain string fine
"""

OVERWRITTEN = """
    stick-table type ip size 100k expire 30s store http_req_rate(1s) peers mesh
    http-request track-sc0 src
    http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt {limit} }}
"""

NGINX = """
    limit_req_zone $binary_remote_addr zone=clients:10m rate={limit}r/s;
    limit_req_status 429;
    server {{
        listen {address}:{port};
        location / {{ limit_req zone=clients burst={burst} nodelay; empty_gif; }}
    }}
"""


class Case(NamedTuple):
    """What a client does, and what happens meanwhile."""

    name: str
    per_s: float = 200.0
    first: float = 0.0
    """The part of its requests for the first node; 0: as much as for any other."""
    is_killing: bool = False
    is_cutting: bool = False


CASES = (
    Case("even"),
    Case("uneven", first=0.8),
    Case("below", per_s=80.0, first=0.8),
    Case("cut", is_cutting=True),
    Case("killed", is_killing=True),
)


@dataclass(frozen=True, slots=True)
class Cluster:
    """Proxies of one kind, each at the host with its index."""

    hosts: Sequence[Host]
    nodes: Sequence[Child]
    doors: Sequence[Door]


def haproxies(folder: Path, network: Network, size: int, *, is_sum: bool = False) -> Cluster:
    hosts = [network.host() for _ in range(size)]
    lines = [f"    peer {host.port} {host.address}:{PEERS_PORT}" for host in hosts]
    if is_sum:
        table = "type ip size 100k expire 30s store gpc0_rate(1s)"
        lines += [f"    table {host.port} {table}" for host in hosts]
    nodes = []
    for host in hosts:
        rules = (summed(host, hosts) if is_sum else OVERWRITTEN).format(limit=LIMIT)
        place = folder / host.port
        place.mkdir()
        config = place / "haproxy.cfg"
        config.write_text(
            HAPROXY.format(peers="\n".join(lines), address=host.address, port=PORT, rules=rules)
        )
        argv = [tool("haproxy"), "-db", "-L", host.port, "-f", str(config)]
        nodes.append(Backend(host.port, argv, place, PORT, place=host))
    backends.start(nodes)
    return Cluster(hosts, nodes, [(host.address, PORT) for host in hosts])


def summed(own: Host, hosts: Sequence[Host]) -> str:
    """Rules that add up the tables of all hosts."""
    rules = [f"track-sc0 src table mesh/{own.port}", "set-var(txn.all) int(0)"]
    for host in hosts:
        rules += [
            f"set-var(txn.one) src,table_gpc0_rate(mesh/{host.port})",
            "set-var(txn.all) var(txn.all),add(txn.one)",
        ]
    rules += ["deny deny_status 429 if {{ var(txn.all) -m int ge {limit} }}", "sc-inc-gpc0(0)"]
    return "\n".join(f"    http-request {rule}" for rule in rules)


def nginxes(folder: Path, network: Network, size: int, *, is_parted: bool = False) -> Cluster:
    hosts = [network.host() for _ in range(size)]
    parts = size if is_parted else 1
    nodes = []
    for host in hosts:
        text = NGINX.format(
            address=host.address, port=PORT, limit=LIMIT // parts, burst=BURST // parts
        )
        nodes.append(backends.nginx_with(text, host.port, folder, PORT, host))
    backends.start(nodes)
    return Cluster(hosts, nodes, [(host.address, PORT) for host in hosts])


def meshlbs(folder: Path, network: Network, size: int) -> Cluster:
    backend = backends.nginx("s1", folder, network.host())
    backends.start([backend])
    hosts = [network.host() for _ in range(size)]
    limit = f"{{ requests = {LIMIT}, burst = {BURST} }}"
    plan = Plan(
        backends=[backend],
        listener=f'routes = [{{ pool = "app", limit = {limit} }}]',
        secret=new_secret(),
        workers=0,
    )
    mesh = Mesh(folder, plan, places=hosts)
    mesh.start()
    return Cluster(hosts, mesh.nodes, mesh.doors)


PROXIES: dict[str, Callable[[Path, Network, int], Cluster]] = {
    "meshlb": meshlbs,
    "HAProxy: peers": haproxies,
    "HAProxy: sum of peers": partial(haproxies, is_sum=True),
    "nginx": nginxes,
    "nginx: a part each": partial(nginxes, is_parted=True),
}


class Client:
    """Asks nodes at random, and keeps its connections."""

    def __init__(self, doors: Sequence[Door], case: Case) -> None:
        self._doors = list(doors)
        others = len(doors) - 1
        self._weights = [case.first, *[(1 - case.first) / others] * others]
        if not case.first:
            self._weights = [1.0] * len(doors)
        self._per_s = case.per_s
        self._idle: dict[Door, list[Connection]] = {door: [] for door in doors}
        self.let_in: list[float] = []
        """When."""

    async def run(self, seconds: float) -> None:
        """Ask for so long; on a busy machine a late request is made up for."""
        asks_at = time.monotonic()
        until = asks_at + seconds
        async with asyncio.TaskGroup() as asking:
            while asks_at < until:
                await asyncio.sleep(asks_at - time.monotonic())
                asking.create_task(self._ask())
                asks_at += 1 / self._per_s
        for connection in itertools.chain(*self._idle.values()):
            await connection.close()

    async def _ask(self) -> None:
        while True:
            (door,) = random.choices(self._doors, self._weights)
            with suppress(OSError, EOFError):
                idle = self._idle[door]
                connection = idle.pop() if idle else await Connection.open(door)
                answer = await connection.request()
                if answer.status == 200:
                    self.let_in.append(time.monotonic())
                if answer.field("connection") != "close":
                    idle.append(connection)
                return
            await asyncio.sleep(0.01)


async def visited(case: Case, cluster: Cluster, network: Network, seconds: float) -> list[int]:
    """How many requests are let in, second by second."""
    client = Client(cluster.doors, case)
    async with asyncio.TaskGroup() as both:
        both.create_task(client.run(WARM_UP_S + seconds))
        await asyncio.sleep(WARM_UP_S)
        since = time.monotonic()
        if case.is_killing:
            cluster.nodes[-1].kill()
        if case.is_cutting:
            side = len(cluster.hosts) // 2 + 1
            await asyncio.to_thread(network.cut, cluster.hosts[:side], cluster.hosts[side:])
    each = [0] * int(seconds)
    for at in client.let_in:
        if 0 <= at - since < len(each):
            each[int(at - since)] += 1
    return each


def expedite(pid: int) -> None:
    """Have the threads of a process wait for nobody: on a busy machine each second counts."""
    with suppress(PermissionError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            os.sched_setscheduler(int(thread), os.SCHED_RR, os.sched_param(1))


def measured(name: str, size: int, case: Case, seconds: float) -> list[int]:
    """What a new cluster lets in, second by second."""
    with tempfile.TemporaryDirectory() as folder, Network() as network, ending(Child.started):
        cluster = PROXIES[name](Path(folder), network, size)
        clients = network.host()
        for pid in (os.getpid(), *(child.pid for child in Child.started if child.is_running)):
            expedite(pid)
        try:
            with clients.entered():
                each = asyncio.run(visited(case, cluster, network, seconds))
        finally:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    print(f"{name}, {size} nodes, {case.name}: {each}", flush=True)
    return each


def bench(
    _: Path, seconds: float = 20.0, sizes: str = "3,5", proxies: str = "", cases: str = ""
) -> None:
    title = f"let in each second, of a limit of {LIMIT}: median, highest"
    table = Table(title=title, title_justify="left")
    names = chosen(proxies, PROXIES)
    for name in ("", *names):
        table.add_column(name, justify="right" if name else "left")
    wanted = chosen(cases, {case.name: case for case in CASES}).values()
    for size, case in itertools.product(map(int, sizes.split(",")), wanted):
        found = [measured(name, size, case, seconds) for name in names]
        cells = [f"{statistics.median(each):.0f}, {max(each)}" for each in found]
        table.add_row(f"{size} nodes, {case.name}", *cells)
    Console(width=130).print(table)
