"""A plain TCP probe is hidden from its server, and closes normally if it is too late for that."""

import select
import socket
import time

import pytest
import trio

from meshlb.config.schema import HealthSettings
from meshlb.model import Address, UnixAddress
from meshlb.net.sockets.connecting import ACK_HELD_S_MAX
from meshlb.upstream.health.probe import probe
from tests.runtime.proxy.patience import PATIENCE_S

DEFAULT = HealthSettings.model_validate({"timeout": "1m"})


def assert_closed_normally(server: socket.socket) -> None:
    server.settimeout(PATIENCE_S)
    with server.accept()[0] as accepted:
        accepted.settimeout(PATIENCE_S)
        assert accepted.recv(1) == b""  # A reset would raise.


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_the_server_accepts_no_probe_unless_the_node_stalls(host: str) -> None:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family) as server:
        address = Address(host, server.getsockname()[1])
        unseen = 0
        with trio.fail_after(PATIENCE_S):
            while unseen < 50:
                began_at = time.monotonic()
                assert await probe(address, DEFAULT) == ""
                has_stalled = time.monotonic() - began_at > ACK_HELD_S_MAX / 2
                if select.select([server], [], [], 0)[0]:
                    assert has_stalled, "the server has accepted a probe"
                    assert_closed_normally(server)
                else:
                    unseen += 1


@pytest.mark.parametrize("stall_s", [0.13, 0.3], ids=["before the ACK", "after the ACK"])
async def test_the_probe_of_a_node_that_stalls_closes_normally(stall_s: float) -> None:
    class Staller(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            time.sleep(stall_s)

    with socket.create_server(("127.0.0.1", 0)) as server:
        trio.lowlevel.add_instrument(staller := Staller())
        try:
            assert await probe(Address(*server.getsockname()), DEFAULT) == ""
        finally:
            trio.lowlevel.remove_instrument(staller)
        assert_closed_normally(server)


async def test_a_probe_closes_normally_if_the_kernel_does_not_hold_back_the_ack(monkeypatch):
    monkeypatch.setattr(socket, "TCP_QUICKACK", 9_999)  # The kernel refuses this option.
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert await probe(Address(*server.getsockname()), DEFAULT) == ""
        assert_closed_normally(server)


async def test_a_probe_of_a_unix_socket_closes_normally(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)  # The whole path may be too long for a socket.
    with socket.create_server("app.sock", family=socket.AF_UNIX) as server:
        assert await probe(UnixAddress.at("app.sock"), DEFAULT) == ""
        assert_closed_normally(server)


async def test_a_probe_fails_once_clients_have_filled_the_accept_queue() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        address = Address(*server.getsockname())
        with socket.create_connection(server.getsockname()):
            await trio.lowlevel.wait_readable(server)
            quick = HealthSettings.model_validate({"timeout": "50ms"})
            assert await probe(address, quick) == "no answer within 0.05 s"
