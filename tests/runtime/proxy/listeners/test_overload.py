"""Real clients of a process that is behind: they wait, leave, and are served."""

import socket
import time

import pytest
import trio

from meshlb.core.load.adaptive_queue import LONG_WAIT_S
from meshlb.proxy.admission.overload_queue import SHED_CLIENT_LEFT, SHED_NO_CAPACITY
from meshlb.proxy.listeners.acceptor import ACCEPTS_PER_EVENT_MAX
from meshlb.proxy.listeners.handshakes import BROKEN_OFF
from tests.fakes.client_hellos import hello_of
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tls import NAME, TlsSite


async def test_a_client_that_has_left_behind_its_hello_gets_no_handshake(tmp_path):
    async with scripted(tmp_path, listener=TlsSite(tmp_path).listener) as rig:
        with socket.create_connection((rig.address.host, rig.address.port)) as client:
            client.sendall(hello_of(NAME))
            client.shutdown(socket.SHUT_WR)
            await eventually(lambda: rig.tally.handshakes_failed == {BROKEN_OFF: 1})
            with pytest.raises(ConnectionResetError):
                client.recv(1)


async def test_a_client_that_resets_in_the_middle_of_its_handshake_has_broken_it_off(tmp_path):
    async with scripted(tmp_path, listener=TlsSite(tmp_path).listener) as rig:
        for how in ("closes", "resets"):
            client = await rig.exchange(hello_of(NAME))
            await client.stream.receive_some(65_536)
            client.reset() if how == "resets" else await client.close()
        await eventually(lambda: rig.tally.handshakes_failed.total() == 2)
        assert rig.tally.handshakes_failed == {BROKEN_OFF: 2}


async def test_a_tls_client_waits_beyond_its_time_out_and_one_that_leaves_is_shed(tmp_path, busy):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, listener=site.listener + '\ntimeouts = { idle = "1s" }') as rig:
        async with busy(rig):
            staying, leaving = rig.connect_now(), rig.connect_now()
            for client in (staying, leaving):
                client.stream.socket._sock.sendall(hello_of(NAME))
            await eventually(lambda: rig.tally.waiting == 2)
            await leaving.close()
            await eventually(lambda: rig.tally.shed == {SHED_CLIENT_LEFT: 1})
            await trio.sleep(1.2)
        assert (await staying.stream.receive_some()).startswith(b"\x16")
        assert (rig.tally.waiting, rig.tally.waits.counts[-1]) == (0, 2)


async def test_the_request_of_a_client_that_has_left_the_queue_reaches_no_backend(tmp_path, busy):
    async with scripted(tmp_path) as rig:
        async with busy(rig):
            leaving, staying = await rig.exchange(get(b"/gone")), await rig.exchange(get(b"/here"))
            await eventually(lambda: rig.tally.waiting == 2)
            await leaving.close()
            await eventually(lambda: rig.tally.shed == {SHED_CLIENT_LEFT: 1})
        backend = await rig.accept_request()
        await backend.answer(staying, b"served", b"Connection: close")
        assert (rig.plane.stats.counters.connects, rig.tally.accepted) == (1, 2)


@pytest.mark.parametrize("cookies", [b"JSESSIONID=1", b"theme=dark; lb=1"])
async def test_a_plain_client_with_the_cookie_of_a_session_goes_first(tmp_path, busy, cookies):
    rules = '[{ by = "app-cookie", name = "JSESSIONID" }, { by = "cookie", name = "lb" }]'
    async with scripted(tmp_path, sticky=f"sticky = {rules}") as rig, busy(rig):
        for path, sent in (b"/new", b"theme=lb"), (b"/known", cookies):
            client = rig.connect_now()
            client.stream.socket._sock.sendall(get(path, b"Cookie: " + sent))
        await eventually(lambda: rig.tally.waiting == 2)
        rig.plane.stream_listeners[0].context.overload_queue._serve_next()
        backend = await rig.accept()
        await backend.hear(b"GET /known")


async def test_a_tcp_client_that_has_only_finished_sending_keeps_its_place(tmp_path, busy):
    async with scripted(tmp_path, protocol="tcp") as rig:
        async with busy(rig):
            client = await rig.exchange(b"all")
            await client.stream.send_eof()
            await eventually(lambda: rig.tally.waiting == 1)
            await trio.sleep(0.01)
        backend = await rig.accept()
        await backend.hear(b"all")
        assert not rig.tally.shed


async def test_a_connection_to_a_backend_waits_for_its_turn_outside_its_time_out(tmp_path, busy):
    """A client that needs no claim may connect in the turn in which it is admitted."""
    pool = 'connect_timeout = "1s"\nsticky = [{ by = "source-ip" }]'
    async with scripted(tmp_path, protocol="tcp", pool=pool) as rig:
        async with busy(rig):
            await rig.exchange(b"all")
            await eventually(lambda: rig.tally.waiting == 1)
            rig.downstreams[0].take_turn()
            await trio.sleep(1.1)
            assert rig.backend().connections == 1
            await rig.origins["s1"].nobody()
        await (await rig.accept()).hear(b"all")
        assert rig.plane.stats.counters.connect_failures == 0


async def test_a_drain_serves_the_clients_that_wait(tmp_path, busy):
    async with scripted(tmp_path) as rig, busy(rig):
        client = await rig.exchange(get())
        await eventually(lambda: rig.tally.waiting == 1)
        rig.plane.stream_listeners[0].drain()
        backend = await rig.accept_request()
        await backend.answer(client, b"served", b"Connection: close")


async def test_at_the_limit_the_oldest_client_makes_room_only_once_others_give_up(tmp_path, busy):
    async with scripted(tmp_path, listener="max_connections = 6") as rig, busy(rig):
        early = [await rig.exchange(get()) for _ in range(6)]
        await eventually(lambda: rig.tally.waiting == 6)
        await trio.sleep(LONG_WAIT_S)
        for _ in range(5):
            await rig.exchange(get())
        await eventually(lambda: rig.tally.pauses > 0)
        assert not rig.tally.shed
        for client in early[2:]:
            client.reset()
        await eventually(lambda: rig.tally.accepted == 5)
        assert rig.tally.shed == {SHED_CLIENT_LEFT: 4, SHED_NO_CAPACITY: 1}
        await early[0].gone()


async def test_clients_that_have_waited_long_in_the_kernel_move_to_the_queue(tmp_path):
    async with scripted(tmp_path) as rig:
        crowd = [rig.connect_now() for _ in range(3 * ACCEPTS_PER_EVENT_MAX)]
        time.sleep(2 * LONG_WAIT_S)  # noqa: ASYNC251 - the process has to stand still
        await eventually(lambda: rig.tally.accepted == len(crowd))
        assert rig.tally.waits.counts[-1] == 2 * ACCEPTS_PER_EVENT_MAX
