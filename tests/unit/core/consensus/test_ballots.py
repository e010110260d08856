from meshlb.core.consensus.ballots import (
    COUNT_BITS,
    COUNT_HEEDED_MAX,
    Ballots,
    base_of,
    is_outbid,
    list_of,
    next_of,
)
from meshlb.core.consensus.value import Ballot


def test_each_ballot_is_above_all_that_were_seen_and_leaves_one_out() -> None:
    ballots = Ballots(7, 0)
    first = ballots.new(3)
    ballots.observe(Ballot(first.counter + 40, 9))
    second = ballots.new(3)
    assert second.counter == first.counter + 42
    assert list_of(second) == 3
    assert next_of(second) == Ballot(second.counter + 1, 7) < ballots.new(3)


def test_no_ballot_is_used_again_after_a_start() -> None:
    ballots = Ballots(7, 0)
    used = [ballots.new(1) for _ in range(100)]
    assert Ballots(7, ballots.reserved).new(1) > max(used)


def test_a_later_list_is_above_every_attempt_under_an_earlier_one() -> None:
    assert Ballots(1, 0).new(2) > Ballots(9, 10**9).new(1)


def test_a_count_that_no_honest_member_reaches_is_not_taken_over() -> None:
    ballots = Ballots(7, 0)
    ballots.observe(Ballot(COUNT_HEEDED_MAX + 1, 9))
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
    assert base < changed < next_of(base) == next_of(changed)
    assert base_of(changed) == base == base_of(base)


def test_the_greatest_heeded_count_is_taken_over() -> None:
    ballots = Ballots(7, 0)
    ballots.observe(Ballot(COUNT_HEEDED_MAX, 9))
    assert ballots.new(0).counter == COUNT_HEEDED_MAX + 2


def test_the_ballot_that_is_promised_in_advance_is_reserved_too() -> None:
    ballots = Ballots(7, 0)
    ballots.new(0)
    ballots.observe(Ballot(ballots.reserved - 2, 9))
    last = ballots.new(0)
    assert next_of(last).counter <= ballots.reserved
