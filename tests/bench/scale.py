"""What each kind of work costs with 10,000, 100,000 and a million sessions at three nodes.

    --sizes N N --rows "read,restart" --products meshlb,Redis,etcd --count N --stores FOLDER

A session is a pin and a value of 300 bytes (`filled`); Redis and etcd have only the values. All
sizes of a product run at the same time, and take turns under load. `--stores` keeps the filled
stores for the next run.

CPU and bytes are for each operation, or for each session if the work concerns all of them. CPU is
that of all three nodes; `net` is less the background work, as measured while other sizes have their
turn. Bytes to disk are the mean of the nodes, so TMPDIR must be on a disk. Heap is that of the
largest node after the work. The delay is the longest that one of 63 clients has waited; during an
event such as a restart, a single client reads at the first node.
"""

import math
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from meshlb.store.pins.pin_journal import batch_size
from tests.bench.frame import ending, origins, rows_named
from tests.bench.scale_tiers import PATIENCE_S, FilledTier, wait_calmly
from tests.bench.sessions import Clients, clients_of
from tests.bench.usage import heap_bytes

NEEDS_INSTALLED_RIVALS = True
IN_USE = 10_000
TURN = 5_000
"""The operations of one size before the next one has its turn."""

EXPIRING = 2_000


@dataclass(slots=True)
class Cost:
    """What a tier has spent on so many operations, or on so many sessions."""

    count: int
    cpu_s: float = 0.0
    written_bytes: float = 0.0
    took_s: float = 0.0
    delay_ms: float = 0.0
    idle_cores: float = 0.0

    @contextmanager
    def adding(self, tier: FilledTier) -> Iterator[None]:
        """Add what the tier spends within the block."""
        cpu_s, written_bytes, began = tier.cpu_s(), tier.written_bytes(), time.monotonic()
        yield
        self.cpu_s += tier.cpu_s() - cpu_s
        self.written_bytes += tier.written_bytes() - written_bytes
        self.took_s += time.monotonic() - began


Work = Callable[[Clients, int], list[Cost]]
"""Does one kind of work at all tiers of the clients, and returns the cost at each."""


def bench(
    root: Path,
    *,
    sizes: tuple[int, ...] = (10_000, 100_000, 1_000_000),
    rows: str = "",
    products: str = "meshlb,Redis,etcd",
    count: int = 50_000,
    stores: str = "",
) -> None:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    backends, kept = origins(root, core=None), Path(stores or root)
    print("| work | at | CPU (µs) | net (µs) | to disk (B) | heap (MB) | time (s) | delay (ms) |")
    for product in products.split(","):
        tiers = [FilledTier(product, size, root, backends, kept) for size in sizes]
        with ending([node for tier in tiers for node in tier.nodes]):
            for tier in tiers:
                tier.wait_ready()
            for title, work in rows_named(rows, WORK).items():
                if title not in LEFT_OUT.get(product, ()):
                    _print_rows(title, work, tiers, count)


def _print_rows(title: str, work: Work, tiers: list[FilledTier], count: int) -> None:
    with clients_of(tiers) as clients:
        for tier, cost in zip(tiers, work(clients, count), strict=True):
            heap_mb = max(heap_bytes(node.pid) for node in tier.nodes) / 1e6
            print(
                f"| {title} | {tier.name} | {1e6 * cost.cpu_s / cost.count:,.1f}"
                f" | {1e6 * (cost.cpu_s - cost.idle_cores * cost.took_s) / cost.count:,.1f}"
                f" | {cost.written_bytes / cost.count:,.0f} | {heap_mb:,.0f}"
                f" | {cost.took_s:.1f} | {cost.delay_ms:,.0f} |",
                flush=True,
            )
        clients.check(title)


def operations(kind: str, clients: Clients, count: int, *, is_uniform: bool = False) -> list[Cost]:
    """Run `count` steps of a kind of client in `sessions.js`, after one with each key in use."""
    keys = {it.name: it.size if is_uniform else min(it.size, IN_USE) for it in clients.tiers}
    clients.open(kind, keys=keys)
    clients.run(min(count, IN_USE))
    return _in_turns(clients, [count] * len(keys))


def _in_turns(clients: Clients, counts: list[int]) -> list[Cost]:
    turns = math.ceil(max(counts) / TURN)
    costs = [Cost(count // turns * turns) for count in counts]
    totals = [Cost(0) for _ in counts]
    with ExitStack() as stack:
        for tier, total in zip(clients.tiers, totals, strict=True):
            stack.enter_context(total.adding(tier))
        for tier, cost in [*zip(clients.tiers, costs, strict=True)] * turns:
            with cost.adding(tier):
                (result,) = clients.run(cost.count // turns, only=tier)
            cost.delay_ms = max(cost.delay_ms, *result["times"])
        time.sleep(1)
    for cost, total in zip(costs, totals, strict=True):
        cost.written_bytes = total.written_bytes
        cost.idle_cores = (total.cpu_s - cost.cpu_s) / (total.took_s - cost.took_s)
    return costs


def once(event: Callable[[FilledTier], None], clients: Clients, count: int) -> list[Cost]:
    """Let `event` happen at each tier while a client reads; the cost is for each session."""
    return [_watched(clients, tier, partial(event, tier), tier.size) for tier in clients.tiers]


def _watched(clients: Clients, tier: FilledTier, event: Callable[[], None], count: int) -> Cost:
    clients.open("readKnown", 1, keys={each.name: each.size for each in clients.tiers})
    clients.begin("watch", tier)
    clients.results()
    with (cost := Cost(count)).adding(tier):
        event()
    clients.begin("unwatch", tier)
    (cost.delay_ms,) = clients.results()
    return cost


def expiry(clients: Clients, count: int) -> list[Cost]:
    """Let more values expire in one moment, and wait until they are deleted."""
    costs = []
    for tier in clients.tiers:
        until, in_s = 0, 5
        while until <= time.time():  # Try again if storing them took too long.
            until, in_s = int(time.time()) + in_s, 4 * in_s
            tier.add(range(tier.size, tier.size + EXPIRING), until)
        time.sleep(max(0, until - time.time()))
        deleted = partial(wait_calmly, tier.has_deleted_added, "they are deleted")
        costs.append(_watched(clients, tier, deleted, EXPIRING))
    return costs


def new_pins(clients: Clients, count: int) -> list[Cost]:
    """Begin as many sessions as it takes each table to write one whole batch of its journal."""
    clients.open("header", keys={tier.name: tier.size for tier in clients.tiers})
    counts = []
    for tier in clients.tiers:
        pins = 0
        while pins < (batch := batch_size(tier.size + pins, sys.maxsize)):
            pins = batch
        clients.run(pins // 6, only=tier)  # So many may come while a batch is being written.
        counts.append(pins)
    return _in_turns(clients, counts)


def dbsize(tier: FilledTier) -> None:
    assert tier.mesh.redis(tier.nodes[0], answer_s_max=PATIENCE_S).dbsize() >= tier.size


def restart(tier: FilledTier, *, is_empty: bool = False) -> None:
    """Kill the last node, start it, and wait until it has all sessions."""
    node = tier.kill_last()
    if is_empty:
        shutil.rmtree(node.log.parent / "state")
    node.start()
    tier.wait_ready()


def restore(clients: Clients, count: int) -> list[Cost]:
    """Load a backup into empty nodes, while a client writes a key of its own."""
    costs = [Cost(tier.size) for tier in clients.tiers]
    for tier, cost in zip(clients.tiers, costs, strict=True):
        tier.back_up()
        tier.lose_all()
        redis = tier.mesh.redis(tier.nodes[0], answer_s_max=PATIENCE_S)
        with cost.adding(tier), ThreadPoolExecutor() as threads:
            loading = threads.submit(tier.load_backup)
            while not wait([loading], timeout=0.1).done:
                began = time.monotonic()
                redis.set("own", began)
                cost.delay_ms = max(cost.delay_ms, 1_000 * (time.monotonic() - began))
        loading.result()
        redis.delete("own")
        assert tier.nodes[0].status()["pins"] >= tier.size, "the restore has lost pins"
        dbsize(tier)
    clients.open("readKnown", keys={tier.name: tier.size for tier in clients.tiers})
    clients.run(min(count, TURN))
    return costs


WORK: dict[str, Work] = {
    "read": partial(operations, "readKnown"),
    "write": partial(operations, "writeKnown"),
    "uniform read": partial(operations, "readKnown", is_uniform=True),
    "uniform write": partial(operations, "writeKnown", is_uniform=True),
    "expiry": expiry,
    "DBSIZE": partial(once, dbsize),
    "backup": partial(once, FilledTier.back_up),
    "restart": partial(once, restart),
    "new node": partial(once, partial(restart, is_empty=True)),
    "restore": restore,
    "new pin": new_pins,
}
ONLY_MESHLB = {"restore", "DBSIZE", "new node", "new pin"}
LEFT_OUT = {"etcd": ONLY_MESHLB, "Redis": ONLY_MESHLB | {"expiry"}}
"""Redis finds expired keys by sampling, which takes many minutes for a few among many."""
