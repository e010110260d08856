"""Ways to break the agreement on values."""

from dataclasses import replace
from typing import Any

from meshlb.cluster.member_loop import Lane
from meshlb.core.consensus import acceptor, changes, leases, proposer, restores
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.ballots import next_of
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.leases import GrantedLeases, ReadLeases
from meshlb.core.consensus.proposer import Proposer
from meshlb.core.consensus.upkeep import Deletions, Upkeep
from meshlb.wire.values import Ballot, DeletionsKnown, Vote
from tests.sim.mutation import Mutations, Patch
from tests.sim.values.disk import Disk

MUTATIONS = mutation = Mutations()


# Votes ------------------------------------------------------------------------------------


@mutation
def accepts_whatever_comes(put: Patch) -> None:
    """A promise keeps nobody out."""
    put(acceptor, "is_outbid", lambda ballot, promised: False)


@mutation
def promises_and_forgets_it(put: Patch) -> None:
    """Who has promised something does not remember it."""
    prepare = Acceptor.prepare

    def forgetful(self: Acceptor, asked: Any, now: float) -> Any:
        before = self.known(asked.key)
        answer = prepare(self, asked, now)
        if answer.vote is Vote.DONE and self.known(asked.key) != before:
            self._put(asked.key, before)
        return answer

    put(Acceptor, "prepare", forgetful)


@mutation
def never_commits(put: Patch) -> None:
    """A kill takes what others were told."""
    put(Disk, "flushed", lambda self, group: None)


@mutation
def answers_before_the_disk_has_it(put: Patch) -> None:
    """A power cut takes what others were told while a flush was under way."""
    put(Disk, "is_written", lambda self, key: True)


@mutation
def tells_before_the_flush(put: Patch) -> None:
    """The loop lets effects out once their flush has begun, and not once it has ended."""
    commit = Lane.commit

    def hasty(self: Lane[Any], now: float) -> None:
        commit(self, now)
        if self._unflushed:
            effects, self._unflushed = self._unflushed, []
            self.machine.answer(self.machine.tell(effects, now))

    put(Lane, "commit", hasty)


@mutation
def half_is_a_majority(put: Patch) -> None:
    """One vote less is needed."""
    count = Electorate._count

    def lax(self: Electorate) -> None:
        count(self)
        right = self._member.quorum
        self._member.quorum = replace(right, needed=max(1, right.needed - 1))

    put(Electorate, "_count", lax)


# Attempts ---------------------------------------------------------------------------------


@mutation
def reads_what_is_not_agreed_on(put: Patch) -> None:
    """A read ends with the newest value that somebody has."""
    put(proposer, "is_at_rest", lambda accepted, promised, known: True)


@mutation
def agrees_with_whoever_asks(put: Patch) -> None:
    """A voter tells a reader that it has the same value, whatever it has."""
    put(acceptor, "is_at_rest", lambda accepted, promised, known: True)


@mutation
def does_changes_again(put: Patch) -> None:
    """Nobody looks whether a change took effect though its answers were lost."""
    put(changes, "_newest_in", lambda tried, earlier: None)


@mutation
def writes_on_without_asking_anybody(put: Patch) -> None:
    """Who finds its own value takes it for the last one, whoever has promised what to others."""
    begin = Proposer._begin

    def hasty(self: Proposer, attempt: Any, now: float) -> None:
        known = self._acceptor.known(attempt.key)
        if known.accepted.proposer == self._ballots.store:
            self._owned[attempt.key] = known.accepted
        begin(self, attempt, now)

    put(Proposer, "_begin", hasty)
    put(Proposer, "_is_recent", lambda self, attempt, record: True)
    put(acceptor, "list_of", lambda ballot: ballot.counter >> 43 or 1)


@mutation
def expired_values_live_on(put: Patch) -> None:
    """Nobody looks whether a value has expired."""
    for module in (changes, proposer):
        put(module, "has_expired", lambda present, wall_ms: False)


# Leases -----------------------------------------------------------------------------------


@mutation
def writes_without_waiting_for_leases(put: Patch) -> None:
    """A voter leases a value, and lets others write it at once."""
    put(GrantedLeases, "left_s", lambda self, accepted, now: 0.0)


@mutation
def leases_never_run_out(put: Patch) -> None:
    """Who could once tell a value does so until it hears of another one."""
    attempt_of = ReadLeases.attempt_of
    put(ReadLeases, "attempt_of", lambda self, key, now: attempt_of(self, key, 0.0))


@mutation
def leases_outlast_promises(put: Patch) -> None:
    """A member tells a value though it has promised another one to take part in writing it."""
    put(proposer, "next_of", lambda ballot: _AnyBallot(*next_of(ballot)))


class _AnyBallot(Ballot):
    """Is every promise."""

    __slots__ = ()
    __hash__ = Ballot.__hash__

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False


@mutation
def does_not_hear_that_a_lease_ends(put: Patch) -> None:
    """A voter tells who relies on it that another member writes, and that does not matter."""
    put(Proposer, "lease_ended", lambda self, key: None)


@mutation
def relies_on_answers_that_were_taken_back(put: Patch) -> None:
    """A lease has ended while some voters had yet to answer, and begins with the last answer."""
    put(Proposer, "lease_ended", lambda self, key: self._leases.drop(key))


@mutation
def leases_outlast_their_stream(put: Patch) -> None:
    """Nobody minds that the end of a lease may have been lost with a stream."""
    put(ReadLeases, "connected", lambda self, peer: None)


@mutation
def relies_on_voters_that_have_leased_nothing(put: Patch) -> None:
    """A member takes it that all who have its value tell it when somebody else writes."""
    hold = ReadLeases.hold

    def trusting(self: ReadLeases, key: Any, record: Any, voters: Any, now: float) -> None:
        for voter in set(voters) - {self._member.name}:
            self._leases.setdefault(voter, leases._Lease())
        hold(self, key, record, voters, now)

    put(ReadLeases, "may_hold", lambda self, record: True)
    put(ReadLeases, "hold", trusting)


@mutation
def relies_on_answers_from_before_the_first_lease(put: Patch) -> None:
    """A voter answers, lets another member write, and leases before the attempt has ended."""
    put(Proposer, "lease_granted", lambda self, *told: self._leases.granted(*told))


@mutation
def leases_outlast_own_proposals(put: Patch) -> None:
    """A member serves the value from before a change of its own whose outcome it does not know."""
    accept = Proposer._accept

    def keeping(self: Proposer, *arguments: Any) -> None:
        held = self._leases._held.copy()
        accept(self, *arguments)
        self._leases._held = held | self._leases._held

    put(Proposer, "_accept", keeping)


@mutation
def a_start_ends_all_leases(put: Patch) -> None:
    """A voter that has started again lets others write what it had leased before."""
    put(GrantedLeases, "connected", lambda self, now: None)


@mutation
def a_new_list_ends_all_leases(put: Patch) -> None:
    """Voters let others write what was leased under the list before."""
    put(GrantedLeases, "voters_changed", lambda self, now: self._until.clear())


# Voters -----------------------------------------------------------------------------------


@mutation
def empty_disks_vote(put: Patch) -> None:
    """A member that has lost its disk votes as before."""
    put(
        Electorate,
        "_is_voter",
        lambda self: self._name in {voter.name for voter in self._member.state.voters},
    )


@mutation
def restored_disks_vote(put: Patch) -> None:
    """A member whose disk has gone back in time votes as before."""
    put(restores, "is_behind", lambda present, remembered: False)


@mutation
def strays_keep_their_records(put: Patch) -> None:
    """Who becomes a voter again brings along what was deleted meanwhile."""
    put(Upkeep, "_clear", lambda self, start: True)


@mutation
def lists_follow_before_records_are_copied(put: Patch) -> None:
    """Nobody waits until a majority has caught up."""
    put(Electorate, "_caught_up", lambda self: {*self._under_this_list()})


# Deletions --------------------------------------------------------------------------------


@mutation
def forgets_deletions_that_others_lack(put: Patch) -> None:
    """A voter says that it knows every deletion."""
    put(
        Deletions, "answer", lambda self, asked, **_: DeletionsKnown(asked.request, asked.deletions)
    )


@mutation
def forgets_deletions_that_tell_of_its_own_changes(put: Patch) -> None:
    """A member that stood still lets others forget whether its changes took effect."""
    put(Agreement, "_needs_deletions", lambda self, now: False)


@mutation
def forgets_deletions_at_once(put: Patch) -> None:
    """A change that was tried before a deletion is done again after it (a past fault)."""
    check = Deletions.check

    def hasty(self: Deletions, now: float) -> None:
        self._notes.period += 2
        check(self, now)

    put(Deletions, "check", hasty)
