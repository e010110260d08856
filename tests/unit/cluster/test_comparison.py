"""What a comparison does with answers and questions that no honest member sends."""

from meshlb.cluster.pins.anti_entropy import (
    COMPARE_STALL_S,
    DIGEST_EVERY_S,
    RANGES_OPEN_MAX,
    SERVED_MAX,
)
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.wire.limits import BUCKETS
from meshlb.wire.messages import (
    BucketHashes,
    BucketKeys,
    BucketNumber,
    BucketPins,
    BucketsDiffering,
    Delta,
    Hash64,
)
from tests.fakes.members import World

A, B = NodeName("a"), NodeName("b")
LOWEST, HIGHEST = SessionKey(bytes(16)), SessionKey(b"\xff" * 16)


def counted() -> World:
    """Two members that know the sums of their tables, and have more to tell than one turn reads."""
    world = World("a", "b")
    for number in range(50):
        world["b"].create_unclaimed(number)
    world.run(3.0)
    return world


def test_a_range_beyond_one_bucket_is_not_read_and_ends_the_comparison() -> None:
    world = counted()
    world["b"].turns.on_frame(A, [BucketHashes(9, (Hash64(1),) * BUCKETS)])
    world.settle()
    world["b"].turns.on_frame(A, [BucketKeys(9, LOWEST, HIGHEST, (), last=False)])
    world["b"].turns.on_frame(A, [BucketKeys(9, LOWEST, LOWEST, (), last=False)])
    assert not world.sent(BucketPins)


def test_a_peer_names_no_more_buckets_than_there_are() -> None:
    world = counted()
    world.loses = lambda message: isinstance(message, BucketsDiffering | BucketKeys)
    world["b"].drop_one()
    world.run(until=lambda: bool(world.sent(BucketHashes)))
    asked = world.sent(BucketHashes)[0]
    asker = next(m for m in world.members.values() if m.turns.repair._client._current is not None)
    peer = B if asker.name == A else A
    every = tuple(BucketNumber(number) for number in range(BUCKETS))
    told = BucketsDiffering(asked.request, every, (Hash64(1),) * BUCKETS, last=False)
    for _ in range(3):
        asker.turns.on_frame(peer, [told])
    under_way = asker.turns.repair._client._current
    assert under_way is not None
    assert len(under_way.pending_buckets) <= BUCKETS


def test_waiting_for_an_answer_does_not_busy_loop() -> None:
    world = counted()
    world.loses = lambda message: isinstance(message, BucketHashes)
    world["b"].drop_one()
    world.run(until=lambda: bool(world.sent(BucketHashes)))
    turns = 0
    until = world.now + COMPARE_STALL_S / 2
    while world.now < until:
        world.now = min(until, *(m.turns.next_deadline() for m in world.members.values()))
        world.settle()
        turns += 1
    assert turns <= 4 * COMPARE_STALL_S / DIGEST_EVERY_S


def test_a_member_serves_a_bounded_number_of_comparisons_and_the_others_come_back() -> None:
    world = counted()
    peers = [NodeName(f"p{number}") for number in range(SERVED_MAX + 1)]
    for peer in peers:
        world["b"].turns.on_stream_opened(peer, BootId(9))
        world["b"].turns.on_frame(peer, [BucketHashes(1, (Hash64(1),) * BUCKETS)])
    server = world["b"].turns.repair._server
    assert len(server._comparisons) == SERVED_MAX
    assert peers[-1] not in server._comparisons
    world["b"].turns.on_stream_closed(peers[0])
    world["b"].turns.on_frame(peers[-1], [BucketHashes(2, (Hash64(1),) * BUCKETS)])
    assert peers[-1] in server._comparisons


def test_ranges_without_an_answer_are_bounded() -> None:
    world = World("a", "b")
    for number in range(20 * RANGES_OPEN_MAX):
        world["b"].create_unclaimed(number)
    world.run(3.0)
    world.loses = lambda message: isinstance(message, Delta | BucketPins)
    for number in range(20 * RANGES_OPEN_MAX):
        world["b"].create_unclaimed(number, "s2", ttl_s=2_000.0)
        world["b"].drop_one()
    world.run(until=lambda: bool(world.sent(BucketKeys)))
    world.run(1.0)
    assert len(world.sent(BucketKeys)) == RANGES_OPEN_MAX


def test_a_slow_member_does_not_give_up_on_a_peer_that_waits_for_its_hashes() -> None:
    world = counted()
    server, now = world["b"].turns.repair._server, world.now
    server.begin(NodeName("a"), BucketHashes(1, (Hash64(1),) * BUCKETS), now)
    for _ in range(4):
        server.advance(now := now + COMPARE_STALL_S / 2)
        server.give_up_stalled(now)
    assert server.has_work
    server.give_up_stalled(now + COMPARE_STALL_S + 1)
    assert not server.has_work
