"""What repair finds, and what it takes to mend it."""

from dataclasses import replace

import pytest

from meshlb.cluster.pins.anti_entropy import (
    COMPARE_EVERY_S,
    COMPARE_STALL_S,
    DIGEST_EVERY_S,
    DIGEST_PEERS_MAX,
    EQUAL_DIGESTS_MAX,
    EXPEDITED_EVERY_S,
    EXPEDITED_S_MAX,
    FEW_PEERS_MAX,
    RECEIVING_S_MAX,
    STEP_EVERY_S,
)
from meshlb.cluster.pins.history import HEALING_S, PinMove
from meshlb.cluster.pins.replication import PULL_STALL_S
from meshlb.core.pins.log import ORIGIN_LAG_S
from meshlb.core.pins.pin import MS_PER_S, tombstone
from meshlb.model import BackendName, BootId, NodeName, PoolName, SessionKey
from meshlb.wire.limits import BUCKETS, KEYS_PER_MESSAGE_MAX, PINS_PER_MESSAGE_MAX
from meshlb.wire.messages import (
    BucketHashes,
    BucketKeys,
    BucketPins,
    BucketsDiffering,
    Delta,
    Digest,
    Hash64,
    PullRequest,
)
from tests.fakes.members import World
from tests.fakes.pins import NOW, a_key, a_pin
from tests.runtime.cluster.kit import key_of


def test_tables_that_are_alike_prove_it_each_second_without_a_comparison() -> None:
    world = World("a", "b")
    world.run(1.5)
    for number in range(20):
        world["a"].create_unclaimed(number)
    world.run(3.0)
    for one, other in (("a", "b"), ("b", "a")):
        sync = world[one].sync(other)
        assert sync is not None
        assert sync.differing == 0
        assert sync.as_of > world.now - 2.0
    world.run(2 * COMPARE_EVERY_S)
    assert not world.sent(BucketHashes)


def test_digests_go_to_a_few_peers_each_second_and_to_all_in_turn() -> None:
    names = [f"m{number}" for number in range(2 * DIGEST_PEERS_MAX + 1)]
    world = World(*names)
    world.run(1.0)
    for _ in range(2):
        world.carried.clear()
        world.run(1.0)
        assert len(world.sent(Digest)) == len(names) * DIGEST_PEERS_MAX
    world.run(2.0)
    assert all(
        len(member.turns.repair.last_comparisons()) == len(names) - 1
        for member in world.members.values()
    )


def test_equal_digests_become_rare_and_a_new_one_is_not_held_back() -> None:
    world = World("a", "b")
    world.run(10.5)
    world.carried.clear()
    world.run(4 * EQUAL_DIGESTS_MAX * DIGEST_EVERY_S)
    assert len(world.sent(Digest)) == 2 * 4
    world["a"].create_unclaimed(1)
    world.carried.clear()
    world.run(2 * DIGEST_EVERY_S)
    assert len(world.sent(Digest)) == 2 * 2


def test_no_digest_is_left_out_where_each_peer_waits_long_for_its_turn() -> None:
    names = [f"m{number}" for number in range(FEW_PEERS_MAX + 2)]
    world = World(*names)
    world.run(30.5)
    world.carried.clear()
    world.run(10 * DIGEST_EVERY_S)
    assert len(world.sent(Digest)) == 10 * len(names) * DIGEST_PEERS_MAX


def test_a_lost_delta_is_noticed_by_the_next_digest_and_mended() -> None:
    world = World("a", "b")
    world.run(2.0)
    world.loses = lambda message: isinstance(message, Delta)
    key = world["a"].create_unclaimed(1)
    world.settle()
    assert key not in world["b"].store
    world.loses = lambda message: False
    began = world.now
    world.run(until=world.are_alike)
    assert world.now - began < 2.0
    assert world["b"].counters.keys_repaired == 1
    world.run(3.0)
    sync = world["b"].sync("a")
    assert sync is not None
    assert sync.differing == 0
    assert world["b"].counters.comparisons == 1, "once mended, it is no gap any more"


def test_the_next_delta_after_a_comparison_opens_no_gap() -> None:
    world = World("a", "b")
    world.run(2.0)
    world.loses = lambda message: isinstance(message, Delta)
    world["a"].create_unclaimed(1)
    world.settle()
    world.loses = lambda message: False
    world.run(until=world.are_alike)
    world["a"].create_unclaimed(2)
    world.run(until=world.are_alike)
    assert not world["b"].turns.replication.gaps


def test_a_difference_without_a_log_gap_is_found_by_comparing_buckets() -> None:
    world = World("a", "b", "c")
    for number in range(300):
        world["a"].create_unclaimed(number)
    world.run(2.0)
    a, b = world["a"], world["b"]
    # A table that differs though every log was read: what a bug or a bad disk leaves behind.
    for number in range(10):
        pin = b.store[key_of(number)]
        b.turns.buckets.replace(key_of(number), pin, None)
        del b.store[key_of(number)]
    changed = b.store[key_of(50)]
    b.store.put(key_of(50), replace(changed, backend=BackendName("s9"), epoch=1))
    a.turns.buckets.replace(key_of(60), a.store.pop(key_of(60)), None)
    world.run(30.0)
    assert all(key_of(number) in b.store for number in range(10))
    world.run(until=world.are_alike)
    assert a.store[key_of(50)].backend == "s9"
    assert len(world["c"].store) == 300
    world.run(COMPARE_EVERY_S)
    assert {
        sync.differing
        for m in world.members.values()
        for sync in m.turns.repair.last_comparisons().values()
    } == {0}


def test_both_sides_of_a_comparison_count_the_keys_alike() -> None:
    world = World("a", "b")
    world.loses = lambda message: isinstance(message, Digest)
    world.run(1.5)
    world.loses = lambda message: isinstance(message, Delta | Digest)
    for number in range(700):
        world["a"].create_unclaimed(number)
    for number in range(600, 900):
        world["b"].create_unclaimed(number, "s2")
    world.settle()
    # One comparison alone: of two at a time, each may find the other's work done.
    world.loses = lambda message: (
        isinstance(message, Digest)
        or (isinstance(message, BucketHashes) and message is not world.sent(BucketHashes)[0])
    )
    world.run(until=world.are_alike)
    world.run(1.0)
    counts = [s.differing for s in (world["a"].sync("b"), world["b"].sync("a")) if s is not None]
    assert counts == [900, 900]


def test_dead_records_make_no_difference_and_are_not_brought_back() -> None:
    world = World("a", "b")
    key = world["a"].create_unclaimed(1, ttl_s=5.0)
    gone = world["a"].create_unclaimed(2, ttl_s=5.0)
    kept = world["a"].create_unclaimed(3)
    world.run(8.0)
    b = world["b"]
    b.turns.buckets.replace(key, b.store.pop(key), None)  # one sweep was faster than the other
    world["a"].turns.buckets.replace(gone, world["a"].store.pop(gone), None)
    world.run(3 * COMPARE_EVERY_S)
    assert world.sent(BucketHashes)
    assert not any(answer.pins for answer in world.sent(BucketPins))
    assert set(b.store) == {gone, kept}
    sync = b.sync("a")
    assert sync is not None
    assert sync.differing == 0


def test_a_record_without_time_left_in_an_answer_is_ignored() -> None:
    world = World("a", "b")
    world.run(2.0)
    key = world["a"].create_unclaimed(7)
    world.settle()
    (record,) = [r for m in world.sent(Delta) for r in m.pins if r.key == key]
    dead = replace(record, key=key_of(8), expires_in_ms=0)
    world["b"].turns.on_frame(NodeName("a"), [BucketPins(1, (dead,), (), last=True)])
    assert key_of(8) not in world["b"].store


def test_a_tombstone_in_its_grace_is_mended_like_a_pin() -> None:
    world = World("a", "b")
    key = world["a"].create_unclaimed(1)
    world.run(2.0)
    world.loses = lambda message: isinstance(message, Delta)
    stone = tombstone(
        world["a"].store[key],
        stamp_ms=int(world.now * MS_PER_S),
        by=NodeName("a"),
        now=world.now,
    )
    world["a"].store.put(key, stone)
    world["a"].turns.on_stored(key, stone)
    world.settle()
    world.loses = lambda message: False
    world.run(until=world.are_alike)
    assert world["b"].store[key].is_tombstone


def test_a_pin_that_a_dead_origin_sent_to_only_one_peer_reaches_the_others() -> None:
    world = World("a", "b", "c")
    world.run(2.0)
    world.cut("a", "c")
    key = world["a"].create_unclaimed(1)
    world.settle()
    world.cut("a", "b")
    assert (key in world["b"].store, key in world["c"].store) == (True, False)
    del world.members[NodeName("a")]
    began = world.now
    world.run(until=world.are_alike)
    assert world.now - began < ORIGIN_LAG_S + 3 * DIGEST_EVERY_S
    compared = world["c"].counters.comparisons
    world.run(10.0)
    assert world["c"].counters.comparisons == compared, "what was compared is covered"


def test_a_comparison_waits_for_room_in_the_stream() -> None:
    world = World("a", "b")
    world.run(1.5)
    world.loses = lambda message: isinstance(message, Delta)
    for number in range(50):
        world["a"].create_unclaimed(number)
    world.settle()
    world.loses = lambda message: False
    world["a"].has_room = world["b"].has_room = False
    world.run(4.0)
    assert world.sent(BucketHashes)
    assert not world.sent(BucketKeys)
    world["a"].has_room = world["b"].has_room = True
    world.run(until=world.are_alike)


def test_a_comparison_that_the_peer_does_not_answer_is_given_up_and_begun_again() -> None:
    world = World("a", "b")
    world.run(1.5)
    world.loses = lambda message: isinstance(message, Delta | BucketKeys)
    world["a"].create_unclaimed(1)
    world.run(3 * COMPARE_STALL_S)
    assert world["b"].counters.comparisons >= 2
    world.loses = lambda message: False
    world.run(until=world.are_alike)


def test_pins_moved_by_a_healed_partition_are_counted_and_listed() -> None:
    world = World("a", "b")
    world.run(2.0)
    world.cut("a", "b")
    world["a"].create_unclaimed(1, "s1")
    world.now += 1.0
    world["b"].create_unclaimed(1, "s2")
    world["b"].create_unclaimed(2, "s2")
    world.run(1.0)
    for one, other in (("a", "b"), ("b", "a")):
        world[one].turns.on_member_returned(NodeName(other))
    world.link("a", "b")
    world.run(until=world.are_alike)
    world.run(HEALING_S)
    (at_a,), (at_b,) = (world[name].turns.healed_partitions.all() for name in "ab")
    assert (at_a.moved_count, at_a.moves, at_a.is_over) == (0, [], True)
    assert at_b.moved_count == 1
    assert at_b.moves == [
        PinMove(
            key_of(1), PoolName("app"), moved_from=BackendName("s2"), moved_to=BackendName("s1")
        )
    ], "the earlier pin stays"


def test_two_that_began_with_different_disks_compare_as_soon_as_they_can() -> None:
    """No log tells what a disk held; once they waited for the comparison of each 30 s."""
    world = World("a", "b")
    for name, number in (("a", 1), ("a", 2), ("b", 2), ("b", 3)):
        world[name].store.put(key_of(number), a_pin(expires_at=NOW + 1_000))
    world.run(until=world.are_alike)
    assert world.now - NOW < 5.0
    assert len(world["a"].store) == 3


def test_a_digest_that_differs_leads_to_one_comparison_of_a_stream() -> None:
    """Under load tables differ all the time, by what is under way."""
    world = World("a", "b")
    world.run(2.0)
    pin = a_pin(expires_at=NOW + 1_000)
    for number in range(10):
        world["a"].store.put(key_of(number), pin)
        world.run(1.0)
    assert not world.are_alike()
    assert not world.sent(BucketHashes)


def test_nobody_compares_with_a_node_whose_table_is_on_its_way() -> None:
    """Its own is as good as empty: all that the other one has would be told to everybody again."""
    world = World("a", "b")
    world["a"].create_unclaimed(1)
    joiner = world["b"]
    world.loses = lambda message: isinstance(message, PullRequest)
    joiner.turns.pull(NodeName("a"), is_synced=True)
    assert joiner.turns.replication.is_receiving
    world.carried.clear()
    joiner.turns.on_frame(NodeName("a"), [BucketHashes(1, (Hash64(1),) * BUCKETS)])
    joiner.turns.run_once()
    assert not any(isinstance(word, BucketsDiffering) for word in world.carried)
    joiner.turns.repair.compare(NodeName("a"), world.now)
    assert not joiner.turns.repair.is_comparing


def test_a_node_answers_a_comparison_as_soon_as_its_table_has_arrived() -> None:
    """All nodes of a restored cluster start at once, and one of them has a table."""
    world = World("a", "b")
    world["a"].create_unclaimed(1)
    world.loses = lambda message: isinstance(message, PullRequest)
    world["b"].turns.pull(NodeName("a"), is_synced=False)
    began_at = world.now
    world["a"].turns.pull(NodeName("b"), is_synced=False)
    assert world["a"].turns.repair.is_comparing
    world.run(PULL_STALL_S - 0.1)
    assert world["b"].turns.replication.is_receiving
    world.run(until=lambda: bool(world["a"].turns.replication.pulled_from))
    assert world.now < began_at + COMPARE_STALL_S
    assert not world["a"].turns.replication.stalls_by_peer, "nothing is wrong with the network"


def test_a_slow_comparison_of_equal_buckets_does_not_count_as_stalled() -> None:
    world = World("a", "b")
    asker = world["a"]
    world.loses = lambda message: isinstance(message, Delta | Digest)
    for number in range(8_000):  # The sums of most buckets differ, but only by expired pins.
        asker.create_unclaimed(number, ttl_s=0.1)
    world.run(0.2)
    asker.turns.pull(NodeName("b"), is_synced=False)
    for _ in range(10):
        asker.has_room = False
        world.run(PULL_STALL_S / 2)
        asker.has_room = True
        world.run(STEP_EVERY_S)
    assert asker.turns.replication.pulled_from == {"b"}
    assert len(world.sent(BucketHashes)) == 1


def met(world: World, *, name: str) -> list[NodeName]:
    """Whose tables `name` has been told to have met, filled as that happens."""
    told: list[NodeName] = []
    world[name].turns.repair.on_peer_up_to_date.subscribe(told.append)
    return told


def expedite(world: World) -> None:
    world["a"].turns.compare_soon(NodeName("b"))
    world["b"].turns.compare_soon(NodeName("a"))


def test_strangers_whose_tables_are_alike_know_it_at_once() -> None:
    world = World("a", "b")
    world.run(DIGEST_EVERY_S + 0.1)  # both know their sums by now
    met_by_a, met_by_b = met(world, name="a"), met(world, name="b")
    expedite(world)
    world.run(EXPEDITED_EVERY_S / 2)
    assert (met_by_a, met_by_b) == (["b"], ["a"])
    assert not world.sent(BucketHashes)


def test_strangers_whose_disks_differ_compare_at_once_and_have_all_before_they_have_met() -> None:
    world = World("a", "b")
    for name, number in (("a", 1), ("b", 2)):
        world[name].store.put(key_of(number), a_pin())  # no log tells of it
    met_by_a, met_by_b = met(world, name="a"), met(world, name="b")
    expedite(world)
    world.run(2 * EXPEDITED_EVERY_S)
    assert (met_by_a[:1], met_by_b[:1]) == (["b"], ["a"])
    assert world.are_alike()


def test_a_stranger_that_never_answers_is_not_waited_for_for_ever() -> None:
    world = World("a", "b")
    world["a"].store.put(key_of(1), a_pin())
    met_by_a = met(world, name="a")
    world.loses = lambda message: isinstance(message, Digest | BucketHashes)
    expedite(world)
    world.run(EXPEDITED_S_MAX - 1.0)
    assert not met_by_a
    world.run(2.0)
    assert met_by_a == ["b"]


def test_a_stranger_that_is_gone_is_not_waited_for() -> None:
    world = World("a", "b")
    met_by_a = met(world, name="a")
    expedite(world)
    world.cut("a", "b")
    world.run(EXPEDITED_S_MAX + 1.0)
    assert not met_by_a


def with_unannounced_pins(holder: str, keys: list[SessionKey]) -> World:
    """Two members, of which only one has these pins; `a` has begun to compare."""
    world = World("a", "b")
    world.run(2.0)
    for key in keys:
        pin = world[holder].store[key] = a_pin()
        world[holder].turns.buckets.replace(key, None, pin)
    world["a"].turns.repair.compare(NodeName("b"), world.now)
    return world


def test_the_keys_of_a_crowded_bucket_are_divided_among_messages() -> None:
    world = with_unannounced_pins("a", [a_key(n) for n in range(KEYS_PER_MESSAGE_MAX + 1)])
    world.run(1.0)
    assert [len(each.keys) for each in world.sent(BucketKeys)][:2] == [KEYS_PER_MESSAGE_MAX, 1]


def test_the_pins_of_a_crowded_bucket_are_divided_among_messages() -> None:
    world = with_unannounced_pins("b", [a_key(n) for n in range(PINS_PER_MESSAGE_MAX + 1)])
    world.run(1.0)
    assert [len(each.pins) for each in world.sent(BucketPins)][:2] == [PINS_PER_MESSAGE_MAX, 1]


def test_a_long_stall_extends_the_wait_for_a_comparison_only_up_to_its_limit() -> None:
    world = World("a", "b")
    met_by_a, repair = met(world, name="a"), world["a"].turns.repair
    repair.expedite(NodeName("b"), world.now)
    repair.extend_timeouts(3_600.0, world.now)
    repair.handle_timer(world.now + EXPEDITED_S_MAX)
    assert met_by_a == ["b"]


@pytest.mark.parametrize(
    ("passed_s", "waits"), [(RECEIVING_S_MAX - 1, True), (RECEIVING_S_MAX + 1, False)]
)
def test_a_peer_that_keeps_receiving_a_table_is_not_awaited_for_ever(
    passed_s: float, waits: bool
) -> None:
    world = with_unannounced_pins("a", [a_key(1)])
    repair, now = world["a"].turns.repair, world.now + passed_s
    repair.receive(NodeName("b"), Digest(BootId(0), 0, None, ()), now)
    before = world["a"].counters.comparisons
    repair.handle_timer(now)
    assert (repair.is_comparing and world["a"].counters.comparisons == before) == waits
