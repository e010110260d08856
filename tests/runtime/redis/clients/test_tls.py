"""The limits on TLS handshakes at the Redis port, and the signs that a client has given up."""

import math
import socket
import ssl
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio
import trio.testing

from meshlb.config.loader import load
from meshlb.redis.clients import server
from meshlb.redis.clients.liveness import GAVE_UP_S, StallDetector, TlsClientLiveness
from meshlb.redis.clients.tls import HANDSHAKE_S, RedisTls
from tests.runtime.redis.kit import connected, serving
from tests.unit.cli.setup.test_authority import NODE, make


async def test_stalled_handshakes_make_room_and_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mock_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(server, "STRANGERS_MAX", 4)
    make(tmp_path)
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
        await stalled.stream.send_all(b"\x16")
        secure = trio.SSLStream(honest.stream, trust, server_hostname="localhost")
        await secure.do_handshake()
        for _ in range(int(20 * HANDSHAKE_S)):  # The node would not count one long jump.
            await secure.send_all(b"PING\r\n")
            assert await secure.receive_some() == b"+PONG\r\n"
            mock_clock.jump(0.1)
        assert await stalled.read_to_the_end() == b""


@pytest.mark.parametrize("pause_s", [GAVE_UP_S / 4, 1.5 * GAVE_UP_S])
async def test_a_request_that_is_still_unread_counts_as_the_last_one(pause_s: float) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()) as client,
        listening.accept()[0] as sock,
    ):
        liveness = TlsClientLiveness(sock, StallDetector(), lambda: False, lambda: -math.inf)
        began_at = trio.current_time()
        client.sendall(b"request")
        assert liveness.is_waiting()
        await trio.sleep(pause_s)
        client.sendall(b"close_notify")
        client.shutdown(socket.SHUT_WR)
        is_waiting = liveness.is_waiting()
        if pause_s < 0.8 * GAVE_UP_S < trio.current_time() - began_at:
            pytest.skip("the machine is too busy for a short pause")
        assert is_waiting == (pause_s < GAVE_UP_S)
