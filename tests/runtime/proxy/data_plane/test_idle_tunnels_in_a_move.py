"""A new tunnel delays the move of its address while an answer is due, and not while it is idle."""

import socket
import ssl

import pytest
import trio

from meshlb.net.stream import ADDRESS_MOVE_IDLE_S
from meshlb.proxy.data_plane import address_draining
from meshlb.proxy.data_plane.address_draining import drain_addresses
from meshlb.tunnel.tunnel import TunnelEnd
from tests.fakes.client_hellos import hello_of
from tests.runtime.proxy.listeners.forward_proxy import ALLOW, Names, connect, forwarding, tunnel
from tests.runtime.proxy.rig import Rig, eventually, running, tcp
from tests.runtime.proxy.tls import NAME, TlsSite
from tests.runtime.proxy.tunnels.opening import silent_tcp_tunnel, tcp_tunnel
from tests.runtime.proxy.upgrade.successor import move, successor_of
from tests.runtime.proxy.wire import Wire

pytestmark = pytest.mark.usefixtures("either_way")

HERE = ["127.0.0.1"]
PATIENCE_S = 20.0
SERVER_HELLO = b"\x16\x03\x03\x00\x7a\x02"
"""The first bytes of a TLS server."""


@pytest.fixture
def settings() -> dict[str, str]:
    return {"protocol": "tcp"}


@pytest.fixture(autouse=True)
def always_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep tunnels new, however slow the machine is."""
    monkeypatch.setattr(address_draining, "NEW_TUNNEL_S", 3_600.0)


async def expect_move(rig: Rig) -> None:
    with trio.fail_after(PATIENCE_S):
        await drain_addresses(rig.plane, HERE, timeout_s=2 * PATIENCE_S)


async def expect_delay(rig: Rig) -> None:
    with trio.move_on_after(2 * ADDRESS_MOVE_IDLE_S) as waiting:
        await drain_addresses(rig.plane, HERE, timeout_s=PATIENCE_S)
    assert waiting.cancelled_caught, "expected the tunnel to delay the move, but it did not"


async def log_in(client: Wire, backend: Wire) -> None:
    for _ in range(3):
        await client.pass_to(backend, b"step")
        await backend.pass_to(client, b"ok")


async def test_a_connection_that_is_idle_after_its_login_does_not_delay_the_move(rig: Rig):
    client, backend = await tcp_tunnel(rig)
    await log_in(client, backend)
    await expect_move(rig)
    await client.pass_to(backend, b"it is open until the cut")


async def test_a_connection_on_which_nothing_was_sent_does_not_delay_the_move(rig: Rig):
    await silent_tcp_tunnel(rig)
    await eventually(lambda: len(rig.plane.tunnels) == 1)
    await expect_move(rig)


async def test_a_query_right_after_the_login_delays_the_move_until_its_answer(rig: Rig):
    client, backend = await tcp_tunnel(rig)
    await log_in(client, backend)
    await client.pass_to(backend, b"query")
    await expect_delay(rig)
    await backend.pass_to(client, b"rows")
    await expect_move(rig)


async def test_a_tunnel_at_rest_remembers_that_an_answer_is_due(rig: Rig):
    client, backend = await tcp_tunnel(rig)
    (found,) = rig.plane.tunnels
    await log_in(client, backend)
    await client.pass_to(backend, b"query")
    found.hibernate()
    await expect_delay(rig)


async def test_the_client_gets_time_for_its_next_step(rig: Rig, monkeypatch):
    monkeypatch.setattr(address_draining, "ADDRESS_MOVE_IDLE_S", 3_600.0)
    await log_in(*await tcp_tunnel(rig))
    await expect_delay(rig)


@pytest.mark.parametrize("is_greeted", [False, True])
async def test_a_one_way_sender_delays_the_move_only_while_it_is_new(
    rig: Rig, monkeypatch, is_greeted
):
    client, backend = await silent_tcp_tunnel(rig)
    if is_greeted:
        await backend.pass_to(client, b"hello")
    await client.pass_to(backend, b"a line for the log")
    await expect_delay(rig)
    monkeypatch.setattr(address_draining, "NEW_TUNNEL_S", 0.0)
    await expect_move(rig)


async def test_a_client_that_has_sent_its_fin_awaits_an_answer(rig: Rig):
    client, backend = await tcp_tunnel(rig)
    await log_in(client, backend)
    await client.fin()
    await backend.ended()
    await expect_delay(rig)


async def test_an_answer_that_the_client_has_yet_to_take_delays_the_move(rig: Rig):
    client = await rig.exchange(b"query", receive_bytes=4_096)
    backend = await rig.accept()
    await backend.hear(b"query")
    await backend.say(bytes(30_000))
    await expect_delay(rig)
    await client.exactly(30_000)
    await expect_move(rig)


async def test_a_client_hello_that_was_read_for_its_server_name_awaits_an_answer(tmp_path):
    async with tcp(tmp_path, listener='sni = [{ names = ["app.example"], pool = "app" }]') as rig:
        client = await rig.exchange(hello_of("app.example"))
        backend = await rig.accept()
        await expect_delay(rig)
        await backend.pass_to(client, b"server hello")
        await expect_move(rig)


async def test_with_tls_at_the_node_only_the_bytes_inside_count(tmp_path, site: TlsSite):
    async with tcp(tmp_path, listener=site.listener) as rig:
        client = await site.client(rig)
        await client.say(b"query")
        backend = await rig.accept()
        await expect_delay(rig)
        await backend.pass_to(client, b"rows")
        await expect_move(rig)


async def test_an_idle_tunnel_of_a_forward_proxy_does_not_delay_the_move(tmp_path):
    names = Names()
    names.answers = {"a.test": [["127.0.0.1"]]}
    async with forwarding(tmp_path, names, ALLOW) as rig:
        client, destination = await tunnel(rig, connect(rig, "a.test"))
        await client.pass_to(destination, b"query")
        await expect_delay(rig)
        await destination.pass_to(client, b"rows")
        await expect_move(rig)


async def test_a_tunnel_that_an_upgrade_has_moved_delays_the_move_until_its_answer(rig: Rig):
    client, backend = await tcp_tunnel(rig)
    await log_in(client, backend)
    await backend.silent()  # The next process has only the kernel's coarse times.
    await client.pass_to(backend, b"query")
    async with successor_of(rig) as successor:
        assert move(rig, successor) == 1
        await expect_delay(successor)
        await backend.pass_to(client, b"rows")
        await expect_move(successor)


async def expect_delay_after_tickets(rig: Rig, site: TlsSite, client: Wire, backend: Wire) -> None:
    """Send a POST right after the handshake, so that the server's session tickets follow it."""
    to_client, from_client, to_server, from_server = (ssl.MemoryBIO() for _ in range(4))
    context = site.trust(version=ssl.TLSVersion.TLSv1_3)
    client_tls = context.wrap_bio(to_client, from_client, server_hostname=NAME)
    server_tls = site.files.server_context().wrap_bio(to_server, from_server, server_side=True)

    async def carry(source: ssl.MemoryBIO, sender: Wire, receiver: Wire, sink: ssl.MemoryBIO):
        flight = source.read()
        assert flight
        await sender.pass_to(receiver, flight)
        sink.write(flight)

    with pytest.raises(ssl.SSLWantReadError):
        client_tls.do_handshake()
    await carry(from_client, client, backend, to_server)
    with pytest.raises(ssl.SSLWantReadError):
        server_tls.do_handshake()
    await carry(from_server, backend, client, to_client)
    client_tls.write(b"POST")
    await carry(from_client, client, backend, to_server)
    assert server_tls.read() == b"POST"
    await carry(from_server, backend, client, to_client)
    await expect_delay(rig)


@pytest.mark.parametrize("is_in_python", [False, True])
async def test_session_tickets_are_not_taken_for_an_answer(rig: Rig, site: TlsSite, is_in_python):
    client, backend = await silent_tcp_tunnel(rig)
    await eventually(lambda: len(rig.plane.tunnels) == 1)
    if is_in_python:
        await rig.plane.clients.tunnels_at(HERE)
    await expect_delay_after_tickets(rig, site, client, backend)


async def test_session_tickets_are_not_taken_for_an_answer_after_connect(tmp_path, site: TlsSite):
    names = Names()
    names.answers = {"a.test": [["127.0.0.1"]]}
    async with forwarding(tmp_path, names, ALLOW) as rig:
        await expect_delay_after_tickets(rig, site, *await tunnel(rig, connect(rig, "a.test")))


async def test_tls_that_was_routed_by_its_server_name_delays_the_move(tmp_path):
    async with tcp(tmp_path, listener='sni = [{ names = ["app.example"], pool = "app" }]') as rig:
        client = await rig.exchange(hello_of("app.example"))
        backend = await rig.accept()
        await backend.pass_to(client, SERVER_HELLO)
        await expect_delay(rig)


@pytest.mark.parametrize("is_in_python", [False, True])
async def test_a_login_that_switches_to_tls_does_not_delay_the_move(rig: Rig, is_in_python):
    client, backend = await tcp_tunnel(rig)
    await backend.pass_to(client, b"S")
    if is_in_python:
        await rig.plane.clients.tunnels_at(HERE)
    await client.pass_to(backend, hello_of("app.example"))
    await backend.pass_to(client, SERVER_HELLO)
    await log_in(client, backend)
    await expect_move(rig)


async def send_through_backlog(sender: Wire, receiver: Wire, end: TunnelEnd) -> None:
    """Pass one read's worth of bytes, the last of which wait in the backlog of `end`."""
    end.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
    await sender.say(bytes(30_000))
    await eventually(lambda: bool(end.backlog))
    await receiver.exactly(30_000)


async def test_an_answer_that_has_passed_through_a_backlog_is_not_due(rig: Rig):
    client = await rig.exchange(b"hi", receive_bytes=4_096)
    backend = await rig.accept()
    await backend.hear(b"hi")
    (found,) = await rig.plane.clients.tunnels_at(HERE)
    await log_in(client, backend)
    await send_through_backlog(backend, client, found.downstream)
    await expect_move(rig)


async def test_a_query_that_has_passed_through_a_backlog_awaits_its_answer(tmp_path):
    with trio.socket.socket(socket.AF_UNIX) as listening:
        await listening.bind(str(tmp_path / "db"))
        listening.listen()
        async with running(tmp_path, {"s1": f"unix:{tmp_path}/db"}, protocol="tcp") as rig:
            client = await rig.exchange(b"h")
            while True:  # A health check sends nothing.
                backend = Wire(trio.SocketStream((await listening.accept())[0]))
                if await backend.stream.receive_some(1):
                    break
                await backend.close()
            (found,) = await rig.plane.clients.tunnels_at(HERE)
            await log_in(client, backend)
            await send_through_backlog(client, backend, found.upstream)
            await expect_delay(rig)
            await client.close()
            await backend.close()
