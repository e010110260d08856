from dataclasses import replace

from meshlb.cluster.pins.history import (
    KEYS_MAX,
    MOVES_FOLLOWED_MAX,
    NOTES_PER_KEY_MAX,
    PACKED_BYTES_MAX,
    PACKED_S,
    HealedPartition,
    History,
    PinMove,
)
from meshlb.core.pins.pin import Pin
from meshlb.model import BackendName, KeySource, NodeName, PoolName
from meshlb.wire.messages import Rank
from tests.fakes.pins import a_key

A, B = NodeName("a"), NodeName("b")
PIN = Pin(PoolName("app"), BackendName("s1"), KeySource.HEADER, 0, Rank.QUORATE, 7, A, 100.0)


def test_a_history_records_each_change_with_its_author_and_reporter() -> None:
    history = History()
    history.note(a_key(1), replace(PIN, rank=Rank.PROVISIONAL), teller=A, now=1.0)
    history.note(a_key(1), replace(PIN, backend=BackendName("s2"), epoch=1), teller=B, now=2.0)
    history.note(
        a_key(1), replace(PIN, backend=BackendName(""), epoch=2, claimer=B), teller=B, now=3
    )
    assert [(note.at, note.what) for note in history.of(a_key(1))] == [
        (1.0, "pinned to s1 by a, epoch 0, provisional"),
        (2.0, "moved from s1 to s2 by a, epoch 1 (reported by b)"),
        (3, "unpinned by b, epoch 2"),
    ]


def test_a_key_that_is_pinned_again_after_it_was_unpinned_has_not_moved() -> None:
    history = History()
    history.note(a_key(1), replace(PIN, backend=BackendName(""), epoch=1), teller=A, now=1.0)
    history.note(a_key(1), replace(PIN, epoch=2), teller=A, now=2.0)
    history.note(a_key(2), replace(PIN, epoch=2), teller=A, now=2.0)
    assert history.of(a_key(1))[1].what == "pinned to s1 by a, epoch 2"
    assert history.of(a_key(2))[0].what == "moved to s1 by a, epoch 2", "what it was is not known"


def test_the_node_that_moves_a_key_records_the_reason() -> None:
    history = History()
    history.note(a_key(1), PIN, teller=A, now=1.0)
    history.moving(a_key(1), 0, "s1 is in maintenance")
    history.note(a_key(1), replace(PIN, backend=BackendName("s2"), epoch=1), teller=A, now=2.0)
    history.note(a_key(1), replace(PIN, backend=BackendName("s1"), epoch=2), teller=A, now=3.0)
    assert [note.what for note in history.of(a_key(1))] == [
        "pinned to s1 by a, epoch 0",
        "moved from s1 to s2 by a, epoch 1: s1 is in maintenance",
        "moved from s2 to s1 by a, epoch 2",
    ]


def test_a_new_pin_after_expiry_is_not_recorded_as_a_move() -> None:
    history = History()
    history.note(a_key(1), PIN, teller=A, now=1.0)
    history.note(a_key(1), replace(PIN, expires_at=200.0), teller=A, now=50.0)
    anew = replace(PIN, backend=BackendName("s2"), stamp_ms=8, expires_at=400.0)
    history.note(a_key(1), anew, teller=A, now=200.0)
    assert history.of(a_key(1))[1].what == "pinned to s2 by a, epoch 0: the pin to s1 had expired"


def test_reasons_are_bounded() -> None:
    history = History()
    for number in range(KEYS_MAX + 1):
        history.moving(a_key(number), 0, "s1 is down")
    for number in (0, KEYS_MAX):
        history.note(a_key(number), replace(PIN, epoch=1), teller=A, now=1.0)
    assert ": " not in history.of(a_key(0))[0].what
    assert history.of(a_key(KEYS_MAX))[0].what.endswith(": s1 is down")


def test_a_touch_or_a_repetition_is_no_event() -> None:
    history = History()
    history.note(a_key(1), PIN, teller=A, now=1.0)
    history.note(a_key(1), replace(PIN, expires_at=200.0), teller=B, now=2.0)
    assert len(history.of(a_key(1))) == 1


def test_keys_are_bounded_and_the_latest_stay() -> None:
    history = History()
    for number in range(KEYS_MAX + 1):
        history.note(a_key(number), PIN, teller=A, now=0.0)
    assert history.of(a_key(0)) == ()
    assert history.of(a_key(KEYS_MAX)) != ()
    for epoch in range(NOTES_PER_KEY_MAX + 1):
        history.note(a_key(7), replace(PIN, epoch=epoch + 1), teller=A, now=0.0)
    for number in range(KEYS_MAX):
        history.note(a_key(KEYS_MAX + 1 + number), PIN, teller=A, now=0.0)
    history.note(a_key(7), PIN, teller=A, now=0.0)
    assert len(history.of(a_key(7))) == 1, "what was forgotten stays forgotten"


def test_of_the_notes_of_a_key_the_latest_stay() -> None:
    history = History()
    for epoch in range(NOTES_PER_KEY_MAX + 1):
        history.note(a_key(7), replace(PIN, epoch=epoch + 1), teller=A, now=0.0)
    notes = history.of(a_key(7))
    assert len(notes) == NOTES_PER_KEY_MAX
    assert f"epoch {NOTES_PER_KEY_MAX + 1}" in notes[-1].what


def test_moves_beyond_the_limit_are_counted_but_not_followed() -> None:
    healed = HealedPartition(0.0, {A}, dict.fromkeys(map(a_key, range(MOVES_FOLLOWED_MAX))))
    healed.note_new_key(a_key(MOVES_FOLLOWED_MAX))
    healed.note(PinMove(a_key(MOVES_FOLLOWED_MAX + 1), "app", "s1", "s2"))
    assert (len(healed.followed), healed.moved) == (MOVES_FOLLOWED_MAX, 1)


def test_packed_changes_read_the_same_until_they_end() -> None:
    packed, plain = History(), History()
    moved = replace(PIN, backend=BackendName("s2"), epoch=1, expires_at=200.0)
    for now, pin in ((1, PIN), (100, replace(PIN, expires_at=150.0)), (120, moved), (300, PIN)):
        packed.pack_expired(now)
        for history in (packed, plain):
            if pin is moved:
                history.moving(a_key(1), 0, "s1 is down")
            history.note(a_key(1), pin, teller=A, now=now)
        assert packed.of(a_key(1)) == plain.of(a_key(1))
    packed.pack_expired(400)
    packed.pack_expired(400 + PACKED_S)
    assert packed.of(a_key(1)) == ()


def test_the_oldest_packed_changes_make_room() -> None:
    history = History()
    for number in range(PACKED_BYTES_MAX // 100):
        history.note(a_key(number), PIN, teller=NodeName("n" * 60), now=0.0)
        history.pack_expired(100)
    assert (len(history.of(a_key(0))), len(history.of(a_key(number)))) == (0, 1)
