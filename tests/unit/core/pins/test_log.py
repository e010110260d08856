from dataclasses import replace

import pytest

from meshlb.core.pins import log as log_module
from meshlb.core.pins.log import (
    DELTA_PINS_MAX,
    DELTA_SPAN_MAX,
    RETENTION_PERIOD_S,
    SHORT_LOG_ENTRIES,
    SPAN_PER_ENTRY_MAX,
    LogPositions,
    ReplicationLog,
)
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Delta, DeltaAck
from tests.fakes.pins import NOW, a_key, a_pin

BOOT, PEER = BootId(7), NodeName("lb-2")


@pytest.fixture
def log() -> ReplicationLog:
    return ReplicationLog(BOOT)


def fill(log: ReplicationLog, count: int) -> None:
    for number in range(count):
        log.append(a_key(number), a_pin())


def test_a_peer_is_sent_every_entry_once_and_in_order(log: ReplicationLog) -> None:
    fill(log, 3)
    assert log.open(PEER, 0, 0)
    delta = log.next_delta(PEER, NOW)
    assert delta is not None
    assert (delta.boot_id, delta.after_seq, delta.upto_seq) == (BOOT, 0, 3)
    assert [record.key for record in delta.pins] == [a_key(0), a_key(1), a_key(2)]
    assert log.next_delta(PEER, NOW) is None


def test_a_peer_without_a_stream_is_sent_nothing(log: ReplicationLog) -> None:
    fill(log, 3)
    assert log.next_delta(PEER, NOW) is None
    log.open(PEER, 0, 0)
    log.close(PEER)
    assert log.next_delta(PEER, NOW) is None


def test_a_delta_is_bounded(log: ReplicationLog) -> None:
    fill(log, DELTA_PINS_MAX + 1)
    log.open(PEER, 0, 0)
    first, second = log.next_delta(PEER, NOW), log.next_delta(PEER, NOW)
    assert first is not None
    assert second is not None
    assert len(first.pins) == DELTA_PINS_MAX
    assert (second.after_seq, len(second.pins)) == (first.upto_seq, 1)


def test_an_entry_that_is_superseded_travels_once_and_leaves_no_gap(log: ReplicationLog) -> None:
    log.append(a_key(1), a_pin("s1"))
    log.append(a_key(2), a_pin("s1"))
    log.append(a_key(1), a_pin("s2", epoch=1))
    log.open(PEER, 0, 0)
    delta = log.next_delta(PEER, NOW)
    assert delta is not None
    assert [(record.key, record.backend) for record in delta.pins] == [
        (a_key(2), "s1"),
        (a_key(1), "s2"),
    ]
    assert (delta.after_seq, delta.upto_seq) == (0, 3)
    assert len(log) == 2


def test_a_delta_covers_a_bounded_span_even_if_most_of_it_is_superseded(
    log: ReplicationLog,
) -> None:
    log.append(a_key(1), a_pin())
    for _ in range(DELTA_SPAN_MAX + 10):
        log.append(a_key(2), a_pin())
    log.open(PEER, 0, 0)
    delta = log.next_delta(PEER, NOW)
    assert delta is not None
    assert delta.upto_seq == DELTA_SPAN_MAX


def test_a_peer_goes_on_where_it_was(log: ReplicationLog) -> None:
    fill(log, 5)
    assert log.open(PEER, BOOT, 3)
    delta = log.next_delta(PEER, NOW)
    assert delta is not None
    assert (delta.after_seq, delta.upto_seq) == (3, 5)


@pytest.mark.parametrize(("boot_id", "seq"), [(BOOT + 1, 3), (BOOT, 99)])
def test_a_position_in_another_boots_log_is_none(
    log: ReplicationLog, boot_id: int, seq: int
) -> None:
    fill(log, 5)
    log.open(PEER, boot_id, seq)
    delta = log.next_delta(PEER, NOW)
    assert delta is not None
    assert delta.after_seq == 0


def test_a_peer_behind_the_oldest_entry_gets_a_delta_with_a_gap(
    log: ReplicationLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_module, "LOG_ENTRIES_MAX", 10)
    fill(log, 15)
    assert len(log) == 10
    assert not log.open(PEER, BOOT, 3)
    delta = log.next_delta(PEER, NOW)
    assert delta is not None
    assert (delta.after_seq, delta.upto_seq, len(delta.pins)) == (5, 15, 10)
    assert log.open(PEER, BOOT, 5)


def test_the_span_of_superseded_entries_is_bounded(
    log: ReplicationLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_module, "LOG_ENTRIES_MAX", 10)
    log.append(a_key(1), a_pin())
    for _ in range(SPAN_PER_ENTRY_MAX * 10):
        log.append(a_key(2), a_pin())
    assert len(log) == 1
    assert not log.open(PEER, BOOT, 0)


def test_acknowledgements_are_cumulative(log: ReplicationLog) -> None:
    fill(log, 5)
    log.open(PEER, 0, 0)
    log.next_delta(PEER, NOW)
    log.ack(PEER, BOOT, 4)
    log.ack(PEER, BOOT, 2)
    assert log.unacked_count(PEER) == 1


def test_acks_for_unsent_entries_or_another_boot_are_ignored(log: ReplicationLog) -> None:
    fill(log, 5)
    log.open(PEER, 0, 0)
    log.ack(PEER, BOOT, 5)
    assert log.unacked_count(PEER) == 5
    log.next_delta(PEER, NOW)
    log.ack(PEER, BootId(8), 5)
    assert log.unacked_count(PEER) == 5
    log.ack(PEER, BOOT, 99)
    assert log.unacked_count(PEER) == 0


def test_peers_that_are_equally_far_get_one_delta() -> None:
    log = ReplicationLog(BootId(1))
    for peer in ("b", "c"):
        log.open(NodeName(peer), 0, 0)
    log.append(a_key(), a_pin())
    first = log.next_delta(NodeName("b"), NOW)
    assert log.next_delta(NodeName("c"), NOW) is first
    log.append(a_key(), a_pin("s2"))
    second = log.next_delta(NodeName("b"), NOW)
    assert second is not None
    assert [record.backend for record in second.pins] == ["s2"]


@pytest.mark.parametrize("is_expired", [True, False])
def test_expired_and_old_entries_go_once_read_and_a_late_peer_sees_the_gap(log, is_expired):
    pin = replace(a_pin(), expires_at=NOW + (1 if is_expired else 86_400))
    for number in range(2_000):
        log.append(number.to_bytes(16), pin)
    log.trim(NOW)
    assert len(log) == 2_000
    later = NOW + (1 if is_expired else log_module.RETENTION_PERIOD_S)
    log.open(PEER, BOOT, 500)
    log.trim(later)
    assert len(log) == 1_500
    log.close(PEER)
    log.trim(later)
    assert not log.open(PEER, BOOT, 500)
    assert log.next_delta(PEER, later).after_seq == 1_999


def test_many_live_entries_stay_only_for_a_peer_that_is_behind_or_has_lost_its_stream(log):
    log.open(PEER, BOOT, 0)
    for number in range(6_000):
        log.append(number.to_bytes(16), a_pin())
    log.trim(NOW)
    assert len(log) == 6_000
    log.open(PEER, BOOT, 500)
    log.trim(NOW)
    assert len(log) == 5_500
    log.close(PEER)
    log.trim(NOW)
    assert log.open(PEER, BOOT, 500)


@pytest.mark.parametrize("is_other_away", [False, True])
@pytest.mark.parametrize("other_seq", [5_000, 6_000])
def test_a_restarted_peer_with_a_gap_gets_only_what_a_member_lacks(log, other_seq, is_other_away):
    for number in range(6_000):
        log.append(number.to_bytes(16), a_pin())
    log.open(PEER, BOOT, 5_500)
    log.open(NodeName("other"), BOOT, other_seq)
    log.trim(NOW)
    log.close(PEER)
    if is_other_away:
        log.close(NodeName("other"))
    assert not log.open(PEER, 0, 0)
    assert log.next_delta(PEER, NOW).after_seq == min(5_500, other_seq)


def test_a_short_log_is_not_trimmed(log: ReplicationLog) -> None:
    fill(log, SHORT_LOG_ENTRIES)
    assert not log.trim(NOW + 86_400)
    assert len(log) == SHORT_LOG_ENTRIES
    assert log.delta_after(log.last_seq, NOW) is None


def test_trimming_goes_in_steps_and_a_trimmed_key_can_return(log: ReplicationLog) -> None:
    pin = a_pin(expires_at=NOW)
    for key in [a_key(1)] + [a_key(2)] * (DELTA_SPAN_MAX + 1):
        log.append(key, pin)
    assert [log.trim(NOW), log.trim(NOW)] == [True, False]
    log.append(a_key(1), pin)
    assert [record.key for record in log.delta_after(0, NOW).pins] == [a_key(2), a_key(1)]


@pytest.mark.parametrize(("periods", "is_expected"), [(1, True), (2, False)])
def test_entries_are_kept_for_a_disconnected_peer_only_for_a_while(log, periods, is_expected):
    log.open(PEER, BOOT, 0)
    log.close(PEER)
    for period in reversed(range(periods)):
        log.trim(NOW - period * RETENTION_PERIOD_S)
    fill(log, log_module.ACKED_ENTRIES_MAX + 1)
    log.trim(NOW)
    assert log.open(PEER, BOOT, 0) is is_expected


@pytest.mark.parametrize(("seq", "after_seq"), [(0, SHORT_LOG_ENTRIES), (1, 1)])
def test_a_peer_that_had_read_all_continues_or_is_shown_its_gap(log, seq, after_seq):
    log.append(a_key(slot=1), a_pin(expires_at=NOW))
    fill(log, SHORT_LOG_ENTRIES)
    log.open(PEER, BOOT, log.last_seq)
    log.close(PEER)
    log.trim(NOW)
    log.open(PEER, BOOT, seq)
    assert log.next_delta(PEER, NOW).after_seq == after_seq


def test_an_ack_of_a_peer_without_a_stream_is_ignored(log: ReplicationLog) -> None:
    fill(log, 1)
    log.ack(PEER, BOOT, 1)
    assert log.unacked_count(PEER) == 1


def test_a_delta_that_was_built_before_asks_for_an_ack_too(log: ReplicationLog) -> None:
    fill(log, 1)
    pins = log.delta_after(0, NOW).pins
    log.ask_for_acks()
    assert log.delta_after(0, NOW) == Delta(BOOT, 0, 1, pins, True)


@pytest.mark.parametrize(("boot_id", "seq", "kept"), [(BOOT, 9, 9), (BOOT, 2, 5), (BOOT + 1, 2, 2)])
def test_a_covered_position_goes_back_only_for_another_boot(boot_id, seq, kept) -> None:
    positions = LogPositions()
    positions.mark_merged(PEER, BOOT, 5)
    positions.mark_merged(PEER, boot_id, seq)
    assert positions.position(PEER) == DeltaAck(boot_id, kept)
