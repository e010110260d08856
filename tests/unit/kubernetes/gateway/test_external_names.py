"""The names by which an ExternalName reaches another namespace."""

import pytest

from meshlb.kubernetes.kinds import SERVICES
from tests.peers.harness.gateways import grant
from tests.unit.kubernetes.cluster import named


@pytest.mark.parametrize(
    ("name", "alone", "granted"),
    [
        *((f"db.bank{e}", False, True) for e in ("", ".svc", ".svc.cluster.local.", ".svc.k8s.x")),
        *((e, False, True) for e in ("db-0.db.bank.svc", "db-0.db.bank", "hop.shop.svc")),
        *((e, False, False) for e in ("db", "10-0-0-1.shop.pod", "x.bank.svc", "r.shop.svc")),
        *((e, True, True) for e in ("own.shop.svc", "my.bank", "api.eu.svc.example.com")),
    ],
)
def test_an_external_name_needs_the_consent_of_its_namespace(cluster, name, alone, granted):
    cluster.service("bank/db")
    cluster.rule("r")
    for service, target in (("r", name), ("hop", "db.bank.svc")):
        cluster.service(service)
        spec = {"type": "ExternalName", "externalName": target}
        cluster.objects.services[named(service)] = SERVICES.trim({"spec": spec})
    assert (cluster.ask("/") != 500) == alone
    source = {"kind": "HTTPRoute", "namespace": "shop"}
    cluster.put(grant("bank/g", source, {"kind": "Service", "name": "db"}))
    assert (cluster.ask("/") != 500) == granted


@pytest.mark.parametrize("name", ["db-0.db", "10-0-0-1.db."])
def test_a_pod_in_the_namespace_of_the_nodes_needs_a_grant(cluster, name):
    cluster.rule("r")
    spec = {"type": "ExternalName", "externalName": name}
    cluster.objects.services[named("r")] = SERVICES.trim({"spec": spec})
    assert cluster.ask("/") != 500
    cluster.service("meshlb/db")
    assert cluster.ask("/") == 500
    source = {"kind": "HTTPRoute", "namespace": "shop"}
    cluster.put(grant("meshlb/g", source, {"kind": "Service", "name": "db"}))
    assert cluster.ask("/") != 500
