"""Pings and probes of ports, on the loopback of a network namespace."""

import socket
import time
from contextlib import closing
from pathlib import Path

import pytest

from meshlb.net.sockets.echo import EchoSocket, is_port_open
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Network


@pytest.mark.parametrize("groups", ["1 0", "0 0"], ids=["raw", "unprivileged"])
@pytest.mark.parametrize("ip", ["127.0.0.1", "::1"])
def test_pings_are_answered_until_the_interface_goes_down(ip: str, groups: str) -> None:
    with Network() as network, (host := network.host()).entered():
        if groups == "0 0":
            Path("/proc/sys/net/ipv4/ping_group_range").write_text(groups)
        with closing(EchoSocket(ip)) as sock:

            def is_good() -> bool:
                sock.send(2)
                time.sleep(0.05)  # A reader's delay is not part of a round trip.
                return sock.collect().is_good

            wait_until(is_good, "all pings are answered promptly")
            host.ip("address flush dev lo", "link set lo down")
            sock.send(2)
            assert sock.collect().lost == 4


def test_an_answer_that_misses_its_round_is_late_but_not_lost() -> None:
    with Network() as network:
        near, far = network.host(), network.host()
        near.ip(f"neighbour delete {far.address} dev eth0")
        with far.entered():  # Pings wait until their destination answers ARP.
            Path("/proc/sys/net/ipv4/conf/all/arp_ignore").write_text("8")
        with near.entered(), closing(EchoSocket(far.address)) as sock:
            for tries in Path("/proc/sys/net/ipv4/neigh").glob("*/mcast_solicit"):
                tries.write_text("1000")
            sock.send(1)
            assert sock.collect().lost == 2
            with far.entered():
                Path("/proc/sys/net/ipv4/conf/all/arp_ignore").write_text("0")
            wait_until(lambda: sock.collect().lost < 2, "a late answer is counted")


async def test_a_probe_of_a_port_leaves_no_client_to_accept() -> None:
    async def is_unseen() -> bool:
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.setblocking(False)
            assert await is_port_open(*server.getsockname(), timeout_s=60)
            try:
                server.accept()[0].close()
            except BlockingIOError:
                return True
            return False

    # The kernel completes the handshake if this process stalls.
    assert True in [await is_unseen() for _ in range(5)]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert await is_port_open(*closed.getsockname(), timeout_s=60) is False
        assert await is_port_open(*closed.getsockname(), timeout_s=60, if_refused=True)
