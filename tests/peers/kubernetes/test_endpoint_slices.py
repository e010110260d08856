"""A pool with `discover = "k8s:…"` follows the pods of a Service in a real API server."""

import pytest

from tests.peers.harness.child import wait_until
from tests.peers.harness.ingress_nodes import IngressNodes, pools
from tests.peers.harness.kubernetes import Cluster
from tests.peers.harness.visitors import Visitor
from tests.peers.harness.workloads import App

TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{http_port}"
routes = [
    {{ host = "probed.test", pool = "probed" }},
    {{ host = "ending.test", pool = "ending" }},
    {{ host = "late.test", pool = "late" }},
]

[pool.probed]
discover = "k8s:default/probed:http"

[pool.ending]
discover = "k8s:default/ending:80"
sticky = [{{ by = "cookie", name = "route" }}]

[pool.late]
discover = "k8s:default/late:http"
"""

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> IngressNodes:
    """Two nodes, of which the last has two workers."""
    nodes = IngressNodes(shared_cluster, settings="", tables=TABLES, size=2)
    nodes.give_workers(nodes.nodes[-1], 2)
    nodes.start()
    return nodes


def new_clients_reach(nodes: IngressNodes, host: str) -> set[str]:
    return {entrance.get(host).backend for entrance in nodes.entrances for _ in range(12)}


def test_only_pods_that_are_ready_get_clients(nodes: IngressNodes) -> None:
    app = App(nodes.cluster, "default/probed", replicas=3)
    pods = app.wait_settled()
    nodes.wait_for_pods("probed", up=pods)
    assert new_clients_reach(nodes, "probed.test") == pods

    failing = min(pods)
    app.set_ready(failing, False)
    for node in nodes.nodes:
        wait_until(lambda node=node: pools(node)["probed"].get(failing) != "up", "it is taken out")
    assert new_clients_reach(nodes, "probed.test") == pods - {failing}
    app.set_ready(failing, True)
    nodes.wait_for_pods("probed", up=pods)
    assert new_clients_reach(nodes, "probed.test") == pods


def test_an_ending_pod_keeps_its_sessions_and_gets_new_ones_only_if_all_are_ending(
    nodes: IngressNodes,
) -> None:
    app = App(nodes.cluster, "default/ending", replicas=2)
    old = app.wait_settled()
    nodes.wait_for_pods("ending", up=old)
    visitors = [Visitor("cookie", "ending.test", number) for number in range(8)]
    pods = [visitor.visit(nodes.entrances[0]) for visitor in visitors]
    assert set(pods) == old

    app.scale(0)
    app.wait_settled()
    wait_until(lambda: not any(ready(nodes.cluster, "ending")), "no endpoint is ready")
    # The nodes get all EndpointSlices by one watch, so they know of that once they know of this.
    late = App(nodes.cluster, "default/late")
    nodes.wait_for_pods("late", up=late.wait_settled())
    assert new_clients_reach(nodes, "ending.test") <= old

    app.scale(2)
    new = app.wait_settled()
    nodes.wait_for_pods("ending", up=new, draining=old)
    assert new_clients_reach(nodes, "ending.test") == new
    for entrance in nodes.entrances:
        assert [visitor.visit(entrance) for visitor in visitors] == pods

    app.end(old)
    nodes.wait_for_pods("ending", up=new)
    assert {visitor.visit(nodes.entrances[1]) for visitor in visitors} <= new
    nodes.cluster.delete("Service", "default/ending")
    nodes.wait_for(503, "ending.test")


def ready(cluster: Cluster, service: str) -> list[bool]:
    label = f"kubernetes.io/service-name={service}"
    slices = cluster.items("EndpointSlice", "default", labelSelector=label)
    return [endpoint["conditions"]["ready"] for each in slices for endpoint in each["endpoints"]]
