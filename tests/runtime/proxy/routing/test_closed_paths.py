"""Closed and limited paths, in other spellings and at hosts with routes of their own."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.sites import Site, Sites
from meshlb.proxy.fast_path.loading import is_compiled
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.routing.rigs import ingress_hosts

pytestmark = pytest.mark.usefixtures("either_way")

APP = 'pool = "app"'
OTHER = 'pool = "other"'
REFUSE = "refuse = 403"
LOGIN = f'{APP}, users_file = "users"'
ADMIN = f'path = "/admin", {REFUSE}'
SHOP = f'host = "shop", {APP}'
ONE_AN_HOUR = 'limit = { requests = 1, per = "1h" }'
SERVED = 200

CASES: dict[str, tuple[list[str], dict[str, int]]] = {
    "letter case": (
        [ADMIN, f'path = "/Keys*", {REFUSE}', f'path = "/caf%C3%A9", {REFUSE}'],
        {
            "/Admin": 403,
            "/ADMIN/users": 403,
            "/%41dmin;v=1": 403,
            "/%2561dmin": 403,
            "/%25%36%31dmin": 403,
            "/%%361dmin": 403,
            "/keystore": 403,
            "/CAF%C3%89": 403,
            "/Administration": SERVED,
            "/About": SERVED,
        },
    ),
    "a final slash": (
        [
            f'path = "/export", exact = true, {REFUSE}',
            f'path = "/list/", exact = true, {REFUSE}',
            f'path = "*.sql", {REFUSE}',
            f"path_regex = '^/v\\d/keys$', {REFUSE}",
        ],
        {
            "/export/": 403,
            "/Export/": 403,
            "/list": 403,
            "/a.sql/": 403,
            "/V1/Keys/": 403,
            "/export/a": SERVED,
            "/v1/keys/a": SERVED,
        },
    ),
    "a path behind a script": (
        [f'path = "/index.php", exact = true, {APP}', f'path = "*.php", {REFUSE}'],
        {"/setup.php/x": 403, "/index.php/x": SERVED},
    ),
    "a login": (
        [f'path = "/staff", {LOGIN}', f"path_regex = '^/a/(.*)', rewrite = '/{{1}}', {LOGIN}"],
        {"/Staff/x": 401, "/a/x": 401, "/A/x": 403},
    ),
    "conditions on the path": (
        [
            f"path = '/shop', also = [{{ path_regex = 'secret' }}], {REFUSE}",
            f'path = "/a", unless = [{{ path = "/a/b" }}], {APP}',
            f'path = "/a", {REFUSE}',
        ],
        {"/Shop/SECRET": 403, "/Shop/x": SERVED, "/a/B": 403, "/a/C": SERVED},
    ),
    "exceptions get no wider": (
        [
            f'{ADMIN}, unless = [{{ path = "/admin/logo", exact = true }}]',
            f'path = "/admin/help", {APP}',
        ],
        {"/admin/help": SERVED, "/admin/Help": 403, "/admin/logo": SERVED, "/admin/logo/": 403},
    ),
    "open routes match as written": (
        [f'path = "/Docs/*", {APP}', 'path = "/about", answer = { status = 204 }', REFUSE],
        {"/Docs/": SERVED, "/docs/": 403, "/About": 403},
    ),
    "a redirect or a fixed answer gets its decoded path": (
        [
            'path = "/int/*", redirect = "/"',
            'path = "/api/v4/off", answer = { status = 204 }',
            'path_regex = "[.]bak$", redirect = "/", redirect_status = 302',
            'path = "/office/*", not_from = ["127.0.0.1"], redirect = "/"',
            'path = "/", exact = true, redirect = "/home"',
        ],
        {
            "/int%2Fx": 308,
            "/%69nt%2fx?a": 308,
            "/%2Fint/x": 308,
            "/.%2Fint%2F%2Fx": 308,
            "/api%2Fv4/off": 204,
            "/x.bak%0A": 302,
            "/office%2Fx": SERVED,
            "/api/v4/projects/group%2Fproject": SERVED,
            "/@scope%2fpackage": SERVED,
            "/x?next=/int%2Fx": SERVED,
            # nginx lets these pass a redirect too.
            "/Int%2Fx": SERVED,
            "/int%252Fx": SERVED,
            "//a%2F": SERVED,
        },
    ),
    "punctuation in the path of a redirect": (
        [
            'path = "/@int/*", redirect = "/"',
            'path = "/a%2Ab", redirect = "/"',
            f'path = "/wiki", unless = [{{ path = "/wiki/a:b" }}], {APP}',
            'path = "/wiki", answer = { status = 204 }',
        ],
        {"/%40int/x": 308, "/a*b": 308, "/wiki/a%3ab": 204, "/%40scope%2Fpackage": SERVED},
    ),
    "a route that names an escape keeps it from a redirect": (
        [
            f'path = "/a%2Fb", {APP}',
            f"path_regex = '^/@[^/]+%2F', {APP}",
            'path = "/@int/*", answer = { status = 204 }',
            'redirect = "https://other.example"',
        ],
        {"/a%2Fb": SERVED, "/a/b": 308, "/@scope%2fpackage": SERVED, "/@int%2Fx": 204},
    ),
    "a client that may use a path may use its spellings": (
        [f'path = "/admin", from = ["127.0.0.1"], {APP}', ADMIN],
        {"/Admin": SERVED},
    ),
    "a route that names a spelling gets it": (
        [
            ADMIN,
            f'path = "/admin/keys", {REFUSE}',
            f'path = "/Admin", {APP}',
            f'path = "/export", exact = true, {REFUSE}',
            f'path = "/export/*", {APP}',
            f'path = "/a:b", {REFUSE}',
            f'path = "/a%3Ab", {APP}',
        ],
        {"/Admin/x": SERVED, "/ADMIN": 403, "/Admin/keys": 403, "/export/": SERVED, "/a%3Ab": 403},
    ),
    "only an exact path or a star names a final slash": (
        [
            *(f'path = "/{name}", exact = true, {REFUSE}' for name in ("export", "star", "plain")),
            f'path = "/export/", exact = true, {APP}',
            f'path = "/star/*", {APP}',
            f'path = "/plain/", {APP}',
        ],
        {"/export/": SERVED, "/export": 403, "/Export/": 403, "/star/": SERVED, "/plain/": 403},
    ),
    "HEAD": (
        [
            f'{ADMIN}, method = ["GET"]',
            f'path = "/staff", method = ["GET"], {LOGIN}',
            f'path = "/staff/only", method = ["GET"], {LOGIN}',
            f'path = "/staff/only", {REFUSE}',
            f'path = "/probe", unless = [{{ method = ["HEAD"] }}], {REFUSE}',
            f'path = "/write", unless = [{{ method = ["GET"] }}], {APP}',
            f'path = "/write", {REFUSE}',
            f'path = "/form", method = ["POST"], {REFUSE}',
        ],
        {
            "HEAD /admin": 403,
            "HEAD /Admin": 403,
            "DELETE /admin": SERVED,
            "HEAD /staff": 401,
            "HEAD /staff/only": 403,
            "HEAD /probe": SERVED,
            "HEAD /write": 403,
            "HEAD /form": SERVED,
        },
    ),
    "a hidden dot segment to another pool": (
        [f'path = "/api", {OTHER}', 'path = "/old", redirect = "/new"'],
        {
            "/public/..%2Fapi": 403,
            "/api/..;/x": 403,
            "/api/%252e%252e/x": 403,
            "/api/%25%32%65%25%32%65/x": 403,
            "/api/%2F/../x": 403,
            "/api/;/../x": 403,
            "/api/..%2Fx/../x": 403,
            "/api/../x/group%2Fproject": SERVED,
            "/a/..%2Fold": 403,
            "/a/..%2Fb": SERVED,
            "/api/../x": SERVED,
            "/api/group%2Fproject/main..next": SERVED,
            "/api/https://a.example/b%2F..%2Fc": SERVED,
        },
    ),
    "a host with the same pool": (
        [
            ADMIN,
            f'path = "/admin/help", {APP}',
            f'path = "/admin/api", {OTHER}',
            f'path = "*/.git/*", {REFUSE}',
            f'path = "/staff", {LOGIN}',
            'path = "/team", scheme = "http", redirect = "https://{host}"',
            f'path = "/team", {LOGIN}',
            f'path = "/office", not_from = ["127.0.0.1"], {REFUSE}',
            f'path = "/lifted", {REFUSE}',
            f'host = "shop", path = "/lifted", {APP}',
            f'host = "shop", path = "/admin/open", {APP}',
            SHOP,
        ],
        {
            "/admin": 403,
            "/Admin/x": 403,
            "/admin/api": 403,
            "/a/.git/x": 403,
            "/staff": 401,
            "/team": 308,
            "/admin/help": SERVED,
            "/office": SERVED,
            "/lifted": SERVED,
            "/admin/open": SERVED,
        },
    ),
    "a host below a wildcard": ([f'host = "sh*", {ADMIN}', SHOP], {"/admin": 403, "/": SERVED}),
    "a host with another login": (
        [f'path = "/admin", {LOGIN}', f'{SHOP}, users_file = "others"'],
        {"/admin": 403, "/": 401},
    ),
    "a host with a pool of its own": (
        [ADMIN, f'path = "/staff", {LOGIN}', f'host = "shop", {OTHER}'],
        {"/admin": SERVED, "/Admin": SERVED, "/staff": SERVED},
    ),
    "a host and a rule for all paths": ([LOGIN, SHOP], {"/": SERVED}),
}


@asynccontextmanager
async def serving(folder: Path, routes: list[str], more: str = "") -> AsyncIterator[Rig]:
    """Run a listener with `routes`; its pools `app` and `other` have the same backend."""
    for name in ("users", "others"):
        (folder / name).write_text("nobody:!\n")
    async with scripted(folder, listener="http2 = true") as rig:
        listed = ", ".join(f"{{ {route} }}" for route in routes)
        other = f'address = "127.0.0.1:{rig.origins["s1"].port}"'
        await rig.reload(
            ("http2 = true", f"http2 = true\nroutes = [{listed}]\n{more}"),
            more=f'\n[pool.other]\nhealth.interval = "10m"\nbackend = [{{ name = "o", {other} }}]',
        )
        rig.record()
        yield rig


async def status(rig: Rig, request: str, *fields: bytes) -> int:
    """Return the status for a `request` such as `/a` or `HEAD /a` over HTTP/1.1."""
    line = (request if " " in request else f"GET {request}").encode()
    client = await rig.exchange(head(line + b" HTTP/1.1", b"Host: shop", *fields))
    return (await client.message(bodiless=line.startswith(b"HEAD"))).status


@pytest.mark.parametrize(("routes", "expected"), CASES.values(), ids=CASES)
async def test_a_closed_path_stays_closed_and_no_other_is_closed(tmp_path, routes, expected):
    async with serving(tmp_path, routes) as rig:
        # The second round finds the caches filled, also by the requests that were served.
        for _ in range(2):
            assert {request: await status(rig, request) for request in expected} == expected
        client = await Http2Client.at(rig)
        for request, result in expected.items():
            method, _, path = request.rpartition(" ")
            answer = await client.answer(await client.ask(method or "GET", path))
            assert answer.status == result, request


async def test_the_order_of_the_file_lets_a_host_lift_a_refusal_and_a_route_name_a_case(tmp_path):
    routes = [f"path_regex = '^/keys', {REFUSE}", f"path_regex = '^/Keys', {APP}", SHOP, ADMIN]
    async with serving(tmp_path, routes, "first_route_wins = true") as rig:
        for _ in range(2):
            statuses = [await status(rig, path) for path in ("/admin", "/Keys", "/KEYS")]
            assert statuses == [SERVED, SERVED, 403]


async def test_a_redirect_captures_from_the_decoded_path_and_does_not_loop(tmp_path):
    routes = [
        'path = "/old/*", redirect = "/new/{1}{query}"',
        'path = "/go/*", redirect = "/{1}"',
        'path = "/id/*/*", redirect = "/id/{1}%2F{2}"',
    ]
    locations = {
        b"/old%2Fa%2Fb%20c%3F?d=%2F": b"/new/a/b%20c%3F?d=%2F",
        b"/go%2F%5C%2Fother.example": b"/other.example",
        b"/id/a/b": b"/id/a%2Fb",
    }
    async with serving(tmp_path, routes) as rig:
        for _ in range(2):
            for target, location in locations.items():
                client = await rig.exchange(head(b"GET %b HTTP/1.1" % target, b"Host: shop"))
                assert (await client.message())["location"] == location
            assert await status(rig, "/id/a%2Fb") == SERVED


async def test_a_dot_segment_reaches_no_path_without_a_route(tmp_path):
    async with serving(tmp_path, [f'path = "/public", {APP}']) as rig:
        await rig.reload(('pool = "app"\n', ""))
        for _ in range(2):
            for path in ("/public/..%2Fadmin", "/public/..;/admin", "/admin/../public", "/Public"):
                assert await status(rig, path) == 404, path
            for path in ("/public/a%2Fb", "/public/a/..%2Fb", "/public/a/../b", "//public/a"):
                assert await status(rig, path) == SERVED, path


@pytest.mark.parametrize("spelling", ["/Signup", "/signup/", "/signup;a", "HEAD /signup"])
async def test_another_spelling_counts_towards_a_limit(tmp_path, spelling):
    limited = f'path = "/signup", exact = true, method = ["GET"], {APP}, {ONE_AN_HOUR}'
    async with serving(tmp_path, [limited, f"{APP}, limit = {{ requests = 1000 }}"]) as rig:
        statuses = [await status(rig, each) for each in ("/", spelling, "/signup", spelling, "/")]
        assert statuses == [SERVED, SERVED, 429, 429, SERVED]


async def test_a_limit_takes_no_request_from_its_own_login_or_pool(tmp_path):
    routes = [f'path = "/a", {APP}, {ONE_AN_HOUR}', f'path = "/b", {OTHER}, {ONE_AN_HOUR}', LOGIN]
    async with serving(tmp_path, routes) as rig:
        assert [await status(rig, path) for path in ("/A", "/A", "/B", "/B")] == [
            401,
            429,
            401,
            401,
        ]


async def test_another_spelling_gets_the_lower_body_limit(tmp_path):
    routes = [
        f'path = "/small", {APP}, max_body = "1B"',
        f'path = "/large", {APP}, max_body = "1MiB"',
        f'{APP}, max_body = "1KiB"',
    ]
    async with serving(tmp_path, routes) as rig:
        for request in ("POST /Small", "POST /Small", "POST /Large"):
            size = b"Content-Length: 2" if "Small" in request else b"Content-Length: 2000"
            assert await status(rig, request, size) == 413


async def test_the_sites_of_ingress_objects_close_and_limit_other_spellings(tmp_path):
    routes = (
        RouteSettings(host="shop", path="/admin", refuse=403),
        RouteSettings(host="shop", path="/api", pool="two"),
        RouteSettings(host="shop", path="/up", pool="one", limit={"requests": 1, "per": "1h"}),
        RouteSettings(host="shop", pool="one"),
    )
    async with ingress_hosts(tmp_path) as hosts:
        rig = hosts.rig
        sites = Sites({"shop": Site(plain=routes)}, frozenset(("one", "two")))
        await rig.plane.apply(rig.plane.settings.with_sites(sites, hosts.pools))
        rig.record()
        paths = "/A", "/Admin", "/x/..%2Fapi", "/Up", "/UP"
        assert [await status(rig, path) for path in paths] == [SERVED, 403, 403, SERVED, 429]


async def test_the_fast_path_routes_ordinary_paths_itself(tmp_path):
    routes = [
        ADMIN,
        f'path = "/export", exact = true, method = ["GET"], {LOGIN}',
        f"path_regex = '\\.sql$', {REFUSE}",
        f'path = "/api", {APP}, limit = {{ requests = 1000 }}',
        SHOP,
    ]
    paths = "/About/", "/Administration", "/api/Users/", "/a%20B.PNG", "/a.php/b", "HEAD /Docs"
    async with serving(tmp_path, routes) as rig:
        assert await status(rig, "/") == SERVED  # Python finds the routes of a host once.
        table = rig.plane.stream_listeners[0].context.routes
        for path in paths:
            assert await status(rig, path) == SERVED
            is_routed_in_python = (b"shop", path.split()[-1].encode()) in table._route_cache
            assert not (is_compiled() and is_routed_in_python), path
