import math

import pytest

from meshlb.core.pins.slots import MARKERS_MAX, SLOTS, Barrier, LocalNode, SlotMap, slot_of, weight
from meshlb.model import NodeName, SessionKey
from tests.fakes.pins import a_key

FIVE = [NodeName(f"lb-{number}") for number in range(5)]
B, C = NodeName("b"), NodeName("c")
OTHERS = frozenset({B, C})


def test_the_slot_of_a_key_is_its_first_ten_bits() -> None:
    assert slot_of(SessionKey(b"\x00\x3f" + bytes(14))) == 0
    assert slot_of(SessionKey(b"\x00\x40" + bytes(14))) == 1
    assert slot_of(SessionKey(b"\xff" * 16)) == SLOTS - 1


def test_the_weight_is_fixed_for_all_versions() -> None:
    """Nodes of different versions must agree on it."""
    assert weight(7, NodeName("lb-1")).hex() == "6686aab06a83d27b"


def test_without_owners_nobody_is_primary_and_with_one_there_is_no_backup() -> None:
    assert SlotMap(()).slot_holders(3) == (None, None)
    assert SlotMap(FIVE[:1]).slot_holders(3) == (FIVE[0], None)


def test_slots_are_spread_evenly() -> None:
    slots = SlotMap(FIVE)
    owned = [slots.slot_holders(slot)[0] for slot in range(SLOTS)]
    assert all(150 < owned.count(owner) < 260 for owner in FIVE)


# The barrier ---------------------------------------------------------------------------------


@pytest.fixture
def barrier() -> Barrier:
    barrier = Barrier()
    barrier.enter(1, OTHERS)
    return barrier


def test_a_mark_that_arrives_before_its_view_is_kept(barrier: Barrier) -> None:
    barrier.receive(B, 2)
    barrier.receive(C, 2)
    barrier.enter(2, OTHERS)
    assert barrier.is_complete


def test_an_owner_that_goes_on_to_another_view_has_to_mark_this_one_again(
    barrier: Barrier,
) -> None:
    barrier.receive(B, 1)
    barrier.receive(C, 1)
    barrier.receive(B, 2)
    assert barrier.missing == {B}
    barrier.receive(B, 1)
    assert barrier.is_complete


def test_the_barrier_does_not_wait_for_a_non_owner(barrier: Barrier) -> None:
    barrier.enter(2, frozenset({B}))
    barrier.receive(C, 9)
    barrier.void(C)
    barrier.receive(B, 2)
    assert barrier.is_complete


def test_strangers_cannot_fill_the_memory_nor_crowd_out_an_owner(barrier: Barrier) -> None:
    for number in range(MARKERS_MAX + 10):
        barrier.receive(NodeName(f"stranger-{number}"), 5)
    barrier.receive(B, 1)
    barrier.receive(C, 1)
    assert barrier.is_complete
    barrier.enter(2, OTHERS)
    barrier.enter(1, OTHERS)
    assert barrier.is_complete


def test_the_marker_of_a_stranger_beyond_the_limit_is_not_kept(barrier: Barrier) -> None:
    strangers = [NodeName(f"stranger-{number}") for number in range(MARKERS_MAX + 1)]
    for name in strangers:
        barrier.receive(name, 5)
    barrier.enter(5, frozenset(strangers[-1:]))
    assert not barrier.is_complete


def test_a_new_view_drops_the_markers_of_too_many_strangers(barrier: Barrier) -> None:
    for name in (*map(str, range(MARKERS_MAX)), B):
        barrier.receive(NodeName(name), 1)
    barrier.enter(2, OTHERS)
    barrier.receive(NodeName("new"), 3)
    barrier.enter(3, frozenset({NodeName("new")}))
    assert barrier.is_complete


def test_a_void_marker_does_not_complete_a_later_view(barrier: Barrier) -> None:
    barrier.receive(B, 2)
    barrier.void(B)
    barrier.enter(2, OTHERS)
    assert barrier.missing == OTHERS


def test_a_known_stranger_can_replace_its_marker_at_the_limit(barrier: Barrier) -> None:
    for number in range(MARKERS_MAX):
        barrier.receive(NodeName(str(number)), 5)
    barrier.receive(NodeName("0"), 6)
    barrier.enter(5, frozenset("01"))
    assert barrier.missing == {"0"}


HANDOVERS = {
    "no owner has gone": (["bc"], "b", False),
    "an owner has gone": (["bcd"], "b", True),
    "an owner went in an earlier view": (["bcd", "bc"], "b", True),
    "it became an owner only after that": (["bd", "bc"], "b", False),
    "it has been gone itself since": (["bcd", "b"], "b", False),
}


@pytest.mark.parametrize(("views", "owners", "is_awaited"), HANDOVERS.values(), ids=HANDOVERS)
def test_an_excused_member_is_awaited_if_it_alone_may_have_a_pin(views, owners, is_awaited) -> None:
    barrier = Barrier()
    for view_id, earlier in enumerate(views):
        barrier.enter(view_id, frozenset(earlier))
    barrier.enter(9, frozenset(owners), excused=C, now=100.0)
    assert barrier.awaits_handover is is_awaited
    assert barrier.handover_ends_at == (110.0 if is_awaited else math.inf)


def test_an_early_marker_ends_a_handover_for_good(barrier: Barrier) -> None:
    barrier.enter(2, frozenset(), excused=C)
    barrier.receive(C, 3)
    assert barrier.awaits_handover
    for view_id in (3, 4):
        barrier.enter(view_id, frozenset(), excused=C)
        assert barrier.is_complete
        assert barrier.handover_ends_at == math.inf


def test_a_key_has_the_holders_of_its_slot() -> None:
    slots = SlotMap(FIVE)
    for slot in range(20):
        assert slots.holders(a_key(slot=slot)) == slots.slot_holders(slot)


def test_a_node_reaches_itself_without_a_stream() -> None:
    assert LocalNode(B).is_linked(B)


@pytest.mark.parametrize(
    ("quorate", "may_lose", "may_agree"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
def test_a_strict_node_agrees_only_in_a_safe_majority(quorate, may_lose, may_agree) -> None:
    node = LocalNode(B, is_strict=True, quorate=quorate, may_lose_tie=lambda: may_lose)
    assert node.may_agree is may_agree
