"""How many members a cluster begins with, before anybody has a vote."""

from meshlb.core.membership.founding import VACANT_AFTER_S, Founding
from meshlb.model import Address
from tests.fakes.swim import address_of

ME = address_of("a")


def founding_of(*seeds, has_unresolved=False, size=0, size_before=0):
    founding = Founding(ME, size=size, size_before=size_before)
    founding.set_seeds(seeds, {ME}, has_unresolved=has_unresolved, size=None)
    return founding


def sought(founding, addresses, *, is_vacant):
    for at in (0.0, VACANT_AFTER_S):
        for address in addresses:
            founding.on_dial_failed(address, at, is_vacant=is_vacant)


def test_each_unmet_seed_address_is_counted_as_a_member():
    founding = founding_of(ME, address_of("b"), address_of("c"))
    assert founding.expected_size(known_count=1, live_count=1) == 3
    founding.on_member_found(address_of("b"))
    assert founding.expected_size(known_count=2, live_count=2) == 3
    founding.on_member_found(address_of("c"))
    assert founding.expected_size(known_count=3, live_count=3) == 3


def test_a_seed_address_is_not_counted_once_a_member_was_met_there():
    alias = Address("10.9.9.9", 7946)
    founding = founding_of(alias)
    founding.on_member_found(alias)
    founding.set_seeds([alias], {ME}, has_unresolved=False, size=None)
    assert founding.expected_size(known_count=1, live_count=1) == 1


def test_addresses_that_are_no_longer_to_join_by_are_not_missed():
    founding = founding_of(address_of("b"), address_of("c"))
    founding.set_seeds([], {ME}, has_unresolved=False, size=None)
    assert founding.expected_size(known_count=1, live_count=1) == 1


def test_a_lone_node_counts_an_unresolved_name_as_a_missing_member():
    founding = founding_of(has_unresolved=True)
    assert founding.expected_size(known_count=1, live_count=1) == 2
    assert founding.expected_size(known_count=2, live_count=2) == 2
    founding.set_seeds([], {ME}, has_unresolved=False, size=None)
    assert founding.expected_size(known_count=1, live_count=1) == 1


def test_second_addresses_are_not_counted_once_they_refuse_connections():
    """Three nodes with two addresses each, and a name that leads to all six."""
    second = [Address(f"10.0.9.{number}", 7946) for number in range(3)]
    founding = founding_of(ME, address_of("b"), address_of("c"), *second)
    sought(founding, second, is_vacant=True)
    assert founding.expected_size(known_count=1, live_count=1) == 6, "a node alone is the first"
    founding.on_member_found(address_of("b"))
    founding.on_member_found(address_of("c"))
    assert founding.expected_size(known_count=3, live_count=3) == 3


def test_silent_addresses_of_another_family_are_second_addresses_too():
    """Nodes with IPv4 that are listed with IPv6 addresses as well, which lead nowhere."""
    second = [Address(f"2001:db8::{number}", 7946) for number in range(2)]
    founding = founding_of(ME, address_of("b"), *second)
    founding.on_member_found(address_of("b"))
    sought(founding, second, is_vacant=False)
    assert founding.expected_size(known_count=2, live_count=2) == 2


def test_an_address_from_which_nothing_comes_back_may_lie_behind_a_cut():
    cut_off = [address_of(name) for name in "cde"]
    founding = founding_of(ME, address_of("b"), *cut_off)
    founding.on_member_found(address_of("b"))
    sought(founding, cut_off, is_vacant=False)
    assert founding.unmet_seeds(2) == set(cut_off)


def test_the_own_name_of_a_machine_may_lead_to_loopback_where_no_member_is():
    assert founding_of(Address("127.0.1.1", 7946)).expected_size(known_count=1, live_count=1) == 1


def test_an_operator_may_say_how_many_there_are_to_be():
    founding = founding_of(address_of("b"), address_of("c"), size=2)
    assert founding.expected_size(known_count=1, live_count=1) == 2
    assert founding.expected_size(known_count=3, live_count=3) == 3


def test_as_many_as_there_were_before_an_upgrade_are_waited_for():
    others = [address_of(name) for name in "cde"]
    founding = founding_of(*others, size_before=5)
    sought(founding, others, is_vacant=True)
    assert founding.expected_size(known_count=2, live_count=2) == 5


def test_seed_addresses_are_not_counted_once_the_members_are_known():
    founding = founding_of(address_of("b"), address_of("c"))
    founding.has_quorate_peer = True
    assert founding.expected_size(known_count=2, live_count=2) == 2
