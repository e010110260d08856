"""The spans of a real node reach their collector."""

import asyncio
from pathlib import Path

from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.collector import collecting
from tests.peers.harness.mesh import Node, Plan, new_secret
from tests.peers.harness.sessions import ask_everybody
from tests.peers.harness.upgrades import upgraded


def test_a_worker_exports_its_spans_through_a_reload_and_an_upgrade(
    tmp_path: Path, start_backends: StartBackends
) -> None:
    node, backends = Node("lb-1", tmp_path / "lb-1"), start_backends("plain", 1)
    with collecting() as collector:
        listener = f'tracing = {{ endpoint = "{collector.url}" }}'
        plan = Plan(backends=backends, secret=new_secret(), workers=1, listener=listener)
        node.write_config(plan, [])
        node.set_environment(
            OTEL_BSP_SCHEDULE_DELAY="50", OTEL_SERVICE_NAME="edge", OTEL_TRACES_SAMPLER="xray"
        )
        node.start()
        try:
            wait_until(lambda: node.is_ready, "ready")
            assert "OTEL_TRACES_SAMPLER is ignored" in str(node.ask("/v1/status")[1])
            asyncio.run(ask_everybody([node.port], ["a"], per_node=1))
            assert node.ask("/v1/reload", method="POST")[0] == 200
            asyncio.run(ask_everybody([node.port], ["a"], per_node=1))
            asyncio.run(upgraded(node))
            asyncio.run(ask_everybody([node.port], ["a"], per_node=1))
            wait_until(lambda: len(collector.spans) == 3, "a span for each request")
        finally:
            node.kill()
    assert [each.attributes["meshlb.backend"] for each in collector.spans] == ["s1"] * 3
    assert {each.resource["service.name"] for each in collector.spans} == {"edge"}
