"""Clients of an address that moves to another node go, and those of other addresses stay."""

import socket
from functools import partial

import pytest
import trio

from meshlb.net.sockets.tcp import local_host, unacked_bytes
from meshlb.net.stream import ADDRESS_MOVE_IDLE_S
from meshlb.proxy.data_plane.address_draining import (
    NEW_TUNNEL_S,
    close_after_response,
    count_flows,
    cut_addresses,
    drain_addresses,
    end_flows,
    keep_connections,
    wait_for_long_requests,
)
from tests.fakes.client_hellos import hello_of
from tests.runtime.proxy.http2_client import Http2Client, opened_websocket
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, eventually, running, scripted, tcp
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.tunnels.opening import CLOSE_REPLY, COME_BACK, goes_on, tcp_tunnel, tunnel

HERE = ["127.0.0.1"]
PATIENCE_S = 60.0


async def test_each_response_is_the_last_one_and_an_idle_client_may_still_ask(rig: Rig):
    client, backend = await rig.answered()
    close_after_response(rig.plane)
    await client.silent()
    await client.ask(backend, get(b"/2"))
    await backend.say(ok(b"two"))
    response = await client.message()
    assert (response.body, response["connection"]) == (b"two", b"close")
    newcomer = await rig.exchange(get(b"/3"))
    await backend.message()
    await backend.answer(newcomer, b"three")


async def test_an_idle_client_is_closed_and_a_request_in_progress_is_finished(rig: Rig):
    idle = await rig.client()
    client, backend = await rig.asked()
    close_after_response(rig.plane)
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(drain_addresses, rig.plane, HERE, timeout_s=PATIENCE_S))
            await idle.gone()
            await backend.answer(client, b"late")
            await client.close()
    keep_connections(rig.plane)
    again = await rig.exchange(get(b"/again"))
    await backend.message()
    await backend.answer(again)
    await again.silent()


async def test_an_address_waits_for_what_takes_long_and_not_for_what_comes_meanwhile(rig: Rig):
    await rig.client()
    client, backend = await rig.asked()

    async def has_long(so_long_s):
        looks.append(so_long_s)
        return await rig.plane.clients.has_request_older_than(so_long_s, HERE)

    looks = []
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            wait = partial(wait_for_long_requests, has_long, timeout_s=PATIENCE_S)
            nursery.start_soon(wait)
            await eventually(lambda: len(looks) >= 3)
            assert not await rig.plane.clients.has_request_older_than(0.0, ["127.0.0.2"])
            await backend.answer(client, b"late")
    await client.ask(backend, get(b"/2"))
    assert await rig.plane.clients.has_request_older_than(0.0, HERE)
    assert not await rig.plane.clients.has_request_older_than(PATIENCE_S, HERE)


async def test_a_client_that_takes_its_response_slowly_is_waited_for(rig: Rig):
    client, backend = await rig.asked(receive_bytes=4_096)
    await backend.say(ok(bytes(100_000)))
    await eventually(lambda: not rig.downstreams[0].backlog)
    assert await rig.plane.clients.has_request_older_than(0.0, HERE), "the kernel has the rest"
    await client.message()
    await eventually(lambda: not rig.downstreams[0].undelivered_bytes)
    assert not await rig.plane.clients.has_request_older_than(0.0, HERE)


async def test_a_response_that_is_still_in_the_kernel_ends_with_a_reset(rig: Rig):
    client, backend = await rig.asked(receive_bytes=4_096)
    await backend.say(ok(bytes(30_000)))
    await client.head()
    await eventually(lambda: not rig.downstreams[0].exchanges and not rig.downstreams[0].backlog)
    assert await rig.plane.clients.drain_at(HERE)
    assert await rig.plane.clients.drain_at(HERE), "the move waits for it"
    await cut_addresses(rig.plane, HERE, delivery_timeout_s=0)
    await client.broken()


@pytest.mark.usefixtures("either_way")
async def test_a_client_that_stays_after_its_last_response_does_not_delay_the_move(rig: Rig):
    close_after_response(rig.plane)
    client, _ = await rig.answered()
    await client.ended()
    await trio.sleep(ADDRESS_MOVE_IDLE_S)
    await eventually(lambda: not any(each.undelivered_bytes for each in rig.downstreams))
    await rig.plane.clients.drain_at(HERE)
    assert not rig.downstreams


@pytest.mark.usefixtures("either_way")
async def test_only_a_tls_handshake_that_has_begun_delays_the_move(tmp_path, site: TlsSite):
    async with scripted(tmp_path, listener=site.listener) as rig:
        silent, begun = await rig.client(), await rig.exchange(hello_of("app.example"))
        await begun.some(1)
        await rig.plane.clients.drain_at(HERE)
        assert len(rig.downstreams) == 1
        await silent.gone()


@pytest.mark.usefixtures("either_way")
async def test_a_tls_client_that_is_idle_after_its_handshake_does_not_delay_the_move(
    tmp_path, site: TlsSite
):
    async with scripted(tmp_path, listener=site.listener) as rig:
        close_after_response(rig.plane)
        await site.client(rig)
        await trio.sleep(2 * ADDRESS_MOVE_IDLE_S)
        await rig.plane.clients.drain_at(HERE)
        assert not rig.downstreams


async def test_clients_of_other_addresses_stay(rig: Rig):
    idle = await rig.client()
    await drain_addresses(rig.plane, ["127.0.0.2"], timeout_s=PATIENCE_S)
    await idle.silent()


async def test_websockets_are_told(rig: Rig):
    client, backend = await tunnel(rig)
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(drain_addresses, rig.plane, HERE, timeout_s=PATIENCE_S))
            await client.hear(COME_BACK)
            await client.pass_to(backend, CLOSE_REPLY)
            await backend.close()
            await client.gone()
            await client.close()


async def test_a_websocket_in_an_http2_stream_is_at_the_address_of_its_connection(tmp_path):
    sock = socket.create_server(("127.0.0.2", 0))
    sock.setblocking(False)
    async with scripted(tmp_path, listener="http2 = true", sockets={"web": sock}) as rig:
        client = await Http2Client.at(rig)
        _, backend = await opened_websocket(rig, client)
        await eventually(lambda: len(rig.plane.tunnels) == 1)
        assert await rig.plane.clients.count_long_lived(PATIENCE_S) == {"127.0.0.2": 1}
        await cut_addresses(rig.plane, ["127.0.0.2"], delivery_timeout_s=0)
        await backend.gone()


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.2"), (socket.AF_INET6, "::1")]
)
def test_the_local_address_of_either_family_is_recognised(family, host):
    with socket.create_server((host, 0), family=family) as sock:
        assert local_host(sock.fileno()) == host


async def test_only_a_new_tcp_connection_delays_the_move(tmp_path):
    async with tcp(tmp_path) as rig:
        client, backend = await tcp_tunnel(rig)
        (found,) = rig.plane.tunnels
        found.began_at += PATIENCE_S  # It stays new, however slow the machine is.
        with trio.move_on_after(0.2) as waiting:
            await drain_addresses(rig.plane, HERE, timeout_s=PATIENCE_S)
        assert waiting.cancelled_caught
        found.began_at -= PATIENCE_S + NEW_TUNNEL_S
        with trio.fail_after(PATIENCE_S):
            await drain_addresses(rig.plane, HERE, timeout_s=2 * PATIENCE_S)
        assert await goes_on(client, backend)


async def test_a_tcp_connection_is_reset_at_both_ends_only_with_its_own_address(tmp_path):
    async with tcp(tmp_path) as rig:
        client, backend = await tcp_tunnel(rig)
        native = rig.plane.tunnels.native.count
        assert await rig.plane.clients.count_long_lived(PATIENCE_S) == {"127.0.0.1": 1}
        await cut_addresses(rig.plane, ["127.0.0.2"], delivery_timeout_s=0)
        rig.plane.backend_closing.close(rig.backend(), 0, {b"another key"})
        assert rig.plane.tunnels.native.count == native, "it keeps the fast path"
        assert await goes_on(client, backend)
        await cut_addresses(rig.plane, HERE, delivery_timeout_s=0)
        await client.broken()
        await backend.broken()


async def test_a_slow_backend_gets_all_that_was_acknowledged_to_a_cut_client(tmp_path):
    async with tcp(tmp_path) as rig:
        client, backend = await tcp_tunnel(rig)
        (found,) = rig.plane.tunnels
        sent_bytes = 0
        is_blocked = False
        while not (is_blocked and found.upstream.backlog):
            with trio.move_on_after(0.05) as sending:
                sent_bytes += await client.stream.socket.send(bytes(65_536))
            is_blocked = sending.cancelled_caught
        acknowledged_bytes = sent_bytes - unacked_bytes(client.stream.socket)
        await cut_addresses(rig.plane, HERE, delivery_timeout_s=0)
        await client.broken()
        assert len(await backend.broken()) >= acknowledged_bytes


async def test_a_slow_client_gets_what_the_node_has_read_and_then_a_reset(rig: Rig):
    client, backend = await rig.asked(receive_bytes=4_096)
    await backend.say(ok(bytes(20_001))[:-1])
    await client.head()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(cut_addresses, rig.plane, HERE, delivery_timeout_s=PATIENCE_S))
        await backend.silent()
        assert len(await client.broken()) == 20_000
    await backend.gone()


@pytest.mark.parametrize("bind", ["127.0.0.1", "0.0.0.0"])
async def test_a_udp_flow_is_found_by_the_address_that_its_client_sends_to(tmp_path, bind):
    listening = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    listening.bind((bind, 0))
    with (
        trio.socket.socket(type=socket.SOCK_DGRAM) as backend,
        trio.socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        await backend.bind(("127.0.0.1", 0))
        ports = {"s1": backend.getsockname()[1]}
        settings = {"sockets": {"web": listening}, "health": 'protocol = "udp"\ntimeout = "50ms"'}
        async with running(tmp_path, ports, protocol="udp", **settings) as rig:
            host = "127.0.0.2" if bind == "0.0.0.0" else bind
            await client.sendto(b"value", (host, rig.address.port))
            while not await backend.recv(99):
                pass  # Probes are empty.
            native = rig.plane.listeners.current[0].clients.native
            native_before = len(native)
            assert await count_flows(rig.plane) == {host: 1}
            assert await rig.plane.clients.count_long_lived(0) == {}
            await cut_addresses(rig.plane, [host], delivery_timeout_s=0)
            await end_flows(rig.plane, ["127.0.0.3"])
            rig.plane.backend_closing.close(rig.backend(), 0, {b"another key"})
            assert len(native) == native_before, "it keeps the fast path"
            await end_flows(rig.plane, [host])
            assert not rig.backend().connections
