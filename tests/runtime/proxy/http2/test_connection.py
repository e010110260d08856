"""Clients that speak HTTP/2, before backends that speak HTTP/1.1."""

import random
import socket
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any

import pytest
import trio
from h2.errors import ErrorCodes
from h2.events import ConnectionTerminated
from hyperframe.frame import HeadersFrame, PingFrame, RstStreamFrame

from meshlb.bounded import MEMO_KEY_BYTES_MAX
from meshlb.core.protocols.http2.frames import DEFAULT_WINDOW, PREFACE
from meshlb.core.protocols.http2.hpack import encode
from meshlb.proxy.http2.connection import (
    CACHED_HEADS_MAX,
    STREAMS_MAX,
    UNREAD_BYTES_MAX,
    WINDOW_BYTES_MAX,
)
from meshlb.proxy.http2.flood_limits import CANCELLED_MAX
from meshlb.proxy.http2.graceful_close import WAIT_S
from tests.runtime.proxy.http2_client import Answer, Http2Client, asks, opened_websocket
from tests.runtime.proxy.http2_end import Http2End, client_of
from tests.runtime.proxy.messages import chunked, head, ok, ok_chunked
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import LOGGED, Rig, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tunnels.opening import ACCEPTING
from tests.runtime.proxy.wire import SILENCE_S, Wire

HTTP2 = "http2 = true"


@pytest.fixture
def settings() -> dict[str, str]:
    return {"listener": HTTP2}


async def passed_on(rig: Rig, client: Http2Client, *request: Any) -> tuple[int, Wire]:
    """The stream of a request, and the backend that has it."""
    stream = await client.ask(*request)
    backend = await rig.accept_request()
    return stream, backend


async def test_requests_of_one_connection_are_answered_as_their_backends_answer(rig: Rig):
    client = await Http2Client.at(rig)
    streams = [await client.ask("GET", f"/{name}") for name in "abc"]
    backends = {}
    for _ in streams:
        backend = await rig.accept()
        backends[(await backend.message()).line.split()[1]] = backend
    for name in (b"/c", b"/a", b"/b"):
        await backends[name].say(ok(name, b"X-Own: 1"))
    for stream, name in zip(streams, (b"/a", b"/b", b"/c"), strict=True):
        answer = await client.answer(stream)
        assert (answer.status, answer["x-own"], answer.body) == (200, "1", name)


async def test_the_cookie_brings_a_client_back(tmp_path):
    async with scripted(tmp_path, "s1", "s2", listener=HTTP2, sticky=BY_COOKIE) as rig:
        client = await Http2Client.at(rig)
        stream = await client.ask()
        backend = await rig.accept("s1")
        request = await backend.message()
        assert request["x-forwarded-proto"] == b"http"
        await backend.say(ok(b"", b"Connection: close"))
        cookie = (await client.answer(stream))["set-cookie"].partition(";")[0]
        for _ in range(3):
            stream = await client.ask("GET", "/", ("cookie", "a=1"), ("cookie", cookie))
            backend = await rig.accept("s1")
            assert (await backend.message())["cookie"] == b"a=1"
            await backend.say(ok(b"", b"Connection: close"))
            assert (await client.answer(stream)).all("set-cookie") == []


async def test_a_known_session_moves_with_its_pin(tmp_path):
    async with scripted(tmp_path, "s1", "s2", listener=HTTP2, sticky=BY_COOKIE) as rig:
        client = await Http2Client.at(rig)
        cookie = ""
        for is_healthy, name in [(True, "s1")] * 3 + [(False, "s2")] + [(True, "s2")] * 3:
            rig.backend("s1").set_healthy(is_healthy)
            stream = await client.ask("GET", "/", ("cookie", cookie))
            backend = await rig.accept_request(name)
            await backend.say(ok(b"", b"Connection: close"))
            cookie = cookie or (await client.answer(stream))["set-cookie"].partition(";")[0]
            await client.answer(stream)
        assert [(claim.backend, claim.moved_from) for claim in rig.table.claims] == [("s2", "s1")]


@pytest.mark.parametrize("fields", [[], [("content-length", "300000")]])
async def test_a_body_flows_as_the_backend_takes_it(rig: Rig, fields):
    body = bytes(range(256)) * 1_171 + bytes(224)
    client = await Http2Client.at(rig)
    stream = await client.ask("POST", "/", *fields, ends=False)
    backend = await rig.accept()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: client.send(stream, body, ends=True))
        request = await backend.message()
    assert request.body == body
    await backend.say(ok(b"fine"))
    assert (await client.answer(stream)).body == b"fine"


async def test_the_bodies_of_refused_requests_leave_the_connections_window_to_others(rig: Rig):
    client = await Http2Client.at(rig)
    fields = [(":method", "TRACE"), (":path", "/"), (":scheme", "http"), (":authority", "shop")]
    for _ in range(60):
        stream = client.h2.get_next_available_stream_id()
        client.answers[stream] = Answer()
        client.h2.send_headers(stream, fields)
        for ends in (False, True):
            client.h2.send_data(stream, bytes(16_384), end_stream=ends)
        await client.flush()
        assert (await client.answer(stream)).status == 405
    stream = await client.ask("POST", "/", ends=False)
    backend = await rig.accept()
    await client.send(stream, bytes(50_000), ends=True)
    assert len((await backend.message()).body) == 50_000


async def test_trailers_go_both_ways(rig: Rig):
    client = await Http2Client.at(rig)
    stream = await client.ask("POST", "/", ends=False)
    await client.send(stream, b"body")
    client.h2.send_headers(stream, [("checksum", "1")], end_stream=True)
    await client.flush()
    backend = await rig.accept()
    request = await backend.message()
    assert (request.body, request.trailers) == (b"body", [b"checksum: 1"])
    await backend.say(ok_chunked(b"one", b"two", trailers=(b"Grpc-Status: 0",)))
    answer = await client.answer(stream)
    assert (answer.body, answer.trailers) == (b"onetwo", [("grpc-status", "0")])
    assert answer.all("transfer-encoding") == []


async def test_a_request_is_not_touched_by_those_before_it(rig: Rig):
    """The streams of a connection are used again for its next requests."""

    async def get() -> None:
        stream = await client.ask()
        backend = await rig.accept()
        assert (await backend.message()).body == b""
        await backend.say(ok(b"plain", b"Connection: close"))
        answer = await client.answer(stream)
        assert (answer.status, answer.body, answer.trailers) == (200, b"plain", [])

    async def post_with_trailers() -> None:
        stream = await client.ask("POST", "/", ends=False)
        await client.send(stream, b"body")
        client.h2.send_headers(stream, [("checksum", "1")], end_stream=True)
        await client.flush()
        backend = await rig.accept()
        assert (await backend.message()).trailers == [b"checksum: 1"]
        await backend.say(ok_chunked(b"one", b"two", trailers=(b"Grpc-Status: 0",)))
        await backend.close()
        answer = await client.answer(stream)
        assert (answer.body, answer.trailers) == (b"onetwo", [("grpc-status", "0")])

    async def post_that_is_answered_early() -> None:
        stream = await client.ask("POST", "/", ("content-length", "9"), ends=False)
        backend = await rig.accept()
        await backend.say(ok(b"enough", b"Connection: close"))
        assert (await client.answer(stream)).body == b"enough"
        await client.send(stream, b"unwanted!", ends=True)

    async def head_only() -> None:
        stream, backend = await passed_on(rig, client, "HEAD")
        await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 5", b"Connection: close"))
        answer = await client.answer(stream)
        assert (answer["content-length"], answer.body) == ("5", b"")

    async def give_up() -> None:
        stream, backend = await passed_on(rig, client)
        client.h2.reset_stream(stream, ErrorCodes.CANCEL)
        await client.flush()
        await backend.ended()

    kinds = [get, post_with_trailers, post_that_is_answered_early, head_only, give_up]
    client = await Http2Client.at(rig)
    for kind, following in product(kinds, repeat=2):
        await kind()
        await following()


async def test_a_response_waits_for_the_clients_window_and_the_backend_with_it(rig: Rig):
    body = bytes(4 << 20)
    client = await Http2Client.at(rig, window_bytes=1_000)
    client.takes = False
    stream, backend = await passed_on(rig, client)
    # The kernel may let a send buffer grow until it takes the whole body.
    backend.stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
    said = trio.Event()

    async def say() -> None:
        await backend.say(ok(body))
        said.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(say)
        answer = client.answers[stream]
        await client.until(lambda: len(answer.body) == 1_000)
        other, second = await passed_on(rig, client, "GET", "/other")
        await second.say(ok(b"quick"))
        assert (await client.answer(other)).body == b"quick"
        assert not said.is_set(), "the backend is read, though nobody takes its response"
        client.takes = True
        client.h2.acknowledge_received_data(1_000, stream)
        client.h2.increment_flow_control_window(1 << 20, stream)
        await client.flush()
        assert (await client.answer(stream)).body == body


async def test_a_request_that_is_given_up_ends_at_the_backend(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    client.h2.reset_stream(stream, ErrorCodes.CANCEL)
    await client.flush()
    await backend.ended()
    assert rig.tally.aborted == 1
    other, second = await passed_on(rig, client)
    await second.say(ok())
    assert (await client.answer(other)).status == 200


async def test_a_response_that_is_cut_off_does_not_look_whole(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 100") + b"begun")
    answer = client.answers[stream]
    await client.until(lambda: answer.body == b"begun")
    await backend.close()
    assert (await client.answer(stream)).reset == ErrorCodes.INTERNAL_ERROR


async def test_interim_responses_pass(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    await backend.say(head(b"HTTP/1.1 103 Early Hints", b"Link: </a>") + ok())
    assert (await client.answer(stream)).interim == [103]


async def test_a_request_that_no_backend_can_answer_gets_an_error_status(rig: Rig, unhurried):
    rig.origins["s1"].close()
    client = await Http2Client.at(rig)
    answer = await client.get()
    assert (answer.status, answer.ended) == (502, True)
    assert (await client.get("/", ("x", "a" * 40_000))).status == 431
    assert (await client.get()).status == 502


async def test_a_malformed_request_costs_its_stream_alone(rig: Rig):
    client = await Http2Client.at(rig)
    client.h2.config.validate_outbound_headers = False
    client.h2.config.normalize_outbound_headers = False
    stream = await client.ask("GET", "/", ("Upper", "1"))
    assert (await client.answer(stream)).reset == ErrorCodes.PROTOCOL_ERROR
    other, backend = await passed_on(rig, client)
    await backend.say(ok())
    assert (await client.answer(other)).status == 200


async def test_a_body_that_is_stated_and_does_not_come_is_not_promised_to_a_backend(rig: Rig):
    """The backend would take the next request on that connection for it."""
    client = await Http2Client.at(rig)
    stream = await client.ask("POST", "/", ("content-length", "5"))
    assert (await client.answer(stream)).reset == ErrorCodes.PROTOCOL_ERROR
    other = await client.ask("GET", "/other")
    backend = await rig.accept()
    assert (await backend.message()).line == b"GET /other HTTP/1.1"
    await backend.say(ok())
    assert (await client.answer(other)).status == 200


async def test_a_login_of_the_connection_needs_http1(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    challenge = head(b"HTTP/1.1 401 Unauthorized", b"WWW-Authenticate: NTLM", b"Content-Length: 0")
    await backend.say(challenge)
    assert (await client.answer(stream)).reset == ErrorCodes.HTTP_1_1_REQUIRED


async def test_a_backend_connection_with_a_login_serves_no_other_stream(rig: Rig):
    client = await Http2Client.at(rig)
    stream, logged_in = await passed_on(rig, client, "GET", "/", ("authorization", "Negotiate a"))
    await logged_in.say(ok())
    await client.answer(stream)
    await client.ask("GET", "/of-another-user")
    assert not await logged_in.goes_on()


async def test_requests_under_way_are_answered_while_the_node_leaves(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: rig.plane.drain(timeout_s=NEVER_S))
        await eventually(lambda: rig.downstreams[0].session.is_closing)
        await backend.say(ok(b"last"))
        assert (await client.answer(stream)).body == b"last"
        await client.until(lambda: client.has_ended)
        assert client.goodbye == ErrorCodes.NO_ERROR


async def test_a_browser_that_leaves_one_page_after_another_keeps_its_connection(rig: Rig):
    client = await Http2Client.at(rig)
    events, backend = await passed_on(rig, client, "GET", "/events")
    for _ in range(5):
        pictures = [client.begin(asks("GET", "/picture")) for _ in range(STREAMS_MAX - 1)]
        await client.flush()
        await eventually(lambda: len(rig.downstreams[0].streams) == STREAMS_MAX)
        for picture in pictures:
            client.h2.reset_stream(picture, ErrorCodes.CANCEL)
        await client.flush()
    await backend.say(ok(b"still here"))
    assert (await client.answer(events)).body == b"still here"


async def test_frames_that_bring_little_are_no_flood(rig: Rig):
    """Some clients open their windows for each byte, and ask again and again who is there."""
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    for _ in range(2_000):
        client.h2.increment_flow_control_window(1)
        client.h2.increment_flow_control_window(1, stream)
    for number in range(1_000):
        client.h2.ping(number.to_bytes(8))
        client.h2.prioritize(stream, weight=1 + number % 256)
    await client.flush()
    await backend.say(ok(b"fine"))
    assert (await client.answer(stream)).body == b"fine"


async def test_uploads_that_nobody_takes_hold_up_no_others(rig: Rig):
    client = await Http2Client.at(rig)
    for _ in range(20):
        stream = await client.ask("POST", "/", ("content-length", "9000000"), ends=False)
        await rig.accept()
        await client.send(stream, bytes(DEFAULT_WINDOW))
    stream = await client.ask("POST", "/small", ("content-length", "5"), ends=False)
    await client.send(stream, b"small", ends=True)
    backend = await rig.accept()
    assert (await backend.message()).body == b"small"


async def test_a_request_that_is_taken_back_at_once_reaches_no_backend(rig: Rig):
    client = await Http2Client.at(rig)
    client.h2.reset_stream(client.begin(asks("GET", "/never")), ErrorCodes.CANCEL)
    stream = await client.ask("GET", "/after")
    backend = await rig.accept()
    assert (await backend.message()).line == b"GET /after HTTP/1.1"
    await backend.say(ok())
    assert (await client.answer(stream)).status == 200


async def test_a_client_that_does_not_read_is_not_read_either(rig: Rig):
    client = await Http2Client.at(rig)
    pings = PingFrame(0, opaque_data=bytes(8)).serialize() * 1_000
    with trio.move_on_after(SILENCE_S):
        while not rig.tally.floods:
            await client.stream.send_all(pings)
    downstream = rig.downstreams[0] if rig.downstreams else None
    assert downstream is None or len(downstream.backlog or b"") < 2 * UNREAD_BYTES_MAX


async def test_a_request_that_crosses_the_goaway_is_answered(rig: Rig):
    client = await Http2Client.at(rig)
    first, backend = await passed_on(rig, client)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: rig.plane.drain(timeout_s=NEVER_S))
        await eventually(lambda: rig.downstreams[0].session.is_closing)
        crossing, other = await passed_on(rig, client, "GET", "/crossing")
        await other.say(ok(b"in time"))
        assert (await client.answer(crossing)).body == b"in time"
        await backend.say(ok(b"last"))
        assert (await client.answer(first)).body == b"last"
        await client.until(lambda: client.has_ended)


async def test_a_client_that_goes_on_asking_is_asked_to_go(rig: Rig, unhurried):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    rig.downstreams[0].drain()
    while client.goodbye is None:
        other, next_backend = await passed_on(rig, client)
        await backend.say(ok(b"", b"Connection: close"))
        assert (await client.answer(stream)).status == 200
        stream, backend = other, next_backend
        await trio.sleep(1)
    await backend.say(ok(b"last"))
    assert (await client.answer(stream)).body == b"last"
    await client.until(lambda: client.has_ended)


async def test_the_goaway_comes_after_the_last_response(rig: Rig):
    """A client built on `h2` takes no frame behind a GOAWAY."""
    client = await client_of(rig)
    stream = await client.ask()
    backend = await rig.accept_request()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: rig.plane.drain(timeout_s=NEVER_S))
        await eventually(lambda: rig.downstreams[0].session.is_closing)
        await backend.say(ok(b"last"))
        assert await client.body(stream) == b"last"
        assert (await client.next(ConnectionTerminated)).last_stream_id == stream
        await client.wire.ended()


async def test_an_idle_client_is_closed_with_a_goaway_without_an_error(tmp_path, unhurried):
    idle = 'http2 = true\ntimeouts = { idle = "2s", head = "1s" }'
    async with scripted(tmp_path, listener=idle) as scene:
        client = await Http2Client.at(scene)
        stream, backend = await passed_on(scene, client)
        await backend.say(ok())
        await client.answer(stream)
        await trio.sleep(4)
        assert not scene.downstreams
        await client.until(lambda: client.has_ended)
        assert client.goodbye == ErrorCodes.NO_ERROR


async def test_an_upgrade_closes_an_idle_client(rig: Rig):
    rig.record()
    client = await Http2Client.at(rig)
    await client.get()
    rig.plane.stream_listeners[0].clients.park()
    await client.until(lambda: client.has_ended)
    assert client.goodbye == ErrorCodes.NO_ERROR


async def test_a_client_that_ignores_the_goaway_is_closed_all_the_same(rig: Rig, unhurried):
    client = await Http2Client.at(rig)
    await client.until(lambda: client.h2.remote_settings.max_concurrent_streams == STREAMS_MAX)
    rig.downstreams[0].drain()
    await trio.sleep(WAIT_S + 1)
    assert not rig.downstreams


async def test_a_client_that_begins_while_the_node_leaves_is_asked_to_go(rig: Rig):
    client = await Http2Client.at(rig)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: rig.plane.drain(timeout_s=NEVER_S))
        await client.until(lambda: client.has_ended)


async def test_a_client_that_breaks_the_rules_with_its_first_bytes_is_forgotten(rig: Rig):
    client = await rig.client()
    await client.say(PREFACE + PingFrame(0, opaque_data=bytes(8)).serialize())
    while await client.some(65_536):
        pass
    await eventually(lambda: not rig.downstreams)
    assert rig.tally.connections == 0


async def test_a_flood_of_requests_that_are_given_up_at_once_is_cut_off(rig: Rig):
    block = encode([(name.encode(), value.encode()) for name, value in asks()])
    flood = b"".join(
        HeadersFrame(stream, block, flags=["END_HEADERS", "END_STREAM"]).serialize()
        + RstStreamFrame(stream, ErrorCodes.CANCEL).serialize()
        for stream in range(1, 20 * CANCELLED_MAX, 2)
    )
    rig.record()
    client = await Http2Client.at(rig)
    with suppress(trio.BrokenResourceError):
        await client.stream.send_all(flood)
    await eventually(lambda: rig.tally.floods == 1)
    await eventually(lambda: rig.tally.connections == 0)


async def cancel_until_goaway(rig: Rig, client: Http2Client) -> None:
    """Cancel requests until the proxy sees a flood, without reading the GOAWAY."""
    session = rig.downstreams[0].session
    while not rig.tally.floods:
        reads = session.completed_reads
        for _ in range(100):
            client.h2.reset_stream(client.begin(asks()), ErrorCodes.CANCEL)
        await client.flush()
        await eventually(lambda before=reads: session.completed_reads > before)


async def test_other_requests_finish_after_too_many_cancellations(rig: Rig):
    client = await Http2Client.at(rig)
    running, first_backend = await passed_on(rig, client)
    await cancel_until_goaway(rig, client)
    crossing, second_backend = await passed_on(rig, client)
    await client.until(lambda: client.goodbye is not None)
    assert client.goodbye == ErrorCodes.NO_ERROR
    await eventually(lambda: rig.downstreams[0].session.has_sent_goaway)
    assert (await client.get()).reset == ErrorCodes.REFUSED_STREAM
    for stream, backend in ((running, first_backend), (crossing, second_backend)):
        await backend.say(ok(b"finished"))
        assert (await client.answer(stream)).body == b"finished"
    await client.until(lambda: client.has_ended)


async def test_a_client_that_goes_on_cancelling_after_the_goaway_is_cut_off(rig: Rig):
    client = await Http2Client.at(rig)
    _, backend = await passed_on(rig, client)
    await cancel_until_goaway(rig, client)
    for _ in range(2 * CANCELLED_MAX):
        client.h2.reset_stream(client.begin(asks()), ErrorCodes.CANCEL)
    with suppress(trio.BrokenResourceError):
        await client.flush()
    await backend.gone()
    assert (rig.tally.floods, rig.tally.connections) == (1, 0)


@pytest.mark.parametrize("has_begun", [True, False])
async def test_cancelling_counts_towards_a_flood_only_before_the_response(rig: Rig, has_begun):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    if has_begun:
        await backend.say(ok(b"ab")[:-1])
        await client.until(lambda: client.answers[stream].body == b"a")
    client.h2.reset_stream(stream, ErrorCodes.CANCEL)
    await client.flush()
    await backend.gone()
    assert rig.downstreams[0].session.resets == (0 if has_begun else 1)


async def test_requests_that_are_slow_to_route_take_turns_with_other_work(tmp_path):
    """Each takes `TIMED_S_MAX` or more until it is refused, however fast the processor is."""
    routes = ", ".join(f"{{ path_regex = 'a.{{900}}c{n}', refuse = 403 }}" for n in range(50))
    path = "".join(random.Random(0).choices("ab", k=1_500))
    async with scripted(tmp_path, listener=f"{HTTP2}\nroutes = [{routes}]") as rig:
        rig.record()
        client = await Http2Client.at(rig)
        await client.get()
        slow = [client.begin([*asks("GET", f"/{path}"), ("x-n", str(n))]) for n in range(16)]
        upload = client.begin(asks("POST", "/"), ends=False)
        await client.flush()
        while not rig.tally.answered[4]:
            await trio.lowlevel.checkpoint()
        assert rig.tally.answered[4] < len(slow)
        await client.send(upload, b"sent while it waits", ends=True)
        assert {(await client.answer(stream)).status for stream in slow} == {414}
        assert (await client.answer(upload)).status == 200


async def test_a_websocket_that_is_given_up_leaves_its_room_to_others(rig: Rig):
    client = await Http2Client.at(rig)
    for _ in range(12):
        stream, _ = await opened_websocket(rig, client)
        await client.until(lambda answer=client.answers[stream]: answer.body == b"hello")
        pipe = rig.downstreams[0].streams[0]._pipe
        while not pipe.backlog:  # Nobody reads at the other end.
            await client.send(stream, bytes(16_000))
        await client.send(stream, bytes(client.h2.local_flow_control_window(stream)))
        client.h2.reset_stream(stream, ErrorCodes.CANCEL)
        await client.flush()


async def test_what_a_client_sends_before_its_websocket_opens_reaches_the_backend(rig: Rig):
    client = await Http2Client.at(rig)
    _, backend = await opened_websocket(rig, client, all_at_once=b"early")
    await backend.hear(b"early")
    await backend.ended()


async def test_only_a_client_with_a_websocket_key_gets_the_answer_to_it(rig: Rig):
    client = await Http2Client.at(rig)
    opening = [(":protocol", "websocket"), *asks("CONNECT"), ("sec-websocket-version", "13")]
    own_key = ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
    keyed = await client.send_fields([*opening, own_key], ends=False)
    backend = await rig.accept()
    assert (await backend.message())["sec-websocket-key"] == own_key[1].encode()
    await backend.say(ACCEPTING)
    keyless, _ = await opened_websocket(rig, client)
    await client.until(lambda: all(answer.fields for answer in client.answers.values()))
    assert client.answers[keyed]["sec-websocket-accept"] == "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
    assert client.answers[keyless].all("sec-websocket-accept") == []


async def test_a_websocket_is_a_tunnel(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await opened_websocket(rig, client)
    answer = client.answers[stream]
    await client.until(lambda: answer.body == b"hello")
    assert answer.status == 200
    assert len(rig.plane.tunnels) == 1
    await client.send(stream, b"from the client")
    await backend.hear(b"from the client")
    await backend.say(b"!" * 300_000)
    await client.until(lambda: len(answer.body) == 300_005)
    await backend.close()
    assert (await client.answer(stream)).ended
    await client.send(stream, b"", ends=True)
    await eventually(lambda: len(rig.plane.tunnels) == 0)


@pytest.mark.parametrize("first", ["client", "backend"])
async def test_a_websocket_that_both_sides_have_ended_keeps_no_socket(rig: Rig, first):
    client = await Http2Client.at(rig)
    stream, backend = await opened_websocket(rig, client)
    await client.until(lambda: client.answers[stream].body == b"hello")
    pipe = rig.downstreams[0].streams[0]._pipe
    if first == "backend":
        await backend.fin()
        await client.answer(stream)
    await client.send(stream, b"last words", ends=True)
    assert await backend.rest() == b"last words"
    await backend.close()
    await eventually(lambda: pipe.closed)


@pytest.mark.parametrize("reads", [True, False])
async def test_the_backlog_of_a_websocket_outlasts_its_stream(rig: Rig, reads):
    rig.origins["s1"].receive_at_most(4_096)
    client = await Http2Client.at(rig)
    stream, backend = await opened_websocket(rig, client)
    await client.until(lambda: client.answers[stream].body == b"hello")
    served = rig.downstreams[0].streams[0]
    pipe, sent_bytes = served._pipe, 0
    pipe.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    window_bytes = partial(client.h2.local_flow_control_window, stream)
    while window_bytes() or not pipe.backlog:  # Until all buffers on the way are full.
        sent_bytes += window_bytes()
        await client.send(stream, bytes(window_bytes()))
        with trio.move_on_after(0.2):
            await client.until(window_bytes)
    await client.send(stream, b"", ends=True)
    await eventually(lambda: served.has_received_end)
    await backend.fin()
    await client.answer(stream)
    if reads:
        assert len(await backend.rest()) == sent_bytes
    else:
        backend.reset()
    await eventually(lambda: pipe.closed)


async def test_a_websocket_whose_client_never_ends_its_side_is_reset(rig: Rig, unhurried):
    client = await Http2Client.at(rig)
    stream, backend = await opened_websocket(rig, client)
    await backend.close()
    await client.until(lambda: client.answers[stream].reset is not None)
    await eventually(lambda: len(rig.plane.tunnels) == 0)


async def test_chunks_of_a_backend_that_breaks_off_do_not_look_whole(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client)
    start = head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked")
    await backend.say(start + chunked(b"some").partition(b"0\r\n")[0])
    answer = client.answers[stream]
    await client.until(lambda: answer.body == b"some")
    await backend.close()
    assert (await client.answer(stream)).reset is not None


async def test_clients_of_both_versions_with_one_head_are_each_served_in_theirs(rig: Rig):
    client = await Http2Client.at(rig)
    stream, backend = await passed_on(rig, client, "GET", "/", ("accept", "*/*"))
    await backend.say(ok_chunked(b"two"))
    assert (await client.answer(stream)).body == b"two"
    older = await rig.exchange(head(b"GET / HTTP/1.1", b"Host: shop", b"accept: */*"))
    await backend.message()
    await backend.say(ok_chunked(b"one"))
    response = await older.message()
    assert (response.body, response["transfer-encoding"]) == (b"one", b"chunked")


async def test_a_request_that_ends_without_the_body_that_it_announces_reaches_no_backend(
    rig: Rig,
) -> None:
    rig.record()
    client = await Http2Client.at(rig)
    stream = await client.ask("POST", "/", ("content-length", "5"))
    assert (await client.answer(stream)).reset is not None


async def test_a_connection_remembers_neither_long_heads_nor_too_many(rig: Rig) -> None:
    await passed_on(rig, await Http2Client.at(rig))
    (served,) = rig.plane.stream_listeners[0].clients
    start = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"shop")]
    for path in (
        *(b"/%d" % number for number in range(CACHED_HEADS_MAX + 1)),
        b"/" * MEMO_KEY_BYTES_MAX,
    ):
        fields = [*start, (b":path", path)]
        served.request_of(fields, has_body=False)
    assert len(served._request_cache) <= CACHED_HEADS_MAX
    assert id(fields) not in served._request_cache


@pytest.mark.plain
async def test_a_connection_that_takes_no_more_requests_passes_none_on(rig: Rig, unhurried):
    client = await Http2Client.at(rig)
    await passed_on(rig, client)
    rig.nursery.start_soon(partial(rig.plane.drain, timeout_s=NEVER_S))
    await trio.sleep(1)
    rig.downstreams[0].accepts_requests = False
    await client.ask()
    await rig.origins["s1"].nobody()


async def test_the_window_of_a_long_upload_stops_growing(rig: Rig):
    client = await client_of(rig)
    stream = await client.ask(b"x", **{"content-length": str(8 * WINDOW_BYTES_MAX)})
    backend, widest = await rig.accept(), 0
    await backend.head()
    for _ in range(256):
        client.frames.send_data(stream, bytes(16_384))
        await client.flush()
        await backend.exactly(16_384)
        while client.wire.has_news() or client.frames.local_flow_control_window(stream) < 16_384:
            client.frames.receive_data(await client.wire.some(65_536))
        widest = max(widest, client.frames.local_flow_control_window(stream))
    assert WINDOW_BYTES_MAX // 2 < widest <= WINDOW_BYTES_MAX


@pytest.mark.plain
async def test_a_client_with_a_megabyte_of_unread_heads_gets_no_further_request_through(rig: Rig):
    client = await Http2End(await rig.client(receive_bytes=4_096), is_client=True).greet()
    backends = []
    for _ in range(UNREAD_BYTES_MAX // 25_000):
        await client.ask()
        backends.append(await rig.accept_request())
    (downstream,) = rig.downstreams
    with socket.fromfd(downstream.fd, socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    for backend in backends:
        backend.deliver_now(head(b"HTTP/1.1 103 Early Hints", b"Link: " + b"~" * 30_000))
    await eventually(lambda: len(downstream.backlog or b"") > UNREAD_BYTES_MAX)
    await client.ask()
    await rig.accept_request()
    await client.ask()
    await rig.origins["s1"].nobody()


@pytest.mark.parametrize(("given", "shown"), [(200, 502), (204, 502), (302, 302), (403, 403)])
@pytest.mark.parametrize("settings", [{"listener": f"{HTTP2}\n{LOGGED}"}])
async def test_a_websocket_that_is_refused_does_not_look_open(
    rig: Rig, tmp_path, given: int, shown: int
):
    client = await Http2Client.at(rig)
    fields = [(":method", "CONNECT"), (":protocol", "websocket"), (":path", "/ws")]
    fields += [(":scheme", "http"), (":authority", "shop"), ("sec-websocket-version", "13")]
    stream = await client.send_fields(fields, ends=False)
    backend = await rig.accept_request()
    await backend.say(b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % given)
    assert (await client.answer(stream)).status == shown
    await eventually(lambda: bool(log_lines(tmp_path)))
    assert log_lines(tmp_path)[0]["status"] == shown
