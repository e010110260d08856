"""When the TLS of a host is passed through, and when it is not."""

import pytest

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes.translation.cluster import (
    COOKIE,
    LOGIN,
    OFFICE,
    answers,
    ingress,
    note,
    table,
    translated,
)

PASSTHROUGH = {"ssl-passthrough": "true"}


def test_tls_is_passed_to_the_root_and_other_connections_are_misdirected() -> None:
    says = {**PASSTHROUGH, **COOKIE, "backend-protocol": "HTTPS"}
    made = translated(ingress("app", "/", says), ingress("other/api", "/api", OFFICE))
    assert (made.passthrough, table(made)) == ("shop_app_80", ["421"])
    assert (made.pools["shop_app_80"].tls, made.pools["shop_app_80"].sticky) == (None, ())
    assert made.plain[-1].pool == "shop_app_80_MESHLB_tls"
    assert made.plain[-1].pool in made.pools
    assert "only plain HTTP" in note(made, "other/api")


@pytest.mark.parametrize(
    ("objects", "config"),
    [
        ([ingress("app", "/", {**PASSTHROUGH, **OFFICE})], {}),
        ([ingress("app", "/", {**PASSTHROUGH, **LOGIN})], {}),
        ([ingress("app", "/", PASSTHROUGH), ingress("admin", "/admin", OFFICE)], {}),
        ([ingress("app", "/", PASSTHROUGH), ingress("a", "/a", {"auth-type": "digest"})], {}),
        ([ingress("app", "/", PASSTHROUGH)], {"block-cidrs": "10.0.0.0/8"}),
        ([ingress("app", "/", PASSTHROUGH)], {"whitelist-source-range": "10.0.0.0/8"}),
        ([ingress("other/old", "/old"), ingress("app", "/", PASSTHROUGH)], {}),
    ],
)
def test_tls_ends_at_the_node_if_it_would_bypass_a_guard_or_a_namespace(objects, config) -> None:
    made = translated(*objects, config=ControllerConfig.from_data(config))
    assert (made.passthrough, table(made)[-1]) == (None, "app_tls")
    assert made.plain[-1].redirect == "https://{host}"
    assert "the nodes terminate TLS" in note(made, "shop/app")


def test_plain_http_is_encrypted_for_the_pods_that_get_tls_passed_through() -> None:
    made = translated(ingress("app", "/", PASSTHROUGH), ingress("api", "/api"))
    assert made.passthrough == "shop_app_80"
    assert answers(made, "/", "/api") == ["app_tls", "api"]


def test_the_paths_of_another_object_are_encrypted_if_they_lead_to_the_same_pods() -> None:
    _, admin = ingress("app", "/admin", OFFICE)
    made = translated(
        ingress("app", "/", PASSTHROUGH), (Name("shop", "admin"), admin), ingress("api", "/api")
    )
    assert table(made) == ["403", "app_tls", "api", "app_tls"]
