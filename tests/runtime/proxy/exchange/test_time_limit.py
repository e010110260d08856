"""A route's `timeout` and `try_timeout` end a request, even if it makes progress."""

import pytest
import trio

from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import known
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import scripted

BUSY = head(b"HTTP/1.1 503 No", b"Content-Length: 0")
ONE = 'max_connections = 1\nqueue_timeout = "1m"'


pytestmark = pytest.mark.usefixtures("either_way")


def route(options: str) -> str:
    return f'http2 = true\nroutes = [{{ path = "/a", pool = "app", {options} }}]'


@pytest.mark.parametrize("option", ["timeout", "try_timeout"])
async def test_a_late_response_becomes_504_and_its_backend_stays_healthy(
    tmp_path, unhurried, option
):
    async with known(tmp_path, listener=route(f'{option} = "500ms"')) as session:
        await session.client.say(session.asks(b"/a"))
        await session.backend.message()
        await session.client.silent(0.3)
        await trio.sleep(0.5)
        assert session.client.has_news()
        assert (await session.client.message()).status == 504
        assert session.rig.backend().failures == 0


async def test_only_the_late_stream_of_a_connection_ends(tmp_path, unhurried):
    async with scripted(tmp_path, listener=route('timeout = "500ms"')) as rig:
        client = await Http2Client.at(rig)
        other, backend = await client.ask(), await rig.accept_request()
        assert (await client.answer(await client.ask("GET", "/a"))).status == 504
        await backend.say(ok())
        assert (await client.answer(other)).status == 200


async def test_a_response_that_has_begun_is_cut_off(tmp_path, unhurried):
    async with scripted(tmp_path, listener=route('timeout = "1s"')) as rig:
        client, backend = await rig.asked(get(b"/a"))
        await trio.sleep(0.7)
        await backend.say(ok(b"a")[:-1])
        assert (await client.head()).status == 200
        await trio.sleep(0.6)
        assert not rig.downstreams


@pytest.mark.parametrize("limit", ["0s", "1m"])
async def test_the_limit_replaces_that_of_the_pool(tmp_path, unhurried, limit):
    listener = route(f'timeout = "{limit}"')
    async with scripted(tmp_path, listener=listener, pool='response_timeout = "1s"') as rig:
        client, backend = await rig.asked(get(b"/a"))
        await trio.sleep(3)
        await backend.answer(client)


async def test_the_wait_for_a_connection_is_included(tmp_path, unhurried):
    async with scripted(tmp_path, listener=route('timeout = "500ms"')) as rig:
        with rig.swallowing():
            assert (await rig.response_to(get(b"/a"))).status == 504
            assert rig.backend().failures == 0


async def test_each_try_has_its_own_time_and_all_pauses_count_for_the_whole(tmp_path, unhurried):
    options = 'timeout = "4s", try_timeout = "1s", retry_on = [503], retries = 5'
    async with scripted(tmp_path, listener=route(f'{options}, retry_backoff = "2s"')) as rig:
        client = await rig.exchange(get(b"/a"))
        for _ in range(2):
            backend = await rig.accept_request()
            await client.silent(0.5)
            await backend.say(BUSY)
        assert (await client.message()).status == 504
        assert [row.reason for row in rig.tally.outcome_rows()] == ["connect_timeout"]


async def test_a_try_begins_after_the_wait_in_a_queue(tmp_path, unhurried):
    async with known(tmp_path, listener=route('try_timeout = "2s"'), pool=ONE) as session:
        await session.client.say(session.asks(b"/"))
        await session.backend.message()
        waiting = await session.rig.exchange(session.asks(b"/a"))
        await trio.sleep(1.5)
        await session.backend.answer(session.client)
        await session.backend.message()
        await waiting.silent(1.5)
        await trio.sleep(0.8)
        assert waiting.has_news()
        assert (await waiting.message()).status == 504


async def test_a_request_whose_time_has_passed_in_a_queue_is_not_sent(tmp_path, unhurried):
    async with known(tmp_path, listener=route('timeout = "1s"'), pool=ONE) as session:
        await session.client.say(session.asks(b"/"))
        await session.backend.message()
        waiting = await session.rig.exchange(session.asks(b"/a"))
        await trio.sleep(2)
        patient = await session.rig.exchange(session.asks(b"/b"))
        await trio.sleep(0.1)
        await session.backend.answer(session.client)
        assert (await waiting.message()).status == 504
        assert (await session.backend.message()).line.split()[1] == b"/b"
        await session.backend.answer(patient)
