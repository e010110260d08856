"""A node that stands still holds that against neither its backends nor its clients."""

from pathlib import Path

import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from tests.runtime.proxy.http2_end import accepted, before_http2
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED, request_waits, stranded_client


async def test_sessions_stay_at_a_backend_that_came_back_while_the_node_stood_still(
    tmp_path: Path, unhurried: MockClock
):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        clients = [await stranded_client(rig), *[await rig.client() for _ in range(10)]]
        for client in clients:
            await client.say(get(b"/", KEYED))
        await request_waits(rig)
        rig.origins["s1"].open()
        unhurried.jump(20.0)
        for _ in clients:
            await (await rig.accept_request("s1")).say(ok(b"s1"))
        assert {(await client.message()).body for client in clients} == {b"s1"}


async def test_a_crowd_that_leaves_a_backend_is_logged_in_one_line(
    tmp_path: Path, unhurried: MockClock
):
    async with scripted(tmp_path) as rig:
        rig.origins["s1"].close()
        with capture_logs() as lines:
            clients = [await rig.exchange(get()) for _ in range(20)]
            assert {(await client.message()).status for client in clients} == {502}
        events = [line["event"] for line in lines]
        assert events.count("cannot connect to a backend") == 1


async def test_a_queued_request_gets_the_place_that_was_freed_while_the_node_stood_still(
    tmp_path: Path, unhurried: MockClock
):
    async with scripted(tmp_path, pool="max_connections = 1") as rig:
        first, backend = await rig.asked(get())
        second = await rig.exchange(get())
        await trio.sleep(0.5)
        unhurried.jump(20.0)
        await backend.answer(first)
        await backend.message()
        await backend.answer(second)


async def test_a_backend_gets_a_moment_to_answer_after_the_node_stood_still(
    tmp_path: Path, unhurried: MockClock
):
    async with scripted(tmp_path, pool='response_timeout = "5s"') as rig:
        client, backend = await rig.asked(get())
        unhurried.jump(20.0)
        await trio.sleep(0.2)
        await backend.answer(client)


async def test_a_handshake_with_a_backend_outlasts_a_pause_of_the_node(
    tmp_path: Path, unhurried: MockClock
):
    async with before_http2(tmp_path) as rig:
        client = await rig.exchange(get())
        await eventually(lambda: rig.plane.stats.counters.connects == 1)
        await trio.sleep(0.2)
        unhurried.jump(20.0)
        await trio.sleep(0.2)
        backend = await accepted(rig)
        await backend.say((await backend.request())[0], b"here")
        assert (await client.message()).body == b"here"
