"""Bodies, interim responses and trailers, both ways; large ones with slow partners."""

import hashlib
import random
import re
from email.utils import parsedate_to_datetime

import pytest
import trio

from meshlb.upstream.connections.http1 import INTERIM_RESPONSES_MAX
from tests.runtime.proxy.messages import (
    DATE,
    chunked,
    get,
    head,
    ok,
    ok_chunked,
    post,
    post_chunked,
)
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.wire import Wire

LARGE = random.Random(5).randbytes(6 << 20)
STREAM_BACKLOG_MAX = 65_536 + 1_024


def backlogs(rig: Rig) -> list[int]:
    exchanges = [each.exchange for each in rig.downstreams if hasattr(each, "exchange")]
    streams = rig.downstreams + [each.upstream for each in exchanges if each.upstream]
    return [len(s.backlog or b"") for s in streams]


@pytest.mark.parametrize(
    ("method", "response"),
    [
        (b"HEAD", head(b"HTTP/1.1 200 OK", b"Content-Length: 12")),
        (b"HEAD", head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked")),
        (b"HEAD", head(b"HTTP/1.1 200 OK")),
        (b"GET", head(b"HTTP/1.1 204 No Content")),
        (b"GET", head(b"HTTP/1.1 304 Not Modified", b'ETag: "1"', b"Content-Length: 12")),
    ],
)
async def test_a_response_that_has_no_body_by_rule_is_complete_after_its_head(
    rig: Rig, method, response
):
    client = await rig.client()
    backend = None
    for _ in range(2):
        await client.say(head(method + b" / HTTP/1.1", b"Host: shop"))
        backend = backend or await rig.accept()
        await backend.message()
        await backend.say(response)
        assert (await client.message(bodiless=True)).raw == response
        await client.silent(0.01)


async def test_a_head_that_a_backend_repeats_means_what_it_did_the_first_time(rig: Rig):
    hints = head(b"HTTP/1.1 103 Early Hints", b"Link: </a.css>; rel=preload")
    same_head = ok(b"one")[: -len(b"one")]
    assert ok(b"two").startswith(same_head)
    client = await rig.client()
    backend = None
    for method, pieces, body in (
        (b"GET", [ok(b"one")], b"one"),
        (b"GET", [ok(b"two")], b"two"),
        (b"HEAD", [same_head], b""),
        (b"GET", [same_head, b"six"], b"six"),
        (b"GET", [same_head[:20], same_head[20:] + b"ten"], b"ten"),
        (b"GET", [hints, ok(b"red")], b"red"),
        (b"GET", [ok(b"eleven")], b"eleven"),
        (b"GET", [ok(b"one")], b"one"),
    ):
        await client.say(head(method + b" / HTTP/1.1", b"Host: shop"))
        backend = backend or await rig.accept()
        await backend.message()
        for piece in pieces:
            await backend.say(piece)
            await trio.sleep(0.005)  # So that it is read by itself.
        if pieces[0] is hints:
            assert (await client.head()).raw == hints
        answer = await client.message(bodiless=method == b"HEAD")
        assert answer.body == body
        await client.silent(0.01)
    assert rig.plane.stats.counters.connects == 1


async def test_interim_responses_go_to_the_client_as_they_come(rig: Rig):
    client, backend = await rig.asked()
    hints = head(b"HTTP/1.1 103 Early Hints", b"Link: </a.css>; rel=preload")
    await backend.say(hints)
    assert (await client.head()).raw == hints
    await backend.say(hints + ok(b"page"))
    assert (await client.head()).raw == hints
    assert (await client.message()).body == b"page"


async def test_an_http10_client_sees_no_interim_response(rig: Rig):
    client, backend = await rig.asked(get(version=b"1.0"))
    await backend.say(head(b"HTTP/1.1 103 Early Hints"), ok(b"page"))
    assert (await client.message()).status == 200


async def test_a_backend_may_say_for_hours_that_it_is_at_work(rig: Rig):
    processing = head(b"HTTP/1.1 102 Processing")
    client, backend = await rig.asked()
    for _ in range(3 * INTERIM_RESPONSES_MAX):
        await backend.say(processing)
        assert (await client.head()).raw == processing
    await backend.answer(client, b"done")


async def test_a_flood_of_interim_responses_is_stopped(rig: Rig):
    client, backend = await rig.asked()
    await backend.say(head(b"HTTP/1.1 102 Processing") * 30 * INTERIM_RESPONSES_MAX)
    answer = await client.rest()
    assert b"HTTP/1.1 502 " in answer
    assert answer.count(b"HTTP/1.1 102 ") <= INTERIM_RESPONSES_MAX
    await backend.gone()


async def test_a_client_that_expects_100_continue_waits_for_the_backends_word(rig: Rig):
    client = await rig.exchange(post(b"", b"Expect: 100-continue").replace(b": 0", b": 5"))
    backend = await rig.accept()
    assert (await backend.head())["expect"] == b"100-continue"
    await client.silent()
    await backend.say(head(b"HTTP/1.1 100 Continue"))
    assert (await client.head()).status == 100
    await client.pass_to(backend, b"hello")
    await backend.answer(client, b"thanks")
    await client.say(get())
    assert (await backend.message()).line == b"GET / HTTP/1.1"


@pytest.mark.parametrize("hint", [b"", head(b"HTTP/1.1 103 Early Hints")])
async def test_a_backend_that_answers_without_its_word_gets_no_further_request_that_way(
    rig: Rig, hint
):
    client, backend = await rig.head_forwarded(post(b"hello", b"Expect: 100-continue")[:-5])
    await client.pass_to(backend, b"hello")
    await backend.say(hint + ok(b"thanks"))
    if hint:
        assert (await client.head()).status == 103
    assert (await client.message()).body == b"thanks"
    await backend.gone()
    await client.say(get())
    backend = await rig.accept_request()
    await backend.answer(client, b"next")


async def test_a_refused_expectation_ends_both_connections(rig: Rig):
    client = await rig.exchange(post(b"", b"Expect: 100-continue").replace(b": 0", b": 5"))
    backend = await rig.accept_head()
    await backend.say(head(b"HTTP/1.1 417 Expectation Failed", b"Content-Length: 0"))
    response = await client.message()
    assert (response.status, response["connection"]) == (417, b"close")
    await client.ended()
    await backend.gone()


async def test_a_response_without_a_date_gets_one(rig: Rig):
    client, backend = await rig.asked(get())
    await backend.say(ok(b"undated").replace(DATE + b"\r\n", b""))
    response = await client.message()
    assert parsedate_to_datetime(response["date"].decode()).year >= 2026
    assert response.body == b"undated"


async def test_trailers_pass_in_responses(rig: Rig):
    client = await rig.exchange(get(b"/", b"TE: trailers"))
    backend = await rig.accept()
    request = await backend.message()
    assert (request["te"], request["connection"]) == (b"trailers", b"TE")
    message = ok_chunked(b"abc", b"defg", trailers=(b"X-Sum: 7", b"X-End: yes"))
    await backend.say(message)
    response = await client.message()
    assert response.raw == message
    assert response.trailers == [b"X-Sum: 7", b"X-End: yes"]


@pytest.mark.parametrize("how", ["whole", "byte by byte"])
async def test_a_response_whose_chunk_sizes_are_padded_comes_without_the_padding(rig: Rig, how):
    plain = ok_chunked(b"abc", b"d  e", trailers=(b"X-Sum: 7",))
    padded = re.sub(rb"\r\n([034])\r\n", rb"\r\n\1   \r\n", plain)
    assert len(padded) == len(plain) + 9
    client = await rig.exchange(get())
    backend = await rig.accept()
    for _ in range(2):
        await backend.message()
        if how == "whole":
            await backend.say(padded)
        else:
            await backend.dribble(padded)
        assert (await client.message()).raw == plain
        await client.say(get())


async def test_trailers_and_chunks_pass_in_requests(rig: Rig):
    client = await rig.exchange(post_chunked(b"abc", b"defg", trailers=(b"X-Sum: 7",)))
    backend = await rig.accept()
    request = await backend.message()
    assert (request.body, request.trailers) == (b"abcdefg", [b"X-Sum: 7"])
    assert "content-length" not in request
    await backend.answer(client)


async def test_chunk_extensions_and_leading_zeros_do_not_move_the_end_of_a_body(rig: Rig):
    body = b'0003;a=b;c="d;\\" e"\r\nabc\r\n000\r\n\r\n'
    start = post_chunked().removesuffix(chunked())
    client = await rig.exchange(start + body + get(b"/next"))
    backend = await rig.accept()
    assert (await backend.message()).body == b"abc"
    await backend.say(ok())
    assert (await backend.message()).line == b"GET /next HTTP/1.1"
    await backend.answer(client)


@pytest.mark.parametrize("frame", ["length", "chunked"])
async def test_a_large_upload_reaches_a_slow_backend_whole_and_within_bounds(rig: Rig, frame):
    client = await rig.client()
    pieces = [LARGE[i : i + 100_000] for i in range(0, len(LARGE), 100_000)]
    message = post(LARGE) if frame == "length" else post_chunked(*pieces)
    rig.nursery.start_soon(client.say, message)
    backend = await rig.accept_head()
    await eventually(rig.is_stalled)
    heard, worst = bytearray(), 0
    expected = message[message.index(b"\r\n\r\n") + 4 :]
    while len(heard) < len(expected):
        heard += await backend.some(200_000)
        worst = max(worst, rig.is_stalled(), *backlogs(rig))
        await trio.sleep(0.001)
    assert hashlib.sha256(heard).digest() == hashlib.sha256(expected).digest()
    assert 0 < worst <= STREAM_BACKLOG_MAX
    await backend.answer(client, b"stored")


async def test_a_large_download_without_a_stated_end_goes_on_in_chunks(rig: Rig):
    client, backend = await rig.asked(receive_bytes=65_536)
    rig.nursery.start_soon(_send_large, backend, "close")
    assert (await client.message()).body == LARGE


@pytest.mark.parametrize("frame", ["length", "chunked", "close", "decoded"])
async def test_a_large_download_reaches_a_slow_client_whole_and_within_bounds(rig: Rig, frame):
    client = await rig.client(receive_bytes=65_536)
    await client.say(get(version=b"1.0" if frame in ("close", "decoded") else b"1.1"))
    backend = await rig.accept_request()
    rig.nursery.start_soon(_send_large, backend, frame)
    start = await client.head()
    heard, worst = bytearray(), 0
    expected = chunked(LARGE[:99], LARGE[99:]) if frame == "chunked" else LARGE
    while len(heard) < len(expected):
        heard += await client.some(200_000)
        worst = max(worst, rig.is_stalled(), *backlogs(rig))
        await trio.sleep(0.001)
    assert hashlib.sha256(heard).digest() == hashlib.sha256(expected).digest()
    assert 0 < worst <= STREAM_BACKLOG_MAX
    if frame in ("close", "decoded"):
        assert start["connection"] == b"close"
        await client.ended()


async def _send_large(backend: Wire, frame: str) -> None:
    if frame == "length":
        await backend.say(ok(LARGE))
    elif frame == "close":
        await backend.say(head(b"HTTP/1.1 200 OK"), LARGE)
        await backend.close()
    else:
        await backend.say(ok_chunked(LARGE[:99], LARGE[99:]))


async def test_a_slow_client_gets_all_of_a_response_whose_backend_broke_off_behind_it(rig: Rig):
    client, backend = await rig.asked(get(b"/", b"Connection: close"), receive_bytes=4_096)
    size = 300_000
    await backend.say(ok(LARGE[:size]))
    await eventually(lambda: rig.backend().connections == 0)
    backend.reset()
    assert (await client.message()).body == LARGE[:size]
    await client.ended()


async def test_a_broken_backend_does_not_push_its_last_bytes_past_the_bound(rig: Rig):
    _, backend = await rig.asked(receive_bytes=4_096)
    await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 90000000"))
    rig.nursery.start_soon(backend.say_in_vain, LARGE * 10)
    await eventually(rig.is_stalled)
    backend.reset()
    await trio.sleep(0.1)
    assert max(backlogs(rig), default=0) <= STREAM_BACKLOG_MAX


async def test_an_early_response_reaches_a_client_that_is_still_sending(rig: Rig):
    client = await rig.client()
    await client.say(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 9000000"))
    await client.say(b"x" * 100_000)
    backend = await rig.accept_head()
    await backend.exactly(100_000)
    await backend.say(head(b"HTTP/1.1 413 Content Too Large", b"Content-Length: 0"))
    response = await client.message()
    assert (response.status, response["connection"]) == (413, b"close")
    await client.say(b"x" * 100_000)
    await client.ended()
    await backend.gone()


async def test_an_early_response_goes_on_while_the_upload_goes_on(rig: Rig):
    client = await rig.client()
    await client.say(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 6"))
    backend = await rig.accept_head()
    await backend.say(head(b"HTTP/1.1 200 OK", b"Content-Length: 6"))
    await client.head()
    for letter in (b"a", b"b", b"c"):
        await client.pass_to(backend, letter * 2)
        await backend.pass_to(client, letter * 2)
    await client.ended()


async def test_an_early_response_and_a_closed_door_still_give_the_client_its_answer(rig: Rig):
    client = await rig.client()
    await client.say(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 900000000"))
    backend = await rig.accept_head()
    await backend.say(head(b"HTTP/1.1 403 Forbidden", b"Content-Length: 3") + b"no!")
    await backend.close()
    response = await client.message()
    assert (response.status, response.body) == (403, b"no!")
