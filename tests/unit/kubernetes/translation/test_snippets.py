"""Snippets together with the other annotations of a host."""

from tests.unit.kubernetes.translation.cluster import LOGIN, OFFICE, answers, ingress, translated


def test_a_snippet_keeps_the_guards_of_its_object() -> None:
    snippet = 'if ($http_x_beta = "1") { proxy_pass http://beta.example; }'
    says = {"configuration-snippet": snippet, **LOGIN, **OFFICE}
    made = translated(ingress("app", "/app", says), allows_snippets=True)
    assert answers(made, "/app") == ["403"]
    assert all(route.auth and route.path == "/app" for route in made.plain[1:])


def test_a_shorter_location_of_a_snippet_does_not_bypass_the_guard_of_a_path() -> None:
    snippet = {"server-snippet": "location /a { proxy_pass http://b.example; }"}
    objects = ingress("web", "/", snippet), ingress("admin", "/a/admin", OFFICE)
    admin, other, page = answers(
        translated(*objects, allows_snippets=True), "/a/admin", "/a/b", "/"
    )
    assert (admin, other[:10], page) == ("403", "_b.example", "web")
