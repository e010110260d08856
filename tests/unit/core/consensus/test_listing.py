from dataclasses import replace

import pytest

from meshlb.core.consensus.copying import Listing
from meshlb.core.consensus.events import ChangeDone, ListedKeys, RangeRequested
from meshlb.core.consensus.state import Quorum
from meshlb.core.consensus.value import Ballot, Value
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX
from meshlb.wire.values import KeyRecord, Records
from tests.unit.core.consensus.copying_voter import A, B, C, CopyingVoter


def listed(member: CopyingVoter, limit: int, **voters: CopyingVoter) -> list[bytes | None]:
    """Carry all messages, to those `voters` that can be reached; how far each range goes."""
    listing, ends = Listing(member.member, member.acceptor), []
    after: bytes | None = None
    while not ends or ends[-1] is not None:
        listing.request_range(RangeRequested(1, after, limit))
        while not isinstance(member.member.effects[-1], ChangeDone):
            pulls = [(peer, pull) for peer, pull in member.asks() if peer in voters]
            assert listing.awaits_answer
            assert pulls
            for peer, pull in pulls:
                assert len(pull.known) <= KEY_BALLOTS_PER_MESSAGE_MAX
                listing.receive(peer, voters[peer].copying.answer(pull))
        after = member.member.effects.pop().answer
        ends.append(after)
        assert not listing.awaits_answer
    return ends


def test_listing_fetches_all_keys_that_a_majority_agreed_on() -> None:
    member, other = CopyingVoter(range(0, 2_000, 2)), CopyingVoter(range(2_000), 2)
    assert len(listed(member, 1_000, b=other)) > 1
    assert member.contents() == other.contents()


def test_a_member_without_any_key_asks_for_all() -> None:
    member, other = CopyingVoter(range(0)), CopyingVoter(range(3_000))
    assert listed(member, 100, b=other) == [None]
    assert member.contents() == other.contents()


def test_an_empty_start_key_is_sent_as_none() -> None:
    member = CopyingVoter(range(5))
    Listing(member.member, member.acceptor).request_range(RangeRequested(7, b"", 100))
    assert member.asks()[0][1].after is None


def test_a_single_voter_lists_keys_without_messages() -> None:
    member = CopyingVoter(range(5))
    member.member.quorum = Quorum(1, (A,), 1)
    Listing(member.member, member.acceptor).request_range(RangeRequested(7, None, 100))
    assert member.member.effects == [ChangeDone(7, None)]


def test_an_answer_for_which_nobody_waits_changes_nothing() -> None:
    member, other = CopyingVoter(range(0)), CopyingVoter(range(10))
    listing = Listing(member.member, member.acceptor)
    listing.request_range(RangeRequested(7, None, 100))
    listing.cancel(7)
    listing.receive(B, other.copying.answer(member.asks()[0][1]))
    assert not member.contents()
    assert not listing.awaits_answer


def test_a_large_range_lists_no_more_keys_than_a_message_takes() -> None:
    member = CopyingVoter(range(KEY_BALLOTS_PER_MESSAGE_MAX + 1))
    Listing(member.member, member.acceptor).request_range(RangeRequested(7, None, 100_000))
    assert len(member.asks()[0][1].known) == KEY_BALLOTS_PER_MESSAGE_MAX


def test_a_range_that_has_grown_is_continued_within_the_limit_of_a_message() -> None:
    member, other = CopyingVoter(range(0)), CopyingVoter(range(3 * KEY_BALLOTS_PER_MESSAGE_MAX))
    listing = Listing(member.member, member.acceptor)
    listing.request_range(RangeRequested(7, None, 100))
    answer = other.copying.answer(member.asks()[0][1])
    for number in range(KEY_BALLOTS_PER_MESSAGE_MAX + 1):
        member.acceptor.learn(answer.records[0]._replace(key=b"new %d" % number))
    listing.receive(B, answer)
    assert len(member.asks()[0][1].known) == KEY_BALLOTS_PER_MESSAGE_MAX


def test_a_partial_answer_is_continued_up_to_the_end_of_the_range() -> None:
    member = CopyingVoter(range(5))
    listing = Listing(member.member, member.acceptor)
    listing.request_range(RangeRequested(7, None, 3))
    pull = member.asks()[0][1]
    listing.receive(B, Records(pull.request, b"00000", ()))
    assert member.asks() == [(B, replace(pull, after=b"00000", known=pull.known[1:]))]
    listing.clear()
    assert not listing.awaits_answer


def abstaining(member: CopyingVoter, *, is_voter: bool) -> Listing:
    member.member.abstains = "no room"
    member.acceptor.is_voter = is_voter
    return Listing(member.member, member.acceptor)


@pytest.mark.parametrize(("is_voter", "keys"), [(True, {b"00000": 0}), (False, {})])
def test_a_member_that_abstains_trusts_its_own_records_only_as_a_voter(is_voter, keys) -> None:
    member = CopyingVoter(range(1))
    listing = abstaining(member, is_voter=is_voter)
    listing.request_range(RangeRequested(7, None, 100))
    assert member.member.effects == [ChangeDone(7, ListedKeys(None, keys), before_commit=True)]
    listing.request_range(RangeRequested(8, None, 100), reachable_voters=[B])
    sent = member.member.effects[-1]
    assert (sent.peer, sent.before_commit) == (B, True)
    assert [each.key for each in sent.message.known] == list(keys)


def test_a_member_that_abstains_lists_the_newest_records_as_far_as_all_have_answered() -> None:
    def record(key: bytes, count: int, value: Value | None) -> KeyRecord:
        return KeyRecord(key, Ballot(count, 7), value, ())

    member = CopyingVoter(range(0))
    listing = abstaining(member, is_voter=True)
    listing.request_range(RangeRequested(7, None, 100), reachable_voters=[B, C])
    request = member.asks()[0][1].request
    old, new = Value(b"old", 1_000), Value(b"new", 2_000)
    of_b = (record(b"deleted", 1, old), record(b"kept", 2, new))
    of_c = (record(b"deleted", 2, None), record(b"kept", 1, old), record(b"later", 1, old))
    listing.receive(B, Records(request, b"kept", of_b))
    assert member.member.effects == []
    listing.receive(C, Records(request, b"later", of_c))
    keys = ListedKeys(b"kept", {b"kept": 2_000})
    assert member.member.effects == [ChangeDone(7, keys, before_commit=True)]
    assert member.contents() == {}
