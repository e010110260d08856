"""The ways in which one namespace might take, close or slow what belongs to another."""

from collections.abc import Callable
from pathlib import Path

import pytest

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.kinds import SERVICES
from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.peers.harness.gateways import gateway, pairs, prefix, ref, route, to
from tests.unit.kubernetes.cluster import named
from tests.unit.kubernetes.gateway.cluster import CLOSED, SHARED, GatewayCluster, for_all, for_tls
from tests.unit.kubernetes.translation.cluster import OFFICE

Way = Callable[[GatewayCluster], None]


def by_rule(rule: Object, host: str = "a.test", kind: str = "HTTPRoute") -> Way:
    hosts = [host] if host else []
    return lambda cluster: cluster.put(route("other/r", SHARED, rule, kind=kind, hostnames=hosts))


def by_pattern(text: str) -> Way:
    return by_rule(to("app", {"path": {"type": "RegularExpression", "value": text}}))


def by_filter(kind: str, **settings: object) -> Way:
    return by_rule(to("app", filters=[{"type": kind, **settings}]))


def by_ingress(says: dict[str, str], places: str = "a.test/", **spec: object) -> Way:
    return lambda cluster: cluster.ingress("other/i", places, says, **spec)


BY_GATEWAY_API: dict[str, Way] = {
    "same path": by_rule(to("app")),
    "any host": by_rule(to("app", prefix("/page")), ""),
    "wildcard": by_rule(to("app", prefix("/page")), "*.test"),
    "other kind": by_rule(to("app"), kind="GRPCRoute"),
    "pattern": by_pattern("/tools/[a-z]+"),
    "slow pattern": by_pattern("/" + ".*" * 20 + "/documentation/(?!internal)"),
    "huge pattern": by_pattern("/a{99999999999}"),
    "unknown filter": by_filter("ExtensionRef"),
    "cors": by_filter("CORS", cors={"allowOrigins": ["*"]}),
    "redirect": by_filter("RequestRedirect", requestRedirect={"scheme": "https"}),
    "fields": by_filter("RequestHeaderModifier", requestHeaderModifier={"set": pairs(a="b")}),
    "too many": by_rule(to("app", *[prefix("/page")] * 1_001)),
    "service": by_rule(to("shop/app", sessionPersistence={}), "b.test"),
    "certificate": lambda c: c.put(gateway("other/g", for_tls("tls", hostname="a.test"))),
}
BY_INGRESS: dict[str, Way] = {
    "same path": by_ingress({}),
    "any host": by_ingress({}, "/page *.test/page"),
    "pattern": by_ingress({"use-regex": "true"}, "a.test/.*"),
    "huge pattern": by_ingress({"use-regex": "true"}, "a.test/a{99999999999}"),
    "networks": by_ingress(OFFICE),
    "login": by_ingress(CLOSED),
    "client certificates": by_ingress({"auth-tls-secret": "tls"}),
    "passthrough": by_ingress({"ssl-passthrough": "true"}),
    "redirect": by_ingress({"force-ssl-redirect": "true"}),
    "cors": by_ingress({"enable-cors": "true"}),
    "canary": by_ingress({"canary": "true", "canary-weight": "100"}),
    "alias": by_ingress({"server-alias": "a.test"}, "b.test/"),
    "default": by_ingress({}, "", defaultBackend={"service": ref("app", port={"number": 80})}),
    "certificate": by_ingress({}, tls=[{"hosts": ["a.test"], "secretName": "tls"}]),
}


@pytest.mark.parametrize("shares_hosts", [True, False])
@pytest.mark.parametrize(
    ("kind", "way"),
    [
        pytest.param(kind, way, id=f"{name} {source} against {kind}")
        for kind, source, ways in (
            ("route", "by Gateway API", BY_GATEWAY_API),
            ("ingress", "by Gateway API", BY_GATEWAY_API),
            ("route", "by Ingress", BY_INGRESS),
        )
        for name, way in ways.items()
    ],
)
def test_a_site_keeps_its_route_pool_and_certificate(
    tmp_path: Path, kind: str, way: Way, shares_hosts: bool
) -> None:
    cluster = GatewayCluster(tmp_path, shares_hosts=shares_hosts)
    for name in ("meshlb/tls", "shop/tls", "other/tls"):
        cluster.certificate(name, "a.test")
        cluster.translator.changed.secrets.add(named(name))
    cluster.put(gateway(SHARED, for_all(), for_tls("tls")))
    cluster.service("other/app")
    if kind == "route":
        cluster.route("app", "a.test/")
    else:
        tls = [{"hosts": ["a.test"], "secretName": "tls"}]
        cluster.ingress("app", "a.test/", {"ssl-redirect": "false"}, tls=tls)

    def served() -> object:
        taken = cluster.route_for("a.test/page")
        assert taken is not None
        assert taken.pool == "shop_app_80"
        routes = cluster.translator.routes
        site = routes.sites.hosts["a.test"]
        return taken, routes.pools[taken.pool], site.certificates[0], site.is_simple

    before = served()
    way(cluster)
    assert served() == before


@pytest.mark.parametrize("host", ["", "*.test"])
def test_a_narrower_host_opens_no_way_around_a_login(cluster: GatewayCluster, host: str) -> None:
    cluster.ingress("login", f"{host}/admin", CLOSED)
    cluster.route("app", f"{host}/")
    cluster.route("other/r", "a.test/x")
    assert (cluster.answer("a.test/admin"), cluster.answer("a.test/")) == (503, "shop_app_80")


@pytest.mark.parametrize(("says", "answer"), [(CLOSED, 404), (OFFICE, 404), ({}, "shop_app_80")])
def test_an_older_route_opens_no_way_around_a_guard(cluster: GatewayCluster, says, answer) -> None:
    cluster.route("other/r", "a.test/x")
    cluster.ingress("guard", "a.test/admin", says)
    cluster.route("app", "a.test/")
    assert (cluster.answer("a.test/admin"), cluster.answer("a.test/x")) == (answer, "other_r_80")


@pytest.mark.parametrize("place", ["/", "/page"])
def test_a_route_for_all_calls_takes_no_pages(cluster: GatewayCluster, place: str) -> None:
    cluster.route("app", place)
    cluster.route("other/r", kind="GRPCRoute")
    assert cluster.answer("a.test/page") == "shop_app_80"


@pytest.mark.parametrize("alias", ["a.test", "*.test"])
def test_without_shared_hosts_a_route_takes_no_alias(tmp_path: Path, alias: str) -> None:
    cluster = GatewayCluster(tmp_path, shares_hosts=False)
    cluster.ingress("app", "shop.example/", {"server-alias": alias})
    cluster.route("other/r", f"{alias}/")
    assert cluster.answer("a.test/") == "shop_app_80"


def test_large_filters_count_for_each_match(cluster: GatewayCluster) -> None:
    fields = {"set": pairs(**dict.fromkeys("abcdefghijklmnop", "v" * 4_000))}
    filters = [{"type": "RequestHeaderModifier", "requestHeaderModifier": fields}]
    by_rule(to("app", *[prefix("/p")] * 64, filters=filters))(cluster)
    assert cluster.reasons("other/r") == ["LimitExceeded"]


@pytest.mark.parametrize("name", ["localhost", "a.localhost.", "127.0.0.1"])
def test_a_route_does_not_lead_to_the_loopback(cluster: GatewayCluster, name: str) -> None:
    cluster.route("other/r")
    spec = {"type": "ExternalName", "externalName": name}
    cluster.objects.services[named("other/r")] = SERVICES.trim({"spec": spec})
    assert cluster.answer("a.test/") == 500
    assert "loopback" in str(cluster.found("other/r").reference_fault)


def test_routes_that_the_config_map_forbids_close_no_ingress(cluster: GatewayCluster) -> None:
    cluster.route("other/r", "a.test/x")
    cluster.ingress("app", "a.test/")
    assert cluster.answer("a.test/") == 404
    cluster.translator.use_config(ControllerConfig.from_data({"block-cidrs": "10.0.0.0/8"}))
    cluster.translator.translate()
    assert not cluster.translator.findings.rejected


def test_without_shared_hosts_a_foreign_wildcard_follows_at_no_moment(tmp_path: Path) -> None:
    cluster = GatewayCluster(tmp_path, shares_hosts=False)
    translator = cluster.translator
    for number in range(20):
        cluster.route(f"r{number}", f"h{number}.test/app")
    translator.translate()
    cluster.route("other/r", "*.test/")
    translator.translate(routes_max=8)
    cluster.route("other/any")
    while translator.has_queued_work:
        translator.translate(routes_max=1)
        assert list(translator.routes.sites.with_fallbacks("h0.test", has_tls=False)) == ["h0.test"]


@pytest.mark.parametrize(("name", "answer"), [("other/r", 404), ("meshlb/r", "meshlb_r_80")])
def test_a_later_wildcard_follows_the_host_of_a_listener_only_if_it_may(
    tmp_path: Path, name: str, answer: object
) -> None:
    cluster = GatewayCluster(tmp_path, shares_hosts=False)
    cluster.certificate("meshlb/tls", "a.test")
    cluster.translator.changed.secrets.add(named("meshlb/tls"))
    cluster.put(gateway(SHARED, for_all(), for_tls("tls", hostname="a.test")))
    cluster.translator.translate()
    cluster.route(name, parentRefs=[ref(SHARED, sectionName="http")])
    assert cluster.answer("a.test/") == answer
