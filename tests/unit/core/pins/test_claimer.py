from dataclasses import replace

import pytest

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins import claimer as claimer_module
from meshlb.core.pins.claimer import CLAIM_TIMEOUT_S, RESEND_AFTER_S
from meshlb.core.pins.events import (
    ClaimDone,
    Effect,
    Event,
    PeerCaughtUp,
    PeerConnected,
    PeerLost,
    SuspectsChanged,
)
from meshlb.core.pins.pin import ClaimOutcome, Pin, record_from_pin
from meshlb.core.pins.replica import CONFIRM_EVERY_S, CONFIRM_FOR_OTHERS_AFTER_ROUNDS
from meshlb.core.pins.slots import BUSY_TIMEOUT_S, RETRY_S, SILENT_TIMEOUT_S, SUSPECTED_TIMEOUT_S
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Claim, ClaimAnswer, Delta, Rank, Verdict
from tests.fakes.claims import (
    ME,
    OWNERS,
    B,
    C,
    Stage,
    announced,
    key_held_by,
    sent,
    the_done,
    the_replicate,
)
from tests.fakes.pins import NOW, a_pin, a_proposal

KEY = key_held_by(B, C)
"""Primary and backup are others: this node is nothing but the claimer."""

PROPOSAL = a_proposal(KEY, "s1")


def claims(effects: list[Effect]) -> list[tuple[NodeName, bool]]:
    """Who was asked, and whether as backup."""
    return [(peer, message.hedged) for peer, message in sent(effects) if isinstance(message, Claim)]


def answer(stage: Stage, effects: list[Effect], verdict: Verdict, pin: Pin | None) -> list[Effect]:
    """The answer to the claim among `effects`."""
    ((peer, claim),) = [(p, m) for p, m in sent(effects) if isinstance(m, Claim)]
    record = None if pin is None else record_from_pin(KEY, pin, now=stage.now)
    return stage.hear(peer, ClaimAnswer(claim.request, verdict, record))


def test_the_primary_is_asked_and_its_new_pin_is_kept_and_given(stage: Stage) -> None:
    effects = stage.start(PROPOSAL)
    assert claims(effects) == [(B, False)]
    done = the_done(answer(stage, effects, Verdict.DONE, a_pin("s1")))
    assert (done.token, done.pin.backend, done.outcome) == (1, "s1", ClaimOutcome.NEW)
    assert stage.store[KEY].backend == "s1"
    assert stage.machine.next_deadline() is None


def test_claims_of_one_key_share_one_question_and_one_answer(stage: Stage) -> None:
    effects = stage.start(PROPOSAL, token=1)
    assert stage.start(a_proposal(KEY, "s2"), token=2) == []
    done = answer(stage, effects, Verdict.DONE, a_pin("s1"))
    assert [(d.token, d.pin.backend, d.outcome) for d in done if isinstance(d, ClaimDone)] == [
        (1, "s1", ClaimOutcome.NEW),
        (2, "s1", ClaimOutcome.HIT),
    ]


def test_a_silent_primary_is_hedged_and_then_asked_again(stage: Stage) -> None:
    stage.start(PROPOSAL)
    assert claims(stage.wait(SILENT_TIMEOUT_S - 0.01)) == []
    assert claims(stage.wait(0.01)) == [(C, True)]
    assert claims(stage.wait(RESEND_AFTER_S)) == [(B, False)]


def test_a_primary_that_says_other_things_is_busy_and_gets_more_time(stage: Stage) -> None:
    stage.start(PROPOSAL)
    for _ in range(7):
        assert claims(stage.wait(BUSY_TIMEOUT_S / 8)) == []
        stage.hear(B, Delta(BootId(1), 0, 0, ()))
    assert claims(stage.wait(BUSY_TIMEOUT_S / 8 + 0.01)) == [(C, True)]


def test_a_primary_that_falls_silent_later_is_hedged_then(stage: Stage) -> None:
    stage.start(PROPOSAL)
    stage.wait(SILENT_TIMEOUT_S / 2)
    stage.hear(B, Delta(BootId(1), 0, 0, ()))
    assert claims(stage.wait(SILENT_TIMEOUT_S - 0.01)) == []
    assert claims(stage.wait(0.01)) == [(C, True)]


@pytest.mark.parametrize("verdict", [Verdict.FENCED, Verdict.NOT_READY])
def test_a_fenced_or_not_ready_answer_is_retried_soon(stage: Stage, verdict: Verdict) -> None:
    answer(stage, stage.start(PROPOSAL), verdict, None)
    assert claims(stage.wait(RETRY_S)) == [(B, False)]


def test_a_suspected_primary_is_hedged_soon_and_one_that_has_refuted_is_not(stage: Stage) -> None:
    stage.tell(SuspectsChanged(frozenset({B})))
    stage.start(PROPOSAL)
    assert claims(stage.wait(SUSPECTED_TIMEOUT_S)) == [(C, True)]
    stage.tell(SuspectsChanged(frozenset()))
    stage.start(a_proposal(key_held_by(B, C, nth=1), "s1"))
    assert claims(stage.wait(SUSPECTED_TIMEOUT_S)) == []


@pytest.mark.parametrize("trouble", [PeerLost(B), SuspectsChanged(frozenset({B}))])
def test_a_primary_in_trouble_is_hedged_soon(stage: Stage, trouble: Event) -> None:
    stage.start(PROPOSAL)
    stage.tell(trouble)
    assert claims(stage.wait(SUSPECTED_TIMEOUT_S)) == [(C, True)]


def test_a_primary_with_a_new_stream_is_asked_again(stage: Stage) -> None:
    stage.start(PROPOSAL)
    stage.tell(PeerLost(B))
    stage.tell(PeerConnected(B, BootId(1)))
    assert claims(stage.tell(PeerCaughtUp(B))) == [(B, False)]


def test_a_new_primary_is_asked_as_soon_as_the_view_changes(stage: Stage) -> None:
    stage.start(PROPOSAL)
    assert claims(stage.enter((C, ME), view_id=2)) == [(C, False)]


@pytest.mark.parametrize(
    ("claimer", "moved_from", "overtakes", "outcome"),
    [
        (ME, "", True, ClaimOutcome.NEW),
        (ME, "s0", True, ClaimOutcome.MOVED),
        (ME, "s0", False, ClaimOutcome.MOVED),
        (C, "s0", True, ClaimOutcome.HIT),
        (C, "s0", False, ClaimOutcome.HIT),
    ],
)
def test_a_pin_is_counted_by_its_claimer_even_without_the_first_answer(
    stage: Stage, claimer, moved_from, overtakes, outcome
) -> None:
    effects = stage.start(replace(PROPOSAL, moved_from=moved_from))
    pin = a_pin("s1", epoch=1, claimer=claimer)
    if overtakes:
        effects = stage.hear(B, Delta(BootId(1), 0, 1, (record_from_pin(KEY, pin, now=NOW),)))
    else:
        effects = answer(stage, effects, Verdict.EXISTS, pin)
    assert the_done(effects).outcome is outcome


def test_the_pin_may_come_by_another_way(stage: Stage) -> None:
    effects = stage.start(PROPOSAL)
    record = record_from_pin(KEY, a_pin("s7"), now=NOW)
    done = the_done(stage.hear(C, Delta(BootId(1), 0, 1, (record,))))
    assert (done.pin.backend, done.outcome) == ("s7", ClaimOutcome.HIT)
    assert answer(stage, effects, Verdict.EXISTS, a_pin("s7")) == []


# Without agreement ---------------------------------------------------------------------------


def test_without_an_answer_the_client_gets_a_provisional_pin_that_is_announced(
    stage: Stage,
) -> None:
    stage.start(PROPOSAL)
    effects = stage.wait(CLAIM_TIMEOUT_S)
    done = the_done(effects)
    assert (done.pin.backend, done.pin.rank) == ("s1", Rank.PROVISIONAL)
    assert done.outcome is ClaimOutcome.PROVISIONAL
    assert announced(effects) == [(KEY, "s1", Rank.PROVISIONAL)]


def test_a_provisional_pin_is_claimed_again_until_it_is_agreed_on(stage: Stage) -> None:
    stage.start(PROPOSAL)
    stage.wait(CLAIM_TIMEOUT_S)
    again = stage.wait(CONFIRM_EVERY_S)
    assert claims(again)[0] == (B, False)
    assert answer(stage, again, Verdict.DONE, a_pin("s1")) == []
    assert stage.store[KEY].rank is Rank.QUORATE
    assert claims(stage.wait(3 * CONFIRM_EVERY_S)) == []


def test_the_primary_has_a_provisional_pin_agreed_on_whose_maker_forgot_it() -> None:
    stage, key = Stage(), key_held_by(ME, B)
    record = record_from_pin(key, a_pin("s1", rank=Rank.PROVISIONAL, claimer=C), now=NOW)
    stage.hear(C, Delta(BootId(1), 0, 1, (record,)))
    _, proposed = the_replicate(stage.wait(CONFIRM_EVERY_S))
    assert (proposed.pin.key, proposed.pin.rank) == (key, Rank.QUORATE)


def test_anybody_has_a_provisional_pin_agreed_on_that_its_primary_forgot_as_well() -> None:
    stage, key = Stage(), key_held_by(B, C)
    record = record_from_pin(key, a_pin("s1", rank=Rank.PROVISIONAL, claimer=C), now=NOW)
    stage.hear(C, Delta(BootId(1), 0, 1, (record,)))
    for _ in range(CONFIRM_FOR_OTHERS_AFTER_ROUNDS):
        stage.hear(B, Delta(BootId(1), 0, 1, (record,)))  # A repetition does not restart the wait.
        assert claims(stage.wait(CONFIRM_EVERY_S)) == []
    assert claims(stage.wait(CONFIRM_EVERY_S)) == [(B, False)]


def test_without_any_owner_the_client_waits_for_a_view_but_not_for_ever() -> None:
    stage = Stage(owners=())
    assert stage.start(PROPOSAL) == []
    assert claims(stage.enter(OWNERS)) == [(B, False)]
    stage = Stage(owners=())
    stage.start(PROPOSAL)
    assert the_done(stage.wait(CLAIM_TIMEOUT_S)).outcome is ClaimOutcome.PROVISIONAL


def test_a_provisional_answer_stays_out_of_the_table(stage: Stage) -> None:
    """It may be a local pin of the answerer; its provisional pins come as deltas."""
    provisional = a_pin("s1", epoch=4, rank=Rank.PROVISIONAL)
    done = the_done(answer(stage, stage.start(PROPOSAL), Verdict.DONE, provisional))
    assert done.outcome is ClaimOutcome.PROVISIONAL
    assert KEY not in stage.store


# Moving --------------------------------------------------------------------------------------

MOVE = a_proposal(KEY, "s2", moved_from="s1", moved_from_epoch=0)


def test_a_move_that_is_not_agreed_is_a_local_pin_of_this_node(stage: Stage) -> None:
    stage.store[KEY] = a_pin("s1")
    stage.start(MOVE)
    effects = stage.wait(CLAIM_TIMEOUT_S)
    assert the_done(effects).pin.backend == "s2"
    assert announced(effects) == []
    assert stage.store[KEY].backend == "s1"
    pin = stage.machine.replica.look_up(KEY, stage.now)
    assert pin is not None
    assert (pin.backend, pin.rank) == ("s2", Rank.PROVISIONAL)


def test_a_client_that_joins_a_background_claim_still_leaves_its_backend(stage: Stage) -> None:
    stage.start(PROPOSAL)
    stage.wait(CLAIM_TIMEOUT_S)
    assert claims(stage.wait(CONFIRM_EVERY_S))
    assert stage.start(MOVE, token=2) == []
    done = the_done(stage.wait(CLAIM_TIMEOUT_S))
    assert (done.token, done.pin.backend) == (2, "s2")


@pytest.mark.parametrize("is_quorate", [True, False])
def test_clients_that_leave_the_same_pin_get_one_local_pin(stage: Stage, is_quorate: bool) -> None:
    stage.enter(OWNERS, view_id=2, is_quorate=is_quorate)
    stage.store[KEY] = a_pin("s1")
    for token, backend in enumerate(("s2", "s3")):
        stage.start(a_proposal(KEY, backend, moved_from="s1", moved_from_epoch=1), token=token)
    effects = stage.wait(CLAIM_TIMEOUT_S)
    assert [done.pin.backend for done in effects if isinstance(done, ClaimDone)] == ["s2", "s2"]


def test_a_primary_that_insists_leaves_the_pin_and_this_node_has_a_local_pin(stage: Stage) -> None:
    stage.enter(OWNERS, view_id=2, is_quorate=False)
    stage.store[KEY] = a_pin("s1")
    done = the_done(answer(stage, stage.start(MOVE), Verdict.EXISTS, a_pin("s1")))
    assert (done.pin.backend, done.pin.epoch) == ("s2", 0)
    assert stage.store[KEY].backend == "s1"


def test_local_pins_end_when_the_majority_is_back(stage: Stage) -> None:
    test_a_primary_that_insists_leaves_the_pin_and_this_node_has_a_local_pin(stage)
    stage.enter(OWNERS, view_id=3)
    assert stage.machine.replica.look_up(KEY, stage.now) == stage.store[KEY]


def test_a_local_pin_that_is_unusable_too_is_dropped(stage: Stage) -> None:
    stage.store[KEY] = a_pin("s1")
    stage.start(MOVE)
    stage.wait(CLAIM_TIMEOUT_S)
    local = stage.machine.replica.look_up(KEY, stage.now)
    assert local is not None
    onward = a_proposal(KEY, "s3", moved_from="s2", moved_from_epoch=local.epoch)
    assert claims(stage.start(onward, token=2)) == [(B, False)]


def test_a_claim_to_move_a_pin_is_not_answered_with_the_old_pin(stage: Stage) -> None:
    """The first claim of a key and a move of it can meet in one attempt."""
    first = stage.start(PROPOSAL, token=1)
    stage.start(a_proposal(KEY, "s2", moved_from="s7", moved_from_epoch=0), token=2)
    effects = answer(stage, first, Verdict.EXISTS, a_pin("s7"))
    assert the_done(effects).token == 1
    done = the_done(answer(stage, effects, Verdict.DONE, a_pin("s2", epoch=1)))
    assert (done.token, done.pin.backend, done.outcome) == (2, "s2", ClaimOutcome.MOVED)


def test_a_claim_after_an_unpin_asks_for_a_later_epoch_than_the_tombstones(stage: Stage) -> None:
    stage.store[KEY] = a_pin("", epoch=3)
    ((_, claim),) = sent(stage.start(PROPOSAL))
    assert isinstance(claim, Claim)
    assert (claim.moved_from, claim.moved_from_epoch) == ("", 3)


# Limits --------------------------------------------------------------------------------------


def test_a_claim_beyond_the_limit_is_answered_at_once(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claimer_module, "ATTEMPTS_MAX", 1)
    stage.start(PROPOSAL)
    beyond = a_proposal(key_held_by(B, C, nth=1), "s1")
    assert the_done(stage.start(beyond, token=2)).outcome is ClaimOutcome.PROVISIONAL
    assert stage.machine.counters.overflowed == 1


def test_a_client_beyond_the_limit_of_one_key_is_answered_at_once(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claimer_module, "WAITING_PER_KEY_MAX", 1)
    stage.start(PROPOSAL)
    assert the_done(stage.start(PROPOSAL, token=2)).outcome is ClaimOutcome.PROVISIONAL


@pytest.mark.parametrize(("key", "attempts_max"), [(KEY, 2), (key_held_by(B, C, nth=1), 1)])
def test_a_background_claim_neither_doubles_an_attempt_nor_exceeds_the_limit(
    stage, monkeypatch, key, attempts_max
) -> None:
    monkeypatch.setattr(claimer_module, "ATTEMPTS_MAX", attempts_max)
    stage.start(PROPOSAL)
    stage.store[key] = a_pin(rank=Rank.PROVISIONAL, claimer=ME)
    stage.machine.add_provisional(key, NOW - CONFIRM_EVERY_S)
    assert stage.wait(0) == []


# Records and news that do not answer a claim ---------------------------------------------------


def test_an_expired_pin_is_claimed_again(stage: Stage) -> None:
    stage.store[KEY] = a_pin(expires_at=NOW)
    assert claims(stage.start(PROPOSAL)) == [(B, False)]


def test_an_answer_with_the_pin_of_another_key_counts_as_a_refusal(stage: Stage) -> None:
    ((_, claim),) = sent(stage.start(PROPOSAL))
    record = record_from_pin(key_held_by(C, B), a_pin(), now=NOW)
    assert stage.hear(B, ClaimAnswer(claim.request, Verdict.DONE, record)) == []
    assert stage.machine.next_deadline() == NOW + 0.02


@pytest.mark.parametrize("pin", [a_pin("s1"), a_pin("", epoch=1)])
def test_a_delta_with_the_rejected_pin_or_a_tombstone_ends_no_move(stage: Stage, pin: Pin) -> None:
    stage.start(MOVE)
    assert stage.hear(C, Delta(BootId(1), 0, 1, (record_from_pin(KEY, pin, now=NOW),))) == []


def test_a_claim_that_is_answered_with_a_tombstone_gets_a_local_pin(stage: Stage) -> None:
    done = the_done(answer(stage, stage.start(PROPOSAL), Verdict.EXISTS, a_pin("", epoch=1)))
    assert (done.pin.backend, done.outcome) == ("s1", ClaimOutcome.PROVISIONAL)
    assert stage.store[KEY].is_tombstone


@pytest.mark.parametrize(("epoch", "moved_from"), [(3, ""), (4, "s1")])
def test_a_move_starts_from_a_tombstone_unless_it_knows_a_later_epoch(stage, epoch, moved_from):
    stage.store[KEY] = a_pin("", epoch=3)
    ((_, claim),) = sent(stage.start(replace(MOVE, moved_from_epoch=epoch)))
    assert (claim.moved_from, claim.moved_from_epoch) == (moved_from, epoch)


def test_an_earlier_pin_of_this_node_is_not_counted_as_new_again(stage: Stage) -> None:
    effects = answer(stage, stage.start(PROPOSAL), Verdict.EXISTS, a_pin(claimer=ME))
    assert the_done(effects).outcome is ClaimOutcome.HIT


@pytest.mark.parametrize(
    ("proposal", "is_local"),
    [(PROPOSAL, False), (MOVE, True), (replace(PROPOSAL, moved_from_epoch=1), True)],
)
def test_a_provisional_answer_is_a_local_pin_after_a_move_or_an_unpin(stage, proposal, is_local):
    answer(stage, stage.start(proposal), Verdict.DONE, a_pin("s2", epoch=2, rank=Rank.PROVISIONAL))
    assert (stage.machine.replica.look_up(KEY, NOW) is not None) is is_local


@pytest.mark.parametrize("news", [PeerCaughtUp(B), ViewChanged(OWNERS, 2, quorate=True)])
def test_a_local_move_is_claimed_at_once_after_a_new_stream_or_view(stage, news) -> None:
    stage.store[KEY] = a_pin("s1")
    stage.start(MOVE)
    stage.wait(CLAIM_TIMEOUT_S)
    stage.tell(news)
    assert claims(stage.wait(0)) == [(B, False)]


def test_a_suspicion_shortens_only_the_wait_before_the_hedge(stage: Stage) -> None:
    stage.start(PROPOSAL)
    assert stage.machine.next_deadline() == NOW + 0.1
    stage.tell(SuspectsChanged(frozenset({B})))
    assert stage.machine.next_deadline() == NOW + 0.02
    stage.wait(0.02)
    assert stage.machine.counters.hedged == 1
    stage.tell(PeerLost(B))
    assert stage.machine.next_deadline() == stage.now + RESEND_AFTER_S


def test_a_node_expects_to_decide_alone_for_ten_seconds_after_it_had_to(stage: Stage) -> None:
    stage.start(PROPOSAL)
    stage.wait(1)
    assert stage.machine.may_decide_alone(KEY, NOW + 10.9)
    assert not stage.machine.may_decide_alone(KEY, NOW + 11)


def test_a_claim_is_repeated_without_a_hedge_once_there_is_no_backup(stage: Stage) -> None:
    stage.start(PROPOSAL)
    assert claims(stage.enter((C,), view_id=2)) == [(C, False)]
    assert claims(stage.wait(RESEND_AFTER_S)) == [(C, False)]


def test_a_pin_in_its_grace_period_is_told_ahead_of_the_claim() -> None:
    """After a partition, the primary may have dropped its own copy long ago."""
    stage = Stage()
    stage.store.put(KEY, a_pin(backend="s2", expires_at=stage.now - 1.0))
    effects = stage.start(PROPOSAL)
    assert announced(effects) == [(KEY, "s2", Rank.QUORATE)]
    assert claims(effects) == [(B, False)]
