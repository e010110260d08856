"""How long does a Redis client wait at a healthy node when another member freezes?

    --rounds N --seconds S

lb-1 and lb-2 each write a session, and lb-2 then gets SIGSTOP. A client at lb-1 goes on to use both
sessions. The table has its longest wait for one command, as the median and maximum of the rounds.
"""

import signal
import statistics
import time
from pathlib import Path

from tests.bench.frame import ending
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port

HAS_RIVALS = False

LAYOUTS = {"two nodes": (2, ""), "two nodes and a witness": (3, "lb-3"), "three nodes": (3, "")}
"""The number of members, and the witness among them."""

RECOVERY_S = 5.0


def bench(root: Path, rounds: int = 5, seconds: float = 6.0) -> None:
    print(f"{'layout':<26}{'median (s)':>12}{'maximum (s)':>13}")
    for number, (layout, (size, witness)) in enumerate(LAYOUTS.items()):
        plan = Plan(
            secret=new_secret(), witness=witness, redis_port=free_port(), tables=lambda _: ""
        )
        mesh = Mesh(root / str(number), plan, size=size)
        with ending(mesh.nodes):
            mesh.start_voting()
            waits_s = [_longest_wait_s(mesh, seconds) for _ in range(rounds)]
        print(f"{layout:<26}{statistics.median(waits_s):>12.2f}{max(waits_s):>13.2f}", flush=True)


def _longest_wait_s(mesh: Mesh, seconds: float) -> float:
    healthy, frozen = mesh.nodes[:2]
    time.sleep(RECOVERY_S)
    mesh.wait_for_votes()
    store = mesh.redis(healthy)
    store.set("own", "login")
    mesh.redis(frozen).set("shared", "login")
    frozen.signal(signal.SIGSTOP)
    longest_s, end = 0.0, time.monotonic() + seconds
    try:
        while time.monotonic() < end:
            for command in (("GET", "shared"), ("SET", "shared", "x"), ("SET", "own", "x")):
                started_at = time.monotonic()
                store.execute_command(*command)
                longest_s = max(longest_s, time.monotonic() - started_at)
            time.sleep(0.02)
    finally:
        frozen.signal(signal.SIGCONT)
    return longest_s
