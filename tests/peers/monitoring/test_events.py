"""What a real node says about a bad night: its findings, and its list of recent events."""

import asyncio
from datetime import datetime

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node
from tests.peers.harness.operating import recent_events
from tests.peers.harness.upgrades import upgraded


def findings(node: Node) -> dict[str, float]:
    listed = node.status()["findings"]
    return {each["kind"]: datetime.fromisoformat(each["since"]).timestamp() for each in listed}


def test_events_include_those_of_workers_and_survive_an_upgrade_as_do_the_times_of_findings(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(size=1, plain=1, workers=2)
    (node,), (backend,) = mesh.nodes, mesh.plan.backends
    assert findings(node) == {}
    backend.kill()
    wait_until(lambda: "not_served" in findings(node), "the pool has no backend")
    node.ask("/v1/state", method="PUT", body={"state": "draining"})
    assert asyncio.run(fetch(node.port, "/", {})).status == 503
    wait_until(
        lambda: any("worker" in each["fields"] for each in recent_events(node)), "a worker reports"
    )
    before, since = recent_events(node), findings(node)
    assert "Backend s1 of pool app is down" in str(before)

    node.ask("/v1/state", method="PUT", body={"state": "up"})
    asyncio.run(upgraded(node))
    wait_until(lambda: len(recent_events(node, "upgrade")) >= 2, "the upgrade is listed")
    assert recent_events(node)[: len(before)] == before
    began = datetime.fromisoformat(recent_events(node, "upgrade")[0]["at"]).timestamp()
    assert max(findings(node)["not_served"], since["not_served"]) < began
