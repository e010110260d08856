"""The comparison of stores; `tests/sim/values/test_restored_disks.py` has whole clusters."""

import math
import random

import pytest

from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.events import DiskRestored, PeerConnected, PeerMessages
from meshlb.core.consensus.restores import (
    HELD_MESSAGES_MAX,
    RestoreCheck,
    VotersState,
    is_behind,
)
from meshlb.core.consensus.state import LocalMember, Quorum, StoreHistory, VoteState
from meshlb.core.consensus.value import Ballot
from meshlb.model import NodeName
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX, VALUES_PER_FIELD_MAX
from meshlb.wire.values import NO_PROGRESS, Agreed, Look, Progress, ValueKey
from tests.fakes.voters import Cluster
from tests.sim.values.disk import Disk
from tests.unit.core.consensus.scripted_member import (
    KEY,
    ORIGIN,
    STORES,
    A,
    B,
    C,
    D,
    progress_of,
    state_of,
)


@pytest.mark.parametrize("part", ["changes", "number", "floor"])
def test_a_store_is_behind_if_any_part_of_its_own_progress_is_less(part: str) -> None:
    known = Progress(store=1, series=2, changes=5, number=5, floor=5)
    earlier = known._replace(**{part: 4})
    assert is_behind(earlier, known)
    assert not is_behind(known, known)
    assert is_behind(earlier._replace(series=9), known) == (part != "changes")
    assert not is_behind(earlier._replace(store=3), known)


def test_the_latest_requests_that_overtake_the_state_of_their_sender_wait_for_it() -> None:
    cluster = Cluster("ab")
    cluster.tell(A, PeerConnected(B))
    looks = tuple(
        Look(request, 1, ValueKey(b"k"), ZERO) for request in range(HELD_MESSAGES_MAX + 1)
    )
    cluster.tell(A, PeerMessages(B, looks))
    assert not cluster.all(Agreed)
    cluster.tell(B, PeerConnected(A))
    answered = [request for each in cluster.all(Agreed) for request in each.requests]
    assert answered == list(range(1, HELD_MESSAGES_MAX + 1))


def test_answers_to_many_requests_are_divided_among_messages() -> None:
    cluster = Cluster("ab")
    looks = tuple(Look(n, 1, ValueKey(b"k"), ZERO) for n in range(MESSAGES_PER_FRAME_MAX + 1))
    cluster.tell(A, PeerMessages(B, looks))
    assert [len(each.requests) for each in cluster.all(Agreed)] == [MESSAGES_PER_FRAME_MAX, 1]


def test_only_the_latest_of_many_disks_of_a_peer_are_named_to_it() -> None:
    cluster = Cluster("abc")
    for _ in range(VALUES_PER_FIELD_MAX + 2):
        cluster.stop("b")
        del cluster.disks[B]
        cluster.start("b")
        cluster.run(30.0)
    assert max(len(each.remembered) for each in cluster.all(VotersState)) == VALUES_PER_FIELD_MAX


LOOK = Look(1, 1, KEY, ZERO)


@pytest.fixture
def disk() -> Disk:
    return Disk()


@pytest.fixture
def member(disk: Disk) -> LocalMember:
    """The voter A has told B and C of 4 changes, and heard of 4 from each."""
    member = LocalMember(disk, random.Random(1), A)
    heard = ((B, progress_of(B, 4)), (C, progress_of(C, 4)))
    history = StoreHistory(A, series=3, changes=4, told=((B, 4), (C, 4)), heard=heard)
    member.state = VoteState(STORES[A], 1, ORIGIN, history=history)
    member.quorum = Quorum(1, (A, B, C), 2, {STORES[name]: name for name in (A, B, C)})
    return member


@pytest.fixture
def check(member: LocalMember) -> RestoreCheck:
    return RestoreCheck(member, is_flushed_late=True)


def meet(check: RestoreCheck, peer: NodeName, changes=4, now=0.0, **differences) -> bool:
    """Open a stream on which `LOOK` overtakes the peer's state; return whether that passes."""
    said = state_of(peer, progress=progress_of(peer, changes), **differences)
    check.on_peer_connected(peer, now)
    check.held_messages[peer].append(LOOK)
    assert not check.is_own_disk_restored(peer, said)
    return check.check_peer(peer, said)


def test_the_count_grows_only_for_voters_that_have_passed_the_comparison(check) -> None:
    meet(check, B)
    meet(check, D)
    assert check.count_changes(0.0, has_changed=True) == [B]
    assert [check.update_count_for(name) for name in (B, C, D)] == [False, False, False]
    told = [check.with_progress(state_of(A), name) for name in (B, C, D)]
    assert [(each.progress, each.remembered) for each in told] == [
        (progress_of(A, 5), (progress_of(B, 4),)),
        (progress_of(A, 4), (progress_of(C, 4),)),
        (progress_of(A, 0)._replace(series=0), ()),
    ]


def test_a_member_without_a_vote_counts_for_nobody(member, check) -> None:
    member.state.store = 99
    meet(check, B)
    assert check.count_changes(0.0, has_changed=True) == []


def test_changes_are_counted_within_half_a_second_and_a_new_floor_at_once(member, check) -> None:
    meet(check, B)
    for now, has_changed, told, due_at in [
        (0.0, False, [], math.inf),
        (1.0, True, [B], math.inf),
        (1.25, True, [], 1.75),
        (1.375, True, [], 1.75),
        (1.625, False, [], 1.75),
        (1.75, False, [B], math.inf),
    ]:
        assert (check.count_changes(now, has_changed=has_changed), check.due_at) == (
            told,
            due_at,
        ), now
    member.state.floor = Ballot(9, 9)
    assert check.count_changes(1.75, has_changed=False) == [B]


def test_progress_is_reported_as_flushed_once_after_its_commit_and_a_flush(disk, member, check):
    meet(check, B)
    member.save()
    assert check.on_flushed(check.before_flush()) == []
    disk.commit()
    flush = check.before_flush()
    assert check.with_progress(state_of(A), B).flushed == NO_PROGRESS
    check.count_changes(0.0, has_changed=True)
    assert [check.on_flushed(flush), check.on_flushed(flush)] == [[B], []]
    assert check.with_progress(state_of(A), B).flushed == progress_of(A, 4)


@pytest.mark.parametrize("origin", [ORIGIN, ORIGIN + 1])
@pytest.mark.parametrize("lead", [-1, 0, 1])
def test_only_a_later_list_of_another_origin_excuses_an_earlier_disk(check, origin, lead) -> None:
    is_excused = (origin, lead) == (ORIGIN + 1, 1)
    assert meet(check, B, changes=3, origin=origin, number=1 + lead) == is_excused
    said = state_of(C, origin=origin, number=1 - lead, remembered=(progress_of(A, 5),))
    assert check.is_own_disk_restored(C, said) != is_excused


def test_a_peer_is_compared_once_on_each_stream(check) -> None:
    meet(check, B)
    assert check.check_peer(B, state_of(B, progress=progress_of(B, 3)))
    assert not meet(check, B, changes=3)


def test_a_restored_peer_is_reported_once_for_each_stream_and_restore(member, check) -> None:
    report = DiskRestored(B, is_own=False)
    meet(check, B, changes=3)
    meet(check, B, changes=3)
    assert member.effects == [report] * 2
    new_store = progress_of(B)._replace(store=99)
    for is_restored, reports in [(True, 2), (False, 2), (True, 3)]:
        check.check_peer(B, state_of(B, progress=new_store, is_restored=is_restored))
        assert member.effects == [report] * reports


def test_the_messages_of_a_restored_store_are_dropped_and_it_is_remembered_longest(member, check):
    meet(check, B, changes=3)
    check.held_messages[B].append(LOOK)
    assert check.check_peer(B, state_of(B, progress=progress_of(B)._replace(store=99)))
    assert list(check.release_messages(9.0)) == []
    assert member.state.history.heard == ((C, progress_of(C, 4)), (B, progress_of(B, 4)))


def test_only_new_flushed_progress_of_voters_is_remembered(member, check) -> None:
    before = member.state.history
    for peer, flushed in [(B, NO_PROGRESS), (B, progress_of(B, 4)), (D, progress_of(D, 4))]:
        meet(check, peer)
        check.remember_progress(peer, state_of(peer, flushed=flushed))
    assert (member.state.history, check.checked_voters) == (before, {B})
    check.remember_progress(B, state_of(B, flushed=progress_of(B, 5)))
    assert member.state.history.heard == ((C, progress_of(C, 4)), (B, progress_of(B, 5)))


def test_messages_wait_for_the_other_voters_for_a_second_from_the_first_stream(check) -> None:
    meet(check, C, remembered=(progress_of(A, 4),))
    check.on_peer_lost(C)
    assert check.held_messages == {}
    meet(check, B, now=10.0)
    meet(check, D, now=10.5)
    check.is_own_disk_restored(B, state_of(B, remembered=(progress_of(A, 4),)))
    assert list(check.release_messages(10.99)) == []
    assert list(check.release_messages(11.0)) == [(B, LOOK), (D, LOOK)]


def test_a_member_whose_store_was_recognised_waits_only_for_live_voters_and_once(check) -> None:
    meet(check, B, remembered=(progress_of(A, 4),))
    check.live_members = frozenset({A, B, C})
    assert list(check.release_messages(0.0)) == []
    check.live_members = frozenset({A, B})
    assert list(check.release_messages(0.0)) == [(B, LOOK)]
    check.live_members = frozenset({A, B, C})
    meet(check, D)
    assert list(check.release_messages(0.1)) == [(D, LOOK)]
