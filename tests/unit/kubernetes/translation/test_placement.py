"""Which object gets a path."""

from pathlib import Path

import pytest

from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes.cluster import Cluster
from tests.unit.kubernetes.translation.cluster import (
    LOGIN,
    OFFICE,
    PATTERN,
    answers,
    backend,
    canary,
    ingress,
    table,
    told,
    translated,
)
from tests.unit.migration.importing import http_answer

UNTYPED = ":ImplementationSpecific"
BLOCKING = {"denylist-source-range": "10.6.0.0/16"}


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


@pytest.mark.parametrize("namespace", ["shop", "other"])
@pytest.mark.parametrize("kind", ["", UNTYPED])
@pytest.mark.parametrize(("older", "newer"), [("/a", "/a/"), ("/a/", "/a")])
def test_an_open_path_takes_no_requests_from_its_restricted_spelling(
    older: str, newer: str, kind: str, namespace: str
) -> None:
    made = translated(ingress("web", older), ingress(f"{namespace}/admin", newer + kind, OFFICE))
    assert answers(made, older, newer, "/a/b") == ["web", "403", "403"]
    assert answers(made, newer, "/a/b", client=b"10.0.0.1") == ["admin", "admin"]
    assert f"{namespace}/admin serves it as {newer}" in told(made)["web"]


@pytest.mark.parametrize(("older", "newer"), [("/a", "/a/"), ("/a/", "/a")])
@pytest.mark.parametrize(("old_rules", "new_rules"), [({}, {}), (OFFICE, {}), (OFFICE, OFFICE)])
def test_a_spelling_without_a_further_access_rule_is_left_out(
    older: str, newer: str, old_rules: dict[str, str], new_rules: dict[str, str]
) -> None:
    made = translated(ingress("old", older, old_rules), ingress("new", newer, new_rules))
    assert answers(made, "/a", "/a/", "/a/b", client=b"10.0.0.1") == ["old"] * 3
    assert "already has this path" in told(made)["new"]


def test_a_restricted_path_keeps_its_pool_and_gets_the_refusals_of_another_spelling() -> None:
    spellings = ingress("old", "/a", OFFICE), ingress("new", "/a/", BLOCKING)
    made = translated(*spellings, ingress("pages", f"/*.html{UNTYPED}"))
    assert answers(made, "/a/b", client=b"10.0.0.1") == ["old"]
    assert answers(made, "/a", "/a/b", "/a/b.html", client=b"10.6.0.1") == ["old", "403", "403"]


def test_a_path_that_ends_in_two_slashes_bypasses_no_access_rule() -> None:
    double = ingress("web", f"/a//{UNTYPED}")
    assert answers(translated(double, ingress("site", "/")), "/a/b") == ["web"]
    for path in ("/", "/a", "/a/"):
        assert answers(translated(double, ingress("admin", path, OFFICE)), "/a/b") == ["403"]


def test_a_wildcard_takes_no_requests_from_a_path_with_an_access_rule() -> None:
    pages = ingress("pages", "/*/*.html:ImplementationSpecific")
    others = ingress("admin", "/adm", OFFICE), ingress("open", "/adm/a /blog")
    paths = "/adm/x.html", "/adm/a/x.html", "/blog/x.html"
    assert answers(translated(pages, *others), *paths) == ["403", "pages", "pages"]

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


def test_a_wildcard_keeps_its_service_and_its_rule_below_a_path_with_another_rule() -> None:
    site = ingress("site", "/", BLOCKING)
    made = translated(site, ingress("admin", f"/admin/*{UNTYPED}", OFFICE))
    assert answers(made, "/admin/a", "/a") == ["403", "site"]
    assert answers(made, "/admin/a", client=b"10.0.0.1") == ["admin"]
    assert answers(made, "/admin/a", client=b"10.6.0.1") == ["403"]


def test_a_wildcard_replaces_the_login_of_an_enclosing_path_only_by_its_own() -> None:
    site = ingress("site", "/", LOGIN)
    own_login = {"auth-url": "http://login.test/admins"}
    made = translated(site, ingress("admin", f"/admin/*{UNTYPED}", own_login))
    assert answers(made, "/admin/a") == ["admin"]

    made = translated(site, ingress("admin", f"/admin/*{UNTYPED}", OFFICE))
    assert answers(made, "/admin/a", "/a") == ["403", "site"]
    assert answers(made, "/admin/a", client=b"10.0.0.1") == ["site"]


def test_a_wildcard_does_not_bypass_the_rules_that_a_path_has_from_the_config_map() -> None:
    admin = ingress("admin", "/admin")
    pages = ingress("pages", f"/*.html{UNTYPED}", BLOCKING | {"enable-global-auth": "false"})
    config = ControllerConfig.from_data({"global-auth-url": LOGIN["auth-url"]})
    made = translated(admin, pages, config=config)
    assert answers(made, "/admin/a.html", "/a.html") == ["admin", "pages"]

    pages = ingress("pages", f"/*.html{UNTYPED}", {"allowlist-source-range": "0.0.0.0/0"})
    config = ControllerConfig.from_data({"whitelist-source-range": "10.0.0.0/8"})
    made = translated(admin, pages, config=config)
    assert answers(made, "/admin/a.html", "/a.html") == ["403", "pages"]


def test_a_wildcard_does_not_bypass_the_rule_of_another_wildcard() -> None:
    pages = ingress("pages", f"/*/index.html{UNTYPED}")
    for rule, answer in ((OFFICE, "403"), (LOGIN, "admin")):
        made = translated(ingress("admin", f"/admin/*{UNTYPED}", rule), pages)
        assert answers(made, "/admin/index.html", "/a/index.html") == [answer, "pages"]


def test_wildcards_that_overlap_too_many_restricted_paths_are_rejected() -> None:
    admin = ingress("admin", " ".join(f"/{number}" for number in range(40)), OFFICE)
    pages = ingress("pages", " ".join(f"/*.a{number}{UNTYPED}" for number in range(40)))
    made = translated(admin, pages)
    assert "overlaps too many paths" in told(made)["pages"]
    assert answers(made, "/1", "/b.a1") == ["403", "503"]


def test_a_wildcard_is_exempt_from_the_rules_of_paths_that_would_not_get_its_requests() -> None:
    public = ingress("public", f"/public/*{UNTYPED}", BLOCKING)
    for rule in (OFFICE, LOGIN):
        made = translated(ingress("site", f"/*{UNTYPED}", rule), public)
        assert answers(made, "/public/a") == ["public"]
        made = translated(ingress("site", "/", rule), ingress("open", "/public"), public)
        assert answers(made, "/public/a") == ["public"]


def test_an_exact_path_applies_next_to_an_older_prefix_at_a_host_with_regexes() -> None:
    others = ingress("api", "/api"), ingress("index", "/api:Exact", OFFICE)
    regex = ingress("shop", "/shop/(.*)", PATTERN)
    made = translated(*others, regex)
    assert answers(made, "/api", "/api/a") == ["403", "api"]
    assert told(made) == {}

    made = translated(*others, regex, canary(paths="/api", weight="10"))
    assert any("new" in route for route in table(made))

    # The older exact path comes first, and as a regex it matches the paths below it too.
    made = translated(*reversed(others), regex)
    assert answers(made, "/api", "/api/a") == ["403", "403"]


def test_only_the_access_rules_of_a_path_without_a_type_cover_its_beginning() -> None:
    web = ingress("web", "/", {"upstream-vhost": "web.test", "limit-rps": "5"})
    settings = {"upstream-vhost": "api.test", "proxy-body-size": "1k", "enable-cors": "true"}
    made = translated(web, ingress("api", f"/api{UNTYPED}", OFFICE | settings))
    widened, root = (route for route in made.plain if route.pool == "shop_web_80")
    assert widened.model_copy(update={"path": None}) == root

    snippet = "allow 10.0.0.0/8; deny all; rewrite ^/api(.*)$ /v1$1 break;"
    api = ingress("api", f"/api{UNTYPED}", {"configuration-snippet": snippet})
    made = translated(web, api, allows_snippets=True)
    assert answers(made, "/api-docs") == ["403"]
    assert answers(made, "/api-docs", "/api/a", client=b"10.0.0.1") == ["web", "api:/v1/a"]

    api = ingress("api", f"/api{UNTYPED}", OFFICE | {"permanent-redirect": "https://b.test/"})
    assert answers(translated(web, api), "/api-docs", "/api") == ["web", "https://b.test/"]


def test_a_login_that_moves_ahead_of_a_wildcard_does_not_overtake_a_longer_path() -> None:
    made = translated(
        ingress("web", "/"),
        ingress("panel", "/adm-panel", OFFICE),
        ingress("pages", f"/*/index.html{UNTYPED}"),
        ingress("admin", f"/adm{UNTYPED}", LOGIN),
    )
    assert answers(made, "/adm-panel/a", "/adm/index.html") == ["403", "admin"]
    assert answers(made, "/adm-panel/a", client=b"10.0.0.1") == ["panel"]


@pytest.mark.parametrize(
    ("says", "expected"),
    [
        (OFFICE, "403"),
        (LOGIN, "404"),
        ({"configuration-snippet": "deny all;"}, "403"),
        ({"auth-tls-secret": "missing"}, "503"),
        ({"configuration-snippet": "return 301 https://b.test$request_uri;"}, "https://b.test/a"),
        ({"rewrite-target": "https://b.test/"}, "https://b.test/"),
        ({"configuration-snippet": "add_header X-A b;"}, "shop_any_80"),
        ({}, "shop_any_80"),
    ],
)
def test_a_host_without_paths_refuses_or_redirects_before_its_wildcard_is_tried(
    tmp_path: Path, says: dict[str, str], expected: str
) -> None:
    cluster = Cluster(tmp_path, allows_snippets=True)
    cluster.ingress("any", "*.a.test/=any")
    cluster.ingress("bare", "", says, rules=[{"host": "x.a.test"}])
    assert http_answer(cluster.settings().listeners[0], "x.a.test", "/a") == expected


def test_a_restricted_prefix_does_not_bypass_the_rules_of_the_regex_that_hides_it() -> None:
    made = translated(ingress("api", "/api", BLOCKING), ingress("all", "/(.*)", PATTERN | OFFICE))
    assert answers(made, "/api/a") == answers(made, "/api/a", client=b"10.6.0.1") == ["403"]
    assert answers(made, "/api/a", client=b"10.0.0.1") == ["api"]

    made = translated(ingress("api", "/api", OFFICE), ingress("all", "/(.*)", PATTERN | LOGIN))
    assert answers(made, "/api/a", "/a") == ["403", "all"]
    assert answers(made, "/api/a", client=b"10.0.0.1") == ["all"]


@pytest.mark.parametrize("path", ["/api", "/api/"])
def test_a_restricted_prefix_does_not_take_the_place_of_another_object(path: str) -> None:
    objects = [ingress("admin", path, PATTERN | OFFICE), ingress("api", "/api", BLOCKING)]
    made = translated(*(objects if path == "/api" else reversed(objects)))
    assert answers(made, "/api/a") == ["403"]
    assert answers(made, "/api/a", client=b"10.0.0.1") == ["admin"]


def test_a_prefix_next_to_an_exact_path_does_not_overtake_a_longer_regex() -> None:
    others = ingress("api", "/api"), ingress("index", "/api:Exact")
    made = translated(*others, ingress("all", "/(.*)", PATTERN | OFFICE))
    assert answers(made, "/api/a") == ["403"]


def test_only_the_paths_that_a_host_uses_decide_about_regexes() -> None:
    api = ingress("api", "/api", OFFICE | {"rewrite-target": "/api"})
    assert answers(translated(ingress("web", "/"), api), "/API/a", "/a") == ["403", "web"]

    objects = (
        ingress("web", "/", OFFICE),
        ingress("page", "/a:Exact"),
        ingress("late", "/", PATTERN),
    )
    assert answers(translated(*objects), "/admin", "/a") == ["403", "page"]


@pytest.mark.parametrize("guarded", ["/*/admin", "/*admin", "/s*/admin", "/*/a*n"])
@pytest.mark.parametrize("other", ["/shopping/*", "/s*", "/*ing/*", "/shopping/*min"])
@pytest.mark.parametrize("is_guard_older", [True, False])
def test_overlapping_patterns_get_the_refusals_of_both(
    guarded: str, other: str, *, is_guard_older: bool
) -> None:
    objects = ingress("admin", guarded, OFFICE), ingress("shop", other)
    made = translated(*(objects if is_guard_older else objects[::-1]))
    assert answers(made, "/shopping/admin") == ["403"]
    assert answers(made, "/shopping/admin", client=b"10.0.0.1") in (["admin"], ["shop"])


@pytest.mark.parametrize("other", ["/shopping/*", "/s*", "/*ing/*", "/shopping/*min"])
def test_a_pattern_does_not_skip_the_login_of_one_that_it_overlaps(other: str) -> None:
    made = translated(ingress("admin", "/*/admin", LOGIN), ingress("shop", other))
    assert answers(made, "/shopping/admin") == ["admin"]
