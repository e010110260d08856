"""Which filters and which action a route gets from its settings, and what these say they do."""

import pkgutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshlb.config import parse
from meshlb.core.protocols.http.request import RequestParser
from meshlb.proxy import filters
from meshlb.proxy.filters.body_limit import BodyLimit
from meshlb.proxy.filters.buffers import Buffers
from meshlb.proxy.filters.chain import NO_FILTERS
from meshlb.proxy.filters.compression import Compression
from meshlb.proxy.filters.cookie_prefix import CookiePrefix
from meshlb.proxy.filters.cors import Cors
from meshlb.proxy.filters.login import Login
from meshlb.proxy.filters.order import FILTERS
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.filters.rate_limit import RateLimit
from meshlb.proxy.filters.request_headers import RequestHeaders
from meshlb.proxy.filters.response_headers import ResponseHeaders
from meshlb.proxy.filters.rewrite import Rewrite
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.routes_from_settings import ListenerPools


def routes_of(*routes: str, listener: str = "", of_pool: str = "") -> list[Route]:
    listed = ", ".join(f'{{ host = "h{n}", {each} }}' for n, each in enumerate(routes))
    text = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\n{listener}\nroutes = [{listed}]\n'
    text += 'pool = "app"\n[pool.app]\nbackend = [{ name = "s1", address = "127.0.0.1:1" }]'
    settings = parse(f"{text}\n{of_pool}", directory=Path("/"))
    pool = SimpleNamespace(name="app", cookie_name=None, settings=settings.pools["app"])
    table = ListenerPools(settings.listeners[0], {"app": pool}).routes
    heads = (b"GET /a/b HTTP/1.1\r\nHost: h%d\r\n\r\n" % n for n in range(len(routes)))
    return [table.find(RequestParser().parse(head)) for head in heads]


def test_each_module_of_a_filter_is_in_the_list():
    modules = {each.name for each in pkgutil.iter_modules(filters.__path__)}
    listed = {kind.__module__.rpartition(".")[2] for kind in FILTERS}
    missing = sorted(modules - listed - {"filter", "chain", "order"})
    assert not missing, (
        f"add the filters of {missing} to `FILTERS` in meshlb/proxy/filters/order.py"
    )


def test_a_route_without_options_has_no_filters():
    (route,) = routes_of('pool = "app"')
    assert route.filters is NO_FILTERS


@pytest.mark.parametrize(("part", "kinds"), [("prefix", [CookiePrefix]), ("suffix", [])])
def test_only_a_prefix_in_the_cookie_of_an_old_proxy_needs_a_filter(part, kinds):
    of_pool = 'sticky = [{ by = "app-cookie", name = "ID" }]\nold_proxy.cookie = "ID"'
    (route,) = routes_of('pool = "app"', of_pool=f'{of_pool}\nold_proxy.part = "{part}"')
    assert [type(each) for each in route.filters.all] == kinds


def test_a_phase_has_only_the_filters_that_act_in_it():
    (route,) = routes_of('pool = "app", max_body = "9B", compress = true')
    chain = route.filters
    assert [type(each) for each in chain.admit] == [BodyLimit]
    assert [type(each) for each in chain.change_body] == [Compression]
    assert not chain.edit_response
    assert not chain.edits_requests


def test_routes_share_the_filters_that_they_get_from_their_listener():
    listener = 'compress = true\nheaders = { set_request.X-A = "1", set_response.X-B = "2" }'
    one, other = routes_of('pool = "app"', 'pool = "app"', listener=listener)
    assert [type(each) for each in one.filters.all] == [
        RequestHeaders,
        ResponseHeaders,
        Compression,
    ]
    assert one.filters is other.filters


@pytest.mark.parametrize(
    ("option", "kind", "line"),
    [
        ('rewrite = "/b?key=secret"', Rewrite, "rewrites the path to /b"),
        ('path = "/a", strip_prefix = "/a", map_locations = false', Prefix, "strips the prefix /a"),
        ('cors.origins = ["*"]', Cors, "lets all other sites read responses (CORS)"),
        ("buffer_responses = true", Buffers, "buffers responses"),
        ('max_body = "2000B"', BodyLimit, "limits request bodies to 2,000 bytes"),
        (
            'limit = { requests = 5, per = "1m" }',
            RateLimit,
            "limits each client to 5 requests in 60 s",
        ),
        ('auth = { pool = "app", path = "/ask" }', Login, "asks a login service"),
    ],
)
def test_an_option_becomes_one_filter_with_one_line(option, kind, line):
    (route,) = routes_of(f'pool = "app", {option}')
    assert [type(each) for each in route.filters.all] == [kind]
    assert route.explain() == [line, "forwards to the pool app"]


@pytest.mark.parametrize(
    ("option", "line"),
    [
        ('redirect = "/b", redirect_status = 302', "redirects to /b with 302"),
        ("refuse = 410", "refuses with 410"),
        ("answer.status = 204", "answers with 204"),
    ],
)
def test_a_route_that_answers_itself_has_no_filters_for_backends(option, line):
    (route,) = routes_of(option, listener='compress = true\nheaders.set_request.X-A = "1"')
    assert route.explain() == [line]
