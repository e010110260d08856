"""New session keys through HTTP at three nodes: how many a second, at what cost and latency.

    --connections N --seconds N --haproxy

Every request brings a header key that nobody has seen, so it has to be agreed on before it is
answered. First as fast as it goes, then paced at `PACED_PER_S` in total, beside the same pace of
keys that each node knows already: the difference is what the agreement costs a client. Then every
request begins a session by cookie. It waits for nobody and leaves no pin, because the cookie never
comes back. With `--haproxy` its peers are measured as well.

Nothing is pinned to a core: nodes, backends and load share the machine, so the rate is the whole
machine's, and `CPU µs` is the time of all three nodes for each request that was answered.
"""

from collections.abc import Sequence
from pathlib import Path

from tests.bench.frame import Column, ending, mesh_of_three, origins, print_table
from tests.bench.load import answers_to, wrk_command
from tests.bench.proxies import haproxy_peers
from tests.peers.harness.backends import Backend
from tests.peers.harness.mesh import COOKIE, HEADER, Node

PACED_PER_S = 1_000
PACED_CONNECTIONS = 20
"""At each node."""

KNOWN_KEYS = 50
"""Keys that each connection asks for again and again, when nothing is to be claimed."""

COLUMNS = [
    Column("requests/s", digits=0, less_is_better=False),
    Column("CPU µs/request"),
    Column("p50 µs", digits=0),
    Column("p99 µs", digits=0),
    Column("lag max ms"),
]


def bench(root: Path, connections: int = 64, seconds: int = 5, haproxy: bool = False) -> None:
    backends = origins(root, core=None)
    results: dict[str, list[float]] = {}
    if haproxy:
        peers = haproxy_peers(root, backends)
        with ending(peers):
            figures = measure(peers, connections, seconds)
            results |= {f"haproxy, {name}": row for name, row in figures.items()}
    nodes = mesh_of_three(root, backends=backends, sticky=[HEADER, COOKIE]).nodes
    results |= measure(nodes, connections, seconds)
    cookies = load(nodes, "", connections=connections, seconds=seconds)
    results["new cookies, full load"] = cookies
    unclear = sum(
        node.metric("meshlb_pins_total", outcome=outcome)
        for node in nodes
        for outcome in ("provisional", "conflict")
    )
    hedged = sum(node.metric("meshlb_claims_hedged_total") for node in nodes)
    print_table("new header keys through HTTP at three nodes", COLUMNS, results)
    print(f"provisional pins and conflicts: {unclear:.0f}; claims that were hedged: {hedged:.0f}")


def measure(
    nodes: Sequence[Backend | Node], connections: int, seconds: int
) -> dict[str, list[float]]:
    """Figures in the order of `COLUMNS`: at full load, and at `PACED_PER_S` with and without."""
    pause_ms = 1_000 * len(nodes) * PACED_CONNECTIONS // PACED_PER_S
    fast = {"connections": connections}
    slow = {"connections": PACED_CONNECTIONS, "pause_ms": pause_ms}
    load(nodes, "warm", **fast, seconds=1)
    load(nodes, "known", **slow, seconds=2, keys=KNOWN_KEYS)
    return {
        "new keys, full load": load(nodes, "new", **fast, seconds=seconds),
        "known keys, full load": load(nodes, "known", **fast, seconds=seconds, keys=KNOWN_KEYS),
        "new keys, paced": load(nodes, "paced", **slow, seconds=seconds),
        "known keys, paced": load(nodes, "known", **slow, seconds=seconds, keys=KNOWN_KEYS),
    }


def load(
    nodes: Sequence[Backend | Node],
    prefix: str,
    *,
    connections: int,
    seconds: int,
    pause_ms: int = 0,
    keys: int = 0,
) -> list[float]:
    """Load all nodes at the same time; figures in the order of `COLUMNS`.

    Without a `prefix` the requests bring no key at all.
    """
    commands = [
        wrk_command(
            node.port,
            "keys.lua" if prefix else "",
            prefix if keys else f"{prefix}-{number}-",
            pause_ms,
            keys,
            connections=connections,
            seconds=seconds,
        )
        for number, node in enumerate(nodes)
    ]
    lags_s = [0.0]

    def note_lags() -> None:
        for node in nodes:
            if isinstance(node, Node):
                lags_s.append(node.metric("meshlb_loop_lag_seconds"))

    answers = answers_to(commands, nodes, note_lags)
    times_us = answers.p50_us, answers.p99_us
    return [answers.per_s, answers.cpu_us, *times_us, 1e3 * max(lags_s)]
