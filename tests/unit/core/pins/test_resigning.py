"""Views and claims while a member has resigned."""

from dataclasses import replace

import pytest

from meshlb.core.membership.events import ViewChanged
from meshlb.core.membership.members import Member
from meshlb.core.pins.claimer import CLAIM_TIMEOUT_S
from meshlb.core.pins.events import AppendToLog, ClaimDone
from meshlb.core.pins.pin import Proposal, record_from_pin
from meshlb.core.pins.slots import EXCUSED_WAIT_S_MAX
from meshlb.model import KeySource
from meshlb.wire.messages import Delta, PullChunk, Rank, ReplicateAnswer, Verdict, ViewMarker
from meshlb.wire.versions import WITNESS_VERSIONS
from tests.fakes.claims import (
    ME,
    B,
    C,
    Stage,
    key_held_by,
    sent,
    the_answer,
    the_done,
    the_replicate,
)
from tests.fakes.pins import a_pin
from tests.fakes.swim import DEAD, member

SICK = {"term": 1}
VOTES_ONLY = {"versions": WITNESS_VERSIONS, "synced": False}
GONE = {"state": DEAD}


def view(*changes):
    names = zip("abcde", changes, strict=False)
    members = [replace(member(name, synced=True), **each) for name, each in names]
    return ViewChanged.from_members(
        [Member.from_update(m.to_update(), 0.0) for m in members], quorate=True
    )


@pytest.mark.parametrize(
    ("changes", "owners", "resigned_owner"),
    [
        (({}, SICK, {}), "ac", None),
        (({}, {"term": 2}, {}), "abc", None),
        (({}, SICK, SICK, {}, {}), "acde", None),
        (({}, SICK, {}, GONE, GONE), "abc", None),
        (({}, SICK, {}, GONE, VOTES_ONLY), "ac", None),
        (({}, SICK), "ab", "b"),
        (({}, SICK, VOTES_ONLY), "ab", "b"),
        (({}, SICK, GONE), "ab", "b"),
        ((SICK, SICK), "ab", None),
    ],
)
def test_one_member_is_excused_if_two_owners_and_a_majority_remain(changes, owners, resigned_owner):
    found = view(*changes)
    assert ("".join(found.owners), found.resigned_owner) == (owners, resigned_owner)


def test_each_term_has_its_own_view_id():
    assert len({view({}, {"term": term}, {}).view_id for term in range(5)}) == 5


def excusing_c():
    stage = Stage(peers=(B, C, "d"), owners=(ME, B, C, "d"))
    stage.tell(ViewChanged((ME, B, "d"), 2, quorate=True, excused=C))
    stage.hear(B, ViewMarker(2))
    return stage


def test_no_later_barrier_waits_for_an_excused_member():
    stage = excusing_c()
    stage.hear("d", ViewMarker(2))
    assert not stage.machine.missing_markers
    stage.tell(ViewChanged((ME, B), 3, quorate=True, excused=C))
    assert stage.machine.missing_markers == {B}


@pytest.mark.parametrize("answers", [True, False])
def test_an_excused_member_is_awaited_once_if_an_owner_goes_during_the_handover(answers):
    stage = excusing_c()
    assert not sent(stage.tell(ViewChanged((ME, B), 3, quorate=True, excused=C)))
    stage.hear(B, ViewMarker(3))
    assert stage.machine.missing_markers == {C}
    effects = stage.hear(C, ViewMarker(3)) if answers else stage.wait(EXCUSED_WAIT_S_MAX)
    assert (B, ViewMarker(3)) in sent(effects)
    assert not stage.machine.missing_markers


def pair(primary, backup, *, sick=B, is_strict=False):
    stage = Stage(peers=(B,), owners=(ME, B), is_strict=is_strict)
    stage.tell(ViewChanged((ME, B), 1, quorate=True, resigned_owner=sick))
    key = key_held_by(primary, backup, owners=(ME, B))
    return stage, Proposal(key, "app", "s2", KeySource.HEADER, 600.0, None)


def test_the_fit_one_of_a_pair_answers_at_once_and_agrees_afterwards():
    stage, proposal = pair(ME, B)
    effects = stage.start(proposal)
    assert the_done(effects).pin.rank is Rank.PROVISIONAL
    stage.hear(B, ReplicateAnswer(the_replicate(effects)[1].request, Verdict.DONE, None))
    pin = stage.store.get(proposal.key)
    assert (pin.backend, pin.rank) == ("s2", Rank.QUORATE)


def test_the_fit_one_of_a_pair_keeps_to_whichever_pin_it_had_first():
    stage, proposal = pair(B, ME)
    stage.asked_to_hold(B, proposal.key, a_pin(backend="s1"))
    assert the_done(stage.start(proposal)).pin.backend == "s1"
    stage, proposal = pair(B, ME)
    stage.start(proposal)
    _, verdict, pin = the_answer(stage.asked_to_hold(B, proposal.key, a_pin(backend="s1")))
    assert (verdict, pin.backend) == (Verdict.EXISTS, "s2")


@pytest.mark.parametrize("options", [{"is_strict": True}, {"sick": ME}])
def test_a_strict_or_sick_node_of_a_pair_waits_for_agreement(options):
    stage, proposal = pair(ME, B, **options)
    assert ClaimDone not in map(type, stage.start(proposal))


def test_a_node_that_has_just_joined_a_sick_one_waits_for_the_pins_that_this_has_made_alone():
    stage, proposal = pair(ME, B)
    stage.tell(ViewChanged((ME, B), 2, quorate=True, resigned_owner=B))
    assert ClaimDone not in map(type, stage.start(proposal))
    made = record_from_pin(proposal.key, a_pin(backend="s1"), now=stage.now)
    assert the_done(stage.hear(B, PullChunk(1, (made,), True))).pin.backend == "s1"


@pytest.mark.parametrize("holders", [(ME, B), (B, ME)])
@pytest.mark.parametrize("news", [None, "pins", "stream", "view"])
@pytest.mark.parametrize("has_diverged", [False, True])
def test_claims_stop_waiting_for_a_sick_node_whose_new_stream_stalls(holders, news, has_diverged):
    stage, proposal = pair(*holders)

    def waits(token):
        key = proposal.key[:-2] + bytes([token, token])
        return ClaimDone not in map(type, stage.start(replace(proposal, key=key), token=token))

    stage.connect(B, has_diverged=has_diverged)
    if has_diverged:
        stage.hear(B, ViewMarker(1))
    stage.wait(5 * CLAIM_TIMEOUT_S)  # Silence means nothing until a claim has asked.
    for token in (1, 2):
        assert waits(token)
        stage.wait(0.6 * CLAIM_TIMEOUT_S)
    assert not waits(3)
    if news == "pins":
        stage.hear(B, PullChunk(1, (), False))
    elif news == "stream":
        stage.connect(B)
    elif news == "view":
        stage.tell(ViewChanged((ME, B), 2, quorate=True, resigned_owner=B))
    assert waits(4) == bool(news)


@pytest.mark.parametrize("reaches_loser", [False, True])
def test_a_node_between_the_sides_of_a_tie_passes_pins_on(reaches_loser):
    stage = Stage(peers=(B, C) if reaches_loser else (B,), owners=(ME, B))
    stage.tell(ViewChanged((ME, B), 7, quorate=True, other_side=frozenset({C})))
    record = record_from_pin(bytes(16), a_pin(), now=stage.now)
    assert (AppendToLog in map(type, stage.hear(B, Delta(1, 0, 1, (record,))))) == reaches_loser
