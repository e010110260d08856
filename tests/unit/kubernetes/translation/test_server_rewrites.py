"""Rewrites that nginx applies before it chooses a location."""

import pytest

from tests.unit.kubernetes.translation.cluster import OFFICE, answers, ingress, told, translated


@pytest.mark.parametrize(
    ("snippet", "answer", "is_noted"),
    [
        ("rewrite ^/old /new?a=b last;", "web:/new?a=b&q", False),
        ("rewrite ^/old /api/new;", "api:/api/new?q", False),
        ("rewrite ^/old /admin last;", "403", False),
        ("rewrite ^/o /a last; rewrite ^/old /b last;", "web:/a?q", False),
        ("location /old { deny all; } rewrite ^/old /a last;", "web:/a?q", False),
        ("rewrite ^/old /a; rewrite ^/a /b;", "web", True),
        ("rewrite ^/old /a last; location /a { deny all; }", "web", True),
        ("rewrite ^/old(.*) /$1 last;", "web", True),
        ("rewrite ^/(?=old) /a last;", "web", True),
        ("if ($http_x) { return 403; } rewrite ^/old /a last;", "web", True),
    ],
)
def test_a_rewritten_request_meets_the_guard_and_the_service_of_its_new_path(
    snippet: str, answer: str, *, is_noted: bool
) -> None:
    web = ingress("web", "/", {"server-snippet": snippet})
    others = ingress("api", "/api"), ingress("admin", "/admin", OFFICE)
    made = translated(web, *others, allows_snippets=True)
    assert (answers(made, "/old?q"), "web" in told(made)) == ([answer], is_noted)


def test_a_rewrite_may_have_groups_if_one_location_gets_all_paths() -> None:
    web = ingress("web", "/", {"server-snippet": "rewrite ^/old/(.*) /new/$1 last;"})
    made = translated(web, allows_snippets=True)
    assert (answers(made, "/old/a", "/a"), told(made)) == (["web:/new/a", "web"], {})


@pytest.mark.parametrize(("flag", "is_noted"), [("last", True), ("", True), ("permanent", False)])
def test_a_location_that_only_rewrites_to_another_one_is_reported(
    flag: str, *, is_noted: bool
) -> None:
    snippet = f"location /old {{ rewrite ^/old/(.*) /$1 {flag}; }}"
    made = translated(ingress("web", "/", {"server-snippet": snippet}), allows_snippets=True)
    assert ("clients get 404" in told(made).get("web", "")) == is_noted
