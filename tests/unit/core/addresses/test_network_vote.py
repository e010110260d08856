"""Of two voters one goes by the network: when it takes, keeps and lets go of an address."""

import pytest

from meshlb.core.addresses.holder import (
    ACQUIRE_EVERY_S,
    ADDRESS_LIFETIME_S,
    RENEW_EVERY_S,
    REPORT_VALID_S,
    STARTUP_GRACE_S,
    Holder,
)
from meshlb.core.addresses.leases import LEASE_S, LeaseRequest
from meshlb.core.addresses.network_vote import (
    CUT_OFF_AFTER,
    DEFEND_FOR_S,
    PROBE_TIMEOUT_S,
    SILENCES_MIN,
    YIELD_AFTER_S,
    YIELD_LAST_AFTER_S,
    NetworkVote,
)
from meshlb.core.consensus.value import VotersList

VOTERS = VotersList(3, 7, ("a", "b"), may_lease=True)
EARLIER, LATER = (2, 7), (4, 7)
SAME = VOTERS[:2]
X = "10.0.0.101"


class Member:
    """Member `a` of two, and its own vote; `b` says what a test has it say."""

    def __init__(self, *, present=(), voters=VOTERS):
        self.voters, self.now = voters, 100.0
        self.holder = Holder("a", 1, lambda most: most, present=present, now=self.now)
        self.step()
        self.step(STARTUP_GRACE_S)

    def step(self, after_s=RENEW_EVERY_S):
        self.now += after_s
        facts = {"able": [X], "alive": ["a", "b"], "voters": self.voters}
        self.last = self.holder.step(self.now, **facts)
        self.holder.on_lease_reply("a", self.last.request.number, [X], self.now)
        return self.last

    def agree(self):
        """Both voters lease the address to this member."""
        self.step()
        self.holder.on_lease_reply("b", self.last.request.number, [X], self.now)

    def silence(self, *, is_proven=True):
        """Whether the address is renewed when no neighbour has it."""
        assert self.last.probed == (X,)
        number = self.last.request.number
        return self.holder.on_probe_unanswered(X, number, self.now, is_proven=is_proven) == (X,)

    def take(self):
        """Take the address from the silence."""
        while not self.silence():
            self.step(ACQUIRE_EVERY_S)

    def oppose(self, *, has_it=True, is_first=False):
        number = self.last.request.number
        return self.holder.on_probe_conflict(
            X, number, self.now, neighbour_has_address=has_it, neighbour_has_lower_mac=is_first
        )

    def hear(self, *, held=(), able=(), voters=SAME):
        number = round(self.now * 10)
        self.holder.receive("b", LeaseRequest(number, voters, 2, held, (), able), self.now)


def test_an_address_is_taken_after_several_silences_in_a_row():
    member = Member()
    member.step()
    rounds = [member.silence()]
    while not rounds[-1]:
        member.step(ACQUIRE_EVERY_S)
        rounds.append(member.silence())
    assert len(rounds) == SILENCES_MIN
    assert member.step().request.held == (X,)


def test_silence_is_ignored_while_another_eligible_member_is_heard():
    member = Member()
    member.hear(able=(X,))
    assert member.step().probed == ()
    member.step(REPORT_VALID_S)
    assert member.last.probed == (X,)
    member.hear(able=(X,))
    number = member.last.request.number
    silences = [
        member.holder.on_probe_unanswered(X, number, member.now, is_proven=True)
        for _ in range(SILENCES_MIN)
    ]
    assert {*silences} == {()}, "it came meanwhile"
    member.hear(able=())
    assert member.step().probed == (X,), "it leaves, or was killed"


@pytest.mark.parametrize("names", [("a",), ("a", "b", "c")])
def test_the_network_has_a_vote_among_two_voters_alone(names):
    member = Member(voters=VOTERS._replace(names=names))
    assert member.step().probed == ()


def test_a_holder_keeps_its_address_when_the_other_voter_is_silent():
    member = Member()
    member.agree()
    assert member.step().probed == (), "an answer may be on its way"
    began_at = member.now
    while not member.step().probed:
        pass
    assert member.now + PROBE_TIMEOUT_S < began_at + ADDRESS_LIFETIME_S, (
        "the interface still has it"
    )
    for _ in range(100):
        assert member.silence()
        assert member.step().request.held == (X,)


def test_a_member_that_was_paused_must_acquire_its_address_again():
    member = Member()
    member.agree()
    member.step(ADDRESS_LIFETIME_S + 0.1)
    assert not member.silence(), "the kernel has removed it"
    assert member.oppose(), "and another machine may have it"
    member.holder.release([X], member.now)
    assert member.step().request.sought == (), "it is left to that one for a while"


@pytest.mark.parametrize(("has_it", "is_first"), [(True, False), (True, True), (False, True)])
def test_an_address_is_left_to_another_machine(has_it, is_first):
    member = Member()
    member.step()
    member.silence()
    assert not member.oppose(has_it=has_it, is_first=is_first)
    assert member.step().request.sought == ()


def test_of_two_that_seek_an_address_one_goes_on():
    member = Member()
    member.step()
    member.oppose(has_it=False, is_first=False)
    assert member.step().request.sought == (X,)


def test_a_holder_without_a_lease_yields_at_once_to_a_machine_with_the_address():
    member = Member()
    member.agree()
    while not member.step().probed:
        pass
    assert not member.oppose(has_it=False, is_first=True), "a machine that only asks"
    assert member.oppose()


@pytest.mark.parametrize(
    ("is_first", "patience_s"), [(True, YIELD_AFTER_S), (False, YIELD_LAST_AFTER_S)]
)
def test_of_two_that_took_an_address_the_later_one_releases_it(is_first, patience_s):
    member = Member()
    member.step()
    member.take()
    assert not member.oppose(is_first=is_first)
    member.step(patience_s / 2)
    assert not member.oppose(is_first=is_first)
    member.step(patience_s / 2)
    assert member.oppose(is_first=is_first)


def test_the_conflict_timer_restarts_after_a_silence():
    member = Member()
    member.step()
    member.take()
    member.oppose(is_first=True)
    member.step()
    assert member.silence(), "the other one has let go"
    member.step(YIELD_AFTER_S)
    assert not member.oppose(is_first=True)


@pytest.mark.parametrize(("voters", "given_up"), [(EARLIER, ()), (SAME, (X,)), (LATER, (X,))])
def test_a_holder_yields_if_the_other_voter_has_the_address_under_a_current_list(voters, given_up):
    member = Member()
    member.agree()
    member.hear(held=(X,), able=(X,), voters=voters)
    assert member.step().given_up == given_up


def test_an_address_that_both_voters_later_agreed_on_is_yielded_on_a_conflict():
    member = Member()
    member.step()
    member.take()
    member.hear(held=(X,), able=(X,))
    assert member.step().given_up == ()
    member.agree()
    member.hear(held=(X,), able=(X,))
    assert member.step().given_up == (X,)


def test_an_unproven_silence_does_not_acquire_an_address():
    member = Member()
    for _ in range(2 * SILENCES_MIN):
        member.step(ACQUIRE_EVERY_S)
        assert not member.silence(is_proven=False)
    rounds = [member.silence()]
    while not rounds[-1]:
        member.step(ACQUIRE_EVERY_S)
        rounds.append(member.silence())
    assert len(rounds) == SILENCES_MIN


def alone(member, *proofs):
    """The other voter is silent, and so are the neighbours, with or without a proof."""
    while not member.step().probed:
        pass
    for is_proven in proofs:
        assert member.silence(is_proven=is_proven), "it keeps the address in any case"
        member.step()


def test_a_holder_that_stayed_connected_defends_its_address():
    member = Member()
    member.agree()
    alone(member, True, False, False, True, True)
    for _ in range(30):
        assert not member.oppose(is_first=True)
        number = member.last.request.number
        assert member.holder.defend(X, number, member.now, neighbour_has_address=True) == (X,)
        member.step()


def test_the_last_holder_retakes_an_address_without_proof_but_yields_at_once():
    member = Member()
    member.agree()
    member.step(ADDRESS_LIFETIME_S + 0.1)
    rounds = [member.silence(is_proven=False)]
    while not rounds[-1]:
        member.step(ACQUIRE_EVERY_S)
        rounds.append(member.silence(is_proven=False))
    assert len(rounds) == SILENCES_MIN
    assert member.oppose()
    member.holder.release([X], member.now)
    while not member.step(ACQUIRE_EVERY_S).probed:
        pass
    for _ in range(2 * SILENCES_MIN):
        assert not member.silence(is_proven=False), "another machine has it now"
        member.step(ACQUIRE_EVERY_S)


def test_a_holder_defends_its_address_against_another_machines_probe():
    member = Member()
    member.agree()
    alone(member)
    for _ in range(30):
        assert not member.oppose(has_it=False, is_first=True)
        number = member.last.request.number
        assert member.holder.defend(X, number, member.now, neighbour_has_address=False) == (X,)
        member.step()


def test_a_holder_that_was_cut_off_yields_at_once():
    member = Member()
    member.agree()
    alone(member, True, True, True, *[False] * CUT_OFF_AFTER, True, True, True)
    number = member.last.request.number
    assert member.holder.defend(X, number, member.now, neighbour_has_address=True) == ()
    assert member.oppose()


def test_a_connected_holder_yields_in_the_end_if_the_other_voter_does_not():
    member = Member()
    member.agree()
    alone(member, True, True, True)
    began_at = member.now
    while member.now < began_at + DEFEND_FOR_S:
        member.hear(held=(X,), able=(X,))
        assert member.step().given_up == ()
    member.hear(held=(X,), able=(X,))
    assert member.step().given_up == (X,)


def test_an_address_without_any_answer_is_lost():
    member = Member()
    member.agree()
    assert member.step(LEASE_S).request.held == ()


def test_an_address_that_was_taken_again_without_proof_is_yielded_until_there_is_one():
    vote = NetworkVote((), 0.0)
    for _ in range(SILENCES_MIN):
        vote.record_silence(X, is_on_interface=False, is_proven=False, was_last_holder=True)
    for _ in range(SILENCES_MIN):
        assert vote.must_yield(X, 1.0, other_has_lower_mac=False)
        assert vote.addresses_to_yield({X: False}, 1.0) == [X]
        vote.record_silence(X, is_on_interface=True, is_proven=True)
    assert not vote.must_yield(X, 1.0, other_has_lower_mac=False)
