"""Addresses that the kernel gives to an interface for a time, and what neighbours hear of them."""

import socket
import struct
import subprocess
import time
from collections.abc import Iterator
from ipaddress import ip_interface
from pathlib import Path

import pytest

from meshlb.core.addresses.holder import ADDRESS_LIFETIME_S
from meshlb.net.addresses.interfaces import (
    BridgePort,
    InterfaceAddress,
    InterfaceError,
    Interfaces,
    has_capability,
    interfaces_for,
    namespace_id,
    permanent_among,
)
from meshlb.net.addresses.neighbours import Neighbours
from tests.peers.harness.backends import tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Host, Network, spare_network

FLOATING = [ip_interface("10.77.0.101/24"), ip_interface("2001:db8::101/64")]


@pytest.fixture
def network() -> Iterator[Network]:
    # Tests change addresses from outside a host, through a socket that has to stay inside it.
    with spare_network(), Network() as made:
        yield made


@pytest.fixture
def host(network: Network) -> Host:
    made = network.host()
    made.ip("address add 2001:db8::1/64 dev eth0 nodad")
    return made


def entered_interfaces(host: Host) -> tuple[Interfaces, int]:
    """Those of a host, wherever this thread is later, and the number of the one at the network."""
    with host.entered():
        interfaces = Interfaces()
        interfaces.addresses()  # Its socket is opened with the first question, and stays here.
        return interfaces, socket.if_nametoindex("eth0")


def test_the_kernel_takes_an_address_away_that_nobody_renews(host: Host) -> None:
    with host.entered():
        interfaces = Interfaces()
        index = socket.if_nametoindex("eth0")
        own = interfaces.addresses()
    for _ in range(2):
        for address in FLOATING:
            interfaces.add(address, index, valid_s=1)
    there = {each.address for each in interfaces.addresses() if each.interface == index}
    assert there >= {ip_interface("10.77.0.101/32"), FLOATING[1], ip_interface("10.77.0.1/24")}
    gone = {address.ip for address in FLOATING}
    wait_until(
        lambda: not gone.intersection(each.address.ip for each in interfaces.addresses()),
        "they are gone",
    )
    assert {each.address for each in own} <= {each.address for each in interfaces.addresses()}
    interfaces.close()


def test_an_address_can_be_taken_back_and_twice_is_no_fault(host: Host) -> None:
    with host.entered():
        interfaces = Interfaces()
        index = socket.if_nametoindex("eth0")
        before = interfaces.addresses()
    for address in FLOATING:
        interfaces.add(address, index, valid_s=60)
        interfaces.remove(address, index)
        interfaces.remove(address, index)
    assert interfaces.addresses() == before
    with pytest.raises(InterfaceError, match="no such device"):
        interfaces.add(FLOATING[0], 99, valid_s=1)
    interfaces.close()


def test_an_interface_tells_its_gateways_and_neighbours(network: Network, host: Host) -> None:
    gateway = network.host()
    interfaces, index = entered_interfaces(host)
    assert interfaces.gateways(index) == []
    host.ip(
        f"route add default via {gateway.address}",
        "route add default via 2001:db8::2 dev eth0",
        f"neighbour replace 2001:db8::2 dev eth0 lladdr {gateway.hardware_address} nud stale",
    )
    wait_until(
        lambda: interfaces.gateways(index) == [gateway.address, "2001:db8::2"], "both are there"
    )
    assert {gateway.address, "2001:db8::2"} <= {*interfaces.neighbours(index)}
    assert interfaces.bridge_port(index, gateway.hardware_address) is None
    interfaces.close()


def test_a_bridge_tells_at_which_port_a_machine_is(network: Network, host: Host) -> None:
    """As at a host of virtual machines, whose cable is one port of several."""
    other = network.host()
    host.ip(
        "link add br0 type bridge forward_delay 0",
        "link set br0 up",
        "link set eth0 master br0",
    )
    interfaces, _ = entered_interfaces(host)
    with host.entered():
        index, cable = socket.if_nametoindex("br0"), socket.if_nametoindex("eth0")

    def port() -> BridgePort | None:
        with other.entered(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"", ("10.77.0.99", 9))
        return interfaces.bridge_port(index, other.hardware_address)

    wait_until(lambda: port() == BridgePort(cable, is_virtual=True), "it is heard at the cable")
    assert interfaces.bridge_port(index, "02:00:00:00:00:77") is None
    assert interfaces.addresses(), "the next question gets its own answer"
    interfaces.close()


def test_the_mode_of_a_macvlan_is_not_taken_for_a_vlan(host: Host) -> None:
    host.ip("link add link eth0 name top type macvlan mode bridge")
    interfaces, below = entered_interfaces(host)
    with host.entered():
        index = socket.if_nametoindex("top")
    assert interfaces._link(index) == ("macvlan", below, 0)
    interfaces.close()


@pytest.mark.parametrize("length", [8, 24, 25, 32])
def test_an_address_leaves_the_routes_of_its_machine_alone(host: Host, length: int) -> None:
    interfaces, index = entered_interfaces(host)
    with host.entered():
        before = routes()
        interfaces.add(ip_interface(f"10.77.0.101/{length}"), index, valid_s=60)
        assert routes() == before
    interfaces.close()


def routes() -> list[str]:
    """Where this machine sends packets to others."""
    said = subprocess.run([tool("ip"), "-4", "route"], capture_output=True, text=True, check=True)
    return said.stdout.splitlines()


def test_a_machine_keeps_its_own_address_that_was_set_after_a_floating_one(host: Host) -> None:
    """As where a network service begins anew while the node runs."""
    own = ip_interface("10.77.0.1/24")
    interfaces, index = entered_interfaces(host)
    host.ip("address flush dev eth0")
    interfaces.add(FLOATING[0], index, valid_s=60)
    host.ip(f"address add {own} dev eth0")
    interfaces.remove(FLOATING[0], index)
    assert [each.address for each in interfaces.addresses() if each.interface == index] == [own]
    interfaces.close()


def test_an_address_goes_whatever_network_an_earlier_process_gave_it(host: Host) -> None:
    host.ip("address add 10.77.0.101/24 dev eth0", "address add 2001:db8::101/80 dev eth0 nodad")
    interfaces, index = entered_interfaces(host)
    for address in FLOATING:
        interfaces.add(address, index, valid_s=60)
        interfaces.remove(address, index)
    gone = {address.ip for address in FLOATING}
    assert not gone.intersection(each.address.ip for each in interfaces.addresses())
    interfaces.close()


SECOND = "link add eth1 type veth peer name end1; link set eth1 up; link set end1 up"
ROUTED = "route add default via 10.77.0.254"
UNPLUGGED = "link set eth1 down"
ONLY_ROUTED = "address add 10.77.0.9/32 dev eth1; route add default dev eth1"


@pytest.mark.parametrize(
    ("commands", "listed", "permanent"),
    [
        ("", "10.77.0.1 2001:db8::1 10.77.0.9", "10.77.0.1 2001:db8::1"),
        ("link set eth0 down", "10.77.0.1", "10.77.0.1"),
        # From DHCP, and as clouds configure it.
        ("address add 10.9.0.1/24 dev eth0 valid_lft 600 preferred_lft 0", "10.9.0.1", "10.9.0.1"),
        ("address add 10.9.0.1/32 dev eth0", "10.9.0.1", "10.9.0.1"),
        # From keepalived or by hand, next to the machine's own.
        ("address add 10.77.0.9/24 dev eth0", "10.77.0.9", ""),
        ("address add 10.77.0.9/32 dev eth0", "10.77.0.9", ""),
        ("address add 10.77.0.9/16 dev eth0", "10.77.0.9", ""),
        ("address add 10.77.0.9/32 dev lo", "10.77.0.9", ""),
        ("address add 2001:db8::9/64 dev eth0 nodad", "2001:db8::9", ""),
        (f"{ROUTED}; {SECOND}; address add 10.77.0.9/24 dev eth1", "10.77.0.9", ""),
        # The other address does not replace the machine's own.
        ("address add 10.77.0.9/24 dev eth0", "10.77.0.1", "10.77.0.1"),
        ("address add 10.77.0.9/32 dev eth0", "10.77.0.1", "10.77.0.1"),
        (f"{SECOND}; address add 10.1.0.1/8 dev eth1", "10.77.0.1", "10.77.0.1"),
        (f"{ROUTED}; {SECOND}; address add 10.77.0.9/24 dev eth1", "10.77.0.1", "10.77.0.1"),
        ("address add 10.77.0.9/25 dev eth0", "10.77.0.1", "10.77.0.1"),
        (f"{SECOND}; address add 10.77.0.9/24 dev eth1; {UNPLUGGED}", "10.77.0.1", "10.77.0.1"),
        (f"{SECOND}; {ONLY_ROUTED}", "10.77.0.9", "10.77.0.9"),
        # The default route does not depend on the listed address.
        (f"{SECOND}; {ONLY_ROUTED}; address add 10.9.0.1/24 dev eth1", "10.77.0.9", ""),
        # A lost link does not make a copy permanent.
        ("address add 10.77.0.9/32 dev lo; link set eth0 down", "10.77.0.9", ""),
        ("address add 10.77.0.9/24 dev eth0; link set eth0 down", "10.77.0.9", ""),
        # Both are listed.
        ("address add 10.77.0.9/24 dev eth0", "10.77.0.1 10.77.0.9", "10.77.0.1"),
        ("address add 2001:db8::9/128 dev eth0 nodad", "2001:db8::1 2001:db8::9", "2001:db8::1"),
        (
            "address add 2001:db8::9/64 dev eth0 nodad",
            "2001:db8::1 2001:db8::9",
            "2001:db8::1 2001:db8::9",
        ),
    ],
)
def test_an_address_is_permanent_if_its_machine_needs_it(
    host: Host, commands: str, listed: str, permanent: str
) -> None:
    host.ip(*filter(None, commands.split("; ")))
    interfaces, _ = entered_interfaces(host)
    found = permanent_among([*map(ip_interface, listed.split())], interfaces.addresses())
    interfaces.close()
    assert sorted(found) == permanent.split()


def test_an_address_that_a_node_has_added_is_not_permanent_and_replaces_none(host: Host) -> None:
    own = ip_interface("2001:db8::1/64")
    interfaces, index = entered_interfaces(host)
    host.ip("address delete 10.77.0.1/24 dev eth0")
    there: list[InterfaceAddress] = []

    def are_added() -> bool:
        for address in FLOATING:
            interfaces.add(address, index, valid_s=ADDRESS_LIFETIME_S)
        there[:] = interfaces.addresses()
        return {each.ip for each in FLOATING} <= {each.address.ip for each in there}

    wait_until(are_added, "they are seen before they expire")
    interfaces.close()
    assert permanent_among(FLOATING, there) == []
    assert permanent_among([own], there) == [str(own.ip)]


def test_an_interface_without_a_link_has_no_place_for_an_address(
    network: Network, host: Host
) -> None:
    interfaces, index = entered_interfaces(host)
    everywhere = {str(address.ip): index for address in FLOATING}
    wait_until(
        lambda: interfaces_for(FLOATING, interfaces.addresses()) == everywhere, "all are there"
    )
    network.unplug(host)
    wait_until(lambda: interfaces_for(FLOATING, interfaces.addresses()) == {}, "nobody is there")
    network.plug(host)
    wait_until(lambda: interfaces_for(FLOATING, interfaces.addresses()) == everywhere, "and back")
    host.ip("link set eth0 down")
    assert interfaces_for(FLOATING, interfaces.addresses()) == {}, "an operator has taken it down"
    interfaces.close()


def test_neighbours_hear_where_an_address_is(network: Network, host: Host) -> None:
    neighbour = network.host()
    neighbour.ip("address add 2001:db8::2/64 dev eth0 nodad")
    with neighbour.entered():
        heard = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0003))
        heard.settimeout(60)
    with host.entered(), heard:
        interfaces, index = Interfaces(), socket.if_nametoindex("eth0")
        neighbours = Neighbours()
        for address in FLOATING:
            interfaces.add(address, index, valid_s=60)
            neighbours.announce(address.ip, index)
        interfaces.close()
        neighbours.close()
        frames = []
        deadline = time.monotonic() + 60
        while len(frames) < 3 and time.monotonic() < deadline:
            frame = heard.recv(2_048)
            if frame[12:14] == b"\x08\x06" or (frame[12:14] == b"\x86\xdd" and frame[54] == 136):
                frames.append(frame)
    own = bytes.fromhex(host.hardware_address.replace(":", ""))
    arp = [frame[14:42] for frame in frames[:2]]
    assert [struct.unpack_from("!H", each, 6)[0] for each in arp] == [1, 2]
    assert {(each[8:14], each[14:18], each[24:28]) for each in arp} == {
        (own, FLOATING[0].packed, FLOATING[0].packed)
    }
    advertisement = frames[2][54:]
    assert advertisement[4] & 0x20, "it overrides what they knew"
    assert (advertisement[8:24], advertisement[26:32]) == (FLOATING[1].packed, own)


def test_a_place_is_one_network_namespace(host: Host) -> None:
    here = namespace_id()
    assert here == namespace_id()
    with host.entered():
        assert namespace_id() != here


def test_a_process_that_may_not_see_its_kernel_is_at_a_place_of_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def hidden(path: Path) -> bytes:
        raise FileNotFoundError(path)

    with monkeypatch.context() as sandbox:
        sandbox.setattr(Path, "read_bytes", hidden)
        places = {namespace_id(), namespace_id()}
    assert len(places) == 2


def test_capabilities_are_read_as_the_kernel_has_them() -> None:
    status = Path("/proc/self/status").read_text()
    effective = int(status.partition("CapEff:")[2].split()[0], 16)
    assert [has_capability(number) for number in range(40)] == [
        bool(effective >> number & 1) for number in range(40)
    ]


def test_an_address_belongs_to_the_interface_with_the_narrowest_network_that_has_it():
    there = [
        InterfaceAddress(1, ip_interface("127.0.0.1/8")),
        InterfaceAddress(2, ip_interface("10.0.0.1/8")),
        InterfaceAddress(3, ip_interface("10.0.7.1/24")),
        InterfaceAddress(3, ip_interface("192.0.2.9/24")),
    ]
    wanted = ["10.0.7.101/24", "10.1.0.101/24", "192.0.2.9/24", "127.0.0.9/8"]
    places = interfaces_for([ip_interface(address) for address in wanted], there)
    assert places == {"10.0.7.101": 3, "10.1.0.101": 2}
