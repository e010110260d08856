"""Which object gets a path."""

import pytest

from tests.unit.kubernetes.translation.cluster import (
    OFFICE,
    answers,
    backend,
    ingress,
    told,
    translated,
)


def test_the_default_backend_of_a_newer_object_gets_no_requests() -> None:
    newer = ingress("other/new", "/new", defaultBackend=backend("new"))
    made = translated(ingress("old", "/old"), newer)
    assert answers(made, "/page") == ["404"]
    assert "shop/old is older" in told(made)["new"]


def test_the_guard_of_a_path_without_a_type_also_covers_its_beginning() -> None:
    guarded = ingress("admin", "/admin:ImplementationSpecific /b", OFFICE)
    made = translated(ingress("web", "/"), guarded)
    assert answers(made, "/admin.php", "/b.php") == ["403", "web"]
    assert answers(made, "/admin.php", "/admin/a", client=b"10.0.0.1") == ["web", "admin"]
    assert "its access rule also covers" in told(made)["admin"]


@pytest.mark.parametrize(
    ("snippet", "asks_pods"),
    [
        ("location /auth { proxy_pass http://192.0.2.7; }", False),
        ("location = /auth { if ($http_x_key != k) { return 403; } return 204; }", False),
        ("location /metrics { deny all; }", True),
        ("if ($http_user_agent ~ bot) { return 403; }", True),
    ],
)
def test_pods_do_not_stand_in_for_a_login_service_in_a_server_snippet(
    snippet: str, *, asks_pods: bool
) -> None:
    web = ingress("web", "/", {"server-snippet": snippet})
    admin = ingress("admin", "/admin", {"auth-url": "http://$host/auth"})
    made = translated(web, admin, allows_snippets=True)
    (pool,) = {route.auth.pool for route in made.plain if route.auth}
    assert (pool == "shop_web_80") == asks_pods
