"""Connections that serve several requests, on both sides, and how they end."""

import socket

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.proxy.data_plane.start_reload_drain import DRAIN_GRACE_S
from meshlb.proxy.http1.connection import ConnectionPhase
from tests.runtime.proxy.messages import get, head, ok, ok_chunked, post
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import Rig, eventually, scripted

LAST = b"Connection: close"


async def test_two_requests_of_one_client_share_one_connection_to_the_backend(rig: Rig):
    client = await rig.exchange(get(b"/1"))
    backend = await rig.accept()
    assert (await backend.message()).line == b"GET /1 HTTP/1.1"
    await backend.answer(client, b"one")
    await client.say(get(b"/2"))
    assert (await backend.message()).line == b"GET /2 HTTP/1.1"
    await backend.answer(client, b"two")
    await rig.settled(clients=1, idle_upstreams=1, descriptors=2)


async def test_clients_take_turns_on_one_connection_to_the_backend(rig: Rig):
    backend = None
    for number in range(5):
        client = await rig.exchange(get(b"/%d" % number))
        backend = backend or await rig.accept()
        assert (await backend.message()).line == b"GET /%d HTTP/1.1" % number
        await backend.answer(client)
    assert rig.plane.stats.counters.connects == 1


async def test_pipelined_requests_are_answered_in_order_one_at_a_time(rig: Rig):
    client = await rig.exchange(get(b"/1") + get(b"/2") + post(b"body", path=b"/3"))
    backend = await rig.accept()
    for number in (1, 2, 3):
        request = await backend.message()
        assert request.line.split()[1] == b"/%d" % number
        await backend.silent()
        await backend.say(ok(b"%d" % number))
    assert request.body == b"body"
    for number in (1, 2, 3):
        assert (await client.message()).body == b"%d" % number


async def test_a_request_that_comes_while_another_is_answered_waits_for_its_turn(rig: Rig):
    client, backend = await rig.asked(get(b"/1"))
    await client.say(get(b"/2")[:20])
    await backend.answer(client, b"one")
    await client.say(get(b"/2")[20:])
    assert (await backend.message()).line == b"GET /2 HTTP/1.1"
    await backend.answer(client, b"two")


async def test_responses_that_are_not_read_hold_back_further_requests(rig: Rig):
    body = b"x" * 60_000
    client = await rig.client(receive_bytes=4_096)
    backend = None
    answered = 0
    while not (rig.downstreams and rig.downstreams[0].backlog):
        await client.say(get())
        backend = backend or await rig.accept()
        await backend.message()
        await backend.say(ok(body))
        await trio.sleep(0.001)
        answered += 1
    await client.say(get())
    await backend.silent()
    assert len(rig.downstreams[0].backlog) <= len(body) + 1_000
    for _ in range(answered):
        assert (await client.message()).body == body
    assert (await backend.message()).line == b"GET / HTTP/1.1"


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_connection_close_of_the_client_ends_its_connection_and_not_the_backends(
    rig: Rig, version
):
    client = await rig.exchange(get(b"/", b"Connection: close", version=version) + get())
    backend = await rig.accept()
    request = await backend.message()
    assert request.line == b"GET / HTTP/1.1"
    assert "connection" not in request
    await backend.say(ok(b"bye"))
    response = await client.message()
    assert (response.body, response["connection"]) == (b"bye", b"close")
    await client.ended()
    await backend.silent()
    await client.close()
    await rig.settled(idle_upstreams=1, descriptors=1)


async def test_a_client_that_has_said_all_is_let_go_with_its_last_byte(rig: Rig):
    client, _ = await rig.answered(get(b"/", b"Connection: close"), b"bye")
    await client.ended()
    assert not rig.downstreams


@pytest.mark.parametrize("request_", [get(b"/", LAST), post(b"body", LAST)])
async def test_a_client_that_ends_its_side_late_gets_the_rest_of_its_last_response(
    rig: Rig, request_
):
    body = b"x" * 100_000
    client, backend = await rig.asked(request_, receive_bytes=4_096)
    (downstream,) = rig.downstreams
    downstream.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    rig.nursery.start_soon(backend.say, ok(body))
    heard = (await client.head()).body
    while downstream.phase is not ConnectionPhase.LINGER:
        heard += await client.some(4_096)
    assert downstream.backlog
    await client.fin()
    heard += await client.rest()
    assert heard == body


async def test_connection_close_of_the_backend_ends_its_connection_and_not_the_clients(rig: Rig):
    client, first = await rig.asked(get(b"/1"))
    await first.say(ok(b"one", b"Connection: close"))
    response = await client.message()
    assert "connection" not in response
    await first.ended()
    await client.say(get(b"/2"))
    second = await rig.accept_request()
    await second.answer(client, b"two")


async def test_an_http10_client_gets_one_response_and_the_end(rig: Rig):
    client = await rig.exchange(b"GET / HTTP/1.0\r\n\r\n")
    backend = await rig.accept()
    request = await backend.message()
    # Backends such as nginx refuse an empty one.
    host = str(rig.address).encode()
    assert (request.line, request["host"]) == (b"GET / HTTP/1.1", host)
    await backend.say(ok(b"old"))
    response = await client.message()
    assert (response["connection"], response.body) == (b"close", b"old")
    await client.ended()


async def test_an_http10_client_with_keep_alive_keeps_its_connection(rig: Rig):
    client = await rig.client()
    backend = None
    for number in (b"1", b"2"):
        await client.say(get(b"/" + number, b"Connection: keep-alive", version=b"1.0"))
        backend = backend or await rig.accept()
        await backend.message()
        await backend.say(ok(number))
        response = await client.message()
        assert (response["connection"], response.body) == (b"keep-alive", number)


async def test_an_http10_client_gets_a_chunked_body_decoded_and_ended_by_the_connection(rig: Rig):
    client, backend = await rig.asked(get(b"/", b"Connection: keep-alive", version=b"1.0"))
    await backend.say(ok_chunked(b"hello, ", b"world", trailers=(b"X-Sum: 12",)))
    response = await client.message()
    assert response.body == b"hello, world"
    assert "transfer-encoding" not in response
    assert response["connection"] == b"close"
    assert len(rig.backend().idle) == 1


async def test_a_field_that_looks_like_the_framing_is_kept_for_an_http10_client(rig: Rig):
    client, backend = await rig.asked(get(version=b"1.0"))
    await backend.say(
        head(
            b"HTTP/1.1 200 OK",
            b"X-Note: Transfer-Encoding: chunked",
            b"X-Next: 1",
            b"Transfer-Encoding: chunked",
        )
        + b"1\r\nx\r\n0\r\n\r\n"
    )
    response = await client.message()
    assert response["x-note"] == b"Transfer-Encoding: chunked"
    assert response["x-next"] == b"1"
    assert response.body == b"x"


async def test_an_http10_client_is_told_of_no_chunks_after_head_either(rig: Rig):
    client, backend = await rig.asked(head(b"HEAD / HTTP/1.0", b"Host: shop"))
    await backend.say(head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked"))
    assert "transfer-encoding" not in await client.message(bodiless=True)


@pytest.mark.parametrize("pieces", [[], [b"all of it"], [b"all ", b"of it"]])
async def test_a_response_without_a_stated_end_goes_on_in_chunks(rig: Rig, pieces):
    client = await rig.client()
    for _ in range(2):
        await client.say(get())
        backend = await rig.accept_request()
        await backend.say(b"HTTP/1.0 200 OK\r\n\r\n" + b"".join(pieces[:1]), *pieces[1:])
        await backend.close()
        response = await client.message()
        assert (response.body, "connection" in response) == (b"".join(pieces), False)
        assert response["transfer-encoding"] == b"chunked"


async def test_without_a_stated_end_a_response_to_http10_ends_with_the_connection(rig: Rig):
    client, backend = await rig.asked(get(version=b"1.0"))
    await backend.say(b"HTTP/1.0 200 OK\r\n\r\n", b"all ", b"of it")
    await backend.close()
    response = await client.message()
    assert (response.body, response["connection"]) == (b"all of it", b"close")


async def test_bytes_behind_a_response_are_nobodys_and_cost_the_connection(rig: Rig):
    client = await rig.client()
    for message in (ok(b"good"), ok_chunked(b"good"), head(b"HTTP/1.1 204 No Content")):
        await client.say(get())
        backend = await rig.accept_request()
        await backend.say(message + ok(b"evil"))
        response = await client.message()
        assert response.body in (b"good", b"")
        await backend.gone()
        await client.silent()


async def test_a_backend_that_speaks_out_of_turn_loses_its_connection(rig: Rig):
    client, first = await rig.asked(get(b"/1"))
    await first.answer(client, b"one")
    await rig.settled(clients=1, idle_upstreams=1, descriptors=2)
    await first.say(ok(b"nobody asked"))
    await first.gone()
    await client.say(get(b"/2"))
    second = await rig.accept_request()
    await second.answer(client, b"two")


async def test_a_client_that_has_sent_its_fin_still_gets_all_responses_if_it_is_waited_for(
    tmp_path,
):
    async with scripted(tmp_path, listener="abort_on_close = false") as rig:
        client = await rig.exchange(get(b"/1") + get(b"/2"))
        await client.fin()
        backend = await rig.accept()
        for number in (b"1", b"2"):
            assert (await backend.message()).line == b"GET /%b HTTP/1.1" % number
            await backend.say(ok(number))
        assert [(await client.message()).body for _ in range(2)] == [b"1", b"2"]
        await client.ended()
        await rig.settled(idle_upstreams=1, descriptors=1)


async def test_a_client_that_leaves_between_requests_leaves_nothing_behind(rig: Rig):
    client = await rig.client()
    await rig.settled(clients=1, descriptors=1)
    await client.close()
    await rig.settled()


async def test_an_idle_connection_that_the_backend_closes_is_forgotten(rig: Rig):
    _, backend = await rig.answered()
    await backend.close()
    await rig.settled(clients=1, descriptors=1)


@pytest.mark.parametrize(
    ("stated", "idle_s", "is_used"),
    [
        (b"timeout=5", 3.5, True),
        (b"timeout=5", 4.5, False),
        (b"Timeout = 5; max=100", 4.5, False),
        (b"max=100, timeout=5", 4.5, False),
        (b"5", 4.5, False),
        (b"timeout=1", 0.0, False),
        (b"timeout=60, max=0", 0.0, False),
        (b"max=1", 40.0, True),
    ],
)
@pytest.mark.parametrize("request_", [get(b"/2"), post(b"2", path=b"/2")])
async def test_a_connection_is_not_used_within_a_second_of_the_end_that_its_backend_states(
    rig: Rig, unhurried, request_, stated, idle_s, is_used
):
    if request_.startswith(b"POST") and stated == b"max=1":
        is_used = False  # Without a stated time-out, a POST takes only a recent connection.
    client, backend = await rig.asked()
    await backend.say(ok(b"1", b"Keep-Alive: " + stated))
    assert "keep-alive" not in await client.message()
    await trio.sleep(idle_s)
    await client.say(request_)
    if not is_used:
        await backend.ended()
        backend = await rig.accept()
    assert (await backend.message()).line.split()[1] == b"/2"
    await backend.answer(client, b"2")


@pytest.mark.parametrize(("idle_s", "is_used"), [(0.5, True), (0.95, False)])
async def test_a_post_takes_no_old_connection_whose_backend_does_not_say_when_it_ends(
    rig: Rig, unhurried, idle_s, is_used
):
    client, backend = await rig.answered(get(), b"1")
    await trio.sleep(idle_s)
    await client.say(post(b"2"))
    if not is_used:
        await backend.ended()
        backend = await rig.accept()
    assert (await backend.message()).body == b"2"


@pytest.mark.parametrize(("stated", "idle"), [((b"Keep-Alive: timeout=5",), 0), ((), 1)])
async def test_a_connection_is_not_kept_where_a_slow_client_has_hidden_since_when_it_is_idle(
    rig: Rig, stated, idle
):
    body = b"x" * 3_000_000
    client, backend = await rig.asked(receive_bytes=4_096)
    rig.nursery.start_soon(backend.say, ok(body, *stated))
    await eventually(rig.is_stalled)
    assert (await client.message()).body == body
    await rig.settled(clients=1, idle_upstreams=idle, descriptors=1 + idle)


async def test_a_post_that_meets_a_closed_connection_goes_by_another_one(rig: Rig):
    client, backend = await rig.answered(get(), b"1")
    client.say_now(post(b"2"))
    backend.reset()  # The proxy hears of both in one batch of events.
    backend = await rig.accept()
    assert (await backend.message()).body == b"2"
    await backend.answer(client, b"2")


async def test_a_client_that_asks_as_the_node_begins_to_leave_is_answered_and_told_to_go(rig: Rig):
    client, backend = await rig.asked()
    await backend.say(ok(b"1"))
    assert LAST not in (await client.message()).raw
    idle = await rig.exchange(b"")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: rig.plane.drain(timeout_s=NEVER_S))
        await eventually(lambda: rig.plane.draining)
        await client.ask(backend, post(b"paid"))
        await backend.say(ok(b"2"))
        answer = await client.message()
        assert (answer.body, LAST in answer.raw) == (b"2", True)
        await idle.gone()
        await client.close()


async def test_an_idle_client_does_not_make_a_short_drain_time_out(rig: Rig, unhurried):
    client, _ = await rig.answered()
    with capture_logs() as logs:
        await rig.plane.drain(timeout_s=0.9 * DRAIN_GRACE_S)
    await client.ended()
    assert not [line for line in logs if "drain timed out" in line["event"]]
