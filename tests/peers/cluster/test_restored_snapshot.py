"""A real node that goes back in time, with its disk and its memory."""

import shutil
import signal
from dataclasses import replace
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node, alive
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import pid_of
from tests.peers.harness.writers import redis_client


def test_a_node_that_is_restored_with_its_memory_continues_in_a_new_process(
    start_values: StartMesh, tmp_path: Path
) -> None:
    """The snapshot is a stopped process, while a copy of the node lives on in its place."""
    mesh = start_values()
    *others, node = mesh.nodes
    node.signal(signal.SIGSTOP)
    copy, port = Node(node.name, tmp_path / "copy"), free_port()
    copy.write_config(replace(mesh.plan, redis_port=port), others)
    ignored = shutil.ignore_patterns("lock.mdb")
    shutil.copytree(node.folder / "state", copy.folder / "state", ignore=ignored)
    wait_until(lambda: all(each.members()[node.name] == "dead" for each in others), "it is dead")
    copy.start()
    wait_until(lambda: copy.is_ready and len(alive(copy)) == 3, "the copy takes part")
    client = redis_client(copy.redis_host, port)
    for _ in range(20):
        client.incr("visits")
    copy.terminate()

    node.signal(signal.SIGCONT)
    wait_until(lambda: "upgrade: this process has taken over" in node.output(), "it is replaced")
    mesh.wait_for_votes()
    assert pid_of(node) != node.pid
    assert mesh.redis(node).get("visits") == "20"
    assert "this node's disk was restored" in node.output()
    assert any("a member's disk was restored" in each.output() for each in others)
