from meshlb.core.consensus.copying import Listing
from meshlb.core.consensus.events import ChangeDone, RangeAsked
from meshlb.core.consensus.state import Quorum
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX
from tests.unit.core.consensus.copying_voter import A, B, CopyingVoter


def listed(member: CopyingVoter, limit: int, **voters: CopyingVoter) -> list[bytes | None]:
    """Carry all messages, to those `voters` that can be reached; how far each range goes."""
    listing, ends = Listing(member.member, member.acceptor), []
    after: bytes | None = None
    while not ends or ends[-1] is not None:
        listing.ask(RangeAsked(1, after, limit))
        while not isinstance(member.member.effects[-1], ChangeDone):
            pulls = [(peer, pull) for peer, pull in member.asks() if peer in voters]
            assert listing.is_busy
            assert pulls
            for peer, pull in pulls:
                assert len(pull.known) <= KEY_BALLOTS_PER_MESSAGE_MAX
                listing.receive(peer, voters[peer].copying.answer(pull))
        after = member.member.effects.pop().answer
        ends.append(after)
        assert not listing.is_busy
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
    Listing(member.member, member.acceptor).ask(RangeAsked(7, b"", 100))
    assert member.asks()[0][1].after is None


def test_a_single_voter_lists_keys_without_messages() -> None:
    member = CopyingVoter(range(5))
    member.member.quorum = Quorum(1, (A,), 1)
    Listing(member.member, member.acceptor).ask(RangeAsked(7, None, 100))
    assert member.member.effects == [ChangeDone(7, None)]


def test_an_answer_for_which_nobody_waits_changes_nothing() -> None:
    member, other = CopyingVoter(range(0)), CopyingVoter(range(10))
    listing = Listing(member.member, member.acceptor)
    listing.ask(RangeAsked(7, None, 100))
    listing.give_up(7)
    listing.receive(B, other.copying.answer(member.asks()[0][1]))
    assert not member.contents()
    assert not listing.is_busy


def test_a_large_range_lists_no_more_keys_than_a_message_takes() -> None:
    member = CopyingVoter(range(KEY_BALLOTS_PER_MESSAGE_MAX + 1))
    Listing(member.member, member.acceptor).ask(RangeAsked(7, None, 100_000))
    assert len(member.asks()[0][1].known) == KEY_BALLOTS_PER_MESSAGE_MAX


def test_a_range_that_has_grown_is_continued_within_the_limit_of_a_message() -> None:
    member, other = CopyingVoter(range(0)), CopyingVoter(range(3 * KEY_BALLOTS_PER_MESSAGE_MAX))
    listing = Listing(member.member, member.acceptor)
    listing.ask(RangeAsked(7, None, 100))
    answer = other.copying.answer(member.asks()[0][1])
    for number in range(KEY_BALLOTS_PER_MESSAGE_MAX + 1):
        member.acceptor.learn(answer.records[0]._replace(key=b"new %d" % number))
    listing.receive(B, answer)
    assert len(member.asks()[0][1].known) == KEY_BALLOTS_PER_MESSAGE_MAX
