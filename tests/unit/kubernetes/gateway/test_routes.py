"""What becomes of a route with rules that cannot be served."""

from tests.peers.harness.gateways import prefix, route, to
from tests.unit.kubernetes.gateway.cluster import SHARED, GatewayCluster


def test_a_faulty_rule_leaves_no_requests_to_a_broader_one(cluster: GatewayCluster) -> None:
    guarded = to("a", prefix("/admin"), filters=[{"type": "ExtensionRef"}])
    cluster.route("a")
    cluster.put(route("shop/b", SHARED, guarded))
    assert (cluster.answer("a.test/admin"), cluster.answer("a.test/")) == (500, "shop_a_80")
    assert cluster.reasons("b") != ["Accepted"]
    cluster.put(route("shop/b", SHARED, guarded, to("a")))
    assert cluster.reasons("b") == ["Accepted"]
    assert "Dropped Rule" in str(cluster.found("b").rules_fault)
