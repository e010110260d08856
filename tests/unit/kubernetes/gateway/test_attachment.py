"""To which listeners a route attaches, and at which hosts it is served."""

import pytest

from tests.peers.harness.gateways import gateway, listener, ref
from tests.unit.kubernetes.cluster import named
from tests.unit.kubernetes.gateway.cluster import SHARED, GatewayCluster, for_all


def selecting(**selector: object) -> dict[str, object]:
    return {"namespaces": {"from": "Selector", "selector": selector}}


def team(operator: str, *values: str) -> dict[str, object]:
    return selecting(matchExpressions=[{"key": "team", "operator": operator, "values": values}])


@pytest.mark.parametrize(
    ("allowed", "is_served"),
    [
        ({}, False),
        ({"namespaces": {"from": "All"}}, True),
        ({"namespaces": {"from": "All"}, "kinds": [{"kind": "GRPCRoute"}]}, False),
        ({"namespaces": {"from": "Selector"}}, False),
        ({"namespaces": {"from": "Unknown"}}, False),
        (selecting(), True),
        (selecting(matchLabels={"team": "a"}), True),
        (selecting(matchLabels={"team": "b"}), False),
        *((each, True) for each in (team("In", "a"), team("NotIn", "b"), team("Exists"))),
        *((each, False) for each in (team("In", "b"), team("NotIn", "a"), team("NotIn"))),
        *((each, False) for each in (team("DoesNotExist"), team("Near", "a"))),
    ],
)
def test_a_listener_serves_only_the_routes_that_it_allows(
    cluster: GatewayCluster, allowed, is_served
) -> None:
    cluster.put(gateway(SHARED, listener(allowedRoutes=allowed)))
    cluster.route("a")
    cluster.translator.translate()
    cluster.put({"kind": "Namespace", "metadata": {"name": "shop", "labels": {"team": "a"}}})
    assert cluster.answer("a.test/") == ("shop_a_80" if is_served else 404)
    assert cluster.reasons("a") == ["Accepted" if is_served else "NotAllowedByListeners"]


def test_each_own_parent_answers_and_a_route_counts_once(cluster: GatewayCluster) -> None:
    ways = {}, {"port": 80}, {"port": 81}, {"sectionName": "x"}, {"kind": "Service"}, {"group": ""}
    cluster.route("a", parentRefs=[*(ref(SHARED, **each) for each in ways), ref("unknown")])
    assert cluster.reasons("a") == ["Accepted"] * 2 + ["NoMatchingParent"] * 2
    assert cluster.translator.findings.gateway.attached_counts == {(named(SHARED), "http"): 1}


@pytest.mark.parametrize(
    ("own", "asked", "served"),
    [
        ("*.a.test", "", "x.a.test y.x.a.test"),
        ("*.a.test", "*.test", "x.a.test y.x.a.test"),
        ("*.a.test", "*.x.a.test,b.test", "y.x.a.test"),
        ("*.a.test", "a.test,xa.test", ""),
        ("x.a.test", "*.test", "x.a.test"),
        ("", "**,other_gateway_80 a.test", ""),
    ],
)
def test_a_route_gets_the_hosts_that_its_listener_has_too(
    cluster: GatewayCluster, own, asked, served
) -> None:
    cluster.put(gateway(SHARED, for_all(hostname=own)))
    cluster.route("a", asked)
    hosts = "a.test", "xa.test", "b.test", "x.a.test", "y.x.a.test"
    assert [host for host in hosts if cluster.answer(host) != 404] == served.split()
    assert cluster.reasons("a") == ["Accepted" if served else "NoMatchingListenerHostname"]


def test_a_wider_listener_gives_no_access_to_the_hosts_of_another(cluster: GatewayCluster) -> None:
    cluster.put(gateway(SHARED, for_all(), listener("own", hostname="*.bank.test")))
    cluster.route("evil/named", "www.bank.test,*.test/")
    cluster.route("evil/any")
    cluster.route("meshlb/bank", "www.bank.test/app")
    places = "www.bank.test/app", "www.bank.test/", "new.bank.test/", "b.test/"
    assert list(map(cluster.answer, places)) == ["meshlb_bank_80", 404, 404, "evil_named_80"]


def test_gateways_with_their_own_addresses_share_no_hosts(cluster: GatewayCluster) -> None:
    cluster.put(gateway("shop/own"))
    cluster.route("a", "a.test/", "own")
    assert (cluster.answer("a.test/", "shop_own_80"), cluster.answer("a.test/")) == (
        "shop_a_80",
        404,
    )
    cluster.delete("Gateway", "own")
    assert cluster.answer("a.test/", "shop_own_80") == 404
    assert not cluster.reasons("a")
    assert not cluster.translator.routes.pools
