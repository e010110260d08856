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


def test_a_wildcard_takes_no_requests_from_a_path_with_an_access_rule() -> None:
    pages = ingress("pages", "/*/*.html:ImplementationSpecific")
    others = ingress("admin", "/adm", OFFICE), ingress("open", "/adm/a /blog")
    paths = "/adm/x.html", "/adm/a/x.html", "/blog/x.html"
    assert answers(translated(pages, *others), *paths) == ["403", "open", "pages"]

    prefix = ingress("pages", "/admin*:ImplementationSpecific")
    made = translated(prefix, ingress("admin", "/admin/", OFFICE))
    assert answers(made, "/admin/x", "/admins") == ["403", "pages"]


def test_a_wildcard_with_a_weaker_access_rule_does_not_bypass_a_stronger_one() -> None:
    blocking = {"denylist-source-range": "240.0.0.0/8"}
    site = ingress("site", "/", blocking)
    admin = ingress("admin", "/admin", blocking | OFFICE)
    for wildcard in ("/*.html", "/admin/*.html"):
        pages = ingress("pages", f"{wildcard}:ImplementationSpecific", blocking)
        assert answers(translated(pages, site, admin), "/admin/a.html") == ["403"]

    pages = ingress("pages", "/*.html:ImplementationSpecific", blocking)
    assert answers(translated(pages, site, admin), "/a.html", "/a") == ["pages", "site"]
