from meshlb.core.pins.replica import (
    CONFIRM_BATCH_MAX,
    CONFIRM_CHECKS_MAX,
    CONFIRM_EVERY_S,
    MOVE_RETRY_S_MAX,
    PROVISIONAL_MAX,
    Fallback,
    Replica,
)
from meshlb.core.pins.slots import LocalNode, SlotMap
from meshlb.model import NodeName
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, DictStore, a_key, a_pin, a_proposal

ME, OTHER = NodeName("me"), NodeName("other")


class World:
    """A fallback with a table; by its view, `OTHER` is primary of every key."""

    def __init__(self) -> None:
        self.table = DictStore()
        node = LocalNode(ME)
        node.slots = SlotMap((OTHER,))
        replica = Replica(self.table, node)
        self.fallback = Fallback(node, replica)

    def add_provisional(self, count: int, *, claimer: NodeName) -> None:
        for number in range(count):
            pin = a_pin(rank=Rank.PROVISIONAL, claimer=claimer, expires_at=NOW + 1e6)
            self.table[a_key(number)] = pin
            self.fallback.add_provisional(a_key(number), NOW)

    def confirm(self, round_number: int) -> int:
        """How many are claimed again in the so many-th round."""
        return len(self.fallback.due_proposals(NOW + round_number * CONFIRM_EVERY_S))


def test_a_round_claims_a_bounded_number_again_and_the_next_one_goes_on() -> None:
    world = World()
    world.add_provisional(CONFIRM_BATCH_MAX + 10, claimer=ME)
    first = {each.key for each in world.fallback.due_proposals(NOW + CONFIRM_EVERY_S)}
    second = {each.key for each in world.fallback.due_proposals(NOW + 2 * CONFIRM_EVERY_S)}
    assert len(first) == len(second) == CONFIRM_BATCH_MAX
    assert len(first | second) == CONFIRM_BATCH_MAX + 10


def test_a_round_looks_at_a_bounded_number_of_those_that_others_confirm() -> None:
    world = World()
    world.add_provisional(CONFIRM_CHECKS_MAX + 1, claimer=OTHER)
    last = a_key(CONFIRM_CHECKS_MAX)
    world.table[last] = a_pin(rank=Rank.PROVISIONAL, claimer=ME, expires_at=NOW + 1e6)
    assert [world.confirm(number) for number in (1, 2)] == [0, 1]


def test_provisional_pins_are_bounded_and_the_oldest_is_evicted() -> None:
    world = World()
    for number in range(PROVISIONAL_MAX + 1):
        world.fallback.add_provisional(a_key(number), NOW)
    assert len(world.fallback._provisional) == PROVISIONAL_MAX
    assert a_key(0) not in world.fallback._provisional


def test_a_move_that_nobody_confirms_is_given_up() -> None:
    table, node = DictStore(), LocalNode(ME, quorate=True)
    node.slots = SlotMap((OTHER,))
    fallback = Fallback(node, Replica(table, node))
    table[a_key()] = a_pin("s1", expires_at=NOW + 1e6)
    fallback.add_move(a_proposal(a_key()), a_pin("s2", epoch=1), NOW)
    assert fallback.due_proposals(NOW + MOVE_RETRY_S_MAX / 2)
    assert not fallback.due_proposals(NOW + MOVE_RETRY_S_MAX)
