"""Which path of a host gets a request."""

import pytest

from meshlb.kubernetes.translation.locations import (
    PATH_CHARACTERS_MAX,
    PREFIX,
    IngressPath,
    literal_prefix,
    plain_match,
    regex_match,
)
from meshlb.kubernetes.translation.objects import RejectedError
from tests.unit.kubernetes.translation.cluster import (
    CHALLENGE,
    PATTERN,
    TLS,
    Ingress,
    answers,
    backend,
    ingress,
    told,
    translated,
)


@pytest.mark.parametrize(
    ("objects", "expected"),
    [
        (
            [ingress("web", "/"), ingress("api", "/api:ImplementationSpecific /x:Exact")],
            {"/api/a": "api", "/apis": "web", "/x": "api", "/x/a": "web"},
        ),
        (
            [
                ingress("web", "/"),
                ingress("api", "/api/v[0-9]+/", PATTERN),
                ingress("b", "/b:Exact"),
            ],
            {"/API/v12/a": "api", "/api/vx/": "web", "/bcd": "b"},
        ),
        (
            [ingress("api", "/api/(v1|v2)(/|$)(.*)", {"rewrite-target": "/$1/$3$4"})],
            {"/api/v2/cart?a=b": "api:/v2/cart?a=b", "/api/v3": "404"},
        ),
        ([ingress("app", "/status", {"rewrite-target": "/"})], {"/status/admin": "app:/"}),
        (
            [ingress("app", "/old/(.*)", {"rewrite-target": "https://b.test/new/$1"})],
            {"/old/a?b": "https://b.test/new/a?b"},
        ),
        (
            [ingress("app", "/a", {"permanent-redirect": "https://b.test/x$request_uri"}, tls=TLS)],
            {"/a/b?c": "https://b.test/x/a/b?c", "/d": "https://b.test/x/d"},
        ),
        (
            [ingress("app", f"/ {CHALLENGE}:Exact", {"app-root": "/shop"}, tls=TLS)],
            {"/": "/shop", "/a": "https://a.test/a", CHALLENGE: "app"},
        ),
        (
            [ingress("app", "/", {"ssl-redirect": "false"}, tls=TLS), ingress("b", "/b")],
            {"/": "app", "/b": "https://a.test/b"},
        ),
        ([ingress("api", "/api", defaultBackend=backend("web"))], {"/api": "api", "/a": "web"}),
        ([ingress("app", "/caf\u00e9 /a(b"), ingress("b", "/b")], {"/caf%C3%A9": "app"}),
    ],
)
def test_a_request_ends_where_it_does_with_ingress_nginx(
    objects: list[Ingress], expected: dict[str, str]
) -> None:
    made = translated(*objects)
    assert dict(zip(expected, answers(made, *expected), strict=True)) == expected
    assert told(made) == {}


@pytest.mark.parametrize("says", [{}, PATTERN], ids=["plain", "expression"])
def test_a_path_that_is_too_long_is_not_served(says) -> None:
    path = IngressPath("/" + "a" * PATH_CHARACTERS_MAX, PREFIX, {})
    with pytest.raises(RejectedError):
        regex_match(path, wants_regex=True) if says else plain_match(path)


def test_the_plain_beginning_of_a_long_expression_is_short_enough_for_a_route() -> None:
    assert len(literal_prefix("/" + "a" * PATH_CHARACTERS_MAX)) == PATH_CHARACTERS_MAX // 2


@pytest.mark.parametrize(
    ("path", "redirected", "other"),
    [("/api/*", "/api/a/b", "/API/a"), ("/.*", "/a/b", ""), ("/*/x.y", "/a/X.y", "/a/x.y/z")],
)
def test_a_redirect_that_appends_the_path_matches_wildcards(
    path: str, redirected: str, other: str
) -> None:
    annotations = {"permanent-redirect": "https://b.test/x$request_uri"}
    made = translated(ingress("app", path, annotations), ingress("rest", "/"))
    assert answers(made, redirected) == [f"https://b.test/x{redirected}"]
    if other:
        assert answers(made, other) == ["rest"]


@pytest.mark.parametrize("base", ["https://b.test/x", "https://b.test/"])
@pytest.mark.parametrize(
    ("path", "redirected"),
    [
        ("/a|/b", ["/a/1", "/b", "/c/b"]),
        ("/a|^/b", ["/a", "/b/1"]),
        (r"/a|\.php$", ["/a", "/c/d.php"]),
        ("/?a", ["/a/1"]),
        ("/+a", ["/a"]),
        ("/{1,2}a", ["/a"]),
        ("/(a|b)", ["/a", "/b/1"]),
    ],
)
def test_a_redirect_that_appends_the_path_matches_all_that_its_expression_does(
    base: str, path: str, redirected: list[str]
) -> None:
    annotations = {"permanent-redirect": f"{base}$request_uri", "use-regex": "true"}
    made = translated(ingress("app", path, annotations), ingress("rest", "/"))
    expected = [base.removesuffix("/") + each for each in redirected]
    assert answers(made, *redirected, "/other") == [*expected, "rest"]


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("https://b.test/$1?x=1", "https://b.test/a?x=1&q=2"),
        ("https://$host/new/$1", "https://a.test/new/a?q=2"),
        ("https://b.test", "https://b.test/?q=2"),
        ("https://b.test?x=$1", "https://b.test/?x=a&q=2"),
        ("https://b.test/$1?", "https://b.test/a"),
        ("https://b.test/$1$is_args$args", "https://b.test/a?q=2"),
        ("https://b.test$is_args$args", "https://b.test/?q=2"),
        ("https://b.test$request_uri?", "https://b.test/old/a?q=2"),
    ],
)
def test_a_rewrite_to_a_url_keeps_the_query_unless_it_ends_in_a_question_mark(
    target: str, expected: str
) -> None:
    made = translated(ingress("app", "/old/(.*)", {"rewrite-target": target}))
    assert answers(made, "/old/a?q=2") == [expected]
