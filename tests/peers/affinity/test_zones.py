"""Two sites with a backend each, or two: where sessions begin, and where they stay."""

import asyncio
from collections.abc import Iterable

from tests.peers.conftest import StartBackends, StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import Connection
from tests.peers.harness.mesh import HEADER, Mesh, Node

PLACES = {
    "lb-1": 'zone = "east"',
    "lb-2": 'zone = "west"',
    "s1": 'zone = "east"',
    "s2": 'zone = "east"',
    "s3": 'zone = "west"',
    "s4": "backup = true",
}


def ask(node: Node, keys: Iterable[str]) -> dict[str, str]:
    """The backend that answers each key."""

    async def ask_all() -> dict[str, str]:
        async with await Connection.open(node.door) as connection:
            return {
                key: (await connection.request(fields={"X-Session": key})).backend for key in keys
            }

    return asyncio.run(ask_all())


def keys(name: str) -> list[str]:
    return [f"{name}-{number}" for number in range(20)]


def wait_for(mesh: Mesh, **states: str) -> None:
    """Return once all nodes see the backends in these states."""
    for node in mesh.nodes:
        wait_until(
            lambda node=node: states.items() <= node.backend_states().items(),
            f"{node.name} sees {states}",
        )


def test_sessions_begin_in_the_zone_of_their_node_and_stay_there(
    start_backends: StartBackends, start_mesh: StartMesh
) -> None:
    backends = start_backends("nginx", 4)
    mesh = start_mesh(backends=backends, sticky=[HEADER], own=PLACES, workers=2)
    east, west, nowhere = mesh.nodes

    # Whichever node is the primary of a key, it is the zone of the one that was asked that counts.
    begun = {}
    for node, there in ((east, {"s1", "s2"}), (west, {"s3"}), (nowhere, {"s1", "s2", "s3"})):
        begun |= (found := ask(node, keys(node.name)))
        assert set(found.values()) == there
    for node in mesh.nodes:
        assert ask(node, begun) == begun

    # A zone without a backend goes to the other one, and its sessions stay when it is back.
    backends[2].kill()
    wait_for(mesh, s3="down")
    moved = ask(west, keys("moved"))
    assert set(moved.values()) == {"s1", "s2"}
    assert west.metric("meshlb_pool_reserve_used", pool="app", reserve="zone") == 1
    for backend in backends[:2]:
        backend.kill()
    wait_for(mesh, s1="down", s2="down")
    late = ask(east, keys("late"))
    assert set(late.values()) == {"s4"}
    assert east.metric("meshlb_pool_reserve_used", pool="app", reserve="backup") == 1

    backends[2].start()
    wait_for(mesh, s3="up")
    assert set(ask(east, keys("far")).values()) == {"s3"}
    assert ask(west, late) == late
    _, told = east.ask("/v1/pools")
    assert {each["name"]: each["reserve"] for each in told["pools"][0]["backends"]} == {
        "s1": "",
        "s2": "",
        "s3": "",
        "s4": "in reserve, as a backup",
    }
