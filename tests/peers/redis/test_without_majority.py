"""In the default mode, a node without the majority sends Redis clients away, and a pair goes on."""

import socket
from contextlib import closing, suppress
from pathlib import Path

import pytest
from redis import RedisError

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.disk import HangingDisk, SmallDisk
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade
from tests.peers.harness.writers import Writers


def new_pair(folder: Path, mode: str = "") -> Mesh:
    plan = Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret(), mode=mode)
    return Mesh(folder, plan, size=2)


def writers_at(mesh: Mesh) -> Writers:
    return Writers(lambda attempt: mesh.redis(mesh.nodes[attempt % len(mesh.nodes)]))


def refuses_connections(mesh: Mesh, node: Node) -> bool:
    try:
        socket.create_connection((node.redis_host, mesh.plan.redis_port)).close()
    except ConnectionRefusedError:
        return True
    except ConnectionResetError:
        pass  # The port is closing just now.
    return False


def wait_for_value(mesh: Mesh, node: Node, key: str, expected: str | None) -> None:
    """Wait until the node answers; it may refuse until then, but give no other value."""

    def answers() -> bool:
        with suppress(RedisError):
            assert mesh.redis(node).get(key) == expected
            return True
        return False

    wait_until(answers, f"{node.name} serves {key}")


def wait_for_casting_vote(mesh: Mesh, holder: Node) -> None:
    for node in mesh.nodes:
        wait_until(
            lambda node=node: node.status()["values"]["casting_voter"] == holder.name,
            f"{node.name} knows that {holder.name} has the casting vote",
        )


def test_the_last_of_three_nodes_closes_its_port_also_through_an_upgrade(start_values: StartMesh):
    mesh = start_values()
    last, *others = mesh.nodes
    client = mesh.redis(last)
    client.set("basket", "tea")
    with closing(client.pubsub()) as subscriber:
        subscriber.subscribe("news")
        for node in others:
            assert node.terminate() == 0
        wait_until(lambda: refuses_connections(mesh, last), "the port is closed")
        wait_until(lambda: last.metric("meshlb_pubsub_clients") == 0, "all clients are gone")
    assert meshlb(last, "reload").returncode == 0
    assert last.is_ready

    upgrade(last)
    wait_until(lambda: refuses_connections(mesh, last), "the new process closes it too")
    others[0].start_and_wait()
    wait_for_value(mesh, last, "basket", "tea")


def test_a_site_that_never_stored_a_key_goes_on_publishing_alone(start_values: StartMesh):
    mesh = start_values()
    last, *others = mesh.nodes
    for node in others:
        assert node.terminate() == 0
    with pytest.raises(RedisError, match="too few members"):
        mesh.redis(last).get("basket")
    with closing(mesh.redis(last).pubsub(ignore_subscribe_messages=True)) as subscriber:
        subscriber.subscribe("news")
        wait_until(lambda: mesh.redis(last).publish("news", "alone") == 1, "it has a subscriber")
        assert next(subscriber.listen())["data"] == "alone"


def test_a_pair_goes_on_through_restarts_and_the_crash_of_its_second_voter(tmp_path: Path):
    mesh = new_pair(tmp_path)
    first, second = mesh.nodes
    mesh.start_voting()
    writers = writers_at(mesh)
    with writers.at_work():
        for node, end in ((first, Node.terminate), (second, Node.terminate), (second, Node.kill)):
            writers.wait_for_more()
            end(node)
            writers.wait_for_more()
            mesh.start_again([node])
            wait_for_casting_vote(mesh, first)
        upgrade(first)
        writers.wait_for_more()
        wait_for_casting_vote(mesh, first)
    for node in mesh.nodes:
        assert writers.lost(mesh.redis(node)) == []
        assert node.status()["voters"] == ["lb-1", "lb-2"]
        assert "refusing Redis clients" not in node.output()


def test_a_pair_waits_for_its_first_voter_and_a_forgotten_one_revives_nothing(tmp_path: Path):
    mesh = new_pair(tmp_path)
    first, second = mesh.nodes
    mesh.start_voting()
    mesh.redis(first).set("session", "logged in")
    assert "if lb-1 crashes or loses power, Redis clients wait" in " ".join(
        meshlb(second, "status").stdout.split()
    )
    first.kill()
    wait_until(lambda: refuses_connections(mesh, second), "the port is closed")
    wait_until(
        lambda: "Redis clients are refused until lb-1 is back" in meshlb(second, "status").stdout,
        "the status says why",
    )
    wait_until(lambda: meshlb(second, "forget", "lb-1", "--yes").returncode == 0, "it is forgotten")
    wait_for_value(mesh, second, "session", "logged in")
    mesh.redis(second).delete("session")

    mesh.start_again([first])
    mesh.wait_for_votes()
    assert [mesh.redis(node).get("session") for node in mesh.nodes] == [None, None]
    assert "an operator has forgotten this node" in first.output()
    assert any((first.folder / "state/given-up").iterdir())


@pytest.mark.parametrize("sick_index", [0, 1])
@pytest.mark.parametrize("fault", ["full", "hung"])
def test_a_pair_goes_on_while_either_disk_fails(tmp_path: Path, fault: str, sick_index: int):
    mesh = new_pair(tmp_path)
    sick, healthy = mesh.nodes[sick_index], mesh.nodes[1 - sick_index]
    disk = (
        SmallDisk(sick.folder / "state", size="64m") if fault == "full" else HangingDisk(tmp_path)
    )
    disk.use(sick)
    mesh.start_voting()
    writers = writers_at(mesh)
    with writers.at_work():
        writers.wait_for_more()
        if fault == "full":
            disk.fill()

            def has_failed() -> bool:
                with suppress(RedisError):
                    mesh.redis(healthy).set(f"large:{writers.written}", bytes(500_000), ex=5)
                return not sick.status()["values"]["written"]

            wait_until(has_failed, "the disk takes no more")
            writers.wait_for_more()
            wait_for_casting_vote(mesh, healthy)
            assert mesh.redis(sick).incr("visits") == 1
            disk.free()
        else:
            with disk:
                writers.wait_for_more()
                wait_for_casting_vote(mesh, healthy)
        writers.wait_for_more()
    wait_until(lambda: sick.status()["values"]["written"], "the disk works again")
    for node in mesh.nodes:
        assert writers.lost(mesh.redis(node)) == []


@pytest.mark.parametrize("mode", ["safe", "available"])
def test_a_pair_with_a_sick_node_reads_its_pushes_or_names_that_node(tmp_path: Path, mode: str):
    mesh = new_pair(tmp_path, mode)
    sick, healthy = mesh.nodes
    disk = SmallDisk(sick.folder / "state", size="64m")
    disk.use(sick)
    mesh.start_voting()
    disk.fill()

    def has_failed() -> bool:
        with suppress(RedisError):
            mesh.redis(healthy).set(new_secret(), bytes(500_000), ex=5)
        return not sick.status()["values"]["written"]

    wait_until(has_failed, "the disk takes no more")
    if mode == "safe":
        wait_for_casting_vote(mesh, healthy)
        wait_until(lambda: meshlb(healthy, "history").returncode == 0, "the history is read")
        return
    wait_until(lambda: meshlb(healthy, "history").returncode == 1, "the history is refused")
    for node in mesh.nodes:
        refusal = " ".join(meshlb(node, "history").stderr.split())
        assert "too few members can vote without lb-1" in refusal


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_pair_of_0_10_0_is_upgraded_node_by_node_and_back(tmp_path: Path, order):
    mesh = new_pair(tmp_path)
    released = compiled(RELEASES["0.10.0"])
    for node in mesh.nodes:
        node.cwd = released
    mesh.start_voting()
    writers = writers_at(mesh)
    with writers.at_work():
        for program in (REPOSITORY, released):
            for node in (mesh.nodes[index] for index in order):
                writers.wait_for_more()
                assert node.terminate() == 0
                writers.wait_for_more()  # The other node confirms these alone.
                node.cwd = program
                mesh.start_again([node])
                mesh.wait_for_votes()
            if program is REPOSITORY:
                wait_for_casting_vote(mesh, mesh.nodes[0])
    for node in mesh.nodes:
        assert writers.lost(mesh.redis(node)) == []
