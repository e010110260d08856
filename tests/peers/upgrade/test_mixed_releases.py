"""Real nodes of this program and of an earlier release, restarted into one another."""

import asyncio
from pathlib import Path

import pytest

from tests.peers.cluster.rate_limits import LIMIT, ROUTES, ask, let_in_before_it_knows
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.history import LATEST_RELEASE, RELEASES, compiled
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_anybody

KEYS = [f"key-{number}" for number in range(200)]


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_cluster_goes_over_to_the_other_release_node_by_node_and_moves_no_pin(
    release: str, direction: str, start_backends: StartBackends, tmp_path: Path
) -> None:
    released = compiled(RELEASES[release])
    plan = Plan(backends=start_backends("nginx", 3), secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    first, then = (released, REPOSITORY) if direction == "up" else (REPOSITORY, released)
    for node in mesh.nodes:
        node.cwd = first
    mesh.start()
    at_first = asyncio.run(ask_anybody(mesh.doors, KEYS))
    for node in mesh.nodes:
        assert node.terminate() == 0
        node.cwd = then
        mesh.start_again([node])
        new = [f"{node.name}-{number}" for number in range(100)]
        once, again = (asyncio.run(ask_anybody(mesh.doors, new)) for _ in range(2))
        assert once == again
        assert asyncio.run(ask_anybody(mesh.doors, KEYS)) == at_first
        for other in mesh.nodes:
            assert other.status()["protocol"] == 2
    wait_until(lambda: len({frozenset(node.pins().items()) for node in mesh.nodes}) == 1, "equal")
    for node in mesh.nodes:
        assert node.metric("meshlb_pins_total", outcome="conflict") == 0
        assert _refused_as_messages(node) == 0, node.output()


def _refused_as_messages(node: Node) -> float:
    return node.metric("meshlb_datagrams_refused_total", reason="messages")


@pytest.mark.parametrize("release", RELEASES)
def test_values_are_shared_with_an_earlier_release(release: str, tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, Plan(tables=lambda _: "", secret=new_secret(), redis_port=free_port()))
    mesh.nodes[0].cwd = compiled(RELEASES[release])
    mesh.start_voting()
    for count, node in enumerate(mesh.nodes * 3, start=1):
        with mesh.redis(node) as redis:
            assert redis.incr("visits") == count


@pytest.mark.parametrize("restarted", [0, 1], ids=["older", "newer"])
def test_a_restarted_node_gets_the_counts_of_limits_once_from_the_other_release(
    restarted: int, start_backends: StartBackends, tmp_path: Path
) -> None:
    backends = start_backends("nginx", 1)
    mesh = Mesh(tmp_path, Plan(backends=backends, listener=ROUTES, workers=0, secret=new_secret()))
    mesh.nodes[0].cwd = compiled(RELEASES[LATEST_RELEASE])
    mesh.start()
    wait_until(lambda: all(len(each.status()["voters"]) == 3 for each in mesh.nodes), "all vote")
    assert asyncio.run(ask(mesh.doors[2], 20)) == {200: 20}
    node = mesh.nodes[restarted]
    node.terminate()
    mesh.start_again([node])
    assert LIMIT - 20 <= let_in_before_it_knows(node.door) < LIMIT


def test_a_block_names_the_older_member_which_enforces_it_after_its_upgrade(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    plan = Plan(backends=start_backends("plain", 1), workers=0, secret=new_secret())
    mesh = Mesh(tmp_path, plan, size=2)
    newer, older = mesh.nodes
    older.cwd = compiled(RELEASES["0.10.0"])
    mesh.start()

    def statuses() -> list[int]:
        return [asyncio.run(fetch(door, source="127.1.0.9")).status for door in mesh.doors]

    done = meshlb(newer, "block", "127.1.0.9")
    assert done.returncode == 4
    assert "lb-2, as its release cannot enforce blocks" in done.stderr
    assert "not acknowledged" not in done.stdout
    assert "lb-2 cannot enforce blocks" in meshlb(newer, "block").stderr
    assert statuses() == [403, 200]

    older.terminate()
    older.cwd = REPOSITORY
    mesh.start_again([older])
    assert statuses() == [403, 403]
