import math

import pytest

from meshlb.core.pins.slots import MARKERS_MAX, SLOTS, Barrier, LocalNode, SlotMap, slot_of, weight
from meshlb.model import NodeName, SessionKey
from tests.fakes.collaborators import FixedTies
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
    assert SlotMap(()).primary_and_backup_of_slot(3) == (None, None)
    assert SlotMap(FIVE[:1]).primary_and_backup_of_slot(3) == (FIVE[0], None)


def test_slots_are_spread_evenly() -> None:
    slots = SlotMap(FIVE)
    owned = [slots.primary_and_backup_of_slot(slot)[0] for slot in range(SLOTS)]
    assert all(150 < owned.count(owner) < 260 for owner in FIVE)


# The barrier ---------------------------------------------------------------------------------


@pytest.fixture
def barrier() -> Barrier:
    barrier = Barrier()
    barrier.enter_view(1, OTHERS)
    return barrier


def test_a_mark_that_arrives_before_its_view_is_kept(barrier: Barrier) -> None:
    barrier.on_marker(B, 2)
    barrier.on_marker(C, 2)
    barrier.enter_view(2, OTHERS)
    assert barrier.is_complete


def test_an_owner_that_goes_on_to_another_view_has_to_mark_this_one_again(
    barrier: Barrier,
) -> None:
    barrier.on_marker(B, 1)
    barrier.on_marker(C, 1)
    barrier.on_marker(B, 2)
    assert barrier.missing == {B}
    barrier.on_marker(B, 1)
    assert barrier.is_complete


def test_the_barrier_does_not_wait_for_a_non_owner(barrier: Barrier) -> None:
    barrier.enter_view(2, frozenset({B}))
    barrier.on_marker(C, 9)
    barrier.discard_marker(C)
    barrier.on_marker(B, 2)
    assert barrier.is_complete


def test_strangers_cannot_fill_the_memory_nor_crowd_out_an_owner(barrier: Barrier) -> None:
    for number in range(MARKERS_MAX + 10):
        barrier.on_marker(NodeName(f"stranger-{number}"), 5)
    barrier.on_marker(B, 1)
    barrier.on_marker(C, 1)
    assert barrier.is_complete
    barrier.enter_view(2, OTHERS)
    barrier.enter_view(1, OTHERS)
    assert barrier.is_complete


def test_the_marker_of_a_stranger_beyond_the_limit_is_not_kept(barrier: Barrier) -> None:
    strangers = [NodeName(f"stranger-{number}") for number in range(MARKERS_MAX + 1)]
    for name in strangers:
        barrier.on_marker(name, 5)
    barrier.enter_view(5, frozenset(strangers[-1:]))
    assert not barrier.is_complete


def test_a_new_view_drops_the_markers_of_too_many_strangers(barrier: Barrier) -> None:
    for name in (*map(str, range(MARKERS_MAX)), B):
        barrier.on_marker(NodeName(name), 1)
    barrier.enter_view(2, OTHERS)
    barrier.on_marker(NodeName("new"), 3)
    barrier.enter_view(3, frozenset({NodeName("new")}))
    assert barrier.is_complete


def test_a_void_marker_does_not_complete_a_later_view(barrier: Barrier) -> None:
    barrier.on_marker(B, 2)
    barrier.discard_marker(B)
    barrier.enter_view(2, OTHERS)
    assert barrier.missing == OTHERS


def test_a_known_stranger_can_replace_its_marker_at_the_limit(barrier: Barrier) -> None:
    for number in range(MARKERS_MAX):
        barrier.on_marker(NodeName(str(number)), 5)
    barrier.on_marker(NodeName("0"), 6)
    barrier.enter_view(5, frozenset("01"))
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
        barrier.enter_view(view_id, frozenset(earlier))
    barrier.enter_view(9, frozenset(owners), excused=C, now=100.0)
    assert barrier.awaits_excused is is_awaited
    assert barrier.excused_deadline == (110.0 if is_awaited else math.inf)


def test_an_early_marker_ends_a_handover_for_good(barrier: Barrier) -> None:
    barrier.enter_view(2, frozenset(), excused=C)
    barrier.on_marker(C, 3)
    assert barrier.awaits_excused
    for view_id in (3, 4):
        barrier.enter_view(view_id, frozenset(), excused=C)
        assert barrier.is_complete
        assert barrier.excused_deadline == math.inf


def test_a_key_has_the_holders_of_its_slot() -> None:
    slots = SlotMap(FIVE)
    for slot in range(20):
        assert slots.primary_and_backup(a_key(slot=slot)) == slots.primary_and_backup_of_slot(slot)


def test_a_node_reaches_itself_without_a_stream() -> None:
    assert LocalNode(B).is_connected(B)


@pytest.mark.parametrize(
    ("quorate", "may_lose", "may_agree"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
def test_a_strict_node_agrees_only_in_a_safe_majority(quorate, may_lose, may_agree) -> None:
    node = LocalNode(B, is_strict=True, quorate=quorate)
    node.ties.bind(FixedTies(may_lose=may_lose))
    assert node.may_agree is may_agree
