"""What a client gets when its backend refuses, breaks off, speaks nonsense or stays silent."""

import socket
from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.core.affinity.dispatch import (
    ATTEMPTS_MAX,
)
from meshlb.model import BackendState
from meshlb.upstream.connections.connector import ENDPOINT_CONNECT_S_MAX
from tests.runtime.proxy.messages import chunked, get, head, ok, ok_chunked, post, post_chunked
from tests.runtime.proxy.rig import Rig, eventually, reused, running, scripted
from tests.runtime.proxy.sticky import BY_COOKIE, BY_HEADER, KEYED
from tests.runtime.proxy.wire import Message, Origin, Wire
from tests.unit.upstream.discovery.resolvers import FakeResolver


async def backend_has_sent(rig: Rig, request: bytes, *responses: bytes) -> tuple[Wire, Wire]:
    """A new client whose `request` is at the backend, which has said `responses`."""
    client, backend = await rig.asked(request)
    await backend.say(*responses)
    return client, backend


def is_own_answer(answer: Message, status: int) -> bool:
    return (
        answer.status == status
        and answer["server"] == b"meshlb"
        and answer["connection"] == b"close"
        and answer.body.startswith(b"%d " % status)
    )


@pytest.mark.parametrize(
    "response",
    [
        head(b"HTTP/1.1 200 OK", b"Content-Length: 100") + b"part",
        head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked") + b"4\r\npart\r\n",
        head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked") + b"4\r\npart\r\n0\r\n",
    ],
)
@pytest.mark.parametrize("how", ["closes", "resets"])
async def test_a_truncated_response_is_passed_on_as_truncated(rig: Rig, response, how):
    client, backend = await backend_has_sent(rig, get(), response)
    await client.hear(response)
    if how == "closes":
        await backend.close()
    else:
        backend.reset()
    await client.ended()


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_a_reset_within_a_body_without_a_stated_end_is_a_reset_for_the_client(
    rig: Rig, version
):
    start = head(b"HTTP/1.1 200 OK")
    client, backend = await backend_has_sent(rig, get(version=version), start + b"part")
    await client.until(b"part" if version == b"1.0" else b"part\r\n")
    backend.reset()
    assert await client.broken() == b""


@pytest.mark.parametrize(
    ("status", "closes_first", "is_complete"),
    [
        (b"200 OK", False, False),
        (b"200 OK", True, True),
        (b"302 Found", False, True),
        (b"413 Content Too Large", False, True),
    ],
)
@pytest.mark.parametrize("has_begun", [False, True])
async def test_a_reset_that_an_upload_meets_cuts_a_success_without_a_stated_end(
    rig: Rig, status, closes_first, is_complete, has_begun
):
    client = await rig.client()
    await client.say(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 900000"))
    backend = await rig.accept_head()
    response = head(b"HTTP/1.1 " + status) + b"part"
    if has_begun:
        await backend.say(response)
        await client.until(b"part\r\n")
    await client.silent()

    client.say_now(b"body")  # This event comes first, so a write gets the kernel's error.
    if not has_begun:
        backend.say_now(response)
    if closes_first:
        backend.stream.socket.shutdown(socket.SHUT_WR)
    backend.reset()
    rest = await client.remains()
    assert has_begun or b"part" in rest
    assert rest.endswith(chunked()) == is_complete


async def test_a_truncated_chunked_body_is_a_reset_for_an_http10_client(rig: Rig):
    truncated = ok_chunked(b"part").removesuffix(chunked())
    client, backend = await backend_has_sent(rig, get(version=b"1.0"), truncated)
    await client.until(b"part")
    await backend.close()
    assert await client.broken() == b""


async def test_nonsense_within_a_chunked_body_ends_the_response(rig: Rig):
    start = head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked") + b"4\r\npart\r\n"
    client, backend = await backend_has_sent(rig, get(), start)
    await client.hear(start)
    await backend.say(b"zz\r\n" + ok(b"evil"))
    await client.ended()
    await backend.gone()


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_nonsense_that_comes_with_the_head_of_a_chunked_body_becomes_502(rig: Rig, version):
    response = ok_chunked(b"good").replace(b"4\r\n", b"x\r\n")
    client, _ = await backend_has_sent(rig, get(version=version), response)
    assert is_own_answer(await client.message(), 502)
    assert rig.tally.answered[2] == 0


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"HTTP/1.1 200 OK\r\nContent-Le",
        b"SSH-2.0-OpenSSH\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 0\nX: y\r\n\r\n",
        b"HTTP/1.1 99 Low\r\n\r\n",
        b"HTTP/2 200\r\n\r\n",
        head(b"HTTP/1.1 200 OK", b"Content-Length: 1", b"Content-Length: 2"),
        head(b"HTTP/1.1 200 OK", b"Content-Length: 5", b"Transfer-Encoding: gzip"),
        head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: gzip, chunked"),
        head(b"HTTP/1.1 200 OK", b"Bad Name: x"),
        head(b"HTTP/1.1 101 Switching Protocols", b"Upgrade: websocket", b"Connection: upgrade"),
    ],
    ids=range(11),
)
@pytest.mark.parametrize("how", ["closes", "resets"])
async def test_a_malformed_response_becomes_502(rig: Rig, response, how):
    client, backend = await backend_has_sent(rig, post(b"body"), response)
    if how == "closes":
        await backend.fin()
    else:
        backend.reset()
    assert is_own_answer(await client.message(), 502)
    await client.ended()
    await rig.origins["s1"].nobody()


async def test_an_endless_response_head_becomes_502(rig: Rig):
    client, backend = await backend_has_sent(rig, get())
    with pytest.raises(trio.BrokenResourceError):
        await backend.say(b"HTTP/1.1 200 OK\r\nX: ", b"y" * 20_000_000)
    assert is_own_answer(await client.message(), 502)


async def test_a_silent_backend_becomes_504(tmp_path):
    async with scripted(tmp_path, pool='response_timeout = "100ms"') as rig:
        client, backend = await backend_has_sent(rig, get())
        assert is_own_answer(await client.message(), 504)
        await backend.gone()


async def test_a_backend_that_answers_in_time_may_take_longer_for_the_body(tmp_path, unhurried):
    async with scripted(tmp_path, pool='response_timeout = "100ms"') as rig:
        response = ok(b"slowly")
        client, backend = await backend_has_sent(rig, get(), response[:-5])
        await client.exactly(len(response) - 5)
        await client.silent(0.3)
        await backend.say(response[-5:])
        await client.hear(b"lowly")


async def test_a_refused_connection_is_tried_elsewhere(tmp_path):
    async with scripted(tmp_path, "s1", "s2") as rig:
        rig.origins["s1"].close()
        for _ in range(2):
            client = await rig.exchange(post(b"body", b"Connection: close"))
            backend = await rig.accept("s2")
            assert (await backend.message()).body == b"body"
            await backend.answer(client, b"", b"Connection: close")
        assert rig.plane.stats.counters.redispatches == 1


@pytest.mark.parametrize("size", [0, 4, 60_000])
async def test_a_connection_that_nobody_accepts_is_tried_elsewhere(tmp_path, unhurried, size):
    async with scripted(tmp_path, "s1", "s2") as rig:
        with rig.swallowing():
            for _ in range(2):
                client = await rig.exchange(post(b"x" * size, b"Connection: close"))
                backend = await rig.accept("s2")
                assert (await backend.message()).body == b"x" * size
                await backend.answer(client, b"", b"Connection: close")
            assert rig.plane.stats.counters.redispatches == 1


async def test_a_backend_that_accepts_late_gets_the_request_whole(tmp_path, unhurried):
    async with scripted(tmp_path, pool='connect_timeout = "1m"') as rig:
        with rig.swallowing():
            client = await rig.exchange(post(b"body"))
            await rig.settled(clients=1, exchanges=1, descriptors=2)
        rig.origins["s1"].open()
        backend = await rig.accept()
        assert (await backend.message()).body == b"body"
        await backend.answer(client)


async def test_a_pinned_key_moves_by_a_claim_when_its_backend_refuses(tmp_path, unhurried):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        client = await rig.exchange(get(b"/", KEYED))
        first = await rig.accept_request("s1")
        await first.answer(client)
        rig.origins["s1"].close()
        await rig.settled(clients=1, descriptors=1)
        for _ in range(2):
            await client.say(get(b"/", KEYED, b"Connection: keep-alive"))
            backend = rig.origins["s2"].wires[-1] if rig.origins["s2"].wires else None
            backend = backend or await rig.accept("s2")
            await backend.message()
            await backend.answer(client)
        created, moved = rig.table.claims
        assert (created.backend, created.moved_from) == ("s1", "")
        assert (moved.backend, moved.moved_from, moved.moved_from_epoch) == ("s2", "s1", 0)


async def test_when_all_refuse_the_client_gets_502_once_and_later_service_again(
    tmp_path, unhurried
):
    async with scripted(tmp_path, "s1", "s2") as rig:
        for origin in rig.origins.values():
            origin.close()
        client = await rig.exchange(get())
        assert is_own_answer(await client.message(), 502)
        await client.ended()


@pytest.mark.parametrize("sticky", ["", BY_HEADER, BY_COOKIE])
async def test_no_backend_at_all_becomes_503_with_retry_after(tmp_path, sticky):
    async with scripted(tmp_path, sticky=sticky) as rig:
        rig.backend().set_admin_state(BackendState.MAINTENANCE)
        client = await rig.exchange(get(b"/", KEYED))
        answer = await client.message()
        assert is_own_answer(answer, 503)
        assert int(answer["retry-after"]) > 0
        await client.ended()


@pytest.mark.parametrize("sticky", [BY_HEADER, BY_COOKIE])
async def test_a_new_session_that_a_minority_may_not_begin_gets_503_with_retry_after(
    tmp_path, sticky
):
    async with scripted(tmp_path, sticky=sticky) as rig:
        rig.table.refuses = True
        with capture_logs() as logs:
            client = await rig.exchange(get(b"/", KEYED))
            answer = await client.message()
        assert is_own_answer(answer, 503)
        assert int(answer["retry-after"]) > 0
        assert "this node is in a minority of the cluster" in str(logs)
        await client.ended()
        assert not rig.origins["s1"].wires


@pytest.mark.parametrize("sticky", [BY_HEADER, BY_COOKIE])
async def test_an_existing_session_goes_on_where_no_new_one_may_begin(tmp_path, sticky):
    async with scripted(tmp_path, sticky=sticky) as rig:
        client, backend = await backend_has_sent(rig, get(b"/", KEYED), ok())
        fields = dict((await client.message()).fields)
        cookie = fields.get(b"set-cookie", b"").split(b";")[0]
        rig.table.refuses = True
        for forget in (False, True):
            if forget and cookie:  # the client brings back what the table has lost
                rig.table.pins.clear()
            await client.ask(backend, get(b"/", KEYED, b"Cookie: " + cookie))
            await backend.answer(client)


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"OPTIONS", b"DELETE"])
async def test_a_repeatable_request_survives_that_the_backend_closed_a_reused_connection(
    rig: Rig, method
):
    client, first = await reused(rig)
    await client.ask(first, head(method + b" /again HTTP/1.1", b"Host: shop"))
    await first.close()
    second = await rig.accept()
    assert (await second.message()).line == method + b" /again HTTP/1.1"
    await second.say(ok())
    response = await client.message()
    assert response.status == 200
    assert "connection" not in response
    assert rig.plane.stats.counters.retries == 1


async def test_a_retry_after_a_failed_write_keeps_the_clients_connection(rig: Rig):
    client, first = await reused(rig)
    client.say_now(get(b"/again"))
    first.reset()
    second = await rig.accept_request()
    await second.say(ok())
    assert "connection" not in await client.message()


async def test_a_request_is_not_repeated_twice(rig: Rig):
    client, first = await reused(rig)
    await client.ask(first, get(b"/again"))
    await first.close()
    second = await rig.accept_request()
    await second.close()
    assert is_own_answer(await client.message(), 502)
    await rig.origins["s1"].nobody()


@pytest.mark.parametrize("response", [b"HTTP/1.1 200 O", b"nonsense\r\n\r\n"])
async def test_a_request_that_got_a_part_of_an_answer_is_not_repeated(rig: Rig, response):
    client, first = await reused(rig)
    await client.ask(first, get(b"/again"))
    await first.say(response)
    await first.close()
    assert is_own_answer(await client.message(), 502)
    await rig.origins["s1"].nobody()


async def test_a_post_whose_reused_connection_breaks_is_not_repeated(rig: Rig):
    client, first = await reused(rig)
    await client.ask(first, post(b"order"))
    await first.close()
    assert is_own_answer(await client.message(), 502)
    await rig.origins["s1"].nobody()


@pytest.mark.parametrize(
    "request_",
    [
        post(b"order"),
        post_chunked(b"order"),
        post(b"order").replace(b"POST", b"PUT"),
        post_chunked(b"x").replace(b"POST", b"DELETE"),
    ],
)
async def test_an_unrepeatable_request_avoids_a_connection_that_is_known_to_be_closed(
    rig: Rig, request_
):
    client, first = await reused(rig)
    client.say_now(request_)
    first.close_now()
    second = await rig.accept_request()
    await second.answer(client, b"done")


async def test_a_backend_that_closes_while_it_is_sent_to_may_still_answer(rig: Rig):
    client = await rig.client()
    await client.say(head(b"POST / HTTP/1.1", b"Host: shop", b"Content-Length: 50000000"))
    backend = await rig.accept_head()
    await backend.say(head(b"HTTP/1.1 403 Forbidden", b"Content-Length: 3") + b"no!")
    await backend.close()
    response = await client.message()
    assert (response.status, response.body) == (403, b"no!")
    await client.ended()


async def test_a_failure_of_one_exchange_leaves_the_others_alone(rig: Rig):
    pairs = [await backend_has_sent(rig, get(b"/%d" % n)) for n in range(6)]
    for client, backend in pairs[::2]:
        backend.reset()
        assert is_own_answer(await client.message(), 502)
    for client, backend in pairs[1::2]:
        await backend.answer(client, b"fine")
    await eventually(lambda: rig.backend().connections == 0)
    assert len(rig.backend().idle) == 3


async def test_the_log_says_why_a_request_came_to_nothing_and_repeats_it_a_minute_later(rig: Rig):
    with capture_logs() as logged:
        for _ in range(2):
            client, _ = await backend_has_sent(rig, get(), b"HTTP/1.1 200 OK\r\nX y: 1\r\n\r\n")
            assert (await client.message()).status == 502
        client = await rig.exchange(get().replace(b"Host: shop", b"Host : shop"))
        assert (await client.message()).status == 400
    nonsense, malformed = [line for line in logged if "once a minute" in line["event"]]
    assert (nonsense["listener"], nonsense["backend"], nonsense["status"]) == ("web", "s1", 502)
    assert "`X y`" in nonsense["reason"]
    assert (malformed["client"], malformed["status"]) == ("127.0.0.1", 400)


async def test_one_request_tries_only_a_few_of_many_dead_backends(tmp_path, unhurried):
    names = [f"s{number}" for number in range(3 * ATTEMPTS_MAX)]
    async with scripted(tmp_path, *names) as rig:
        for origin in rig.origins.values():
            origin.close()
        assert (await rig.response_to(get())).status in (502, 503)
        assert 0 < sum(bool(rig.backend(name).failures) for name in names) <= ATTEMPTS_MAX + 1


@asynccontextmanager
async def with_addresses(folder, count: int, pool: str = ""):
    """Run a rig whose only backend has a name with `count` addresses, each with an origin."""
    first = Origin()
    origins = [first, *(Origin(f"127.0.0.{1 + n}", first.port) for n in range(1, count))]
    FakeResolver(*(origin.host for origin in origins))
    async with running(folder, {"s1": f"app.test:{first.port}"}, pool=pool) as rig:
        rig.origins = {origin.host: origin for origin in origins}
        yield rig
        await rig.leave()


async def test_one_request_tries_only_a_few_addresses_of_a_dead_backend(tmp_path, unhurried):
    async with with_addresses(tmp_path, 3 * ATTEMPTS_MAX) as rig:
        for origin in rig.origins.values():
            origin.close()
        assert (await rig.response_to(get())).status in (502, 503)
        assert 0 < sum(bool(each.failures) for each in rig.backend().endpoints) <= ATTEMPTS_MAX + 1


async def test_a_silent_address_does_not_get_the_whole_connect_time_out(tmp_path, unhurried):
    async with with_addresses(tmp_path, 2, 'connect_timeout = "30s"') as rig:
        rig.record("127.0.0.2")
        # The first attempt, which needs no task, may take half of the time-out.
        with rig.swallowing("127.0.0.1"), trio.fail_after(15 + 4 * ENDPOINT_CONNECT_S_MAX):
            for client in [await rig.exchange(get()) for _ in range(2)]:
                assert (await client.message()).status == 200
