"""Affinity that objects get from those of other hosts."""

from pathlib import Path

import pytest

from meshlb.kubernetes.translation.annotations import PREFIXES
from tests.unit.kubernetes.cluster import NAMED_COOKIE, Cluster, named

DOMAIN = {**NAMED_COOKIE, "session-cookie-domain": "shop.test"}
BY_USER = {"upstream-hash-by": "$arg_user"}


def pools_at(cluster: Cluster, host: str) -> set[str]:
    return set(cluster.translator.routes.sites.hosts[host].pools)


@pytest.mark.parametrize(
    ("says", "name", "host", "pool"),
    [
        (DOMAIN, "api", "api.shop.test", "shop_app_80_route_follows"),
        (DOMAIN, "api", "myshop.test", "shop_app_80"),
        (DOMAIN, "other/api", "api.shop.test", "other_app_80"),
        (NAMED_COOKIE, "api", "api.shop.test", "shop_app_80"),
        (BY_USER, "api", "api.test", "shop_app_80_user"),
        ({**BY_USER, "canary": "true"}, "api", "api.test", "shop_app_80"),
    ],
)
def test_another_host_follows_the_keys_that_reach_it(
    tmp_path: Path, says, name, host, pool
) -> None:
    cluster = Cluster(tmp_path)
    cluster.ingress("web", "www.shop.test", says)
    cluster.ingress(name, host)
    cluster.settings()
    assert pools_at(cluster, host) == {pool}

    del cluster.objects.ingresses[named("web")]
    cluster.translator.changed.ingresses.add(named("web"))
    cluster.translator.translate()
    assert pools_at(cluster, host) == {f"{named(name).namespace}_app_80"}


def test_an_older_host_is_not_hashed_because_of_a_newer_one(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.ingress("api", "api.test")
    cluster.ingress("web", "www.shop.test", BY_USER)
    cluster.settings()
    assert pools_at(cluster, "api.test") == {"shop_app_80"}


def test_an_older_host_follows_the_shared_key_of_a_newer_one(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.ingress("api", "api.test")
    cluster.ingress("web", "www.shop.test")
    annotations = cluster.objects.ingresses[named("web")]["annotations"]
    annotations["meshlb.io/shared-key"] = 'by = "query", name = "room"'
    cluster.settings()
    assert pools_at(cluster, "api.test") == {"shop_app_80_room"}


@pytest.mark.parametrize(("name", "pool"), [("nginx", "shop_app_80"), ("own", "shop_app_80_user")])
def test_an_annotation_that_the_class_ignores_is_not_inherited(tmp_path: Path, name, pool) -> None:
    cluster = Cluster(tmp_path)
    cluster.ingress("web", "www.shop.test", ingressClassName=name)
    cluster.ingress("api", "api.test")
    annotations = cluster.objects.ingresses[named("web")]["annotations"]
    annotations["ingress.kubernetes.io/upstream-hash-by"] = "$arg_user"
    cluster.settings()
    assert pools_at(cluster, "www.shop.test") == pools_at(cluster, "api.test") == {pool}


@pytest.mark.parametrize(
    ("annotations", "pool"),
    [
        ({"meshlb.io/shared-key": 'by = "query", name = "room"'}, "shop_app_80_room"),
        ({PREFIXES[0] + key: value for key, value in BY_USER.items()}, "shop_app_80_user"),
        ({PREFIXES[0] + key: value for key, value in DOMAIN.items()}, "shop_app_80_route_follows"),
    ],
)
def test_an_older_cookie_for_another_domain_hides_no_key(tmp_path: Path, annotations, pool) -> None:
    cluster = Cluster(tmp_path)
    cluster.ingress(
        "old", "www.old.test", {"affinity": "cookie", "session-cookie-domain": "old.test"}
    )
    cluster.ingress("web", "www.shop.test")
    cluster.objects.ingresses[named("web")]["annotations"].update(annotations)
    cluster.ingress("api", "api.shop.test")
    cluster.settings()
    assert pools_at(cluster, "api.shop.test") == {pool}
