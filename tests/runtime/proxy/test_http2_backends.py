"""Backends that speak HTTP/2, before clients of HTTP/1.1 and of HTTP/2."""

import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
from h2 import events
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from hyperframe.frame import DataFrame

from meshlb.proxy.retries import REFUSALS_MAX, REPEATED_BYTES_MAX
from meshlb.upstream.http2 import STREAMS_MAX, SharedConnection
from tests.runtime.proxy.http2_end import Http2End, accepted, before_http2, client_of
from tests.runtime.proxy.messages import get, head, post, post_chunked
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.wire import SILENCE_S, Wire

LARGE = bytes(range(256)) * 80_000
WEBSOCKET = (
    b"Connection: Upgrade",
    b"Upgrade: websocket",
    b"Sec-WebSocket-Version: 13",
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
)
SWITCHED = head(
    b"HTTP/1.1 101 Switching Protocols",
    b"Connection: Upgrade",
    b"Upgrade: websocket",
    b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
)


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with before_http2(tmp_path) as running:
        yield running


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


async def test_exchanges_share_a_connection_and_their_places_are_used_again(rig: Rig):
    first = await rig.exchange(get(b"/1"))
    backend = await accepted(rig)
    one, _ = await backend.request()
    second = await rig.exchange(get(b"/2"))
    two, _ = await backend.request()
    await backend.say(two, b"second")
    assert (await second.message()).body == b"second"
    await backend.say(one, b"first")
    assert (await first.message()).body == b"first"
    await rig.settled(clients=2, idle_upstreams=2, descriptors=3)
    await first.say(get(b"/3"))
    three, _ = await backend.request()
    assert three == 5
    await backend.say(three)
    await first.message()
    assert rig.plane.counters.connects == 1


async def test_another_connection_is_opened_where_the_backend_allows_no_more_streams(rig: Rig):
    clients = [await rig.exchange(get())]
    backends = [await accepted(rig, max_concurrent_streams=1)]
    clients.append(await rig.exchange(get()))
    backends.append(await accepted(rig, max_concurrent_streams=1))
    for client, backend in zip(clients, backends, strict=True):
        stream_id, _ = await backend.request()
        await backend.say(stream_id, b"done")
        assert (await client.message()).body == b"done"


async def test_one_connection_carries_no_more_than_its_limit(rig: Rig):
    clients = [await rig.exchange(get()) for _ in range(STREAMS_MAX + 1)]
    full = await accepted(rig, max_concurrent_streams=10_000)
    streams = [(await full.request())[0] for _ in range(STREAMS_MAX)]
    other = await accepted(rig)
    await other.say((await other.request())[0], b"other")
    for stream_id in streams:
        await full.say(stream_id, b"full")
    said = [(await client.message()).body for client in clients]
    assert sorted(said) == [b"full"] * STREAMS_MAX + [b"other"]


async def test_many_that_come_at_once_wait_for_one_connection(rig: Rig):
    clients = [await rig.exchange(get()) for _ in range(20)]
    backend = await accepted(rig)
    for _ in clients:
        stream_id, _ = await backend.request()
        await backend.say(stream_id)
    for client in clients:
        assert (await client.message()).status == 200
    assert rig.plane.counters.connects == 1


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


async def test_a_slow_client_holds_up_its_own_response_alone(rig: Rig):
    slow = await rig.client(receive_bytes=4_096)
    await slow.say(get())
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
    quick = await rig.exchange(get())
    two, _ = await backend.request()
    await backend.say(two, b"quick")
    assert (await quick.message()).body == b"quick"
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
    client = await rig.exchange(post(b"a"))
    backend = await accepted(rig)
    await backend.next(events.WindowUpdated)  # It comes with the greeting.
    for _ in range(10):
        stream_id, _ = await backend.request()
        await backend.wire.say(DataFrame(stream_id, bytes(16_000)).serialize())
        assert (await client.message()).status == 502
        client = await rig.exchange(post(b"a"))
    await backend.next(events.WindowUpdated)


async def test_a_request_that_the_backend_has_not_begun_with_is_sent_again_with_its_body(rig: Rig):
    client = await rig.client()
    for request in (post(b"a book"), post_chunked(b"a ", b"book")):
        await client.say(request)
        backend = await accepted(rig)
        stream_id, _ = await backend.request()
        backend.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
        await backend.flush()
        stream_id, _ = await backend.request()
        assert await backend.body(stream_id) == b"a book"
        await backend.leave(last_stream_id=stream_id - 2)
        other = await accepted(rig)
        stream_id, _ = await other.request()
        assert await other.body(stream_id) == b"a book"
        await other.say(stream_id, b"sold", fields={b"content-length": b"4"})
        assert (await client.message()).body == b"sold"
        await other.leave(last_stream_id=stream_id)
    assert rig.plane.counters.retries == 4


async def test_what_a_client_of_http2_has_sent_of_a_body_is_sent_again_before_the_rest(rig: Rig):
    client = await client_of(rig)
    asked = await client.ask(b"one, ")
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id, size=5) == b"one, "
    backend.frames.reset_stream(stream_id, ErrorCodes.REFUSED_STREAM)
    await backend.flush()
    client.frames.send_data(asked, b"two", end_stream=True)
    await client.flush()
    stream_id, _ = await backend.request()
    assert await backend.body(stream_id) == b"one, two"
    await backend.say(stream_id, b"three")
    assert await client.body(asked) == b"three"


async def test_what_a_client_says_behind_an_early_answer_is_no_part_of_its_next_request(rig: Rig):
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
    backend = await accepted(rig)
    for _ in range(REFUSALS_MAX + 1):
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
    assert rig.plane.counters.retries == 0


async def test_a_backend_may_allow_fewer_requests_than_before(rig: Rig):
    clients = [await rig.exchange(get()) for _ in range(3)]
    first = await accepted(rig)
    for stream_id in [(await first.request())[0] for _ in clients]:
        await first.say(stream_id)
    for client in clients:
        await client.message()
    first.frames.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 1})
    await first.flush()
    await first.next(events.SettingsAcknowledged)
    await rig.settled(clients=3, idle_upstreams=1, descriptors=4)
    for client in clients:
        await client.say(get(b"/again"))
    backends = [first, await accepted(rig), await accepted(rig)]
    for backend in backends:
        await backend.say((await backend.request())[0])
    for client in clients:
        assert (await client.message()).status == 200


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


async def test_uploads_that_a_backend_does_not_take_hold_up_no_others(tmp_path):
    """Many servers have no more room by a connection than by one of its streams."""
    async with before_http2(tmp_path) as rig, trio.open_nursery() as nursery:
        stalled = await rig.client()
        nursery.start_soon(stalled.say, post(LARGE))
        full = await accepted(rig)
        stream_id, _ = await full.request()
        while full.frames.remote_flow_control_window(stream_id):
            await full.next(events.DataReceived, stream_id)
        other = await rig.exchange(post(b"small"))
        backend = await accepted(rig)
        stream_id, _ = await backend.request()
        assert await backend.body(stream_id) == b"small"
        await backend.say(stream_id, b"done")
        assert (await other.message()).body == b"done"
        nursery.cancel_scope.cancel()


async def test_a_backend_that_leaves_ends_what_it_has_begun_and_gets_nothing_new(rig: Rig):
    first = await rig.exchange(get())
    leaving = await accepted(rig)
    one, _ = await leaving.request()
    second = await rig.exchange(get())
    two, _ = await leaving.request()
    await leaving.say(one)
    await first.message()
    leaving.frames.close_connection(last_stream_id=two)
    await leaving.flush()
    await rig.settled(clients=2, exchanges=1, descriptors=3)
    await first.say(get())
    staying = await accepted(rig)
    three, _ = await staying.request()
    await staying.say(three, b"elsewhere")
    assert (await first.message()).body == b"elsewhere"
    # Not by `h2`, which sends nothing after its GOAWAY.
    await leaving.wire.say(b"\0\0\1\1\5\0\0\0" + bytes([two]) + b"\x89")
    assert (await second.message()).status == 204
    await leaving.wire.remains()


async def test_a_client_that_speaks_http2_is_told_that_its_request_was_refused(rig: Rig):
    """It may repeat it, as nobody has begun with it; the proxy has the whole body no more."""
    client = await client_of(rig)
    asked = await client.ask(b"body")
    backend = await accepted(rig)
    for code in (ErrorCodes.ENHANCE_YOUR_CALM, ErrorCodes.CANCEL, ErrorCodes.REFUSED_STREAM):
        stream_id, _ = await backend.request()
        if code is ErrorCodes.REFUSED_STREAM:
            for _ in range(0, REPEATED_BYTES_MAX, 16_000):
                while client.frames.local_flow_control_window(asked) < 16_000:
                    await client.next(events.WindowUpdated)
                client.frames.send_data(asked, bytes(16_000))
                await client.flush()
                await backend.body(stream_id, size=16_000)
        backend.frames.reset_stream(stream_id, code)
        await backend.flush()
        assert (await client.next(events.StreamReset, asked)).error_code == code
        asked = await client.ask(b"body")


async def test_a_client_that_gives_up_resets_the_stream_and_not_the_connection(rig: Rig):
    client = await client_of(rig)
    asked = await client.ask(b"body")
    backend = await accepted(rig)
    stream_id, _ = await backend.request()
    client.frames.reset_stream(asked, ErrorCodes.CANCEL)
    await client.flush()
    reset = await backend.next(events.StreamReset, stream_id)
    assert reset.error_code == ErrorCodes.CANCEL
    asked = await client.ask()
    stream_id, _ = await backend.request()
    await backend.say(stream_id, b"next")
    assert await client.body(asked) == b"next"
    assert rig.plane.counters.connects == 1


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


async def test_a_backend_that_speaks_http1_is_named_as_such(rig: Rig):
    client = await rig.exchange(get())
    backend = await rig.accept()
    await backend.until(b"SM\r\n\r\n")
    await backend.say(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    assert (await client.message()).status == 502
    await backend.remains()


async def test_a_backend_that_does_not_answer_the_greeting_is_too_late(tmp_path):
    async with before_http2(tmp_path, pool='connect_timeout = "50ms"') as rig:
        client = await rig.exchange(get())
        assert (await client.message()).status == 504


async def test_a_call_in_which_nobody_speaks_ends_as_the_backend_falls_silent(tmp_path, unhurried):
    """The client may be waiting for the next message, so it is not at fault."""
    timeouts = 'timeouts = { idle = "20s", head = "20s" }'
    async with before_http2(tmp_path, listener=timeouts) as rig:
        client = await client_of(rig)
        silent = await client.ask(b"one")
        backend = await accepted(rig)
        await backend.request()
        answer = await client.next(events.ResponseReceived, silent)
        assert dict(answer.headers)[b":status"] == b"504"
        begun = await client.ask(b"one")
        stream_id, _ = await backend.request()
        await backend.say(stream_id, ended=False)
        await client.next(events.ResponseReceived, begun)
        reset = await client.next(events.StreamReset, begun)
        assert reset.error_code == ErrorCodes.INTERNAL_ERROR
        assert rig.plane.counters.connects == 1


async def test_a_websocket_has_a_connection_of_its_own_by_http1(rig: Rig):
    """Most servers take both on one port, and few take WebSockets by HTTP/2."""
    client = await rig.exchange(get(b"/1"))
    shared = await accepted(rig)
    await shared.say((await shared.request())[0])
    await client.message()

    await client.say(get(b"/chat", *WEBSOCKET))
    backend = await rig.accept()
    request = await backend.message()
    assert (request.line, request["upgrade"]) == (b"GET /chat HTTP/1.1", b"websocket")
    await backend.say(SWITCHED)
    assert (await client.message()).status == 101
    await client.say(b"ping")
    assert await backend.some(4) == b"ping"
    await backend.say(b"pong")
    assert await client.some(4) == b"pong"

    other = await rig.exchange(get(b"/2"))
    await shared.say((await shared.request())[0])
    await other.message()


async def test_a_refused_upgrade_leaves_no_connection_by_http1_behind(rig: Rig):
    client = await rig.exchange(get(b"/chat", *WEBSOCKET))
    backend = await rig.accept_request()
    await backend.answer(client, b"no")
    await backend.ended()
    other = await rig.exchange(get(b"/2"))
    shared = await accepted(rig)
    await shared.say((await shared.request())[0])
    assert (await other.message()).status == 200


async def whole_answer_before_the_end(rig: Rig, client: Wire, backend: Http2End) -> int:
    """Have the backend answer and close while the node looks elsewhere; returns the size."""
    size = 200_000
    handlers = rig.plane._reactor._handlers.values()
    owners = {getattr(handler, "__self__", handler) for handler in handlers}
    (shared,) = {owner for owner in owners if isinstance(owner, SharedConnection)}
    # A low-water mark makes the kernel enlarge the buffer, also beyond the limit of SO_RCVBUF.
    for mark in (4 * size, 1):
        shared.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, mark)
    await client.say(get(b"/report"))
    stream_id, _ = await backend.request()
    backend.frames.send_headers(stream_id, [(b":status", b"200")])
    for start in range(0, size, 10_000):
        ends = start + 10_000 == size
        backend.frames.send_data(stream_id, bytes(10_000), end_stream=ends)
        backend.frames.ping(bytes(8))  # The node writes after each read, and the second one fails.
    backend.frames.close_connection()
    backend.wire.deliver_now(backend.frames.data_to_send())
    backend.wire.close_now()
    return size


async def test_an_answer_that_came_before_a_failed_write_reaches_the_client(rig: Rig):
    client = await rig.client()
    await client.say(get())
    backend = await accepted(rig)
    await backend.say((await backend.request())[0])
    await client.message()
    size = await whole_answer_before_the_end(rig, client, backend)
    assert len((await client.message()).body) == size


async def test_an_upload_that_fails_leaves_the_answers_beside_it_whole(rig: Rig):
    uploading = await rig.exchange(
        head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 90000000")
    )
    backend = await accepted(rig)
    upload, _ = await backend.request()
    client = await rig.client()
    size = await whole_answer_before_the_end(rig, client, backend)
    await uploading.say_in_vain(bytes(100_000))
    assert len((await client.message()).body) == size
    assert (await uploading.message()).status == 502
    assert upload == 1


async def test_what_has_come_of_a_response_goes_out_before_its_reset(rig: Rig):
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
