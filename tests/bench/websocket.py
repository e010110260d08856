"""WebSocket tunnels beside HAProxy and nginx: round trip, CPU per message, bulk.

    --rounds N --seconds N --proxies haproxy,meshlb

Messages have 64 bytes and are echoed by a backend. CPU is that of everybody who takes part, the
kernel's threads too, less what the same load costs without a proxy.
`added round trip`: one message at a time, the proxy on a core of its own.
`at 4,000/s`: 64 connections in all, paced. `saturated`: 64 connections from two processes, each
with a message under way, to two backends; both cores are busy. `bulk`: what 8 tunnels carry from
the backends, in MB for each second of CPU that the proxy adds.
"""

import os
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.bench.echo import FROM_CLIENT
from tests.bench.frame import LOAD_CORE, PROXY_CORE, Column, chosen, in_turn, print_table
from tests.bench.proxies import PROXIES, side_by_side
from tests.bench.tunnel_load import (
    Spent,
    echo_at,
    load,
    open_tunnel,
    receive_message,
    start_echo,
    take_bulk,
)
from tests.peers.harness.backends import Backend

CONNECTIONS = 64
RATE = 4_000
BULK_CONNECTIONS = 8


COLUMNS = [
    Column("added round trip µs"),
    Column(f"CPU µs/message at {RATE:,}/s"),
    Column("CPU µs/message, saturated"),
    Column("messages/s, saturated", digits=0, less_is_better=False),
    Column("bulk MB/CPU-second", digits=0, less_is_better=False),
]


def bench(root: Path, rounds: int = 5, seconds: float = 2.0, proxies: str = "") -> None:
    backends = start_echo(root)
    started = side_by_side(root, chosen(proxies, PROXIES), backends)

    def measure(proxy: Backend) -> list[float]:
        direct = Figures.of([backend.port for backend in backends], seconds, backends)
        through = Figures.of([proxy.port] * len(backends), seconds, backends, proxy)
        return through.beyond(direct)

    title = f"WebSocket tunnels, {len(FROM_CLIENT)}-byte frames"
    print_table(title, COLUMNS, in_turn(rounds, started, measure))


class Figures:
    """Of one round through one proxy, or without any."""

    def __init__(self, paced: Spent, saturated: Spent, bulk: Spent, round_trip_us: float) -> None:
        self.round_trip_us = round_trip_us
        self.paced_us = paced.cpu_s / paced.moved * 1e6
        self.saturated_us = saturated.cpu_s / saturated.moved * 1e6
        self.messages_per_s = saturated.moved / saturated.took_s
        self.bulk_s_per_mb = bulk.cpu_s / bulk.moved * 1e6

    @classmethod
    def of(
        cls,
        ports: Sequence[int],
        seconds: float,
        backends: Sequence[Backend],
        proxy: Backend | None = None,
    ) -> Figures:
        """The same load at each of `ports`, in which `backends` and perhaps `proxy` take part."""
        each, bulk_each = CONNECTIONS // len(ports), BULK_CONNECTIONS // len(ports)
        with on_separate_cores(proxy, backends):
            alone_us = round_trip_us(ports[0], seconds)
        return cls(
            load(ports, echo_at(RATE / len(ports)), connections=each, seconds=seconds),
            load(ports, echo_at(0), connections=each, seconds=seconds),
            load(ports, take_bulk, connections=bulk_each, seconds=seconds, path="/bulk"),
            alone_us,
        )

    def beyond(self, direct: Figures) -> list[float]:
        """What the proxy adds, in the order of the columns."""
        return [
            self.round_trip_us - direct.round_trip_us,
            self.paced_us - direct.paced_us,
            self.saturated_us - direct.saturated_us,
            self.messages_per_s,
            1 / max(self.bulk_s_per_mb - direct.bulk_s_per_mb, 1e-6),
        ]


@contextmanager
def on_separate_cores(proxy: Backend | None, backends: Sequence[Backend]) -> Iterator[None]:
    """The proxy on one core; load and backends on the other."""
    everywhere = os.sched_getaffinity(0)
    places = {0: LOAD_CORE, **{backend.pid: LOAD_CORE for backend in backends}}
    if proxy is not None:
        places[proxy.pid] = PROXY_CORE
    for pid, core in places.items():
        os.sched_setaffinity(pid, {core})
    try:
        yield
    finally:
        for pid in places:
            os.sched_setaffinity(pid, everywhere)


def round_trip_us(port: int, seconds: float) -> float:
    """The median round trip of one message at a time over one connection."""
    took_s = []
    with open_tunnel(port) as client:
        end = time.perf_counter() + seconds
        while (begin := time.perf_counter()) < end:
            client.sendall(FROM_CLIENT)
            receive_message(client)
            took_s.append(time.perf_counter() - begin)
    return statistics.median(took_s) * 1e6
