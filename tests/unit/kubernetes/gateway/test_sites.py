"""Who gets a request at a host that several objects have, of one kind or of both."""

from pathlib import Path

import pytest

from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.host import PATHS_MAX
from tests.peers.harness.gateways import exact, gateway, pairs, prefix, route, to
from tests.unit.kubernetes.gateway.cluster import SHARED, GatewayCluster, for_all


def test_the_host_decides_before_the_path_and_the_path_before_age(cluster: GatewayCluster) -> None:
    places = {
        "any": "/",
        "wide": "*.test/a/b/c",
        "w": "*.test/w",
        "old": "a.test/a",
        "new": "a.test/a",
        "long": "a.test/a/b",
    }
    for name, place in places.items():
        cluster.route(name, place)
    answers = [cluster.answer(f"a.test{path}") for path in ("/a", "/a/b/c", "/w", "/")]
    assert answers == ["shop_old_80", "shop_long_80", "shop_w_80", "shop_any_80"]


def test_the_older_kind_of_route_keeps_a_host_from_other_namespaces(
    cluster: GatewayCluster,
) -> None:
    cluster.route("other/a", "a.test/a")
    cluster.route("b", "a.test/", kind="GRPCRoute")
    assert cluster.reasons("b", "GRPCRoute") == ["HostnameConflict"]
    cluster.delete("HTTPRoute", "other/a")
    assert cluster.reasons("b", "GRPCRoute") == ["Accepted"]


def test_a_route_gets_the_guarded_paths_of_an_ingress_only_once_that_is_gone(
    cluster: GatewayCluster,
) -> None:
    cluster.ingress("a", "a.test/admin", {"enable-modsecurity": "true"})
    cluster.route("b", "a.test/admin/deep")
    cluster.route("c", "a.test/")
    assert (cluster.answer("a.test/admin/deep"), cluster.answer("a.test/")) == (503, "shop_c_80")
    assert "shop/a keeps /admin/deep" in cluster.found("b").notes[0]
    cluster.delete("Ingress", "a")
    assert cluster.answer("a.test/admin/deep") == "shop_b_80"
    assert not cluster.found("b").notes


@pytest.mark.parametrize("guard", ["auth-tls-secret", "server-snippet", "ssl-passthrough"])
def test_no_route_is_served_at_a_host_that_an_ingress_guards(
    cluster: GatewayCluster, guard: str
) -> None:
    cluster.ingress("a", "a.test/a", {guard: "true"})
    cluster.route("b", "a.test/b")
    cluster.route("any")
    assert cluster.answer("a.test/b") == 404
    assert cluster.reasons("b") == ["HostnameConflict"]


@pytest.mark.parametrize(
    "keys", [None, {"block-cidrs": "10.0.0.0/8"}, {"global-auth-url": "http://l.test"}]
)
def test_no_route_bypasses_a_guard_of_the_config_map(cluster: GatewayCluster, keys) -> None:
    cluster.route("a", "a.test/")
    assert cluster.answer("a.test/") == "shop_a_80"
    cluster.translator.use_config(ControllerConfig.from_data(keys))
    assert cluster.answer("a.test/") == 404
    assert "ConfigMap" in str(cluster.found("a").parents)


@pytest.mark.parametrize(
    ("place", "places", "says"),
    [
        ("a.test/", "a.test/", {}),
        ("a.test/", "a.test/x", {"auth-tls-secret": "none"}),
        ("a.test/", "a.test/", {"ssl-passthrough": "true"}),
        ("a.test/", "e.test/", {"server-alias": "a.test"}),
        ("a.test/", "*.test/ /", {}),
        ("*.test/", "*.test/x", {}),
        ("/", "/", {}),
        ("/", "/x", {"auth-tls-secret": "none"}),
    ],
)
def test_a_newer_ingress_of_another_namespace_takes_nothing_from_a_route(
    cluster: GatewayCluster, place, places, says
) -> None:
    cluster.route("a", place)
    cluster.ingress("evil/e", places, says)
    assert cluster.answer("a.test/") == "shop_a_80"


@pytest.mark.parametrize("first", ["x.a.test", "*.a.test"])
@pytest.mark.parametrize("kind", ["ingress", "route"])
def test_without_shared_hosts_a_name_stays_with_its_first_namespace(
    tmp_path: Path, kind: str, first: str
) -> None:
    cluster = GatewayCluster(tmp_path, shares_hosts=False)
    getattr(cluster, kind)("app", f"{first}/app")
    for number, host in enumerate(("x.a.test", "*.a.test", "*.test", "")):
        cluster.route(f"evil/r{number}", f"{host}/login")
    cluster.ingress("evil/i", "x.a.test/login")
    assert (cluster.answer("x.a.test/app"), cluster.answer("x.a.test/login")) == (
        "shop_app_80",
        404,
    )
    assert cluster.reasons("evil/r0") == ["HostnameConflict"]


def test_the_limit_at_a_host_applies_to_each_namespace(cluster: GatewayCluster) -> None:
    cluster.put(route("shop/big", SHARED, to("a", *[prefix("/p")] * PATHS_MAX)))
    cluster.route("late")
    cluster.route("other/a")
    assert cluster.reasons("big") + cluster.reasons("late") == ["Accepted", "LimitExceeded"]
    assert cluster.answer("a.test/") == "other_a_80"


@pytest.mark.parametrize(
    "match", [{"path": {"type": "RegularExpression", "value": "/a+"}}, {"headers": pairs(a="b")}]
)
def test_expressions_count_towards_the_limit_at_a_host(cluster: GatewayCluster, match) -> None:
    cluster.put(route("shop/big", SHARED, to("a", *[match] * (PATHS_MAX // 2 + 1))))
    assert cluster.reasons("big") == ["LimitExceeded"]


@pytest.mark.parametrize(
    "match",
    [{}, exact("/"), {"method": "GET"}, {"headers": pairs(a="b")}, {"queryParams": pairs(a="b")}],
)
def test_wildcards_follow_a_host_only_if_its_routes_leave_requests(
    cluster: GatewayCluster, match
) -> None:
    cluster.put(route("shop/a", SHARED, to("a", match), hostnames=["a.test"]))
    cluster.translator.translate()
    assert bool(cluster.translator.routes.sites.hosts["a.test"].then_plain) == bool(match)


@pytest.mark.parametrize("host", ["", "*.test"])
def test_a_route_for_a_wildcard_shares_the_table_of_an_ingress_for_it(
    cluster: GatewayCluster, host: str
) -> None:
    cluster.route("a", f"{host}/")
    assert not cluster.found("a").notes
    cluster.ingress("i", f"{host}/i")
    assert (cluster.answer("a.test/i"), cluster.answer("a.test/")) == ("shop_app_80", "shop_a_80")
    cluster.route("b", f"{host}/i/b")
    assert cluster.answer("a.test/i/b") == "shop_b_80"


def test_long_expressions_count_by_their_length(cluster: GatewayCluster) -> None:
    cluster.put(route("shop/big", SHARED, to("a", *[{"headers": pairs(a="b" * 2_000)}] * 32)))
    assert cluster.reasons("big") == ["LimitExceeded"]


@pytest.mark.parametrize(
    ("timeouts", "pause_s"),
    [
        ({"request": "10h"}, 36_000),
        ({"backendRequest": "1h"}, 3_600),
        ({"request": "0s", "backendRequest": "1h"}, 3_600),
        ({"request": "0s"}, 7 * 86_400),
        ({"request": "1s"}, None),
    ],
)
def test_a_service_may_pause_as_long_as_any_of_its_rules_allows(cluster, timeouts, pause_s) -> None:
    cluster.service("a")
    cluster.put(route("shop/a", SHARED, to("a", prefix("/e")) | {"timeouts": timeouts}, to("a")))
    cluster.translator.translate()
    assert cluster.translator.routes.pools["shop_a_80"].stream_timeout_s == pause_s


def test_a_further_gateway_reaches_no_ingress_and_names_the_guard_that_it_lacks(cluster) -> None:
    cluster.ingress("i", "i.test/")
    cluster.put(gateway("shop/own", for_all()))
    cluster.route("a", "a.test/", "shop/own")
    cluster.translator.use_config(ControllerConfig.from_data({"block-cidrs": "10.0.0.0/8"}))
    assert [cluster.answer(f"{n}.test/", "shop_own_80") for n in "ai"] == ["shop_a_80", 404]
    assert "`block-cidrs`" in cluster.found("a").notes[0]
