"""A rewrite in a `configuration-snippet`, and the access rules elsewhere on its host."""

import pytest

from meshlb.kubernetes.translation.location_rewrites import COMPARISONS_MAX, EXCEPTIONS_MAX
from tests.unit.kubernetes.translation.cluster import (
    LOGIN,
    OFFICE,
    TLS,
    answers,
    ingress,
    told,
    translated,
)

OLD = "rewrite ^/old/(.*) /$1;"
SECURE_LOGIN = LOGIN | {"force-ssl-redirect": "true"}
DENY = "location /a1 { deny all; }"
LOST = OLD + "rewrite ^/v1/(.*) /a1/$1; location /metrics { deny all; }"
MANY = "".join(f"rewrite ^/{n}/(.*) /$1;" for n in range(int(COMPARISONS_MAX**0.5)))


@pytest.mark.parametrize(
    ("own", "server", "expected", "warns"),
    [
        (
            OLD,
            "location ~ ^/a[0-9]+ { auth_jwt a; proxy_pass http://b.example; }",
            "503 503 503",
            False,
        ),
        (LOST, DENY, "503 503 503", False),
        (OLD, DENY, "web 403 403", False),
        (OLD, "location /a1 { auth_jwt a; proxy_pass http://b.example; }", "web 403 403", False),
        (OLD, "location = /a1 { return 404; }", "web 404 web", False),
        ("rewrite ^/old/(.*)$ /x/$1 last;", "location /x/a1 { deny all; }", "web 403 403", False),
        ("rewrite ^/old/(.*) /a1/$1;", DENY, "403 403 403", False),
        ("rewrite ^/old/(.*) /x/$1;", DENY, "web web web", False),
        ("rewrite ^/old/(.*) /$1 break;", DENY, "web web web", False),
        ("rewrite ^/(old|v1)/(.*) /$2;", DENY, "web web web", True),
        (OLD, "location ~ ^/a[0-9]+ { deny all; }", "web web web", True),
        pytest.param(OLD + MANY, DENY, "web web web", True, id="many"),
    ],
)
def test_a_rule_of_the_server_is_applied_or_reported(own, server, expected, warns) -> None:
    says = {"configuration-snippet": own, "server-snippet": server}
    made = translated(ingress("web", "/", says), allows_snippets=True)
    found = answers(made, "/old/page", "/old/a1", "/old//%611/x")
    assert [each.partition(":")[0] for each in found] == expected.split()
    assert ("may bypass" in told(made).get("web", "")) == warns


@pytest.mark.parametrize(
    ("own", "paths", "expected"),
    [
        (OLD, "/ /a1/up", "web 403 web"),
        (OLD, "/old /a1/up", "web 403 web"),
        (LOST, "/", "503 503 503"),
    ],
)
def test_a_rewrite_does_not_bypass_another_ingress(own, paths, expected) -> None:
    web = ingress("web", paths, {"configuration-snippet": own})
    made = translated(web, ingress("admin", "/a1", OFFICE), allows_snippets=True)
    found = answers(made, "/old/a1x", "/old/a1/x", "/old/a1/up")
    assert [each.partition(":")[0] for each in found] == expected.split()


def test_a_rewrite_to_a_path_with_the_same_login_is_served() -> None:
    web = ingress("web", "/", {"configuration-snippet": OLD, **LOGIN})
    made = translated(web, ingress("admin", "/a1", LOGIN), allows_snippets=True)
    assert answers(made, "/old/a1") == ["web:/a1"]


def test_an_allow_list_keeps_its_networks_at_the_old_path() -> None:
    web = ingress("web", "/", {"configuration-snippet": OLD})
    made = translated(web, ingress("admin", "/a1", OFFICE), allows_snippets=True)
    direct, repeated = (each for each in made.plain if each.refuse)
    assert repeated.not_from == direct.not_from


def test_the_old_path_asks_for_the_login_of_the_new_one() -> None:
    web = ingress("web", "/", {"configuration-snippet": OLD})
    made = translated(web, ingress("admin", "/a1", LOGIN), allows_snippets=True)
    direct, repeated = (each for each in made.plain if each.auth)
    assert (repeated.auth, repeated.also[-1].path) == (direct.auth, "/old/a1")
    assert not any(each.pool == repeated.pool for each in made.plain[: made.plain.index(repeated)])
    assert answers(made, "/old/a1") == ["web:/a1"]


@pytest.mark.parametrize(
    "others",
    [
        [ingress("other/admin", "/a1", OFFICE)],
        [ingress("admin", "/a1", {"permanent-redirect": "$"})],
        [ingress("admin", "/" + "a" * 1_022, OFFICE)],
        [ingress("admin", "/a1", {"auth-url": "http://other.test/"})],
        [
            ingress("admin", "/a1", OFFICE),
            ingress("open", " ".join(f"/a1/{n}" for n in range(EXCEPTIONS_MAX + 1))),
        ],
    ],
    ids=["another namespace", "rejected", "too long", "a second login", "many exceptions"],
)
def test_a_rule_that_cannot_be_repeated_closes_nothing(others) -> None:
    web = ingress("web", "/", {"configuration-snippet": OLD, **LOGIN})
    made = translated(web, *others, allows_snippets=True)
    assert answers(made, "/old/a1") == ["web:/a1"]
    assert "may bypass" in told(made)["web"]


def test_a_lost_rule_of_a_second_server_snippet_rejects_its_ingress() -> None:
    lost = "location ~ ^/b[0-9]+ { auth_jwt a; proxy_pass http://b.example; }"
    first = ingress("web", "/", {"server-snippet": DENY})
    made = translated(first, ingress("b", "/b1", {"server-snippet": lost}), allows_snippets=True)
    assert answers(made, "/b1") == ["503"]


def test_a_login_that_needs_https_is_not_asked_for_without_it() -> None:
    web = ingress("web", "/", {"configuration-snippet": OLD, "ssl-redirect": "false"})
    others = ingress("admin", "/a1", OFFICE), ingress("users", "/a1/pub", SECURE_LOGIN)
    made = translated(web, *others, allows_snippets=True)
    assert not any(each.auth for each in made.plain)
    assert answers(made, "/old/a1", "/old/a1/pub") == ["403", "web:/a1/pub"]
    assert "may bypass" in told(made)["web"]


def test_a_refusal_of_another_host_closes_no_rewritten_path() -> None:
    says = {"configuration-snippet": OLD, "server-snippet": "if ($host = b.test) { return 403; }"}
    made = translated(ingress("web", "/", says), allows_snippets=True)
    assert answers(made, "/old/a1") == ["web:/a1"]


@pytest.mark.parametrize(
    ("redirects", "login", "tls"), [("true", SECURE_LOGIN, TLS), ("false", LOGIN, [])]
)
def test_a_login_is_repeated_if_both_paths_have_the_same_scheme(redirects, login, tls) -> None:
    web = ingress("web", "/", {"configuration-snippet": OLD, "ssl-redirect": redirects}, tls=tls)
    made = translated(web, ingress("admin", "/a1", login), allows_snippets=True)
    assert sum(bool(each.auth) for each in made.secure) == 2


@pytest.mark.parametrize(
    ("rewrite", "is_reported"),
    [
        ("rewrite ^/old/(.*) /api/$1 last;", True),
        ("rewrite ^/old/(.*) /api/$1 break;", False),
        ("rewrite ^/old/(.*) /new/$1 last;", False),
    ],
)
def test_a_rewrite_to_the_path_of_another_service_is_reported(
    rewrite: str, *, is_reported: bool
) -> None:
    web = ingress("web", "/", {"configuration-snippet": rewrite})
    made = translated(web, ingress("api", "/api"), allows_snippets=True)
    assert ("stays with the Service" in told(made).get("web", "")) == is_reported
