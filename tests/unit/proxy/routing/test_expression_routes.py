"""Routes with regular expressions."""

import random
import re
import string

import pytest

from meshlb.config.schema.route import UnlessSettings
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.errors import ConfigError
from meshlb.proxy.filters.response_headers import ResponseHeaders
from meshlb.proxy.routing.regex_budget import WORK_MAX
from meshlb.proxy.routing.route import Route
from tests.unit.proxy.routing.tables import routes_of

TOO_LONG = "a" * (WORK_MAX // 1_000)
"""Too long for an expression with a thousand instructions."""


def ask(target: str, field: str = "Accept: */*", host: str = "shop.test") -> RequestHead:
    head = f"GET {target} HTTP/1.1\r\nHost: {host}\r\n{field}\r\n\r\n"
    return RequestParser(head_bytes_max=32 << 10).parse(head.encode("latin-1"))


def route_for(request: RequestHead, *routes: str, order: str = "") -> Route:
    listed = ", ".join(f"{{ {each} }}" for each in routes)
    return routes_of(f"{order}\nroutes = [{listed}]").select_route(request, secure=False)


@pytest.mark.parametrize(
    "target",
    [
        *("/a:b/x.php", "/a%3Ab/x.php", "/%61%3ab/x%2ephp", "//a:b//x.php", "/c/../a:b/x.php"),
        *("/a:b%2Fx.php", "/a:b\\x.php", "/a:b/x.php;v=1", "/c%2F..%2Fa:b/x.php", "/a:b/x.php?c"),
        *("/a:b/%0A.php", "/a:b/x.php%0A", "/a:b/%FF.php", "/a:b/\xff.php", "/a:b/%00.php"),
    ],
)
def test_a_guard_catches_other_spellings_of_its_paths(target):
    guard = r"path_regex = '^/a:b/.*\.php$', refuse = 403"
    assert route_for(ask(target), guard, "pool = 'app'").action.status == 403


@pytest.mark.parametrize(
    ("path", "rewrite", "target", "sent"),
    [
        ("path_regex = '^/api(/|$)(.*)'", "/{2}", "/api/a%20b%3F%0A?c=d", "/a%20b%3F%0A?c=d"),
        ("path_regex = '^/api(/|$)(.*)'", "/{2}", "/api", "/"),
        ("path_regex = '^/api(.*)'", "{1}", "/api/a", "/a"),
        ("path_regex = '^/api(.*)'", "{1}", "/api?a", "/?a"),
        ("path_regex = '^/a/(.*)'", "/i?p={1}", "/a/b&admin=1+2?c", "/i?p=b%26admin%3D1%2B2&c"),
        ("path_regex = '^/a/(.*)'", "/i?p={1}?", "/a/b%20c?d", "/i?p=b%20c"),
        ("path_regex = '^/a/(.*)'", "/{1}?", "/a/b?d", "/b"),
        ("path_regex = '^/files(.*)'", "/public/{1}", "/files../key", "/public//key"),
        ("path_regex = '^/files(.*)'", "/public/{1}", "/files%2e.%2fkey", "/public/%2Fkey"),
        ("path = '/files*'", "/public/{1}", "/files..;/key", "/public/;/key"),
        ("path = '/files*'", "/public/{1}", "/files..a", "/public/..a"),
    ],
)
def test_rewrite_fills_in_groups_as_text(path, rewrite, target, sent):
    route = route_for(ask(target), f"{path}, rewrite = '{rewrite}', pool = 'app'")
    assert route.filters.backend_target(ask(target).target) == sent.encode()


@pytest.mark.parametrize(
    ("target", "location"), [("/old%0D%0Aa?b", b"/%0D%0Aa?b"), ("/old/other.test", b"/other.test")]
)
def test_a_group_in_a_redirect_adds_no_field_and_leads_to_no_other_site(target, location):
    route = route_for(ask(target), "path_regex = '^/old(.*)', redirect = '/{1}{query}'")
    assert route.action.location(ask(target)) == location


@pytest.mark.parametrize(
    ("target", "status"), [("/a/1", 400), ("/a/2", 403), ("/a/x2", 410), ("/a/x", 451)]
)
def test_expressions_come_after_exact_paths_and_before_prefixes(target, status):
    routes = (
        "path = '/a', refuse = 451",
        r"path_regex = '/\d$', refuse = 403",
        "path = '*2', refuse = 410",
        "path = '/a/1', exact = true, refuse = 400",
    )
    assert route_for(ask(target), *routes).action.status == status


@pytest.mark.parametrize("order", ["", "first_route_wins = true"])
@pytest.mark.parametrize(
    ("option", "taken", "other"),
    [
        (
            r"host_regex = '^Shop-\d\.'",
            ask("/", host="SHOP-1.test:80"),
            ask("/", host="shop-a.test"),
        ),
        ("path_regex = 'b$'", ask("/ab?c"), ask("/a?b")),
        ("header_regex = { x-a = '^b+$' }", ask("/", "X-A: bb"), ask("/", "X-A: BB")),
        ("header_regex = { x-a = '.*' }", ask("/", "X-A: \xff"), ask("/")),
        ("cookie_regex = { a = '^b' }", ask("/", "Cookie: c=d; a=bc"), ask("/", "Cookie: c=b")),
        ("query_regex = { a = '^b c' }", ask("/?a=b%20c"), ask("/?c=b%20c")),
    ],
)
def test_each_kind_of_expression_is_a_condition_and_an_exception(option, taken, other, order):
    for route in (option, f"unless = [{{ {option} }}]", f"also = [{{ {option} }}]"):
        assert route_for(taken, f"{route}, refuse = 403", order=order).action.status == 403
        assert route_for(other, f"{route}, refuse = 403", order=order).action.status == 404
        taken, other = other, taken


@pytest.mark.parametrize("order", ["", "first_route_wins = true"])
@pytest.mark.parametrize(
    ("option", "asked", "status"),
    [
        ("path_regex = '^/a.*a.{999}b'", ask("/" + "a" * 1_900), 404),
        ("path_regex = '^/a.*a.{999}b'", ask("/" + TOO_LONG), 414),
        ("path_regex = '^/a.*a.{999}b'", ask("/c" + TOO_LONG), 404),
        ("unless = [{ path_regex = 'a.{999}b' }]", ask("/" + TOO_LONG), 414),
        ("header_regex = { x-a = 'a.{999}b' }", ask("/", "X-A: " + TOO_LONG), 431),
        ("header_regex = { x-a = 'a.{999}b' }", ask("/", "X-B: " + TOO_LONG), 404),
        ("also = [{ host_regex = 'a.{999}b' }]", ask("/", host=TOO_LONG), 431),
        ("cookie_regex = { a = 'a.{999}b' }", ask("/", "Cookie: a=" + TOO_LONG), 431),
        ("query_regex = { a = 'a.{999}b' }", ask("/?a=" + TOO_LONG), 431),
    ],
)
def test_a_request_that_may_take_too_long_to_match_is_refused(option, asked, status, order):
    assert route_for(asked, f"{option}, refuse = 403", order=order).action.status == status


@pytest.mark.parametrize("order", ["", "first_route_wins = true"])
def test_a_costly_expression_does_not_affect_requests_that_another_route_takes(order):
    routes = (
        "host = 'shop.test', method = ['GET'], refuse = 403",
        "path_regex = 'a.{999}b', refuse = 410",
    )
    assert route_for(ask("/" + TOO_LONG), *routes, order=order).action.status == 403


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        ("path_regex = '/(?!a)'", "RE2 has no lookahead"),
        ("header_regex = { a = '(' }", "header_regex.a: expected a regular expression"),
        ("path_regex = '/(a)', rewrite = '/{2}'", "uses {2}, but `path_regex` has 1 group"),
        ("path_regex = 'a', path = '/a'", "path_regex: cannot be combined with `path`"),
        ("unless = [{ host_regex = 'a', host = 'a' }]", "cannot be combined with `host`"),
    ],
)
def test_a_wrong_expression_is_a_fault_of_the_file(options, fault):
    with pytest.raises(ConfigError, match=re.escape(fault)):
        route_for(ask("/"), f"{options}, pool = 'app'")


def test_an_exception_without_expressions_gives_a_limit_the_id_that_older_nodes_use():
    assert repr(UnlessSettings(path="/a")) == (
        "UnlessSettings(host=None, path='/a', exact=False, "
        "method=(), header=(), cookie=(), query=())"
    )


def test_the_refusal_of_a_costly_request_has_the_header_fields_of_the_listener():
    fields = "headers.set_response = { X-Site = 'shop' }"
    route = route_for(ask("/" + TOO_LONG), "path_regex = 'a.{999}b', pool = 'app'", order=fields)
    assert route.action.status == 414
    assert route.filters.find(ResponseHeaders) is not None


def drawn(letters: str, count: int, seed: int = 0) -> str:
    return "".join(random.Random(seed).choices(letters, k=count))


WORDS = "|".join(drawn(string.ascii_lowercase, 9, seed) for seed in range(400))
PAGE = "/ru/" + "%D1%81%D0%B0%D0%B4-garden-" * 70


@pytest.mark.parametrize(
    ("option", "count", "asked"),
    [
        (r"path_regex = '^/(en|ru)/products/chair-#(\.html)?/?$'", 200, ask(PAGE)),
        ("path_regex = '(?i)/(old-page-#|alte-seite-#)/(.*)'", 200, ask(PAGE)),
        (r"header_regex = { referer = '(?i)\bspam-#\.test' }", 200, ask("/", f"Referer: {PAGE}")),
        (f"header_regex = {{ referer = '(?i){WORDS}#' }}", 3, ask("/", f"Referer: {PAGE}")),
        ("path_regex = '^/[a-z]{1,255}/[a-z]{1,255}$'", 1, ask(PAGE * 4)),
        ("cookie_regex = { a = '.{500}' }", 1, ask("/", f"Cookie: a=1; token={PAGE * 4}")),
        ("query_regex = { a = '.{500}' }", 1, ask(f"/?a=1&SAMLRequest={PAGE * 4}")),
    ],
    ids=["redirects", "unanchored", "referrers", "words", "anchored", "cookie", "query"],
)
def test_ordinary_expressions_do_not_refuse_a_long_request(option, count, asked):
    routes = [f"{option.replace('#', str(number))}, refuse = 403" for number in range(count)]
    assert route_for(asked, *routes, order="first_route_wins = true").action.status == 404


def test_a_request_whose_searches_really_take_long_is_refused():
    routes = [f"path_regex = 'a.{{900}}c{number}', refuse = 403" for number in range(100)]
    assert route_for(ask("/" + drawn("ab", 2_000)), *routes).action.status == 414


@pytest.mark.parametrize("kind", ["query", "cookie"])
@pytest.mark.parametrize(("distinct", "status"), [(1, 404), (2_000, 431)])
def test_each_distinct_value_of_a_repeated_name_is_charged(kind, distinct, status):
    pairs = [f"p={drawn(string.ascii_letters, 2, number % distinct)}" for number in range(2_000)]
    asked = ask("/?" + "&".join(pairs), "Cookie: " + ";".join(pairs))
    routes = [f"{kind}_regex = {{ p = '^{number}' }}, refuse = 403" for number in range(200)]
    assert route_for(asked, *routes).action.status == status
