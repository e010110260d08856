"""A pool with `discover = "k8s:…"` follows the pods of a Service in a real API server."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.peers.harness.child import wait_until
from tests.peers.harness.ingress_nodes import IngressNodes, pools
from tests.peers.harness.kubernetes import Cluster
from tests.peers.harness.visitors import Entrance, Visitor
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


CLOSING_TABLES = """
[[listener]]
name = "web"
bind = "127.0.0.1:{http_port}"
routes = [
    {{ host = "cookie.test", pool = "closing-cookie" }},
    {{ host = "room.test", pool = "closing-room" }},
    {{ host = "bound.test", pool = "closing-bound" }},
]

[[listener]]
name = "tcp"
bind = "127.0.0.1:{https_port}"
protocol = "tcp"
pool = "closing-tcp"
""" + "".join(
    f"""
[pool.closing-{name}]
discover = "k8s:default/APP:http"
balance = "round-robin"
sticky = [{{{{ {rule} }}}}]
health.interval = "10m"
"""
    for name, rule in {
        "cookie": 'by = "cookie", name = "route"',
        "room": 'by = "header", name = "X-User", shared = true',
        "bound": 'by = "cookie", name = "route", failover = false',
        "tcp": 'by = "source-ip"',
    }.items()
)

WAITS = "it may be restarting"
"""The log has this once a request waits for a backend."""


def one_node_for(app: App, workers: int) -> IngressNodes:
    tables = CLOSING_TABLES.replace("APP", app.name)
    nodes = IngressNodes(app.cluster, app.name, settings="", tables=tables, size=1, workers=workers)
    nodes.start()
    return nodes


@pytest.mark.parametrize("workers", [0, 2])
def test_sessions_leave_an_ending_pod_without_a_wait_once_it_has_closed_its_port(
    cluster: Cluster, workers: int
) -> None:
    app = App(cluster, f"default/closing{workers}")
    (old,) = app.wait_settled()
    nodes = one_node_for(app, workers)
    nodes.wait_for_pods("closing", up={old})
    (web,) = nodes.entrances
    tcp = Entrance(web.place, web.https_port, 0)
    sessions = [
        (Visitor("cookie", "cookie.test", 0), web),
        (Visitor("header", "room.test", 1), web),
        (Visitor("address", "tcp.test", 2), tcp),
    ]

    def visit_all() -> list[str]:
        return [visitor.visit(entrance) for visitor, entrance in sessions]

    bound = Visitor("cookie", "bound.test", 3)
    assert [*visit_all(), bound.visit(web)] == [old] * 4
    app.roll()
    (new,) = app.wait_settled()
    nodes.wait_for_pods("closing", up={new}, draining={old})
    assert [*visit_all(), bound.visit(web)] == [old] * 4

    assert bound.visit(web, "/close") == old
    assert visit_all() == [new] * 3
    assert WAITS not in nodes.nodes[0].output()
    assert bound.visit(web).startswith("failure: status 50")


def test_a_request_to_the_last_pod_waits_for_its_successor(cluster: Cluster) -> None:
    app = App(cluster, "default/last")
    (old,) = app.wait_settled()
    nodes = one_node_for(app, workers=0)
    nodes.wait_for_pods("closing", up={old})
    (web,) = nodes.entrances
    visitor = Visitor("cookie", "cookie.test", 0)
    assert visitor.visit(web) == old
    app.roll()
    (new,) = app.wait_settled()
    app.set_ready(new, False)
    wait_until(lambda: not any(ready(cluster, "last")), "no endpoint is ready")
    nodes.wait_for_pods("closing", up={old})

    assert visitor.visit(web, "/close") == old
    assert visitor.visit(web).startswith("failure: status 50")
    assert WAITS in nodes.nodes[0].output()
    app.set_ready(new, True)
    wait_until(lambda: visitor.visit(web) == new, "the session moves to the successor")


def test_a_session_waits_for_a_successor_if_all_pods_have_closed_their_ports(
    cluster: Cluster,
) -> None:
    app = App(cluster, "default/all", replicas=5)  # That is more than a request has attempts.
    old = app.wait_settled()
    nodes = one_node_for(app, workers=0)
    nodes.wait_for_pods("closing", up=old)
    (web,) = nodes.entrances
    visitors = [Visitor("cookie", "cookie.test", number) for number in range(len(old))]
    assert {visitor.visit(web) for visitor in visitors} == old
    app.roll()
    new = app.wait_settled()
    for pod in new:
        app.set_ready(pod, False)
    wait_until(lambda: not any(ready(cluster, "all")), "no endpoint is ready")
    nodes.wait_for_pods("closing", up=old)
    assert {visitor.visit(web, "/close") for visitor in visitors} == old

    with ThreadPoolExecutor() as threads:
        visit = threads.submit(visitors[0].visit, web)
        wait_until(lambda: visit.done() or WAITS in nodes.nodes[0].output(), "the request waits")
        assert WAITS in nodes.nodes[0].output(), visit.result()
        app.set_ready(min(new), True)
    wait_until(lambda: visitors[0].visit(web) in new, "the session moves to a successor")


def ready(cluster: Cluster, service: str) -> list[bool]:
    label = f"kubernetes.io/service-name={service}"
    slices = cluster.items("EndpointSlice", "default", labelSelector=label)
    return [endpoint["conditions"]["ready"] for each in slices for endpoint in each["endpoints"]]
