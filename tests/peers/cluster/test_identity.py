"""To which cluster a node belongs, and to which of two nodes a name."""

import asyncio
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port


def plan() -> Plan:
    return Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret(), mode="strict")


def test_nodes_find_each_other_once_the_only_address_to_join_by_is_gone(tmp_path: Path) -> None:
    mesh = Mesh(tmp_path, plan(), size=4)
    first, *others = mesh.nodes
    for node in mesh.nodes:
        node.write_config(mesh.plan, [first])
    mesh.start_voting()
    mesh.redis(others[0]).set("basket", "full")
    first.terminate()
    mesh.nodes = others
    for node in others:
        node.terminate()
        mesh.start_again([node])
    for node in others:
        node.terminate()
    mesh.start()
    assert [mesh.redis(node).get("basket") for node in others] == ["full"] * 3


def test_two_clusters_that_were_begun_apart_stay_apart_and_say_so(tmp_path: Path) -> None:
    common = plan()
    one, other = Mesh(tmp_path / "one", common, size=2), Mesh(tmp_path / "other", common, size=4)
    other.nodes = other.nodes[2:]
    for number, mesh in enumerate((one, other)):
        for node in mesh.nodes:
            node.write_config(common, mesh.nodes)
        mesh.start_voting()
        mesh.redis(mesh.nodes[0]).set("basket", number)
    stranger = other.nodes[0]
    for node in one.nodes:
        node.write_config(common, [*one.nodes, stranger])
        node.terminate()
        one.start_again([node])
    wait_until(
        lambda: "separate-cluster" in one.nodes[0].output(), "a node says that there is another one"
    )
    for number, mesh in enumerate((one, other)):
        assert [mesh.redis(node).get("basket") for node in mesh.nodes] == [str(number)] * 2
        assert all(len(node.members()) == 2 for node in mesh.nodes)


def test_of_two_nodes_with_one_name_the_second_waits_until_the_first_is_gone(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=1, sticky=[HEADER])
    first, *others = mesh.nodes
    address = f"127.0.0.1:{first.cluster_port}"
    second = Node(first.name, first.folder.parent / "second")
    second.write_config(mesh.plan, mesh.nodes)

    second.start()
    wait_until(lambda: "name" in second.output(), "the second is told that its name is taken")
    for node in others:
        assert known_address(node, first.name) == address
    assert not second.is_ready
    assert asyncio.run(fetch(first.port, fields={"X-Session": "key"})).status == 200

    first.kill()
    wait_until(lambda: second.is_ready, "the name is the second's")
    for node in others:
        wait_until(
            lambda node=node: known_address(node, first.name) == f"127.0.0.1:{second.cluster_port}",
            "it is known at its address",
        )
    assert asyncio.run(fetch(second.port, fields={"X-Session": "key"})).status == 200


def known_address(node: Node, name: str) -> str:
    """Where `node` believes the member of that name to be."""
    members = node.ask("/v1/members")[1]["members"]
    return str(next(member["address"] for member in members if member["name"] == name))
