"""A backend that has refused `Expect: 100-continue` cannot take the body for a request."""

import pytest
import trio

from meshlb.core.protocols.http.request import LINE_START_BYTES, may_begin_request
from meshlb.net.stream import READ_BYTES
from meshlb.proxy.exchange.bodies.unasked_body import CONTINUE_TIMEOUT_S, HELD_BYTES_MAX
from tests.runtime.proxy.http2_client import Http2Client, asks
from tests.runtime.proxy.messages import get, head, post
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.wire import Wire

EXPECT = b"Expect: 100-continue"
HIDDEN = get(b"/admin")
REFUSAL = head(b"HTTP/1.1 417 Expectation Failed", b"Content-Length: 0")


async def announced(rig: Rig, body: bytes, *fields: bytes, method=b"PUT") -> tuple[Wire, Wire]:
    """Return a client that has sent only the head, and the backend that has read it."""
    request = method + post(body, EXPECT, *fields).removeprefix(b"POST")
    client = await rig.exchange(request.removesuffix(body))
    backend = await rig.accept()
    assert "expect" in await backend.head()
    return client, backend


async def test_a_body_that_comes_with_its_head_is_forwarded_without_the_expectation(rig: Rig):
    await rig.exchange(post(HIDDEN, EXPECT))
    backend = await rig.accept()
    assert "expect" not in await backend.head()
    await backend.hear(HIDDEN)


@pytest.mark.parametrize(
    ("body", "after_s", "field"),
    [
        (b"a=1\r\n" + HIDDEN, CONTINUE_TIMEOUT_S / 2, b"X-A: b"),
        (HIDDEN, CONTINUE_TIMEOUT_S / 2, b"X-A: b"),
        (HIDDEN, CONTINUE_TIMEOUT_S * 3, b"Authorization: NTLM a"),
    ],
)
async def test_a_backend_that_refuses_gets_no_later_body(tmp_path, unhurried, body, after_s, field):
    async with scripted(tmp_path) as rig:
        client, backend = await announced(rig, body, field)
        await client.dribble(body)
        await backend.silent(after_s)
        await backend.say(REFUSAL)
        assert (await client.message()).status == 417
        await backend.ended()


async def test_a_small_usual_body_is_not_held(tmp_path, unhurried):
    async with scripted(tmp_path) as rig:
        client, backend = await announced(rig, b"<a/>")
        await client.say(b"<a/>")
        await trio.sleep(CONTINUE_TIMEOUT_S / 2)
        assert backend.has_news()


@pytest.mark.parametrize("waits_s", [0, 2 * CONTINUE_TIMEOUT_S])
@pytest.mark.parametrize("lines", [1, HELD_BYTES_MAX // 4])
async def test_a_backend_that_ignores_expect_gets_a_body_that_looks_like_a_request(
    tmp_path, unhurried, lines, waits_s
):
    body = b"cd /srv/shop\n" * lines
    async with scripted(tmp_path) as rig:
        client, first = await announced(rig, body)
        await trio.sleep(waits_s)
        rig.nursery.start_soon(client.say, body)
        assert await first.broken() == b""
        backend = await rig.accept()
        request = await backend.message()
        assert ("expect" in request, request.body) == (False, body)
        await backend.answer(client, b"", b"Connection: close")
        await client.close()
        await rig.settled()


@pytest.mark.parametrize("method", [b"POST", b"PATCH"])
async def test_a_slow_backend_that_needs_no_body_is_asked_only_once(tmp_path, unhurried, method):
    async with scripted(tmp_path) as rig:
        client, backend = await announced(rig, HIDDEN, method=method)
        await client.say(HIDDEN)
        await backend.silent(3 * CONTINUE_TIMEOUT_S)
        await backend.answer(client, b"paid")
        await backend.ended()


@pytest.mark.parametrize("body", [b"SELECT * FROM t", b"select *\nfrom t", b"SELECT *, 1 FROM t"])
async def test_a_backend_that_ignores_expect_gets_a_posted_query(tmp_path, unhurried, body):
    async with scripted(tmp_path) as rig:
        client, backend = await announced(rig, body, method=b"POST")
        await client.pass_to(backend, body)


async def test_any_buffered_body_reaches_a_backend_that_ignores_expect(tmp_path):
    async with scripted(tmp_path, pool="buffer_requests = true") as rig:
        client = await rig.exchange(post(HIDDEN, EXPECT).removesuffix(HIDDEN))
        assert (await client.head()).status == 100
        await client.say(HIDDEN)
        request = await (await rig.accept()).message()
        assert ("expect" in request, request.body) == (False, HIDDEN)


async def test_a_request_is_not_sent_again_once_its_response_has_begun(tmp_path, unhurried):
    async with scripted(tmp_path) as rig:
        client, backend = await announced(rig, HIDDEN)
        await client.say(HIDDEN)
        await backend.say(REFUSAL[:-2])
        await backend.silent(2 * CONTINUE_TIMEOUT_S)
        await backend.say(REFUSAL[-2:])
        assert (await client.message()).status == 417


async def test_a_backend_that_refuses_gets_no_body_of_an_http2_client(tmp_path):
    async with scripted(tmp_path, listener="http2 = true") as rig:
        client = await Http2Client.at(rig)
        fields = [("expect", "100-continue"), ("content-length", str(len(HIDDEN)))]
        stream = client.begin([*asks("POST"), *fields], ends=False)
        await client.send(stream, HIDDEN, ends=True)
        backend = await rig.accept_head()
        await backend.say(REFUSAL)
        assert (await client.answer(stream)).status == 417
        await backend.ended()


async def test_an_http2_body_is_whole_at_its_stated_length(tmp_path):
    async with scripted(tmp_path, listener="http2 = true") as rig:
        client = await Http2Client.at(rig)
        fields = [("expect", "100-continue"), ("content-length", "5")]
        await client.send(client.begin([*asks("POST"), *fields], ends=False), b"hello", ends=False)
        assert (await (await rig.accept()).message()).body == b"hello"


@pytest.mark.parametrize("asks_for_it", [True, False])
async def test_a_large_body_is_paused_and_then_arrives_whole(tmp_path, unhurried, asks_for_it):
    body = (HIDDEN if asks_for_it else b"<a>").ljust(3 * HELD_BYTES_MAX, b".")
    async with scripted(tmp_path) as rig:
        client, backend = await announced(rig, body)
        rig.nursery.start_soon(client.say, body)
        await trio.sleep(CONTINUE_TIMEOUT_S / 2)
        assert rig.downstreams[0].exchange.state.received_bytes < HELD_BYTES_MAX + READ_BYTES
        if asks_for_it:
            await backend.say(head(b"HTTP/1.1 100 Continue"))
        await backend.hear(body)


@pytest.mark.parametrize("start", [b"", b"\r\n", b"\n" * LINE_START_BYTES])
@pytest.mark.parametrize(
    "line",
    [
        HIDDEN,
        b"get\t/a\n",
        b"CONNECT a:1 HTTP/1.1\r\n",
        b"GET http://a/\r\n",
        b"OPTIONS *",
        b"PRI * HTTP/2.0\r\n",
        b"PUT\xa0/a\n",
        b"GET a\n",
    ],
)
def test_each_beginning_of_a_request_is_recognised(start, line):
    body = start + line
    assert may_begin_request(body, is_complete=True)
    assert all(may_begin_request(body[:size], is_complete=False) for size in range(len(body)))


@pytest.mark.parametrize(
    "body", [b"hello", b"hello world", b"\r\n", b'{"a": 1}', b"--a\r\n" + HIDDEN, b"x" * 999]
)
def test_a_usual_body_does_not_begin_like_a_request(body):
    assert not may_begin_request(body, is_complete=True)
