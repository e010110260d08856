"""One of three nodes dies, and its WebSocket clients reconnect to the other two at once, over TLS.

    --clients N --workers N --cores 0.3 --handshakes resumed --proxies haproxy,meshlb --rounds N

Clients are sticky by a cookie, and each sends a message every five seconds. One that is not back
after `--patience` seconds tries again. `--cores` limits each surviving node to this share of a core
during the storm, as `limits.cpu` does in Kubernetes; it needs root.

The clients need about as much CPU for a handshake as a proxy. So where "load busy" is near 100 %,
they have limited how soon they were back; `--cores` makes the proxies the limit.
"""

import base64
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.bench import curves, https_load, proxies
from tests.bench.frame import (
    LOAD_CORE,
    PROXY_CORE,
    Column,
    chosen,
    counts,
    ending,
    in_turn,
    print_table,
)
from tests.bench.https import SETTLE_S, Stage
from tests.bench.load import pinned
from tests.bench.usage import Scheduling, family, running_s
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.cgroups import cpu_quota
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, duties_given_up, new_secret

NEEDS_INSTALLED_RIVALS = True
"""All proxies are to use the same OpenSSL, which is that of this machine."""

NODES = 3
CALM_S = 1.0
"""How long the CPU time for messages is measured before the storm, to subtract it."""

STORM_S_MAX = 60.0
POLL_S = 0.05
TICKET_KEY_BYTES = 80

COLUMNS = [
    Column("CPU µs of a reconnect", digits=0),
    Column("s until 99 % are back", digits=2),
    Column("worst delay of a client that stayed, ms", digits=0),
    *counts("failed attempts", "moved or cut", "resumed %", "load busy %", "duties moved"),
]

Cluster = Sequence[Backend | Node]


@dataclass(frozen=True, slots=True, kw_only=True)
class Storm:
    """The options of one measurement."""

    clients: int
    resumes: bool
    workers: int = 0
    cores: float = 0.0
    patience_s: float = 5.0


class Report(NamedTuple):
    """What the clients of one node have seen since `watch`; times are those of `time.monotonic`."""

    connected: float
    back: float
    resumed: float
    failed: float
    moved: float
    lost: float
    worst_delay_s: float
    most_back_at: float


def bench(
    root: Path,
    clients: int = 6_000,
    workers: int = 0,
    cores: float = 0.0,
    patience: float = 5.0,
    handshakes: str = "resumed,full",
    proxies: str = "haproxy,nginx,meshlb",
    rounds: int = 1,
) -> None:
    curves.announce("X25519")
    kinds = chosen(proxies, CLUSTERS)
    stage = set_up(root)
    for name, resumes in chosen(handshakes, {"resumed": True, "full": False}).items():
        storm = Storm(
            clients=clients, resumes=resumes, workers=workers, cores=cores, patience_s=patience
        )
        results = in_turn(rounds, kinds, partial(measure, stage, storm), warm_up=False)
        title = f"{clients // NODES:,} of {clients:,} clients reconnect, with {name} handshakes"
        print_table(title, COLUMNS, results)


def set_up(root: Path) -> Stage:
    """Compile the load, start the backends, and make the ticket keys of HAProxy and nginx."""
    https_load.build(root, ("storm_client",))
    key = os.urandom(TICKET_KEY_BYTES)
    (root / "nginx.keys").write_bytes(key)
    (root / "haproxy.keys").write_bytes(3 * (base64.b64encode(key) + b"\n"))
    return Stage.set_up(root)


# The clusters


def _separate(start: proxies.Start, stage: Stage, storm: Storm, folder: Path) -> Cluster:
    """Start nodes that share nothing but their configuration."""
    nodes = []
    for number in range(NODES):
        (own := folder / str(number)).mkdir()
        nodes.append(start(own, stage.origins, stage.files, workers=storm.workers))
    backends.start(nodes)
    return nodes


def haproxy(stage: Stage, storm: Storm, folder: Path) -> Cluster:
    start = partial(proxies.haproxy, bind=f"tls-ticket-keys {stage.root / 'haproxy.keys'}")
    return _separate(start, stage, storm, folder)


def nginx(stage: Stage, storm: Storm, folder: Path) -> Cluster:
    keys = f"ssl_session_ticket_key {stage.root / 'nginx.keys'}; ssl_session_timeout 1h;"
    return _separate(partial(proxies.nginx, http=keys), stage, storm, folder)


def meshlb(stage: Stage, storm: Storm, folder: Path) -> Cluster:
    tls = f'tls = {{ cert = "{stage.files.cert}", key = "{stage.files.key}" }}'
    plan = Plan(
        backends=stage.origins,
        sticky=('{ by = "cookie", name = "LB" }',),
        secret=new_secret(),
        workers=storm.workers,
        listener=f"{tls}\nmax_connections = {proxies.CLIENTS}",
    )
    mesh = Mesh(folder, plan, size=NODES)
    for node in () if storm.workers else mesh.nodes:
        node.pin(PROXY_CORE)
    mesh.start()
    return mesh.nodes


StartCluster = Callable[[Stage, Storm, Path], Cluster]
CLUSTERS: dict[str, StartCluster] = {"haproxy": haproxy, "nginx": nginx, "meshlb": meshlb}


# The storm


class Clients:
    """The clients that begin at one node."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def ask(self, command: str = "report") -> Report:
        """Give the clients a command of `storm_client.c`."""
        assert self.process.stdout
        print(command, file=self.process.stdin, flush=True)
        if not (line := self.process.stdout.readline()):
            raise SystemExit("the clients have ended; see their message above")
        return Report(*map(float, line.split()))


@contextmanager
def clients_of(
    node: Backend | Node, others: Cluster, storm: Storm, root: Path
) -> Iterator[Clients]:
    """Connect a node's share of the clients; they go to the `others` if it dies."""
    share, ports = storm.clients // NODES, [each.port for each in (node, *others)]
    given = root / "storm_client", share, int(storm.resumes), storm.patience_s, *ports
    argv, pipe = pinned(LOAD_CORE, [*map(str, given)]), subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            clients = Clients(process)
            wait_until(lambda: clients.ask().connected == share, f"{node.name} has its clients")
            yield clients
        finally:
            process.kill()


def measure(stage: Stage, storm: Storm, start: StartCluster) -> list[float]:
    """Return the `COLUMNS` of one storm at a new cluster."""
    victim, *survivors = nodes = start(stage, storm, Path(tempfile.mkdtemp(dir=stage.root)))
    with ending(nodes), ExitStack() as stack:
        displaced, *staying = (
            stack.enter_context(clients_of(node, survivors, storm, stage.root)) for node in nodes
        )
        displaced.ask("prepare")
        for node in survivors if storm.cores else ():
            stack.enter_context(cpu_quota(family(node.pid), storm.cores))
        return _watch(victim, survivors, displaced, staying)


def _watch(
    victim: Backend | Node, survivors: Cluster, displaced: Clients, staying: Sequence[Clients]
) -> list[float]:
    """Kill `victim`, and wait until its clients are back."""

    def used_s() -> float:
        return sum(Scheduling.of(node).running_s for node in survivors)

    time.sleep(SETTLE_S)
    before_s = used_s()
    time.sleep(CALM_S)
    calm_share = (used_s() - before_s) / CALM_S
    share = displaced.ask("watch").connected
    for clients in staying:
        clients.ask("watch")
    before_s, load_s, killed_at = used_s(), running_s(displaced.process.pid), time.monotonic()
    for pid in family(victim.pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    while (seen := displaced.ask()).back < share and time.monotonic() < killed_at + STORM_S_MAX:
        time.sleep(POLL_S)
    took_s = time.monotonic() - killed_at
    others = [clients.ask() for clients in staying]
    return [
        1e6 * (used_s() - before_s - calm_share * took_s) / max(1, seen.back),
        seen.most_back_at - killed_at if seen.most_back_at else float("inf"),
        1e3 * max(each.worst_delay_s for each in others),
        seen.failed,
        seen.moved + sum(each.lost for each in others),
        100 * seen.resumed / max(1, seen.back),
        100 * (running_s(displaced.process.pid) - load_s) / took_s,
        duties_given_up([victim, *survivors]),
    ]
