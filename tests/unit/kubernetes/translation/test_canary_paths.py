"""Which paths a canary joins."""

import pytest

from meshlb.kubernetes.kinds import Name
from tests.unit.kubernetes.translation.cluster import (
    COOKIE,
    OFFICE,
    canary,
    ingress,
    note,
    table,
    translated,
)


def test_only_annotations_that_differ_from_those_of_the_primary_get_a_note() -> None:
    """Flagger copies all annotations to the canary."""
    copy = ingress("new", "/", {"canary": "true", **COOKIE, **OFFICE})
    made = translated(ingress("app", "/", COOKIE), copy)
    assert note(made, "shop/new").startswith("allowlist-source-range")
    assert "affinity" not in note(made, "shop/new")


def test_a_canary_is_for_all_paths_of_its_primary_service_and_for_no_others() -> None:
    made = translated(
        ingress("app", "/a /b"), ingress("api", "/"), canary(paths="/a /c", weight="5")
    )
    assert table(made) == ["app=95 new=5", "app=95 new=5", "api"]
    assert note(made, "shop/new").startswith("path /c")


@pytest.mark.parametrize(
    ("primary", "routes"),
    [
        (ingress("other/app", "/"), ["other_app"]),
        (ingress("app", "/:Exact"), ["app"]),
        (ingress("app", "/", {"auth-type": "digest"}), ["503"]),
        (canary("older"), []),
    ],
)
def test_a_canary_without_a_primary_in_its_namespace_gets_nothing(primary, routes) -> None:
    made = translated(primary, canary(weight="100"))
    assert table(made) == routes
    assert Name("shop", "new") in made.rejected


def test_the_oldest_canary_of_a_service_applies() -> None:
    made = translated(ingress("app", "/"), canary(weight="5"), canary("newer", weight="50"))
    assert table(made) == ["app=95 new=5"]
    assert "shop/new" in made.rejected[Name("shop", "newer")]


@pytest.mark.parametrize(
    ("path", "routes"),
    [
        ("/api", ["403", "api=95 new=5", "403", "web", "web"]),
        ("/", ["403", "api", "403", "web=95 new=5", "web=95 new=5"]),
    ],
)
def test_requests_that_only_share_the_access_rule_of_a_path_keep_their_canary(path, routes) -> None:
    """The second 403 is for paths such as /api-docs, which belong to the Service `web`."""
    api = ingress("api", "/api:ImplementationSpecific", OFFICE)
    assert table(translated(ingress("web", "/"), api, canary(paths=path, weight="5"))) == routes
