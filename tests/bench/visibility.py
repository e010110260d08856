"""How soon all nodes know a pin after its client has the answer: three real nodes.

    --probes N --rate KEYS_PER_S --seconds N

A client asks one node with a new key, and the moment that it has the answer the tables of the two
others are read, again and again, until the pin is there. They are read from outside, where a node
keeps them in shared memory: what is committed there is what that node routes by. First with
nothing else to do, then while other clients bring new keys to all three nodes, `--rate` a second if
the machine keeps up with that, and for `--seconds` at most.
"""

import base64
import socket
import statistics
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from meshlb.core.affinity.keys.session_key import hash_key
from meshlb.core.configuration.keyring import first_hash_key
from meshlb.model import ClusterSecret, KeySource, PoolName
from meshlb.store.pins.reading import PinReader
from tests.bench.frame import counts, mesh_of_three, origins, print_table
from tests.bench.load import wrk_command
from tests.peers.harness.mesh import HEADER, Node

PAUSE_S = 0.005
"""Between two probes."""

GIVE_UP_S = 5.0
LOAD_CONNECTIONS = 100
"""At each node."""

READ_BYTES = 65_536

COLUMNS = counts("p50 µs", "p90 µs", "p99 µs", "max µs")


def bench(root: Path, probes: int = 500, rate: int = 5_000, seconds: int = 60) -> None:
    mesh = mesh_of_three(root, backends=origins(root, core=None), sticky=[HEADER])
    nodes, secret = mesh.nodes, mesh.plan.secret
    with ExitStack() as stack:
        tables = [stack.enter_context(closing(PinReader(node.folder / "state"))) for node in nodes]
        probe(nodes, tables, secret, "warm", 50)
        results = {"idle": probe(nodes, tables, secret, "idle", probes)}
        with loaded(nodes, rate, seconds):
            before, began = new_pins(nodes), time.perf_counter()
            figures = probe(nodes, tables, secret, "busy", probes)
            reached = (new_pins(nodes) - before) / (time.perf_counter() - began)
        results[f"under {reached:,.0f} new keys/s"] = figures
    print_table("from the answer until both other nodes know the pin", COLUMNS, results)


def probe(
    nodes: Sequence[Node], tables: Sequence[PinReader], secret: str, prefix: str, probes: int
) -> list[float]:
    """Figures in the order of `COLUMNS`."""
    key_secret = first_hash_key(ClusterSecret(base64.b64decode(secret)))
    took_us: list[float] = []
    with ExitStack() as stack:
        clients: list[Any] = [
            stack.enter_context(closing(socket.create_connection(("127.0.0.1", node.port))))
            for node in nodes
        ]
        for number in range(probes):
            place = number % len(nodes)
            value = f"{prefix}-{number}".encode()
            key = hash_key(key_secret, PoolName("app"), KeySource.HEADER, "X-Session", value)
            others = [table for table in tables if table is not tables[place]]
            clients[place].sendall(b"GET / HTTP/1.1\r\nHost: a\r\nX-Session: %b\r\n\r\n" % value)
            answer = clients[place].recv(READ_BYTES)
            answered_at = time.perf_counter()
            assert answer.startswith(b"HTTP/1.1 200"), answer
            while not all(table.get(key) for table in others):
                assert time.perf_counter() - answered_at < GIVE_UP_S, "it never becomes visible"
            took_us.append(1e6 * (time.perf_counter() - answered_at))
            time.sleep(PAUSE_S)
    cuts = statistics.quantiles(took_us, n=100)
    return [cuts[49], cuts[89], cuts[98], max(took_us)]


def new_pins(nodes: Sequence[Node]) -> float:
    """Since the start, by the nodes' own count."""
    return sum(node.metric("meshlb_pins_total", outcome="new") for node in nodes)


@contextmanager
def loaded(nodes: Sequence[Node], rate: int, seconds: int) -> Iterator[None]:
    """New keys at every node, `rate` a second in total."""
    pause_ms = 1_000 * len(nodes) * LOAD_CONNECTIONS // rate
    loads = [
        subprocess.Popen(
            wrk_command(
                node.port,
                "keys.lua",
                f"l{number}-",
                pause_ms,
                0,
                connections=LOAD_CONNECTIONS,
                seconds=seconds,
            ),
            stdout=subprocess.DEVNULL,
        )
        for number, node in enumerate(nodes)
    ]
    try:
        time.sleep(1.0)
        yield
    finally:
        for load in loads:
            load.kill()
            load.wait()
