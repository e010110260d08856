"""The limits on TLS handshakes at the Redis port, and the signs that a client has given up."""

import math
import socket
import ssl
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from struct import pack

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.config.loader import load
from meshlb.redis.clients import server
from meshlb.redis.clients.liveness import GAVE_UP_S, StallDetector, TlsClientLiveness
from meshlb.redis.clients.tls import HANDSHAKE_TIMEOUT_S, RedisTls
from meshlb.redis.protocol import resp
from tests.fakes.values import ValuesInMemory
from tests.runtime.redis.kit import connected, request, serving
from tests.unit.cli.setup.first_steps import NODE, made_files


async def test_stalled_handshakes_make_room_and_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mock_clock: trio.testing.MockClock
) -> None:
    # A client in its handshake takes two places, one for each of its descriptors. So there is room
    # for two clients, and the third evicts the oldest.
    monkeypatch.setattr(server, "UNAUTHENTICATED_MAX", 4)
    made_files(tmp_path)
    table = 'redis = { bind = "127.0.0.1:0", tls = { issuer_file = "issuer.pem" } }'
    (tmp_path / "node.toml").write_text(NODE + table)
    tls = RedisTls.read(load(tmp_path / "node.toml"))
    trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    async with serving(tls=tls) as address, AsyncExitStack() as stack:
        clients = []
        for _ in range(3):
            clients.append(await stack.enter_async_context(connected(address)))
            await trio.testing.wait_all_tasks_blocked(0.01)
        oldest, stalled, honest = clients
        assert await oldest.read_to_the_end() == b""
        await stalled.stream.send_all(b"\x16")  # Only the first byte of a ClientHello.
        secure = trio.SSLStream(honest.stream, trust, server_hostname="localhost")
        await secure.do_handshake()
        # Twice the time-out passes in steps of 0.1 s. The node would take one long jump for a stall
        # of its own, and not count it.
        for _ in range(int(20 * HANDSHAKE_TIMEOUT_S)):
            await secure.send_all(b"PING\r\n")
            assert await secure.receive_some() == b"+PONG\r\n"
            mock_clock.jump(0.1)
        assert await stalled.read_to_the_end() == b""


@pytest.mark.parametrize("pause_s", [GAVE_UP_S / 4, 1.5 * GAVE_UP_S])
async def test_a_request_that_is_still_unread_counts_as_the_last_one(pause_s: float) -> None:
    """A client has given up if it closes `GAVE_UP_S` or more after its last request.

    The kernel sees close_notify as data too, but the pause must be measured from the request.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()) as client,
        listening.accept()[0] as sock,
    ):
        # The server has read nothing: neither the end of the stream nor any request.
        liveness = TlsClientLiveness(
            sock, StallDetector(), has_ended=lambda: False, earliest_request_at=lambda: -math.inf
        )
        began_at = trio.current_time()
        client.sendall(b"request")
        assert liveness.is_waiting()
        await trio.sleep(pause_s)
        client.sendall(b"close_notify")
        client.shutdown(socket.SHUT_WR)
        is_waiting = liveness.is_waiting()
        elapsed_s, nearly_given_up_s = trio.current_time() - began_at, 0.8 * GAVE_UP_S
        if pause_s < nearly_given_up_s < elapsed_s:
            pytest.skip("the machine is too busy for a short pause")
        assert is_waiting == (pause_s < GAVE_UP_S)


@pytest.mark.parametrize("has_tls", [True, False])
@pytest.mark.parametrize("last", [b"", b"BLPOP jobs 0\r\n" + 3_000 * b"PING\r\n"], ids=len)
async def test_a_client_that_closes_without_reading_loses_no_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_tls: bool, last: bytes
) -> None:
    monkeypatch.setattr("meshlb.redis.clients.liveness.GAVE_UP_S", 600)  # The machine may be busy.
    monkeypatch.setattr("meshlb.redis.clients.connection.ORPHANED_S_MAX", 600)
    made_files(tmp_path)
    table = '[redis]\nbind = "127.0.0.1:0"\ntls = {issuer_file = "issuer.pem", allow_plain = true}'
    (tmp_path / "node.toml").write_text(NODE + table)
    tls = RedisTls.read(load(tmp_path / "node.toml"))
    trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    async with serving(values=ValuesInMemory(), tls=tls) as address:

        def connect() -> socket.socket:
            sock = socket.create_connection((address.host, address.port))
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return trust.wrap_socket(sock, server_hostname="localhost") if has_tls else sock

        with await trio.to_thread.run_sync(connect) as sock:
            sock.sendall(300 * b"PING\r\nINCR count\r\n" + last)
        async with connected(address) as reader:
            with trio.fail_after(20):
                while b"300" not in await reader.ask("GET", "count"):  # noqa: ASYNC110  # Polls.
                    await trio.sleep(0.01)


@pytest.mark.parametrize(
    "command",
    [
        b"BLPOP jobs 0",
        b"BLMOVE jobs taken LEFT RIGHT 0",
        b"BZPOPMIN jobs 0",
        b"XREAD BLOCK 0 STREAMS jobs $",
        b"SUBSCRIBE news",
        b"MULTI\r\nINCR count",
    ],
)
async def test_a_reset_during_a_command_is_not_an_internal_error(command: bytes) -> None:
    with capture_logs() as logs:
        async with serving(values=ValuesInMemory()) as address:
            async with connected(address) as worker:
                await worker.stream.send_all(command + b"\r\n")
                await trio.testing.wait_all_tasks_blocked(0.02)
                worker.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", 1, 0))
            await trio.testing.wait_all_tasks_blocked(0.02)
    assert [line for line in logs if "internal error" in line["event"]] == []


async def test_requests_behind_the_blocking_command_of_a_lost_client_do_not_run() -> None:
    async with serving(values=(values := ValuesInMemory())) as address:
        with socket.create_connection((address.host, address.port)) as sock:
            sock.sendall(b"INCR before\r\nBLPOP turn 0\r\nINCR behind\r\n")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, pack("ii", 1, 0))
            await trio.testing.wait_all_tasks_blocked(0.02)
        await trio.testing.wait_all_tasks_blocked(0.02)
    assert len(values.stored) == 1


async def test_requests_of_a_client_that_has_closed_do_not_begin_late(monkeypatch) -> None:
    monkeypatch.setattr("meshlb.redis.clients.connection.ORPHANED_S_MAX", 0.1)
    values, held = ValuesInMemory(), []
    change_soon = values.change_soon
    values.change_soon = lambda *words, **named: held.append(partial(change_soon, *words, **named))
    async with serving(values=values) as address:
        with socket.create_connection((address.host, address.port)) as sock:
            sock.sendall(b"PING\r\nPING\r\nSET first old\r\nPING\r\nSET second old\r\n")
        await trio.testing.wait_all_tasks_blocked(0.02)
        await trio.sleep(0.2)  # No majority answers.
        await trio.testing.wait_all_tasks_blocked(0.02)
        held.pop()()  # The first SET completes; the second must not begin now.
        await trio.testing.wait_all_tasks_blocked(0.02)
        late_changes = len(held)
        for release in held:  # Leave no request waiting when the server stops.
            release()
    assert late_changes == 0


@pytest.mark.parametrize("has_tls", [True, False])
async def test_a_subscriber_that_reads_late_gets_messages_and_replies_in_order(
    tmp_path: Path, has_tls: bool
) -> None:
    made_files(tmp_path)
    table = '[redis]\nbind = "127.0.0.1:0"\ntls = {issuer_file = "issuer.pem", allow_plain = true}'
    (tmp_path / "node.toml").write_text(NODE + table)
    async with (
        serving(tls=RedisTls.read(load(tmp_path / "node.toml"))) as address,
        connected(address) as ear,
        connected(address) as mouth,
    ):
        if has_tls:
            trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
            ear.stream = trio.SSLStream(ear.stream, trust, server_hostname="localhost")
        await ear.ask("HELLO", "3")
        await ear.ask("SUBSCRIBE", "news")
        texts = [b"%03d" % number * 20_000 for number in range(120)]  # The kernel holds fewer.
        for text in texts:
            assert await mouth.ask("PUBLISH", "news", text) == b":1\r\n"
        *pushes, own = (b">" + request("message", "news", text)[1:] for text in (*texts, b"own"))
        is_in_order = await ear.ask("PING") == b"".join(pushes) + b"+PONG\r\n"
        assert is_in_order
        await ear.stream.send_all(3 * (request("PING") + request("PUBLISH", "news", "own")))
        assert await ear.ask("PING") == 3 * (b"+PONG\r\n" + own + b":1\r\n") + b"+PONG\r\n"


async def test_a_long_reply_arrives_whole_and_before_the_next(tmp_path: Path) -> None:
    made_files(tmp_path)
    table = 'redis = { bind = "127.0.0.1:0", tls = { issuer_file = "issuer.pem" } }'
    (tmp_path / "node.toml").write_text(NODE + table)
    tls = RedisTls.read(load(tmp_path / "node.toml"))
    trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    page = bytes(range(250)) * 2_000
    async with serving(values=ValuesInMemory(), tls=tls) as address, connected(address) as client:
        client.stream = trio.SSLStream(client.stream, trust, server_hostname="localhost")
        await client.ask("SET", "page", page)
        assert await client.ask("MGET", *["page"] * 20) == resp.array([resp.bulk(page)] * 20)
