import pytest

from meshlb.cluster.pins.absence import AWAY_S_MAX
from meshlb.cluster.pins.majority_streak import StreakReport
from meshlb.cluster.pins.replication import PULL_STALL_S
from meshlb.core.pins.pin import TOMBSTONE_GRACE_S
from meshlb.model import BootId
from meshlb.wire.messages import BucketHashes, DeltaAck, Digest, Message, PullRequest
from tests.fakes.claims import B
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.cluster.pins.stepped_node import SteppedNode

PACKED = PullRequest(1, packed=True)


def asked_for(world: SteppedNode) -> Message:
    """What a pull of the table of B begins with."""
    (word,) = [m for m in world.sent if isinstance(m, PullRequest | BucketHashes)]
    return word


def joining(*, pins: int = 0, away_s: float | None = None) -> SteppedNode:
    """A node that has started with so many pins on its disk."""
    world = SteppedNode()
    world.pins.update({a_key(number): a_pin() for number in range(pins)})
    world.turns.replication.absence.begin(None if away_s is None else NOW - away_s, NOW)
    world.sent.clear()
    return world


@pytest.mark.parametrize(
    ("pins", "away_s", "is_synced", "begins_with"),
    [
        (0, None, True, PACKED),
        (0, None, False, PACKED),
        (3, AWAY_S_MAX, True, BucketHashes),
        (3, AWAY_S_MAX + 1.0, True, PACKED),
        (3, None, True, PACKED),
        (3, -7_200.0, True, PACKED),  # The wall clock has gone back.
        (3, AWAY_S_MAX + 1.0, False, BucketHashes),  # All were away.
        (3, TOMBSTONE_GRACE_S + 1.0, False, PullRequest(1)),
    ],
)
def test_tables_are_compared_after_a_short_absence_and_pulled_otherwise(
    pins: int, away_s: float | None, is_synced: bool, begins_with: object
) -> None:
    world = joining(pins=pins, away_s=away_s)
    world.turns.pull(B, is_synced=is_synced)
    assert begins_with in (asked_for(world), type(asked_for(world)))
    assert world.turns.replication.pulling_from == B


@pytest.mark.parametrize(
    ("report", "begins_with"),
    [
        (StreakReport(86_400_000, 0, True), BucketHashes),  # It has run on.
        (StreakReport(86_400_000, 30_000, True), BucketHashes),  # It has run on in a minority.
        (StreakReport(20_000, 20_000, False), PullRequest),  # It has restarted too.
        (StreakReport(2_000, 0, False), PullRequest),  # It has restarted, and has the majority.
        (StreakReport(600_000, 600_000, False), PullRequest),  # It has an old disk.
    ],
)
def test_a_peer_that_has_restarted_too_is_not_compared_with_because_lifetimes_may_differ(
    report: StreakReport, begins_with: type
) -> None:
    world = joining(pins=3, away_s=30.0)
    world.turns.replication.absence.streaks.receive(B, report, NOW)
    world.turns.pull(B, is_synced=True)
    assert type(asked_for(world)) is begins_with


def test_a_node_that_has_served_in_a_minority_pulls_so_that_it_tells_those_uses() -> None:
    world = joining(pins=3)
    world.turns.replication.absence.begin(NOW - 30.0, NOW, has_served_in_minority=True)
    world.turns.pull(B, is_synced=True)
    assert asked_for(world) == PACKED


def test_a_table_that_may_hold_deleted_pins_is_not_compared_before_the_pull() -> None:
    world = joining(pins=3, away_s=2 * TOMBSTONE_GRACE_S)
    world.turns.replication.absence.streaks.receive(B, StreakReport(86_400_000, 0, True), NOW)
    world.turns.on_frame(B, [DeltaAck(BootId(0), 0), Digest(BootId(2), 1, 7, ())])
    world.turns.run_once()
    assert BucketHashes not in map(type, world.sent)


def test_no_comparison_begins_while_a_table_is_on_its_way() -> None:
    world = joining(pins=3, away_s=AWAY_S_MAX + 1.0)
    world.turns.pull(B, is_synced=True)
    world.turns.pull(B, is_synced=False)
    assert asked_for(world) == PullRequest(1, packed=True)


def test_a_node_in_sync_never_replaces_its_table() -> None:
    for is_joining in (True, False):
        world = SteppedNode()
        if not is_joining:
            world.turns.table_fetcher.on_synced()
        world.sent.clear()
        world.turns.pull(B, is_synced=True)
        assert asked_for(world) == PullRequest(1, packed=is_joining)


def test_a_comparison_that_is_not_answered_is_given_up_though_the_peer_sends_digests() -> None:
    world = joining(pins=3, away_s=1.0)
    world.turns.pull(B, is_synced=True)
    begun = world.turns.replication._pull
    assert begun is not None
    begun.progress_at = NOW - PULL_STALL_S - 0.1
    world.turns.on_frame(B, [Digest(BootId(2), 0, 7, ())])
    world.turns.run_once()
    assert world.turns.replication.pulling_from is None
