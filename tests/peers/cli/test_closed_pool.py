"""`meshlb maintenance --all` at real nodes, while the pool's backends change."""

import asyncio

import pytest

from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, with_bytecode
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node, replace_in_file

KEYS = [f"key-{number}" for number in range(6)]


def run(node: Node, *words: str) -> str:
    done = meshlb(node, *words)
    assert done.returncode == 0, done
    return done.stdout + done.stderr


def answers(node: Node) -> list[str]:
    """Return the backend that serves each key at `node`, or else the status."""
    responses = [asyncio.run(fetch(node.door, "/", {"X-Session": key})) for key in KEYS]
    return [each.backend if each.status == 200 else str(each.status) for each in responses]


def add_backend(node: Node, name: str, port: int) -> str:
    """Add a backend to the node's file, and return what the reload prints."""
    heading = "[[pool.app.backend]]\n"
    first = f'{heading}name = "s1"'
    added = f'{heading}name = "{name}"\naddress = "127.0.0.1:{port}"\n'
    replace_in_file(node, (first, added + first))
    return run(node, "reload")


@pytest.mark.parametrize("workers", [0, 2])
def test_a_backend_that_is_added_during_maintenance_of_its_pool_serves_nobody(
    start_mesh: StartMesh, start_backends: StartBackends, workers: int
) -> None:
    *backends, added = start_backends("nginx", 3)
    mesh = start_mesh(size=2, backends=backends, workers=workers)
    first, second = mesh.nodes
    pinned = answers(first)
    assert set(pinned) == {"s1", "s2"}

    run(first, "maintenance", "--all")
    for node in mesh.nodes:
        assert "`meshlb ready --all --pool app`" in add_backend(node, "s3", added.port)
    run(first, "upgrade")
    assert second.terminate() == 0
    mesh.start_again([second])
    for node in mesh.nodes:
        assert node.backend_states()["s3"] == "maintenance"
        assert set(answers(node)) == {"503"}

    run(second, "ready", "--all", "--wait")
    for node in mesh.nodes:
        assert set(node.backend_states().values()) == {"up"}
        assert answers(node) == pinned


def test_a_member_of_the_last_release_opens_the_pool_for_all(
    start_mesh: StartMesh, start_backends: StartBackends
) -> None:
    *backends, added = start_backends("nginx", 3)
    mesh = start_mesh(size=2, backends=backends)
    new, old = mesh.nodes
    assert old.terminate() == 0
    old.cwd = with_bytecode(RELEASES[LATEST_RELEASE])
    mesh.start_again([old])

    run(new, "maintenance", "--all")
    add_backend(new, "s3", added.port)
    assert set(answers(new)) == set(answers(old)) == {"503"}

    run(old, "ready", "--all")
    wait_until(lambda: set(new.backend_states().values()) == {"up"}, "all backends are up")
