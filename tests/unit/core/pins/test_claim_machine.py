import dataclasses
from typing import Any

import pytest

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.events import (
    AppendToLog,
    ClaimDone,
    PeerCaughtUp,
    PeerConnected,
    PeerLost,
    TablesCompared,
)
from meshlb.core.pins.pin import EPOCH_MAX, ClaimOutcome, Pin, claim_from_proposal, record_from_pin
from meshlb.model import BackendName, BootId, NodeName
from meshlb.wire.messages import (
    Claim,
    ClaimAnswer,
    Delta,
    PullChunk,
    Rank,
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
from tests.fakes.collaborators import FixedTies
from tests.fakes.pins import NOW, a_key, a_pin, a_proposal


def test_an_owner_alone_needs_no_message_at_all() -> None:
    stage = Stage(owners=(ME,))
    stored, done = sorted(
        stage.start(a_proposal(a_key())), key=lambda effect: type(effect).__name__
    )
    assert the_done([done]).outcome is ClaimOutcome.NEW
    assert isinstance(stored, AppendToLog)


def test_every_peer_with_a_stream_is_sent_the_mark_of_a_new_view() -> None:
    stage = Stage()
    markers = sent(stage.enter((ME, B), view_id=2, has_markers=False))
    assert markers == [(B, ViewMarker(2)), (C, ViewMarker(2))]


def test_a_peer_is_sent_the_mark_once_it_has_caught_up() -> None:
    stage, late = Stage(), NodeName("node-d")
    assert stage.tell(PeerConnected(late, BootId(1))) == []
    assert late not in [peer for peer, _ in sent(stage.enter(OWNERS, view_id=2))]
    assert sent(stage.tell(PeerCaughtUp(late))) == [(late, ViewMarker(2))]


def test_a_peer_whose_table_may_differ_is_sent_no_mark_until_the_tables_have_met() -> None:
    stage = Stage()
    assert stage.tell(PeerConnected(C, BootId(1), has_diverged=True)) == []
    assert stage.tell(PeerCaughtUp(C)) == []
    assert sent(stage.enter(OWNERS, view_id=2)) == [(B, ViewMarker(2))]
    assert sent(stage.tell(TablesCompared(C))) == [(C, ViewMarker(2))]
    assert stage.tell(TablesCompared(C)) == [], "and it is told once"


def test_tables_that_met_before_all_was_sent_hasten_no_mark() -> None:
    stage = Stage()
    stage.tell(PeerConnected(C, BootId(1), has_diverged=True))
    assert stage.tell(TablesCompared(C)) == []
    assert sent(stage.tell(PeerCaughtUp(C))) == [(C, ViewMarker(1))]


def test_a_new_stream_voids_the_peers_mark_until_it_marks_again() -> None:
    stage = Stage()
    assert stage.machine.missing_markers == frozenset()
    stage.tell(PeerConnected(B, BootId(1)))
    assert stage.machine.missing_markers == {B}
    stage.hear(B, ViewMarker(1))
    assert stage.machine.missing_markers == frozenset()


def test_a_late_delta_from_a_peer_that_left_the_view_is_reannounced() -> None:
    stage = Stage()
    delta = Delta(BootId(1), 0, 1, (record_from_pin(a_key(), a_pin("s7"), now=NOW),))
    stage.enter((ME, C), view_id=2)
    assert announced(stage.hear(B, delta)) == [(a_key(), "s7", Rank.QUORATE)]
    stage.now += 100  # so the lifetime that arrives is longer
    assert announced(stage.hear(B, delta)) == []


def test_a_delta_from_an_owner_or_a_joining_peer_is_not_reannounced() -> None:
    stage, newcomer = Stage(), NodeName("new")
    stage.tell(PeerConnected(newcomer, BootId(1)))
    stage.tell(PeerCaughtUp(newcomer))
    stage.enter((ME, B), view_id=2)
    for number, peer in enumerate((B, newcomer)):
        record = record_from_pin(a_key(number), a_pin("s7"), now=NOW)
        assert announced(stage.hear(peer, Delta(BootId(1), 0, 1, (record,)))) == []


def test_pins_that_are_pulled_enter_the_table() -> None:
    stage = Stage()
    record = record_from_pin(a_key(), a_pin("s7"), now=NOW)
    assert stage.hear(B, PullChunk(1, (record,), last=True)) == []
    assert stage.store[a_key()].backend == "s7"


def test_claims_under_way_are_counted() -> None:
    stage = Stage()
    stage.start(a_proposal(key_held_by(B, C)))
    stage.claimed_by(C, a_proposal(key_held_by(ME, B)))
    assert stage.machine.claims_waiting == 2


def test_a_record_without_time_left_begins_no_new_life_here() -> None:
    """Else an expired pin would have grace anew wherever a table is pulled, and be renewed."""
    stage, key = Stage(), a_key()
    stage.store[key] = expired = a_pin("s1", expires_at=NOW - 100.0)
    over = record_from_pin(key, expired, now=NOW)
    assert over.expires_in_ms == 0
    assert stage.hear(B, PullChunk(1, (over,), last=True)) == []
    assert stage.store[key] is expired
    other = record_from_pin(a_key(2), expired, now=NOW)
    stage.hear(B, Delta(BootId(1), 0, 1, (other,)))
    assert a_key(2) not in stage.store


@pytest.mark.parametrize("verdict", [Verdict.DONE, Verdict.FENCED])
def test_a_leaving_primary_waits_for_the_pin_that_its_backup_holds(verdict: Verdict) -> None:
    stage, key = Stage(), key_held_by(ME, B)
    _, replicate = the_replicate(stage.claimed_by(C, a_proposal(key, "s1")))
    queries = [(to, it) for to, it in sent(stage.machine.leave(stage.now)) if isinstance(it, Claim)]
    assert [(to, query.key, query.hedged) for to, query in queries] == [(B, key, True)]
    assert stage.machine.has_open_proposals(stage.now)

    stage.hear(B, ReplicateAnswer(replicate.request, verdict, None))
    assert stage.machine.has_open_proposals(stage.now) == (verdict is Verdict.DONE)
    stage.hear(B, ClaimAnswer(queries[0][1].request, Verdict.EXISTS, replicate.pin))
    assert not stage.machine.has_open_proposals(stage.now)


def test_a_leaving_primary_does_not_wait_for_a_backup_that_it_has_lost() -> None:
    stage = Stage()
    stage.claimed_by(C, a_proposal(key_held_by(ME, B), "s1"))
    stage.machine.leave(stage.now)
    stage.tell(PeerLost(B))
    assert not stage.machine.has_open_proposals(stage.now)


def test_a_leaving_node_announces_held_pins_and_fences_new_requests() -> None:
    stage = Stage()
    held, mine = key_held_by(B, ME), key_held_by(ME, B)
    stage.asked_to_hold(B, held, a_pin("s1"))
    told = stage.machine.leave(stage.now)
    assert announced(told) == [(held, "s1", Rank.QUORATE)]
    assert not any(isinstance(message, ViewMarker) for _, message in sent(told))
    for effects in (
        stage.asked_to_hold(B, key_held_by(B, ME, nth=1), a_pin("s1")),
        stage.claimed_by(C, a_proposal(mine, "s1")),
    ):
        assert the_answer(effects)[1] is Verdict.FENCED


@pytest.mark.parametrize(
    "spoilt", [{"backend": BackendName("")}, {"ttl_ms": 0}, {"moved_from_epoch": EPOCH_MAX + 1}]
)
def test_a_claim_that_no_member_makes_is_ignored_and_counted(spoilt: dict[str, Any]) -> None:
    stage, proposal = Stage(), a_proposal(key_held_by(ME, B), "s1")
    claim = claim_from_proposal(proposal, request=9, is_hedged=False)
    assert stage.hear(C, dataclasses.replace(claim, **spoilt)) == []
    assert stage.machine.counters.refused == 1


KEY = key_held_by(ME, B)
B_IS_SICK = ViewChanged((ME, B), 1, quorate=True, resigned_owner=B)


def delta_of(pin: Pin) -> Delta:
    return Delta(BootId(1), 0, 1, (record_from_pin(KEY, pin, now=NOW),))


@pytest.mark.parametrize(
    ("event", "is_alone"),
    [
        (PeerLost(B), True),
        (PeerLost(C), False),
        (ViewChanged(OWNERS, 2, quorate=False), True),
        (ViewChanged((ME,), 2, quorate=True), False),
        (B_IS_SICK, True),
    ],
)
def test_a_node_may_decide_alone_without_the_majority_or_a_holder(stage, event, is_alone) -> None:
    stage.tell(event)
    assert stage.machine.may_decide_alone(KEY, NOW) is is_alone


@pytest.mark.parametrize("is_strict", [False, True])
def test_in_a_tie_a_strict_node_neither_decides_alone_nor_asks_its_backup(is_strict: bool) -> None:
    stage = Stage(is_strict=is_strict)
    stage.machine.has_tie = True
    stage.machine.ties.bind(FixedTies(may_lose=True))
    assert stage.machine.may_decide_alone(KEY, NOW) is not is_strict
    assert bool(sent(stage.start(a_proposal(KEY)))) is not is_strict


def test_a_provisional_pin_from_the_disk_is_agreed_on_and_delays_no_other_timer(stage) -> None:
    stage.store[KEY] = a_pin("s7", rank=Rank.PROVISIONAL)
    stage.machine.add_provisional(KEY, NOW)
    assert the_replicate(stage.wait(1))[1].pin.backend == "s7"
    assert stage.machine.next_deadline() < stage.now + 1


@pytest.mark.parametrize("pin", [a_pin(), a_pin("", rank=Rank.PROVISIONAL)])
def test_an_agreed_pin_or_a_tombstone_needs_no_confirmation(stage: Stage, pin: Pin) -> None:
    stage.hear(B, delta_of(pin))
    assert stage.machine.next_deadline() is None


@pytest.mark.parametrize(
    ("view", "is_repeated"),
    [
        (ViewChanged((ME, C), 3, quorate=True), False),
        (ViewChanged((ME, C), 3, quorate=True, excused=B), True),
        (ViewChanged((ME, C), 3, quorate=True, other_side=frozenset({B})), True),
        (ViewChanged((ME, C), 3, quorate=False, other_side=frozenset({B})), False),
    ],
)
def test_news_on_a_former_owners_new_stream_is_repeated_if_it_is_excused_or_a_loser(
    stage, view, is_repeated
) -> None:
    stage.tell(view)
    stage.connect(B)
    stage.store[KEY] = a_pin("s1")
    assert bool(announced(stage.hear(B, delta_of(a_pin("s2", epoch=1))))) is is_repeated


def test_a_leaving_node_claims_at_its_successor_and_repeats_all_news(stage: Stage) -> None:
    stage.start(a_proposal(KEY))
    claims = [(peer, claim.key, claim.hedged) for peer, claim in sent(stage.machine.leave(NOW))]
    assert claims == [(B, KEY, True), (B, KEY, False)]  # The first recalls its own proposal.
    assert announced(stage.hear(B, delta_of(a_pin()))) == [(KEY, "s1", Rank.QUORATE)]


def test_a_waiting_hedged_claim_gets_the_pin_as_soon_as_it_is_held(stage: Stage) -> None:
    key = key_held_by(B, ME)
    stage.start(a_proposal(key, "s2"))
    stage.wait(0.1)
    effects = stage.asked_to_hold(B, key, a_pin("s1"))
    assert the_done(effects).pin.backend == "s1"
    assert announced(effects) == [(key, "s1", Rank.QUORATE)]


@pytest.mark.parametrize("is_quorate", [False, True])
def test_a_local_pin_outlasts_a_view_that_does_not_bring_the_majority_back(stage, is_quorate):
    stage.enter(OWNERS, view_id=2, is_quorate=is_quorate)
    local = stage.machine.replica.pin_locally(KEY, a_pin(), NOW)
    stage.enter(OWNERS, view_id=3, is_quorate=is_quorate)
    assert stage.machine.replica.look_up(KEY, NOW) == local


def test_a_marker_is_not_withheld_because_of_an_earlier_stream(stage: Stage) -> None:
    stage.connect(B, has_diverged=True)
    assert sent(stage.connect(B)) == [(B, ViewMarker(1))]


@pytest.mark.parametrize(
    ("owners", "known", "moved_from", "is_at_once"),
    [
        pytest.param((ME, B), a_pin(expires_at=NOW), "", True, id="an expired pin"),
        pytest.param((ME, B), a_pin("", epoch=1), "", False, id="a tombstone"),
        pytest.param((ME, B), None, "s0", False, id="a move"),
        pytest.param((C, B), None, "", False, id="not an owner"),
    ],
)
def test_only_the_fit_owner_of_a_pair_pins_ahead_and_only_new_keys(
    stage, owners, known, moved_from, is_at_once
) -> None:
    stage.tell(dataclasses.replace(B_IS_SICK, owners=owners))
    key = key_held_by(B, ME)
    if known is not None:
        stage.store[key] = known
    effects = stage.start(a_proposal(key, moved_from=moved_from))
    assert (ClaimDone in map(type, effects)) is is_at_once


@pytest.mark.parametrize("news", [B_IS_SICK, PeerConnected(B, BootId(1))])
def test_a_stalled_owner_is_awaited_again_after_a_new_view_or_stream(stage: Stage, news) -> None:
    stage.tell(B_IS_SICK)
    stage.connect(B)
    stage.start(a_proposal(a_key(1)))
    stage.wait(1)
    the_done(stage.start(a_proposal(a_key(2))))
    stage.tell(news)
    assert ClaimDone not in map(type, stage.start(a_proposal(a_key(3))))
