"""Real nodes of this program and of an earlier release, restarted into one another."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from meshlb.cluster.backends.overrides import OVERRIDES_MAX
from meshlb.model import BackendState
from meshlb.store.files import overrides_file
from meshlb.wire.messages import BackendOverride
from meshlb.wire.seal import cluster_label
from tests.peers.cluster.rate_limits import LIMIT, ROUTES, ask, let_in_before_it_knows
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.history import LATEST_RELEASE, RELEASED, RELEASES, compiled
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_anybody
from tests.peers.harness.writers import redis_client

KEYS = [f"key-{number}" for number in range(200)]


@pytest.fixture
def released() -> Path:
    """The first release, out of the history of this repository."""
    return compiled(RELEASED)


@pytest.mark.parametrize(
    "commit",
    [
        RELEASED,
        RELEASES["0.4.0"],
        RELEASES["0.4.1"],
        RELEASES["0.5.0"],
        RELEASES["0.5.1"],
        RELEASES["0.6.0"],
        RELEASES["0.6.1"],
        RELEASES["0.7.0"],
        RELEASES["0.7.1"],
        RELEASES["0.8.0"],
        RELEASES["0.8.1"],
        RELEASES["0.9.0"],
        RELEASES["0.9.1"],
        RELEASES[LATEST_RELEASE],
    ],
    ids=[
        "first",
        "0.4.0",
        "0.4.1",
        "0.5.0",
        "0.5.1",
        "0.6.0",
        "0.6.1",
        "0.7.0",
        "0.7.1",
        "0.8.0",
        "0.8.1",
        "0.9.0",
        "0.9.1",
        "latest",
    ],
)
@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_cluster_goes_over_to_the_other_release_node_by_node_and_moves_no_pin(
    direction: str, commit: str, start_backends: StartBackends, tmp_path: Path
) -> None:
    released = compiled(commit)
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


def test_a_released_cluster_that_is_upgraded_node_by_node_has_values_in_the_end(
    released: Path, tmp_path: Path
) -> None:
    port = free_port()
    old = Plan(tables=lambda node: "", secret=new_secret(), pubsub_port=port)
    new = replace(old, redis_port=port)
    mesh = Mesh(tmp_path, old)
    for node in mesh.nodes:
        node.cwd = released
    mesh.start()
    for node in mesh.nodes:
        assert node.terminate() == 0
        node.cwd = REPOSITORY
        node.write_config(new, mesh.nodes)
        mesh.start_again([node])
    for node in mesh.nodes:
        wait_until(lambda node=node: node.status()["values"]["in_sync"], f"{node.name} has a vote")
    here, elsewhere = (redis_client(node.redis_host, port) for node in mesh.nodes[:2])
    assert here.set("basket", "tea")
    assert elsewhere.get("basket") == "tea"


@pytest.mark.parametrize(
    "release",
    [
        "0.4.0",
        "0.4.1",
        "0.5.0",
        "0.5.1",
        "0.6.0",
        "0.6.1",
        "0.7.0",
        "0.7.1",
        "0.8.0",
        "0.8.1",
        "0.9.0",
        "0.9.1",
        LATEST_RELEASE,
    ],
)
def test_values_are_shared_with_the_latest_release(release: str, tmp_path: Path) -> None:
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
    mesh.nodes[0].cwd = compiled(RELEASES["0.4.1"])
    mesh.start()
    wait_until(lambda: all(len(each.status()["voters"]) == 3 for each in mesh.nodes), "all vote")
    assert asyncio.run(ask(mesh.doors[2], 20)) == {200: 20}
    node = mesh.nodes[restarted]
    node.terminate()
    mesh.start_again([node])
    assert LIMIT - 20 <= let_in_before_it_knows(node.door) < LIMIT


def test_a_cluster_that_is_full_of_dead_orders_recovers_by_upgrading(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    plan = Plan(backends=start_backends("nginx", 2), workers=0, secret=new_secret())
    mesh = Mesh(tmp_path, plan, size=2)
    older, newer = mesh.nodes
    older.cwd = compiled(RELEASES["0.4.1"])
    (older.folder / "state").mkdir(mode=0o700, parents=True, exist_ok=True)
    overrides_file(older.folder / "state", cluster_label(plan.cluster)).save(
        [BackendOverride("app", f"vm-{n}", BackendState.UP, 1, "a") for n in range(OVERRIDES_MAX)]
    )
    mesh.start()
    at_first = asyncio.run(ask_anybody(mesh.doors, KEYS))
    name = plan.backends[0].name
    path, body = f"/v1/pools/app/backends/{name}/state", {"state": "draining"}
    status, answer = newer.ask(path, method="PUT", body=body)
    assert (status, f"is full at {older.name}" in str(answer)) == (409, True)
    assert older.backend_states()[name] == "up"
    assert older.terminate() == 0
    older.cwd = REPOSITORY
    mesh.start_again([older])
    wait_until(lambda: older.backend_states()[name] == "draining", "the drain has arrived")
    assert newer.ask(path, method="PUT", body=body)[0] == 200
    assert asyncio.run(ask_anybody(mesh.doors, KEYS)) == at_first
