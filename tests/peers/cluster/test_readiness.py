"""Nodes that stay are ready all the time, while another node comes or goes."""

import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node, alive

KEYS = 2_000
"""Enough values that a comparison of two nodes outlasts several polls."""


@contextmanager
def always_ready(nodes: Sequence[Node]) -> Iterator[None]:
    """Poll `/readyz` of `nodes` during the block, and fail if one was not ready."""
    failures = set()
    has_ended = threading.Event()

    def poll(node: Node) -> None:
        while not has_ended.wait(0.005):
            status, body = node.ask("/readyz")
            if status != 200:
                failures.add(f"{node.name}: {body}")

    with ThreadPoolExecutor(len(nodes)) as pool:
        polls = [pool.submit(poll, node) for node in nodes]
        try:
            yield
        finally:
            has_ended.set()
    for finished in polls:
        finished.result()
    assert not failures


def store_sessions(mesh: Mesh) -> None:
    with mesh.redis(mesh.nodes[0]) as client:
        pipeline = client.pipeline(transaction=False)
        for number in range(KEYS):
            pipeline.set(f"session:{number}", "x" * 300)
        pipeline.execute()


def wait_for_voters(nodes: Sequence[Node]) -> None:
    """Wait until `nodes` are the voters, and have compared their values."""

    def are_voters() -> bool:
        values = [node.status()["values"] for node in nodes]
        return all(len(each["voters"]) == len(nodes) and each["in_sync"] for each in values)

    wait_until(are_voters, f"{len(nodes)} nodes vote")


@pytest.mark.parametrize("size", [2, 3, 4])
def test_nodes_stay_ready_while_another_is_retired_and_a_new_one_joins(
    start_values: StartMesh, size: int
) -> None:
    mesh = start_values(size=size)
    *staying, replaced = mesh.nodes
    store_sessions(mesh)
    with always_ready(staying):
        assert replaced.ask("/v1/retire", method="POST")[0] < 300
        wait_for_voters(staying)
        wait_until(lambda: not replaced.is_running, "the retired node has ended")
        shutil.rmtree(replaced.folder / "state")
        mesh.start_again([replaced])
        wait_for_voters(mesh.nodes)


@pytest.mark.parametrize(
    ("size", "lost_numbers", "how"),
    [
        (2, [0], "kill"),
        (2, [1], "kill"),
        (2, [0], "terminate"),
        (3, [0], "kill"),
        (3, [0, 1], "terminate"),
    ],
)
def test_nodes_stay_ready_while_others_end_and_return(
    start_values: StartMesh, size: int, lost_numbers: list[int], how: str
) -> None:
    mesh = start_values(size=size)
    lost = [mesh.nodes[number] for number in lost_numbers]
    staying = [node for node in mesh.nodes if node not in lost]
    store_sessions(mesh)
    with always_ready(staying):
        for node in lost:
            getattr(node, how)()
        wait_until(lambda: len(alive(staying[0])) == len(staying), "the others are missed")
        mesh.start_again(lost)
        mesh.wait_for_votes()
