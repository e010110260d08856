"""Backends that speak HTTP/2, before clients of HTTP/1.1 and of HTTP/2."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from h2 import events
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from hyperframe.frame import DataFrame

from meshlb.core.protocols.http.fields import RESPONSE_HEAD_BYTES_MAX
from meshlb.proxy.exchange.backends.retries import REFUSALS_MAX, RETRY_BODY_BYTES_MAX, Retries
from meshlb.upstream.connections.http2 import (
    SEND_WINDOW_BYTES_MIN,
    STREAMS_MAX,
    UNACKED_MID_RESPONSE_MS_MAX,
    UNACKED_MS_MAX,
    SharedConnection,
)
from tests.runtime.proxy.http2_end import (
    Http2End,
    accepted,
    before_http2,
    client_of,
    status_of,
    unacked_limit_ms,
)
from tests.runtime.proxy.messages import get, post, post_chunked
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.tunnels.opening import ACCEPTING, RFC_WEBSOCKET
from tests.runtime.proxy.wire import SILENCE_S, losing_packets

LARGE = bytes(range(256)) * 80_000
WHOLE_BYTES = 200_000


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with before_http2(tmp_path) as running:
        yield running


async def in_a_long_call(rig: Rig) -> tuple[Http2End, Http2End]:
    """Return a client, and the backend of a connection that an unanswered request reserves."""
    client = await client_of(rig)
    await client.ask()
    backend = await accepted(rig)
    await backend.request()
    return client, backend


async def test_a_request_and_its_response_go_through_as_they_are(rig: Rig):
    client = await rig.exchange(post(b"hello", b"X-Odd: a", b"X-Odd: b", path=b"/x?y=1"))
    backend = await accepted(rig)
    event = await backend.next(events.RequestReceived)
    fields = dict(event.headers)
    assert [fields[name] for name in (b":method", b":scheme", b":path", b":authority")] == [
        b"POST",
        b"http",
        b"/x?y=1",
        b"shop",
    ]
    assert fields[b"te"] == b"trailers"
    assert fields[b"content-length"] == b"5"
    assert [value for name, value in event.headers if name == b"x-odd"] == [b"a", b"b"]
    assert not {b"host", b"connection", b"transfer-encoding"} & fields.keys()
    assert await backend.body(event.stream_id) == b"hello"
    await backend.say(event.stream_id, b"hi", fields={b"content-length": b"2", b"x-a": b"b"})
    response = await client.message()
    assert response.line == b"HTTP/1.1 200 OK"
    assert (response["x-a"], response["content-length"], response.body) == (b"b", b"2", b"hi")


async def test_a_connection_serves_one_client_at_a_time_and_then_any_other(rig: Rig):
    first, second = await client_of(rig), await client_of(rig)
    await first.ask()
    backend = await accepted(rig)
    one, _ = await backend.request()
    asked = await first.ask()
    await backend.say((await backend.request())[0], b"joined")
    assert await first.body(asked) == b"joined"

    await second.ask()
    other = await accepted(rig)
    await other.request()
    await backend.say(one)
    await rig.settled(clients=2, exchanges=1, idle_upstreams=1, descriptors=4)

    third = await rig.exchange(get())
    three, _ = await backend.request()
    await first.ask()
    await (await accepted(rig)).request()
    await backend.say(three)
    assert (await third.message()).status == 200


async def test_clients_that_come_one_after_the_other_use_one_connection(rig: Rig):
    backend = None
    for _ in range(5):
        client = await client_of(rig)
        asked = await client.ask()
        backend = backend or await accepted(rig)
        await backend.say((await backend.request())[0], b"done")
        assert await client.body(asked) == b"done"
    assert rig.plane.stats.counters.connects == 1
    assert not rig.backend().reserved


@pytest.mark.parametrize(("trusted", "connects"), [("127.0.0.1", 2), ("192.0.2.1", 1)])
async def test_clients_behind_a_trusted_proxy_share_no_connection(tmp_path, trusted, connects):
    async with before_http2(tmp_path, listener=f'trusted_proxies = ["{trusted}"]') as rig:
        proxy = await client_of(rig)
        for address in ("198.51.100.1", "198.51.100.2") * 2:
            await proxy.ask(**{"x-forwarded-for": address})
        for backend in [await accepted(rig) for _ in range(connects)]:
            requests = [(await backend.request())[1] for _ in range(4 // connects)]
            assert len({each[b"x-forwarded-for"] for each in requests}) == 1


async def test_another_connection_is_opened_where_the_backend_allows_no_more_streams(rig: Rig):
    client = await client_of(rig)
    asked = [await client.ask(), await client.ask()]
    for backend in [await accepted(rig, max_concurrent_streams=1) for _ in asked]:
        await backend.say((await backend.request())[0], b"done")
    assert [await client.body(each) for each in asked] == [b"done"] * 2


async def test_one_connection_carries_no_more_than_its_limit(rig: Rig):
    client = await client_of(rig)
    asked = [await client.ask() for _ in range(STREAMS_MAX)]
    full = await accepted(rig, max_concurrent_streams=10_000)
    streams = [(await full.request())[0] for _ in asked]
    assert rig.plane.stats.counters.connects == 1, "they have waited for one connection"
    asked.append(await client.ask())
    other = await accepted(rig)
    await other.say((await other.request())[0], b"other")
    for stream_id in streams:
        await full.say(stream_id, b"full")
    assert [await client.body(each) for each in asked] == [b"full"] * STREAMS_MAX + [b"other"]
    await rig.settled(clients=1, idle_upstreams=2, descriptors=3)


async def test_trailers_follow_a_response_with_a_length(rig: Rig):
    client = await client_of(rig)
    asked = await client.ask()
    backend = await accepted(rig)

    async def answer(fields: dict[bytes, bytes]) -> None:
        stream_id, _ = await backend.request()
        await backend.say(stream_id, b"hi", fields={b"content-length": b"2", **fields}, ended=False)
        trailers = [(b"x-sum", b"2"), (b"set-cookie", b"a=b")]
        backend.frames.send_headers(stream_id, trailers, end_stream=True)
        await backend.flush()

    await answer({})
    head = await client.next(events.ResponseReceived, asked)
    assert dict(head.headers)[b"content-length"] == b"2"
    assert (await client.next(events.TrailersReceived, asked)).headers == [(b"x-sum", b"2")]
    for request, fields, trailers in (
        (get(b"/", b"TE: trailers"), {}, [b"x-sum: 2"]),
        (get(), {b"trailer": b"x-sum"}, [b"x-sum: 2"]),
        (get(), {}, []),
    ):
        by_http1 = await rig.exchange(request)
        await answer(fields)
        response = await by_http1.message()
        assert (response.body, list(response.trailers)) == (b"hi", trailers)


@pytest.mark.parametrize("body", [b"", b"hello"])
async def test_trailers_follow_a_request_with_a_length(rig: Rig, body: bytes):
    """They come after the backend has the whole body; it refuses the first attempt."""
    client, backend = await in_a_long_call(rig)
    asked = await client.ask(body, **{"content-length": str(len(body))})
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id, size=len(body)) == body
    trailers = [(b"x-sum", b"5"), (b"x-forwarded-for", b"192.0.2.1")]
    client.frames.send_headers(asked, trailers, end_stream=True)
    await client.flush()
    for _ in range(2):
        assert (await backend.next(events.TrailersReceived, stream_id)).headers == trailers[:1]
        backend.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
        await backend.flush()
        stream_id, _ = await backend.request()


@pytest.mark.parametrize("fields", [{}, {"content-length": "3"}])
async def test_the_last_piece_of_a_body_ends_its_stream(rig: Rig, fields: dict[str, str]):
    """Tomcat closes a connection after a few small frames that do not."""
    client = await client_of(rig)
    asked = await client.ask(b"", **fields)
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    client.frames.send_data(asked, b"all", end_stream=True)
    await client.flush()
    assert (await backend.next(events.DataReceived, stream_id)).stream_ended


async def test_chunks_and_trailers_go_both_ways(rig: Rig):
    client = await rig.exchange(post_chunked(b"ab", b"cde", trailers=(b"X-Sum: 5",)))
    backend = await accepted(rig)
    stream_id, fields = await backend.request()
    assert b"content-length" not in fields
    trailers = await backend.next(events.TrailersReceived, stream_id)
    assert dict(trailers.headers) == {b"x-sum": b"5"}
    assert await backend.body(stream_id) == b"abcde"
    await backend.say(stream_id, b"fghi", ended=False)
    backend.frames.send_headers(stream_id, [(b"grpc-status", b"0")], end_stream=True)
    await backend.flush()
    response = await client.message()
    assert (response.body, response.trailers) == (b"fghi", [b"grpc-status: 0"])


async def test_a_large_body_waits_for_the_windows_of_the_backend(rig: Rig):
    client = await rig.client()
    is_sent = trio.Event()

    async def send(request: bytes) -> None:
        await client.say(request)
        is_sent.set()

    rig.nursery.start_soon(send, post(LARGE))
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    with trio.move_on_after(SILENCE_S):
        await is_sent.wait()
    assert not is_sent.is_set()
    assert await backend.body(stream_id) == LARGE
    await backend.say(stream_id)
    await client.message()
    rig.nursery.start_soon(send, post_chunked(LARGE[:1], LARGE[1:]))
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id) == LARGE
    await backend.say(stream_id)
    await client.message()


async def test_a_response_that_is_not_read_holds_up_no_other(rig: Rig):
    client = await client_of(rig)
    await client.ask()
    backend = await accepted(rig)
    one, _ = await backend.request()
    await backend.say(one, ended=False)
    sent = 0
    with trio.move_on_after(0.5):
        while sent < 20 << 20:
            size = min(16_384, backend.frames.local_flow_control_window(one))
            if not size:
                await backend.next(events.WindowUpdated, one)
                continue
            backend.frames.send_data(one, b"x" * size)
            sent += size
            await backend.flush()
    assert sent < 20 << 20
    quick = await client.ask()
    await backend.say((await backend.request())[0])
    await client.next(events.StreamEnded, quick)
    backend.frames.reset_stream(one)
    await backend.flush()


async def test_bodiless_responses_end_with_their_head(rig: Rig):
    client = await rig.exchange(get().replace(b"GET", b"HEAD"))
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    await backend.say(stream_id, fields={b"content-length": b"70"})
    assert (await client.message(bodiless=True))["content-length"] == b"70"
    for status in (b"204", b"304"):
        await client.say(get())
        stream_id, _ = await backend.request()
        await backend.say(stream_id, fields={b":status": status})
        assert (await client.message()).status == int(status)
    await client.say(get())
    stream_id, _ = await backend.request()
    await backend.say(stream_id, fields={b":status": b"103", b"link": b"</a>"}, ended=False)
    assert (await client.message())["link"] == b"</a>"
    await backend.say(stream_id, fields={b":status": b"404"})
    assert (await client.message())["content-length"] == b"0"


async def test_a_response_without_its_last_byte_breaks_off(rig: Rig):
    client = await rig.exchange(get())
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    await backend.say(stream_id, b"ab", fields={b"content-length": b"5"}, ended=False)
    assert (await client.head())["content-length"] == b"5"
    await client.hear(b"ab")
    backend.frames.reset_stream(stream_id, ErrorCodes.INTERNAL_ERROR)
    await backend.flush()
    await client.ended()


async def test_a_body_without_a_head_leaves_its_room_to_others(rig: Rig):
    client, backend = await in_a_long_call(rig)
    await backend.next(events.WindowUpdated)  # It comes with the greeting.
    for _ in range(10):
        asked = await client.ask(b"a")
        stream_id, _ = await backend.request()
        await backend.wire.say(DataFrame(stream_id, bytes(16_000)).serialize())
        assert await status_of(client, asked) == b"502"
    await backend.next(events.WindowUpdated)


async def test_a_request_that_the_backend_has_not_begun_with_is_sent_again_with_its_body(rig: Rig):
    client = await rig.client()
    for request in (post(b"a book"), post_chunked(b"a ", b"book")):
        await client.say(request)
        backend = await accepted(rig)
        stream_id, _ = await backend.request()
        backend.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
        await backend.flush()
        backend = await accepted(rig)
        stream_id, _ = await backend.request()
        assert await backend.body(stream_id) == b"a book"
        await backend.leave(last_stream_id=0)
        other = await accepted(rig)
        stream_id, _ = await other.request()
        assert await other.body(stream_id) == b"a book"
        await other.say(stream_id, b"sold", fields={b"content-length": b"4"})
        assert (await client.message()).body == b"sold"
        await other.leave(last_stream_id=stream_id)
    assert rig.plane.stats.counters.retries == 4


async def test_a_retry_sends_the_beginning_of_an_http2_body_before_the_rest(rig: Rig):
    client = await client_of(rig)
    asked = await client.ask(b"one, ")
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id, size=5) == b"one, "
    backend.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
    await backend.flush()
    client.frames.send_data(asked, b"two", end_stream=True)
    await client.flush()
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id) == b"one, two"
    await backend.say(stream_id, b"three")
    assert await client.body(asked) == b"three"


async def test_bytes_sent_after_an_early_response_do_not_join_the_next_request(rig: Rig):
    """Servers of gRPC begin to answer before they have heard everything."""
    client = await client_of(rig)
    asked = await client.ask(b"one, ")
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id, size=5) == b"one, "
    await backend.say(stream_id, b"I hear", ended=False)
    assert await client.body(asked, size=6) == b"I hear"
    client.frames.send_data(asked, b"two", end_stream=True)
    await client.flush()
    assert await backend.body(stream_id) == b"two"
    backend.frames.end_stream(stream_id)
    await backend.flush()
    await client.next(events.StreamEnded, asked)
    await client.ask(b"next")
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id, size=4) == b"next"


async def test_a_response_may_have_many_fields_and_long_trailers(rig: Rig):
    """Such as the details of an error of gRPC, which come behind the messages."""
    client = await client_of(rig)
    asked = await client.ask()
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    many = {b"x-%d" % number: b"1" for number in range(500)}
    await backend.say(stream_id, b"a row", fields=many, ended=False)
    details = [(b"grpc-status-details-bin", b"A" * 60_000)]
    backend.frames.send_headers(stream_id, details, end_stream=True)
    await backend.flush()
    head = await client.next(events.ResponseReceived, asked)
    assert many.items() <= dict(head.headers).items()
    trailers = await client.next(events.TrailersReceived, asked)
    assert trailers.headers == details


async def test_a_request_is_not_sent_again_and_again(rig: Rig):
    client = await rig.exchange(get())
    for _ in range(REFUSALS_MAX + 1):
        backend = await accepted(rig)
        stream_id, _ = await backend.request()
        backend.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
        await backend.flush()
    response = await client.message()
    assert (response.status, response["retry-after"]) == (503, b"1")


async def test_a_handler_that_fails_runs_once(rig: Rig):
    client = await rig.exchange(get())
    backend = await accepted(rig)
    await backend.say((await backend.request())[0])
    await client.message()
    await client.say(get(b"/failing"))
    stream_id, _ = await backend.request()
    backend.frames.reset_stream(stream_id, ErrorCodes.INTERNAL_ERROR)
    await backend.flush()
    assert (await client.message()).status == 502
    assert rig.plane.stats.counters.retries == 0


async def test_a_backend_may_allow_fewer_requests_than_before(rig: Rig):
    client, first = await in_a_long_call(rig)
    first.frames.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 1})
    await first.flush()
    await first.next(events.SettingsAcknowledged)
    asked = await client.ask()
    second = await accepted(rig)
    await second.say((await second.request())[0])
    assert await status_of(client, asked) == b"200"


async def test_a_backend_that_asks_whether_somebody_is_there_gets_an_answer(rig: Rig):
    client = await rig.exchange(get())
    backend = await accepted(rig)
    await backend.say((await backend.request())[0])
    await client.message()
    backend.frames.ping(b"anybody?")
    await backend.flush()
    assert (await backend.next(events.PingAckReceived)).ping_data == b"anybody?"


async def test_requests_wait_for_a_backend_that_allows_none_for_a_while(rig: Rig):
    client = await rig.exchange(get())
    backend = await accepted(rig, max_concurrent_streams=0)
    await backend.next(events.SettingsAcknowledged)
    backend.frames.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 10})
    await backend.flush()
    await backend.say((await backend.request())[0], b"open")
    assert (await client.message()).body == b"open"


async def test_a_head_that_the_backend_would_not_take_costs_its_client_alone(rig: Rig):
    client = await rig.exchange(get(b"/", b"X-Long: " + b"x" * 5_000))
    backend = await accepted(rig, max_header_list_size=4_096)
    assert (await client.message()).status == 431
    other = await rig.exchange(get())
    await backend.say((await backend.request())[0], b"fine")
    assert (await other.message()).body == b"fine"


async def test_uploads_that_a_backend_does_not_take_hold_up_no_others(rig: Rig):
    """Many servers have no more room by a connection than by one of its streams."""
    client = await client_of(rig)
    stalled = await client.ask(b"")
    full = await accepted(rig)
    stream_id, _ = await full.request()
    for _ in range(4):
        client.frames.send_data(stalled, bytes(16_000))
        await client.flush()
    while full.frames.remote_flow_control_window(stream_id) >= SEND_WINDOW_BYTES_MIN:
        await full.next(events.DataReceived, stream_id)
    await client.ask(b"small")
    backend = await accepted(rig)
    assert await backend.body((await backend.request())[0], size=5) == b"small"


async def test_a_backend_that_leaves_ends_what_it_has_begun_and_gets_nothing_new(rig: Rig):
    client, leaving = await in_a_long_call(rig)
    await leaving.leave(last_stream_id=1)
    asked = await client.ask()
    staying = await accepted(rig)
    await staying.say((await staying.request())[0], b"elsewhere")
    assert await client.body(asked) == b"elsewhere"
    await leaving.say(1, b"begun")
    assert await client.body(1) == b"begun"
    await leaving.wire.remains()


async def test_a_client_that_speaks_http2_is_told_that_its_request_was_refused(rig: Rig):
    """It may repeat it, as nobody has begun with it; the proxy has the whole body no more."""
    client, backend = await in_a_long_call(rig)
    asked = await client.ask(b"body")
    for code in (ErrorCodes.ENHANCE_YOUR_CALM, ErrorCodes.CANCEL, ErrorCodes.REFUSED_STREAM):
        stream_id, _ = await backend.request()
        if code is ErrorCodes.REFUSED_STREAM:
            for _ in range(0, RETRY_BODY_BYTES_MAX, 16_000):
                while client.frames.local_flow_control_window(asked) < 16_000:
                    await client.next(events.WindowUpdated)
                client.frames.send_data(asked, bytes(16_000))
                await client.flush()
                await backend.body(stream_id, size=16_000)
        backend.frames.reset_stream(stream_id, code)
        await backend.flush()
        assert (await client.next(events.StreamReset, asked)).error_code == code
        asked = await client.ask(b"body")


async def test_a_connection_with_a_cancelled_request_serves_its_client_and_no_other(rig: Rig):
    client, backend = await in_a_long_call(rig)
    asked = await client.ask(b"body")
    stream_id, _ = await backend.request()
    client.frames.reset_stream(asked, ErrorCodes.CANCEL)
    await client.flush()
    reset = await backend.next(events.StreamReset, stream_id)
    assert reset.error_code == ErrorCodes.CANCEL
    asked = await client.ask()
    await backend.say((await backend.request())[0], b"next")
    assert await client.body(asked) == b"next"
    await backend.say(1)
    await client.next(events.StreamEnded, 1)
    assert not rig.backend().idle
    await backend.next(events.ConnectionTerminated)


async def test_an_answer_may_come_before_the_request_has_ended(rig: Rig):
    client = await client_of(rig)
    asked = await client.ask(b"one")
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id, size=3) == b"one"
    await backend.say(stream_id, b"1", ended=False)
    assert await client.body(asked, size=1) == b"1"
    client.frames.send_data(asked, b"two")
    await client.flush()
    assert await backend.body(stream_id, size=3) == b"two"
    backend.frames.send_headers(stream_id, [(b"grpc-status", b"5")], end_stream=True)
    await backend.flush()
    trailers = await client.next(events.TrailersReceived, asked)
    assert dict(trailers.headers) == {b"grpc-status": b"5"}
    reset = await backend.next(events.StreamReset, stream_id)
    assert reset.error_code == ErrorCodes.NO_ERROR


async def test_a_backend_that_dies_is_a_bad_gateway_or_a_broken_response(rig: Rig):
    client = await client_of(rig)
    silent = await client.ask(b"a")
    backend = await accepted(rig)
    await backend.request()
    begun = await client.ask(b"b")
    stream_id, _ = await backend.request()
    await backend.say(stream_id, b"x", ended=False)
    assert await client.body(begun, size=1) == b"x"
    backend.wire.reset()
    answer = await client.next(events.ResponseReceived, silent)
    assert dict(answer.headers)[b":status"] == b"502"
    reset = await client.next(events.StreamReset, begun)
    assert reset.error_code == ErrorCodes.INTERNAL_ERROR


async def test_a_call_in_which_nobody_speaks_ends_as_the_backend_falls_silent(tmp_path, unhurried):
    """The client may be waiting for the next message, so it is not at fault."""
    timeouts = 'timeouts = { idle = "20s", head = "20s" }'
    async with before_http2(tmp_path, listener=timeouts) as rig:
        client = await client_of(rig)
        silent = await client.ask(b"one")
        backend = await accepted(rig)
        await backend.request()
        assert await status_of(client, silent) == b"504"
        begun = await client.ask(b"one")
        backend = await accepted(rig)
        stream_id, _ = await backend.request()
        await backend.say(stream_id, ended=False)
        await client.next(events.ResponseReceived, begun)
        reset = await client.next(events.StreamReset, begun)
        assert reset.error_code == ErrorCodes.INTERNAL_ERROR


async def test_a_websocket_has_a_connection_of_its_own_by_http1(rig: Rig):
    """Most servers take both on one port, and few take WebSockets by HTTP/2."""
    client = await rig.exchange(get(b"/1"))
    shared = await accepted(rig)
    await shared.say((await shared.request())[0])
    await client.message()

    await client.say(get(b"/chat", *RFC_WEBSOCKET))
    backend = await rig.accept()
    request = await backend.message()
    assert (request.line, request["upgrade"]) == (b"GET /chat HTTP/1.1", b"websocket")
    await backend.say(ACCEPTING)
    assert (await client.message()).status == 101
    await client.say(b"ping")
    assert await backend.some(4) == b"ping"
    await backend.say(b"pong")
    assert await client.some(4) == b"pong"

    other = await rig.exchange(get(b"/2"))
    await shared.say((await shared.request())[0])
    await other.message()


async def test_a_refused_upgrade_leaves_no_connection_by_http1_behind(rig: Rig):
    _, backend = await rig.answered(get(b"/chat", *RFC_WEBSOCKET), b"no")
    await backend.ended()
    other = await rig.exchange(get(b"/2"))
    shared = await accepted(rig)
    await shared.say((await shared.request())[0])
    assert (await other.message()).status == 200


async def whole_answer_before_the_end(rig: Rig, client: Http2End, backend: Http2End) -> int:
    """Have the backend answer and close while the node looks elsewhere; return the stream."""
    size = WHOLE_BYTES
    handlers = rig.plane._reactor._handlers.values()
    owners = {getattr(handler, "__self__", handler) for handler in handlers}
    (shared,) = {owner for owner in owners if isinstance(owner, SharedConnection)}
    # A low-water mark makes the kernel enlarge the buffer, also beyond the limit of SO_RCVBUF.
    for mark in (4 * size, 1):
        shared.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, mark)
    asked = await client.ask()
    stream_id, _ = await backend.request()
    backend.frames.send_headers(stream_id, [(b":status", b"200")])
    for start in range(0, size, 10_000):
        ends = start + 10_000 == size
        backend.frames.send_data(stream_id, bytes(10_000), end_stream=ends)
        backend.frames.ping(bytes(8))  # The node writes after each read, and the second one fails.
    backend.frames.close_connection()
    backend.wire.deliver_now(backend.frames.data_to_send())
    backend.wire.close_now()
    return asked


async def test_an_answer_that_came_before_a_failed_write_reaches_the_client(rig: Rig):
    client, backend = await in_a_long_call(rig)
    asked = await whole_answer_before_the_end(rig, client, backend)
    assert len(await client.body(asked)) == WHOLE_BYTES


async def test_a_failed_upload_leaves_the_responses_of_other_streams_complete(rig: Rig):
    client = await client_of(rig)
    upload = await client.ask(b"")
    backend = await accepted(rig)
    await backend.request()
    asked = await whole_answer_before_the_end(rig, client, backend)
    client.frames.send_data(upload, bytes(16_000))
    await client.flush()
    assert len(await client.body(asked)) == WHOLE_BYTES
    assert await status_of(client, upload) == b"502"


async def test_the_received_part_of_a_response_is_sent_before_its_reset(rig: Rig):
    client = await client_of(rig)
    asked = await client.ask()
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    backend.frames.send_headers(stream_id, [(b":status", b"200")])
    backend.frames.send_data(stream_id, b"first message")
    backend.frames.reset_stream(stream_id, ErrorCodes.CANCEL)
    await backend.flush()
    assert (await client.next(events.DataReceived, asked)).data == b"first message"
    assert (await client.next(events.StreamReset, asked)).error_code == ErrorCodes.CANCEL


async def test_a_backend_is_told_the_limit_of_a_response_head(rig: Rig):
    _, backend = await in_a_long_call(rig)
    assert backend.frames.remote_settings.max_header_list_size == RESPONSE_HEAD_BYTES_MAX


def test_a_body_that_outgrows_a_second_attempt_is_not_held_in_memory():
    retries = Retries()
    retries.save_chunk(bytes(RETRY_BODY_BYTES_MAX), RETRY_BODY_BYTES_MAX)
    assert retries.body
    retries.save_chunk(b"!", RETRY_BODY_BYTES_MAX + 1)
    assert not retries.body


async def test_only_unacknowledged_bytes_limit_the_outage_that_a_connection_survives(rig: Rig):
    client, backend = await in_a_long_call(rig)
    ((shared,),) = rig.backend().reserved.values()
    assert shared.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    await eventually(lambda: unacked_limit_ms(shared) == 0)
    with losing_packets(backend.wire.stream.socket):
        await client.ask()
        await eventually(lambda: unacked_limit_ms(shared) == UNACKED_MS_MAX)
    await backend.request()
    await eventually(lambda: unacked_limit_ms(shared) == 0)


@asynccontextmanager
async def in_an_outage(rig: Rig) -> AsyncIterator[tuple[Http2End, SharedConnection]]:
    """Yield the client of a running response, and its connection, which has the longer limit."""
    client = await client_of(rig)
    asked = await client.ask(b"first")
    backend = await accepted(rig)
    await backend.body(asked, size=5)
    await backend.say(asked, b"first", ended=False)
    assert await status_of(client, asked) == b"200"
    ((shared,),) = rig.backend().reserved.values()
    await eventually(lambda: unacked_limit_ms(shared) == 0)
    with losing_packets(backend.wire.stream.socket):
        client.frames.send_data(asked, b"late")
        await client.flush()
        await eventually(lambda: unacked_limit_ms(shared) == UNACKED_MID_RESPONSE_MS_MAX)
        yield client, shared
    assert await backend.body(asked, size=4) == b"late"


async def test_a_backend_that_goes_down_in_an_outage_gets_the_shorter_limit(rig: Rig):
    async with in_an_outage(rig) as (_, shared):
        rig.backend().set_healthy(False)
        assert unacked_limit_ms(shared) == UNACKED_MS_MAX


async def test_a_request_that_joins_early_in_an_outage_brings_back_the_shorter_limit(rig: Rig):
    async with in_an_outage(rig) as (client, shared):
        await client.ask()
        await eventually(lambda: len(shared.occupancy.stream_slots) == 2)
        assert unacked_limit_ms(shared) == UNACKED_MS_MAX
        assert not rig.backend().reserved


async def test_a_connection_that_closes_in_an_outage_gets_the_shorter_limit(rig: Rig):
    async with in_an_outage(rig) as (client, shared):
        with socket.fromfd(shared.fd, socket.AF_INET, socket.SOCK_STREAM) as sock:
            await client.wire.stream.aclose()
            await eventually(lambda: shared.closed)
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == UNACKED_MS_MAX


async def test_a_request_late_in_an_outage_uses_another_connection(rig: Rig):
    async with in_an_outage(rig) as (client, shared):
        assert unacked_limit_ms(shared) == UNACKED_MID_RESPONSE_MS_MAX
        asked = await client.ask()
        other = await accepted(rig)
        await other.say((await other.request())[0])
        assert await status_of(client, asked) == b"200"
        assert unacked_limit_ms(shared) == UNACKED_MID_RESPONSE_MS_MAX


async def test_a_time_out_that_a_write_meets_is_not_blamed_on_a_closing_backend(rig: Rig):
    client, backend = await in_a_long_call(rig)
    ((shared,),) = rig.backend().reserved.values()
    shared.cancel_check()
    shared.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1)
    with losing_packets(backend.wire.stream.socket):
        shared.send(LARGE)  # The backlog makes a write the first to see the kernel's error.
        await client.next(events.ResponseReceived)
    assert shared.has_write_failed
    assert shared.fault == "connection timed out"


async def test_a_crowd_opens_a_second_connection_before_the_first_is_ready(rig: Rig):
    client = await client_of(rig)
    for _ in range(STREAMS_MAX + 1):
        await client.ask()
    first = await rig.accept()
    await (await accepted(rig)).request()
    await (await Http2End(first).greet()).request()


@pytest.mark.parametrize("tail", [b"0\r\n\r\n", b"\r\n0\r\n\r\n"])
@pytest.mark.parametrize("is_chunked", [False, True])
async def test_content_that_looks_like_a_terminator_waits_for_the_window(
    rig: Rig, tail, is_chunked
):
    body = bytes(65_535) + tail
    request = post_chunked(body) if is_chunked else post(body)
    end = request.index(bytes(8) + tail) + 8
    client = await rig.exchange(request[:end])
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    received_bytes = 0
    while received_bytes < 65_535:
        received_bytes += len((await backend.next(events.DataReceived)).data)
    await client.say(tail)
    with trio.move_on_after(SILENCE_S):
        await backend.next(events.DataReceived)  # It raises if the window is overrun.
    await client.say(request[end + len(tail) :])
    backend.frames.acknowledge_received_data(received_bytes, stream_id)
    await backend.flush()
    assert await backend.body(stream_id) == tail
