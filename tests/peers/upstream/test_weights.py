"""Weights that operators set, and slow start, at real nodes."""

import asyncio
from collections import Counter
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import COOKIE, Mesh, Node, Plan, new_secret, replace_in_file
from tests.peers.harness.upgrades import upgraded

WEIGHT_OF_S1 = "/v1/pools/app/backends/s1/weight"


def two_nodes(folder: Path, start_backends: StartBackends, pool: str = "") -> Mesh:
    """Return a cluster that is not started yet; its second node has a worker."""
    backends = start_backends("plain", 2)
    plan = Plan(backends=backends, secret=new_secret(), sticky=[COOKIE], pool=pool, workers=0)
    mesh = Mesh(folder, plan, size=2)
    replace_in_file(mesh.nodes[1], ("workers = 0", "workers = 1"))
    return mesh


def visit(node: Node, cookie: str = "") -> tuple[str, str]:
    """Return the backend that answers a request, and the cookie that comes with the response."""
    connection = HTTPConnection(*node.door)
    connection.request("GET", "/", headers={"Cookie": cookie} if cookie else {})
    with connection.getresponse() as response:
        found = response.headers["X-Backend"], response.headers.get("Set-Cookie", "").split(";")[0]
    connection.close()
    return found


def sessions_at_s1(node: Node) -> int:
    """Return how many of 40 new sessions the first backend gets."""
    return Counter(visit(node)[0] for _ in range(40))["s1"]


def of_backends(node: Node, key: str) -> list[Any]:
    return [backend[key] for backend in node.ask("/v1/pools")[1]["pools"][0]["backends"]]


def test_a_weight_applies_on_all_nodes_until_it_is_reset(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = two_nodes(tmp_path, start_backends)
    first, second = mesh.nodes
    mesh.start()
    second.terminate()
    assert meshlb(first, "weight", "s1", "3").stdout == "s1 of pool app: weight 3 (configured: 1)\n"
    first.kill()
    mesh.start()
    assert [sessions_at_s1(node) for node in mesh.nodes] == [30, 30]
    assert "weight set by an operator at lb-1" in " ".join(meshlb(second, "pools").stdout.split())

    for wrong in (-1, 1_001, 1.5, True, "2", None):
        assert second.ask(WEIGHT_OF_S1, method="PUT", body={"weight": wrong})[0] == 400
    assert meshlb(first, "weight", "s1", "3", "--reset").returncode == 2

    cookie = next(cookie for name, cookie in iter(lambda: visit(first), None) if name == "s1")
    assert second.ask(WEIGHT_OF_S1, method="PUT", body={"weight": 0})[1]["acknowledged"] == ["lb-1"]
    assert [sessions_at_s1(node) for node in mesh.nodes] == [0, 0]
    assert visit(second, cookie)[0] == "s1", "a session stays at a backend without a weight"
    assert "new clients are refused" in meshlb(second, "weight", "s2", "0").stdout
    assert "weight 0" in first.status()["unserved_pools"]["app"]

    second.ask(WEIGHT_OF_S1.replace("s1", "s2"), method="DELETE")
    assert "weight 1 (as configured)" in meshlb(second, "weight", "s1", "--reset").stdout
    assert all(19 <= sessions_at_s1(node) <= 21 for node in mesh.nodes)
    assert of_backends(first, "weight_override") == [None, None]


def test_a_slow_start_is_alike_on_all_nodes_also_after_a_restart_or_an_upgrade(
    start_backends: StartBackends, tmp_path: Path
) -> None:
    mesh = two_nodes(tmp_path, start_backends, 'slow_start = "1h"')
    first, second = mesh.nodes
    mesh.start()
    assert [of_backends(node, "warmth") for node in mesh.nodes] == [[1, 1]] * 2
    cookie = next(cookie for name, cookie in iter(lambda: visit(first), None) if name == "s1")
    for state in ("draining", "up"):
        second.ask("/v1/pools/app/backends/s1/state", method="PUT", body={"state": state})

    def is_only_s1_cold(node: Node) -> bool:
        of_s1, of_s2 = of_backends(node, "warmth")
        return of_s1 < 0.2 and of_s2 == 1 and sessions_at_s1(node) < 6

    assert all(map(is_only_s1_cold, mesh.nodes))
    assert visit(second, cookie)[0] == "s1", "a session stays at a cold backend"
    second.kill()
    mesh.start_again([second])
    wait_until(lambda: is_only_s1_cold(second), "the restarted node has joined the slow start")
    asyncio.run(upgraded(first))
    assert is_only_s1_cold(first), "only this node has seen the backend start"
