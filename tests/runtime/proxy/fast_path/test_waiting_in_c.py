"""Requests that wait on the fast path: for a connection to open, or for room at their backend."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from h2 import events

from meshlb.counters import QueueCounters
from meshlb.model import BackendState
from meshlb.native import is_compiled
from meshlb.net.stream import READ_BYTES
from meshlb.proxy.http1.connection import ConnectionPhase, Http1Connection
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.http2_end import accepted, before_http2
from tests.runtime.proxy.known import Known, known
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.upstream.tls_backends import known_over_tls
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.skipif(not is_compiled(), reason="the native part was not compiled")

ONE = 'max_connections = 1\nqueue_timeout = "1m"'


def in_flight(rig: Rig) -> int:
    """Return how many requests of HTTP/1.1 the fast path has."""
    clients = [each for each in rig.downstreams if isinstance(each, Http1Connection)]
    return sum(each.phase is ConnectionPhase.FAST for each in clients)


async def queued(rig: Rig, count: int) -> None:
    await eventually(lambda: len(rig.backend().capacity.waiting) == count)


def upload(session: Known, body: bytes) -> bytes:
    return post(body, b"Cookie: " + session.cookie)


# A connection that takes a moment


@asynccontextmanager
async def connecting(session: Known, request: bytes) -> AsyncIterator[None]:
    """Send `request` to a backend that neither accepts nor refuses a connection in this block."""
    with session.rig.swallowing():
        await session.backend.close()
        await session.rig.settled(clients=1, descriptors=1)
        await session.client.say(request)
        await session.rig.settled(clients=1, exchanges=1, descriptors=2)
        assert session.phase is ConnectionPhase.FAST
        yield


async def test_a_request_waits_in_c_for_its_one_connection(tmp_path):
    async with known(tmp_path, pool='connect_timeout = "1m"') as session:
        async with connecting(session, upload(session, b"hello")[:-3]):
            await session.client.say(b"l")
            await session.client.silent()
        session.rig.origins["s1"].open()
        session.backend = await session.rig.accept()
        await session.client.say(b"lo")
        assert (await session.backend.message()).body == b"hello"
        assert session.phase is ConnectionPhase.FAST
        await session.answered()
        await session.exchange()
        assert session.rig.plane.stats.counters.connects == 2


@pytest.mark.parametrize("size", [5, 3 * READ_BYTES])
async def test_a_body_goes_to_another_backend_if_the_connection_does_not_open(tmp_path, size):
    async with known(tmp_path, "s1", "s2", pool='connect_timeout = "400ms"') as session:
        body = b"x" * size
        request = upload(session, body)
        async with connecting(session, request[: 2 - size]):
            session.rig.nursery.start_soon(session.client.say, request[2 - size :])
            session.backend = await session.rig.accept("s2")
        assert (await session.backend.message()).body == body
        await session.answered()
        assert session.rig.plane.stats.counters.redispatches == 1


async def test_a_client_that_leaves_ends_the_attempt_to_connect(tmp_path):
    async with known(tmp_path) as session, connecting(session, session.asks()):
        session.client.close_now()
        await session.rig.settled()
        assert session.rig.tally.aborted == 1


async def test_an_idle_connection_that_has_expired_is_replaced_in_c(tmp_path):
    async with known(tmp_path) as session:
        session.rig.backend().idle[0].idle_s_max = 0.0
        await session.client.say(session.asks())
        await session.backend.ended()
        session.backend = await session.rig.accept_request()
        assert session.phase is ConnectionPhase.FAST
        await session.answered()


# Room at the backend


@asynccontextmanager
async def full(directory: Path, *names: str, pool: str = ONE) -> AsyncIterator[Known]:
    """A session whose request has the only place of its backend."""
    async with known(directory, *names, pool=pool, listener="http2 = true") as session:
        await session.ask()
        yield session


async def join(session: Known, request: bytes) -> Wire:
    """Return a new client whose `request` waits on the fast path."""
    rig = session.rig
    before = session.queue.waiting, in_flight(rig)
    client = await rig.exchange(request)
    await queued(rig, before[0] + 1)
    assert in_flight(rig) == before[1] + 1
    return client


async def test_requests_wait_in_c_and_in_python_in_one_order(tmp_path):
    async with full(tmp_path) as session:
        rig, backend = session.rig, session.backend
        first = await join(session, session.asks(b"/1"))
        second = await rig.exchange(session.asks(b"/2", b"Proxy: unusual"))
        await queued(rig, 2)
        third = await join(session, session.asks(b"/3"))
        tasks = rig.plane.stream_listeners[0].context.nursery.child_tasks
        assert not [task for task in tasks if task.name.endswith(".run_or_abort")]
        await session.answered()
        for number, client, in_c in ((1, first, 2), (2, second, 1), (3, third, 1)):
            assert (await backend.message()).line == b"GET /%d HTTP/1.1" % number
            assert in_flight(rig) == in_c
            await backend.answer(client)
        assert session.queue == QueueCounters(0, 3, 0)
        assert rig.plane.stats.counters.connects == 1


async def test_an_exchange_ends_in_c_while_others_wait(tmp_path):
    async with full(tmp_path) as session:
        waiting = await join(session, session.asks())
        await session.backend.say(ok(b"ab")[:-1])
        await session.client.until(b"\r\n\r\na")
        assert in_flight(session.rig) == 2
        await session.backend.say(b"b")
        await session.backend.message()
        await session.backend.answer(waiting)


@pytest.mark.parametrize(("size", "in_c"), [(5, 1), (3 * READ_BYTES, 0)])
async def test_a_body_that_arrives_during_the_wait_reaches_the_backend(tmp_path, size, in_c):
    async with full(tmp_path) as session:
        body = (b"hello" * size)[:size]
        request = upload(session, body)
        waiting = await join(session, request[: 2 - size])
        session.rig.nursery.start_soon(waiting.say, request[2 - size :])
        await waiting.silent()
        await eventually(lambda: in_flight(session.rig) == 1 + in_c)
        await session.answered()
        assert (await session.backend.message()).body == body
        await session.backend.answer(waiting)


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize("length", [[], [("content-length", "5")]])
async def test_a_stream_of_http2_waits_with_a_part_of_its_body(tmp_path, length, is_taken_over):
    async with full(tmp_path) as session:
        client = await Http2Client.at(session.rig)
        await client.until(lambda: client.h2.remote_settings.max_concurrent_streams < 1_000)
        cookie = "cookie", session.cookie.decode()
        stream = await client.ask("POST", "/", cookie, *length, ends=False)
        await queued(session.rig, 1)
        (connection,) = [each for each in session.rig.downstreams if hasattr(each, "session")]
        for piece in (b"hel", b"lo"):
            if piece == b"lo" and is_taken_over:
                assert len(connection.streams) == 1
            client.h2.send_data(stream, piece, end_stream=piece == b"lo")
            await client.flush()
            await session.backend.silent()
        await session.answered()
        assert (await session.backend.message()).body == b"hello"
        assert connection.session.lent_streams == (not is_taken_over)
        await session.backend.say(ok(b"done"))
        assert (await client.answer(stream)).body == b"done"


async def test_a_request_that_waits_in_c_for_too_long_gets_503(tmp_path):
    async with full(tmp_path, pool='max_connections = 1\nqueue_timeout = "300ms"') as session:
        waiting = await join(session, upload(session, b"lost"))
        assert (await waiting.message()).status == 503
        assert session.queue == QueueCounters(0, 1, 1)
        await session.answered()
        await session.exchange()


async def test_without_a_queue_a_request_gets_503_and_is_counted_once(tmp_path):
    async with full(tmp_path, pool='max_connections = 1\nqueue_timeout = "0s"') as session:
        assert (await session.rig.response_to(session.asks())).status == 503
        assert session.queue == QueueCounters(0, 1, 1)


async def test_a_client_that_leaves_gives_up_its_place_in_the_queue(tmp_path):
    async with full(tmp_path) as session:
        gone = await join(session, session.asks(b"/gone"))
        waiting = await join(session, session.asks(b"/next"))
        gone.reset()
        await queued(session.rig, 1)
        await session.answered()
        assert (await session.backend.message()).line == b"GET /next HTTP/1.1"
        await session.backend.answer(waiting)


async def test_a_request_that_waits_in_c_leaves_a_backend_in_maintenance(tmp_path):
    async with full(tmp_path, "s1", "s2") as session:
        waiting = await join(session, upload(session, b"moved"))
        session.rig.backend().set_admin_state(BackendState.MAINTENANCE)
        other = await session.rig.accept("s2")
        assert (await other.message()).body == b"moved"
        assert (await other.answer(waiting)).cookie != session.cookie


async def test_a_request_whose_turn_has_come_opens_a_connection_in_c(tmp_path):
    async with full(tmp_path) as session:
        waiting = await join(session, session.asks())
        await session.backend.answer(session.client, b"", b"Connection: close")
        backend = await session.rig.accept_request()
        assert in_flight(session.rig) == 1
        await backend.answer(waiting)


async def test_a_request_keeps_its_place_while_python_shakes_hands(tmp_path):
    async with known_over_tls(tmp_path, more=ONE) as (session, backends):
        await session.ask()
        clients = [await join(session, session.asks(b"/%d" % number)) for number in (0, 1)]
        await session.backend.answer(session.client, b"", b"Connection: close")
        backend = await backends.accept()
        for number, client in enumerate(clients):
            assert (await backend.message()).line == b"GET /%d HTTP/1.1" % number
            assert session.rig.backend().connections == 1
            await backend.answer(client)
        assert session.queue == QueueCounters(0, 2, 0)


async def test_a_request_for_a_backend_of_http2_waits_in_c(tmp_path):
    async with before_http2(tmp_path, pool=ONE, sticky=BY_COOKIE) as rig:
        first = await rig.exchange(get())
        backend = await accepted(rig)
        await backend.say((await backend.request())[0])
        cookie = b"Cookie: " + (await first.message()).cookie
        await first.say(get(b"/", cookie))
        stream, _ = await backend.request()
        second = await rig.exchange(post(b"hello", cookie))
        await queued(rig, 1)
        await backend.say(stream)
        stream = (await backend.next(events.RequestReceived)).stream_id
        assert await backend.body(stream) == b"hello"
        assert in_flight(rig) == 1
        await backend.say(stream, b"done")
        assert (await second.message()).status == 200
