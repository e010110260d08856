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
    assert "its guard also applies" in told(made)["admin"]


def test_a_star_is_an_ordinary_character_unless_its_path_has_a_guard() -> None:
    made = translated(ingress("web", "/"), ingress("a", "/a/* /.*"), ingress("b", "/b/*", OFFICE))
    assert answers(made, "/a/x", "/a/*", "/a/*/x", "/a/*x", "/.*") == ["web", "a", "a", "web", "a"]
    assert (answers(made, "/b/x"), told(made).keys()) == (["403"], {"b"})
