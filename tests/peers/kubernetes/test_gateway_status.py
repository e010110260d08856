"""A node that runs while the Gateway API is installed: what it reports, and BackendTLSPolicy."""

from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.fakes.certificates import Authority
from tests.fakes.servers import in_thread
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.gateway_definitions import define_gateway_api
from tests.peers.harness.gateways import (
    CONTROLLER,
    SETTINGS,
    eventually,
    gateway,
    gateway_class,
    listener,
    ref,
    route,
    to,
    wait_for_status,
)
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.workloads import metadata

GATEWAY = "meshlb/meshlb"
POD_IP, POD_PORT = "10.1.200.1", 8443


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IngressNodes]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        nodes = IngressNodes(
            cluster, settings=f'{SETTINGS}status_addresses = ["192.0.2.1"]', size=1
        )
        nodes.start()
        nodes.wait_for(404, "shop.test")
        assert nodes.views()[0]["reason"] == ""
        define_gateway_api(cluster)
        for_all = listener(allowedRoutes={"namespaces": {"from": "All"}})
        cluster.create(gateway_class(), gateway(GATEWAY, for_all))
        wait_for_status(cluster, "GatewayClass", "meshlb", Accepted=True)
        wait_for_status(cluster, "Gateway", GATEWAY, Accepted=True, Programmed=True)
        yield nodes


@pytest.fixture
def cluster(nodes: IngressNodes) -> Cluster:
    nodes.cluster.show_logs_on_failure()
    return nodes.cluster


def test_a_refused_route_is_reported_and_shares_its_status(nodes: IngressNodes, cluster: Cluster):
    name, (node,) = "default/lost", nodes.nodes
    cluster.create(route(name, GATEWAY, to("none"), parentRefs=[ref(GATEWAY, sectionName="no")]))
    wait_for_status(cluster, "HTTPRoute", name, Accepted="False/NoMatchingParent")
    events = partial(cluster.items, "Event", "default", fieldSelector="involvedObject.name=lost")
    wait_until(events, "there is an Event")
    (event,) = events()
    assert nodes.views()[0]["gateway_api"]["rejected"] == {f"HTTPRoute {name}": event["message"]}
    assert f"HTTPRoute {name} is rejected" in meshlb(node, "status").stdout
    assert node.metric("meshlb_gateway_objects_rejected") == 1
    assert "Gateway API object rejected" in node.output()

    def parents() -> list[Object]:
        return cluster.get("HTTPRoute", name)["status"]["parents"]

    other = {**parents()[0], "controllerName": "other.test/gateway"}
    cluster.patch("HTTPRoute", name, {"status": {"parents": [other]}}, part="/status")
    eventually(lambda: [e["controllerName"] for e in parents()[1:]], [CONTROLLER], "our entry")
    cluster.patch("HTTPRoute", name, {"spec": {"parentRefs": [ref("of-another")]}})
    eventually(parents, [other], "only the other controller's entry")
    assert nodes.views()[0]["gateway_api"]["rejected"] == {}


class _Pod(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response_only(204)
        self.end_headers()


@pytest.fixture
def server_names(cluster: Cluster) -> Iterator[set[str]]:
    """Run the Service `default/safe`, whose pod speaks TLS; yield the names that it is sent."""
    files, names = cluster.authority.sign("pod", names=("pod.test", "spiffe://test/pod")), set()
    context = files.server_context()
    context.sni_callback = lambda _socket, name, _context: names.add(name)
    with cluster.place.entered():
        server = ThreadingHTTPServer((POD_IP, POD_PORT), _Pod)
    server.socket = context.wrap_socket(
        server.socket, server_side=True, do_handshake_on_connect=False
    )
    server.handle_error = lambda *_: None
    named = metadata("default/safe", labels={"kubernetes.io/service-name": "safe"})
    pods = {"ports": [{"port": POD_PORT}], "endpoints": [{"addresses": [POD_IP]}]}
    cluster.create(
        {"kind": "Service", "metadata": named, "spec": {"ports": [{"port": 80}]}},
        {"kind": "EndpointSlice", "metadata": named, "addressType": "IPv4", **pods},
    )
    with in_thread(server):
        yield names


def test_pods_are_verified_as_their_policy_says_also_without_the_api_server(
    nodes: IngressNodes, cluster: Cluster, server_names: set[str], tmp_path
):
    kind, name, host = "BackendTLSPolicy", "default/safe", "safe.test"

    def reasons() -> set[str]:
        ancestors = cluster.get(kind, name).get("status", {}).get("ancestors", ())
        return {each["reason"] for ancestor in ancestors for each in ancestor["conditions"]}

    def wait_for_failure() -> None:
        wait_until(lambda: nodes.statuses(host) <= {502, 503}, "the pod is not trusted")

    cas = [{"group": "", "kind": "ConfigMap", "name": "safe"}]
    spec = {
        "targetRefs": [{"group": "", "kind": "Service", "name": "safe"}],
        "validation": {"hostname": "pod.test", "caCertificateRefs": cas},
    }
    policy = {"kind": kind, "metadata": metadata(name), "spec": spec}
    cluster.create(policy, route(name, GATEWAY, to("safe"), hostnames=[host]))
    eventually(reasons, {"NoValidCACertificate", "InvalidCACertificateRef"}, "the policy's status")
    nodes.wait_for(500, host)

    right = {"data": {"ca.crt": cluster.authority.ca.read_text()}}
    cluster.create({"kind": "ConfigMap", "metadata": metadata(name), **right})
    nodes.wait_for(204, host)
    eventually(reasons, {"Accepted", "ResolvedRefs"}, "the policy's status")
    cluster.patch("ConfigMap", name, {"data": {"ca.crt": Authority(tmp_path).ca.read_text()}})
    wait_for_failure()
    cluster.patch("ConfigMap", name, right)
    nodes.wait_for(204, host)

    cluster.patch(kind, name, {"spec": {"validation": {"hostname": "other.test"}}})
    wait_for_failure()
    by_uri = {"subjectAltNames": [{"type": "URI", "uri": "spiffe://test/pod"}]}
    cluster.patch(kind, name, {"spec": {"validation": by_uri}})
    nodes.wait_for(204, host)
    assert server_names == {"pod.test", "other.test"}

    nodes.nodes[0].terminate()
    (nodes.nodes[0].folder / "token").write_text("expired")
    nodes.start()
    nodes.wait_for(204, host)
