import math
from dataclasses import replace

import pytest

from meshlb.cluster.pins.replication import (
    ACK_DELAY_S,
    COALESCE_S,
    COMPARE_STALL_S,
    FEW_PINS,
    PEERS_AT_ONCE_MAX,
    PULL_STALL_S,
    LogCoalescer,
)
from meshlb.core.pins.pin import Pin, record_from_pin
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.wire.messages import Delta, DeltaAck, PullChunk, PullRequest, Rank, ViewMarker
from tests.fakes.pins import a_key
from tests.unit.cluster.pins.replicator import OURS, THEIRS, A, B, Replicator, pin

MANY = PEERS_AT_ONCE_MAX + 1


@pytest.fixture
def rig() -> Replicator:
    rig = Replicator()
    rig.replication.on_stream_opened(A)
    assert rig.said(A) == [DeltaAck(BootId(0), 0)]
    return rig


def test_among_many_peers_the_log_goes_out_in_fewer_frames_and_never_behind_a_message() -> None:
    rig, peers = Replicator(), [NodeName(f"p{number}") for number in range(MANY)]
    first, second, *_ = peers
    for peer in peers:
        rig.replication.on_stream_opened(peer)
        rig.replication.on_ack(peer, DeltaAck(BootId(0), 0))
    rig.replication.flush(peers, table_now=0.0)
    rig.sent.clear()

    for number in range(3):
        rig.replication.append(a_key(number), pin())
        rig.replication.flush(
            peers, table_now=10.0 + number * COALESCE_S / 10, urgent_peers=(first,)
        )
    assert [type(message) for message in rig.said(first)] == [Delta, Delta, Delta]
    assert [type(message) for message in rig.said(second)] == [Delta]

    assert rig.replication.next_deadline() == 10.0 + COALESCE_S
    rig.replication.flush(peers, table_now=10.0 + COALESCE_S)
    assert rig.said(first) == []
    (delta,) = rig.said(second)
    assert isinstance(delta, Delta)
    assert [record.key for record in delta.pins] == [a_key(1), a_key(2)]
    assert rig.replication.next_deadline() == math.inf


@pytest.mark.parametrize(
    ("peers", "steps"),
    [
        # In tenths of `COALESCE_S`: whether there is news, and whether it has to wait.
        (PEERS_AT_ONCE_MAX, [(0, True, False), (1, True, False), (2, True, False)]),
        (MANY, [(0, True, False), (5, True, True), (10, True, False), (30, True, False)]),
        (MANY, [(0, False, False), (1, True, False), (2, False, True)]),
    ],
)
def test_deltas_are_coalesced_only_among_many_peers(
    peers: int, steps: list[tuple[int, bool, bool]]
) -> None:
    coalescing, flushed_at = LogCoalescer(), 0.0
    for tenths, has_news, is_held_back in steps:
        now = 1.0 + tenths * COALESCE_S / 10
        assert coalescing.is_held_back(peers, now, has_new_entries=has_news) is is_held_back
        is_due = is_held_back and has_news
        assert coalescing.due_at == (flushed_at + COALESCE_S if is_due else math.inf)
        flushed_at = flushed_at if is_held_back else now


def test_a_new_stream_among_many_is_fed_at_once() -> None:
    rig, peers = Replicator(), [NodeName(f"p{number}") for number in range(MANY)]
    late = peers[-1]
    rig.replication.append(a_key(1), pin())
    rig.replication.flush(peers, table_now=10.0)
    rig.replication.on_stream_opened(late)
    rig.replication.on_ack(late, DeltaAck(BootId(0), 0))
    assert rig.replication.peers_to_catch_up == [late]
    rig.replication.flush(peers, table_now=10.0)
    assert [type(message) for message in rig.said(late)] == [DeltaAck, Delta]


def test_nothing_is_sent_before_the_peer_has_said_where_it_is(rig: Replicator) -> None:
    rig.replication.append(a_key(1), pin())
    assert rig.flush(A) == []
    assert rig.said(A) == []
    rig.replication.on_ack(A, DeltaAck(BootId(0), 0))
    assert rig.flush(A) == [A]
    (delta,) = rig.said(A)
    assert isinstance(delta, Delta)
    assert [record.key for record in delta.pins] == [a_key(1)]


def test_only_a_member_that_leaves_asks_for_acknowledgements(rig: Replicator) -> None:
    rig.replication.append(a_key(1), pin())
    rig.replication.on_ack(A, DeltaAck(OURS, 0))
    rig.flush(A)
    rig.replication.ask_for_acks()
    rig.replication.append(a_key(2), pin())
    rig.flush(A)
    sent = [(each.after_seq, each.upto_seq, each.wants_ack) for each in rig.said(A)]
    assert sent == [(0, 1, False), (1, 1, True), (1, 2, True)]


def test_a_delta_that_wants_no_acknowledgement_sets_no_timer(rig: Replicator) -> None:
    rig.replication.on_delta_merged(A, Delta(THEIRS, 0, 5, (), wants_ack=False))
    rig.flush(A)
    assert (rig.said(A), rig.replication.next_deadline()) == ([], math.inf)
    assert rig.replication.position(A) == DeltaAck(THEIRS, 5)


def test_an_empty_delta_is_acknowledged_at_once(rig: Replicator) -> None:
    rig.replication.on_delta_merged(A, Delta(THEIRS, 0, 5, (), wants_ack=False))
    rig.replication.on_delta_merged(A, Delta(THEIRS, 5, 5, ()))
    rig.flush(A)
    assert (rig.said(A), rig.replication.next_deadline()) == ([DeltaAck(THEIRS, 5)], math.inf)


def test_a_new_stream_goes_on_where_the_peer_is(rig: Replicator) -> None:
    for number in range(3):
        rig.replication.append(a_key(number), pin())
    rig.replication.on_ack(A, DeltaAck(OURS, 2))
    rig.flush(A)
    (delta,) = rig.said(A)
    assert isinstance(delta, Delta)
    assert (delta.after_seq, delta.upto_seq) == (2, 3)


def test_deltas_are_acknowledged_together_and_the_position_outlives_the_stream(
    rig: Replicator,
) -> None:
    rig.replication.on_delta_merged(A, Delta(THEIRS, 0, 5, ()))
    rig.replication.flush([A], table_now=0.0)
    rig.replication.on_delta_merged(A, Delta(THEIRS, 5, 9, ()))
    assert rig.said(A) == []
    assert rig.replication.next_deadline() == ACK_DELAY_S
    rig.replication.flush([A], table_now=ACK_DELAY_S)
    assert rig.said(A) == [DeltaAck(THEIRS, 9)]
    assert rig.replication.next_deadline() == math.inf
    rig.replication.on_delta_merged(A, Delta(THEIRS, 9, 10, ()))
    rig.replication.flush([A], table_now=1.0)
    rig.replication.on_stream_closed(A)
    assert rig.replication.next_deadline() == math.inf, "who is gone is owed nothing"
    rig.replication.on_stream_opened(A)
    assert rig.said(A) == [DeltaAck(THEIRS, 10)]


def test_a_mark_behind_a_gap_waits_for_the_pull_that_fills_it(rig: Replicator) -> None:
    assert not rig.replication.hold_back_marker(A, ViewMarker(1))
    rig.replication.on_delta_merged(A, Delta(THEIRS, 7, 9, ()))
    assert rig.replication.gaps == {A}
    assert rig.replication.hold_back_marker(A, ViewMarker(2))
    rig.replication.pull(A, is_synced=False, now=0.0)
    assert PullRequest(1) in rig.said(A)
    assert rig.replication.on_chunk_merged(A, PullChunk(1, (), False), 0.0) == []
    assert rig.replication.on_chunk_merged(A, PullChunk(1, (), True), 0.0) == [(A, ViewMarker(2))]
    assert rig.replication.gaps == frozenset()
    assert not rig.replication.hold_back_marker(A, ViewMarker(3))


def test_the_table_of_a_peer_in_sync_fills_the_gaps_of_others(rig: Replicator) -> None:
    rig.replication.on_delta_merged(A, Delta(THEIRS, 7, 9, ()))
    rig.replication.on_stream_opened(B)
    rig.replication.pull(B, is_synced=False, now=0.0)
    rig.replication.on_chunk_merged(B, PullChunk(1, (), True), 0.0)
    assert rig.replication.gaps == {A}
    assert not rig.replication.has_pulled_synced
    rig.replication.pull(B, is_synced=True, now=0.0)
    rig.replication.on_chunk_merged(B, PullChunk(2, (), True), 0.0)
    assert rig.replication.gaps == frozenset()
    assert rig.replication.has_pulled_synced


def test_a_gap_that_opens_during_a_pull_is_not_filled_by_it(rig: Replicator) -> None:
    rig.replication.on_stream_opened(B)
    rig.replication.pull(B, is_synced=True, now=0.0)
    rig.replication.on_delta_merged(A, Delta(THEIRS, 7, 9, ()))
    rig.replication.on_chunk_merged(B, PullChunk(1, (), True), 0.0)
    assert rig.replication.gaps == {A}


def test_a_second_gap_that_opens_during_a_pull_is_not_filled_by_it(rig: Replicator) -> None:
    """What is missing may be behind what was pulled: the marker behind it must wait."""
    rig.replication.on_delta_merged(A, Delta(THEIRS, 7, 9, ()))
    rig.replication.pull(A, is_synced=True, now=0.0)
    rig.replication.on_delta_merged(A, Delta(THEIRS, 12, 14, ()))
    rig.replication.on_chunk_merged(A, PullChunk(1, (), True), 0.0)
    assert rig.replication.gaps == {A}


def test_a_comparison_is_as_good_as_a_pull_and_stalls_like_one(rig: Replicator) -> None:
    rig.replication.on_delta_merged(A, Delta(THEIRS, 7, 9, ()))
    assert rig.replication.hold_back_marker(A, ViewMarker(2))
    rig.replication.begin_comparison(A, is_synced=True, now=0.0)
    assert rig.replication.pulling_from == A
    rig.replication.give_up_stalled(PULL_STALL_S + 0.1)
    assert rig.replication.pulling_from is None
    assert not rig.replication.may_compare(A)
    rig.replication.begin_comparison(A, is_synced=True, now=10.0)
    rig.replication.note_comparison_progress(A, 14.0)
    rig.replication.give_up_stalled(14.0 + PULL_STALL_S)
    assert rig.replication.finish_comparison(B) == []
    assert rig.replication.finish_comparison(A) == [(A, ViewMarker(2))]
    assert rig.replication.has_pulled_synced
    assert rig.replication.gaps == frozenset()


@pytest.mark.parametrize("way", ["pull", "begin_comparison"])
def test_a_large_table_waits_longer_and_takes_chunks_last(rig: Replicator, way: str) -> None:
    rig.table.update((a_key(number), pin()) for number in range(FEW_PINS))
    for times, may_compare in [(1, True), (2, True), (4, False), (8, False), (8, False), (1, True)]:
        if times == 1:  # A success ends both.
            rig.replication.begin_comparison(A, is_synced=True, now=0.0)
            rig.replication.finish_comparison(A)
        getattr(rig.replication, way)(A, is_synced=True, now=0.0)
        stall_s = PULL_STALL_S * times if way == "pull" else COMPARE_STALL_S
        rig.replication.give_up_stalled(stall_s)
        assert rig.replication.pulling_from == A
        rig.replication.give_up_stalled(stall_s + 0.1)
        assert rig.replication.pulling_from is None
        assert rig.replication.may_compare(A) == may_compare


def test_a_comparison_that_somebody_else_began_ends_no_pull(rig: Replicator) -> None:
    """It once did: a half-received copy stayed open, and the next copy crashed the node."""
    rig.replication.pull(A, is_synced=True, now=0.0)
    assert rig.replication.finish_comparison(A) == []
    assert rig.replication.pulling_from == A
    assert not rig.replication.has_pulled_synced


def test_a_pull_ends_with_its_stream_or_when_it_stalls(rig: Replicator) -> None:
    rig.replication.pull(A, is_synced=True, now=0.0)
    rig.replication.on_stream_closed(A)
    assert rig.replication.pulling_from is None
    rig.replication.on_stream_opened(A)
    rig.replication.pull(A, is_synced=True, now=0.0)
    rig.replication.on_chunk_merged(A, PullChunk(2, (), False), 4.0)
    rig.replication.give_up_stalled(4.0 + PULL_STALL_S)
    assert rig.replication.pulling_from == A
    rig.replication.give_up_stalled(4.1 + PULL_STALL_S)
    assert rig.replication.pulling_from is None
    assert rig.replication.on_chunk_merged(A, PullChunk(2, (), True), 10.0) == []
    assert not rig.replication.has_pulled_synced


def test_pins_missing_from_a_pulled_table_are_replicated(rig: Replicator) -> None:
    """Pins from this node's disk that nobody else remembers."""
    rig.replication.on_ack(A, DeltaAck(BootId(0), 0))
    rig.table = {a_key(n): pin() for n in range(6)}
    rig.table[a_key(2)] = pin("newer", stamp_ms=0)
    theirs = [record_from_pin(a_key(n), pin(), now=0.0) for n in (1, 2, 3)]
    theirs[0] = replace(theirs[0], expires_in_ms=theirs[0].expires_in_ms - 1_000)
    rig.replication.pull(A, is_synced=True, now=0.0)
    rig.said(A)
    rig.replication.on_chunk_merged(A, PullChunk(1, tuple(theirs[:2]), False), 0.0)
    rig.replication.on_chunk_merged(A, PullChunk(1, tuple(theirs[2:]), False), 0.0)
    rig.replication.on_chunk_merged(A, PullChunk(1, (), True), 0.0)
    rig.flush(A)
    told = [record.key for m in rig.said(A) if isinstance(m, Delta) for record in m.pins]
    assert told == [a_key(0), a_key(2), a_key(4), a_key(5)]


def test_after_a_pull_expired_pins_are_not_replicated_but_newly_agreed_ones_are(
    rig: Replicator,
) -> None:
    """Nobody takes what is over, so it would be told anew with each pull, for ever."""
    rig.replication.on_ack(A, DeltaAck(BootId(0), 0))
    rig.table = {a_key(1): pin(), a_key(2): replace(pin(), expires_at=5_000.0)}
    provisional = replace(pin(), rank=Rank.PROVISIONAL, expires_at=5_000.0)
    rig.replication.pull(A, is_synced=True, now=2_000.0)
    rig.said(A)
    chunk = PullChunk(1, (record_from_pin(a_key(2), provisional, now=2_000.0),), False)
    rig.replication.on_chunk_merged(A, chunk, 2_000.0)
    rig.flush(A)
    told = [record.key for m in rig.said(A) if isinstance(m, Delta) for record in m.pins]
    assert told == [a_key(2)]


BACK_AT = 10_000.0


def lasting(*, stamp_ms: int, for_s: float = 600.0) -> Pin:
    return replace(pin(stamp_ms=stamp_ms), expires_at=BACK_AT + for_s)


def pull_in_chunks(
    rig: Replicator, theirs: dict[SessionKey, Pin]
) -> tuple[list[SessionKey], list[SessionKey]]:
    """Pull the table of A, which is in sync; return the keys that are dropped, and those told."""
    rig.replication.on_ack(A, DeltaAck(BootId(0), 0))
    stale = rig.stale = []
    records = tuple(record_from_pin(key, pin, now=BACK_AT) for key, pin in theirs.items())
    rig.replication.pull(A, is_synced=True, now=BACK_AT)
    rig.said(A)
    rig.replication.on_chunk_merged(A, PullChunk(1, records, False), BACK_AT)
    rig.replication.on_chunk_merged(A, PullChunk(1, (), True), BACK_AT)
    rig.flush(A)
    return stale, [record.key for m in rig.said(A) if isinstance(m, Delta) for record in m.pins]


def test_a_node_away_longer_than_tombstones_last_drops_pins_that_others_deleted(
    rig: Replicator,
) -> None:
    rig.come_back(left_at=0.1, now=BACK_AT)
    # The last two stamps come from fast clocks.
    stamps_ms = {1: 50, 2: 50, 3: 10_000_000, 4: 150, 5: 13_600_000}
    rig.table = {a_key(number): lasting(stamp_ms=ms) for number, ms in stamps_ms.items()}
    stale, told = pull_in_chunks(rig, {a_key(2): lasting(stamp_ms=50)})
    assert stale == [a_key(1), a_key(4), a_key(5)]
    assert told == [a_key(3)], "what it made since is news"
    assert not rig.replication.absence.has_outlasted_tombstones


def test_a_peer_that_was_off_as_well_is_told_the_pins_and_the_uses_that_it_lacks(
    rig: Replicator,
) -> None:
    rig.come_back(left_at=0.1, now=BACK_AT, has_peer_run_on=False)
    rig.table = {a_key(number): lasting(stamp_ms=50) for number in (1, 2, 3)}
    theirs = {a_key(2): lasting(stamp_ms=50, for_s=599.0), a_key(3): lasting(stamp_ms=50, for_s=9)}
    assert pull_in_chunks(rig, theirs) == ([], [a_key(1), a_key(3)])


def test_where_nobody_is_in_sync_nothing_is_dropped(rig: Replicator) -> None:
    rig.replication.on_ack(A, DeltaAck(BootId(0), 0))
    rig.come_back(left_at=-7_200.0)
    rig.table = {a_key(1): pin(stamp_ms=50)}
    rig.replication.pull(A, is_synced=False, now=0.0)
    rig.said(A)
    rig.replication.on_chunk_merged(A, PullChunk(1, (), True), 0.0)
    rig.flush(A)
    (delta,) = rig.said(A)
    assert isinstance(delta, Delta)
    assert [record.key for record in delta.pins] == [a_key(1)]
    assert rig.replication.absence.has_outlasted_tombstones


@pytest.mark.parametrize(
    ("backend", "was_apart", "is_told"),
    [("s1", True, True), ("down", True, False), ("s1", False, False)],
)
def test_a_pin_in_its_grace_period_is_told_after_a_partition_unless_its_backend_is_down(
    rig: Replicator, backend: str, was_apart: bool, is_told: bool
) -> None:
    rig.table[a_key()] = pin(backend)
    now = pin().expires_at + 1.0
    if was_apart:
        rig.replication.lifetimes_wanted_from[A] = None
    rig.replication.pull_lifetimes(A, now)
    rig.replication.on_chunk_merged(A, PullChunk(1, (), last=True), now)
    assert rig.replication.has_unsent is is_told
