import random

import pytest

from meshlb.core.clock.expiries import SavedClock, StoredTime
from meshlb.core.consensus.acceptor import (
    FOUNDING_KEY,
    NEXT_LIST_KEY,
    RECORDS_PER_SCAN,
    SCANS_MAX,
    Acceptor,
)
from meshlb.core.consensus.ballots import COUNT_BITS, ZERO, next_ballot
from meshlb.core.consensus.leases import LEASE_S
from meshlb.core.consensus.state import NO_RECORD, LocalMember, StrayState
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, VALUE_PART_BYTES_MAX
from meshlb.wire.values import Accept, KeyBallot, KeyRecord, Look, Prepare, ValueKey, Vote
from tests.sim.values.disk import Disk

K = ValueKey(b"k")


def ballot(count: int, proposer: int = 7) -> Ballot:
    return Ballot(1 << COUNT_BITS | count, proposer)


def an_acceptor() -> Acceptor:
    disk = Disk()
    acceptor = Acceptor(disk, LocalMember(disk, random.Random(1), "a"))
    acceptor.is_voter = True
    return acceptor


def accept(acceptor: Acceptor, at: Ballot, data: bytes | None, key: ValueKey = K) -> Vote:
    value = None if data is None else Value(data)
    answer = acceptor.accept(Accept(1, 1, key, at, value, ()))
    return Vote.DONE if answer is None else answer.vote


def prepare(acceptor: Acceptor, at: Ballot, key: ValueKey = K) -> Vote:
    return acceptor.prepare(Prepare(1, 1, key, at, ZERO), 0.0).vote


def test_a_promise_keeps_lesser_attempts_out() -> None:
    acceptor = an_acceptor()
    assert prepare(acceptor, ballot(5)) is Vote.DONE
    assert prepare(acceptor, ballot(4, 9)) is Vote.OUTBID
    assert accept(acceptor, ballot(4, 9), b"late") is Vote.OUTBID
    assert accept(acceptor, ballot(5), b"v") is Vote.DONE


def test_only_the_last_writer_may_skip_the_prepare_phase() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"1")
    assert accept(acceptor, next_ballot(ballot(5))._replace(proposer=9), b"other") is Vote.OUTBID
    assert accept(acceptor, next_ballot(ballot(5)), b"2") is Vote.DONE


def test_a_request_that_comes_twice_is_answered_twice_and_done_once() -> None:
    acceptor = an_acceptor()
    assert accept(acceptor, ballot(5), b"1") is Vote.DONE
    before = acceptor.record_of(K)
    assert accept(acceptor, ballot(5), b"1") is Vote.DONE
    assert acceptor.record_of(K) == before
    assert acceptor.changed_keys == [K]


def test_an_attempt_under_another_voter_list_is_outbid() -> None:
    asked = Prepare(1, 2, K, ballot(5), ZERO)
    assert an_acceptor().prepare(asked, 0.0).vote is Vote.OUTBID
    assert an_acceptor().accept(Accept(1, 2, K, ballot(5), None, ())).vote is Vote.OUTBID


def test_a_value_that_the_requester_already_has_is_not_sent() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"v")
    assert acceptor.look(Look(1, 1, K, ballot(5))) is None
    told = acceptor.look(Look(1, 1, K, ZERO))
    assert told is not None
    assert told.value == Value(b"v")
    prepare(acceptor, ballot(7))  # Now another attempt is under way.
    told = acceptor.look(Look(1, 1, K, ballot(5)))
    assert told is not None
    assert told.value is None


def test_nothing_from_before_a_forgotten_deletion_is_accepted() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), None)
    acceptor.remove_tombstone(KeyBallot(K, ballot(5)))
    assert acceptor.newer_records({}, None, None) == ([], None)
    assert accept(acceptor, ballot(3, 9), b"late") is Vote.OUTBID
    assert accept(acceptor, ballot(7, 9), b"new") is Vote.DONE


def test_a_deletion_is_not_forgotten_where_a_value_has_taken_its_place() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), None)
    accept(acceptor, ballot(7), b"new")
    assert not acceptor.knows_deletion(KeyBallot(K, ballot(5)))
    assert not acceptor.knows_deletion(KeyBallot(K, ballot(7)))
    acceptor.remove_tombstone(KeyBallot(K, ballot(5)))
    assert acceptor.record_of(K).value == Value(b"new")


def test_a_copy_replaces_older_records_and_no_promise() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"1")
    prepare(acceptor, ballot(9, 3))
    assert not acceptor.learn(KeyRecord(K, ballot(4), Value(b"0"), ()))
    assert acceptor.learn(KeyRecord(K, ballot(7), Value(b"2"), ()))
    assert not acceptor.learn(KeyRecord(K, ballot(7), Value(b"2"), ()))
    assert acceptor.record_of(K).value == Value(b"2")
    assert acceptor.record_of(K).promised == ballot(9, 3)


def test_a_register_is_not_copied() -> None:
    acceptor = an_acceptor()
    assert not acceptor.learn(KeyRecord(NEXT_LIST_KEY, ballot(5), Value(b"list"), ()))


def test_one_answer_has_no_more_than_a_message_takes_and_says_how_far_it_goes() -> None:
    acceptor = an_acceptor()
    for number in range(6):
        accept(acceptor, ballot(5), bytes(100_000), ValueKey(b"%d" % number))
    found, upto = acceptor.newer_records({}, None, None)
    assert [record.key for record in found] == [b"0", b"1"]
    assert upto == b"1"
    known = {ValueKey(b"%d" % number): ballot(5) for number in range(5)}
    found, upto = acceptor.newer_records(known, b"1", None)
    assert [record.key for record in found] == [b"5"]
    assert upto is None
    assert acceptor.newer_records(known, b"1", b"4") == ([], b"4")


def test_of_the_two_registers_one_decides() -> None:
    acceptor = an_acceptor()
    assert accept(acceptor, ballot(5), b"list", FOUNDING_KEY) is Vote.DONE
    assert accept(acceptor, ballot(5), b"list", NEXT_LIST_KEY) is Vote.OUTBID
    assert accept(acceptor, ballot(9), b"list", NEXT_LIST_KEY) is Vote.OUTBID
    assert acceptor.changed_keys == []


def test_a_promise_in_the_founding_register_also_holds_in_the_other_one() -> None:
    acceptor = an_acceptor()
    acceptor.prepare(Prepare(1, 1, NEXT_LIST_KEY, ballot(5), ZERO), 0.0)
    acceptor.prepare(Prepare(2, 1, FOUNDING_KEY, ballot(9), ZERO), 0.0)
    assert accept(acceptor, ballot(5), b"next list", NEXT_LIST_KEY) is Vote.OUTBID
    assert acceptor.prepare(Prepare(3, 1, NEXT_LIST_KEY, ballot(7), ZERO), 0.0).promised == ballot(
        9
    )
    assert accept(acceptor, ballot(9), b"another", FOUNDING_KEY) is Vote.DONE


def test_an_accepted_voter_list_is_also_reported_by_the_founding_register() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"next list", NEXT_LIST_KEY)
    told = acceptor.prepare(Prepare(1, 1, FOUNDING_KEY, ballot(9), ZERO), 0.0)
    assert (told.accepted, told.value) == (ballot(5), Value(b"next list"))
    assert accept(acceptor, ballot(9), b"another", FOUNDING_KEY) is Vote.OUTBID
    assert accept(acceptor, ballot(9), b"next list", FOUNDING_KEY) is Vote.DONE
    later = acceptor.prepare(Prepare(2, 1, FOUNDING_KEY, ballot(12), ZERO), 0.0)
    assert later.accepted == ballot(9)
    assert acceptor.prepare(Prepare(3, 1, K, ballot(12), ZERO), 0.0).accepted == ZERO


def test_a_repeated_request_is_refused_once_a_greater_attempt_has_a_promise() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"1")
    prepare(acceptor, ballot(9, 9))
    assert accept(acceptor, ballot(5), b"1") is Vote.OUTBID


def test_a_deletion_is_known_only_by_its_own_ballot() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), None)
    assert [acceptor.knows_deletion(KeyBallot(K, ballot(n))) for n in (5, 9)] == [True, False]
    assert an_acceptor().knows_deletion(KeyBallot(K, ballot(5))), "it is already forgotten"


def test_a_read_does_not_bring_back_a_record_whose_deletion_may_have_been_forgotten() -> None:
    acceptor = an_acceptor()
    acceptor.repair(K, Record(ZERO, ballot(5), Value(b"old"), ()))
    assert acceptor.record_of(K).value is None


def test_a_value_that_is_learned_is_reported_as_stored() -> None:
    acceptor = an_acceptor()
    acceptor.learn(KeyRecord(K, ballot(5), Value(b"1"), ()))
    assert acceptor.changed_keys == [K]


def test_one_answer_scans_a_limited_number_of_records() -> None:
    acceptor = an_acceptor()
    keys = [ValueKey(b"%05d" % number) for number in range(SCANS_MAX * RECORDS_PER_SCAN + 1)]
    for key in keys:
        accept(acceptor, ballot(5), b"v", key)
    assert acceptor.newer_records(dict.fromkeys(keys, ballot(5)), None, None) == ([], keys[-2])


def test_a_value_that_needs_several_parts_is_alone_in_its_answer() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), bytes(VALUE_PART_BYTES_MAX + 1), ValueKey(b"a"))
    accept(acceptor, ballot(5), b"small", ValueKey(b"b"))
    assert acceptor.newer_records({}, None, None)[1] == b"a"


def on_disk(disk: Disk) -> tuple[Acceptor, LocalMember]:
    member = LocalMember(disk, random.Random(1), "a")
    return Acceptor(disk, member), member


def test_a_member_that_abstains_confirms_only_what_is_on_its_disk() -> None:
    disk = Disk()
    acceptor, member = on_disk(disk)
    member.save()
    disk.commit()
    accept(acceptor, ballot(5), b"v")
    member.abstains = "the disk is full"
    asked = Look(1, 1, K, ballot(5))
    assert acceptor.look(asked).promised == ballot(8)
    disk.commit()
    assert acceptor.look(asked) is None
    assert not acceptor.is_written(NEXT_LIST_KEY), "the registers are not among the records"
    member.state.number += 1
    assert acceptor.look(asked).promised == ballot(8)


@pytest.mark.parametrize(("proposer", "leased_ms"), [(7, 0), (9, LEASE_S * 1000)])
def test_a_promise_names_the_lease_of_another_writer(proposer: int, leased_ms: float) -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"v")
    acceptor.granted_leases.grant(7, 0.0)
    assert acceptor.prepare(Prepare(1, 1, K, ballot(9, proposer), ZERO), 0.0).leased_ms == leased_ms


@pytest.mark.parametrize(
    ("writer", "holder", "is_confirmed"), [(7, 7, False), (7, 9, True), (9, 9, True)]
)
def test_a_copy_is_not_confirmed_if_its_writer_may_still_serve_the_older_value(
    writer: int, holder: int, is_confirmed: bool
) -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"1")
    acceptor.granted_leases.grant(holder, 0.0)
    acceptor.learn(KeyRecord(K, ballot(9, writer), Value(b"2"), ()))
    assert (acceptor.look(Look(1, 1, K, ballot(9, writer))) is None) == is_confirmed


def test_a_refusal_carries_no_value() -> None:
    acceptor = an_acceptor()
    accept(acceptor, ballot(5), b"v")
    assert acceptor.prepare(Prepare(1, 1, K, ballot(3), ZERO), 0.0).value is None


def test_a_read_does_not_repair_the_records_of_a_member_without_a_vote() -> None:
    acceptor, _ = on_disk(Disk())
    accept(acceptor, ballot(5), b"stray")
    acceptor.repair(K, Record(ZERO, ballot(9), Value(b"agreed")))
    assert acceptor.record_of(K).value == Value(b"stray")


def holding(sizes_bytes: list[int]) -> Acceptor:
    """Return an acceptor with values of these sizes, under the keys 000, 001 and so on."""
    acceptor = an_acceptor()
    for number, size_bytes in enumerate(sizes_bytes):
        accept(acceptor, ballot(5), bytes(size_bytes), ValueKey(b"%03d" % number))
    return acceptor


@pytest.mark.parametrize(("limit", "upto"), [(2, b"001"), (4, None)])
def test_a_pull_covers_all_further_keys_only_if_it_names_them_all(
    limit: int, upto: bytes | None
) -> None:
    acceptor = holding([1, 1, 1])
    assert (
        acceptor.build_pull(1, None, limit).upto
        == acceptor.build_packed_pull(1, None, limit).upto
        == upto
    )


def test_a_packed_pull_gets_the_accepted_records_of_its_range_that_differ() -> None:
    acceptor = holding([1, 1, 1])
    asked = acceptor.build_packed_pull(1, None, 2)
    prepare(acceptor, ballot(9), ValueKey(b"000 promised"))
    accept(acceptor, ballot(9), b"new", ValueKey(b"001"))
    assert acceptor.differing_records(asked) == (
        [KeyRecord(b"001", ballot(9), Value(b"new"), ())],
        b"001",
    )


@pytest.mark.parametrize(
    ("sizes_bytes", "count"),
    [
        ([100_000] * 3, 2),
        ([VALUE_PART_BYTES_MAX + 1, 1], 1),
        ([1] * (KEY_BALLOTS_PER_MESSAGE_MAX + 1), KEY_BALLOTS_PER_MESSAGE_MAX),
    ],
)
@pytest.mark.parametrize("known", [0, 1])
def test_the_answer_to_a_packed_pull_fits_a_message_and_says_how_far_it_goes(
    sizes_bytes: list[int], count: int, known: int
) -> None:
    requester = an_acceptor()
    if known:
        accept(requester, ballot(5), b"v")
    found, upto = holding(sizes_bytes).differing_records(requester.build_packed_pull(1, None, 10))
    assert (len(found), upto) == (count, b"%03d" % (count - 1))


def restored(disk: Disk, value: Value | None) -> tuple[Acceptor, LocalMember]:
    acceptor, member = on_disk(disk)
    member.state.is_restored = True
    member.state.stray = StrayState.RESTORED
    member.state.time = StoredTime(SavedClock(last_ms=300, date_ms=200))
    acceptor.learn(KeyRecord(K, ballot(5), value, ()))
    return acceptor, member


@pytest.mark.parametrize(("value", "aside"), [(Value(b"v", 900), [Value(b"v", 800)]), (None, [])])
def test_a_restored_value_is_set_aside_with_its_date_when_it_is_removed(
    value: Value | None, aside: list[Value]
) -> None:
    disk = Disk()
    acceptor, member = restored(disk, value)
    acceptor.remove(K, acceptor.record_of(K))
    assert [record.value for record in disk.aside.values()] == aside
    assert (acceptor.record_of(K), member.state.stray) == (NO_RECORD, StrayState.STALE)


class DiskWithoutRoomAside(Disk):
    def set_aside(self, key: bytes, record: Record) -> bool:
        return False


def test_a_restored_value_stays_if_it_cannot_be_set_aside() -> None:
    acceptor, member = restored(DiskWithoutRoomAside(), Value(b"v"))
    acceptor.remove(K, acceptor.record_of(K))
    assert (acceptor.record_of(K).value, member.state.stray) == (Value(b"v"), StrayState.RESTORED)
