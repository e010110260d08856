"""Routes that let in only so many requests of each client, and no larger bodies."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import deepcopy
from functools import partial
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.core.load.rate_limits import Limits
from meshlb.native import is_compiled
from meshlb.proxy.plans.steps import Count
from tests.runtime.proxy import rig
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import counted
from tests.runtime.proxy.messages import chunked, get, head, ok, post
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.routing.rigs import HEALTH_AND_API_POOL
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.wire import Message, Origin, Wire

SLOW = 'requests = 3, per = "1d"'
"""Nobody is let in again while a test runs."""


@asynccontextmanager
async def limited(
    folder: Path, limit: str = SLOW, *, listener: str = "", sticky: str = BY_COOKIE, more: str = ""
) -> AsyncIterator[Rig]:
    lines = f'{listener}\n[[listener.routes]]\npath = "/a"\npool = "app"\n{more}\n'
    lines += f"limit = {{ {limit} }}" if limit else ""
    async with rig.scripted(folder, listener=lines, sticky=sticky) as running:
        yield running


async def ask(client: Wire, backend: Wire, request: bytes) -> None:
    """A request that is let in, by connections that are there."""
    await client.ask(backend, request)
    await backend.answer(client, b"fine")


async def served(running: Rig, request: bytes) -> Message:
    """The answer to a request that is let in, by connections of its own."""
    client, backend = await running.asked(request)
    return await backend.answer(client, b"fine", b"Connection: close")


async def refused(running: Rig, request: bytes) -> Message:
    return await running.response_to(request)


def cookie_in(answer: Message) -> bytes:
    return b"Cookie: " + answer.all("set-cookie")[0].partition(b";")[0]


async def used_up(running: Rig, *fields: bytes) -> bytes:
    """The cookie of a client that may ask no more."""
    cookie = cookie_in(await served(running, get(b"/a", *fields)))
    for _ in range(2):
        await served(running, get(b"/a", cookie, *fields))
    return cookie


async def test_a_client_beyond_its_limit_is_told_when_to_come_again(tmp_path):
    async with limited(tmp_path) as running:
        with capture_logs() as logged:
            cookie = await used_up(running)
            for fields in ((), (cookie,)):
                answer = await refused(running, get(b"/a/b", *fields))
                assert answer.status == 429
                assert 28_000 < int(answer["retry-after"]) <= 28_800
        assert running.tally.beyond_limits == {"rate /a": 2}
        (line,) = [line for line in logged if line.get("status") == 429]
        assert "the route /a" in line["reason"]
        await served(running, get(b"/free"))


@pytest.mark.parametrize(
    ("route", "status"),
    [
        (f'pool = "app"\nlimit = {{ {SLOW} }}', 429),
        ("refuse = 403", 403),
        ('redirect = "https://b.test"', 308),
    ],
)
async def test_a_refused_or_redirected_client_keeps_its_connection(tmp_path, route, status):
    lines = f'[[listener.routes]]\npath = "/a"\n{route}'
    async with rig.scripted(tmp_path, listener=lines, sticky=BY_COOKIE) as running:
        if status == 429:
            await used_up(running)
        client = await running.exchange(get(b"/a"))
        for _ in range(3):
            answer = await client.message()
            assert (answer.status, answer.all("connection")) == (status, [])
            await client.say(get(b"/a"))
        await client.message()
        assert (await client.response_to(post(b"not read", path=b"/a")))["connection"] == b"close"


async def test_refusals_that_the_fast_path_repeats_are_those_of_python(tmp_path):
    async with limited(tmp_path, more='headers = { set_response = { "X-Own" = "a" } }') as running:
        cookie = await used_up(running)
        client = await running.exchange(get(b"/a"))
        first = await client.message()
        assert (first.status, first["x-own"]) == (429, b"a")
        for fields in [(), (cookie,)] * 20:
            again = await client.response_to(get(b"/a/b", *fields))
            assert (again.line, again.body) == (first.line, first.body)
            assert [name for name, _ in again.fields] == [name for name, _ in first.fields]
        await client.say(head(b"HEAD /a HTTP/1.1", b"Host: shop"))
        assert (await client.message(bodiless=True)).status == 429
        assert running.tally.beyond_limits == {"rate /a": 42}
        assert running.tally.answered[4] == 42
        await served(running, get(b"/free"))
        assert "limit" not in running.tally.by_python
        assert (await client.response_to(get(b"/a"))).status == 429
        assert running.tally.beyond_limits == {"rate /a": 43}


async def test_a_client_that_sends_thousands_of_requests_at_once_is_refused_once(tmp_path):
    async with limited(tmp_path) as running:
        await used_up(running)
        answer = await running.response_to(get(b"/a") * 2_000)
        assert (answer.status, answer["connection"]) == (429, b"close")
        assert running.tally.beyond_limits == {"rate /a": 1}


async def test_the_fast_path_counts_as_python_does(tmp_path):
    async with limited(tmp_path, 'requests = 20, per = "1d"') as running:
        client, backend = await running.asked(get(b"/a"))
        await backend.say(ok())
        cookie = cookie_in(await client.message())
        for _ in range(19):
            await ask(client, backend, get(b"/a", cookie))
        assert not is_compiled() or counted(running, Count.PINS_HIT) == 19
        assert (await client.response_to(get(b"/a", cookie))).status == 429


async def test_requests_that_another_node_has_admitted_use_up_the_limit(tmp_path):
    async with limited(tmp_path, 'requests = 3, per = "1d"') as running:
        other = Limits()
        for limits in (running.plane.rate_limits, other):
            limits.set_sharing(part=1.0, processes=2)
        (known,) = running.plane.rate_limits._limits.values()
        there = other.of(known.id, requests_per_s=3 / 86_400, burst=3)
        assert all(there.admit(bytes([127, 0, 0, 1]), 1.0) for _ in range(3))
        for payload in other.drain_reports():
            running.plane.rate_limits.receive(payload, running.plane._reactor.now)
        assert (await refused(running, get(b"/a"))).status == 429


async def test_a_reload_forgets_no_count(tmp_path):
    async with limited(tmp_path) as running:
        await used_up(running)
        await running.plane.apply(running.plane.settings)
        assert (await refused(running, get(b"/a"))).status == 429


async def test_the_count_of_refusals_ends_with_its_route(tmp_path):
    async with limited(tmp_path) as running:
        await used_up(running)
        await refused(running, get(b"/a"))
        plane, of_ended_worker = running.plane, deepcopy(running.plane.stats.counters)
        (listener,) = plane.settings.listeners
        for routes, expected in ((listener.routes, {"rate /a": 1}), ((), {})):
            listeners = (listener.model_copy(update={"routes": routes}),)
            await plane.apply(plane.settings.model_copy(update={"listeners": listeners}))
            plane.stats.forget_removed(of_ended_worker)
            assert running.tally.beyond_limits == expected
            assert of_ended_worker.listeners[listener.name].beyond_limits == expected


async def test_a_reload_that_changes_a_limit_forgets_no_count_either(tmp_path):
    async with limited(tmp_path) as running:
        await used_up(running)
        (listener,) = running.plane.settings.listeners
        (route,) = listener.routes
        limit = route.limit.model_copy(update={"requests": 4})
        routes = (route.model_copy(update={"limit": limit}),)
        listeners = (listener.model_copy(update={"routes": routes}),)
        await running.plane.apply(
            running.plane.settings.model_copy(update={"listeners": listeners})
        )
        await served(running, get(b"/a"))
        assert (await refused(running, get(b"/a"))).status == 429


@pytest.mark.parametrize(
    ("by", "one", "other"),
    [
        ('by = "header", name = "X-Api-Key"', b"X-Api-Key: 1", b"X-Api-Key: 2"),
        ('by = "client"', b"X-Forwarded-For: 192.0.2.1", b"X-Forwarded-For: 192.0.2.2"),
    ],
)
async def test_others_have_a_limit_of_their_own(tmp_path, by, one, other):
    trusted = 'trusted_proxies = ["127.0.0.1"]'
    async with limited(tmp_path, f"{SLOW}, {by}", listener=trusted) as running:
        cookie = await used_up(running, one)
        assert (await refused(running, get(b"/a", one))).status == 429
        assert (await refused(running, get(b"/a", cookie, one))).status == 429
        await served(running, get(b"/a", cookie, other))


async def test_an_ipv6_network_is_one_client_and_a_missing_header_falls_back_to_the_address(
    tmp_path,
):
    trusted = 'trusted_proxies = ["127.0.0.1"]'
    by_header = f'{SLOW}, by = "header", name = "X-Api-Key"'
    async with limited(tmp_path, by_header, listener=trusted) as running:
        await used_up(running, b"X-Forwarded-For: 2001:db8::1")
        for fields in (b"X-Api-Key:", b"X-Other: 1"):
            same = get(b"/a", b"X-Forwarded-For: 2001:db8::2:3", fields)
            assert (await refused(running, same)).status == 429
        await served(running, get(b"/a", b"X-Forwarded-For: 2001:db8:0:1::1"))
        await served(running, get(b"/a", b"X-Forwarded-For: 2001:db8::1", b"X-Api-Key: 1"))


async def test_clients_are_limited_by_session_or_else_by_address(tmp_path):
    async with limited(tmp_path, f'{SLOW}, by = "session"') as running:
        cookies = [cookie_in(await served(running, get(b"/a"))) for _ in range(3)]
        assert (await refused(running, get(b"/a"))).status == 429
        assert (await refused(running, get(b"/a", b"Cookie: MESHLB=made-up"))).status == 429
        for cookie in cookies[:2]:
            client, backend = await running.asked(get(b"/a", cookie))
            await backend.answer(client)
            for _ in range(2):
                await ask(client, backend, get(b"/a", cookie))
            assert (await client.response_to(get(b"/a", cookie))).status == 429
            await backend.close()


BY_SID = '[[pool.app.sticky]]\nby = "app-cookie"\nname = "SID"'


@pytest.mark.parametrize(
    ("sticky", "issued", "sent"),
    [
        (BY_SID, b"Set-Cookie: SID=%d", b"Cookie: SID=old; SID=%d"),
        (BY_SID, b"Set-Cookie: SID=%d", b'Cookie: SID="%d"'),
        (f"{BY_COOKIE}\n{BY_SID}", b"Set-Cookie: SID=%d", b'Cookie: SID=old; SID="%d"'),
        (BY_COOKIE, b"Mcp-Session-Id: %d", b"Mcp-Session-Id: %d"),
    ],
)
async def test_a_request_is_limited_by_the_session_that_routes_it(tmp_path, sticky, issued, sent):
    async with limited(tmp_path, f'{SLOW}, by = "session"', sticky=sticky) as running:
        for user in range(3):
            client, backend = await running.asked(get(b"/a"))
            await backend.say(ok(b"fine", issued % user, b"Connection: close"))
            await client.message()
        assert (await refused(running, get(b"/a", sent % 7))).status == 429
        for user in range(3):
            for _ in range(3):
                await served(running, get(b"/a", sent % user))
            assert (await refused(running, get(b"/a", sent % user))).status == 429


async def test_an_upgrade_is_a_request(tmp_path):
    async with limited(tmp_path) as running:
        await used_up(running)
        upgrade = (b"Connection: Upgrade", b"Upgrade: tcp")
        assert (await refused(running, get(b"/a", *upgrade))).status == 429


async def test_requests_of_http2_count_and_the_connection_stays(tmp_path):
    async with limited(tmp_path, 'requests = 1, per = "1d"', listener="http2 = true") as running:
        client = await Http2Client.at(running)
        stream = await client.ask("GET", "/a")
        backend = await running.accept_request()
        await backend.say(ok(b"fine"))
        assert (await client.answer(stream)).body == b"fine"
        for _ in range(2):
            answer = await client.answer(await client.ask("GET", "/a"))
            assert answer.status == 429
            assert int(answer["retry-after"]) > 80_000


BODY = partial(limited, limit="", more='max_body = "64B"')


async def test_a_body_that_is_too_large_is_refused_at_once(tmp_path):
    async with BODY(tmp_path) as running:
        too_large = post(b"x" * 65, path=b"/a")
        assert (await refused(running, too_large[:-65])).status == 413
        assert running.tally.beyond_limits == {"body /a": 1}
        client, backend = await running.asked(post(b"x" * 64, path=b"/a"))
        await backend.say(ok())
        cookie = cookie_in(await client.message())
        await ask(client, backend, post(b"x" * 64, cookie, path=b"/a"))
        assert (await client.response_to(post(b"x" * 65, cookie, path=b"/a"))).status == 413


async def test_where_chunks_run_over_the_backend_sees_a_request_that_breaks_off(tmp_path):
    async with BODY(tmp_path) as running:
        begun = head(b"POST /a HTTP/1.1", b"Host: shop", b"Transfer-Encoding: chunked")
        client = await running.exchange(begun + b"20\r\n" + b"x" * 32 + b"\r\n")
        backend = await running.accept()
        await backend.until(b"x" * 32)
        assert (await client.response_to(chunked(b"y" * 64))).status == 413
        await backend.gone()


async def test_a_body_of_http2_that_runs_over_is_refused(tmp_path):
    async with BODY(tmp_path, listener="http2 = true") as running:
        client = await Http2Client.at(running)
        fields = [(":method", "POST"), (":path", "/a"), (":scheme", "http"), (":authority", "a")]
        stream = await client.send_fields(fields, ends=False)
        await client.send(stream, b"x" * 32)
        backend = await running.accept()
        await backend.until(b"x" * 32)
        await client.send(stream, b"y" * 64, ends=True)
        assert (await client.answer(stream)).status == 413
        await backend.gone()


async def test_the_routes_of_a_group_count_requests_together(tmp_path):
    limit = 'requests = 1, per = "1d", group = "shop"'
    other = f'[[listener.routes]]\npath = "/b"\npool = "app"\nlimit = {{ {limit} }}'
    async with limited(tmp_path, limit, listener=other) as running:
        await served(running, get(b"/a"))
        assert (await running.response_to(get(b"/b"))).status == 429


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("by", ["header", "session"])
async def test_a_group_counts_a_key_together_over_pools_splits_and_files(tmp_path, by):
    (tmp_path / "www").mkdir()
    destinations = {"app": 'pool = "app"', "api": 'pool = "api"'}
    if by == "header":
        destinations |= {"split": "split = { api = 1, app = 1 }", "files": 'files = "www"'}
    routes = ""
    for path, destination in destinations.items():
        name = f', name = "{"x-key" if path == "api" else "X-Key"}"' if by == "header" else ""
        limit = f'limit = {{ requests = 2, per = "1d", group = "g", by = "{by}"{name} }}'
        routes += f'[[listener.routes]]\npath = "/{path}"\n{destination}\n{limit}\n'
    api, by_key = Origin(), '{ by = "header", name = "X-Key" }'
    health = HEALTH_AND_API_POOL.format(name="", port=api.port).replace('{ by = "cookie" }', by_key)
    sticky = f"sticky = [{by_key}]"
    async with rig.scripted(tmp_path, listener=routes, sticky=sticky, health=health) as running:
        running.origins["a1"] = api

        async def served_by(origin: str, path: bytes, key: bytes = b"ann") -> None:
            client = await running.client()
            await client.say(get(path, b"X-Key: " + key))
            backend = await running.accept(origin)
            await backend.message()
            await backend.say(ok(b"", b"Connection: close"))
            assert (await client.message()).status == 200

        # The request that begins a session is counted by its address.
        for _ in range(2 if by == "session" else 1):
            await served_by("s1", b"/app")
            await served_by("a1", b"/api")
        for path in destinations:
            response = await running.response_to(get(b"/" + path.encode(), b"X-Key: ann"))
            assert response.status == 429, path
        if by == "header":
            await served_by("a1", b"/api", b"bob")


@pytest.mark.usefixtures("either_way")
async def test_repeating_the_header_of_a_limit_gives_a_client_no_new_key(tmp_path):
    key = b"X-Api-Key: 1"
    async with limited(tmp_path, f'{SLOW}, by = "header", name = "X-Api-Key"') as running:
        await used_up(running, key)
        assert (await refused(running, get(b"/a", key, key))).status == 429
        await used_up(running)
        await served(running, get(b"/a", b"X-Api-Key: 1, 2"))
        assert (await refused(running, get(b"/a", key, b"X-Api-Key: 2"))).status == 429
