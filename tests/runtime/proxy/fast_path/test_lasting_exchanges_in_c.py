"""Exchanges that last stay in C: long polls, streams, and those with a slow client or backend."""

import gzip
import random

import pytest
import trio

from meshlb.native import is_compiled
from meshlb.proxy.http2.connection import STREAMS_MAX
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import EVENT_STREAM, OK, chunked, get, head, ok, ok_chunked, post
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

TEXT = b"Content-Type: text/plain"
BODY = random.Random(1).randbytes(100_000)
HUGE = BODY * 120
"""More than the kernel's buffers on the way hold."""

either_way = pytest.mark.parametrize("is_taken_over", [False, True], ids=["in C", "taken over"])


@pytest.fixture
def settings() -> dict[str, str]:
    return {"listener": "http2 = true\ncompress = true"}


def by_python(rig: Rig) -> int:
    """Return how many requests Python has begun or taken over."""
    rig.plane.stream_listeners[0].context.sum_up()
    return int(sum(rig.tally.by_python.values()))


def outcomes(rig: Rig, reason: str) -> int:
    return sum(times for key, times in rig.tally.outcomes.items() if key.startswith(reason))


def take_over(rig: Rig) -> None:
    """Let Python continue with all exchanges, as a reload does."""
    for client in rig.downstreams:
        rig.plane._reactor.leave_fast_path(client.fd)


async def http2_client(rig: Rig, **options: int) -> Http2Client:
    """Return a client whose preface the node has read, so that no request comes with it."""
    client = await Http2Client.at(rig, **options)
    await client.until(lambda: client.h2.remote_settings.max_concurrent_streams == STREAMS_MAX)
    return client


async def say_until_blocked(rig: Rig, sender: Wire, message: bytes) -> None:
    """Begin to send `message`, and return once the node takes no more of it."""
    rig.nursery.start_soon(sender.say_in_vain, message)
    await eventually(lambda: rig.plane._reactor.fast_path.stalled)


# Time


@either_way
async def test_a_long_poll_is_counted_once_as_waiting(unhurried, rig, is_taken_over):
    client, backend = await rig.asked()
    await trio.sleep(11)
    if is_taken_over:
        take_over(rig)
    await trio.sleep(6)
    await backend.answer(client, b"news")
    assert by_python(rig) == is_taken_over
    assert outcomes(rig, "still_waiting") == 1


async def test_only_the_stream_whose_time_is_up_goes_to_python(unhurried, tmp_path):
    async with scripted(tmp_path, listener="http2 = true", pool='response_timeout = "12s"') as rig:
        client = await http2_client(rig)
        early = await client.ask()
        await rig.accept_request()
        await trio.sleep(6)
        late, backend = await client.ask(), await rig.accept_request()
        assert (await client.answer(early)).status == 504
        await backend.say(ok(b"news"))
        assert (await client.answer(late)).body == b"news"
        assert by_python(rig) == 1


@pytest.mark.parametrize(
    ("begun", "accepted", "stalls"),
    [
        (EVENT_STREAM, b"*/*", 0),
        (ok_chunked()[:-5], b"*/*", 1),
        (ok_chunked()[:-5], b"text/event-stream", 0),
    ],
    ids=["events", "page", "expected stream"],
)
async def test_a_stream_outlasts_its_idle_timeout(unhurried, tmp_path, begun, accepted, stalls):
    async with scripted(tmp_path, listener='timeouts.idle = "12s"') as rig:
        client, backend = await rig.asked(get(b"/", b"Accept: " + accepted))
        for piece in (begun, chunked(b"data: 1\n\n")[:-5]):
            await backend.pass_to(client, piece)
            await trio.sleep(10)
        assert (by_python(rig), outcomes(rig, "body_stalled")) == (0, stalls)
        await client.broken()


async def test_a_long_poll_keeps_its_session(unhurried, tmp_path):
    sticky = '[[pool.app.sticky]]\nby = "source-ip"\nttl = "8s"'
    async with known(tmp_path, sticky=sticky) as session:
        rig, before = session.rig, by_python(session.rig)
        await session.ask()
        await trio.sleep(30)
        (pin,) = rig.table.pins.values()
        assert pin.expires_at > rig.table.now() + 4
        await session.answered()
        assert by_python(rig) == before


@pytest.mark.parametrize("is_http2", [False, True])
async def test_a_stalled_download_keeps_the_session_that_it_began(unhurried, tmp_path, is_http2):
    sticky = '[[pool.app.sticky]]\nby = "source-ip"\nttl = "4s"'
    async with scripted(tmp_path, listener="http2 = true", sticky=sticky) as rig:
        if is_http2:
            await (await http2_client(rig)).ask()
        else:
            await rig.exchange(get())
        await say_until_blocked(rig, await rig.accept_request(), ok(HUGE))
        for _ in range(12):
            await trio.sleep(1)
            (pin,) = rig.table.pins.values()
            assert pin.expires_at > rig.table.now() + 2
        assert not by_python(rig)


# Slow clients and backends


@either_way
async def test_a_slow_client_holds_its_backend_up(rig, is_taken_over):
    client, backend = await rig.asked()
    await say_until_blocked(rig, backend, ok(HUGE))
    assert rig.downstreams  # Making the object of the connection does not disturb its exchange.
    if is_taken_over:
        take_over(rig)
    assert (await client.message()).body == HUGE
    await client.ask(backend, get())
    await backend.answer(client)
    assert by_python(rig) == is_taken_over


@either_way
async def test_a_slow_backend_holds_its_client_up(rig, is_taken_over):
    client, request = await rig.client(), post(HUGE)
    await client.say(request[: -len(HUGE)])
    backend = await rig.accept()
    await say_until_blocked(rig, client, HUGE)
    if is_taken_over:
        take_over(rig)
    assert (await backend.message()).body == HUGE
    await backend.answer(client)
    assert by_python(rig) == is_taken_over


async def test_a_slow_client_that_leaves_frees_its_backend(rig):
    client, backend = await rig.asked()
    await say_until_blocked(rig, backend, ok(HUGE))
    client.reset()
    await rig.settled()


async def test_a_slow_client_learns_that_its_backend_broke_off(rig):
    client, backend = await rig.asked()
    await say_until_blocked(rig, backend, ok(HUGE))
    backend.reset()
    assert ok(HUGE)[:-1].startswith(await client.remains())


@either_way
@pytest.mark.parametrize("window_bytes", [30_000, len(BODY) - 1])
async def test_a_response_waits_for_its_window(rig, window_bytes, is_taken_over):
    client = await http2_client(rig, window_bytes=window_bytes)
    client.h2.increment_flow_control_window(1 << 20)
    client.takes = False
    stream, backend = await client.ask(), await rig.accept_request()
    await backend.say(ok(BODY))
    await client.until(lambda: len(client.answers[stream].body) == window_bytes)
    if is_taken_over:
        take_over(rig)
    client.h2.increment_flow_control_window(len(BODY), stream)
    await client.flush()
    assert (await client.answer(stream)).body == BODY
    stream = await client.ask()
    await backend.message()
    await backend.say(ok(b"next"))
    assert (await client.answer(stream)).body == b"next"
    assert by_python(rig) == is_taken_over


async def test_downloads_share_the_window_of_their_connection(rig):
    client, body = await http2_client(rig, window_bytes=1 << 24), BODY * 10
    backends = [await client.ask() and await rig.accept_request() for _ in range(3)]
    for backend in backends:
        rig.nursery.start_soon(backend.say, ok(body))
    answers = client.answers.values()
    await client.until(lambda: any(each.ended for each in answers))
    assert min(len(each.body) for each in answers) > len(BODY)
    await client.until(lambda: all(each.ended for each in answers))
    assert {each.body for each in answers} == {body}
    assert not by_python(rig)


async def test_a_client_with_a_full_socket_still_sends_requests(rig):
    client = await http2_client(rig, window_bytes=1 << 30)
    client.h2.increment_flow_control_window(1 << 30)
    download = await client.ask()
    client.answers[download].body = bytearray()
    await say_until_blocked(rig, await rig.accept_request(), ok(HUGE))
    page, backend = await client.ask(), await rig.accept_request()
    await backend.say(ok(b"page"))
    assert (await client.answer(page)).body == b"page"
    assert (await client.answer(download)).body == HUGE
    assert not by_python(rig)


async def test_a_closed_window_keeps_no_backend_busy_with_a_small_response(rig):
    client = await http2_client(rig, window_bytes=0)
    stream, backend = await client.ask(), await rig.accept_request()
    await backend.say(ok(b"page")[:-4])
    await client.until(lambda: client.answers[stream].fields)
    await backend.say(b"page")
    await eventually(lambda: not rig.backend().connections)


async def test_a_window_that_stays_closed_ends_its_stream(unhurried, tmp_path):
    async with scripted(tmp_path, listener='http2 = true\ntimeouts.idle = "7s"') as rig:
        client = await http2_client(rig, window_bytes=0)
        stream, backend = await client.ask(), await rig.accept_request()
        await backend.say(ok(BODY)[:10_000])
        assert (await client.answer(stream)).reset is not None
        assert outcomes(rig, "client_slow") == 1


# Responses that get another framing


@either_way
async def test_a_response_without_a_length_gets_chunks(rig, is_taken_over):
    client, backend = await rig.asked()
    await backend.say(head(b"HTTP/1.0 200 OK") + b"hel")
    assert (await client.head())["transfer-encoding"] == b"chunked"
    if is_taken_over:
        take_over(rig)
    await backend.say(b"lo")
    await backend.close()
    await client.hear(chunked(b"hel", b"lo"))
    assert by_python(rig) == is_taken_over


@either_way
@pytest.mark.parametrize("is_http2", [False, True])
@pytest.mark.parametrize(
    "response",
    [
        ok(BODY, TEXT),
        head(OK, TEXT) + BODY,
        head(OK, TEXT, b"Transfer-Encoding: chunked") + chunked(BODY),
    ],
    ids=["length", "close", "chunks"],
)
async def test_a_body_in_pieces_is_compressed(rig, response, is_http2, is_taken_over):
    if is_http2:
        client = await http2_client(rig)
        stream = await client.ask("GET", "/", ("accept-encoding", "gzip"))
        backend = await rig.accept_request()
        await backend.say(response[:2_000])
        await client.until(lambda: client.answers[stream].fields)
    else:
        wire, backend = await rig.asked(get(b"/", b"Accept-Encoding: gzip"))
        await backend.say(response[:2_000])
        await wire.goes_on()
    if is_taken_over:
        take_over(rig)
    await backend.say(response[2_000:])
    await backend.close()
    answer = await (client.answer(stream) if is_http2 else wire.message())
    assert gzip.decompress(answer.body) == BODY
    assert by_python(rig) == is_taken_over


@either_way
@pytest.mark.parametrize("response", [ok(b"hello"), ok_chunked(b"hello"), head(OK) + b"hello"])
async def test_a_client_of_http10_gets_no_chunks(rig, response, is_taken_over):
    client = await rig.exchange(head(b"PROPFIND / HTTP/1.0", b"Host: shop"))
    backend, cut = await rig.accept(), response.index(b"llo")
    assert (await backend.message()).line == b"PROPFIND / HTTP/1.1"
    await backend.say(response[:cut])
    answer = await client.head()
    assert (answer["connection"], answer.all("transfer-encoding")) == (b"close", [])
    if is_taken_over:
        take_over(rig)
    await backend.say(response[cut:])
    await backend.close()
    assert await client.rest() == b"hello"
    assert by_python(rig) == is_taken_over
