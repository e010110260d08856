"""The pools for an object's Services."""

import pytest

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
        ({"upstream-hash-by": "$request_uri"}, "expected one variable"),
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
