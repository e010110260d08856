"""What each kind of work costs with 10,000, 100,000 and a million sessions at three nodes.

    --sizes N N --rows "read,restart" --products meshlb,Redis,etcd --count N --stores FOLDER

A session is a pin and a value of 300 bytes (`filled`); Redis and etcd have only the values. All
sizes of a product run at the same time, and take turns under load. `--stores` keeps the filled
stores for the next run.

CPU is that of all three nodes, including their background work. Heap is that of the largest node
after the work. Bytes to disk are the mean of the nodes, so TMPDIR must be on a disk. The delay is
the longest that any client has waited.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.bench.frame import ending, origins, rows_named
from tests.bench.scale_tiers import FilledTier
from tests.bench.sessions import Clients, clients_of
from tests.bench.usage import heap_bytes
from tests.peers.harness.child import wait_until

NEEDS_INSTALLED_RIVALS = True
IN_USE = 10_000
TURN = 5_000
"""The operations of one size before the next one has its turn."""

PATIENCE_S = 1_800


@dataclass(slots=True)
class Cost:
    """What a tier has spent on so many operations, or on so many sessions."""

    count: int
    cpu_s: float = 0.0
    written_bytes: float = 0.0
    took_s: float = 0.0
    delay_ms: float = 0.0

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
    print("| work | at | CPU (µs each) | to disk (B each) | heap (MB) | time (s) | delay (ms) |")
    for product in products.split(","):
        tiers = [FilledTier(product, size, root, backends, kept) for size in sizes]
        with ending([node for tier in tiers for node in tier.nodes]):
            for tier in tiers:
                tier.wait_ready()
            for title, work in rows_named(rows, WORK).items():
                if product == "meshlb" or title not in ONLY_MESHLB:
                    _print_rows(title, work, tiers, count)


def _print_rows(title: str, work: Work, tiers: list[FilledTier], count: int) -> None:
    with clients_of(tiers) as clients:
        for tier, cost in zip(tiers, work(clients, count), strict=True):
            heap_mb = max(heap_bytes(node.pid) for node in tier.nodes) / 1e6
            print(
                f"| {title} | {tier.name} | {1e6 * cost.cpu_s / cost.count:,.1f}"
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
    costs = [Cost(count) for _ in clients.tiers]
    for left in range(count, 0, -TURN):
        for tier, cost in zip(clients.tiers, costs, strict=True):
            with cost.adding(tier):
                (result,) = clients.run(min(left, TURN), only=tier)
            cost.delay_ms = max(cost.delay_ms, *result["times"])
    return costs


def once(event: Callable[[FilledTier], None], clients: Clients, count: int) -> list[Cost]:
    """Let `event` happen at each tier while a client reads; the cost is for each session."""
    clients.open("readKnown", 1, keys={tier.name: tier.size for tier in clients.tiers})
    costs = [Cost(tier.size) for tier in clients.tiers]
    for tier, cost in zip(clients.tiers, costs, strict=True):
        clients.begin("watch", tier)
        clients.results()
        with cost.adding(tier):
            event(tier)
        clients.begin("unwatch", tier)
        (cost.delay_ms,) = clients.results()
    return costs


def dbsize(tier: FilledTier) -> None:
    assert tier.mesh.redis(tier.nodes[0], answer_s_max=PATIENCE_S).dbsize() >= tier.size


def restart(tier: FilledTier, *, is_empty: bool = False) -> None:
    """Kill the last node, start it, and wait until it has all sessions."""
    node = tier.kill_last()
    if is_empty:
        shutil.rmtree(node.log.parent / "state")
    node.start()
    wait_until(lambda: time.sleep(0.2) or tier.is_ready(2), "it has all", timeout_s=PATIENCE_S)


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
        dbsize(tier)
    clients.open("readKnown", keys={tier.name: tier.size for tier in clients.tiers})
    clients.run(min(count, TURN))
    return costs


WORK: dict[str, Work] = {
    "read": partial(operations, "readKnown"),
    "write": partial(operations, "writeKnown"),
    "uniform read": partial(operations, "readKnown", is_uniform=True),
    "uniform write": partial(operations, "writeKnown", is_uniform=True),
    "DBSIZE": partial(once, dbsize),
    "backup": partial(once, FilledTier.back_up),
    "restart": partial(once, restart),
    "new node": partial(once, partial(restart, is_empty=True)),
    "restore": restore,
    "new pin": partial(operations, "header"),
}
ONLY_MESHLB = {"restore", "DBSIZE", "new node", "new pin"}
