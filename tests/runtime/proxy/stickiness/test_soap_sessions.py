"""Session keys in SOAP Headers: requests are decided by them, responses hand them out."""

import pytest
import trio

from meshlb.core.protocols.http.body_scanner import SCANNED_BYTES_MAX
from tests.fakes.soap import CLIENT_ID, GROUP_ID, element, envelope, reply_to
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, ok, ok_chunked, post, post_chunked
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_HEADER
from tests.runtime.proxy.wire import Wire

BY_CLIENT = f'[[pool.app.sticky]]\nby = "soap"\nname = "{CLIENT_ID}"\n'
BY_SERVICE = f'[[pool.app.sticky]]\nby = "soap"\nname = "{GROUP_ID}"\n'
XML = b"Content-Type: text/xml; charset=utf-8"
ASKED = envelope(element(CLIENT_ID, "k-1")).encode()
PLAIN = envelope().encode()
BEGUN = envelope(reply_to("g-7")).encode()
COME_BACK = envelope(element(GROUP_ID, "g-7")).encode()


def post_xml_chunked(*chunks: bytes) -> bytes:
    return post_chunked(*chunks).replace(b"\r\n\r\n", b"\r\n" + XML + b"\r\n\r\n", 1)


async def pinned(rig: Rig, backend: str = "s1") -> Wire:
    """The connection to the backend that the key of `ASKED` is pinned to."""
    client = await rig.exchange(post(ASKED, XML))
    wire = await rig.accept_request(backend)
    await wire.answer(client)
    return wire


@pytest.mark.parametrize(
    "message",
    [post(ASKED, XML), post_xml_chunked(ASKED[:50], ASKED[50:])],
    ids=["length", "chunked"],
)
@pytest.mark.parametrize("size", [1, 97, 10_000])
async def test_a_request_goes_where_its_key_is_pinned_and_its_body_as_it_came(
    tmp_path, message, size
):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_CLIENT) as rig:
        backend = await pinned(rig)
        client = await rig.client()
        await client.dribble(message + get(b"/next"), size=size)
        request = await backend.message()
        assert request.raw.endswith(message.partition(b"\r\n\r\n")[2])
        assert request.body == ASKED
        await backend.answer(client, b"one")
        behind = await rig.accept("s2")
        assert (await behind.message()).line == b"GET /next HTTP/1.1"
        await behind.answer(client, b"two")
        assert [claim.backend for claim in rig.table.claims] == ["s1"]


async def test_requests_that_wait_in_a_row_are_each_decided_by_their_own_header(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_CLIENT) as rig:
        backend = await pinned(rig)
        other = ASKED.replace(b"k-1", b"k-2")
        client = await rig.exchange(post(ASKED, XML) + post_xml_chunked(other) + post(ASKED, XML))
        assert (await backend.message()).body == ASKED
        await backend.say(ok(b"one"))
        second = await rig.accept("s2")
        assert (await second.message()).body == other
        await second.say(ok(b"two"))
        assert (await backend.message()).body == ASKED
        await backend.say(ok(b"three"))
        assert [(await client.message()).body for _ in range(3)] == [b"one", b"two", b"three"]


async def test_a_request_is_decided_before_the_rest_of_its_body_has_come(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_CLIENT) as rig:
        backend = await pinned(rig)
        message = post(ASKED, XML)
        end = message.index(b"</p:ClientID>") + len(b"</p:ClientID>")
        client = await rig.exchange(message[: end - 1])
        await trio.sleep(0.02)
        assert not backend.has_news()
        await client.say(message[end - 1 : end])
        await backend.head()
        await client.say(message[end:])
        await backend.hear(ASKED)
        await backend.answer(client)


async def test_a_client_that_waits_to_be_asked_for_its_body_is_asked_by_the_proxy(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_CLIENT) as rig:
        backend = await pinned(rig)
        message = post(ASKED, XML, b"Expect: 100-continue")
        client = await rig.exchange(message[: -len(ASKED)])
        assert (await client.head()).raw == b"HTTP/1.1 100 Continue\r\n\r\n"
        await client.say(ASKED)
        request = await backend.message()
        assert "expect" not in request
        assert request.body == ASKED
        await backend.answer(client, b"thanks")


async def test_a_rule_before_it_decides_without_the_body(tmp_path):
    async with scripted(tmp_path, "s1", sticky=f"{BY_HEADER}\n{BY_CLIENT}") as rig:
        message = post(ASKED, XML, b"X-Key: 7", b"Expect: 100-continue")
        client = await rig.exchange(message[: -len(ASKED)])
        backend = await rig.accept()
        assert (await backend.head())["expect"] == b"100-continue"
        await backend.say(head(b"HTTP/1.1 100 Continue"))
        await client.head()
        await client.pass_to(backend, ASKED)
        await backend.answer(client)
        (claim,) = rig.table.claims
        assert claim.by == "header"


async def test_a_rule_behind_it_decides_where_the_header_says_nothing(tmp_path):
    async with scripted(tmp_path, "s1", sticky=BY_CLIENT + BY_HEADER) as rig:
        client = await rig.exchange(post(PLAIN, XML, b"X-Key: 7"))
        backend = await rig.accept()
        assert (await backend.message()).body == PLAIN
        await backend.answer(client)
        (claim,) = rig.table.claims
        assert claim.by == "header"


@pytest.mark.parametrize(
    "fields",
    [
        (XML, b"Content-Encoding: br"),
        (b'Content-Type: multipart/form-data; boundary="b"',),
        (b"Content-Type: application/json",),
    ],
)
async def test_a_body_that_can_have_no_header_is_not_waited_for(tmp_path, fields):
    async with scripted(tmp_path, sticky=BY_CLIENT) as rig:
        client, backend = await rig.head_forwarded(post(ASKED, *fields)[: -len(ASKED)])
        await client.pass_to(backend, ASKED)
        await backend.answer(client)
        assert rig.table.claims == []


@pytest.mark.parametrize("framing", ["length", "chunked"])
async def test_a_header_without_an_end_is_waited_for_up_to_the_limit(tmp_path, framing):
    body = ASKED.replace(b"<p:", b" " * 2 * SCANNED_BYTES_MAX + b"<p:", 1)
    async with scripted(tmp_path, sticky=BY_CLIENT) as rig:
        message = post(body, XML) if framing == "length" else post_xml_chunked(body[:9], body[9:])
        client = await rig.client()
        rig.nursery.start_soon(client.say, message + get())
        backend = await rig.accept()
        assert (await backend.message()).body == body
        await backend.answer(client)
        assert rig.table.claims == []
        await backend.message()


async def test_a_malformed_chunk_in_front_of_the_header_gets_400(tmp_path):
    async with scripted(tmp_path, sticky=BY_CLIENT) as rig:
        client = await rig.exchange(post_xml_chunked(ASKED).replace(b"\r\n<s:", b"\n<s:"))
        assert (await client.message()).status == 400
        await client.ended()


async def test_a_header_that_comes_too_slowly_gets_408(tmp_path, unhurried):
    timeouts = 'timeouts = { head = "150ms", idle = "30s" }'
    async with scripted(tmp_path, sticky=BY_CLIENT, listener=timeouts) as rig:
        client = await rig.exchange(post(ASKED, XML)[:-200])
        answer = await client.message()
        assert (answer.status, answer["connection"]) == (408, b"close")
        await client.ended()


async def test_a_client_may_leave_while_its_header_is_waited_for(tmp_path):
    async with scripted(tmp_path, sticky=BY_CLIENT) as rig:
        for end in (Wire.reset, Wire.close_now):
            client = await rig.exchange(post(ASKED, XML)[:-200])
            await eventually(lambda: rig.tally.connections == 1)
            end(client)
            await rig.settled()


async def test_a_header_that_is_waited_for_survives_a_pause(tmp_path):
    async with scripted(tmp_path, sticky=BY_CLIENT) as rig:
        message = post(ASKED, XML)
        client = await rig.exchange(message[:-200])
        await eventually(lambda: any(d._buffer for d in rig.downstreams))
        (listener,) = rig.plane.listeners
        listener.park()
        (downstream,) = rig.downstreams
        assert downstream.may_move
        assert downstream.partial_request == message[:-200]
        listener.unpark()
        await client.say(message[-200:])
        backend = await rig.accept()
        assert (await backend.message()).body == ASKED
        await backend.answer(client)


# What responses hand out --------------------------------------------------------------------


def answers() -> dict[str, bytes]:
    sized = ok(BEGUN, XML)
    return {
        "length": sized,
        "chunked": ok_chunked(BEGUN[:99], BEGUN[99:]).replace(b"OK\r\n", b"OK\r\n" + XML + b"\r\n"),
        "close": sized.replace(b"Content-Length: %d\r\n" % len(BEGUN), b""),
    }


@pytest.mark.parametrize("framing", answers())
@pytest.mark.parametrize("size", [1, 10_000])
async def test_a_session_stays_at_the_backend_whose_service_began_it(tmp_path, framing, size):
    answer = answers()[framing]
    async with scripted(tmp_path, "s1", "s2", "s3", sticky=BY_SERVICE) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(post(PLAIN, XML))
        backend = await rig.accept_request("s1")
        await backend.dribble(answer, size=size)
        if framing == "close":
            await backend.close()
        await eventually(lambda: bool(rig.table.claims))
        await client.silent()
        rig.table.answers.set()
        response = await client.message()
        assert response.body == BEGUN
        if framing != "close":  # That goes on in chunks.
            assert response.raw.partition(b"\r\n\r\n")[2] == answer.partition(b"\r\n\r\n")[2]
        assert [claim.backend for claim in rig.table.claims] == ["s1"]
        again = await rig.exchange(post(COME_BACK, XML))
        if framing == "close":
            backend = await rig.accept("s1")
        assert (await backend.message()).body == COME_BACK
        await backend.answer(again, BEGUN, XML)
        assert len(rig.table.claims) == 1


@pytest.mark.parametrize(
    "answer",
    [
        ok(PLAIN, XML),
        ok(b"<page/>" * 50_000, XML),
        ok(b"", XML),
        ok(BEGUN, XML, b"Content-Encoding: gzip"),
        ok(BEGUN, b"Content-Type: text/plain"),
    ],
)
async def test_a_response_that_begins_no_session_passes_as_it_came(tmp_path, answer):
    async with scripted(tmp_path, sticky=BY_SERVICE) as rig:
        client, backend = await rig.asked()
        for _ in range(2):
            rig.nursery.start_soon(backend.say, answer)
            response = await client.message()
            assert response.raw.partition(b"\r\n\r\n")[2] == answer.partition(b"\r\n\r\n")[2]
            await client.ask(backend, get())
        assert rig.table.claims == []


async def test_a_backend_that_breaks_off_within_the_header_is_answered_for(tmp_path):
    async with scripted(tmp_path, sticky=BY_SERVICE) as rig:
        client, backend = await rig.asked()
        await backend.say(ok(BEGUN, XML)[:-300])
        await trio.sleep(0.02)
        backend.reset()
        assert (await client.message()).status == 502


async def test_a_backend_that_ends_within_the_header_leaves_its_client_what_it_has_said(tmp_path):
    async with scripted(tmp_path, sticky=BY_SERVICE) as rig:
        client, backend = await rig.asked()
        await backend.say(ok(BEGUN, XML)[:-300])
        await backend.close()
        assert (await client.remains()).partition(b"\r\n\r\n")[2] == BEGUN[:-300]


async def test_a_client_may_leave_while_the_header_of_its_response_is_read(tmp_path):
    async with scripted(tmp_path, sticky=BY_SERVICE) as rig:
        client, backend = await rig.asked()
        await backend.say(ok(BEGUN, XML)[:-300])
        await client.silent()
        client.reset()
        await backend.gone()
        await rig.settled()


HTTP2_POST = ("POST", "/", ("content-type", "text/xml"))


@pytest.mark.parametrize("length", [[], [("content-length", str(len(ASKED)))]])
async def test_a_client_of_http2_is_asked_for_its_body_and_reaches_its_backend(tmp_path, length):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_CLIENT, listener="http2 = true") as rig:
        backend = await pinned(rig)
        client = await Http2Client.at(rig)
        for _ in range(2):
            stream = await client.ask(*HTTP2_POST, *length, ("expect", "100-continue"), ends=False)
            await client.until(lambda stream=stream: client.answers[stream].interim == [100])
            await client.send(stream, ASKED[:50], ends=False)
            await client.send(stream, ASKED[50:], ends=True)
            request = await backend.message()
            assert request.body == ASKED
            assert "expect" not in request
            await backend.say(ok(b"thanks"))
            assert (await client.answer(stream)).body == b"thanks"


@pytest.mark.parametrize("size", [0, SCANNED_BYTES_MAX + 9])
async def test_an_unfinished_header_of_http2_is_forwarded_whole(tmp_path, size):
    async with scripted(tmp_path, sticky=BY_CLIENT, listener="http2 = true") as rig:
        client, body = await Http2Client.at(rig), ASKED[:50] + b" " * size
        await client.send(await client.ask(*HTTP2_POST, ends=False), body, ends=True)
        assert (await (await rig.accept()).message()).body == body


async def test_a_header_of_http2_that_comes_too_slowly_gets_408(tmp_path, unhurried):
    listener = 'http2 = true\ntimeouts = { head = "150ms", idle = "30s" }'
    async with scripted(tmp_path, sticky=BY_CLIENT, listener=listener) as rig:
        client = await Http2Client.at(rig)
        assert (await client.answer(await client.ask(*HTTP2_POST, ends=False))).status == 408


async def test_a_held_head_keeps_its_body_although_the_client_takes_its_backlog(tmp_path):
    async with scripted(tmp_path, sticky=BY_SERVICE) as rig:
        rig.table.answers = trio.Event()
        client, backend = await rig.asked(post(PLAIN, XML))
        response = ok(BEGUN + b"\r\n\r\n", XML)
        await backend.say(response[:-4])
        await eventually(lambda: bool(rig.table.claims))
        (exchange,) = rig.downstreams[0].exchanges
        exchange.on_client_drained()
        await backend.say(response[-4:])
        await client.silent()
        rig.table.answers.set()
        assert (await client.message()).body == BEGUN + b"\r\n\r\n"
