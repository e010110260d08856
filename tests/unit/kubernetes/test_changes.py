"""A change of objects touches only its own hosts, and ends where a fresh start would."""

import random
from pathlib import Path

import pytest

from meshlb.kubernetes.ingresses import NAMESPACE_PATHS_MAX, IngressTranslator
from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes.cluster import PORT_80, USER, Cluster, named

HOSTS = ("a.test", "b.test", "x.a.test", "*.a.test", "")
ANNOTATIONS = (
    *({"server-alias": host} for host in (*HOSTS[:3], "c.test")),
    {"auth-type": "basic", "auth-secret": "users"},
    {"proxy-read-timeout": "3600"},
    {"load-balance": "ewma"},
    {},
)


def put(cluster: Cluster, name: str, places: str, says: dict[str, str] | None = None) -> None:
    cluster.ingress(name, places, says)
    cluster.translator.changed.ingresses.add(named(name))


def change_something(cluster: Cluster, draw: random.Random) -> None:
    namespace, changed = draw.choice("yz"), cluster.translator.changed
    name, secret = f"{namespace}/i{draw.randrange(3)}", named(f"{namespace}/users")
    if draw.random() < 0.15:
        if cluster.objects.secrets.pop(secret, None) is None:
            cluster.secret(str(secret), {"auth": USER})
        changed.secrets.add(secret)
    elif draw.random() < 0.3:
        cluster.objects.ingresses.pop(named(name), None)
        changed.ingresses.add(named(name))
    else:
        places = (f"{host}/{draw.choice('pq')}" for host in draw.sample(HOSTS, 2))
        put(cluster, name, " ".join(places), draw.choice(ANNOTATIONS))


@pytest.mark.parametrize("shares_hosts", [True, False])
def test_any_series_of_changes_gives_the_result_of_a_fresh_start(
    tmp_path: Path, shares_hosts: bool
) -> None:
    cluster, draw = Cluster(tmp_path, shares_hosts=shares_hosts), random.Random(1)
    old = cluster.translator
    for _ in range(25):
        for _ in range(3):
            change_something(cluster, draw)
            old.translate(routes_max=draw.choice((1, 100)))
        old.translate()
        new = IngressTranslator(cluster.hosts, shares_hosts=shares_hosts)
        new.objects = old.objects
        new.changed.ingresses.update(old.objects.ingresses)
        new.translate()
        assert old.routes.sites.hosts == new.routes.sites.hosts
        assert (old.routes.pools, old.findings) == (new.routes.pools, new.findings)
        assert old.secrets == new.secrets


def test_the_sites_and_pools_of_other_hosts_stay_the_very_same(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    put(cluster, "a", "a.test/")
    cluster.translator.translate()
    before = cluster.translator.routes
    put(cluster, "b", "b.test/")
    cluster.translator.translate()
    after = cluster.translator.routes
    assert after.sites.hosts["a.test"] is before.sites.hosts["a.test"]
    assert after.pools["shop_app_80"] is before.pools["shop_app_80"]
    put(cluster, "b", "b.test/")
    cluster.translator.translate()
    assert cluster.translator.routes is after


def test_a_namespace_does_not_wait_for_the_many_objects_of_another(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    for number in range(20):
        put(cluster, f"busy/i{number}", f"h{number}.test/")
    cluster.translator.translate(routes_max=1)
    put(cluster, "shop/a", "a.test/")
    cluster.translator.translate(routes_max=6)
    assert "a.test" in cluster.translator.routes.sites.hosts
    assert cluster.translator.has_queued_work


def test_objects_beyond_the_limit_of_a_namespace_wait_until_there_is_room(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.ingress("big", "", rules=[{"host": "big.test"}] * NAMESPACE_PATHS_MAX)
    cluster.ingress("late", "late.test/")
    cluster.ingress("other/a", "a.test/")
    assert "late.test" not in cluster.settings().sites.hosts
    assert "expected at most 20,000 paths" in cluster.rejected["shop/late"]
    assert "other/a" not in cluster.rejected
    del cluster.objects.ingresses[named("big")]
    cluster.translator.changed.ingresses.add(named("big"))
    cluster.translator.translate()
    assert sorted(cluster.translator.routes.sites.hosts) == ["a.test", "late.test"]


@pytest.mark.parametrize(
    ("first", "says"),
    [("x.a.test", {}), ("*.a.test", {}), ("b.test", {"server-alias": "x.a.test"})],
)
def test_without_shared_hosts_a_name_stays_with_its_first_namespace(
    tmp_path: Path, first: str, says: dict[str, str]
) -> None:
    cluster = Cluster(tmp_path, shares_hosts=False)
    cluster.ingress("shop/a", f"{first}/", says)
    cluster.ingress("evil/b", "x.a.test/login own.test/")
    cluster.ingress("evil/c", "c.test/", {"server-alias": "x.a.test"})
    served = [row for row in cluster.table() if "evil" in row]
    assert served == ["c.test evil_app_80", "own.test evil_app_80"]
    assert list(cluster.rejected) == ["evil/b"]
    assert "x.a.test belongs to the namespace shop" in cluster.rejected["evil/b"]


def test_a_change_of_the_config_map_reaches_all_hosts_and_the_listeners(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    put(cluster, "a", "a.test/")
    cluster.translator.translate()
    before = cluster.translator.routes
    cluster.translator.use_config(
        ControllerConfig.from_data({"whitelist-source-range": "10.0.0.0/8"})
    )
    cluster.translator.translate()
    after = cluster.translator.routes
    assert any(route.from_ or route.not_from for route in after.sites.hosts["a.test"].plain)
    assert after.listeners is not before.listeners


@pytest.mark.parametrize(
    ("service", "note"),
    [
        (None, "there is no Service shop/app"),
        (
            {**PORT_80, "ports": [["web", 81]]},
            "the Service shop/app has no port 80; it has: web 81",
        ),
    ],
)
def test_an_object_has_a_note_while_its_service_or_port_is_missing(
    tmp_path: Path, service, note
) -> None:
    cluster = Cluster(tmp_path)
    translator = cluster.translator
    put(cluster, "a", "a.test/ a.test/b")
    put(cluster, "b", "b.test/=other")
    translator.translate()
    routes = translator.routes
    for kept, notes in ((service, {named("a"): [f"service app: {note}"]}), (PORT_80, {})):
        cluster.objects.services.pop(named("app"), None)
        cluster.objects.services.update({named("app"): kept} if kept else {})
        translator.changed.services.add(named("app"))
        translator.translate()
        assert translator.findings.notes == notes
        assert translator.routes is routes


def test_a_host_is_served_once_the_wildcard_of_another_namespace_is_gone(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, shares_hosts=False)
    put(cluster, "y/all", "*.a.test/")
    put(cluster, "z/one", "x.a.test/")
    cluster.translator.translate()
    assert cluster.translator.findings.rejected.keys() == {named("z/one")}
    del cluster.objects.ingresses[named("y/all")]
    cluster.translator.changed.ingresses.add(named("y/all"))
    cluster.translator.translate()
    assert cluster.translator.routes.sites.hosts.keys() == {"x.a.test"}
