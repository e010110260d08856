"""Other machines that have an address of this one, asked for on a real network."""

import os
import socket
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from ipaddress import ip_address

import pytest
import trio

from meshlb.net.addresses.neighbours import (
    _MESSAGE_BYTES_MAX,
    NeighbourMachine,
    Neighbours,
    _arp_frame,
    _open_arp_socket,
    _receive,
    own_hardware_addresses,
)
from tests.peers.harness.backends import tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Host, Network

AT_BOTH = {32: "10.77.0.9/24", 128: "2001:db8::9/64"}
"""What the second interface has, by the length of the address that is looked for."""

NODAD = {32: "", 128: " nodad"}


LOOKED_FOR = [("10.77.0.101", 32), ("2001:db8::101", 128)]


def other(host: Host, address: str) -> NeighbourMachine | None:
    """Who else has an address, as `host` finds out."""
    neighbours = Neighbours()
    with host.entered(), closing(neighbours):
        index = socket.if_nametoindex("eth0")
        return trio.run(neighbours.probe, ip_address(address), index)


def wait_for_ipv6(host: Host) -> None:
    """The kernel looks for duplicates of its own address first, and asks nobody until then."""

    def is_there() -> bool:
        with host.entered():
            shown = subprocess.check_output(
                [tool("ip"), "-6", "address", "show", "dev", "eth0"], text=True
            )
        return "fe80::" in shown and "tentative" not in shown

    wait_until(is_there, "the address of the interface can be used")


@pytest.mark.parametrize(("address", "length"), LOOKED_FOR)
def test_a_machine_that_has_the_same_address_is_found_and_this_one_is_not(
    address: str, length: int
) -> None:
    with Network() as network:
        here, stranger, spare = [network.host() for _ in range(3)]
        here.ip(f"address add {address}/{length} dev eth0{NODAD[length]}")
        # A second interface of the same machine, at the same network, answers for it as well.
        place = f"/proc/{os.getpid()}/fd/{here.descriptor}"
        spare.ip("link set eth0 down", f"link set eth0 name eth1 netns {place}")
        here.ip("link set eth1 up", f"address add {AT_BOTH[length]} dev eth1{NODAD[length]}")
        wait_for_ipv6(here)
        assert other(here, address) is None
        stranger.ip(f"address add {address}/{length} dev eth0{NODAD[length]}")
        assert other(here, address) == NeighbourMachine(
            stranger.hardware_address, has_address=True, has_lower_mac=False
        )


@pytest.mark.parametrize("address", [address for address, _ in LOOKED_FOR])
def test_two_machines_that_want_an_address_hear_of_each_other(address: str) -> None:
    with Network() as network, ThreadPoolExecutor() as threads:
        first, second = [network.host() for _ in range(2)]
        for host in (first, second):
            wait_for_ipv6(host)
        found, hosts = [], [first, second]
        while len(found) < 2:  # The host that asks first hears the other one.
            hosts.reverse()
            earlier = threads.submit(other, hosts[0], address)
            time.sleep(0.1)
            answers = other(hosts[1], address), earlier.result()
            found = [*{*found, *answers} - {None}]
        assert sorted(found) == [
            NeighbourMachine(first.hardware_address, has_address=False, has_lower_mac=True),
            NeighbourMachine(second.hardware_address, has_address=False, has_lower_mac=False),
        ]


@pytest.mark.parametrize("address", [address for address, _ in LOOKED_FOR])
def test_a_client_that_looks_for_an_address_does_not_want_it(address: str) -> None:
    with Network() as network, ThreadPoolExecutor() as threads:
        here, client = [network.host() for _ in range(2)]
        client.ip("address add 2001:db8::9/64 dev eth0 nodad")
        wait_for_ipv6(here)
        found = threads.submit(other, here, address)
        while not found.done():
            with (
                client.entered(),
                socket.socket(
                    socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM
                ) as sock,
            ):
                sock.sendto(b"", (address, 9))
            time.sleep(0.01)
        assert found.result() is None


def test_a_machine_of_another_vlan_is_no_neighbour() -> None:
    """The port also carries that VLAN, and the kernel hands on its frames without their tags."""
    address = "10.77.0.101"
    with Network() as network, ThreadPoolExecutor() as threads:
        here, stranger = [network.host() for _ in range(2)]
        own = bytes.fromhex(stranger.hardware_address.replace(":", ""))
        request = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
        request += own + ip_address(address).packed + bytes(6) + ip_address("10.77.0.254").packed
        tagged = b"\xff" * 6 + own + struct.pack("!HHH", 0x8100, 20, 0x0806) + request
        found = threads.submit(other, here, address)
        with stranger.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
            link.bind(("eth0", 0))
            while not found.done():
                link.send(tagged)
                time.sleep(0.01)
        assert found.result() is None


@pytest.mark.parametrize("address", [address for address, _ in LOOKED_FOR])
def test_a_machine_at_another_interface_is_no_neighbour(address: str) -> None:
    with Network() as network, Network() as others, ThreadPoolExecutor() as threads:
        here, spare, stranger = network.host(), others.host(), others.host()
        place = f"/proc/{os.getpid()}/fd/{here.descriptor}"
        spare.ip("link set eth0 down", f"link set eth0 name eth1 netns {place}")
        here.ip("link set eth1 up")
        stranger.ip(f"address add {address}/{dict(LOOKED_FOR)[address]} dev eth0")
        wait_for_ipv6(here)
        wait_for_ipv6(stranger)
        found = threads.submit(other, here, address)
        with closing(Neighbours()) as neighbours, stranger.entered():
            index = socket.if_nametoindex("eth0")
            while not found.done():
                neighbours.announce(ip_address(address), index)
                time.sleep(0.01)
        assert found.result() is None


def test_known_machines_answer_for_their_own_addresses_and_others_are_heard() -> None:
    with Network() as network, closing(Neighbours()) as neighbours:
        here, there, client = [network.host() for _ in range(3)]
        there.ip("address add 2001:db8::9/64 dev eth0 nodad")
        wait_for_ipv6(here)

        async def answering() -> dict[str, str]:
            hosts = [there.address, "2001:db8::9", "10.77.0.99", "2001:db8::99", here.address]
            return await neighbours.resolve(hosts, index, ip_address(here.address), 1.0)

        with here.entered():
            index = socket.if_nametoindex("eth0")
            found = trio.run(answering)
            assert found == dict.fromkeys([there.address, "2001:db8::9"], there.hardware_address)
            with client.entered(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.sendto(b"", ("10.77.0.101", 9))  # It asks who has that address.
            wait_until(
                lambda: trio.run(answering) and neighbours.recent_senders(index), "it is heard"
            )
        assert client.address in neighbours.recent_senders(index)


def test_a_machine_that_looks_for_an_ipv6_address_is_heard() -> None:
    with Network() as network, closing(Neighbours()) as neighbours:
        here, client = [network.host() for _ in range(2)]
        client.ip("address add 2001:db8::9/64 dev eth0 nodad")
        wanted = ip_address("2001:db8::101")

        def is_heard() -> bool:
            with client.entered(), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
                sock.sendto(b"", (str(wanted), 9))
            neighbours.listen(wanted, index)
            return "2001:db8::9" in neighbours.recent_senders(index)

        with here.entered():
            index = socket.if_nametoindex("eth0")
            wait_until(is_heard, "it is heard")


def test_an_interface_that_is_down_is_an_error() -> None:
    with Network() as network:
        host = network.host()
        host.ip("link set eth0 down")
        with pytest.raises(OSError, match="down"):
            other(host, "10.77.0.101")


def test_probing_an_interface_without_arp_is_an_error() -> None:
    with Network() as network:
        host = network.host()
        host.ip("link set eth0 arp off")
        with pytest.raises(OSError, match="eth0 does not support ARP"):
            other(host, "10.77.0.101")


def test_only_the_beginning_of_an_oversized_message_is_read() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.sendto(bytes(2 * _MESSAGE_BYTES_MAX), sock.getsockname())
        assert _receive(sock) == (bytes(_MESSAGE_BYTES_MAX), "")


@pytest.mark.parametrize(("address", "length"), LOOKED_FOR)
def test_only_the_announcement_of_another_machine_is_a_claim(address: str, length: int) -> None:
    ip = ip_address(address)

    def take(host: Host) -> None:
        host.ip(f"address add {address}/{length} dev eth0{NODAD[length]}")
        with host.entered(), closing(Neighbours()) as sender:
            sender.announce(ip, socket.if_nametoindex("eth0"))

    with Network() as network:
        here, stranger = network.host(), network.host()
        wait_for_ipv6(here)
        with here.entered(), closing(Neighbours()) as neighbours:
            index = socket.if_nametoindex("eth0")
            trio.run(neighbours.probe, ip, index, 0)
            take(here)
            assert not neighbours.was_claimed(ip, index)
            take(stranger)
            wait_until(lambda: neighbours.was_claimed(ip, index), "the claim is heard")


def test_a_truncated_arp_frame_is_ignored() -> None:
    frame = _arp_frame(b"\x02own..", bytes((10, 77, 0, 9)), bytes((10, 77, 0, 101)), operation=1)
    with Network() as network, (host := network.host()).entered():
        host.ip("link set lo up")
        with _open_arp_socket("lo") as sock:
            sock.setblocking(True)
            for length in range(15, len(frame)):
                sock.send(frame[:length])
                assert _receive(sock) == (b"", "")
            sock.send(frame)
            assert _receive(sock) == (frame, "10.77.0.9")


def test_an_interface_that_has_just_been_removed_is_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(999, "removed0")])
    assert own_hardware_addresses() == []


def test_a_probe_fails_while_its_interface_is_down_but_not_afterwards() -> None:
    with Network() as network, closing(Neighbours()) as neighbours:
        here = network.host()

        def probe() -> NeighbourMachine | None:
            with here.entered():
                index = socket.if_nametoindex("eth0")
                return trio.run(neighbours.probe, ip_address("10.77.0.101"), index, 0.01)

        assert probe() is None
        here.ip("link set eth0 down", "link set eth0 up")
        assert probe() is None
        here.ip("link set eth0 down")
        with pytest.raises(OSError, match="Network is down"):
            probe()
