"""The usual settings keep a request in C, and the reason is counted if Python carries one.

That both forward the same bytes for any settings is the subject of `tests.peers.twins.compiled`.
"""

import base64
import gzip
import json
import re

import pytest

from meshlb.config import paths
from meshlb.config.schema import RouteSettings
from meshlb.config.schema.declarations import condition, declarations
from meshlb.config.schema.route import FURTHER_CONDITIONS, UnlessSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.native import is_compiled
from meshlb.proxy.fast_path.plan import plan_of
from meshlb.proxy.plans.steps import Do
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.peers.twins.compiled import configurations
from tests.runtime.proxy.fast_path.traffic import (
    TRUSTED,
    by_python,
    exchange,
    route,
    sticky,
    warmed_up,
)
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import get, head, ok, ok_chunked, post_chunked
from tests.runtime.proxy.rig import LOGGED, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.unit.proxy.fast_path.option_steps import OPTIONS

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

PAGE = b"<p>hello</p>" * 200
ANN = b"Authorization: Basic " + base64.b64encode(b"ann:secret")


USUAL = [
    ({}, get(), b"GET / HTTP/1.1"),
    ({"pool": 'balance = "least-connections"'}, get(), b"GET / HTTP/1.1"),
    (sticky("header", "X-Key"), get(b"/", b"X-Key: 1"), b"X-Key: 1"),
    (sticky("header", "X-Key"), get(), b"GET / HTTP/1.1"),
    ({"pool": 'balance = "rendezvous"\nhash_by = "path"'}, get(), b"GET / HTTP/1.1"),
    (sticky("soap", "{urn:a}S"), get(), b"GET / HTTP/1.1"),
    (sticky("source-ip"), get(), b"X-Forwarded-For: 127.0.0.1\r\n"),
    (sticky("query", "s"), get(b"/?a=1&s=2"), b"s=2"),
    (sticky("path", "s"), get(b"/a;s=2/b"), b"s=2"),
    (sticky("app-cookie", "S"), get(b"/", b"Cookie: a=1; S=2"), b"S=2"),
    (route('path = "/a", strip_prefix = "/a"'), get(b"/%61/K%c3%b6ln?x"), b"GET /K%C3%B6ln?x "),
    (route('path = "/a", strip_prefix = "/a"'), get(b"/a//b/../c"), b"GET //c "),
    (route('path = "/a/*", rewrite = "/b/{1}"'), get(b"/a/c?x"), b"GET /b/c?x "),
    (route('header = { X-A = "1" }, rewrite = "/b"'), get(b"/", b"X-A: 1"), b"GET /b "),
    (route('cookie = { a = "1" }, rewrite = "/b"'), get(b"/", b"Cookie: a=2"), b"GET / "),
    (route('query = { a = "1" }, rewrite = "/b"'), get(b"/?%61=1"), b"GET /b?"),
    (route('unless = [{ path = "/x" }], rewrite = "/b"'), get(b"/x/y"), b"GET /x/y "),
    (route('limit = { requests = 99, by = "header", name = "X-A" }'), get(), b"GET / "),
    (
        route('users_file = "users", headers.set_request.X-U = "{user}"'),
        get(b"/", ANN),
        b"X-U: ann",
    ),
    (route('headers.default_request.X-H = "{host}"'), get(), b"X-H: shop\r\n"),
    (
        {
            "listener": TRUSTED + 'client_header = "Forwarded"\n'
            'headers.set_request.X-C = "{client} {request_id}"'
        },
        get(b"/", b"Forwarded: for=192.0.2.7", b"X-Request-ID: 7"),
        b"X-C: 192.0.2.7 7\r\n",
    ),
]


@pytest.mark.parametrize(("settings", "request_", "expected"), USUAL)
async def test_a_request_with_usual_settings_stays_in_c(tmp_path, settings, request_, expected):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    async with scripted(tmp_path, **settings) as rig:
        client, backend = await warmed_up(rig, request_, ok())
        for _ in range(2):  # A decision is made, and then remembered.
            forwarded, _ = await exchange(client, backend, request_)
            assert expected in forwarded.raw
        assert by_python(rig) == {}


@pytest.mark.parametrize(
    ("settings", "fields", "name", "expected"),
    [
        (route('strip_prefix = "/a", path = "/a"'), [b"Location: /b"], "location", b"/a/b"),
        (route('headers.set_on_status."2xx".X-H = "{host}"'), [], "x-h", b"shop"),
        (route('headers.default_response.X-H = "1"'), [b"X-H: 2"], "x-h", b"2"),
        (sticky("app-cookie", "S"), [b"Set-Cookie: S=1"], "set-cookie", b"S=1"),
        ({"listener": "compress = true"}, [b"Content-Type: text/html"], "vary", b"Accept-Encoding"),
    ],
)
async def test_a_response_that_python_has_to_see_stays_in_c(
    tmp_path, settings, fields, name, expected
):
    request, response = get(b"/a/", b"Accept-Encoding: gzip"), ok(PAGE, *fields)
    async with scripted(tmp_path, **settings) as rig:
        client, backend = await warmed_up(rig, request, response)
        _, answer = await exchange(client, backend, request, response)
        body = gzip.decompress(answer.body) if "content-encoding" in answer else answer.body
        assert (answer[name], body, by_python(rig)) == (expected, PAGE, {})


@pytest.mark.parametrize(
    ("settings", "request_", "response", "reason"),
    [
        ({"sticky": BY_COOKIE}, get(b"/?EIO=4&sid=unknown"), ok(), "issued_id"),
        ({}, get(), ok_chunked(PAGE, trailers=(b"X-Sum: 1",)), "response"),
        ({}, head(b"OPTIONS * HTTP/1.1", b"Host: shop"), ok(), "request"),
    ],
)
async def test_a_request_that_python_carries_is_counted_with_its_reason(
    tmp_path, settings, request_, response, reason
):
    async with scripted(tmp_path, **settings) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        response = response.replace(b"\r\n", b"\r\nContent-Type: text/html\r\n", 1)
        await exchange(client, backend, request_, response)
        assert by_python(rig) == {reason: 1}


@pytest.mark.parametrize(
    "options",
    [
        'redirect = "https://{host}:8443"',
        'path = "/a/*", redirect = "/b/{1}{query}"',
        'answer = { text = "{client}" }, headers.set_response.X-C = "{client} {host}"',
        'refuse = 403, error_pages = { 403 = "page.html" }',
    ],
)
@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
async def test_a_response_of_the_node_is_sent_and_logged_by_c_as_by_python(
    tmp_path, options, method
):
    (tmp_path / "page.html").write_text("<p>{status} {request_id}</p>")
    async with scripted(tmp_path, listener=f"{LOGGED}\nroutes = [{{ {options} }}]") as rig:
        client, answers = await rig.client(), []
        for unusual in ([b"Proxy: x"], [], []):
            await client.say(head(b"%b /a/c?d HTTP/1.1" % method, b"Host: Shop", *unusual))
            answers.append((await client.message(bodiless=method == b"HEAD")).raw)
        assert (by_python(rig), sum(rig.tally.answered)) == ({"request": 1}, 3)
    logged = log_lines(tmp_path)
    for number, line in enumerate(logged):
        without_id = answers[number].replace(line.pop("request_id").encode(), b"ID")
        answers[number] = re.sub(rb"Date: .*", b"", without_id)
        del line["at"]
    assert answers[0] == answers[1] == answers[2]
    assert logged[0] == logged[1] == logged[2]


async def test_a_client_of_http2_is_redirected_by_c(tmp_path):
    listener = 'http2 = true\nroutes = [{ redirect = "https://{host}" }]'
    async with scripted(tmp_path, listener=listener) as rig:
        client = await Http2Client.at(rig)
        await client.answer(await client.ask())  # Python reads what comes with the preface.
        by_python(rig)
        for _ in range(200):
            assert (await client.answer(await client.ask()))["location"].startswith("https://")
        assert by_python(rig) == {}


@pytest.mark.parametrize("fields", [[], [b"X-Tab: a\tb"]], ids=["in C", "taken over"])
async def test_backend_client_and_log_get_the_same_request_id(tmp_path, fields):
    edits = "".join(f'\nheaders.set_{to}.X-Id = "{{request_id}}"' for to in ("request", "response"))
    async with scripted(tmp_path, listener=LOGGED + edits) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        seen = [await exchange(client, backend, get(), ok(b"", *fields)) for _ in range(2)]
    logged = [json.loads(line) for line in (tmp_path / "access.log").read_text().splitlines()]
    ids = [line["request_id"].encode() for line in logged[1:]]
    assert [(request["x-id"], answer["x-id"]) for request, answer in seen] == [(i, i) for i in ids]
    assert len(set(ids)) == 2


@pytest.mark.parametrize("unusual", [[], [b"Proxy: x"]], ids=["in C", "in Python"])
async def test_a_cookie_is_guarded_from_caches_that_a_default_field_invites(tmp_path, unusual):
    listener = 'headers.default_response.Cache-Control = "public, max-age=60"'
    async with known(tmp_path, listener=listener) as site:
        _, answer = await exchange(site.client, site.backend, get(b"/", *unusual))
        assert answer.all("cache-control") == [b"public, max-age=60", b'no-cache="Set-Cookie"']


async def test_routes_and_python_share_the_turns_of_a_pool_without_a_rule(tmp_path):
    async with scripted(tmp_path, "s1", "s2", "s3", **route('path = "/a"')) as rig:
        recorders = [rig.record(name) for name in ("s1", "s2", "s3")]
        client = await rig.client()
        for number in range(60):
            unusual = [b"Proxy: x"] * (number % 11 == 0)
            await client.say(get(b"/%b?%d" % (b"ab"[number % 2 :][:1], number), *unusual))
            await client.message()
    numbers = [[int(line.split()[1][3:]) for line in each.requests] for each in recorders]
    assert [sorted(each) for each in numbers] == [list(range(first, 60, 3)) for first in range(3)]


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("strip_prefix", '"/a"'),
        ("rewrite", '"/b"'),
        ("map_locations", "true"),
        ("max_body", '"1MiB"'),
        ("compress", "true"),
        ("users_file", '"users"'),
        ("files", '"."'),
        ("limit.requests", "5"),
        *((f"headers.{do}_request.X-A", '"1"') for do in ("set", "add", "default")),
        *((f"headers.{do}_response.X-A", '"1"') for do in ("set", "add", "default")),
        *((f"headers.remove_{to}", '["X-A"]') for to in ("request", "response")),
        *((f"headers.{do}_on_status.404.X-A", '"1"') for do in ("set", "add")),
    ],
)
async def test_an_option_becomes_the_steps_that_are_listed_for_it(tmp_path, option, value):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    async with scripted(tmp_path, **route(f'path = "/a", {option} = {value}')) as rig:
        context = rig.plane.stream_listeners[0].context
        plan = plan_of(context, context.routes.find(context.heads.parser.parse(get(b"/a/b"))))
    steps = {step.do for step in (*plan.request, *plan.response)} - {Do.SEND}
    entry = OPTIONS[RouteSettings]
    for name in option.replace("max_body", "max_body_bytes").split("."):
        entry = entry[name] if isinstance(entry, dict) else entry
    assert steps & set(entry), (steps, entry)
    assert steps.isdisjoint((Do.LEAVE, Do.ASK))


async def test_each_condition_of_the_schema_is_in_the_key_of_remembered_choices(tmp_path):
    """Otherwise the choice for one client would be repeated for all others."""
    drawn, routes = configurations.options(), {}
    for key in {*FURTHER_CONDITIONS} - {"host_regex", "path_regex"}:  # The table compares these.
        if declarations(RouteSettings)[key].in_python:
            continue
        value = drawn.get(f"listener.routes.{key}", [{"path": "/a"}])[0]
        routes[key] = [value] if paths.collection_kind_at(RouteSettings, (key,)) else value
    async with scripted(tmp_path) as rig:
        context = rig.plane.stream_listeners[0].context
        for key, value in routes.items():
            given = RouteSettings.model_validate({"refuse": 403, key: value})
            listener = context.settings.model_copy(update={"routes": (given,), "pool": None})
            found = ListenerPools(listener, {}).routes.find(RequestParser().parse(get()))
            _, *facts = plan_of(context, found).conditions.cache_key
            assert facts, f"add the facts that `{key}` reads to fast_path/plan.py"


async def test_a_choice_is_not_remembered_if_a_condition_needs_python(tmp_path):
    class Later(UnlessSettings):
        hour: int | None = condition(in_python=True)

    unless = (Later.model_validate({"path": "/a", "hour": 3}),)
    given = RouteSettings(refuse=403).model_copy(update={"unless": unless})
    async with scripted(tmp_path) as rig:
        context = rig.plane.stream_listeners[0].context
        listener = context.settings.model_copy(update={"routes": (given,), "pool": None})
        found = ListenerPools(listener, {}).routes.find(RequestParser().parse(get()))
        assert plan_of(context, found).conditions.cache_key is None


@pytest.mark.parametrize("login", ["", ', users_file = "users"'])
async def test_preflights_are_answered_and_logged_by_c_as_by_python(tmp_path, login):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    cors = route('cors = { origins = ["https://*.test"], headers = ["*"] }' + login)["listener"]
    async with scripted(tmp_path, listener=f"{LOGGED}\n{cors}") as rig:
        for site, name in ((b"a", b"x-a"), (b"b", b"x-a"), (b"b", b"x-b")):
            fields = [b"Host: shop", b"Origin: https://%b.test" % site, b"Connection: close"]
            fields += [
                b"Access-Control-Request-" + f for f in (b"Method: PUT", b"Headers: " + name)
            ]
            answers = set()
            for unusual in ([b"Proxy: x"], []):
                client = await rig.exchange(head(b"OPTIONS / HTTP/1.1", *fields, *unusual))
                answers.add(re.sub(rb"Date: .*", b"", await client.rest()))
            assert [answer[:12] for answer in answers] == [b"HTTP/1.1 204"]
        assert by_python(rig) == {"request": 3}
        await eventually(lambda: len(log_lines(tmp_path)) == 6)
        assert len({tuple(line) for line in log_lines(tmp_path)}) == 1


async def test_a_chunked_body_stays_in_c_until_it_exceeds_its_limit(tmp_path):
    async with scripted(tmp_path, **route('max_body = "1KiB"')) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        await exchange(client, backend, post_chunked(b"x" * 900))
        assert by_python(rig) == {}
        request = post_chunked(b"x" * 900, b"y" * 900)
        await client.say(request[:1_000])
        await backend.head()
        assert (await client.response_to(request[1_000:])).status == 413


@pytest.mark.parametrize("unusual", [[], [b"Proxy: x"]], ids=["in C", "in Python"])
async def test_only_a_whole_private_response_needs_no_guard_for_its_cookie(tmp_path, unusual):
    needs_guard = {
        b"Private, max-age=9": False,
        b"no-store": False,
        b'max-age=9, private="X-User"': True,
        b"max-age=9, private=X-User": True,
        b'max-age=9, no-cache="X-A, private, X-B"': True,
        b"max-age=9, must-understand, no-store": True,
    }
    async with known(tmp_path) as site:
        for value, is_guarded in needs_guard.items():
            response = ok(b"", b"Cache-Control: " + value)
            _, answer = await exchange(site.client, site.backend, get(b"/", *unusual), response)
            assert answer.all("cache-control")[1:] == [b'no-cache="Set-Cookie"'] * is_guarded, value


async def test_python_routes_a_long_query_that_many_routes_would_each_read(tmp_path):
    routes = "".join(
        f'{{ query = {{ id = "{n}" }}, answer = {{ text = "{n}" }} }},' for n in range(99)
    )
    async with scripted(tmp_path, listener=f"routes = [{routes}]") as rig:
        client = await rig.exchange(get(b"/?id=0"))
        await client.message()
        await client.say(get(b"/?%bid=98" % (b"f=red&" * 5_000)))
        assert (await client.message()).body == b"98"
        decided = rig.plane.stream_listeners[0].context.cache.decisions.callback_results
        assert len(decided) < 25


@pytest.mark.parametrize("page", [ok(b"<p>"), ok(b"\n<p>"), ok_chunked(b"<p>")])
async def test_a_browser_gets_the_slash_after_a_prefix_for_a_page_without_a_type(tmp_path, page):
    async with scripted(tmp_path, **route('path = "/app", strip_prefix = "/app"')) as rig:
        client, backend = await warmed_up(rig, get(b"/app/"), ok())
        for accept, status in ((b"*/*", 200), (b"text/html", 302)):
            _, answer = await exchange(client, backend, get(b"/app", b"Accept: " + accept), page)
            assert answer.status == status
        for response, status in ((page, 302), (ok_chunked(b"{}"), 200)):  # There is no `Accept`.
            assert (await exchange(client, backend, get(b"/app"), response))[1].status == status
