import dataclasses

import pytest

from meshlb.core.pins import backup as backup_module
from meshlb.core.pins.backup import HOLD_TIMEOUT_S, RECENT_S, PreparedPins, RecentKeys, contradicts
from meshlb.core.pins.pin import EPOCH_MAX, Pin, record_from_pin
from meshlb.core.pins.slots import SlotMap
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import ClaimAnswer, Delta, Rank, Replicate, Verdict, ViewMarker
from tests.fakes.claims import ME, OWNERS, B, C, Stage, announced, key_held_by, sent, the_answer
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin, a_proposal

KEY = key_held_by(B, ME)
PIN = a_pin("s1", stamp_ms=500)


def test_a_replicated_pin_is_held_but_not_used_for_routing(stage: Stage) -> None:
    effects = stage.asked_to_hold(B, KEY, PIN)
    assert the_answer(effects) == (B, Verdict.DONE, None)
    assert announced(effects) == []
    assert stage.machine.replica.look_up(KEY, NOW) is None


def test_a_held_pin_enters_the_table_with_the_primarys_delta(stage: Stage) -> None:
    stage.asked_to_hold(B, KEY, PIN)
    stage.hear(B, Delta(BootId(1), 0, 1, (record_from_pin(KEY, PIN, now=NOW),)))
    assert stage.store[KEY] == PIN
    assert stage.machine.next_deadline() is None
    assert announced(stage.wait(HOLD_TIMEOUT_S)) == []


def test_a_replicate_from_a_node_that_is_not_primary_is_fenced(stage: Stage) -> None:
    assert the_answer(stage.asked_to_hold(C, KEY, PIN)) == (C, Verdict.FENCED, None)
    elsewhere = key_held_by(B, C)
    assert the_answer(stage.asked_to_hold(B, elsewhere, PIN)) == (B, Verdict.FENCED, None)
    stage.enter((ME, C), view_id=2)
    assert the_answer(stage.asked_to_hold(B, KEY, PIN)) == (B, Verdict.FENCED, None)
    assert stage.machine.counters.fenced == 3


def test_a_record_that_no_honest_member_sends_is_refused(stage: Stage) -> None:
    absurd = dataclasses.replace(record_from_pin(KEY, PIN, now=NOW), epoch=EPOCH_MAX + 1)
    effects = stage.hear(B, Replicate(5, 1, absurd))
    assert the_answer(effects) == (B, Verdict.FENCED, None)
    assert stage.machine.counters.refused == 1


def test_a_primary_that_lacks_a_pin_gets_it_from_the_backup(stage: Stage) -> None:
    stage.store[KEY] = a_pin("s7")
    peer, verdict, pin = the_answer(stage.asked_to_hold(B, KEY, PIN))
    assert (peer, verdict, pin and pin.backend) == (B, Verdict.EXISTS, "s7")


def test_a_conflicting_replicate_is_answered_with_the_held_pin(stage: Stage) -> None:
    stage.asked_to_hold(B, KEY, PIN)
    other = a_pin("s2", stamp_ms=900)
    _, verdict, pin = the_answer(stage.asked_to_hold(B, KEY, other))
    assert (verdict, pin and pin.backend) == (Verdict.EXISTS, "s1")


def test_a_former_primary_reports_its_proposal_to_the_new_primary(stage: Stage) -> None:
    """The backup of that time may hold it, and then the two have agreed."""
    key = key_held_by(ME, B, nth=2)
    stage.claimed_by(C, a_proposal(key, "s1"))
    newcomer = next(
        name
        for number in range(1_000)
        if SlotMap((*OWNERS, name := NodeName(f"new-{number}"))).primary_and_backup(key)
        == (name, ME)
    )
    stage.enter((*OWNERS, newcomer), view_id=2)
    effects = stage.asked_to_hold(newcomer, key, a_pin("s2", stamp_ms=1))
    peer, verdict, pin = the_answer(effects)
    assert (peer, verdict) == (newcomer, Verdict.EXISTS)
    assert pin is not None
    assert (pin.backend, pin.rank) == ("s1", Rank.PROVISIONAL)
    again = stage.asked_to_hold(newcomer, key, a_pin("s1", stamp_ms=1))
    assert the_answer(again) == (newcomer, Verdict.DONE, None)
    moved = stage.asked_to_hold(newcomer, key, a_pin("s2", epoch=1))
    assert the_answer(moved) == (newcomer, Verdict.DONE, None)


def test_a_later_provisional_pin_does_not_undo_a_held_one(stage: Stage) -> None:
    """Or the primary would take a refusal for the proof that nothing is held here."""
    stage.asked_to_hold(B, KEY, PIN)
    stage.store[KEY] = a_pin("s7", rank=Rank.PROVISIONAL, stamp_ms=1)
    assert the_answer(stage.asked_to_hold(B, KEY, PIN)) == (B, Verdict.DONE, None)
    other = a_pin("s8", stamp_ms=500)
    assert the_answer(stage.asked_to_hold(B, KEY, other))[1] is Verdict.EXISTS


# Announcing ----------------------------------------------------------------------------------


def test_held_pins_are_announced_before_the_marker_of_a_new_view(stage: Stage) -> None:
    stage.asked_to_hold(B, KEY, PIN)
    effects = stage.enter((ME, C), view_id=2, has_markers=False)
    assert announced(effects) == [(KEY, "s1", Rank.QUORATE)]
    assert announced(effects[:1])
    assert all(message == ViewMarker(2) for _, message in sent(effects))
    assert sent(effects)


def test_a_pin_held_for_a_silent_primary_is_announced_after_a_while(stage: Stage) -> None:
    stage.asked_to_hold(B, KEY, PIN)
    assert announced(stage.wait(HOLD_TIMEOUT_S - 0.1)) == []
    assert announced(stage.wait(0.1)) == [(KEY, "s1", Rank.QUORATE)]
    assert stage.machine.counters.announced == 1


def test_a_hedged_claim_is_answered_with_what_is_held_and_everybody_is_told(stage: Stage) -> None:
    stage.asked_to_hold(B, KEY, PIN)
    effects = stage.claimed_by(C, a_proposal(KEY, "s2"), is_hedged=True)
    _, verdict, pin = the_answer(effects)
    assert (verdict, pin and pin.backend) == (Verdict.EXISTS, "s1")
    assert announced(effects) == [(KEY, "s1", Rank.QUORATE)]


def test_a_peers_recent_pins_are_reannounced_when_it_leaves_the_view(stage: Stage) -> None:
    record = record_from_pin(KEY, PIN, now=NOW)
    stage.hear(C, Delta(BootId(1), 0, 1, (record,)))
    assert announced(stage.enter(OWNERS, view_id=2)) == []
    assert announced(stage.enter((ME, B), view_id=3)) == [(KEY, "s1", Rank.QUORATE)]
    assert stage.machine.counters.announced == 1


def test_a_pin_from_a_claim_answer_is_reannounced_when_its_sender_leaves(stage: Stage) -> None:
    key = key_held_by(B, C)
    ((_, claim),) = sent(stage.start(a_proposal(key)))
    record = record_from_pin(key, PIN, now=NOW)
    stage.hear(B, ClaimAnswer(claim.request, Verdict.DONE, record))  # type: ignore[union-attr]  # a Claim
    assert announced(stage.enter((ME, C), view_id=2)) == [(key, "s1", Rank.QUORATE)]


# What is held, and what peers have told last --------------------------------------------------


def test_a_pin_is_held_until_its_primary_tells_everybody_of_it_or_of_a_better_one() -> None:
    held = PreparedPins()
    held.add(a_key(), PIN, primary=B, now=NOW)
    held.on_announced(a_key(), B, epoch=0, rank=Rank.PROVISIONAL)
    held.on_announced(a_key(), C, epoch=0, rank=Rank.QUORATE)
    assert held.get(a_key()) == PIN
    held.on_announced(a_key(), B, epoch=0, rank=Rank.QUORATE)
    assert held.get(a_key()) is None


def test_the_oldest_is_announced_when_too_many_are_held(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_module, "HELD_MAX", 1)
    held = PreparedPins()
    held.add(a_key(1), PIN, primary=B, now=NOW)
    assert held.add(a_key(2), PIN, primary=B, now=NOW) == [(a_key(1), PIN)]


def test_recent_keys_per_peer_are_bounded_in_number_and_age(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backup_module, "RECENT_KEYS_MAX", 2)
    recent = RecentKeys()
    recent.add(B, [a_key(1)], NOW)
    recent.add(B, [a_key(2)], NOW + RECENT_S + 0.1)
    recent.add(C, [a_key(number) for number in range(5)], NOW)
    assert recent.pop_departed(frozenset({C})) == [a_key(2)]
    assert recent.pop_departed(frozenset()) == [a_key(3), a_key(4)]


# Which of two pins the primary has to hear of ---------------------------------------------------

PROPOSED = a_pin("s1", epoch=2, rank=Rank.QUORATE, stamp_ms=500)


@pytest.mark.parametrize(
    "known",
    [
        pytest.param(a_pin("s7", epoch=3, rank=Rank.PROVISIONAL), id="a later epoch"),
        pytest.param(a_pin("", epoch=2), id="a tombstone"),
        pytest.param(a_pin("s7", epoch=2, stamp_ms=900), id="held before, though stamped later"),
        pytest.param(a_pin("s1", epoch=2, stamp_ms=400), id="the same backend, stamped earlier"),
        pytest.param(
            a_pin("s7", epoch=2, rank=Rank.PROVISIONAL, stamp_ms=400),
            id="a lower rank, but stamped earlier",
        ),
        pytest.param(a_pin("s7", epoch=2, expires_at=NOW - 1), id="one in its grace period"),
    ],
)
def test_pins_that_contradict_a_proposal_are_detected(known: Pin) -> None:
    assert contradicts(known, PROPOSED, NOW)


@pytest.mark.parametrize(
    "known",
    [
        pytest.param(a_pin("s7", epoch=1), id="an earlier epoch"),
        pytest.param(PROPOSED, id="the same pin"),
        pytest.param(
            a_pin("s1", epoch=2, rank=Rank.PROVISIONAL, stamp_ms=400), id="the pin it was before"
        ),
        pytest.param(
            a_pin("s7", epoch=2, rank=Rank.PROVISIONAL, stamp_ms=900),
            id="a lower rank and a later stamp",
        ),
        pytest.param(a_pin("s7", epoch=9, expires_at=NOW - TTL_S), id="one long expired"),
    ],
)
def test_an_older_or_identical_pin_does_not_contradict_a_proposal(known: Pin) -> None:
    assert not contradicts(known, PROPOSED, NOW)


PROVISIONAL = a_pin("s7", epoch=2, rank=Rank.PROVISIONAL, stamp_ms=900)


@pytest.mark.parametrize(
    ("changes", "first"),
    [
        ({}, Verdict.EXISTS),
        ({"expires_at": NOW - TTL_S}, Verdict.DONE),
        ({"epoch": 1}, Verdict.DONE),
        ({"backend": "s1"}, Verdict.DONE),
    ],
)
def test_a_backup_objects_once_if_clients_may_follow_a_rival_pin(stage, changes, first) -> None:
    stage.store[KEY] = dataclasses.replace(PROVISIONAL, **changes)
    verdicts = [the_answer(stage.asked_to_hold(B, KEY, PROPOSED))[1] for _ in range(2)]
    assert verdicts == [first, Verdict.DONE]


@pytest.mark.parametrize(
    ("held", "known"),
    [
        (PIN, PROVISIONAL),
        (PROPOSED, dataclasses.replace(PROVISIONAL, epoch=3)),
        (PROPOSED, a_pin("s7", epoch=2)),
    ],
    ids=["another pin is held", "a later epoch", "the same rank"],
)
def test_a_held_pin_does_not_hide_a_rival_in_the_table(stage: Stage, held: Pin, known: Pin) -> None:
    stage.asked_to_hold(B, KEY, held)
    stage.store[KEY] = known
    record = record_from_pin(KEY, known, now=NOW)
    assert the_answer(stage.asked_to_hold(B, KEY, PROPOSED)) == (B, Verdict.EXISTS, record)


def test_the_grace_of_a_known_pin_follows_the_proposed_lifetime() -> None:
    assert not contradicts(a_pin("s7", expires_at=NOW - 30), a_pin(expires_at=NOW + 100), NOW)


def test_held_pins_fall_due_two_seconds_after_their_latest_request() -> None:
    held = PreparedPins()
    for number, after_s in [(1, 0.0), (2, 0.5), (1, 1.0)]:
        held.add(a_key(number), PIN, primary=B, now=NOW + after_s)
    assert held.release_overdue(NOW + 2.5) == [(a_key(2), PIN)]
    assert held.next_deadline() == NOW + 3
    assert held.release_all() == [(a_key(1), PIN)]
    assert len(held) == 0
