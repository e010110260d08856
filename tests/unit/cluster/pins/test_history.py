from dataclasses import replace

import pytest

from meshlb.cluster.pins.history import (
    ARCHIVE_BYTES_MAX,
    ARCHIVE_RETENTION_S,
    CHANGES_PER_KEY_MAX,
    KEYS_MAX,
    MOVES_TRACKED_MAX,
    HealedPartition,
    History,
    PinMove,
)
from meshlb.cluster.pins.move_log import Move
from meshlb.core.pins.pin import Pin
from meshlb.model import BackendName, KeySource, NodeName, PoolName
from meshlb.wire.messages import Rank
from tests.fakes.pins import a_key

A, B = NodeName("a"), NodeName("b")
PIN = Pin(PoolName("app"), BackendName("s1"), KeySource.HEADER, 0, Rank.QUORATE, 7, A, 100.0)


def moved(history: History, old: Pin, backend: str, reason: str) -> Pin:
    """Tell `history` of a move of the key 1, and return the new pin, which it has not seen yet."""
    pin = replace(old, backend=backend, epoch=old.epoch + 1, stamp_ms=old.stamp_ms + 1)
    history.moves.add(Move(a_key(1), pin.epoch, pin.stamp_ms, A, old.backend, backend, reason))
    return pin


def lines_of(history: History, current: Pin | None = None) -> list[str]:
    return [event.what for event in history.events_of(a_key(1), current)]


def test_a_history_records_each_change_with_its_author_and_reporter() -> None:
    history = History()
    history.note(a_key(1), replace(PIN, rank=Rank.PROVISIONAL), sender=A, now=1.0)
    history.note(a_key(1), replace(PIN, backend=BackendName("s2"), epoch=1), sender=B, now=2.0)
    history.note(
        a_key(1), replace(PIN, backend=BackendName(""), epoch=2, claimer=B), sender=B, now=3
    )
    assert [(note.at, note.what) for note in history.events_of(a_key(1))] == [
        (1.0, "pinned to s1 by a, epoch 0, provisional"),
        (2.0, "moved from s1 to s2 by a, epoch 1 (reported by b)"),
        (3, "unpinned by b, epoch 2"),
    ]


def test_a_key_that_is_pinned_again_after_it_was_unpinned_has_not_moved() -> None:
    history = History()
    history.note(a_key(1), replace(PIN, backend=BackendName(""), epoch=1), sender=A, now=1.0)
    history.note(a_key(1), replace(PIN, epoch=2), sender=A, now=2.0)
    history.note(a_key(2), replace(PIN, epoch=2), sender=A, now=2.0)
    assert history.events_of(a_key(1))[1].what == "pinned to s1 by a, epoch 2"
    assert history.events_of(a_key(2))[0].what == "pinned to s1 by a, epoch 2"


def test_a_move_has_its_reason_if_that_is_known() -> None:
    history = History()
    history.note(a_key(1), PIN, sender=A, now=1.0)
    history.note(a_key(1), moved(history, PIN, "s2", "s1 is in maintenance"), sender=A, now=2.0)
    history.note(a_key(1), replace(PIN, backend=BackendName("s1"), epoch=2), sender=A, now=3.0)
    assert lines_of(history) == [
        "pinned to s1 by a, epoch 0",
        "moved from s1 to s2 by a, epoch 1: s1 is in maintenance",
        "moved from s2 to s1 by a, epoch 2",
    ]


@pytest.mark.parametrize(
    "outdated",
    [{"epoch": 0}, {"rank": Rank.MINORITY}, {"rank": Rank.PROVISIONAL}, {"stamp_ms": 8}],
)
def test_a_pin_that_loses_the_merge_is_not_a_move(outdated: dict[str, int]) -> None:
    history = History()
    pin = replace(PIN, epoch=1)
    history.note(a_key(1), pin, sender=A, now=1.0)
    history.note(a_key(1), replace(pin, backend="s2", **outdated), sender=B, now=2.0)
    history.note(a_key(1), pin, sender=A, now=3.0)
    assert lines_of(history) == ["pinned to s1 by a, epoch 1"]


def test_a_history_ends_with_the_pin_in_the_table() -> None:
    history = History()
    assert lines_of(history, PIN) == ["pinned to s1 by a, epoch 0"], "it was on the disk"
    history.note(a_key(1), replace(PIN, backend="s2", rank=Rank.MINORITY), sender=A, now=1.0)
    assert lines_of(history, PIN)[1] == (
        "moved from s2 to s1 by a, epoch 0: "
        "nodes that could not reach each other had both pinned the key"
    )
    assert lines_of(history, replace(PIN, epoch=2))[1] == "pinned to s1 by a, epoch 2", (
        "the backend of epoch 1 is unknown"
    )


def test_moves_that_this_process_has_not_seen_are_listed_from_the_log() -> None:
    history = History()
    pin = moved(history, moved(history, PIN, "s2", "s1 is down"), "s3", "s2 is down")
    assert lines_of(history, pin) == [
        "moved from s1 to s2 by a, epoch 1: s1 is down",
        "moved from s2 to s3 by a, epoch 2: s2 is down",
    ]


def test_a_new_pin_after_expiry_is_not_recorded_as_a_move() -> None:
    history = History()
    history.note(a_key(1), PIN, sender=A, now=1.0)
    history.note(a_key(1), replace(PIN, expires_at=200.0), sender=A, now=50.0)
    anew = replace(PIN, backend=BackendName("s2"), stamp_ms=8, expires_at=400.0)
    history.note(a_key(1), anew, sender=A, now=200.0)
    assert (
        history.events_of(a_key(1))[1].what
        == "pinned to s2 by a, epoch 0: the pin to s1 had expired"
    )


def test_a_pin_that_is_first_seen_at_a_renewal_is_dated_by_its_stamp() -> None:
    history = History()
    for number, stamp_ms in enumerate((1_000_000, 8_999_000, 0)):
        pin = replace(PIN, stamp_ms=stamp_ms, expires_at=9_900.0)
        history.note(a_key(number), pin, sender=A, now=9_000.0)
    assert [history.events_of(a_key(number))[0].at for number in range(3)] == [1_000, 9_000, 9_000]


def test_the_moves_of_two_pins_of_one_key_keep_their_own_reasons() -> None:
    history = History()
    for now, reason in ((0, "s1 is down"), (200, ""), (400, "s1 is in maintenance")):
        history.archive_expired(now)
        pin = replace(PIN, stamp_ms=now * 1_000, expires_at=now + 100.0)
        history.note(a_key(1), pin, sender=A, now=now)
        next_pin = replace(pin, backend="s2", epoch=1)
        history.note(
            a_key(1), moved(history, pin, "s2", reason) if reason else next_pin, sender=A, now=now
        )
    moves = history.events_of(a_key(1))[1::2]
    reasons = [move.what.partition(": ")[2] for move in moves]
    assert reasons == ["s1 is down", "", "s1 is in maintenance"]


def test_a_touch_or_a_repetition_is_no_event() -> None:
    history = History()
    history.note(a_key(1), PIN, sender=A, now=1.0)
    history.note(a_key(1), replace(PIN, expires_at=200.0), sender=B, now=2.0)
    assert len(history.events_of(a_key(1))) == 1


def test_keys_are_bounded_and_the_latest_stay() -> None:
    history = History()
    for number in range(KEYS_MAX + 1):
        history.note(a_key(number), PIN, sender=A, now=0.0)
    assert history.events_of(a_key(0)) == ()
    assert history.events_of(a_key(KEYS_MAX)) != ()
    for epoch in range(CHANGES_PER_KEY_MAX + 1):
        history.note(a_key(7), replace(PIN, epoch=epoch + 1), sender=A, now=0.0)
    for number in range(KEYS_MAX):
        history.note(a_key(KEYS_MAX + 1 + number), PIN, sender=A, now=0.0)
    history.note(a_key(7), PIN, sender=A, now=0.0)
    assert len(history.events_of(a_key(7))) == 1, "what was forgotten stays forgotten"


def test_an_old_key_that_has_just_moved_is_not_the_next_to_be_forgotten() -> None:
    history = History()
    for number in range(KEYS_MAX):
        history.note(a_key(number), PIN, sender=A, now=0.0)
    history.note(a_key(0), replace(PIN, epoch=1), sender=A, now=1.0)
    history.note(a_key(KEYS_MAX), PIN, sender=A, now=2.0)
    assert [len(history.events_of(a_key(number))) for number in (0, 1)] == [2, 0]


def test_of_the_notes_of_a_key_the_latest_stay() -> None:
    history = History()
    for epoch in range(CHANGES_PER_KEY_MAX + 1):
        history.note(a_key(7), replace(PIN, epoch=epoch + 1), sender=A, now=0.0)
    notes = history.events_of(a_key(7))
    assert len(notes) == CHANGES_PER_KEY_MAX
    assert f"epoch {CHANGES_PER_KEY_MAX + 1}" in notes[-1].what


def test_moves_beyond_the_limit_are_counted_but_not_followed() -> None:
    healed = HealedPartition(0.0, {A}, dict.fromkeys(map(a_key, range(MOVES_TRACKED_MAX))))
    healed.note_new_key(a_key(MOVES_TRACKED_MAX))
    healed.note_move(PinMove(a_key(MOVES_TRACKED_MAX + 1), "app", "s1", "s2"))
    assert (len(healed.moves_by_key), healed.moved_count) == (MOVES_TRACKED_MAX, 1)


def test_packed_changes_read_the_same_until_they_end() -> None:
    packed, plain = History(), History()
    second = replace(PIN, backend=BackendName("s2"), epoch=1, expires_at=200.0)
    for now, pin in ((1, PIN), (100, replace(PIN, expires_at=150.0)), (120, second), (300, PIN)):
        packed.archive_expired(now)
        for history in (packed, plain):
            history.note(a_key(1), pin, sender=A, now=now)
        assert packed.events_of(a_key(1)) == plain.events_of(a_key(1))
    packed.archive_expired(400)
    packed.archive_expired(400 + ARCHIVE_RETENTION_S)
    assert packed.events_of(a_key(1)) == ()


def test_the_oldest_packed_changes_make_room() -> None:
    history = History()
    for number in range(ARCHIVE_BYTES_MAX // 100):
        history.note(a_key(number), PIN, sender=NodeName("n" * 60), now=0.0)
        history.archive_expired(100)
    assert (len(history.events_of(a_key(0))), len(history.events_of(a_key(number)))) == (0, 1)
