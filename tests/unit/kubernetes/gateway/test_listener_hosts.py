"""What a listener's `allowedRoutes` and Secrets mean for the objects at its hosts."""

from base64 import b64encode
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshlb.config.schema.sites import deep_wildcards
from meshlb.kubernetes.certificates import CANDIDATES_MAX
from meshlb.kubernetes.gateway.objects import ObjectId
from meshlb.kubernetes.kinds import Name
from meshlb.net.tls.site_contexts import SiteContexts
from tests.fakes.certificates import Authority
from tests.peers.harness.gateways import gateway, listener
from tests.unit.kubernetes.gateway.cluster import SHARED, GatewayCluster, for_all

OWNER, OTHER = "meshlb_bank_80", "other_app_80"


@pytest.fixture(params=[True, False], ids=["shared", "unshared"])
def cluster(tmp_path: Path, request) -> GatewayCluster:
    made = GatewayCluster(tmp_path / "secrets", shares_hosts=request.param)
    files, name = Authority(tmp_path).sign("bank.test"), Name("meshlb", "bank")
    parts = {"tls.crt": files.cert, "tls.key": files.key}
    made.objects.secrets[name] = {k: b64encode(f.read_bytes()).decode() for k, f in parts.items()}
    made.translator.changed.secrets.add(name)
    return made


def https(*references: dict, **more: object) -> dict:
    tls = {"certificateRefs": list(references)}
    return {"name": "https", "protocol": "HTTPS", "port": 443, "tls": tls, **more}


@pytest.mark.parametrize(
    ("hostname", "of_route", "places", "says"),
    [
        ("www.bank.test", "/", "www.bank.test/", {}),
        ("www.bank.test", "/", "www.bank.test/x", {"ssl-passthrough": "true"}),
        ("www.bank.test", "/", "*.bank.test/ /", {}),
        ("www.bank.test", "/", "e.example/", {"server-alias": "www.bank.test"}),
        ("*.bank.test", "/", "www.bank.test/", {}),
        ("*.bank.test", "/", "*.bank.test/", {}),
        ("*.test", "/", "*.bank.test/", {}),
        ("*.bank.test", "/", "e.example/", {"server-alias": "www.bank.test"}),
        ("*.bank.test", "/", "e.example/", {"server-alias": "*.bank.test"}),
        ("", "www.bank.test/", "www.bank.test/", {}),
    ],
)
def test_an_older_ingress_of_an_excluded_namespace_takes_nothing_from_a_route(
    cluster: GatewayCluster, hostname, of_route, places, says
) -> None:
    cluster.ingress("other/app", places, says)
    cluster.put(gateway(SHARED, listener("http", hostname=hostname)))
    cluster.translator.translate()
    cluster.route("meshlb/bank", of_route)
    assert cluster.answer("www.bank.test/") == OWNER


def test_an_ingress_follows_changes_of_labels_listeners_and_routes(cluster: GatewayCluster) -> None:
    chosen = {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"a": "yes"}}}}
    closed = gateway(SHARED, listener("http", hostname="*.test", allowedRoutes=chosen))

    def label(namespace: str, value: str) -> None:
        name = ObjectId("Namespace", Name("", namespace))
        cluster.translator.gateway.put(name, {"labels": {"a": value}})

    cluster.ingress("other/app", "bank.test/")
    cluster.route("meshlb/bank")
    cluster.put(closed)
    label("meshlb", "yes")
    label("other", "yes")
    assert cluster.answer("bank.test/") == OTHER
    label("other", "no")
    assert cluster.answer("bank.test/") == OWNER
    assert "allowedRoutes" in cluster.translator.findings.rejected[Name("other", "app")]
    cluster.put(gateway(SHARED, for_all(hostname="*.test")))
    assert cluster.answer("bank.test/") == OTHER
    cluster.put(closed)
    assert cluster.answer("bank.test/") == OWNER
    cluster.delete("HTTPRoute", "meshlb/bank")
    assert cluster.answer("bank.test/") == OTHER


@pytest.mark.parametrize(("namespace", "count"), [("meshlb", 1), ("other", 0)])
def test_a_listener_lends_its_certificate_only_to_allowed_namespaces(cluster, namespace, count):
    cluster.put(gateway(SHARED, https({"name": "bank"}, hostname="bank.test")))
    cluster.ingress(f"{namespace}/app", "bank.test/")
    cluster.translator.translate()
    assert len(cluster.translator.routes.sites.hosts["bank.test"].certificates) == count


def test_a_listener_without_its_secret_keeps_other_namespaces_from_its_host(cluster) -> None:
    wide = for_all() | https({"name": "bank"}, name="wide")
    cluster.put(gateway(SHARED, wide, https({"name": "gone"}, hostname="bank.test")))
    cluster.route("other/app", "bank.test/")
    cluster.translator.translate()
    site = cluster.translator.routes.sites.hosts["bank.test"]
    assert (site.secure, site.then_secure) == ((), ())


@pytest.mark.parametrize(
    "faulty",
    [
        [{"name": "missing"}],
        [{"name": "bank", "namespace": "other"}],
        [{"name": "bank", "kind": "ConfigMap"}],
        [{"name": "bank"}] * CANDIDATES_MAX,
    ],
)
def test_a_faulty_reference_leaves_a_listener_its_other_certificates(cluster, faulty) -> None:
    cluster.put(gateway(SHARED, https(*faulty, {"name": "bank"})))
    cluster.route("meshlb/bank", "bank.test/")
    cluster.translator.translate()
    site = cluster.translator.routes.sites.hosts["bank.test"]
    assert (len(site.certificates), site.secure[0].pool) == (1, OWNER)
    (made,) = cluster.translator.gateway.gateways[Name("meshlb", "meshlb")].listeners
    assert list(made.faults) == ["ResolvedRefs"]


def has_certificate(cluster: GatewayCluster, name: str) -> bool:
    cluster.translator.translate()
    contexts = SiteContexts(
        cluster.translator.routes.sites,
        lambda _: SimpleNamespace(names=[name], not_before=0, not_after=2),
    )
    hosts = name, f"*.{name.partition('.')[2]}", *deep_wildcards(name), "**"
    return any(contexts.find(each, name, now=1) for each in hosts)


@pytest.mark.parametrize("hostname", ["", "*.test", "*.bank.test"])
@pytest.mark.parametrize(
    ("places", "says"),
    [
        ("www.bank.test/", {}),
        ("*.bank.test/", {}),
        ("e.example/", {"server-alias": "www.bank.test"}),
        ("e.example/", {"server-alias": "*.bank.test"}),
    ],
)
def test_a_wide_listener_lends_an_excluded_ingress_no_certificate(cluster, hostname, places, says):
    closed = https({"name": "bank"}, hostname=hostname)
    cluster.ingress("other/app", places, says)
    for each in (closed, for_all() | closed, closed):
        cluster.put(gateway(SHARED, each))
        assert has_certificate(cluster, "www.bank.test") == (each is not closed)
        assert has_certificate(cluster, "a.b.bank.test")


def test_a_plain_route_leads_no_secure_request_to_an_excluded_ingress(cluster) -> None:
    cluster.put(gateway(SHARED, for_all(), https({"name": "bank"})))
    cluster.ingress("other/app", "/")
    cluster.route("other/plain")
    cluster.route("meshlb/bank", "bank.test/account")
    assert has_certificate(cluster, "bank.test")
    assert "" not in cluster.translator.routes.sites.with_fallbacks("bank.test", has_tls=True)
