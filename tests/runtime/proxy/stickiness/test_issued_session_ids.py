"""Session ids that backends issue, for clients whose cookie this process already knows."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from meshlb.model import BackendName, KeySource
from meshlb.native import is_compiled
from tests.runtime.proxy.known import Known, known
from tests.runtime.proxy.messages import ENDPOINT, EVENTS, chunk, get, ok
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE, issued


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Known]:
    async with known(tmp_path, "s1", "s2") as found:
        yield found


@pytest.mark.parametrize(
    ("first", "response", "further"),
    [
        (b"/mcp", ok(b"", b"Mcp-Session-Id: 7"), (b"/mcp", b"Mcp-Session-Id: 7")),
        (b"/sse", EVENTS + chunk(ENDPOINT) + chunk(b""), (b"/messages?sessionId=7",)),
        (b"/io/?EIO=4", ok(b'0{"sid":"7"}'), (b"/io/?EIO=4&sid=7",)),
        (b"/negotiate", ok(b'{"ConnectionToken":"7"}'), (b"/poll?connectionToken=7",)),
    ],
    ids=["streamable-http", "http-with-sse", "socket.io", "signalr"],
)
async def test_an_id_is_pinned_and_outranks_a_known_cookie(site: Known, first, response, further):
    await site.client.say(site.asks(first))
    await site.backend.message()
    await site.backend.say(response)
    await site.client.message()
    [key] = issued(site.rig)
    site.rig.table.pins[key] = replace(site.rig.table.pins[key], backend=BackendName("s2"))
    await site.client.say(site.asks())  # The process remembers the cookie again.
    await site.backend.message()
    await site.answered()

    await site.client.say(site.asks(*further))
    other = await site.rig.accept_request("s2")
    assert "set-cookie" not in await other.answer(site.client)


@pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")
async def test_a_parameter_that_no_backend_has_issued_stays_on_the_fast_path(site: Known):
    await site.exchange(b"/product?id=7")


async def test_a_stream_is_not_held_up_before_its_first_event(site: Known):
    await site.client.say(site.asks(b"/events"))
    await site.backend.message()
    await site.backend.say(EVENTS)
    await site.client.head()
    for piece in (b": ping\n\n", b"data: he", b"llo\n\n", ENDPOINT):
        await site.backend.say(chunk(piece))
        await site.client.hear(chunk(piece))
    assert issued(site.rig) == []


async def test_the_endpoint_event_waits_until_its_id_is_pinned(site: Known):
    site.rig.table.answers = trio.Event()
    await site.client.say(site.asks(b"/sse"))
    await site.backend.message()
    await site.backend.say(EVENTS + chunk(ENDPOINT))
    await site.client.head()
    await site.backend.say(chunk(b"data: more\n\n"))
    await site.backend.close()
    await site.client.silent()
    site.rig.table.answers.set()
    await site.client.hear(chunk(ENDPOINT) + chunk(b"data: more\n\n"))
    assert len(issued(site.rig)) == 1


async def test_an_id_does_not_expire_while_its_stream_is_open(tmp_path: Path):
    async with scripted(tmp_path, sticky=BY_COOKIE + '\nttl = "1s"') as rig:
        client, backend = await rig.asked(get(b"/sse"))
        await backend.say(EVENTS + chunk(ENDPOINT))
        await client.until(ENDPOINT)
        [key] = issued(rig)
        await eventually(lambda: key in rig.table.touched)


WITH_ID = [(b"/mcp", b"Mcp-Session-Id: 7"), (b"/io/?EIO=4&sid=7",)]


@pytest.mark.parametrize("with_id", WITH_ID)
async def test_a_request_that_is_quicker_than_the_pin_of_its_id_waits_for_it(site: Known, with_id):
    table = site.rig.table
    table.answers = trio.Event()
    await site.client.say(site.asks(*with_id))
    await eventually(lambda: bool(table.claims))
    [inquiry] = table.claims
    by = KeySource.HEADER if with_id[1:] else KeySource.QUERY
    table.pins[inquiry.key] = table.pin(replace(inquiry, backend=BackendName("s2"), by=by), 0)
    table.answers.set()
    await (await site.rig.accept_request("s2")).answer(site.client)


@pytest.mark.parametrize("with_id", WITH_ID)
@pytest.mark.parametrize("has_quorum", [True, False])
async def test_the_cookie_decides_if_the_cluster_knows_no_such_id(site: Known, with_id, has_quorum):
    site.rig.table.refuses = not has_quorum
    for _ in range(2):
        await site.client.say(site.asks(*with_id))
        await site.backend.message()
        await site.answered()
    assert len(site.rig.table.claims) == (1 if has_quorum else 2)
