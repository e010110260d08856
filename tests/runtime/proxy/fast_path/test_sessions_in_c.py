"""Each sticky rule keeps its exchanges in C, also those that wait for the cluster."""

import gzip
from array import array
from dataclasses import replace

import pytest
import trio

from meshlb.core.pins.change_counters import CHANGE_COUNTERS, counter_index_of
from meshlb.native import is_compiled
from tests.fakes.soap import CLIENT_ID, GROUP_ID, element, envelope
from tests.runtime.proxy.fast_path.traffic import (
    by_python,
    exchange,
    questions_asked,
    sticky,
    warmed_up,
)
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import ENDPOINT, EVENTS, chunk, chunked, get, head, ok, post
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.sticky import issued

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

XML = b"Content-Type: text/xml; charset=UTF-8"
BY_SOAP = sticky("soap", CLIENT_ID)
BY_FIELD = sticky("header", "X-Key")
MCP = b"Mcp-Session-Id: 7"
OPENED = ok(b'0{"sid":"7"}')


def soap(key: str, message_id: int = 0) -> bytes:
    return envelope(element("{urn:a}Id", str(message_id)), element(CLIENT_ID, key)).encode()


@pytest.mark.parametrize("has_cookie", [True, False])
@pytest.mark.parametrize(
    ("first", "issuing", "further", "response"),
    [
        (b"/?EIO=4", OPENED, (b"/?EIO=4&t=%d&sid=7",), ok()),
        (b"/mcp", ok(b"", MCP), (b"/mcp?t=%d", MCP), ok(b"", MCP)),
    ],
    ids=["socket.io", "mcp"],
)
async def test_a_known_id_needs_no_python(tmp_path, has_cookie, first, issuing, further, response):
    async with known(tmp_path, "s1", "s2") as site:
        by_python(site.rig)
        ends, asks = (site.client, site.backend), site.asks if has_cookie else get
        await exchange(*ends, site.asks(first), issuing)
        await exchange(*ends, asks(further[0] % 1, *further[1:]), response)
        with questions_asked() as names:
            await exchange(*ends, asks(further[0] % 2, *further[1:]), response)
        assert (names, by_python(site.rig)) == ([], {})


async def test_a_decision_by_a_cookie_ends_when_the_pin_of_the_id_next_to_it_moves(tmp_path):
    async with known(tmp_path, "s1", "s2") as site:
        table, cache = site.rig.table, site.rig.plane.stream_listeners[0].context.cache
        await exchange(site.client, site.backend, site.asks(b"/?EIO=4"), OPENED)
        # Keys no longer share one.
        table.change_counters = memoryview(array("Q", [1] * CHANGE_COUNTERS))
        cache.clear()
        await site.exchange(b"/?EIO=4&sid=7")
        [key] = issued(site.rig)
        table.pins[key] = replace(table.pins[key], backend="s2")
        table.change_counters[counter_index_of(table.change_counters, key)] += 1
        await site.client.say(site.asks(b"/?EIO=4&sid=7"))
        await (await site.rig.accept_request("s2")).answer(site.client)


@pytest.mark.parametrize("earlier_rule", ["", sticky("soap", GROUP_ID)["sticky"] + "\n"])
async def test_a_known_soap_key_needs_no_python_in_any_message(tmp_path, earlier_rule):
    async with scripted(tmp_path, "s1", "s2", sticky=earlier_rule + BY_SOAP["sticky"]) as rig:
        client, backend = await warmed_up(rig, post(soap("k"), XML), ok())
        await exchange(client, backend, post(soap("k", 1), XML))
        in_chunks = head(b"POST / HTTP/1.1", b"Host: shop", b"Transfer-Encoding: chunked", XML)
        with questions_asked() as names:
            await exchange(client, backend, post(soap("k", 2), XML), ok(soap("k", 3), XML))
            await exchange(client, backend, in_chunks + chunked(soap("k")[:9], soap("k")[9:]))
        assert names == []
        await exchange(client, backend, post(soap("&#107;"), XML))
        packed = post(gzip.compress(soap("k")), XML, b"Content-Encoding: gzip")
        await exchange(client, backend, packed, ok(soap("next"), XML))
        assert ([claim.backend for claim in rig.table.claims], by_python(rig)) == (["s1"] * 2, {})


@pytest.mark.parametrize("then", ["body", "large body", "reload", "nothing"])
@pytest.mark.parametrize("expects", [[], [b"Expect: 100-continue"]], ids=["plain", "expect"])
async def test_a_head_waits_for_the_body_that_has_its_key(tmp_path, then, expects):
    listener = 'timeouts.head = "300ms"' * (then == "nothing")
    async with scripted(tmp_path, "s1", "s2", listener=listener, **BY_SOAP) as rig:
        _, backend = await warmed_up(rig, post(soap("k"), XML), ok())
        body = soap("k") + b" " * 70_000 * (then == "large body")
        client = await rig.exchange(post(body, XML, *expects).removesuffix(body))
        assert not expects or (await client.head()).status == 100
        await backend.silent()
        if then == "nothing":
            assert (await client.message()).status == 408
            return
        if then == "reload":
            await rig.reload(('name = "web"', 'name = "web"\ncompress = true'))
        await client.say(body)
        forwarded = await backend.message()
        assert (forwarded.body, forwarded.all("expect")) == (body, [])
        await backend.answer(client)
        assert then != "body" or by_python(rig) == {}


async def test_a_backend_gets_the_proxy_header_of_a_client_that_has_waited_for_a_claim(tmp_path):
    async with scripted(tmp_path, pool='proxy_protocol = "v1"', **BY_FIELD) as rig:
        client = await rig.exchange(get(b"/", b"X-Key: 1"))
        port = b"%d" % client.stream.socket.getsockname()[1]
        backend = await rig.accept()
        while (line := await backend.until(b"\r\n")).split()[4:5] != [port]:
            backend = await rig.accept()  # That was a health check.
        assert line.startswith(b"PROXY TCP4 ")
        await backend.message()
        await backend.answer(client)


async def test_a_repeated_key_is_pinned_again_if_its_pin_has_gone_in_the_meantime(tmp_path):
    async with scripted(tmp_path, **BY_FIELD) as rig:
        client, backend = await rig.answered(get(b"/", b"X-Key: 1"))
        await client.ask(backend, get(b"/", b"X-Key: 1"))
        rig.table.pins.clear()
        await backend.answer(client, b"", b"X-Key: 1")
        assert len(rig.table.pins) == 1


@pytest.mark.parametrize("reloads", [False, True])
async def test_a_request_waits_for_its_one_claim_and_follows_the_agreed_pin(tmp_path, reloads):
    async with scripted(tmp_path, "s1", "s2", **BY_FIELD) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(post(b"hello", b"X-Key: 1")[:-4])
        await eventually(lambda: bool(rig.table.claims))
        await client.say(b"el")
        if reloads:
            await rig.reload(('name = "web"', 'name = "web"\ncompress = true'))
        await client.say(b"lo")
        [claim] = rig.table.claims
        rig.table.pins[claim.key] = rig.table.pin(replace(claim, backend="s2"), 0)
        rig.table.answers.set()
        backend = await rig.accept("s2")
        assert (await backend.message()).body == b"hello"
        assert (rig.table.claims, by_python(rig).total()) == ([claim], reloads)
        await backend.answer(client)


@pytest.mark.parametrize("reloads", [False, True])
async def test_a_response_waits_for_its_one_claim_while_more_of_it_arrives(tmp_path, reloads):
    async with scripted(tmp_path, **sticky("app-cookie", "S")) as rig:
        client, backend = await warmed_up(rig, get(), ok())
        rig.table.answers = trio.Event()
        await client.ask(backend, get())
        await backend.say(ok(b"hello", b"Set-Cookie: S=1")[:-2])
        await eventually(lambda: bool(rig.table.claims))
        await backend.say(b"lo")
        [claim] = rig.table.claims
        rig.table.pins[claim.key] = rig.table.pin(claim, 0)  # Only this node has it so far.
        if reloads:
            await rig.reload(('name = "web"', 'name = "web"\ncompress = true'))
        await client.silent()
        rig.table.answers.set()
        assert (await client.message()).body == b"hello"
        assert (rig.table.claims, by_python(rig).total()) == ([claim], reloads)


@pytest.mark.parametrize("leaves", ["", "stream", "connection"])
async def test_streams_of_one_client_wait_for_their_claims_or_leave(tmp_path, leaves):
    async with scripted(tmp_path, listener="http2 = true", **BY_FIELD) as rig:
        client = await Http2Client.at(rig)
        rig.table.answers = trio.Event()
        streams = [await client.ask("GET", "/")]
        await (await rig.accept_request()).say(ok(b"", b"X-Key: 1", b"Connection: close"))
        streams.append(await client.ask("GET", "/", ("x-key", "2")))
        await eventually(lambda: len(rig.table.claims) == 2)
        rig.record()
        if leaves == "connection":
            rig.clients[0].reset()
            await rig.settled()
        elif leaves:
            client.h2.reset_stream(streams.pop())
            assert (await client.get()).status == 200
        rig.table.answers.set()
        await eventually(lambda: len(rig.table.pins) == 2)
        for stream in streams if leaves != "connection" else ():
            assert (await client.answer(stream)).status == 200


@pytest.mark.parametrize(
    ("pieces", "ids"),
    [
        ((b": ping\n\n", b"data: 1\n\n", ENDPOINT), 0),
        ((b": ping\n\n", ENDPOINT), 1),
        ((b"retry: 5\n", *ENDPOINT.partition(b"data")), 1),
    ],
)
async def test_an_event_stream_stays_in_c_unless_its_first_event_issues_an_id(
    tmp_path, pieces, ids
):
    async with known(tmp_path) as site:
        by_python(site.rig)
        await site.ask(b"/events")
        await site.backend.say(EVENTS)
        await site.client.head()
        for piece in (*pieces, b""):
            await site.backend.say(chunk(piece))
            await site.client.hear(chunk(piece))
        assert len(issued(site.rig)) == by_python(site.rig).total() == ids


async def test_bytes_behind_a_held_response_do_not_answer_a_request_that_has_waited_too(tmp_path):
    async with scripted(tmp_path, **BY_FIELD) as rig:
        first, backend = await rig.asked(get())
        claims = []
        rig.table.claim_soon = lambda proposal, done: claims.append((proposal, done))
        await backend.say(ok(b"first", b"X-Key: 1"))
        await eventually(lambda: len(claims) == 1)
        await backend.say(ok(b"out of turn"))
        second = await rig.exchange(get(b"/", b"X-Key: 2"))
        await eventually(lambda: len(claims) == 2)
        rig.record()
        for proposal, done in claims:  # One message of the cluster decides both.
            done(rig.table.pin(proposal, 0))
        assert (await first.message()).body == b"first"
        answer = await second.message()
        assert (answer.status, answer.body == b"out of turn") == (200, False)


async def test_python_keeps_no_connection_with_bytes_behind_its_held_response(tmp_path):
    async with scripted(tmp_path, **BY_FIELD) as rig:
        client, backend = await rig.asked(get())
        claims = []
        rig.table.claim_soon = lambda proposal, done: claims.append((proposal, done))
        response = ok(b"first", b"X-Key: 1")
        for piece in (response[:5], response[5:], ok(b"out of turn")):  # C reads only whole heads.
            await backend.say(piece)
            await client.silent()
        [(proposal, done)] = claims
        done(rig.table.pin(proposal, 0))
        [pool] = rig.plane.pools.values()
        assert pool.backends["s1"].idle == []  # A request of the same batch would take it.
        assert (await client.message()).body == b"first"
