"""What commands report is so at every node and worker, and they say what it means for clients."""

import os
import signal
from pathlib import Path

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import HEADER, Mesh, Node, Plan, new_secret, replace_in_file

S1 = "/v1/pools/app/backends/s1"


def warnings(node: Node, path: str, method: str = "PUT", **body: object) -> str:
    status, answer = node.ask(path, method=method, body=body)
    assert status == 200, answer
    return "\n".join(answer["warnings"])


def consequences_are_named(asked: Node, other: Node) -> None:
    assert warnings(asked, f"{S1}/state", state="maintenance") == ""
    assert asked.ask(f"{S1}/probe", method="POST")[1]["nodes"] == {"lb-1": "", "lb-2": ""}
    assert "`meshlb ready app/s1`" in warnings(asked, f"{S1}/weight", weight=5)
    assert "ends the maintenance" in warnings(asked, f"{S1}/state", state="draining")

    replace_in_file(other, ('"s2"', '"s3"'))
    assert warnings(other, "/v1/reload", "POST") == ""
    said = meshlb(asked, "drain", "s2").stderr
    assert "warning: at lb-1, new clients of pool app get no backend" in said
    replace_in_file(other, ('"s3"', '"s2"'))
    assert "get no backend" in warnings(other, "/v1/reload", "POST")
    replace_in_file(other, ('"s2"', '"s3"'))
    assert "(draining) does not apply to app/s3" in warnings(other, "/v1/reload", "POST")

    warnings(asked, f"{S1}/weight", weight=0)
    assert "weight app/s1 --reset" in warnings(asked, "/v1/pools/app/state", state="up")
    assert warnings(asked, f"{S1}/weight", "DELETE") == ""

    assert warnings(asked, "/v1/state", state="draining") == ""
    assert "ready --node" in warnings(other, "/v1/state", state="draining")
    for node in (asked, other):
        assert warnings(node, "/v1/state", state="up") == ""


def a_stopped_worker_is_named(asked: Node, other: Node) -> None:
    (worker,) = other.status()["workers"]
    os.kill(worker["pid"], signal.SIGSTOP)
    try:
        done = meshlb(asked, "maintenance", "s1")
        left = asked.ask(f"{S1}/remainder")[1]
    finally:
        os.kill(worker["pid"], signal.SIGCONT)
    assert (done.returncode, "not confirmed by lb-2, as its worker" in done.stderr) == (4, True)
    assert (left["empty"], [*left["missing"]]) == (False, ["lb-2"])
    answer = asked.ask(f"{S1}/state", method="PUT", body={"state": "up"})[1]
    assert (answer["confirmed"], answer["unconfirmed"]) == (["lb-1", "lb-2"], {})


def test_commands_report_what_holds_at_each_node(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    backends = start_backends("plain", 2)
    plan = Plan(backends=backends, secret=new_secret(), sticky=[HEADER], workers=0)
    mesh = Mesh(tmp_path, plan, size=2)
    asked, other = mesh.nodes
    replace_in_file(other, ("workers = 0", "workers = 1"))
    for node in mesh.nodes:
        replace_in_file(node, ('interval = "1s"', 'interval = "10m"'))
    mesh.start()
    consequences_are_named(asked, other)
    a_stopped_worker_is_named(asked, other)

    backends[0].kill()
    done = meshlb(asked, "ready", "s1", "--timeout", "0s")
    assert (done.returncode, "fails its health check" in done.stdout) == (3, True), done
    warnings(asked, f"{S1}/state", state="draining")
    done = meshlb(asked, "ready", "s1", "--timeout", "0s")
    assert (done.returncode, "still out of service: app/s1" in done.stderr) == (3, True), done
    assert asked.ask(f"{S1}/remainder")[1]["order"] == "draining"

    other.signal(signal.SIGSTOP)
    assert "not confirmed by lb-2" in warnings(asked, f"{S1}/state", state="draining")
    other.kill()
    wait_until(lambda: asked.members()["lb-2"] == "dead", "the node is dead")
    assert "lb-2, as it is dead" in warnings(asked, f"{S1}/state", state="up")
    assert asked.ask("/v1/pools/app/backends/s2/probe", method="POST")[1]["passed"]
    assert meshlb(asked, "drain", "s2").returncode == 0
    assert meshlb(asked, "ready", "s2", "--timeout", "0s").returncode == 4
    assert asked.ask("/v1/pools/app/backends/s2/remainder")[1]["order"] == "up"
    assert warnings(asked, "/v1/members/lb-2", "DELETE") == ""
