"""The addresses that a test from this machine says nothing about."""

from meshlb.cli.local_shortcuts import local_address_warnings
from tests.peers.harness.network import Network


def test_only_an_own_address_outside_loopback_gets_a_warning():
    with Network() as network:
        own, other = network.host(), network.host()
        with own.entered():
            (warning,) = local_address_warnings([own.address, other.address, "127.0.0.1"])
    assert own.address in warning
