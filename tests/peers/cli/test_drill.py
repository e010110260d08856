"""`meshlb drill` against real nodes: what it proves, and that it can fail."""

import json
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import PYTHON, Child, wait_until
from tests.peers.harness.mesh import COOKIE, HEADER, Mesh, Node, new_secret

SESSIONS = 12
PACE = ("--sessions", str(SESSIONS), "--rate", "20")
"""Few enough for a busy machine: a drill whose sessions wait for the CPU finds them unserved."""
PATIENT = ("--timeout=60", "--max-gap=600")


class Drill(Child):
    """The command as an operator runs it, with its report for programs."""

    def __init__(self, folder: Path, nodes: list[Node], *arguments: str) -> None:
        doors = [f"--url=http://127.0.0.1:{node.port}" for node in nodes]
        admin = f"--admin=http://127.0.0.1:{nodes[0].admin_port}"
        argv = [PYTHON, "-m", "meshlb", "drill", "--json", admin, *doors, *PACE, *arguments]
        super().__init__("drill", argv, folder / "drill.log")
        self.start()

    def report(self) -> dict[str, Any]:
        """What it says in the end."""
        self.wait()
        return dict(json.loads(self.output()))


def served(nodes: list[Node]) -> float:
    """The requests that these nodes have answered."""
    return sum(node.metric("meshlb_requests_total") for node in nodes)


def test_sessions_come_back_to_their_backend_while_a_node_is_killed(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    mesh = start_mesh(echo=3, sticky=[COOKIE])
    *others, victim = mesh.nodes
    drill = Drill(tmp_path, mesh.nodes, *PATIENT, "--websocket=/chat")
    wait_until(lambda: victim.status()["pins"] >= SESSIONS, "all sessions are open")
    victim.kill()
    before = served(others)
    wait_until(lambda: served(others) > before + 4 * SESSIONS, "the sessions have come back")
    drill.signal(signal.SIGINT)

    report = drill.report()
    assert report["violations"] == []
    assert report["sessions"] == SESSIONS
    assert report["returned"] == report["affected"] > 0
    assert set(report["served_again_s"]) == {"p50", "p99", "max"}
    assert all(f":{victim.port}" in kind for kind in report["errors"])
    assert drill.wait() == 0


def test_the_sessions_of_a_backend_fare_as_promised_and_the_order_ends_with_the_drill(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    mesh = start_mesh(plain=3, sticky=[COOKIE], size=2)
    manner = ["--backend-header=X-Backend", *PATIENT]
    drill = Drill(tmp_path, mesh.nodes, "maintenance", "s1", "--hold=3600", *manner)
    for node in mesh.nodes:
        wait_until(
            lambda node=node: node.backend_states()["s1"] == "maintenance", "the order is in force"
        )
    before = served(mesh.nodes)
    wait_until(lambda: served(mesh.nodes) > before + 4 * SESSIONS, "all have come again")
    drill.signal(signal.SIGINT)

    report = drill.report()
    assert (report["violations"], report["errors"]) == ([], {})
    assert report["affected"] == report["rehomed"] > 0
    assert drill.wait() == 0
    for node in mesh.nodes:
        wait_until(lambda node=node: node.backend_states()["s1"] == "up", "the order is over")


def test_a_freeze_of_all_nodes_that_outlasts_the_limit_fails_the_drill(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    (node,) = start_mesh(plain=1, sticky=[COOKIE], size=1, workers=0).nodes
    commands = f"--fault=kill -STOP {node.pid}", f"--repair=kill -CONT {node.pid}"
    drill = Drill(tmp_path, [node], *commands, "--hold=6", "--timeout=60", "--max-gap=1.5")

    report = drill.report()
    assert [check["name"] for check in report["checks"] if not check["passed"]] == ["wait"]
    assert report["errors"] == {}
    assert report["cluster"]["members"][0]["version"] == node.status()["version"]
    assert drill.wait() == 1


@pytest.mark.parametrize(("whose", "failed"), [("sessions", []), ("next-address", ["client_wait"])])
def test_an_address_that_is_dead_until_the_repair_is_named_and_fails_only_if_asked(
    start_mesh: StartMesh, tmp_path: Path, whose: str, failed: list[str]
) -> None:
    (node,) = start_mesh(echo=1, sticky=[COOKIE], size=1, workers=0).nodes
    commands = f"--fault=kill -STOP {node.pid}", f"--repair=kill -CONT {node.pid}", "--hold=4"
    page, junit = tmp_path / "drill.html", tmp_path / "drill.xml"
    options = "--websocket=/", f"--max-gap-for={whose}", f"--report={page}", f"--junit={junit}"
    drill = Drill(tmp_path, [node], *commands, *PATIENT, *options)

    assert [check["name"] for check in drill.report()["checks"] if not check["passed"]] == failed
    assert drill.wait() == len(failed)
    for text in page.read_text(), junit.read_text():
        assert f"127.0.0.1:{node.port} stayed dead" in text
        assert "if it cannot connect waited" in text
        assert "stays with its address waited" in text


def test_nodes_that_are_not_of_one_cluster_fail_the_drill(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    mesh = start_mesh(plain=3, sticky=[HEADER], size=1)
    stranger = Mesh(tmp_path / "other", replace(mesh.plan, secret=new_secret()), size=1)
    stranger.start()
    nodes = [*mesh.nodes, *stranger.nodes]
    manner = ["--header=X-Session", "--backend-header=X-Backend", *PATIENT]
    drill = Drill(tmp_path, nodes, *manner)
    wait_until(lambda: served(nodes) > 10 * SESSIONS, "all have come to both")
    drill.signal(signal.SIGINT)
    before = served(nodes)
    wait_until(lambda: served(nodes) > before + SESSIONS, "it waits for sessions to settle")
    drill.signal(signal.SIGINT)  # They never do.

    report = drill.report()
    assert len(report["violations"]) > 0
    assert "answered by s" in report["violations"][0]["what"]
    assert drill.wait() == 1
