"""Which object gets a path."""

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
