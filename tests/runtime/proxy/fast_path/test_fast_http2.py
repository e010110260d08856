"""Requests of HTTP/2 on the fast path, and those that stop being ordinary on the way.

The library `h2` plays the client, and so judges frames, windows and HPACK.
"""

import json
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
import trio.testing
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from meshlb.native import is_compiled
from meshlb.proxy.http2.connection import STREAMS_MAX
from tests.runtime.proxy.fast_path.browser import UNUSUAL, Browser, browser_of
from tests.runtime.proxy.http2_client import asks, opened_websocket
from tests.runtime.proxy.messages import head, ok, ok_chunked
from tests.runtime.proxy.rig import eventually
from tests.runtime.proxy.wire import Wire
from tests.tasks import running_tasks

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")


@pytest.fixture
async def browser(tmp_path: Path) -> AsyncIterator[Browser]:
    async with browser_of(tmp_path) as found:
        yield found


EDITS = 'headers = { set_request = { a = "{client}" }, set_response = { HSTS = "a" } }'

RESPONSES = [
    ok(b"hello", b"ETag:  x ", b"X-Long: " + b"y" * 300, b"Vary:"),
    ok_chunked(b"hel", b"lo"),
    ok(b"x" * 40_000),
    head(b"HTTP/1.1 204 No Content", b"Date: x"),
    head(b"HTTP/1.1 404 Not Found", b"Date: x", b"Content-Length: 0", b"Keep-Alive: timeout=9"),
]


@pytest.mark.parametrize("listener", ["", EDITS])
@pytest.mark.parametrize("response", RESPONSES, ids=range(len(RESPONSES)))
async def test_both_ways_forward_the_same(tmp_path, listener, response):
    async with browser_of(tmp_path, listener) as browser:
        seen, before = [], browser.known.followed
        for more in ([], [UNUSUAL], []):
            fields = [("cookie", "a=b"), browser.cookie, ("te", "trailers"), ("accept", "*"), *more]
            stream = await browser.client.ask("GET", "/a?b", *fields)
            request = await browser.backend.message()
            await browser.backend.say(response)
            answer = await browser.client.answer(stream)
            fields = [field for field in answer.fields if field[0] != "date"]
            seen.append((request.raw, fields, answer.body, answer.ended, len(answer.all("date"))))
        assert seen[0] == seen[1] == seen[2]
        assert browser.known.followed == before + 2


PIECES = [
    [ok(b"hello")[:-5], b"hel", b"lo"],
    [ok_chunked(b"hel", b"lo")[:-16], b"el\r\n2\r\nlo\r\n", b"0\r\n\r\n"],
    [ok_chunked(b"hel", b"lo")[:-12], b"2\r\nlo\r\n", b"0\r\nX: y\r\n\r\n"],
]


@pytest.mark.parametrize("pieces", PIECES, ids=range(len(PIECES)))
@pytest.mark.parametrize("taken_over_at", [0, 1, 2, None])
async def test_python_goes_on_with_a_response_at_any_point(browser: Browser, pieces, taken_over_at):
    stream = await browser.ask()
    (connection,) = [each for each in browser.rig.downstreams if hasattr(each, "session")]
    for number, piece in enumerate(pieces):
        if number == taken_over_at:
            assert len(connection.streams) == 1
        await browser.backend.say(piece)
        await trio.testing.wait_all_tasks_blocked(0.01)
    answer = await browser.client.answer(stream)
    assert (answer.status, answer.body, answer.ended) == (200, b"hello", True)
    assert answer.trailers == ([("x", "y")] if b"X: y" in pieces[-1] else [])
    await browser.goes_on()


@pytest.mark.parametrize("window_bytes", [1, 20_000, 65_535, 1 << 24])
async def test_a_response_respects_the_windows_of_the_client(tmp_path, window_bytes):
    body = random.Random(1).randbytes(50 if window_bytes == 1 else 2_000_000)
    async with browser_of(tmp_path, window_bytes=window_bytes) as browser:
        if window_bytes > len(body):
            browser.client.h2.increment_flow_control_window(window_bytes)
        stream = await browser.ask()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(browser.backend.say, ok(body))
            assert (await browser.client.answer(stream)).body == body


async def test_a_smaller_window_applies_to_a_request_that_is_under_way(browser: Browser):
    stream = await browser.ask()
    browser.client.takes = False
    browser.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2})
    await browser.client.flush()
    await browser.client.until(lambda: browser.client.h2.local_settings.initial_window_size == 2)
    await browser.backend.say(ok(b"hello"))
    await browser.client.until(lambda: browser.client.answers[stream].body)
    assert browser.client.answers[stream].body == b"he"


async def test_a_window_that_firefox_widens_at_once_leaves_the_request_where_it_is(tmp_path):
    async with browser_of(tmp_path, window_bytes=2) as browser:
        stream = await browser.ask()
        browser.client.h2.increment_flow_control_window(12 << 20, stream)
        browser.client.h2.ping(b"12345678")
        before = browser.session.useless_frames
        await browser.client.flush()
        await eventually(lambda: browser.session.useless_frames == before + 2)
        assert browser.session.lent_streams == 1
        await browser.backend.say(ok(b"hello"))
        assert (await browser.client.answer(stream)).body == b"hello"


@pytest.mark.parametrize("size", [1, 16_384, 100_000, 3_000_000])
async def test_an_upload_arrives_whole(browser: Browser, size):
    body = random.Random(size).randbytes(size)
    stream = await browser.begin_upload(size)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: browser.client.send(stream, body, ends=True))
        assert await browser.backend.exactly(size) == body
    await trio.testing.wait_all_tasks_blocked(0.01)
    await browser.backend.say(ok(b"thanks"))
    assert (await browser.client.answer(stream)).body == b"thanks"
    await browser.goes_on()


async def test_a_body_that_comes_with_its_head_goes_on_with_it(browser: Browser):
    fields = [*asks("POST"), browser.cookie, ("content-length", "5")]
    stream = browser.client.begin(fields, ends=False)
    browser.client.h2.send_data(stream, b"hel")
    browser.client.h2.send_data(stream, b"lo", end_stream=True)
    await browser.client.flush()
    assert (await browser.backend.message()).body == b"hello"
    assert browser.session.lent_streams == 1
    await browser.backend.say(ok())
    assert (await browser.client.answer(stream)).status == 200


@pytest.mark.parametrize("last", [b"", b"x" * 4_096])
async def test_a_body_without_a_length_is_forwarded_in_the_same_chunks(browser: Browser, last):
    seen = []
    for more in ([], [UNUSUAL]):
        stream = browser.client.begin([*asks("POST"), browser.cookie, *more], ends=False)
        await browser.client.send(stream, b"first")
        await browser.client.send(stream, b"0\r\n\r\n")
        browser.client.h2.send_data(stream, last, end_stream=True)
        await browser.client.flush()
        request = await browser.backend.message()
        assert browser.session.lent_streams == (not more)
        assert request.body == b"first0\r\n\r\n" + last
        seen.append(request.raw)
        await browser.backend.say(ok())
        await browser.client.answer(stream)
    assert seen[0] == seen[1]


async def test_python_continues_a_body_without_a_length_up_to_its_trailers(browser: Browser):
    stream = await browser.client.ask("POST", "/", browser.cookie, ends=False)
    await browser.client.send(stream, b"one")
    await browser.backend.head()
    await browser.backend.hear(b"3\r\none\r\n")
    assert browser.session.lent_streams == 1
    browser.client.h2.send_data(stream, b"two", pad_length=3)
    browser.client.h2.send_headers(stream, [("x-sum", "1")], end_stream=True)
    await browser.client.flush()
    await browser.backend.hear(b"3\r\ntwo\r\n0\r\nx-sum: 1\r\n\r\n")


@pytest.mark.parametrize("sent", [b"hel", b"hello, GET /smuggled HTTP/1.1"])
async def test_a_body_of_another_length_than_stated_never_ends_at_the_backend(browser, sent):
    stream = await browser.begin_upload(5)
    browser.client.h2.send_data(stream, sent, end_stream=True)
    await browser.client.flush()
    assert (await browser.client.answer(stream)).reset == ErrorCodes.PROTOCOL_ERROR
    assert len(await browser.backend.remains()) < 5
    await browser.goes_on(reconnects=True)


async def test_a_request_that_is_cancelled_loses_its_backend(browser: Browser):
    stream = await browser.ask()
    browser.client.h2.reset_stream(stream, ErrorCodes.CANCEL)
    await browser.client.flush()
    await browser.backend.gone()
    await browser.goes_on(reconnects=True)


async def test_a_request_that_is_cancelled_in_the_same_read_is_not_begun(browser: Browser):
    stream = browser.client.begin([*asks(path="/cancelled"), browser.cookie])
    browser.client.h2.reset_stream(stream, ErrorCodes.CANCEL)
    await browser.client.ask("GET", "/next", browser.cookie)
    assert (await browser.backend.message()).line == b"GET /next HTTP/1.1"


async def test_requests_on_the_fast_path_count_against_the_limit_of_streams(browser: Browser):
    browser.client.h2.remote_settings.max_concurrent_streams = 1_000
    browser.client.h2.remote_settings.acknowledge()
    streams = [browser.client.begin([*asks(), browser.cookie]) for _ in range(STREAMS_MAX + 1)]
    await browser.client.flush()
    assert (await browser.client.answer(streams[-1])).reset == ErrorCodes.REFUSED_STREAM
    assert browser.session.lent_streams + len(browser.session.streams) == STREAMS_MAX


async def test_a_client_that_leaves_ends_its_requests(browser: Browser):
    await browser.ask()
    await browser.client.stream.aclose()
    await browser.backend.gone()
    await eventually(lambda: browser.rig.backend().connections == 0)


async def test_a_node_that_leaves_finishes_the_response(browser: Browser):
    stream = await browser.ask()
    browser.rig.plane.stream_listeners[0].drain()
    await browser.backend.say(ok(b"last"))
    assert (await browser.client.answer(stream)).body == b"last"
    await browser.client.until(lambda: browser.client.goodbye == ErrorCodes.NO_ERROR)


async def test_a_backend_that_breaks_off_resets_the_stream(browser: Browser):
    stream = await browser.ask()
    await browser.backend.say(ok(b"hello")[:-2])
    await browser.client.until(lambda: browser.client.answers[stream].body == b"hel")
    await browser.backend.close()
    assert (await browser.client.answer(stream)).reset == ErrorCodes.INTERNAL_ERROR


async def test_the_access_log_has_the_same_line(tmp_path):
    log = tmp_path / "access.log"
    async with browser_of(tmp_path, f'access_log = "{log}"') as browser:
        for more in ([], [UNUSUAL]):
            stream = await browser.client.ask("GET", "/logged", browser.cookie, *more)
            await browser.backend.message()
            await browser.backend.say(ok_chunked(b"hel", b"lo"))
            await browser.client.answer(stream)
        await eventually(lambda: log.read_text().count("/logged") == 2)
    lines = [json.loads(line) for line in log.read_text().splitlines()[-2:]]
    fast, plain = ({k: v for k, v in line.items() if not differs(k)} for line in lines)
    assert fast == plain
    assert "HTTP/2" in fast["protocol"]


def differs(name: str) -> bool:
    return name in ("at", "time", "timestamp", "request_id") or name.endswith("ms")


async def echo(backend: Wire) -> None:
    """Answer each request with its target and its body, in the way that the target asks for."""
    while await backend.goes_on():  # On a slow machine an idle connection is closed.
        request = await backend.message()
        target = request.line.split()[1]
        body = target + request.body
        await backend.say(ok_chunked(body[:3], body[3:]) if b"chunks" in target else ok(body))


@pytest.mark.parametrize("seed", range(6))
async def test_a_mix_of_requests_cut_at_any_byte_gets_the_right_responses(browser: Browser, seed):
    """Both ways share one HPACK table and the windows; reads end in the middle of frames."""
    draw, client, expected = random.Random(seed), browser.client, {}

    async def serve(nursery: trio.Nursery) -> None:
        nursery.start_soon(echo, browser.backend)
        while True:
            nursery.start_soon(echo, await browser.rig.accept())

    async with running_tasks() as nursery:
        nursery.start_soon(serve, nursery)
        for _ in range(10):
            for _ in range(draw.randint(1, 8)):
                path = f"/{draw.choice(['whole', 'chunks'])}/{draw.random()}"
                body = draw.randbytes(draw.choice([0, 0, 10, 7_000]))
                fields = [*asks("POST" if body else "GET", path), browser.cookie]
                fields += [("x-grows", "x" * draw.randrange(1, 900))] + [UNUSUAL] * draw.randrange(
                    2
                )
                fields += [("content-length", str(len(body)))] * bool(body)
                stream = client.begin(fields, ends=not body)
                if body:
                    client.h2.send_data(stream, body, True, pad_length=draw.choice([None, None, 3]))
                if draw.random() < 0.2:
                    client.h2.ping(b"12345678")
                expected[stream] = path.encode() + body
            frames = client.h2.data_to_send()
            while frames:
                cut = draw.choice([5, 200, 5_000, len(frames)])
                await client.stream.send_all(frames[:cut])
                await trio.sleep(0.001)
                frames = frames[cut:]
            for stream, body in expected.items():
                assert (await client.answer(stream)).body == body
        assert browser.known.followed > 5
        await eventually(lambda: browser.session.is_idle)


@pytest.mark.parametrize("window_bytes", [1_000, 1 << 20])
async def test_a_websocket_carries_every_byte_both_ways(tmp_path, window_bytes):
    body = random.Random(3).randbytes(1_500_000 if window_bytes > 1_000 else 100_000)
    async with browser_of(tmp_path, window_bytes=window_bytes) as browser:
        client = browser.client
        stream, backend = await opened_websocket(browser.rig, client)

        async def send_back() -> None:
            while True:
                await backend.say(await backend.some(50_000))

        async with running_tasks(send_back):
            await client.send(stream, body)
            await client.until(lambda: len(client.answers[stream].body) >= len(b"hello" + body))
        assert client.answers[stream].body == b"hello" + body


async def test_a_stream_outlives_a_reload_with_a_smaller_max_head(tmp_path):
    async with browser_of(tmp_path, 'max_head = "32KiB"') as browser:
        stream = await browser.ask("/" + "a" * 9_000)
        await browser.rig.reload(("32KiB", "8KiB"))
        await browser.backend.say(ok(b"late", b"A:\tb"))
        assert (await browser.client.answer(stream)).body == b"late"
