"""The pools for an object's Services."""

import pytest

from meshlb.kubernetes.kinds import SERVICES, Name
from tests.unit.kubernetes.translation.cluster import Named, answers, ingress, told, translated


def test_an_external_name_is_reached_at_its_target_port() -> None:
    service = {"external": "b.example", "ports": [["http", 80]], "targets": {"80": 8080}}
    (pool,) = translated(ingress("app", "/"), named=Named(app=service)).pools.values()
    assert str(pool.discover) == "dns:b.example:8080"


@pytest.mark.parametrize(
    ("says", "note"),
    [
        ({"proxy-read-timeout": "86400"}, "is shortened to 1h"),
        ({"proxy-read-timeout": "60s"}, "expected a whole number without a unit"),
        ({"affinity": "cookie", "session-cookie-max-age": "999999"}, "is shortened to 7d"),
        ({"affinity": "cookie", "session-cookie-name": "a b"}, "not a valid name"),
        ({"backend-protocol": "HTTPS", "proxy-ssl-secret": "ca"}, "shows pods no certificate"),
        ({"upstream-hash-by": "$host$uri"}, "expected one variable"),
    ],
)
def test_a_value_that_a_pool_cannot_have_is_noted(says: dict[str, str], note: str) -> None:
    made = translated(ingress("app", "/", says))
    assert answers(made, "/")[0].startswith("app")
    assert note in told(made)["app"]


def test_pools_have_the_names_that_earlier_releases_gave_them() -> None:
    says = {"auth-url": "https://login.test/v", "affinity": "cookie", "backend-protocol": "HTTPS"}
    made = translated(ingress("app", "/", says))
    assert made.pools.keys() == {"shop_app_80_MESHLB_tls", "_login.test_3cefceda7600_verified"}


@pytest.mark.parametrize(
    ("ip", "says", "is_in_cluster", "place", "is_noted"),
    [
        ("10.96.0.7", {}, True, "10.96.0.7:80", False),
        ("fd00::7", {}, True, "[fd00::7]:80", False),
        ("None", {}, True, "k8s:shop/app:80", False),
        ("10.96.0.7", {"service-upstream": "false"}, True, "k8s:shop/app:80", False),
        ("10.96.0.7", {"affinity": "cookie"}, True, "k8s:shop/app:80", True),
        ("10.96.0.7", {}, False, "k8s:shop/app:80", True),
    ],
)
def test_service_upstream_leads_to_the_address_of_the_service(
    ip, says, is_in_cluster, place, is_noted
) -> None:
    named = Named(app=SERVICES.trim({"spec": {"clusterIP": ip, "ports": [{"port": 80}]}}))
    app = ingress("app", "/", {"service-upstream": "true", **says})
    made = translated(app, named=named, is_in_cluster=is_in_cluster)
    ((name, pool),) = made.pools.items()
    assert name.startswith("shop_app_80")
    assert (str(pool.discover or pool.backends[0].address), bool(told(made))) == (place, is_noted)


@pytest.mark.parametrize(("other", "path"), [("/a", "/a"), ("/b", "/")])
def test_the_cookie_of_a_pool_is_valid_for_the_paths_of_all_its_objects(
    other: str, path: str
) -> None:
    first = ingress("app", "/a", {"affinity": "cookie", "session-cookie-path": "/a"})
    _, second = ingress("app", "/b", {"affinity": "cookie", "session-cookie-path": other})
    (pool,) = translated(first, (Name("shop", "second"), second)).pools.values()
    assert pool.sticky[0].path == path


@pytest.mark.parametrize(
    ("says", "subject"),
    [
        ({"backend-protocol": "FCGI"}, "backend-protocol"),
        (
            {"backend-protocol": "HTTPS", "proxy-ssl-verify": "on", "proxy-ssl-name": "a b"},
            "proxy-ssl-name",
        ),
    ],
)
def test_pods_that_cannot_be_reached_as_an_object_asks_get_no_requests(says, subject) -> None:
    made = translated(ingress("app", "/", says))
    assert subject in told(made)["app"]
    assert answers(made, "/") == ["503"]
