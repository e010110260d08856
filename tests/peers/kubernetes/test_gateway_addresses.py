"""Gateways with addresses of their own: their Services, and the listeners that nodes open."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest

from tests.peers.harness import gateways
from tests.peers.harness.child import end_successors, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.gateway_definitions import define_gateway_api
from tests.peers.harness.gateways import entrances_of, eventually, listener, ref, to
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.visitors import Entrance, WebSocket
from tests.peers.harness.workloads import App, namespace, service, tls_secret

HOST = "a.b.shop.test"


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> Iterator[IngressNodes]:
    cluster = shared_cluster
    define_gateway_api(cluster)
    cluster.create(gateways.gateway_class(), namespace("shop"))
    cluster.create(tls_secret("shop/tls", cluster.authority, HOST))
    App(cluster, "shop/app")
    nodes = IngressNodes(cluster, settings=gateways.SETTINGS, size=2, workers=0)
    nodes.give_workers(nodes.nodes[1], 2)
    nodes.start()
    yield nodes
    nodes.kill()
    end_successors(cluster.folder)


def served(nodes: IngressNodes, name: str) -> list[Entrance]:
    """Create a Gateway that serves the path /NAME, with and without TLS."""
    whole, secure = f"shop/{name}", gateways.tls_listener(ref("tls"), hostname="*.shop.test")
    route = gateways.route(whole, name, to("app", gateways.prefix(f"/{name}"), gateways.exact("/")))
    nodes.cluster.create(gateways.gateway(whole, listener(), secure), route)
    entrances = entrances_of(nodes, whole)
    eventually(lambda: statuses(nodes, entrances, f"/{name}"), {200}, f"{name} is served")
    return entrances


def statuses(nodes: IngressNodes, entrances: list[Entrance], path: str = "/") -> set[int]:
    return {each.status(HOST, path, tls=tls) for each in entrances for tls in (None, nodes.trust)}


def service_of(cluster: Cluster, name: str) -> Object:
    selector = f"{gateways.GROUP}/gateway-name={name}"
    return next(iter(cluster.items("Service", "meshlb", labelSelector=selector)), {})


def test_a_gateway_has_only_its_own_routes_and_takes_its_service_with_it(nodes) -> None:
    cluster, foreign = nodes.cluster, service("meshlb/foreign", "none")
    foreign["metadata"] |= {
        "annotations": {"meshlb.io/gateway": "shop/one"},
        "labels": {"meshlb.io/gateway-uid": "1"},
    }
    cluster.create(foreign)
    one, two = served(nodes, "one"), served(nodes, "two")
    assert statuses(nodes, one, "/two") == nodes.statuses(HOST, "/two") == {404}
    assert nodes.statuses(HOST, tls=True) == {0}, "expected no certificate at the shared address"
    cluster.delete("Gateway", "shop/one")
    eventually(lambda: service_of(cluster, "one"), {}, "the Service is deleted")
    eventually(lambda: statuses(nodes, one), {0}, "the ports are closed")
    assert statuses(nodes, two) == {200}
    assert cluster.get("Service", "meshlb/foreign")


def test_a_service_follows_its_model_and_keeps_its_ports_without_the_class(nodes) -> None:
    cluster, entrances = nodes.cluster, served(nodes, "kept")
    before = service_of(cluster, "kept")["spec"]
    guards = {f"cloud.test/{key}": "on" for key in ("internal", "lb-firewall-id", "lb-acl-status")}
    given = guards | {"cloud.test/lb-id": "1", "metallb.io/loadBalancerIPs": "10.0.0.1"}
    cluster.patch("Service", "meshlb/meshlb", {"metadata": {"annotations": given}})
    cluster.delete("GatewayClass", gateways.CLASS)
    wait_until(lambda: len(nodes.nodes[0].ask("/v1/listeners")[1]["listeners"]) == 2, "it is gone")
    listeners = [*cluster.get("Gateway", "shop/kept")["spec"]["listeners"], listener("x", port=999)]
    cluster.patch("Gateway", "shop/kept", {"spec": {"listeners": listeners}})
    cluster.create(gateways.gateway_class())
    eventually(lambda: len(service_of(cluster, "kept")["spec"]["ports"]), 3, "it has a new port")
    after = service_of(cluster, "kept")
    assert after["spec"] | {"ports": after["spec"]["ports"][:2]} == before
    assert after["metadata"]["annotations"].keys() & given == guards.keys()
    eventually(lambda: statuses(nodes, entrances), {200}, "it is served again")


def test_a_port_that_another_program_has_holds_up_no_other_gateway(nodes: IngressNodes) -> None:
    cluster, at = nodes.cluster, served(nodes, "blocked")[1]
    made = service_of(cluster, "blocked")
    made["spec"]["ports"][0]["targetPort"] = port = 29_999
    with cluster.place.entered():
        other = socket.create_server((at.address, port))
    with other:
        cluster.patch("Service", f"meshlb/{made['metadata']['name']}", {"spec": made["spec"]})
        served(nodes, "later")
        wait_until(lambda: f":{port}" in nodes.views()[1]["reason"], "the status names the port")
    entrances = entrances_of(nodes, "shop/blocked")
    eventually(lambda: statuses(nodes, entrances), {200}, "the port is bound")


def test_two_services_with_the_same_target_both_get_new_ones(nodes: IngressNodes) -> None:
    cluster, names = nodes.cluster, ("left", "right")
    port, _ = (served(nodes, name)[0].http_port for name in names)
    made = service_of(cluster, "right")
    made["spec"]["ports"][0]["targetPort"] = port
    cluster.patch("Service", f"meshlb/{made['metadata']['name']}", {"spec": made["spec"]})
    wait_until(
        lambda: all(entrances_of(nodes, f"shop/{name}")[0].http_port != port for name in names),
        "both have moved",
    )
    entrances = entrances_of(nodes, "shop/left")
    eventually(lambda: statuses(nodes, entrances, "/left"), {200}, "the new port is served")


def test_a_reload_and_an_upgrade_refuse_no_client_and_close_no_websocket(nodes) -> None:
    for node, at in zip(nodes.nodes, served(nodes, "lasting"), strict=True):
        with (
            closing(WebSocket(at, HOST)) as plain,
            closing(WebSocket(at, HOST, nodes.trust)) as secure,
            ThreadPoolExecutor() as threads,
        ):
            for word in ("reload", "upgrade"):
                command = threads.submit(meshlb, node, word)
                while wait([command], timeout=0.02).not_done:
                    assert statuses(nodes, [at]) == {200}
                assert command.result().returncode == 0, command.result()
                assert statuses(nodes, [at]) == {200}
                assert (plain.is_open(), secure.is_open()) == (True, True)
