import dataclasses

import pytest

from meshlb.core.pins import primary as primary_module
from meshlb.core.pins.backup import contradicts
from meshlb.core.pins.events import Effect, PeerCaughtUp, PeerConnected, PeerLost
from meshlb.core.pins.pin import EPOCH_MAX, ClaimOutcome, Pin, pin_from_record, record_from_pin
from meshlb.core.pins.primary import AGREEMENT_TIMEOUT_S, is_in_last_epoch
from meshlb.core.pins.slots import RETRY_S, SUSPECTED_TIMEOUT_S
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import (
    ClaimAnswer,
    Delta,
    Rank,
    Replicate,
    ReplicateAnswer,
    Verdict,
    ViewMarker,
)
from tests.fakes.claims import (
    ME,
    OWNERS,
    B,
    C,
    Stage,
    announced,
    key_held_by,
    sent,
    the_answer,
    the_done,
    the_replicate,
)
from tests.fakes.pins import NOW, TTL_S, a_pin, a_proposal

KEY = key_held_by(ME, B)
PROPOSAL = a_proposal(KEY, "s1")


def backup_says(
    stage: Stage, asked: list[Effect], verdict: Verdict, pin: Pin | None = None
) -> list[Effect]:
    """The answer of the backup to the replication among `asked`."""
    backup, replicate = the_replicate(asked)
    record = None if pin is None else record_from_pin(KEY, pin, now=stage.now)
    return stage.hear(backup, ReplicateAnswer(replicate.request, verdict, record))


def answers(effects: list[Effect]) -> list[tuple[NodeName, Verdict, str]]:
    return [
        (peer, message.verdict, message.pin.backend if message.pin else "")
        for peer, message in sent(effects)
        if isinstance(message, ClaimAnswer)
    ]


# Present keys --------------------------------------------------------------------------------


def test_a_live_pin_is_answered_at_once_even_before_the_markers_have_come() -> None:
    stage = Stage(has_markers=False)
    stage.store[KEY] = a_pin("s7")
    assert answers(stage.claimed_by(C, PROPOSAL)) == [(C, Verdict.EXISTS, "s7")]


def test_a_pin_that_expired_just_now_is_renewed_and_told(stage: Stage) -> None:
    stage.store[KEY] = a_pin("s7", expires_at=NOW - 10)
    effects = stage.claimed_by(C, PROPOSAL)
    assert answers(effects) == [(C, Verdict.EXISTS, "s7")]
    assert announced(effects) == [(KEY, "s7", Rank.QUORATE)]
    assert stage.store[KEY].expires_at == NOW + TTL_S


# New keys ------------------------------------------------------------------------------------


def test_a_new_pin_is_confirmed_and_told_only_after_the_backup_holds_it(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    backup, replicate = the_replicate(asked)
    assert backup == B
    assert (replicate.pin.backend, replicate.pin.rank, replicate.pin.claimer) == (
        "s1",
        Rank.QUORATE,
        C,
    )
    assert answers(asked) == []
    assert KEY not in stage.store
    confirmed = backup_says(stage, asked, Verdict.DONE)
    assert answers(confirmed) == [(C, Verdict.DONE, "s1")]
    assert announced(confirmed) == [(KEY, "s1", Rank.QUORATE)]


def test_of_many_claimers_the_first_one_decides(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    assert stage.claimed_by(B, a_proposal(KEY, "s2")) == []
    assert stage.start(a_proposal(KEY, "s3")) == []
    confirmed = backup_says(stage, asked, Verdict.DONE)
    assert answers(confirmed) == [(C, Verdict.DONE, "s1"), (B, Verdict.EXISTS, "s1")]
    assert the_done(confirmed).outcome is ClaimOutcome.HIT


def test_a_claim_that_comes_twice_is_answered_once(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    assert stage.claimed_by(C, PROPOSAL) == []
    assert answers(backup_says(stage, asked, Verdict.DONE)) == [(C, Verdict.DONE, "s1")]


def test_a_pin_that_the_backup_knows_is_taken_over(stage: Stage) -> None:
    effects = backup_says(stage, stage.claimed_by(C, PROPOSAL), Verdict.EXISTS, a_pin("s7"))
    assert answers(effects) == [(C, Verdict.EXISTS, "s7")]
    assert announced(effects) == [(KEY, "s7", Rank.QUORATE)]


def test_a_pin_that_the_backup_names_without_agreement_is_proposed_instead(stage: Stage) -> None:
    named = a_pin("s7", rank=Rank.PROVISIONAL, stamp_ms=2**40 + 7)
    again = backup_says(stage, stage.claimed_by(C, PROPOSAL), Verdict.EXISTS, named)
    assert announced(again) == []
    assert the_replicate(again)[1].pin.backend == "s7"
    assert answers(backup_says(stage, again, Verdict.DONE)) == [(C, Verdict.DONE, "s7")]


def test_primary_and_backup_with_a_provisional_pin_each_agree_on_that_of_the_backup(
    stage: Stage,
) -> None:
    """Once the primary proposed its own again, the backup objected again, and so on for ever."""
    stage.store[KEY] = a_pin("s7", rank=Rank.PROVISIONAL, stamp_ms=8)
    asked = stage.claimed_by(C, PROPOSAL)
    assert the_replicate(asked)[1].pin.backend == "s7"
    named = a_pin("s8", rank=Rank.PROVISIONAL, stamp_ms=7)
    again = backup_says(stage, asked, Verdict.EXISTS, named)
    assert the_replicate(again)[1].pin.backend == "s8"
    assert answers(backup_says(stage, again, Verdict.DONE)) == [(C, Verdict.DONE, "s8")]


def test_a_proposal_that_another_backup_may_hold_beats_a_provisional_pin(stage: Stage) -> None:
    """Or two are agreed on, if that backup lets go of it late (PROVISIONAL_OBJECTS in Spin)."""
    stage.claimed_by(C, PROPOSAL)
    asked = stage.enter((ME, C), view_id=2)
    named = a_pin("s7", rank=Rank.PROVISIONAL, stamp_ms=7)
    again = backup_says(stage, asked, Verdict.EXISTS, named)
    _, replicate = the_replicate(again)
    assert (replicate.pin.backend, replicate.pin.stamp_ms) == ("s1", 6)
    assert not contradicts(named, pin_from_record(replicate.pin, now=NOW), NOW)
    assert answers(backup_says(stage, again, Verdict.DONE)) == [(C, Verdict.DONE, "s1")]


def test_a_proposal_that_the_backup_refuses_twice_is_retried_after_a_delay(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    asked = stage.enter((ME, C), view_id=2)
    named = a_pin("s7", rank=Rank.PROVISIONAL, stamp_ms=7)
    again = backup_says(stage, asked, Verdict.EXISTS, named)
    refused = backup_says(stage, again, Verdict.EXISTS, named)
    assert not any(isinstance(message, Replicate) for _, message in sent(refused))
    assert stage.machine.next_deadline() == NOW + RETRY_S
    assert the_replicate(stage.wait(RETRY_S))[1].pin.backend == "s1"


def test_a_backup_without_a_stream_is_not_asked_and_so_holds_nothing(stage: Stage) -> None:
    stage.tell(PeerLost(B))
    assert sent(stage.claimed_by(C, PROPOSAL)) == []
    stage.wait(AGREEMENT_TIMEOUT_S)
    del stage.store[KEY]
    stage.tell(PeerConnected(B, BootId(1)))
    stage.tell(PeerCaughtUp(B))
    stage.hear(B, ViewMarker(1))
    asked = stage.claimed_by(C, a_proposal(KEY, "s5"), request=10)
    assert the_replicate(asked)[1].pin.backend == "s5"


def test_a_pin_whose_fate_is_unknown_is_proposed_again_for_the_next_claim(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    stage.enter((B, C), view_id=2)
    asked = stage.enter(OWNERS, view_id=3) + stage.claimed_by(C, a_proposal(KEY, "s5"), request=10)
    assert the_replicate(asked)[1].pin.backend == "s1"


def test_a_pin_of_the_last_epoch_is_not_moved_for_ever() -> None:
    stage = Stage(owners=(ME,))
    stage.store[KEY] = a_pin("s1", epoch=EPOCH_MAX)
    move = a_proposal(KEY, "s2", moved_from="s1", moved_from_epoch=EPOCH_MAX)
    for request in (1, 2):
        _, _, record = the_answer(stage.claimed_by(B, move, request=request))
        assert record is not None
        assert (record.backend, record.rank) == ("s2", Rank.PROVISIONAL)
    assert stage.store[KEY].backend == "s1"


def test_a_pin_at_the_last_epoch_stays_after_a_failed_move() -> None:
    stage = Stage(owners=(ME,))
    stage.store[KEY] = a_pin("s1", epoch=EPOCH_MAX)
    move = a_proposal(KEY, "s2", moved_from="s1", moved_from_epoch=EPOCH_MAX)
    stage.claimed_by(B, move, request=1)
    _, verdict, record = the_answer(stage.claimed_by(C, a_proposal(KEY, "s3"), request=2))
    assert record is not None
    assert (verdict, record.backend, record.rank) == (Verdict.EXISTS, "s1", Rank.QUORATE)


def test_a_pin_that_the_backup_refused_in_the_end_is_forgotten(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    stage.enter((B, C), view_id=2)
    backup_says(stage, asked, Verdict.FENCED)
    stage.enter(OWNERS, view_id=3)
    again = stage.claimed_by(C, a_proposal(KEY, "s5"), request=10)
    assert the_replicate(again)[1].pin.backend == "s5"


def test_a_tombstone_that_the_backup_knows_is_followed_by_a_later_epoch(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    again = backup_says(stage, asked, Verdict.EXISTS, a_pin("", epoch=4))
    _, replicate = the_replicate(again)
    assert (replicate.pin.backend, replicate.pin.epoch) == ("s1", 5)


def test_a_provisional_pin_becomes_agreed_with_its_own_backend(stage: Stage) -> None:
    stage.store[KEY] = a_pin("s7", rank=Rank.PROVISIONAL, stamp_ms=77)
    asked = stage.claimed_by(C, PROPOSAL)
    _, replicate = the_replicate(asked)
    assert (replicate.pin.backend, replicate.pin.rank, replicate.pin.stamp_ms) == (
        "s7",
        Rank.QUORATE,
        77,
    )
    assert answers(backup_says(stage, asked, Verdict.DONE)) == [(C, Verdict.DONE, "s7")]


def test_a_better_pin_that_came_meanwhile_is_the_answer(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    record = record_from_pin(KEY, a_pin("s7", epoch=1), now=NOW)
    stage.hear(B, Delta(BootId(1), 0, 1, (record,)))
    assert answers(backup_says(stage, asked, Verdict.DONE)) == [(C, Verdict.EXISTS, "s7")]


# Moving --------------------------------------------------------------------------------------

MOVE = a_proposal(KEY, "s2", moved_from="s1", moved_from_epoch=3)


def test_a_second_claim_to_move_the_same_pin_gets_the_moved_one(stage: Stage) -> None:
    stage.store[KEY] = a_pin("s1", epoch=3)
    backup_says(stage, stage.claimed_by(C, MOVE), Verdict.DONE)
    late = dataclasses.replace(MOVE, backend="s3")
    assert answers(stage.claimed_by(B, late)) == [(B, Verdict.EXISTS, "s2")]


def test_a_pin_that_only_the_claimer_remembers_is_followed_all_the_same(stage: Stage) -> None:
    _, replicate = the_replicate(stage.claimed_by(C, MOVE))
    assert replicate.pin.epoch == 4


def test_a_minority_does_not_bump_the_epoch_even_of_a_pin_it_lacks(stage: Stage) -> None:
    stage.enter(OWNERS, view_id=2, is_quorate=False)
    _, replicate = the_replicate(stage.claimed_by(C, MOVE))
    assert (replicate.pin.epoch, replicate.pin.rank) == (3, Rank.MINORITY)


# Views ---------------------------------------------------------------------------------------


def test_a_node_that_is_not_primary_fences_claims(stage: Stage) -> None:
    elsewhere = a_proposal(key_held_by(B, C), "s1")
    assert answers(stage.claimed_by(C, elsewhere)) == [(C, Verdict.FENCED, "")]
    assert answers(stage.claimed_by(C, elsewhere, is_hedged=True)) == [(C, Verdict.FENCED, "")]
    assert stage.machine.counters.fenced == 2


def test_no_new_pin_is_made_before_every_owner_has_marked_the_view() -> None:
    stage = Stage(has_markers=False)
    assert stage.claimed_by(C, PROPOSAL) == []
    assert stage.hear(B, ViewMarker(1)) == []
    the_replicate(stage.hear(C, ViewMarker(1)))


def test_a_deposed_primary_sends_its_claimers_away_and_ignores_the_late_answer(
    stage: Stage,
) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    assert answers(stage.enter((B, C), view_id=2)) == [(C, Verdict.FENCED, "")]
    assert backup_says(stage, asked, Verdict.DONE) == []
    assert KEY not in stage.store


def test_a_backup_that_refuses_is_asked_again(stage: Stage) -> None:
    assert backup_says(stage, stage.claimed_by(C, PROPOSAL), Verdict.FENCED) == []
    again = stage.wait(RETRY_S)
    assert answers(backup_says(stage, again, Verdict.DONE)) == [(C, Verdict.DONE, "s1")]


def test_a_backup_with_a_new_stream_is_asked_again(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    stage.tell(PeerConnected(B, BootId(1)))
    again = stage.tell(PeerCaughtUp(B))
    assert answers(backup_says(stage, again, Verdict.DONE)) == [(C, Verdict.DONE, "s1")]


# Without agreement ---------------------------------------------------------------------------


def test_a_linked_backup_is_waited_for_and_one_without_a_stream_is_not(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    assert answers(stage.wait(AGREEMENT_TIMEOUT_S / 2)) == []
    stage.tell(PeerLost(B))
    effects = stage.wait(SUSPECTED_TIMEOUT_S)
    assert answers(effects) == [(C, Verdict.DONE, "s1")]
    assert announced(effects) == [(KEY, "s1", Rank.PROVISIONAL)]


def test_a_late_answer_of_the_backup_makes_the_provisional_pin_agreed(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    stage.tell(PeerLost(B))
    stage.wait(SUSPECTED_TIMEOUT_S)
    assert announced(backup_says(stage, asked, Verdict.DONE)) == [(KEY, "s1", Rank.QUORATE)]


def test_all_claimers_of_a_key_get_the_same_provisional_pin(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    stage.tell(PeerLost(B))
    stage.wait(SUSPECTED_TIMEOUT_S)
    effects = stage.claimed_by(C, a_proposal(KEY, "s2"), request=10)
    assert answers(effects) == [(C, Verdict.EXISTS, "s1")]


def test_a_claim_is_answered_before_its_claimer_gives_up() -> None:
    stage = Stage(has_markers=False)
    stage.claimed_by(C, PROPOSAL)
    assert answers(stage.wait(AGREEMENT_TIMEOUT_S)) == [(C, Verdict.DONE, "s1")]
    assert stage.machine.claims_waiting == 0


def test_a_hedged_claim_is_served_by_the_backup_once_the_primary_has_no_stream(
    stage: Stage,
) -> None:
    key = key_held_by(B, ME)
    assert stage.claimed_by(C, a_proposal(key, "s1"), is_hedged=True) == []
    stage.tell(PeerLost(B))
    effects = stage.wait(SUSPECTED_TIMEOUT_S)
    assert answers(effects) == [(C, Verdict.DONE, "s1")]
    assert announced(effects) == [(key, "s1", Rank.PROVISIONAL)]
    later = stage.claimed_by(C, a_proposal(key, "s2"), request=10, is_hedged=True)
    assert answers(later) == [(C, Verdict.EXISTS, "s1")]


# Limits --------------------------------------------------------------------------------------


def test_a_claim_beyond_the_limit_is_not_kept_waiting(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(primary_module, "WAITERS_MAX", 1)
    stage.claimed_by(C, PROPOSAL)
    effects = stage.claimed_by(B, PROPOSAL)
    assert answers(effects) == [(B, Verdict.NOT_READY, "")]
    assert stage.machine.counters.overflowed == 1
    assert stage.machine.claims_waiting == 1


@pytest.mark.parametrize(("expires_at", "is_last"), [(NOW + 1, True), (NOW, False)])
def test_a_tombstone_of_the_last_epoch_blocks_its_key_until_it_expires(expires_at, is_last) -> None:
    known = a_pin("", epoch=EPOCH_MAX, expires_at=expires_at)
    assert is_in_last_epoch(known, PROPOSAL, NOW) is is_last


# Late, refused and malformed answers -----------------------------------------------------------


def test_a_silent_backups_answer_is_used_for_two_more_seconds(stage: Stage) -> None:
    asked = stage.claimed_by(C, PROPOSAL)
    assert answers(stage.wait(0.7)) == [(C, Verdict.DONE, "s1")]
    assert sent(stage.wait(1.9)) == []
    assert announced(backup_says(stage, asked, Verdict.DONE)) == [(KEY, "s1", Rank.QUORATE)]


@pytest.mark.parametrize("refuses_after_s", [AGREEMENT_TIMEOUT_S - 0.01, AGREEMENT_TIMEOUT_S])
def test_a_backup_that_has_refused_is_not_awaited_beyond_the_timeout(stage, refuses_after_s):
    stage.claimed_by(C, PROPOSAL)
    asked = stage.tell(PeerCaughtUp(B))  # The first request stays unanswered.
    stage.wait(refuses_after_s)
    backup_says(stage, asked, Verdict.FENCED)
    stage.wait(0.01)
    the_replicate(stage.claimed_by(C, PROPOSAL, request=10))


def test_an_overdue_proposal_whose_outcome_is_known_does_not_block_a_move(stage: Stage) -> None:
    overdue = stage.claimed_by(C, PROPOSAL)
    stage.wait(AGREEMENT_TIMEOUT_S)
    stage.store[KEY] = a_pin("s1", epoch=3)
    asked = stage.claimed_by(C, MOVE, request=10)
    assert backup_says(stage, overdue, Verdict.DONE) == []
    assert answers(backup_says(stage, asked, Verdict.DONE)) == [(C, Verdict.DONE, "s2")]


def test_only_the_answer_to_the_latest_request_is_used(stage: Stage) -> None:
    first = stage.claimed_by(C, PROPOSAL)
    stage.tell(PeerCaughtUp(B))
    assert backup_says(stage, first, Verdict.DONE) == []


@pytest.mark.parametrize(
    ("verdict", "pin"), [(Verdict.EXISTS, None), (Verdict.FENCED, a_pin("s7"))]
)
def test_an_answer_whose_pin_does_not_fit_its_verdict_is_a_refusal(stage, verdict, pin) -> None:
    assert backup_says(stage, stage.claimed_by(C, PROPOSAL), verdict, pin) == []
    assert the_replicate(stage.wait(RETRY_S))[1].pin.backend == "s1"


def test_a_pin_that_no_store_can_keep_is_not_adopted(stage: Stage) -> None:
    absurd = a_pin("s7", epoch=EPOCH_MAX + 1, rank=Rank.PROVISIONAL)
    again = backup_says(stage, stage.claimed_by(C, PROPOSAL), Verdict.EXISTS, absurd)
    assert the_replicate(again + stage.wait(RETRY_S))[1].pin.backend == "s1"


def test_a_backup_that_is_back_and_refuses_gets_the_whole_time_again(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    stage.tell(PeerLost(B))
    assert stage.machine.next_deadline() == NOW + SUSPECTED_TIMEOUT_S
    backup_says(stage, stage.connect(B), Verdict.FENCED)
    assert answers(stage.wait(AGREEMENT_TIMEOUT_S / 2)) == []


def test_a_pin_is_proposed_once_the_backup_has_a_stream_again(stage: Stage) -> None:
    stage.tell(PeerLost(B))
    stage.claimed_by(C, PROPOSAL)
    assert stage.wait(SUSPECTED_TIMEOUT_S / 2) == []
    stage.connect(B)
    the_replicate(stage.hear(B, ViewMarker(1)))


@pytest.mark.parametrize("has_markers", [False, True])
def test_the_stream_of_a_third_member_does_not_affect_a_claim(has_markers: bool) -> None:
    stage = Stage(has_markers=has_markers)
    stage.claimed_by(B, PROPOSAL)
    stage.tell(PeerLost(C))
    assert sent(stage.connect(C)) == [(C, ViewMarker(1))]
    assert stage.machine.next_deadline() == NOW + AGREEMENT_TIMEOUT_S


# Choice of the answer ------------------------------------------------------------------------


def test_all_claims_that_wait_for_the_barrier_are_answered() -> None:
    stage = Stage(has_markers=False)
    for peer in (B, C):
        stage.claimed_by(peer, PROPOSAL)
    assert stage.machine.claims_waiting == 2
    effects = stage.wait(AGREEMENT_TIMEOUT_S)
    assert answers(effects) == [(B, Verdict.DONE, "s1"), (C, Verdict.EXISTS, "s1")]


def test_a_backup_without_its_primary_serves_only_hedged_claims_and_agrees_on_nothing(stage):
    proposal = a_proposal(key_held_by(B, ME))
    stage.tell(PeerLost(B))
    assert answers(stage.claimed_by(C, proposal)) == [(C, Verdict.FENCED, "")]
    assert the_answer(stage.claimed_by(C, proposal, is_hedged=True))[2].rank is Rank.PROVISIONAL


def test_a_strict_minority_answers_without_agreement() -> None:
    stage = Stage(is_strict=True)
    stage.enter(OWNERS, view_id=2, is_quorate=False)
    assert the_answer(stage.claimed_by(C, PROPOSAL))[2].rank is Rank.PROVISIONAL


@pytest.mark.parametrize("view", [{"is_quorate": False}, {"has_markers": False}])
def test_a_provisional_pin_is_the_answer_while_none_can_be_agreed_on(stage: Stage, view) -> None:
    stage.enter(OWNERS, view_id=2, **view)
    stage.store[KEY] = a_pin("s7", rank=Rank.PROVISIONAL)
    assert answers(stage.claimed_by(C, PROPOSAL)) == [(C, Verdict.EXISTS, "s7")]


@pytest.mark.parametrize(("is_quorate", "epoch"), [(True, 6), (False, 5)])
def test_a_move_follows_the_later_epoch_of_an_expired_tombstone(stage, is_quorate, epoch) -> None:
    stage.enter(OWNERS, view_id=2, is_quorate=is_quorate)
    stage.store[KEY] = a_pin("", epoch=5, expires_at=NOW)
    assert the_replicate(stage.claimed_by(C, MOVE))[1].pin.epoch == epoch


def test_a_provisional_pin_is_proposed_with_the_whole_lifetime_of_the_claim(stage: Stage) -> None:
    stage.store[KEY] = a_pin(rank=Rank.PROVISIONAL, expires_at=NOW + 5)
    assert the_replicate(stage.claimed_by(C, PROPOSAL))[1].pin.expires_in_ms == TTL_S * 1_000


def test_a_move_without_agreement_leaves_the_unconfirmed_pin_that_it_rejects(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    stage.wait(AGREEMENT_TIMEOUT_S)
    move = a_proposal(KEY, "s2", moved_from="s1")
    assert answers(stage.claimed_by(C, move, request=10)) == [(C, Verdict.DONE, "s2")]


def test_a_minority_does_not_propose_the_unconfirmed_pin_that_a_move_rejects(stage: Stage) -> None:
    stage.claimed_by(C, PROPOSAL)
    stage.enter((B, C), view_id=2)
    stage.enter(OWNERS, view_id=3, is_quorate=False)
    asked = stage.claimed_by(C, a_proposal(KEY, "s2", moved_from="s1"), request=10)
    assert the_replicate(asked)[1].pin.backend == "s2"
