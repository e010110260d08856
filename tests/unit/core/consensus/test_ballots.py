from meshlb.core.consensus.ballots import (
    COUNT_ADOPTED_MAX,
    COUNT_BITS,
    BallotGenerator,
    is_outbid,
    list_number_of,
    next_ballot,
    without_stamp,
)
from meshlb.core.consensus.value import Ballot


def test_each_ballot_is_above_all_that_were_seen_and_leaves_one_out() -> None:
    ballots = BallotGenerator(7, 0)
    first = ballots.new(3)
    ballots.observe(Ballot(first.counter + 40, 9))
    second = ballots.new(3)
    assert second.counter == first.counter + 42
    assert list_number_of(second) == 3
    assert next_ballot(second) == Ballot(second.counter + 1, 7) < ballots.new(3)


def test_no_ballot_is_used_again_after_a_start() -> None:
    ballots = BallotGenerator(7, 0)
    used = [ballots.new(1) for _ in range(100)]
    assert BallotGenerator(7, ballots.reserved_count).new(1) > max(used)


def test_a_later_list_is_above_every_attempt_under_an_earlier_one() -> None:
    assert BallotGenerator(1, 0).new(2) > BallotGenerator(9, 10**9).new(1)


def test_a_count_that_no_honest_member_reaches_is_not_taken_over() -> None:
    ballots = BallotGenerator(7, 0)
    ballots.observe(Ballot(COUNT_ADOPTED_MAX + 1, 9))
    assert ballots.new(0).counter == 2


def test_one_counter_is_for_one_proposer_alone() -> None:
    promised = Ballot(1 << COUNT_BITS | 5, 7)
    assert not is_outbid(promised, promised)
    assert is_outbid(promised._replace(proposer=8), promised)
    assert is_outbid(promised._replace(proposer=6), promised)
    assert not is_outbid(Ballot(promised.counter + 1, 1), promised)


def test_a_minority_ballot_sorts_between_its_base_and_the_next_ballot() -> None:
    base = Ballot(5, 7)
    changed = base._replace(stamp=1)
    assert base < changed < next_ballot(base) == next_ballot(changed)
    assert without_stamp(changed) == base == without_stamp(base)


def test_the_greatest_heeded_count_is_taken_over() -> None:
    ballots = BallotGenerator(7, 0)
    ballots.observe(Ballot(COUNT_ADOPTED_MAX, 9))
    assert ballots.new(0).counter == COUNT_ADOPTED_MAX + 2


def test_the_ballot_that_is_promised_in_advance_is_reserved_too() -> None:
    ballots = BallotGenerator(7, 0)
    ballots.new(0)
    ballots.observe(Ballot(ballots.reserved_count - 2, 9))
    last = ballots.new(0)
    assert next_ballot(last).counter <= ballots.reserved_count
