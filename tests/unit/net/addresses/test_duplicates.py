"""Duplicate address detection on a real network."""

from ipaddress import ip_interface

import trio

from meshlb.net.addresses.duplicates import machines_using
from tests.peers.harness.network import Network


def test_a_machine_without_arp_finds_no_user_of_an_address():
    with Network() as network:
        own, other = network.host(), network.host()
        asked = [ip_interface(other.address)]
        with own.entered():
            assert trio.run(machines_using, asked) == {other.address: other.hardware_address}
            own.ip("link set eth0 arp off")
            assert trio.run(machines_using, asked) == {}
