"""What a member has by the answers of voters, and when it gives that up."""

import pytest

from meshlb.core.addresses.holder import (
    LEASE_USABLE_S,
    LEFT_TO_PARTNER_S,
    MOVE_EVERY_S,
    ORPHANED_AFTER_S,
    REBALANCE_VALID_S,
    REPORT_VALID_S,
    REQUESTS_MAX,
    STABLE_AFTER_S,
    STARTUP_GRACE_S,
    Acquired,
    Holder,
    Step,
)
from meshlb.core.addresses.leases import REORDER_WINDOW_S, LeaseRequest
from meshlb.core.addresses.sites import Site, SiteReport, Sites
from meshlb.core.consensus.value import VotersList

VOTERS = VotersList(1, 7, ("a", "b", "c"), may_lease=True)
X, Y = "10.0.0.101", "10.0.0.102"
EVERYBODY = ("a", "b", "c")


def holder(**options: object) -> Holder:
    """A member that has been there for a while."""
    member = Holder("a", 1, lambda most: most, now=0.0, **options)
    ask(member, 0.0, X, Y)
    return member


def ask(member: Holder, now: float, *able: str) -> LeaseRequest:
    return member.step(now, able=able, alive=EVERYBODY, voters=VOTERS).request


def test_an_address_is_held_once_most_voters_have_leased_it():
    member = holder()
    request = ask(member, 10.0, X)
    assert request.sought == (X,)
    assert member.on_lease_reply("a", request.number, [X], 10.0) == ()
    assert member.on_lease_reply("x", request.number, [X], 10.0) == (), "no voter"
    assert member.on_lease_reply("b", request.number, [X], 10.1) == (X,)
    assert member.on_lease_reply("c", request.number, [X], 10.1) == (), "it was renewed already"
    assert ask(member, 10.3, X).held == (X,)


def test_a_lease_runs_from_the_time_of_its_request():
    member = holder()
    request = ask(member, 10.0, X)
    member.on_lease_reply("a", request.number, [X], 10.0)
    assert member.on_lease_reply("b", request.number, [X], 10.01 + LEASE_USABLE_S) == ()
    assert not member.is_request_fresh(request.number, 10.01 + LEASE_USABLE_S)


def test_a_late_answer_does_not_acquire_an_address_that_is_no_longer_sought():
    member = holder()
    request = ask(member, 10.0, X)
    ask(member, 10.1)
    member.on_lease_reply("a", request.number, [X], 10.2)
    assert member.on_lease_reply("b", request.number, [X], 10.2) == ()


def test_a_member_that_may_serve_no_longer_gives_up_what_it_has():
    member = holder()
    request = ask(member, 10.0, X)
    member.on_lease_reply("a", request.number, [X], 10.0)
    member.on_lease_reply("b", request.number, [X], 10.0)
    step = member.step(10.1, able=(), alive=EVERYBODY, voters=VOTERS)
    assert step.given_up == (X,)
    assert step.request.held == ()


def test_an_address_is_left_to_the_other_voter_once_and_then_kept():
    pair = VOTERS._replace(names=("a", "b"))
    member = holder(present=[X])

    def step(now: float) -> LeaseRequest:
        return member.step(now, able=[X], alive=("a",), voters=pair).request

    assert member.leave_to_partner(X, 0.1)
    member.release([X], 0.1)
    assert step(LEFT_TO_PARTNER_S).sought == ()
    for now in (10.0, 10.1, 10.2):  # The other voter has not taken it.
        request = step(now)
        member.on_lease_reply("a", request.number, [X], now)
        member.on_probe_unanswered(X, request.number, now, is_proven=True)
    assert step(10.3).held == (X,)
    assert not member.leave_to_partner(X, 10.3)

    request = step(10.4)
    for voter in pair.names:
        member.on_lease_reply(voter, request.number, [X], 10.4)
    assert member.leave_to_partner(X, 10.5), "the next partition is another one"


def test_a_new_process_goes_on_with_the_addresses_that_it_finds():
    member = holder(present=[X])
    assert ask(member, 0.1, X).held == (X,)


def test_an_address_of_another_member_is_left_to_it():
    member = holder()
    member.receive("b", LeaseRequest(1, (1, 7), 2, (X,), (), (X, Y)), 10.0)
    assert ask(member, 10.0, X, Y).sought == (Y,)


@pytest.mark.parametrize(
    ("is_cut_off", "do_voters_change", "sought_count"),
    [(False, False, 2), (True, False, 1), (False, True, 1)],
)
def test_an_address_that_another_member_fails_to_take_is_sought_if_leases_can_be_won(
    is_cut_off, do_voters_change, sought_count
):
    member = holder()
    site = Site(is_cut_off=is_cut_off)
    counts = []
    for second in range(1, 1 + round(ORPHANED_AFTER_S)):
        voters = VOTERS._replace(number=second) if do_voters_change else VOTERS
        member.receive("b", LeaseRequest(second, (voters.number, 7), 2, (), (), (X, Y)), second)
        step = member.step(second, able=(X, Y), alive=EVERYBODY, voters=voters, site=site)
        counts.append(len(step.request.sought))
    assert set(counts[:-1]) == {1}, "one address is left to the other member at first"
    assert counts[-1] == sought_count


@pytest.mark.parametrize(("is_cut_off", "surplus"), [(False, (X, Y)), (True, ())])
def test_no_address_is_handed_to_a_member_that_reaches_no_majority(is_cut_off, surplus):
    member = holder(present=[X, Y])
    sites = Sites({}, 0.0)
    report = SiteReport((X, Y), is_witness=False, is_cut_off=False)
    for second in range(2 + round(STABLE_AFTER_S)):
        sites.receive("b", report._replace(is_cut_off=is_cut_off))
        site = sites.review(report, second, others=("b", "c"), live=("b", "c"))
        member.receive("b", LeaseRequest(second, (1, 7), 2, (), (), (X, Y)), second)
        step = member.step(second, able=(X, Y), alive=EVERYBODY, voters=VOTERS, site=site)
        for voter in "ac":
            member.on_lease_reply(voter, step.request.number, [X, Y], second)
    assert step.request.held == (X, Y)
    assert step.surplus == surplus


def test_a_starting_member_seeks_only_its_share_until_it_hears_from_the_others():
    member = Holder("a", 1, lambda most: most, now=0.0)
    names = X, Y, "10.0.0.103"
    [first] = ask(member, 0.0, *names).sought
    for other in "bc":
        member.receive(other, LeaseRequest(1, (1, 7), 2, (), (), ()), 0.1)
    assert ask(member, 0.1, *names).sought == names, "they are there, and can have none"
    member = Holder("a", 1, lambda most: most, now=0.0)
    ask(member, 0.0, *names)
    assert ask(member, STARTUP_GRACE_S, *names).sought == names, "nobody has come"
    assert first in names


def test_a_member_knows_since_when_another_one_has_an_address():
    member = holder()
    for now in (10.0, 11.0, 12.0):
        member.receive("b", LeaseRequest(round(now), (1, 7), 2, (X,), (), (X, Y)), now)
    assert member.holders(12.0) == {X: ("b", 10.0, "")}
    member.receive("b", LeaseRequest(13, (1, 7), 2, (X, Y), (), (X, Y)), 13.0)
    assert member.holders(13.0) == {X: ("b", 10.0, ""), Y: ("b", 13.0, "")}
    member.receive("b", LeaseRequest(20, (1, 7), 2, (X,), (), (X, Y)), 20.0)
    assert member.holders(20.0) == {X: ("b", 20.0, "")}, "it was away, and so was the address"
    member.on_peer_history("b", {X: Acquired(4.0, "no node held it")})
    assert member.holders(20.0) == {X: ("b", 4.0, "no node held it")}, "it knows better"


def test_a_member_knows_why_an_address_was_free():
    member = holder()
    for now, held in ((10.0, (X, Y)), (11.0, (Y,))):
        member.receive("b", LeaseRequest(round(now), (1, 7), 2, held, (), (X, Y)), now)
    for now in (11.1, 11.1 + REPORT_VALID_S):
        request = ask(member, now, X, Y)
        for voter in "ac":
            member.on_lease_reply(voter, request.number, request.sought, now)
    whys = {address: taken.why for address, taken in member.history.items()}
    assert whys == {X: "b released it", Y: "b failed"}


def test_a_member_that_is_back_gets_an_address_after_a_while():
    member = holder()
    request = ask(member, 10.0, X, Y)
    for voter in "ab":
        member.on_lease_reply(voter, request.number, [X, Y], 10.0)
    now, surplus = 10.0, None
    while surplus is None and now < 1_000.0:
        now += 0.3
        member.receive("b", LeaseRequest(round(now), (1, 7), 2, (), (), (X, Y)), now)
        step = member.step(now, able=[X, Y], alive=EVERYBODY, voters=VOTERS)
        surplus = min(step.surplus, default=None)
        for voter in "ab":
            member.on_lease_reply(voter, step.request.number, step.request.held, now)
    assert now >= 10.0 + max(STABLE_AFTER_S, MOVE_EVERY_S)
    assert surplus in member.history, "it keeps the address until its clients have gone"
    member.release([surplus], now)
    step = member.step(now, able=[X, Y], alive=EVERYBODY, voters=VOTERS)
    assert surplus not in (*step.request.held, *step.request.sought)


def test_two_members_that_seek_one_address_do_not_keep_it_from_each_other():
    member = holder()
    rounds = []
    for number in range(12):
        request = ask(member, 10.0 + 0.1 * number, X)
        member.on_lease_reply("a", request.number, request.sought, 10.0 + 0.1 * number)
        rounds.append(bool(request.sought))
    assert False in rounds, "it pauses, so that the other one may have it"
    assert True in rounds[rounds.index(False) :], "and seeks it again"


def test_a_report_that_a_later_one_has_overtaken_is_ignored():
    member = holder()
    member.receive("b", LeaseRequest(2, (1, 7), 2, (X,), (), (X, Y)), 10.0)
    assert not member.receive("b", LeaseRequest(1, (1, 7), 2, (), (), (X, Y)), 10.0)
    assert member.holders(10.0)[X].name == "b"


def test_a_member_whose_clock_was_set_back_with_a_snapshot_is_heard_again():
    member = holder()
    member.receive("b", LeaseRequest(9_000, (1, 7), 2, (), (), (X, Y)), 10.0)
    member.receive("b", LeaseRequest(1, (1, 7), 2, (), (), (X, Y)), 10.0 + REORDER_WINDOW_S)
    assert member.peers_able_to_hold(X, 10.0 + REORDER_WINDOW_S) == ["b"]


def test_a_member_is_not_the_last_holder_once_another_one_has_the_address():
    member = holder(present=[X])
    member.release([X], 1.0)
    assert member.last_held == {X}
    member.receive("b", LeaseRequest(1, (1, 7), 2, (X,), (), (X, Y)), 2.0)
    assert member.last_held == set()


@pytest.mark.parametrize(("later", "held"), [(REQUESTS_MAX - 1, (X,)), (REQUESTS_MAX, ())])
def test_only_answers_to_the_latest_questions_give_a_lease(later, held) -> None:
    member = holder()
    first, *_ = [ask(member, 10.0 + number / 1_000, X) for number in range(1 + later)]
    for voter in "ab":
        member.on_lease_reply(voter, first.number, [X], 10.1)
    assert ask(member, 10.1, X).held == held


def step_beside_b(member: Holder, now: float, **facts: object) -> Step:
    """Take a step in which `member` renews X and Y, and "b" holds nothing."""
    member.receive("b", LeaseRequest(round(now), (1, 7), 2, (), (), (X, Y)), now)
    step = member.step(now, able=[X, Y], alive=EVERYBODY, voters=VOTERS, preempt=False, **facts)
    for voter in "ab":
        member.on_lease_reply(voter, step.request.number, step.request.held, now)
    return step


def test_without_preempt_an_address_moves_only_while_an_operator_asks_for_that():
    member = holder(present=[X, Y])
    assert {step_beside_b(member, second).surplus for second in range(1_000)} == {()}
    assert member.next_giver(999) == "a"
    member.request_rebalance(1_000)
    surpluses = [step_beside_b(member, second).surplus for second in range(1_000, 1_010)]
    assert surpluses.index(()) == REBALANCE_VALID_S
    assert (surpluses[0], surpluses[-1]) == ((X, Y), ())


def test_without_preempt_a_sick_member_still_hands_its_addresses_over():
    assert step_beside_b(holder(present=[X, Y]), 0.1, unfit=["a"]).for_healthier_member == (X, Y)


@pytest.mark.parametrize("condition", ["unfit", "slow"])
def test_a_rebalance_gives_no_address_to_a_sick_or_slow_member(condition):
    member = holder(present=[X, Y])
    for second in range(10):
        member.request_rebalance(second)
        assert step_beside_b(member, second, **{condition: ["b"]}).surplus == ()
    assert member.next_giver(9) is None
