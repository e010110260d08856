"""What becomes of the routes in a configuration."""

from hashlib import sha256

import pytest

from meshlb.core.configuration.acme_schedule import ChallengeResponse
from meshlb.core.protocols.http.request import RequestParser
from meshlb.proxy.actions.acme_challenge import AcmeChallenge
from meshlb.proxy.actions.redirect import Redirect
from tests.unit.proxy.routing.tables import OFFICE_IP, ask, routes_of


@pytest.mark.parametrize(
    ("path", "target", "is_closed"),
    [
        ("*.php", "/a/b.PHP", True),
        ("*.php", "/a.php/b", False),
        ("*.php", "/a.php;b=c", True),
        ("*/.git/*", "/.git/config", True),
        ("*/.git/*", "/a//.git%2Fconfig", True),
        ("/a/*/b", "/a/b", False),
        ("/a/*b", "/a/b", True),
        ("*aa*a", "/aa", False),
        ("/Admin**", "/admin", True),
        ("/.*", "/.git/config", True),
        ("/.*", "/", False),
        ("/.*", "/a", False),
        ("/*", "/a", True),
        ("/%61-*", "/a-b", True),
        ("/a/*", "/a/b", True),
        ("/a/*", "/a", False),
    ],
)
def test_a_path_pattern_matches_to_the_end_unless_it_ends_in_a_star(path, target, is_closed):
    routes = routes_of(f'routes = [{{ path = "{path}", refuse = 403 }}]')
    assert routes.find(ask(target)).action.refuses is is_closed


CONDITIONS = """
routes = [
    { path = "/admin", from = ["10.0.0.0/8"], not_from = ["10.9.9.9"], redirect = "/office" },
    { path = "/admin", refuse = 403 },
    { path = "/files", refuse = 404 },
    { path = "/files", method = ["PUT", "DELETE"], refuse = 410 },
    { path = "/plain", scheme = "http", refuse = 451 },
    { not_from = ["10.0.0.0/8", "2001:db8::/32"], refuse = 503 },
    { refuse = 500 },
]
"""


@pytest.mark.parametrize(
    ("client", "method", "target", "status"),
    [
        (OFFICE_IP, "GET", "/admin", 308),
        ("10.9.9.9", "GET", "/admin", 403),
        ("192.0.2.1", "GET", "/admin", 403),
        ("::ffff:10.1.2.3", "GET", "/admin", 308),
        ("somebody", "GET", "/admin", 403),
        (OFFICE_IP, "GET", "/files", 404),
        (OFFICE_IP, "PUT", "/files/a", 410),
        (OFFICE_IP, "GET", "/plain", 500),
        (OFFICE_IP, "GET", "/", 500),
        ("192.0.2.1", "GET", "/", 503),
        ("2001:db8::7", "GET", "/x", 500),
    ],
)
def test_routes_with_the_same_path_are_chosen_by_their_conditions(client, method, target, status):
    routes = routes_of(CONDITIONS)
    request = ask(target, method=method)
    for _ in range(2):  # It remembers.
        found = routes.select_route(request, client=client.encode(), secure=True)
        assert found.action.status == status


@pytest.mark.parametrize(
    ("target", "host", "proof"),
    [
        ("/.well-known/acme-challenge/to-ken_1", "shop.example", b"to-ken_1.print"),
        ("/.well-known/acme-challenge/to-ken_1", "Shop.Example:80", b"to-ken_1.print"),
        ("/.well-known/acme-challenge/to-ken_1", "[2001:db8::1]", b"to-ken_1.print"),
        ("/.well-known/acme-challenge/to-ken_2", "shop.example", b""),
        ("/.well-known/acme-challenge/a<b", "shop.example", b""),
        ("/.well-known/acme-challenge/a/b", "shop.example", b""),
        ("/.well-known/acme-challenge/", "shop.example", b""),
        ("/.well-known/acme-challenge/" + 129 * "a", "shop.example", b""),
        ("/.well-known/acme-challenge/a", "other.example", b""),
        ("/", "shop.example", b""),
    ],
)
def test_an_acme_challenge_is_answered_regardless_of_other_routes(target, host, proof):
    answers = [
        ChallengeResponse("other", b"d" * 32),
        ChallengeResponse("print", sha256(b"to-ken_1.print").digest()),
    ]
    known = dict.fromkeys(("shop.example", "2001:db8::1"), answers)
    text = CONDITIONS.replace("refuse = 500", 'redirect = "https://{host}"')
    routes = routes_of(text, known)
    request = ask(target, host)
    action = routes.select_route(request, client=b"192.0.2.1", secure=False).action
    assert (
        action.key_authorisation(request) if isinstance(action, AcmeChallenge) else b""
    ) == proof


def test_address_rules_let_only_the_nodes_own_challenges_through():
    answer = ChallengeResponse("print", sha256(b"ours.print").digest())
    routes = routes_of('from = ["10.0.0.0/8"]\npool = "app"', {"shop.example": [answer]})
    ours, other = (
        routes.select_route(
            ask(f"/.well-known/acme-challenge/{token}"), client=b"192.0.2.1", secure=False
        )
        for token in ("ours", "other")
    )
    assert isinstance(ours.action, AcmeChallenge)
    assert other.action.explain() == "refuses with 403"


APPLICATION = """
routes = [
    { host = "mail.example", scheme = "http", redirect = "https://{host}" },
    %s
]
"""


@pytest.mark.parametrize(
    ("more", "is_redirected"),
    [
        ('{ path = "/.well-known/acme-challenge", host = "mail.example", pool = "app" }', False),
        ('{ host = "mail.example", pool = "app" }', False),
        ('{ pool = "app" }', True),  # Of another site: the redirection leads to the right one.
    ],
)
def test_an_applications_own_acme_challenge_follows_the_routes(more, is_redirected):
    routes = routes_of(
        APPLICATION % more, {"mail.example": [ChallengeResponse("print", b"d" * 32)]}
    )
    request = ask("/.well-known/acme-challenge/token", "mail.example")
    route = routes.select_route(request, client=b"192.0.2.1", secure=False)
    assert (route.pool is None, isinstance(route.action, Redirect)) == (
        is_redirected,
        is_redirected,
    )
    other = routes.select_route(ask("/", "mail.example"), client=b"192.0.2.1", secure=False)
    assert isinstance(other.action, Redirect)


BARE = """
routes = [
    %s,
    { path = "/admin", pool = "app", strip_prefix = "/admin" },
    { pool = "app" },
]
"""


@pytest.mark.parametrize(
    "door",
    [
        '{ path = "/admin", not_from = ["10.0.0.0/8"], refuse = 403 }',
        '{ path = "/admin/", not_from = ["10.0.0.0/8"], refuse = 403 }',
        '{ path = "*/admin*", not_from = ["10.0.0.0/8"], refuse = 403 }',
    ],
)
@pytest.mark.parametrize(
    "target", ["/admin", "/admin?a", "//admin", "/admin;a", "/admin/", "/admin/a"]
)
def test_a_refusal_in_front_of_a_stripped_prefix_also_covers_the_bare_prefix(door, target):
    routes = routes_of(BARE % door)
    for client, is_refused in ((b"192.0.2.1", True), (b"10.0.0.1", False)):
        route = routes.select_route(ask(target), client=client, secure=False)
        assert route.action.refuses is is_refused


@pytest.mark.parametrize(
    ("door", "refused", "open_"),
    [
        ('{ path = "*min", refuse = 403 }', ["/admin"], ["/admin/a"]),
        # A beginning with a slash is another place than one without.
        (
            '{ path = "/a*", pool = "app" }, { path = "/a/*", refuse = 403 }',
            ["/a/b"],
            ["/a", "/ab"],
        ),
    ],
)
def test_a_refusal_with_a_wildcard_covers_only_matching_paths(door, refused, open_):
    routes = routes_of(BARE % door)
    assert [path for path in (*refused, *open_) if routes.find(ask(path)).action.refuses] == refused


IN_ORDER = """
first_route_wins = true
routes = [
    { path = "/a/open", answer = { text = "open" } },
    { path = "/a", not_from = ["10.0.0.0/8"], refuse = 403 },
    { host = "api.*", answer = { text = "api" } },
    { header = { X-Debug = "*" }, answer = { text = "debug" } },
    { path = "*.php", cookie = { beta = "yes" }, answer = { text = "beta" } },
    { path = "/s", query = { lang = "d?*" }, answer = { text = "german" } },
    { path = "/s", unless = [{ query = { q = "*" } }], answer = { text = "empty" } },
    { path = "/s*", answer = { text = "s" } },
    { path = "/u*", unless = [{ path = "*.css" }, { path = "/u", exact = true }], refuse = 403 },
    { path = "/v", unless = [{ host = "*.example", method = ["GET"] }], refuse = 403 },
    { path = "/x", exact = true, answer = { text = "x" } },
    { host = "shop.example", path = "/x/y", answer = { text = "never by this host" } },
    { answer = { text = "rest" } },
]
"""


@pytest.mark.parametrize(
    ("target", "fields", "said"),
    [
        ("/a/open/1", {}, b"open"),
        ("/a/b", {}, None),
        ("//a", {}, None),
        ("/a/b", {"Client": "10.1.1.1"}, b"rest"),
        ("/", {"Host": "api.shop.example:8080"}, b"api"),
        ("/a", {"Host": "api.shop.example"}, None),
        ("/b", {"X-Debug": ""}, b"debug"),
        ("/b/c.PHP", {"Cookie": "a=b; beta=YES"}, b"beta"),
        ("/b/c.php", {"Cookie": "abeta=yes"}, b"rest"),
        ("/s?a=1&lang=d%3Fx", {}, b"german"),
        ("/s?lang=de", {}, b"empty"),
        ("/s/t?q=", {}, b"s"),
        ("/size", {}, b"s"),
        ("/u/a", {}, None),
        ("/u/a.CSS?b", {}, b"rest"),
        ("/u", {}, b"rest"),
        ("/v", {}, b"rest"),
        ("/v", {"Host": "other"}, None),
        ("/x", {}, b"x"),
        ("/x/y/z", {}, b"never by this host"),
        ("/x/y/z", {"Host": "other"}, b"rest"),
    ],
)
def test_first_route_wins_picks_the_first_matching_route(target, fields, said):
    table = routes_of(IN_ORDER)
    given = {"Host": "shop.example", **fields}
    client = given.pop("Client", "192.0.2.1").encode()
    lines = "".join(f"{name}: {value}\r\n" for name, value in given.items())
    request = RequestParser().parse(f"GET {target} HTTP/1.1\r\n{lines}\r\n".encode())
    route = table.select_route(request, client=client, secure=False)
    assert (route.action.status, route.action.page and route.action.page[1]) == (
        (200, said) if said else (403, None)
    )
    why = {
        each.name: why
        for each, why in table.skipped_routes(request, route, client=client, secure=False)
    }
    assert all(why.values())


def test_a_request_without_a_route_lists_all_routes_that_it_has_skipped():
    table = routes_of(
        'routes = [{ path = "/a/b", method = ["PUT"], pool = "app" },'
        ' { path = "/a", scheme = "https", pool = "app" }]'
    )
    route = table.select_route(ask("/a/b"), secure=False)
    assert route is table.not_found_route
    skipped = table.skipped_routes(ask("/a/b"), route, secure=False)
    assert [why for _, why in skipped] == ["method", "scheme"]


@pytest.mark.parametrize(
    ("route", "target", "location"),
    [
        (
            'path = "/blog/*/*.html", redirect = "/news/{2}?year={1}"',
            "/blog/07/A.html",
            "/news/A?year=07",
        ),
        (
            'path = "/old/*", redirect = "https://new.example/{1}{query}"',
            "/old/a?b=c",
            "https://new.example/a?b=c",
        ),
        ('path = "/x*", redirect = "/{1}"', "/x//evil.example/", "/evil.example/"),
        ('path = "/x*", redirect = "/{1}"', "/x%5Cevil.example/", "/%5Cevil.example/"),
        ('path = "/x*", redirect = "/y{1}"', "/x%7B1%7D", "/y%7B1%7D"),
    ],
)
def test_a_redirect_substitutes_the_wildcard_captures(route, target, location):
    request = ask(target)
    found = routes_of(f"routes = [{{ {route} }}]").select_route(
        request, client=b"192.0.2.1", secure=False
    )
    assert found.action.location(request).decode() == location


@pytest.mark.parametrize(
    "door",
    [
        '{ path = "/app", exact = true, refuse = 403 }',
        '{ path = "/app", exact = true, redirect = "/elsewhere" }',
        '{ path = "*/app", redirect = "/elsewhere" }',
    ],
)
def test_a_conditional_route_that_strips_its_prefix_does_not_outrank_more_specific_ones(door):
    stripping = '{ path = "/app", strip_prefix = "/app", method = ["GET"], pool = "app" }'
    routes = routes_of(BARE % f"{stripping}, {door}")
    assert not routes.select_route(ask("/app"), secure=False).pools
    assert routes.select_route(ask("/app/a"), secure=False).pools


def test_at_a_bare_prefix_a_conditional_route_precedes_an_earlier_one_without_conditions():
    stripping = '{ path = "/app", strip_prefix = "/app", pool = "app" }'
    routes = routes_of(BARE % f'{stripping}, {{ path = "/app", method = ["GET"], refuse = 403 }}')
    assert routes.select_route(ask("/app"), secure=False).action.refuses
