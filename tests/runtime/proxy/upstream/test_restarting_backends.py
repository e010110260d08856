"""Backends that restart: their sessions wait for them, and leave those that are gone."""

import socket
from pathlib import Path

import pytest
import trio
import trio.testing

from meshlb.model import PoolName
from tests.runtime.proxy.http2_end import accepted, before_http2
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import eventually, running, scripted
from tests.runtime.proxy.sticky import BY_ADDRESS, BY_HEADER, KEYED, request_waits, stranded_client
from tests.runtime.proxy.tunnels.opening import RFC_WEBSOCKET
from tests.runtime.proxy.wire import Origin, Wire


@pytest.mark.parametrize(
    "request_",
    [get(b"/", KEYED), post(b"order", KEYED), get(b"/", KEYED, *RFC_WEBSOCKET)],
    ids=["get", "post", "websocket"],
)
async def test_a_session_stays_at_a_backend_that_restarts(tmp_path: Path, request_: bytes):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        client = await stranded_client(rig)
        await client.say(request_)
        await request_waits(rig)
        rig.origins["s1"].open()
        backend = await rig.accept("s1")
        assert (await backend.message()).raw.endswith(request_.partition(b"\r\n\r\n")[2])
        await backend.answer(client)
        assert [claim.moved_from for claim in rig.table.claims] == [""]
        assert rig.plane.stats.counters.redispatches == 0


async def test_all_that_wait_go_on_once_one_of_them_has_got_through(tmp_path: Path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        clients = [await stranded_client(rig)]
        clients += [await rig.client() for _ in range(30)]
        for client in clients:
            await client.say(get(b"/", KEYED))
        await request_waits(rig)
        rig.origins["s1"].open()
        for _ in clients:
            await (await rig.accept_request("s1")).say(ok(b"s1"))
        assert {(await client.message()).body for client in clients} == {b"s1"}


async def test_a_request_waits_for_the_only_backend(tmp_path: Path):
    async with scripted(tmp_path) as rig:
        rig.origins["s1"].close()
        client = await rig.exchange(get())
        await request_waits(rig)
        rig.origins["s1"].open()
        await (await rig.accept_request()).answer(client)


async def test_new_visitors_wait_rather_than_begin_at_a_backup(tmp_path: Path):
    own = {"s2": "backup = true\n"}
    async with scripted(tmp_path, "s1", "s2", own=own) as rig:
        rig.origins["s1"].close()
        client = await rig.exchange(get())
        await request_waits(rig)
        rig.origins["s1"].open()
        await (await rig.accept_request("s1")).answer(client)


async def test_a_connection_stays_at_a_backend_that_restarts(tmp_path: Path):
    async with scripted(tmp_path, "s1", "s2", protocol="tcp", sticky=BY_ADDRESS) as rig:
        first = await rig.exchange(b"hello")
        backend = await rig.accept("s1")
        await backend.hear(b"hello")
        await backend.close()
        await first.close()
        rig.origins["s1"].close()
        again = await rig.exchange(b"again")
        await request_waits(rig)
        rig.origins["s1"].open()
        await (await rig.accept("s1")).hear(b"again")
        await again.close()


async def test_a_request_by_http2_waits_for_a_backend_that_restarts(tmp_path: Path):
    async with before_http2(tmp_path) as rig:
        rig.origins["s1"].close()
        client = await rig.exchange(get())
        await request_waits(rig)
        rig.origins["s1"].open()
        backend = await accepted(rig)
        await backend.say((await backend.request())[0], b"back")
        assert (await client.message()).body == b"back"


async def test_a_request_waits_for_a_backend_with_a_host_name(tmp_path: Path):
    origin = Origin()
    async with running(tmp_path, {"s1": f"localhost:{origin.port}"}, sticky=BY_HEADER) as rig:
        await eventually(lambda: bool(rig.backend().endpoints))
        origin.close()
        client = await rig.exchange(get(b"/", KEYED))
        await eventually(lambda: rig.plane.stats.counters.connect_failures > 3)
        origin.open()
        backend = await origin.accept()
        await backend.message()
        await backend.answer(client)
        await client.close()
        await backend.close()
        origin.close()


async def test_a_request_waits_for_a_unix_socket_that_is_made_anew(tmp_path: Path):
    place = tmp_path / "app"
    with socket.socket(socket.AF_UNIX) as first:
        first.bind(str(place))
        first.listen()
        async with running(tmp_path, {"s1": f"unix:{place}"}) as rig:
            first.close()
            place.unlink()
            client = await rig.exchange(get())
            await request_waits(rig)
            with trio.socket.socket(socket.AF_UNIX) as again:
                await again.bind(str(place))
                again.listen()
                sock, _ = await again.accept()
                while not await sock.recv(1, socket.MSG_PEEK):  # A probe says nothing.
                    sock.close()
                    sock, _ = await again.accept()
                backend = Wire(trio.SocketStream(sock))
                await backend.answer(client)
                await backend.close()
                await client.close()


async def test_sessions_leave_a_backend_that_stays_away_and_only_the_first_one_waits(
    tmp_path: Path, unhurried: trio.testing.MockClock
):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        client, counters = await stranded_client(rig), rig.plane.stats.counters
        (at_s1,) = rig.table.pins.values()
        await client.say(get(b"/", KEYED))
        await (await rig.accept_request("s2")).answer(client, b"", b"Connection: close")
        tries = counters.connect_failures
        assert tries > 10
        key = rig.plane.pools[PoolName("app")].chooser.sessions.find_by_text(b"other", 0)[0].key
        rig.table.pins[key] = at_s1
        await client.say(get(b"/", b"X-Key: other"))
        await (await rig.accept_request("s2")).answer(client)
        assert counters.connect_failures <= tries + 2
        assert [claim.moved_from for claim in rig.table.claims] == ["", "s1", "s1"]


async def test_sessions_leave_a_backend_that_health_checks_have_found_down(tmp_path: Path):
    health = 'interval = "50ms"\ntimeout = "1s"\nfall = 2'
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER, health=health) as rig:
        client = await rig.exchange(get(b"/", KEYED))
        await (await rig.accept_request("s1")).answer(client)
        rig.origins["s1"].close()
        await client.say(get(b"/", KEYED))
        await (await rig.accept_request("s2")).answer(client)
        assert not rig.backend("s1").healthy
