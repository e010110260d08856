"""Writes that were confirmed and are gone, when the server that confirmed them is killed.

    --trials N --only meshlb|redis

Clients write without a pause. In each trial a node gets a SIGKILL; the clients go on at the others,
and then all that was ever confirmed is read there. Beside it Redis with a replica, whose primary is
killed in each trial, and for which Sentinel chooses the new one. `away` is the longest time without
a confirmed write.
"""

import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from redis import Redis, RedisError

from tests.bench.frame import Column, chosen, counts, ending, mesh_with_values, print_table
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.ports import free_port
from tests.peers.harness.writers import Writers, redis_client

BEFORE = 500
"""Writes that are confirmed before the kill, and again after it."""
PRIMARY_GONE_MS = 500
POLL_INTERVAL_S = 0.02
LOOPBACK = "127.0.0.1"

COLUMNS = [
    *counts("trials", "confirmed", "lost", "trials with losses"),
    Column("away s", digits=2),
]


@dataclass(slots=True)
class Tally:
    """What the trials have shown."""

    confirmed: int = 0
    lost: list[int] = field(default_factory=list)
    away_s: list[float] = field(default_factory=list)

    def figures(self) -> list[float]:
        bad = sum(lost > 0 for lost in self.lost)
        away_s = statistics.median(self.away_s)
        return [len(self.lost), self.confirmed, sum(self.lost), bad, away_s]


def bench(_: Path, trials: int = 100, only: str = "") -> None:
    rows = {}
    for name, measure in chosen(only, {"meshlb": of_meshlb, "redis": of_redis}).items():
        with tempfile.TemporaryDirectory() as folder:
            tally = Tally()
            measure(Path(folder), trials, tally)
        rows[name] = tally.figures()
        print(name, tally.lost, flush=True)
    print_table("killed under load", COLUMNS, rows)


def trial(tally: Tally, find: Callable[[int], Redis], kill: Callable[[], None]) -> None:
    """Kill somebody under load, and read all that was confirmed."""
    writers = Writers(find, pause_s=0)
    with writers.at_work():
        writers.wait_for_more(BEFORE)
        kill()
        last, seen_at, away_s = writers.written, time.monotonic(), 0.0
        enough = last + BEFORE
        while writers.written < enough:
            time.sleep(POLL_INTERVAL_S)
            if writers.written > last:
                away_s = max(away_s, time.monotonic() - seen_at)
                last, seen_at = writers.written, time.monotonic()
    tally.away_s.append(away_s)
    tally.confirmed += writers.written
    tally.lost.append(len(writers.lost(find(0))))


def of_meshlb(folder: Path, trials: int, tally: Tally) -> None:
    """Three nodes, one killed after the other."""
    mesh, port = mesh_with_values(folder)
    with ending(mesh.nodes):
        for number in range(trials):
            mesh.wait_for_votes()
            victim = mesh.nodes[number % 3]

            def find(attempt: int) -> Redis:
                running = [node for node in mesh.nodes if node.is_running]
                return redis_client(running[attempt % len(running)].redis_host, port)

            trial(tally, find, victim.kill)
            mesh.start_again([victim])


def of_redis(folder: Path, trials: int, tally: Tally) -> None:
    """A primary and a replica; the one that was killed comes back as the other's replica."""
    servers = redis_with_replica(folder)
    watcher = start_sentinel(folder, servers[0].port)
    asked = redis_client(LOOPBACK, watcher.port)

    def primary() -> int:
        return int(asked.sentinel_get_master_addr_by_name("shop")[1])

    with ending([*servers, watcher]):
        for _ in range(trials):
            wait_until(lambda: in_step(servers), "the replica has all")
            wait_until(lambda: len(asked.sentinel_slaves("shop")) == 1, "it is known")
            (killed,) = [server for server in servers if server.port == primary()]
            trial(
                tally,
                lambda attempt: redis_client(LOOPBACK, primary(), answer_s_max=1.0),
                killed.kill,
            )
            backends.start([killed])


def start_sentinel(folder: Path, primary: int) -> Backend:
    """Start what chooses the new primary."""
    port, config = free_port(), folder / "sentinel.conf"
    config.write_text(f"""
port {port}
bind {LOOPBACK}
sentinel monitor shop {LOOPBACK} {primary} 1
sentinel down-after-milliseconds shop {PRIMARY_GONE_MS}
sentinel failover-timeout shop 2000
""")
    watcher = Backend("sentinel", ["redis-server", str(config), "--sentinel"], folder, port)
    backends.start([watcher])
    return watcher


def redis_with_replica(folder: Path) -> list[Backend]:
    """Start a Redis with a log on disk, and another one that copies it."""
    servers = []
    for name in ("redis-1", "redis-2"):
        home, port = folder / name, free_port()
        home.mkdir()
        argv = ["redis-server", "--port", str(port), "--bind", LOOPBACK, "--dir", str(home)]
        servers.append(Backend(name, [*argv, "--appendonly", "yes"], home, port))
    backends.start(servers)
    redis_client(LOOPBACK, servers[1].port).replicaof(LOOPBACK, servers[0].port)
    return servers


def in_step(servers: Sequence[Backend]) -> bool:
    """One is the other's replica, and has copied it."""
    try:
        states = [redis_client(LOOPBACK, server.port).info("replication") for server in servers]
    except RedisError:
        return False
    roles = sorted(state["role"] for state in states)
    return roles == ["master", "slave"] and any(
        state.get("master_link_status") == "up" for state in states
    )
