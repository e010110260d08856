"""Requests without a cookie on the fast path, which Python gives a session each."""

import re
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from meshlb.native import is_compiled
from meshlb.proxy.decision_cache.prepared_picks import PreparedPicks
from meshlb.proxy.plans.steps import Count
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import Known, counted, known
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.sticky import BY_COOKIE

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Known]:
    async with known(tmp_path, listener="http2 = true") as found:
        yield found


def begun(rig: Rig) -> int:
    """How many sessions the C code has begun, apart from that of `known`."""
    return counted(rig, Count.PINS_NEW) - 1


async def visit(site: Known, request: bytes, response: bytes = ok(b"hello")):
    await site.client.say(request)
    forwarded = await site.backend.message()
    await site.backend.say(response)
    return forwarded, await site.client.message()


@pytest.mark.parametrize(
    "fields", [[], [b"Cache-Control: max-age=60"], [b"Last-Modified: x"], [b"Set-Cookie: a=b"]]
)
async def test_both_ways_forward_the_same_but_for_the_cookie(site: Known, fields):
    seen, pins = [], len(site.rig.table.pins)
    for more in ([], [b"Proxy: x"], []):
        response = ok(b"hello", b"Date: x", *fields)
        request, answer = await visit(site, get(b"/", b"Cookie: a=b", *more), response)
        seen.append((request.raw, re.sub(rb"MESHLB=[\w-]+", b"MESHLB=", answer.raw)))
    assert seen[0] == seen[1] == seen[2]
    assert (begun(site.rig), len(site.rig.table.pins)) == (2, pins)


async def test_each_visitor_gets_a_session_of_its_own(site: Known):
    pins = len(site.rig.table.pins)
    cookies = {(await visit(site, get()))[1].cookie for _ in range(3)}
    for cookie in cookies:
        _, answer = await visit(site, get(b"/", b"Cookie: " + cookie))
        assert "set-cookie" not in answer
    assert (begun(site.rig), len(site.rig.table.pins)) == (3, pins + 3)


async def test_a_visitor_by_http2_gets_its_cookie(site: Known):
    client = await Http2Client.at(site.rig)
    for _ in range(2):
        stream = await client.ask()
        await site.backend.message()
        await site.backend.say(ok(b"hello"))
        assert (await client.answer(stream))["set-cookie"].startswith("MESHLB=")
    assert begun(site.rig) > 0


async def test_a_response_that_python_takes_over_sets_the_cookie(site: Known):
    _, answer = await visit(site, get(), ok(b"hello", b"X-Tab: a\tb"))
    assert (begun(site.rig), answer.cookie[:7]) == (1, b"MESHLB=")


async def test_a_session_id_that_the_response_issues_is_pinned(site: Known):
    pins = len(site.rig.table.pins)
    await visit(site, get(), ok(b"", b"Mcp-Session-Id: 17"))
    assert (begun(site.rig), len(site.rig.table.pins)) == (1, pins + 1)


@pytest.mark.parametrize(
    "request_",
    [
        get(b"/?a=b&sid=1&EIO=4"),
        get(b"/?connectionToken=1"),
        get(b"/", b"mcp-SESSION-id: 1"),
    ],
)
async def test_a_request_that_may_have_a_session_id_is_left_to_python(site: Known, request_):
    await visit(site, request_)
    assert begun(site.rig) == 0


async def test_a_key_of_a_later_rule_is_claimed_and_gets_no_prepared_cookie(tmp_path):
    sticky = BY_COOKIE + '\n[[pool.app.sticky]]\nby = "header"\nname = "X-User"'
    async with scripted(tmp_path, sticky=sticky) as rig:
        client, backend = await rig.answered()
        await client.ask(backend, get(b"/", b"X-User: ann"))
        await backend.answer(client)
        assert (begun(rig), len(rig.table.pins)) == (0, 1)


@pytest.mark.parametrize("burst", [1, 2, 3, 7])
async def test_sessions_that_were_prepared_and_not_used_cost_no_backend_its_turn(tmp_path, burst):
    async with scripted(tmp_path, "s1", "s2", "s3", sticky=BY_COOKIE) as rig:
        context = rig.plane.stream_listeners[0].context
        visits, served = PreparedPicks(context.routes.sole_route.pool, lambda: 0.0), Counter()
        for second in range(30):
            for number in range(burst):
                if not (number and visits.prepared):
                    visits.prepare(float(second), False)
                served[visits.prepared.pop().backend.name] += 1
    assert max(served.values()) - min(served[name] for name in ("s1", "s2", "s3")) <= 2, served


async def test_backends_that_the_fast_path_cannot_use_keep_their_turns(tmp_path):
    """It chooses one, finds that it cannot connect to it, and leaves the request to Python."""
    served = Counter()

    async def serve(name: str) -> None:
        while True:
            backend = await rig.accept_request(name)
            served[name] += 1
            await backend.say(ok(b"", b"Connection: close"))

    async with (
        scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE) as rig,
        trio.open_nursery() as tasks,
    ):
        for name in ("s1", "s2"):
            rig.backend(name).sockaddr = None  # As if it spoke TLS.
            tasks.start_soon(serve, name)
        client = await rig.client()
        for _ in range(10):
            await client.say(get())
            await client.message()
        tasks.cancel_scope.cancel()
    assert served == {"s1": 5, "s2": 5}
