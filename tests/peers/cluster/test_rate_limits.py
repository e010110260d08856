"""Three nodes that count the requests of a client together."""

import asyncio
import time

import pytest

from tests.peers.cluster.rate_limits import LIMIT, ROUTES, ask, is_refused, let_in_before_it_knows
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import replace_in_file
from tests.peers.harness.upgrades import node_is_ready, order


def test_a_client_has_one_limit_at_all_nodes_and_none_takes_it_along(start_mesh: StartMesh) -> None:
    mesh = start_mesh(nginx=1, listener=ROUTES, workers=0)
    assert asyncio.run(ask(mesh.doors[0], LIMIT + 5)) == {200: LIMIT, 429: 5}
    for door in mesh.doors[1:]:
        assert let_in_before_it_knows(door) < LIMIT / 2
    assert mesh.nodes[0].metric("meshlb_requests_beyond_limits_total", limit="rate") == 5
    mesh.nodes[0].kill()
    assert asyncio.run(ask(mesh.doors[0], 3)) == {429: 3}
    mesh.start_again(mesh.nodes[:1])
    assert let_in_before_it_knows(mesh.doors[0]) < LIMIT / 2


def test_the_workers_of_all_nodes_count_together(start_mesh: StartMesh) -> None:
    mesh = start_mesh(nginx=1, listener=ROUTES, workers=2, size=2)
    let_in = 0
    while not all(is_refused(door) for door in mesh.doors for _ in range(8)):
        let_in += asyncio.run(ask(mesh.doors[0], 1))[200]
    assert let_in <= 4 * LIMIT
    mesh.nodes[1].kill()
    mesh.start_again(mesh.nodes[1:])
    assert let_in_before_it_knows(mesh.doors[1]) < LIMIT / 2


@pytest.mark.parametrize("workers", [0, 2])
def test_a_failed_upgrade_counts_no_request_twice(start_mesh: StartMesh, workers: int) -> None:
    mesh = start_mesh(nginx=1, listener=ROUTES, workers=workers, size=2)
    node = mesh.nodes[1]
    assert asyncio.run(ask(node.door, 20)) == {200: 20}
    replace_in_file(node, (node.cluster_address, f"127.0.0.1:{mesh.plan.backends[0].port}"))
    assert asyncio.run(order(node))[0] == 202
    wait_until(lambda: "upgrade failed" in node.output(), "the upgrade fails")
    wait_until(lambda: node_is_ready(node), "the node serves again")
    mesh.wait_ready()
    for door in mesh.doors * 5:
        time.sleep(0.2)  # The nodes exchange their counts meanwhile.
        assert not is_refused(door)
    assert let_in_before_it_knows(node.door) < LIMIT / 2, "the counts are not lost either"


def test_the_whole_limit_is_left_after_a_node_is_killed(start_mesh: StartMesh) -> None:
    victim, node, _ = start_mesh(nginx=1, listener=ROUTES, workers=0).nodes
    victim.kill()
    wait_until(lambda: node.members()[victim.name] == "dead", "it is known to be dead")
    assert asyncio.run(ask(node.door, LIMIT + 5)) == {200: LIMIT, 429: 5}
