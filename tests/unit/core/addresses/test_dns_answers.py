import pytest

from meshlb.core.addresses.dns_answers import (
    NodeAddresses,
    NodeStanding,
    Reachability,
    best_addresses,
)

READY = NodeAddresses(("10.0.0.1", "2001:db8::1"), NodeStanding.READY, Reachability.REACHABLE)
ALSO_READY = NodeAddresses(("10.0.0.2",), NodeStanding.READY, Reachability.REACHABLE)
LESSER = NodeAddresses(("10.0.0.3",), NodeStanding.DEGRADED, Reachability.REACHABLE)
SUSPECT = NodeAddresses(("10.0.0.4",), NodeStanding.READY, Reachability.SUSPECT)
DEAD = NodeAddresses(("10.0.0.5", "2001:db8::5"), NodeStanding.READY, Reachability.DEAD)
DRAINING = NodeAddresses(("10.0.0.6",), NodeStanding.CLOSED, Reachability.REACHABLE)


def test_only_the_best_nodes_are_in_the_answer() -> None:
    places = [DRAINING, DEAD, SUSPECT, LESSER, READY, ALSO_READY]
    assert best_addresses(places, 4) == ("10.0.0.1", "10.0.0.2")
    assert best_addresses(places, 6) == ("2001:db8::1",)


@pytest.mark.parametrize(
    ("places", "named"),
    [
        ([DRAINING, DEAD, SUSPECT, LESSER], ("10.0.0.3",)),
        ([DRAINING, DEAD, SUSPECT], ("10.0.0.4",)),
        ([DRAINING, DEAD], ()),
    ],
)
def test_worse_nodes_are_in_the_answer_while_there_is_no_better_one(
    places: list[NodeAddresses], named: tuple[str, ...]
) -> None:
    assert best_addresses(places, 4) == named


def test_a_worse_node_is_used_if_the_better_ones_lack_the_address_family() -> None:
    six = NodeAddresses(("2001:db8::9",), NodeStanding.DEGRADED, Reachability.REACHABLE)
    assert best_addresses([ALSO_READY, six], 6) == ("2001:db8::9",)


def test_names_lost_adds_dead_members_to_the_answer() -> None:
    assert best_addresses([LESSER, DEAD, DRAINING], 4, include_unreachable=True) == (
        "10.0.0.3",
        "10.0.0.5",
    )
