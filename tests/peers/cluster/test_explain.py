"""`meshlb explain` tells the same true story at every node, also after kills and restarts."""

import asyncio
from collections import Counter
from itertools import pairwise
from pathlib import Path

from tests.peers.conftest import StartMesh
from tests.peers.harness import versions
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import command, meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, alive, new_secret, replace_in_file
from tests.peers.harness.sessions import ask_anybody, keys
from tests.peers.harness.upgrades import upgrade

USERS = keys("user", 24)


class Journeys:
    """Moves sessions, and compares where they really were with what the nodes say."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        served = asyncio.run(ask_anybody(mesh.ports, USERS))
        self._backends = {user: [backend] for user, backend in served.items()}
        # Renewals put copies of a pin into the logs of other nodes, where they outlast its move.
        # A longer ttl makes the next visit renew the pin at once.
        for node in mesh.nodes:
            replace_in_file(node, ('"X-Session" }', '"X-Session", ttl = "1d" }'))
            assert node.ask("/v1/reload", method="POST")[0] == 200
        assert asyncio.run(ask_anybody(mesh.ports[::-1], USERS)) == served

    def empty(self, backend: str, mover: Node) -> None:
        """Let `mover` move all sessions of `backend`, by a short maintenance."""
        path = f"/v1/pools/app/backends/{backend}/state"
        assert mover.ask(path, method="PUT", body={"state": "maintenance"})[0] == 200
        for user, served_by in asyncio.run(ask_anybody([mover.port], USERS)).items():
            if served_by != self._backends[user][-1]:
                self._backends[user].append(served_by)
        assert mover.ask(path, method="PUT", body={"state": "up"})[0] == 200

    def faults(self) -> Counter[str]:
        """Count the explanations of each running node that are wrong, by what is wrong."""
        running = [node for node in self._mesh.nodes if node.is_running]
        wait_until(lambda: all(node.pins() == running[0].pins() for node in running), "pins agree")
        faults = Counter[str]()
        for node in running:
            for user, backends in self._backends.items():
                history = node.ask(f"/v1/explain?pool=app&key={user}")[1]["history"]
                lines = [change["what"] for change in history]
                moves = [line for line in lines if line.startswith("moved")]
                told = [(move.partition(" by ")[0], move.partition(": ")[2]) for move in moves]
                true = [
                    (f"moved from {old} to {new}", f"{old} is in maintenance")
                    for old, new in pairwise(backends)
                ]
                faults["no history"] += not lines
                faults["wrong backend"] += bool(lines) and f"to {backends[-1]} " not in lines[-1]
                faults["wrong moves or reasons"] += told != true
        return +faults


def test_every_node_explains_every_move_after_kills_and_restarts(start_mesh: StartMesh) -> None:
    mesh = start_mesh(plain=3, sticky=[HEADER])
    first, second, third = mesh.nodes
    journeys = Journeys(mesh)
    faults = {}

    def kill(node: Node, observer: Node) -> None:
        node.kill()
        wait_until(lambda: node.name not in alive(observer), f"{node.name} is missed")

    journeys.empty("s1", first)
    faults["no fault"] = journeys.faults()

    kill(third, first)
    mesh.start_again([third])
    faults["a node was killed"] = journeys.faults()

    kill(first, second)
    faults["the node that made the moves is dead"] = journeys.faults()

    journeys.empty("s2", second)
    mesh.start_again([first])
    faults["a node has missed moves"] = journeys.faults()

    for node in mesh.nodes:
        node.terminate()
    mesh.start()
    faults["all nodes were restarted"] = journeys.faults()

    assert {step: dict(counts) for step, counts in faults.items() if counts} == {}


def test_a_single_node_explains_its_moves_after_an_upgrade(start_mesh: StartMesh) -> None:
    mesh = start_mesh(size=1, plain=3, sticky=[HEADER])
    (node,) = mesh.nodes
    journeys = Journeys(mesh)
    journeys.empty("s1", node)
    upgrade(node)
    assert not journeys.faults()


def test_every_node_says_that_an_operator_has_moved_a_session(start_mesh: StartMesh) -> None:
    mesh = start_mesh(plain=2, sticky=[HEADER])
    first = mesh.nodes[0]
    admin = ("--admin", f"127.0.0.1:{first.admin_port}")
    assert command("drain", "s2", *admin).returncode == 0
    asyncio.run(ask_anybody(mesh.ports, USERS))
    assert command("ready", "s2", *admin).returncode == 0
    assert command("rebalance", "--pool", "app", *admin).returncode == 0
    wait_until(lambda: all(node.pins() == first.pins() for node in mesh.nodes), "pins agree")
    for node in mesh.nodes:
        stories = [node.ask(f"/v1/explain?pool=app&key={user}")[1] for user in USERS]
        reasons = Counter(story["history"][-1]["what"].partition(": ")[2] for story in stories)
        assert reasons == {"an operator rebalanced the pool": 12, "": 12}


def test_a_move_between_the_pools_of_a_split_blames_no_backend(tmp_path: Path) -> None:
    servers = versions.start_versions(tmp_path)

    def tables(node: Node) -> str:
        text = versions.tables(node, servers)
        return text.replace('pool = "header-old"', versions.split_of("header", 0))

    mesh = Mesh(tmp_path, Plan(tables=tables, secret=new_secret()), size=1)
    mesh.start()
    (node,) = mesh.nodes
    for old, new in ((100, 0), (0, 100), (100, 0)):
        said = meshlb(node, "split", f"header-old={old}", f"header-new={new}", "--move")
        assert said.returncode == 0, said.stderr
        asyncio.run(fetch(node.door, "/header", {"X-Session": "user"}))
    history = node.ask("/v1/explain?pool=header-old&key=user")[1]["history"]
    assert [change["what"].partition(": ")[2] for change in history] == [
        "",
        "an operator moved the sessions to another pool of the split",
        "the session has come back from pool header-new",
    ]
