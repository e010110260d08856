import random
from dataclasses import replace

import msgpack
import pytest

from meshlb.core.clock.expiries import ClockStep, SavedClock, StepCause, StoredTime
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.state import (
    OUTDATED,
    LocalMember,
    Quorum,
    StoreHistory,
    StrayState,
    VoteState,
)
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.wire.limits import MESSAGE_BYTES_MAX
from meshlb.wire.values import Accept, ValuesPart, Voter
from tests.sim.values.disk import Disk
from tests.unit.core.consensus.scripted_member import KEY, B, progress_of, state_of

A = NodeName("a")


def test_everything_outlasts_the_process_and_a_new_disk_is_another_store() -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), A)
    now = kept.state
    now.number, now.origin, now.voters = 3, 9, (Voter(NodeName("a"), 5),)
    now.is_whole, now.stray, now.reserved = True, StrayState.FOREIGN, 77
    now.floor = Ballot(4, 5, 6)
    now.following = Record(Ballot(2, 1), Ballot(1, 1), Value(b"list", 4), (Ballot(1, 2),))
    now.founding = Record(ZERO, Ballot(1, 1), None)
    kept.save()
    disk.commit()
    assert LocalMember(disk, random.Random(2), A).state == now
    assert LocalMember(Disk(), random.Random(2), A).state.store != now.store


def test_unchanged_state_is_not_written_again() -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), A)
    kept.save()
    disk.commit()
    kept.save()
    assert disk._uncommitted_state is None


def test_a_disk_under_another_name_is_another_store_until_the_name_is_set_back() -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), A)
    kept.state.voters = (Voter(A, kept.state.store), Voter(NodeName("b"), 2))
    kept.save()
    disk.commit()
    assert LocalMember(disk, random.Random(2), A).state == kept.state
    renamed = LocalMember(disk, random.Random(2), NodeName("d"))
    assert renamed.state.store not in (kept.state.store, 2)
    assert (renamed.state.stray, renamed.state.former) == (StrayState.RENAMED, kept.state.store)
    renamed.save()
    disk.commit()
    assert LocalMember(disk, random.Random(3), NodeName("d")).state == renamed.state
    back = LocalMember(disk, random.Random(3), A).state
    assert replace(back, history=kept.state.history) == kept.state


def test_a_state_of_an_earlier_release_is_read_and_an_earlier_release_reads_this_one() -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), A)
    kept.save()
    disk.commit()
    assert disk.state is not None
    fields = msgpack.unpackb(disk.state, use_list=False)
    assert len(fields) == 11, "an earlier release takes so many apart, and skips the first"
    disk.state = msgpack.packb((1, *fields[1:]))
    read = LocalMember(disk, random.Random(2), A).state
    assert replace(read, history=kept.state.history) == kept.state


@pytest.mark.parametrize("stray", StrayState)
@pytest.mark.parametrize(
    "flag", ["is_restored", "has_former_clock", "has_guessed_wrong", "has_shared_guess"]
)
def test_the_history_the_time_and_each_flag_outlast_the_process(flag, stray) -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), A)
    kept.state = VoteState(
        store=1,
        stray=stray,
        ancestors=(2, 3),
        former=4,
        history=StoreHistory(A, 5, 6, ((B, 7),), ((B, progress_of(B)),)),
        time=StoredTime(SavedClock(8, 9, 10), 11, 12),
        clock_steps=(ClockStep(StepCause.CLOCK_SET, 13, 14, 15),),
        corrected_upto=b"k",
        **{flag: True},
    )
    kept.save()
    disk.commit()
    again = LocalMember(disk, random.Random(2), A)
    assert again.state == kept.state
    assert (again.is_saved, again.is_voter_status_on_disk, again.is_behind) == (True, True, False)


def test_a_state_of_release_0_4_0_has_no_time() -> None:
    disk = Disk()
    state = LocalMember(disk, random.Random(1), A).state
    (restores, *added), *fields = state.fields()
    disk.state = msgpack.packb(((restores[:4], *added), *fields))
    assert LocalMember(disk, random.Random(2), A).state == state


def test_another_name_begins_another_series() -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), A)
    kept.save()
    renamed = LocalMember(disk, random.Random(2), B)
    assert renamed.state.history.series not in (0, kept.state.history.series)


def test_the_old_name_brings_back_no_vote_once_records_were_removed() -> None:
    disk = Disk()
    kept = LocalMember(disk, random.Random(1), B)
    kept.state = VoteState(9, voters=(Voter(A, 5),), stray=StrayState.STALE, former=5)
    kept.save()
    back = LocalMember(disk, random.Random(2), A).state
    assert (back.store, back.stray) == (9, StrayState.STALE)


def test_a_snapshot_with_memory_gets_another_store_each_time_that_it_is_restored() -> None:
    stores = set()
    for number in (1, 2):
        member = LocalMember(Disk(), random.Random(1), A)
        state = member.state = VoteState(9, is_whole=True, former=5)
        member.replace_store_id(state_of(B, number=number))
        assert state == VoteState(state.store, stray=StrayState.RESTORED, is_restored=True)
        stores.add(state.store)
    assert len(stores - {9}) == 2


def test_restored_records_are_the_strays_of_a_restored_disk() -> None:
    assert VoteState(1, is_restored=True, stray=StrayState.STALE).has_restored_records
    assert not VoteState(1, is_restored=True).has_restored_records
    assert not VoteState(1, stray=StrayState.STALE).has_restored_records


def test_a_quorum_knows_its_outdated_voters() -> None:
    assert not Quorum(1, (A, B), 2, {1: A, 2: B}).has_outdated
    quorum = Quorum(1, (A, B), 2, {1: A, 2 | OUTDATED: B})
    assert (quorum.has_outdated, quorum.valid_voters) == (True, [A])


@pytest.mark.parametrize(
    ("field", "value", "may_ask", "is_vote_written"),
    [
        ("number", 2, False, False),
        ("origin", 2, False, False),
        ("store", 2, False, False),
        ("reserved", 2, False, True),
        ("stray", StrayState.STALE, True, False),
        ("is_whole", True, True, False),
        ("floor", Ballot(2, 2), True, True),
    ],
)
def test_only_what_depends_on_a_field_waits_for_its_commit(field, value, may_ask, is_vote_written):
    disk = Disk()
    member = LocalMember(disk, random.Random(1), A)
    member.save()
    disk.commit()
    assert member.may_send_requests
    setattr(member.state, field, value)
    assert not member.is_saved
    member.save()
    assert not member.is_saved
    assert (member.may_send_requests, member.is_voter_status_on_disk) == (may_ask, is_vote_written)
    disk.commit()
    assert (member.is_saved, member.may_send_requests, member.is_voter_status_on_disk) == (
        True,
        True,
        True,
    )


def test_a_message_that_fits_no_frame_is_sent_in_parts() -> None:
    member = LocalMember(Disk(), random.Random(1), A)
    member.send(B, Accept(1, 1, KEY, ZERO, Value(bytes(MESSAGE_BYTES_MAX)), ()), before_commit=True)
    assert {(type(each.message), each.before_commit) for each in member.effects} == {
        (ValuesPart, True)
    }
