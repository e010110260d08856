"""Real nodes that cannot ask each other choose the same backends."""

import asyncio
from pathlib import Path

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.sessions import ask_anybody

KEYS = [f"key-{number}" for number in range(60)]


def test_each_node_of_a_pair_alone_gives_a_key_the_same_backend(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    plan = Plan(backends=start_backends("nginx", 3), workers=2, secret=new_secret())
    mesh = Mesh(tmp_path, plan, size=2)
    mesh.start()
    one, other = mesh.nodes
    wait_until(lambda: all(len(node.status()["voters"]) == 2 for node in mesh.nodes), "both vote")
    other.kill()
    mesh.wait_ready()
    chosen = asyncio.run(ask_anybody([one.door], KEYS))
    one.kill()
    mesh.start_again([other])
    assert not other.pins()
    assert asyncio.run(ask_anybody([other.door], sorted(KEYS))) == chosen
