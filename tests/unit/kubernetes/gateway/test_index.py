"""A change of Gateways or routes touches only its own hosts, and ends as a fresh start would."""

import random
from pathlib import Path

import pytest

from meshlb.kubernetes.ingresses import NAMESPACE_PATHS_MAX, IngressTranslator
from tests.peers.harness.gateways import exact, gateway, grant, ref, route, tls_listener, to
from tests.unit.kubernetes.cluster import named
from tests.unit.kubernetes.gateway.cluster import SETTINGS, SHARED, GatewayCluster, for_all
from tests.unit.kubernetes.translation.cluster import CHALLENGE

HOSTS = ("a.test", "x.a.test", "*.a.test", "*.test", "")


def change_something(cluster: GatewayCluster, draw: random.Random) -> None:
    name, chance = f"{draw.choice('yz')}/o{draw.randrange(3)}", draw.random()
    parent, place = (
        draw.choice((SHARED, SHARED, "y/o0")),
        f"{draw.choice(HOSTS)}/{draw.choice(('p', 'q', 'p/x', CHALLENGE[1:]))}",
    )
    if chance < 0.35:
        cluster.delete(draw.choice(("Ingress", "HTTPRoute", "GRPCRoute", "Gateway")), name)
    elif chance < 0.45:
        hosts = enumerate(draw.sample(HOSTS, 2))
        cluster.put(gateway(parent, *(for_all(f"l{n}", hostname=host) for n, host in hosts)))
    elif chance < 0.6:
        says = (
            {},
            {"server-alias": "x.a.test"},
            {"ssl-passthrough": "true"},
            {"load-balance": "ewma"},
        )
        cluster.service(name)
        cluster.ingress(name, f"{place}={named(name).name}", draw.choice(says))
    elif CHALLENGE in place:
        hosts = [*filter(None, [place.partition("/")[0]])]
        cluster.put(route(name, parent, to("o0", exact(CHALLENGE)), hostnames=hosts))
    else:
        cluster.route(name, place, parent, kind="HTTPRoute" if chance < 0.95 else "GRPCRoute")


@pytest.mark.parametrize("shares_hosts", [True, False])
def test_any_series_of_changes_gives_the_result_of_a_fresh_start(
    tmp_path: Path, shares_hosts: bool
) -> None:
    compare_with_fresh_starts(tmp_path, random.Random(1), shares_hosts=shares_hosts)


def compare_with_fresh_starts(folder: Path, draw: random.Random, *, shares_hosts: bool) -> None:
    cluster = GatewayCluster(folder, shares_hosts=shares_hosts)
    old = cluster.translator
    for _ in range(50):
        for _ in range(3):
            change_something(cluster, draw)
            old.translate(routes_max=draw.choice((1, 4, 100)))
        old.translate()
        new = IngressTranslator(cluster.hosts, shares_hosts=shares_hosts, settings=SETTINGS)
        new.objects = old.objects
        new.changed.ingresses.update(old.objects.ingresses)
        new.changed.services.update(old.objects.services)
        for each in cluster.kept.items():
            new.gateway.put(*each)
        new.translate()
        assert old.routes.sites.hosts == new.routes.sites.hosts
        assert old.routes.pools == new.routes.pools
        assert old.findings == new.findings


def test_a_route_for_a_wildcard_leaves_the_sites_below_it_untouched(
    cluster: GatewayCluster,
) -> None:
    cluster.route("a", "a.test/a")
    found, site = cluster.found("a"), cluster.translator.routes.sites.hosts["a.test"]
    cluster.route("wide", "*.test/")
    assert cluster.answer("a.test/") == "shop_wide_80"
    assert cluster.translator.routes.sites.hosts["a.test"] is site
    assert cluster.found("a") is found


def test_a_namespace_does_not_wait_for_the_many_routes_of_another(cluster: GatewayCluster) -> None:
    for number in range(50):
        cluster.route(f"busy/r{number}", f"h{number}.test/")
    cluster.translator.translate(routes_max=1)
    cluster.route("a", "a.test/")
    cluster.translator.translate(routes_max=30)
    assert "a.test" in cluster.translator.routes.sites.hosts
    assert cluster.translator.has_queued_work


def test_both_kinds_share_the_limit_of_a_namespace(cluster: GatewayCluster) -> None:
    cluster.ingress("big", "", rules=[{"host": "big.test"}] * (NAMESPACE_PATHS_MAX - 1))
    cluster.route("late", "a.test,b.test/")
    assert (cluster.answer("a.test/"), cluster.reasons("late")) == (404, ["LimitExceeded"])
    cluster.delete("Ingress", "big")
    assert cluster.answer("a.test/") == "shop_late_80"


@pytest.mark.parametrize(
    ("source", "target", "answer"),
    [
        ({}, {}, "other_app_80"),
        ({}, {"name": "app"}, "other_app_80"),
        *((each, {}, 500) for each in ({"namespace": "x"}, {"kind": "GRPCRoute"}, {"group": ""})),
        *(({}, each, 500) for each in ({"name": "x"}, {"kind": "Secret"}, {"group": "x"})),
    ],
)
def test_another_namespace_is_reached_only_while_it_grants_that(
    cluster: GatewayCluster, source, target, answer
) -> None:
    cluster.service("other/app")
    cluster.put(route("shop/a", SHARED, to("other/app")))
    assert cluster.answer("a.test/") == 500
    source = {"kind": "HTTPRoute", "namespace": "shop", **source}
    cluster.put(grant("other/g", source, {"kind": "Service", **target}))
    assert str(cluster.answer("a.test/")).startswith(str(answer))
    cluster.delete("ReferenceGrant", "other/g")
    assert cluster.answer("a.test/") == 500


def test_a_renewed_certificate_reaches_the_hosts_of_its_listener(cluster: GatewayCluster) -> None:
    translator, files = cluster.translator, list[Path]()
    cluster.put(gateway(SHARED, tls_listener(ref("tls"))))
    cluster.route("meshlb/a", "a.test/")
    for _ in range(2):
        cluster.certificate("meshlb/tls", "a.test")
        translator.changed.secrets.add(named("meshlb/tls"))
        translator.translate()
        translator.remove_unused_files()
        files += translator.routes.sites.hosts["a.test"].certificates
    assert [each.exists() for each in files] == [False, True]
    assert translator.secrets == {named("meshlb/tls")}
