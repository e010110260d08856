"""Which route takes a request, and what it makes of it."""

import random
import sys
from ipaddress import ip_network
from pathlib import Path

import pytest

from meshlb.cache_budget import budget
from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME_BYTES_MAX
from meshlb.proxy.actions.fixed_answer import FixedAnswer
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.filters.chain import FilterChain
from meshlb.proxy.filters.error_pages import ErrorPage
from meshlb.proxy.filters.login import Login
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.logins.password_check import Users
from meshlb.proxy.logins.route_login import PasswordLogin
from meshlb.proxy.route_parts.host_path import HostPath, host_of, host_path_of
from meshlb.proxy.routing.conditions import CLIENTS_MAX, RouteConditions
from meshlb.proxy.routing.route import NOT_FOUND_ROUTE, Route
from meshlb.proxy.routing.route_matching import (
    CACHE_KEY_BYTES_MAX,
    CACHED_ROUTES_MAX,
    LABELS_MAX,
    RouteTable,
)
from tests.memory import expire_caches
from tests.unit.proxy.routing.tables import OFFICE_IP, ask


def place(host: str, path: str = "", *, exact: bool = False) -> Route:
    name = f"{host}{'=' if exact else ''}{path}"
    return Route(
        name=name, host_path=HostPath(host=host.encode(), path=path.encode(), is_exact=exact)
    )


def beginning(path: str) -> Route:
    return Route(name=f"{path}*", host_path=HostPath(path=path.encode(), is_string_prefix=True))


SHOP = [
    place("shop.example", "/"),
    place("shop.example", "/api"),
    place("shop.example", "/api/v2"),
    place("shop.example", "/login", exact=True),
    place("*.shop.example"),
    place("*.shop.example", "/api"),
    place("", "/health", exact=True),
]


def asking(file: str) -> PasswordLogin:
    return PasswordLogin(Users({}), file=Path(file), realm="a")


TAKEN = {
    "the most specific route": (
        SHOP,
        {
            "shop.example/": "shop.example/",
            "shop.example/api": "shop.example/api",
            "shop.example/api/": "shop.example/api",
            "shop.example/api/users?x=/api/v2": "shop.example/api",
            "shop.example/apiary": "shop.example/",
            "shop.example/api/v2/users": "shop.example/api/v2",
            "shop.example/api/v21": "shop.example/api",
            "shop.example/login": "shop.example=/login",
            "shop.example/login?next=/": "shop.example=/login",
            "shop.example/login/": "shop.example/",
            "Shop.Example:8443/api": "shop.example/api",
            "shop.example./api": "shop.example/api",
            "de.shop.example/": "*.shop.example",
            "de.shop.example/api/x": "*.shop.example/api",
            "a.de.shop.example/api/x": "",
            "other.example/health": "=/health",
            "other.example/": "",
            "[::1]:80/health": "=/health",
            "shop.example/%61pi/users": "shop.example/api",
            "shop.example/x/../api/users": "shop.example/api",
            "shop.example/api/../x": "shop.example/",
            "shop.example/api%2Fv2": "shop.example/",
            # This costs no more than the deepest route.
            "shop.example/api" + "/x" * 10_000: "shop.example/api",
        },
    ),
    "a host without a place for a path leaves it to the less specific one": (
        [place("a.example", "/api"), place("*.example", "/app"), place("", "/")],
        {"a.example/app": "*.example/app", "a.example/else": "/"},
    ),
    "two stars stand for any number of labels": (
        [*map(place, ("**.shop.example", "*.shop.example", "**.a.shop.example", ""))],
        {
            "a.shop.example/": "*.shop.example",
            "b.a.shop.example/": "**.a.shop.example",
            "c.b.a.shop.example/": "**.a.shop.example",
            "b.c.shop.example/": "**.shop.example",
            "shop.example/": "",
            "x" + ".a" * 5_000 + ".shop.example/": "**.a.shop.example",
        },
    ),
    "a beginning may end within a segment": (
        [
            *map(beginning, ("/wp-", "/w", "/wp-admin")),
            *(place("", path) for path in ("/wp-admin/js", "")),
        ],
        {
            "a/wp-login.php?a": "/wp-*",
            "a/wp-": "/wp-*",
            "a/wp": "/w*",
            "a/a/wp-x": "",
            "a/wp-admin/js/x": "/wp-admin/js",
            "a/wp-admin/jsx": "/wp-admin*",
        },
    ),
    "a closed path is closed however backends may read it": (
        [
            Route(name="open"),
            Route(
                name="closed",
                host_path=HostPath(path=b"/admin"),
                action=FixedAnswer(404, refuses=True),
            ),
            Route(name="ajar", host_path=HostPath(path=b"/admin/help")),
            Route(
                name="page",
                host_path=HostPath(path=b"/page", is_exact=True),
                action=FixedAnswer(404, refuses=True),
            ),
        ],
        {
            "a/admin": "closed",
            "a/admin/x?y": "closed",
            "a/%61dmin": "closed",
            "a//admin": "closed",
            "a/x//../admin/": "closed",
            "a/x//..//..//admin/": "closed",
            "a/admin;v=1": "closed",
            "a/admin;v=1/help": "open",
            "a/;/admin": "closed",
            "a/x/..;/admin": "closed",
            "a/x%2f..%2Fadmin": "closed",
            "a/x%5c../admin": "closed",
            "a/admin/../x": "closed",
            "a/admin%2F../x": "closed",
            "a/admin%2f%2e%2E%2fx": "closed",
            "a/admin%2F..": "closed",
            "a/admin%5C..%5Cx": "closed",
            "a/admin;v=1/../x": "closed",
            "a//admin/../x": "closed",
            "a/x/../admin%2F../y": "closed",
            "a/admin%2Fhelp;a%2F..%2F../x": "closed",
            "a/x/team%2Fshop": "open",
            "a/x/a%2F..%2Fb": "open",
            "a/admin/help/a%2F..%2Fb": "ajar",
            "a/admin//help": "closed",
            "a//page": "page",
            "a/page;a": "page",
            "a/page/": "page",
            "a/x//admin": "open",
            "a/administrator": "open",
            "a/a;b?c=//admin": "open",
        },
    ),
    "a login is asked for however backends may read the path": (
        [
            Route(name="open"),
            Route(
                name="staff",
                host_path=HostPath(path=b"/staff"),
                filters=FilterChain(Login(asking("staff"))),
            ),
            Route(
                name="board",
                host_path=HostPath(path=b"/staff/board"),
                filters=FilterChain(Login(asking("board"))),
            ),
            Route(
                name="desk",
                host_path=HostPath(path=b"/staff/desk"),
                filters=FilterChain(Login(asking("staff"))),
            ),
            Route(
                name="closed",
                host_path=HostPath(path=b"/staff/closed"),
                action=FixedAnswer(404, refuses=True),
            ),
            Route(
                name="office",
                host_path=HostPath(path=b"/office"),
                action=Redirect(b"/staff", 308),
                filters=FilterChain(Login(asking("staff"))),
            ),
        ],
        {
            "a/staff/x": "staff",
            "a//staff": "staff",
            "a/x%2F..%2Fstaff;a=b": "staff",
            "a/staff;a": "staff",
            "a/staff/..%2fx": "staff",
            "a/staff%2F..%2Fx": "403",
            "a/staff/desk;a": "staff",
            "a/staff/board;a": "403",
            "a/staff/board/..%2fx": "403",
            "a/staff/closed;a": "closed",
            "a/office;a": "office",
            "a/x;a": "open",
        },
    ),
}


@pytest.mark.parametrize(
    ("rule", "url"), [(rule, url) for rule, (_, urls) in TAKEN.items() for url in urls]
)
def test_route_selection_does_not_depend_on_route_order(rule, url):
    routes, urls = TAKEN[rule]
    host, slash, target = url.partition("/")
    for seed in range(5):
        table = RouteTable(random.Random(seed).sample(routes, len(routes)))
        for _ in range(2):  # It remembers.
            found = table.select_route(ask(slash + target, host), secure=True)
            refusal = "403" if found.action.refuses and found.action.status == 403 else ""
            assert (found.name or refusal) == urls[url]


def test_repeated_slashes_match_like_a_single_one():
    routes = RouteTable(
        [
            Route(name="site"),
            Route(
                name="api", host_path=HostPath(path=b"/api"), filters=FilterChain(Prefix(b"/api"))
            ),
        ]
    )
    for target, seen in (("//api//x", b"/x"), ("/api//x", b"//x"), ("/api/x//", b"/x//")):
        route = routes.find(ask(target))
        assert route.name == "api"
        assert route.filters.backend_target(target.encode()) == seen


def test_an_unmatched_request_gets_no_route():
    assert RouteTable([place("a.example")]).find(ask("/", "b.example")) is NOT_FOUND_ROUTE
    assert RouteTable([]).find(ask("/")) is NOT_FOUND_ROUTE


def test_options_asterisk_uses_the_hosts_default_route():
    request = RequestParser().parse(b"OPTIONS * HTTP/1.1\r\nHost: shop.example\r\n\r\n")
    assert RouteTable(SHOP).find(request).name == "shop.example/"
    away = RouteTable(
        [Route(action=Redirect(b"https://{host}", 308)), Route(host_path=HostPath(path=b"/api"))]
    )
    assert away.find(request).action.location(request) == b"https://shop.example"


def test_the_route_cache_is_correct_and_bounded():
    routes = RouteTable(SHOP)
    for _ in range(2):
        assert routes.find(ask("/api", "shop.example")).name == "shop.example/api"
        assert routes.find(ask("/api", "de.shop.example")).name == "*.shop.example/api"
        assert routes.find(ask("/ap", "ishop.example")).name == ""
        for number in range(CACHED_ROUTES_MAX):
            assert routes.find(ask(f"/{number}")).name == "shop.example/"
        assert len(routes._route_cache) <= CACHED_ROUTES_MAX


def test_a_host_with_a_cached_route_stays_in_the_fast_paths_host_cache():
    """After many hosts that nobody has, a busy one was left to Python."""
    routes = RouteTable(SHOP)
    for number in range(CACHED_ROUTES_MAX // 2):
        routes.find(ask("/", f"{number}.example"))
    for number in range(CACHED_ROUTES_MAX // 2 + 1):
        routes.find(ask(f"/{number}", "shop.example"))
    for number in range(CACHED_ROUTES_MAX):
        routes.find(ask("/", f"{number}.elsewhere.example"))
        routes.find(ask("/", "shop.example"))
        assert b"shop.example" in routes.hosts


@pytest.mark.parametrize(
    ("strip", "target", "line"),
    [
        (b"/api", "/api/users?a=1", b"GET /users?a=1 HTTP/1.1\r\n"),
        (b"/api", "/api", b"GET / HTTP/1.1\r\n"),
        (b"/api", "/api?a", b"GET /?a HTTP/1.1\r\n"),
        (b"/api", "/%61pi/a%0d%0ab", b"GET /a%0D%0Ab HTTP/1.1\r\n"),
        (b"", "/api/./x", b"GET /api/./x HTTP/1.1\r\n"),
    ],
)
def test_a_prefix_is_taken_off_the_path(strip, target, line):
    assert (
        b"GET %b HTTP/1.1\r\n" % FilterChain(Prefix(strip)).backend_target(ask(target).target)
        == line
    )


@pytest.mark.parametrize(
    ("to", "host", "target", "location"),
    [
        (b"https://{host}", "Shop.example:80", "/a?b", b"https://shop.example/a?b"),
        (b"https://b.example", "shop.example", "/a?b", b"https://b.example/a?b"),
        (b"https://www.{host}", "shop.example", "/a", b"https://www.shop.example/a"),
        # One with a path leads there alone.
        (b"https://{host}/new", "shop.example", "/a?b", b"https://shop.example/new"),
        (b"/", "shop.example", "/a?b", b"/"),
        (b"/a/{query}", "shop.example", "/a?b", b"/a/?b"),
        (b"/a/{query}", "shop.example", "/a", b"/a/"),
    ],
)
def test_a_redirection_keeps_path_and_query(to, host, target, location):
    assert Redirect(to, 308).location(ask(target, host)) == location


def test_hosts_are_compared_without_port_and_case():
    assert host_of(b"[2001:DB8::1]:80") == b"[2001:db8::1]"
    assert host_of(b"") == b""


def redirecting(*others: Route, to: bytes = b"https://{host}", host: bytes = b"") -> RouteTable:
    return RouteTable(
        [
            Route(name="away", id=b"1", host_path=HostPath(host=host), action=Redirect(to, 308)),
            *others,
        ]
    )


@pytest.mark.parametrize(
    ("to", "asked", "secure", "taken_by"),
    [
        (b"https://{host}", "shop.example", False, "away"),
        (b"https://{host}", "shop.example", True, "pool"),
        (b"https://{host}", "shop.example:443", True, "pool"),
        (b"https://{host}", "shop.example:8443", True, "away"),
        (b"https://www.shop.example", "shop.example", True, "away"),
        (b"https://www.shop.example", "WWW.shop.example.", True, "pool"),
        (b"https://www.shop.example", "www.shop.example", False, "away"),
        (b"http://{host}:8080", "[::1]:8080", False, "pool"),
    ],
)
def test_a_redirect_to_the_requested_url_itself_is_skipped(to, asked, secure, taken_by):
    routes = redirecting(Route(name="pool"), to=to)
    assert routes.select_route(ask("/a", asked), secure=secure).name == taken_by


@pytest.mark.parametrize(
    ("to", "target", "taken_by"),
    [
        (b"/#/home", "/", "pool"),
        (b"https://{host}/a?b#c", "/a?b", "pool"),
        (b"/a{query}#top", "/a?b", "pool"),
        (b"/#/home", "/home", "away"),
        (b"/#/home", "/?a", "away"),
        (b"https://b.example/#/home", "/", "away"),
    ],
)
def test_a_redirect_that_only_adds_a_fragment_is_skipped(to, target, taken_by):
    routes = redirecting(Route(name="pool"), to=to)
    assert routes.select_route(ask(target), secure=True).name == taken_by


def test_a_skipped_redirect_falls_through_to_the_routes_behind_it():
    closed = Route(
        name="closed",
        id=b"2",
        host_path=HostPath(path=b"/admin"),
        action=FixedAnswer(403, refuses=True),
    )
    routes = redirecting(closed, Route(name="pool", id=b"3"), host=b"shop.example")
    for target, taken_by in (("/a", "pool"), ("/admin", "closed"), ("//admin", "closed")):
        assert routes.select_route(ask(target), secure=True).name == taken_by
        assert routes.find(ask(target)).name == "away"


def test_a_redirect_loop_without_a_fallback_gets_no_route():
    assert redirecting().select_route(ask("/"), secure=True) is NOT_FOUND_ROUTE


@pytest.mark.parametrize(
    ("client", "method", "target", "taken_by"),
    [
        (OFFICE_IP, "GET", "/a/b", "1"),
        ("192.0.2.1", "GET", "/a/b", "3"),
        ("192.0.2.1", "GET", "/b", "4"),
        ("192.0.2.1", "POST", "/b", "6"),
        ("192.0.2.1", "GET", "/a", "5"),
        (OFFICE_IP, "GET", "/a", "2"),
    ],
)
def test_the_first_pattern_whose_conditions_hold_wins(client, method, target, taken_by):
    office, others = (
        RouteConditions(**{name: [ip_network("10.0.0.0/8")]})
        for name in ("allowed_networks", "excluded_networks")
    )
    places = [
        (b"*b", office),
        (b"/a*", office),
        (b"/a*b", others),
        (b"*b", None),
        (b"/a*", others),
        (b"*b", RouteConditions(methods=["POST"])),
    ]
    routes = RouteTable(
        [
            Route(
                name=str(number),
                conditions=conditions,
                host_path=HostPath(path=path, is_pattern=True),
            )
            for number, (path, conditions) in enumerate(places, 1)
        ]
    )
    for _ in range(2):
        found = routes.select_route(ask(target, method=method), client=client.encode(), secure=True)
        assert found.name == taken_by


def test_a_path_that_is_closed_to_all_but_some_is_closed_in_other_spellings_too():
    office = RouteConditions(allowed_networks=[ip_network("10.0.0.0/8")])
    routes = RouteTable(
        [
            Route(name="site"),
            Route(name="office", conditions=office, host_path=HostPath(path=b"/admin")),
            Route(
                name="closed",
                host_path=HostPath(path=b"/admin"),
                action=FixedAnswer(403, refuses=True),
            ),
        ]
    )
    for target in ("/admin", "/admin;v=1", "/x%2F..%2Fadmin"):
        for _ in range(2):
            stranger = routes.select_route(ask(target), client=b"192.0.2.1", secure=True)
            assert stranger.name == "closed"
    assert (
        routes.select_route(ask("/admin"), client=OFFICE_IP.encode(), secure=True).name == "office"
    )


def test_a_path_that_needs_two_logins_gets_403_with_the_pages_of_the_listener() -> None:
    routes = [
        Route(host_path=HostPath(path=b"/staff"), filters=FilterChain(Login(asking("staff")))),
        Route(
            host_path=HostPath(path=b"/staff/board"), filters=FilterChain(Login(asking("board")))
        ),
    ]
    nowhere = Route(filters=FilterChain(ErrorPage((ErrorPages(),))))
    request = RequestParser().parse(b"GET /staff/board;a HTTP/1.1\r\nHost: a\r\n\r\n")
    route = RouteTable(routes, nowhere).select_route(request, secure=False)
    assert (route.action.status, route.filters) == (403, nowhere.filters)


def test_neither_long_paths_nor_too_many_are_remembered() -> None:
    table = RouteTable([place("", "/a"), place("", "/b")])
    table.find(ask("/" + "a" * CACHE_KEY_BYTES_MAX))
    assert (table._route_cache, table._candidate_cache) == ({}, {})
    for number in range(CACHED_ROUTES_MAX + 1):
        table.find(ask(f"/{number}"))
    assert max(len(table._route_cache), len(table._candidate_cache)) <= CACHED_ROUTES_MAX


def test_an_expression_is_not_tried_on_a_host_that_is_longer_than_any_name() -> None:
    host_path = host_path_of(RouteSettings(host_regex="^a+$"))
    assert host_path.matches_host(b"a" * DNS_NAME_BYTES_MAX)
    assert not host_path.matches_host(b"a" * (DNS_NAME_BYTES_MAX + 1))


def test_only_the_last_labels_of_a_host_are_searched_for_a_suffix() -> None:
    suffix = ".".join("a" * LABELS_MAX)
    table = RouteTable([place(f"**.{suffix}"), place("**.a")])
    assert table.find(ask("/", f"b.{suffix}")).name == "**.a"


def test_a_route_does_not_remember_every_client_address() -> None:
    conditions, first = (
        RouteConditions(allowed_networks=["10.0.0.0/8"]),
        bytes(bytearray(b"10.255.0.1")),
    )
    references = sys.getrefcount(first)
    assert conditions.allows_client(first)
    for number in range(CLIENTS_MAX):
        conditions.allows_client(b"10.0.%d.%d" % divmod(number, 256))
    left = sys.getrefcount(first)
    assert left == references


def test_hosts_stay_for_long_and_return_to_the_fast_path_after_they_have_expired():
    routes = RouteTable(SHOP)
    for number in range(100):
        routes.find(ask("/", f"{number}.example"))
    for now in range(60):
        budget.tidy(now)
    assert len(routes.hosts) == 100
    routes.find(ask("/", "shop.example"))
    expire_caches()
    assert not routes.hosts
    routes.find(ask("/", "shop.example"))
    assert list(routes.hosts) == [b"shop.example"]
