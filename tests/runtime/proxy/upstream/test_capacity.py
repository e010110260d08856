"""What a backend has at a time, and who waits for it."""

from unittest.mock import Mock

import pytest
from h2 import events

from meshlb.model import BackendState
from meshlb.node.backends.backend_counts import BackendCounts
from tests.runtime.proxy.http2_end import accepted, before_http2, client_of
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tunnels.opening import tunnel

ONE = "max_connections = 1\nqueue_timeout = "


async def test_requests_beyond_the_limit_wait_for_their_turn(tmp_path):
    async with scripted(tmp_path, pool=f'{ONE}"1m"') as rig:
        first, backend = await rig.asked(get(b"/1"))
        others = [await rig.exchange(get(b"/%d" % number)) for number in (2, 3)]
        for client in others:
            await client.silent()
        for number, client in enumerate((first, *others), 1):
            await backend.answer(client, b"%d" % number)
            if client is not others[-1]:
                assert b" /%d " % (number + 1) in (await backend.message()).line
        assert rig.backend().connections == 0


async def test_a_request_that_waits_too_long_behind_a_tunnel_gets_503(tmp_path):
    async with scripted(tmp_path, pool=f'{ONE}"50ms"') as rig:
        client, backend = await tunnel(rig)
        refused = await rig.response_to(get())
        assert refused.status == 503
        assert refused["Retry-After"]
        await client.close()
        await backend.close()
        client, backend = await rig.answered(get())


async def test_a_known_session_waits_at_its_backend(tmp_path):
    async with scripted(tmp_path, pool=f'{ONE}"1m"', sticky=BY_COOKIE) as rig:
        client, backend = await rig.asked(get())
        await backend.say(ok())
        cookie = (await client.message())["Set-Cookie"].partition(b";")[0]
        for _ in range(3):  # Its decision is remembered by then.
            first, second = [await rig.exchange(get(b"/", b"Cookie: " + cookie)) for _ in range(2)]
            await backend.message()
            await second.silent(0.05)
            await backend.answer(first, b"1")
            await backend.message()
            await backend.answer(second, b"2")


async def test_a_new_session_goes_to_a_backend_with_room(tmp_path):
    async with scripted(tmp_path, "s1", "s2", pool=f'{ONE}"1m"\nbalance = "rendezvous"') as rig:
        clients = [await rig.exchange(get()) for _ in range(2)]
        for name in ("s1", "s2"):
            backend = await rig.accept_request(name)
            await backend.say(ok(name.encode()))
        assert sorted([(await client.message()).body for client in clients]) == [b"s1", b"s2"]


@pytest.mark.parametrize("state", ["down", "maintenance"])
async def test_nobody_waits_for_a_backend_that_takes_nothing_any_more(tmp_path, state):
    async with scripted(tmp_path, "s1", "s2", pool=f'{ONE}"1m"', sticky=BY_COOKIE) as rig:
        client, backend = await rig.asked(get())
        await backend.say(ok())
        cookie = (await client.message())["Set-Cookie"].partition(b";")[0]
        asked = get(b"/", b"Cookie: " + cookie)
        await client.ask(backend, asked)
        others = [await rig.exchange(asked) for _ in range(2)]
        await eventually(lambda: len(rig.backend().capacity.waiting) == 2)
        if state == "down":
            rig.backend().set_healthy(False)
        else:
            rig.backend().set_admin_state(BackendState.MAINTENANCE)
        for other in others:
            elsewhere = await rig.accept_request("s2")
            await elsewhere.answer(other, b"s2", b"Connection: close")
        await backend.answer(client, b"s1")


@pytest.mark.parametrize("sticky", ["", BY_COOKIE])
async def test_a_client_without_a_session_goes_to_the_first_backend_with_room(tmp_path, sticky):
    async with scripted(tmp_path, "s1", "s2", pool=f'{ONE}"1m"', sticky=sticky) as rig:
        first = [await rig.exchange(get()) for _ in range(2)]
        s1, s2 = await rig.accept("s1"), await rig.accept("s2")
        for backend in (s1, s2):
            await backend.message()
        others = [await rig.exchange(get()) for _ in range(3)]
        await eventually(
            lambda: sum(q.waiting for q in rig.plane.stats.counters.queues.values()) == 3
        )
        for _ in others:
            await s2.say(ok(b"s2"))
            await s2.message()
        await s2.say(ok(b"s2"))
        for other in others:
            assert (await other.message()).body == b"s2"
        await s1.say(ok(b"s1"))
        assert {(await client.message()).body for client in first} == {b"s1", b"s2"}


@pytest.mark.parametrize("protocol", ["http", "tcp"])
async def test_a_waiting_client_takes_a_slot_that_another_process_frees(tmp_path, protocol):
    async with scripted(tmp_path, "s1", "s2", pool=f'{ONE}"1h"', protocol=protocol) as rig:
        backends = [rig.backend("s1"), rig.backend("s2")]
        for backend in backends:
            backend.enter()
        await rig.exchange(get())
        await eventually(lambda: any(backend.capacity.waiting for backend in backends))
        other, awaited = sorted(backends, key=lambda backend: len(backend.capacity.waiting))
        other.connections -= 1  # Unlike `leave`, this wakes no queue.
        await rig.accept_request(other.name)
        awaited.leave()


async def test_the_streams_of_a_backend_that_speaks_http2_count_one_by_one(tmp_path):
    async with before_http2(tmp_path, pool='max_connections = 2\nqueue_timeout = "1m"') as rig:
        client = await client_of(rig)
        for _ in range(3):
            await client.ask()
        backend = await accepted(rig)
        streams = [(await backend.request())[0] for _ in range(2)]
        await eventually(lambda: len(rig.backend().capacity.waiting) == 1)
        for stream in streams:
            await backend.say(stream)
        await backend.say((await backend.request())[0])
        for _ in range(3):
            await client.next(events.StreamEnded)
        assert rig.backend().connections == 0


async def test_a_reload_without_the_limit_lets_all_in(tmp_path):
    async with scripted(tmp_path, pool=f'{ONE}"1m"') as rig:
        await rig.asked(get())
        waiting = await rig.exchange(get())
        await eventually(lambda: rig.backend().is_full)
        await rig.reload(("max_connections = 1", ""))
        backend = await rig.accept_request()
        await backend.answer(waiting)


@pytest.mark.parametrize("is_same_server", [True, False])
async def test_a_tunnel_of_a_replaced_backend_keeps_its_slot_at_that_server(
    tmp_path, is_same_server
):
    async with scripted(tmp_path, pool=f'{ONE}"1m"') as rig:
        ends = await tunnel(rig)
        backend_id, port = ("app", "s1"), rig.origins["s1"].port
        counts = BackendCounts(
            Mock(),
            Mock(),
            backends=lambda: iter([(backend_id, rig.backend())]),
            find_backend=lambda *_: rig.backend(),
            counters=Mock(),
        )
        in_use = [(backend_id, rig.backend())]
        await rig.reload(more=f"health = {{ port = {port} }}")
        counts.keep_counting_replaced(in_use)
        rig.add_backend("new")
        new_port = rig.origins["new"].port
        option = "port = " if is_same_server else "127.0.0.1:"
        await rig.reload((f"{option}{port}", f"{option}{new_port}"))
        counts.keep_counting_replaced([])
        assert rig.backend().is_full == is_same_server
        assert rig.backend().load == counts.connections()[backend_id] == is_same_server

        waiting = await rig.exchange(get())
        await waiting.silent()
        for end in ends:
            await end.close()
        await (await rig.accept_request("s1" if is_same_server else "new")).answer(waiting)
        assert counts.connections() == {backend_id: 0}
        assert not rig.backend().predecessors
