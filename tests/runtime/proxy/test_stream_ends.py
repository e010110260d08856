"""A stream that is cut must not look complete, and one that is complete must not be cut."""

import socket
import ssl
from functools import partial

import pytest
import trio
import trio.testing

from meshlb.model import POSITIONS
from meshlb.tunnel.backend_closing import COMMAND_TTL_S
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import eventually, scripted
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.upstream.tls_backends import farm


@pytest.mark.parametrize("event", ["drain", "stop"])
async def test_a_tcp_tunnel_that_the_node_cuts_is_reset_at_both_sides(tmp_path, event):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client = await rig.exchange(b"the first half")
        backend = await rig.accept()
        await backend.hear(b"the first half")
        if event == "drain":
            rig.plane.backend_closing.close(rig.backend(), POSITIONS)
        else:
            await rig.plane.drain(timeout_s=0)
        await backend.broken()
        await client.broken()


async def test_a_drain_waits_a_while_for_a_reply_that_is_on_its_way(tmp_path, unhurried):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client = await rig.exchange(b"?", receive_bytes=2_048)
        await (await rig.accept()).say(bytes(12_000))
        (tunnel,) = rig.plane.tunnels
        await eventually(lambda: tunnel.downstream.undelivered_bytes > 0)
        rig.plane.backend_closing.close(rig.backend(), POSITIONS)
        await trio.sleep(COMMAND_TTL_S / 2)
        assert not tunnel.closed
        rig.plane.backend_closing.close(rig.backend(), POSITIONS)
        assert await client.broken() == bytes(12_000)
        await eventually(lambda: tunnel.closed)


async def test_a_cut_spares_the_direction_that_its_sender_has_finished(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        client = await rig.exchange(b"?", receive_bytes=2_048)
        backend = await rig.accept()
        await backend.say(bytes(12_000))
        await backend.stream.send_eof()
        (tunnel,) = rig.plane.tunnels
        await eventually(lambda: tunnel.downstream.fin_forwarded)
        tunnel.cut()
        assert await client.rest() == bytes(12_000)


@pytest.mark.parametrize("is_complete", [True, False])
async def test_a_tls_tunnel_ends_with_close_notify_only_if_its_sender_did(tmp_path, is_complete):
    site = TlsSite(tmp_path)
    strict = site.trust()
    strict.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    async with farm(tmp_path, site, protocol="tcp", listener=site.listener) as (rig, backends):
        client = await site.client(rig, context=strict)
        await client.say(b"?")
        backend = await backends.accept()
        await backend.say(b"some bytes")
        if is_complete:
            await backend.stream.aclose()
            assert await client.rest() == b"some bytes"
        else:
            backend.stream.socket.close()
            assert await client.broken() == b"some bytes"


@pytest.mark.parametrize("settings", [{"listener": "http2 = true"}], ids=["h2c"])
async def test_a_slow_http2_client_gets_its_last_response_from_a_node_that_leaves(rig):
    client = Http2Client((await rig.client(receive_bytes=2_048)).stream)
    client.h2.initiate_connection()
    stream = await client.ask()
    await (await rig.accept_request()).say(ok(bytes(12_000)))
    (connection,) = rig.downstreams
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(rig.plane.drain, timeout_s=NEVER_S))
        await eventually(lambda: connection.session.has_sent_goaway)
        await trio.testing.wait_all_tasks_blocked()
        client.h2.increment_flow_control_window(1)
        await client.flush()
        assert (await client.answer(stream)).body == bytes(12_000)


@pytest.mark.parametrize("has_begun", [True, False])
async def test_a_new_backend_connection_gets_keepalive_while_it_is_silent(
    tmp_path, unhurried, has_begun
):
    async with scripted(tmp_path) as rig:
        client = await rig.client()
        for _ in range(2):  # The C code carries a request once it has seen the like.
            await client.say(get())
            await (await rig.accept_request()).answer(client, b"", b"Connection: close")
        await client.say(get())
        backend = await rig.accept_request()
        if has_begun:
            await backend.say(head(b"HTTP/1.1 200 OK", b"Transfer-Encoding: chunked"))
            await client.head()
        await trio.sleep(20)
        (exchange,) = rig.downstreams[0].exchanges
        assert exchange.upstream.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
