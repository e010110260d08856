"""What three nodes take to agree on pins and to store sessions, next to HAProxy, Redis and etcd.

    --rows "header,publish" --rounds N --seconds N --beside /path/to/another/python

Each operation is measured at `--rate` a second, at all tiers in the same seconds, and in bursts of
63 clients (`sessions.js`), in which the tiers take turns. The CPU is that of all processes of a
tier, less what they take when idle. Afterwards a sample is checked at the other nodes: a session
has the same backend there, a value the same bytes and expiry.

Clients of Redis use the primary, and send `WAIT 1` with each change. Each touch moves the expiry by
two minutes, so that no server can skip it. Writes to the disk are counted for at least `--disk-s`,
by the kernel and without the file system's own journal, so TMPDIR must be on a disk.

It takes about four minutes, and prints the tables of `README.md` here. It needs Debian's
haproxy, nginx, redis-server, etcd-server and nodejs.
"""

import json
import os
import statistics
import subprocess
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.bench import curves
from tests.bench.frame import LOAD_CORE, PROXY_CORE, ending, in_turn, rows_named
from tests.bench.load import pinned
from tests.bench.proxies import PEERS_MEET_S
from tests.bench.session_tiers import RIVALS, SessionSetup, Tier
from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, PYTHON

NEEDS_INSTALLED_RIVALS = True
"""All tiers are to use the same OpenSSL, which is that of this machine."""

NEW_SESSIONS = {
    "new session by header": "header",
    "new session by address": "address",
    "new session by `JSESSIONID`": "cookie",
}
WITH_TLS = {"new session by header, TLS between nodes": "header"}
STORED = {
    "read where it was stored": "read",
    "read at another node": "foreign",
    "touch": "touch",
    "write": "write",
    "write of a new key": "create",
    "publish to all nodes": "publish",
}
"""The operations, with their kinds of client in `sessions.js`."""

NODE_ROWS = (
    EMPTY := "memory of an empty node (MB)",
    VALUE_MEMORY := "memory for a stored session (bytes)",
    PIN_MEMORY := "memory for a pin (bytes)",
    BURST_DISK := "written to disk for a pin, in a burst (bytes)",
    PIN_DISK := "written to disk for a pin that comes alone (bytes)",
    IDLE_DISK := "written to disk by an idle node in a day (MB)",
    RESTART := "time until a killed node is ready (ms)",
    HELP := "time of `meshlb --help` (ms)",
)

CLIENTS = 63
CALM_S_MAX = 15
CALM_CORES = 0.045
"""Three nodes that take less have loaded the modules which they do not need to start."""


@dataclass(frozen=True, slots=True)
class Load:
    """The options of `bench` that say how much is measured."""

    rounds: int
    seconds: float
    rate: int
    burst: int
    pins: int
    values: int
    disk_s: float


def bench(
    root: Path,
    rows: str = "",
    *,
    rounds: int = 3,
    seconds: float = 2.0,
    rate: int = 20,
    burst: int = 1_500,
    pins: int = 200_000,
    values: int = 15_000,
    disk_s: float = 60.0,
    beside: str = "",
) -> None:
    curves.announce()
    wanted = rows_named(rows, dict.fromkeys([*NEW_SESSIONS, *WITH_TLS, *STORED, *NODE_ROWS])).keys()
    require("node", *["redis-server", "etcd"] * bool(wanted & {*STORED, VALUE_MEMORY}))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    site, load = (
        SessionSetup.set_up(root, beside),
        Load(rounds, seconds, rate, burst, pins, values, disk_s),
    )
    with_store = replace(site, has_store=True)
    found: dict[str, Figures] = {}
    with ExitStack() as stack:
        if IDLE_DISK in wanted:
            stack.enter_context(_idle_meanwhile(with_store, load, found))
        groups = [(site, NEW_SESSIONS), (replace(site, has_tls=True), WITH_TLS)]
        _compare([*groups, (with_store, STORED)], wanted, load)
        if VALUE_MEMORY in wanted:
            with started(with_store, "etcd", "Redis") as tiers, clients_of(tiers) as clients:
                found[VALUE_MEMORY], _ = _fill(clients, "create", values)
                clients.check(VALUE_MEMORY)
        if wanted & {EMPTY, PIN_MEMORY, BURST_DISK, PIN_DISK, RESTART}:
            _measure_pins(site, wanted, load, found)
    if HELP in wanted:
        found[HELP] = _help_ms(site, rounds)
    if titles := [title for title in NODE_ROWS if title in wanted]:
        _print_head("measure", "peer", "peer's figure", "meshlb", "ratio (×)")
        for title in titles:
            _print_ratios(title, found[title])


@contextmanager
def started(site: SessionSetup, *rivals: str) -> Iterator[list[Tier]]:
    """Start the tiers of the rivals and of meshlb, and wait until they are idle."""
    tiers = [Tier(name, site) for name in (*rivals, *["beside"] * bool(site.beside), "meshlb")]
    with ending([node for tier in tiers for node in tier.nodes]):
        for tier in tiers:
            tier.wait_ready()
        time.sleep(PEERS_MEET_S)
        if all(max(_cores(tiers[len(rivals) :], 1)) > CALM_CORES for _ in range(CALM_S_MAX)):
            print("meshlb has not become idle; check that the machine is quiet")
        yield tiers


def _cores(tiers: Sequence[Tier], seconds: int) -> list[float]:
    """Return the CPU time that each tier takes in the median second."""
    readings = [[tier.cpu_s() for tier in tiers]]
    for _ in range(seconds):
        time.sleep(1)
        readings.append([tier.cpu_s() for tier in tiers])
    return [
        statistics.median(after - before for before, after in pairwise(own))
        for own in zip(*readings, strict=True)
    ]


class Clients:
    """A process of `sessions.js`, which does each job at several tiers at the same time."""

    def __init__(self, process: subprocess.Popen[str], tiers: Sequence[Tier]) -> None:
        self._process, self.tiers = process, tiers

    def begin(self, job: str, only: Tier | None = None, **more: object) -> None:
        names = [tier.name for tier in self.tiers if only in (None, tier)]
        line = json.dumps({"job": job, "tiers": names, **more})
        print(line, file=self._process.stdin, flush=True)

    def results(self) -> list[Any]:
        """Wait for the end of the job, and return a result for each of its tiers."""
        assert self._process.stdout
        if not (line := self._process.stdout.readline()):
            raise SystemExit("the clients have failed")
        return json.loads(line)

    def open(self, kind: str, clients: int = CLIENTS, **more: object) -> None:
        ports = {t.name: [each.get(kind, each["store"]) for each in t.ports] for t in self.tiers}
        self.begin("open", kind=kind, clients=clients, ports=ports, **more)
        self.results()

    def run(self, count: int, rate: int = 0, only: Tier | None = None) -> list[Any]:
        self.begin("run", only, count=count, rate=rate)
        return self.results()

    def check(self, title: str) -> None:
        """Report wrong answers; those of meshlb end the bench."""
        self.begin("check")
        for tier, faults in zip(self.tiers, self.results(), strict=True):
            if faults:
                text = f"{title}: {len(faults)} wrong answers of {tier.name}, such as: {faults[0]}"
                if tier.product == "meshlb":
                    raise SystemExit(text)
                print(text)


@contextmanager
def clients_of(tiers: Sequence[Tier]) -> Iterator[Clients]:
    argv = pinned(LOAD_CORE, ["node", str(Path(__file__).with_suffix(".js"))])
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        yield Clients(node, tiers)  # It ends with its input.


# Operations


class Cost(NamedTuple):
    """What one operation takes at one tier."""

    alone_us: float
    burst_us: float
    p50_ms: float
    burst_p99_ms: float
    per_s: float


def _compare(
    groups: Sequence[tuple[SessionSetup, Mapping[str, str]]], wanted: Collection[str], load: Load
) -> None:
    """Print the CPU time of each wanted operation, and then what clients have seen of them."""
    seen: dict[str, dict[str, Cost]] = {}
    for site, rows in groups:
        if not (titles := [title for title in rows if title in wanted]):
            continue
        rivals = ("etcd", "Redis") if site.has_store else ("HAProxy",)
        with started(site, *rivals) as tiers, clients_of(tiers) as clients:
            for tier, cores in zip(tiers, _cores(tiers, 3), strict=True):
                tier.idle_cores = cores
            if not seen:
                ours = "meshlb (µs)", "ratio (×)"
                _print_head("CPU", "peer", "alone: peer (µs)", *ours, "burst: peer (µs)", *ours)
            for title in titles:
                clients.tiers = [t for t in tiers if (t.name, rows[title]) != ("etcd", "publish")]
                costs = seen[title] = measure(clients, rows[title], load)
                clients.check(title)
                alone = {name: cost.alone_us for name, cost in costs.items()}
                _print_ratios(title, alone, {name: cost.burst_us for name, cost in costs.items()})
    if seen:
        _print_head("time", "at", "alone: p50 (ms)", "burst: p99 (ms)", "burst: per second")
    for title, costs in seen.items():
        for name, (*_, p50_ms, p99_ms, per_s) in costs.items():
            _print_row(title, name, f"{p50_ms:.1f}", f"{p99_ms:.1f}", f"{per_s:,.0f}")


def measure(clients: Clients, kind: str, load: Load) -> dict[str, Cost]:
    """Return the cost of one kind of operation, by the names of the tiers."""
    tiers, count = clients.tiers, max(1, round(load.rate * load.seconds))

    def cpu_us(after_s: float) -> list[float]:
        time.sleep(after_s)  # Work that a tier has put off counts too.
        return [1e6 * tier.cpu_s() for tier in tiers]

    clients.open(kind)
    clients.run(3 * CLIENTS)
    readings, alone = [cpu_us(0.1)], []
    for _ in range(load.rounds):
        alone.append(clients.run(count, load.rate))
        readings.append(cpu_us(0.1))
    bursts = [[clients.run(load.burst, only=tier)[0] for tier in tiers] for _ in alone]
    last = cpu_us(1.0)
    return {
        tier.name: Cost(
            statistics.median(end[at] - begin[at] for begin, end in pairwise(readings)) / count,
            (last[at] - readings[-1][at]) / (load.rounds * load.burst),
            _quantile([each[at] for each in alone], 0.5),
            _quantile([each[at] for each in bursts], 0.99),
            statistics.median(load.burst / each[at]["seconds"] for each in bursts),
        )
        for at, tier in enumerate(tiers)
    }


def _quantile(results: Sequence[Any], share: float) -> float:
    ordered = sorted(ms for result in results for ms in result["times"]) or [0.0]
    return ordered[int(share * len(ordered))]


# Memory, disk and start

Figures = dict[str, float]
"""One figure for each tier, by its name."""


def _measure_pins(
    site: SessionSetup, wanted: Collection[str], load: Load, found: dict[str, Figures]
) -> None:
    with started(site, "HAProxy") as tiers, clients_of(tiers) as clients:
        found[EMPTY] = {tier.name: tier.resident_bytes() / 1e6 for tier in tiers}
        with ExitStack() as stack:
            if PIN_DISK in wanted:
                stack.enter_context(_pinning_meanwhile(site, load, found))
            if {PIN_MEMORY, BURST_DISK, RESTART}.isdisjoint(wanted):
                return
            found[PIN_MEMORY], found[BURST_DISK] = _fill(clients, "header", load.pins)
        if RESTART in wanted:
            found[RESTART] = {tier.name: _restart_ms(tier, load.pins) for tier in tiers}
        clients.check(PIN_MEMORY)


def _fill(clients: Clients, kind: str, count: int) -> tuple[Figures, Figures]:
    """Add sessions, on both cores; return the bytes of each in a node's memory, and to its disk."""
    tiers = clients.tiers

    def use(*cores: int) -> None:
        for pid in [pid for tier in tiers for pid in tier.pids()]:
            os.sched_setaffinity(pid, cores)

    clients.open(kind, 6 * CLIENTS)
    clients.run(12 * CLIENTS)
    resident, written = {tier: tier.resident_bytes() for tier in tiers}, _written(tiers)
    use(PROXY_CORE, LOAD_CORE)
    clients.run(count)
    use(PROXY_CORE)
    time.sleep(1.5)
    memory = {tier.name: (tier.resident_bytes() - resident[tier]) / count for tier in tiers}
    return memory, _written_since(written, per=count)


def _written(tiers: Sequence[Tier]) -> dict[Tier, float]:
    written = {tier: tier.written_bytes() for tier in tiers if tier.name not in RIVALS}
    if not all(written.values()):
        raise SystemExit("the kernel counts no writes of the nodes; set TMPDIR to a disk")
    return written


def _written_since(before: Mapping[Tier, float], per: float) -> Figures:
    return {tier.name: (tier.written_bytes() - then) / per for tier, then in before.items()}


@contextmanager
def _idle_meanwhile(site: SessionSetup, load: Load, found: dict[str, Figures]) -> Iterator[None]:
    """Watch the disks of further nodes, which have no clients."""
    with started(replace(site, core=LOAD_CORE)) as tiers:
        before, began_at = _written(tiers), time.monotonic()
        yield
        time.sleep(max(0.0, began_at + load.disk_s - time.monotonic()))
        days = (time.monotonic() - began_at) / 86_400
        found[IDLE_DISK] = _written_since(before, per=1e6 * days)


@contextmanager
def _pinning_meanwhile(site: SessionSetup, load: Load, found: dict[str, Figures]) -> Iterator[None]:
    """Watch the disks of further nodes, which get new sessions at the low rate."""
    with started(site) as tiers, clients_of(tiers) as clients:
        clients.open("header")
        before, count = _written(tiers), max(1, round(load.rate * load.disk_s))
        clients.begin("run", count=count, rate=load.rate)
        yield
        clients.results()
        found[PIN_DISK] = _written_since(before, per=count)
        clients.check(PIN_DISK)


def _restart_ms(tier: Tier, pins: int) -> float:
    """Kill a node and start it. HAProxy is ready once it has all pins, though it serves earlier."""
    tier.nodes[0].kill()
    began_at = time.monotonic()
    tier.nodes[0].start()
    while not tier.is_ready(0, pins):  # `wait_until` would be up to a tenth late.
        assert time.monotonic() < began_at + PATIENCE_S, f"{tier.name} does not get ready"
        time.sleep(0.025)
    return 1e3 * (time.monotonic() - began_at)


def _help_ms(site: SessionSetup, rounds: int) -> Figures:
    def run(python: str) -> list[float]:
        began_at = time.monotonic()
        argv = [Path(python).with_name("meshlb"), "--help"]
        subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
        return [1e3 * (time.monotonic() - began_at)]

    pythons = ({"beside": site.beside} if site.beside else {}) | {"meshlb": PYTHON}
    return {name: ms for name, (ms,) in in_turn(rounds, pythons, run).items()}


# Tables in Markdown


def _print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _print_head(*titles: str) -> None:
    print()
    _print_row(*titles)
    print("|---|---|" + "--:|" * (len(titles) - 2))


def _print_ratios(title: str, *columns: Figures) -> None:
    """Print a row for each peer: for each of `columns` its figure, meshlb's, and their ratio."""
    for peer in [name for name in columns[0] if name != "meshlb"] or ["–"]:
        cells: list[str] = []
        for figures in columns:
            theirs, ours = figures.get(peer), figures["meshlb"]
            ratio = f"{ours / theirs:.2f}" if theirs and theirs > 0 else "–"
            cells += ["–" if theirs is None else f"{theirs:,.0f}", f"{ours:,.0f}", ratio]
        _print_row(title, peer, *cells)
