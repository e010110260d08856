"""Which objects are called rejected, and which partly applied."""

from pathlib import Path

from meshlb.kubernetes.gateway.summary import GatewaySummary
from tests.peers.harness.gateways import gateway, listener, ref, route, to
from tests.unit.kubernetes.gateway.cluster import SHARED, GatewayCluster


def test_only_lasting_faults_of_the_controllers_objects_are_listed(tmp_path: Path) -> None:
    cluster, nowhere = GatewayCluster(tmp_path), ref(SHARED, sectionName="none")
    udp = listener("udp", protocol="UDP", port=53)
    cluster.put(
        gateway("shop/new"), gateway("shop/udp", udp), gateway("shop/both", listener(), udp)
    )
    cluster.route("shop/good")
    cluster.route("shop/foreign", parent="of/another")
    cluster.route("shop/lost", parentRefs=[nowhere])
    cluster.route("shop/half", "half.test/", parentRefs=[nowhere, ref(SHARED)])
    cluster.put(route("shop/empty", SHARED, to("none"), hostnames=["empty.test"]))
    cluster.translator.translate()
    summary = GatewaySummary.of(cluster.translator.findings.gateway)
    assert (summary.gateways, summary.routes) == (3, 3)
    assert set(map(str, summary.rejected)) == {"Gateway shop/udp", "HTTPRoute shop/lost"}
    assert {each.name.name for each in summary.notes} == {"both", "half", "empty"}
