from ipaddress import ip_interface

import pytest

from meshlb.testbed.machines import MachinesError, allocate_addresses, one_of_each_network


def own(*floating: str) -> list[str]:
    addresses = [ip_interface(address) for address in floating]
    return [str(address) for address in allocate_addresses(addresses[0], addresses)]


def test_machines_and_clients_have_addresses_that_do_not_float() -> None:
    assert own("10.0.0.253/24", "10.0.0.101/24") == [
        "10.0.0.254/24",
        "10.0.0.252/24",
        "10.0.0.251/24",
        "10.0.0.250/24",
    ]
    assert len(own("fd00::1/64")) == 4


def test_a_network_without_room_is_refused() -> None:
    assert len(own("10.0.0.1/29", "10.0.0.2/29")) == 4
    with pytest.raises(MachinesError, match="no room for 4 more"):
        own("10.0.0.1/29", "10.0.0.2/29", "10.0.0.3/29")


def test_addresses_without_a_network_of_their_own_are_in_one_that_has_room() -> None:
    floating = ["10.0.0.101/32", "10.0.0.102/30", "10.5.0.7/16", "2001:db8::5/128"]
    found = one_of_each_network([ip_interface(address) for address in floating])
    assert [str(each.network) for each in found] == ["10.0.0.0/24", "10.5.0.0/16", "2001:db8::/64"]
