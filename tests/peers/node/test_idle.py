"""Nodes without clients sleep."""

import time

from tests.bench.usage import Scheduling
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until

WAKE_UPS_PER_S_MAX = 22
"""A node with two workers wakes some 15 times a second; one timer of 0.1 s adds up to ten."""


def test_an_idle_node_with_workers_wakes_rarely(start_mesh: StartMesh) -> None:
    node = start_mesh(nginx=1, workers=2).nodes[0]

    def sleeps() -> bool:
        began_at, before = time.monotonic(), Scheduling.of(node).sleeps
        time.sleep(2)
        wake_ups = Scheduling.of(node).sleeps - before
        print(per_s := wake_ups / (time.monotonic() - began_at), "wake-ups a second")
        return per_s <= WAKE_UPS_PER_S_MAX

    wait_until(sleeps, "the node comes to rest")
