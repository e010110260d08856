"""Ways to break the agreement on values."""

from dataclasses import replace
from typing import Any

from meshlb.cluster.member_loop import MachineRunner
from meshlb.core.consensus import acceptor, changes, leases, proposer, restores
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.ballots import next_ballot
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.leases import GrantedLeases, ReadLeases
from meshlb.core.consensus.proposer import Proposer
from meshlb.core.consensus.upkeep import TombstoneCollector, Upkeep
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
        before = self.record_of(asked.key)
        answer = prepare(self, asked, now)
        if answer.vote is Vote.DONE and self.record_of(asked.key) != before:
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
    commit = MachineRunner.commit

    def hasty(self: MachineRunner[Any], now: float) -> None:
        commit(self, now)
        if self._unflushed:
            effects, self._unflushed = self._unflushed, []
            self.machine.answer_clients(self.machine.send_to_peers(effects, now))

    put(MachineRunner, "commit", hasty)


@mutation
def half_is_a_majority(put: Patch) -> None:
    """One vote less is needed."""
    count = Electorate._update_quorum

    def lax(self: Electorate) -> None:
        count(self)
        right = self._member.quorum
        self._member.quorum = replace(right, majority=max(1, right.majority - 1))

    put(Electorate, "_update_quorum", lax)


# Attempts ---------------------------------------------------------------------------------


@mutation
def reads_what_is_not_agreed_on(put: Patch) -> None:
    """A read ends with the newest value that somebody has."""
    put(proposer, "is_settled", lambda accepted, promised, known: True)


@mutation
def agrees_with_whoever_asks(put: Patch) -> None:
    """A voter tells a reader that it has the same value, whatever it has."""
    put(acceptor, "is_settled", lambda accepted, promised, known: True)


@mutation
def does_changes_again(put: Patch) -> None:
    """Nobody looks whether a change took effect though its answers were lost."""
    put(changes, "_newest_in", lambda tried, earlier: None)


@mutation
def writes_on_without_asking_anybody(put: Patch) -> None:
    """Who finds its own value takes it for the last one, whoever has promised what to others."""
    begin = Proposer._begin

    def hasty(self: Proposer, attempt: Any, now: float) -> None:
        known = self._acceptor.record_of(attempt.key)
        if known.accepted.proposer == self._ballots.store_id:
            self._last_written[attempt.key] = known.accepted
        begin(self, attempt, now)

    put(Proposer, "_begin", hasty)
    put(Proposer, "_is_of_current_list", lambda self, attempt, record: True)
    put(acceptor, "list_number_of", lambda ballot: ballot.counter >> 43 or 1)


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
    attempt_of = ReadLeases.leased_ballot
    put(ReadLeases, "leased_ballot", lambda self, key, now: attempt_of(self, key, 0.0))


@mutation
def leases_outlast_promises(put: Patch) -> None:
    """A member tells a value though it has promised another one to take part in writing it."""
    put(proposer, "next_ballot", lambda ballot: _AnyBallot(*next_ballot(ballot)))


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
    put(Proposer, "on_lease_ended", lambda self, key: None)


@mutation
def relies_on_answers_that_were_taken_back(put: Patch) -> None:
    """A lease has ended while some voters had yet to answer, and begins with the last answer."""
    put(Proposer, "on_lease_ended", lambda self, key: self._leases.drop_key(key))


@mutation
def leases_outlast_their_stream(put: Patch) -> None:
    """Nobody minds that the end of a lease may have been lost with a stream."""
    put(ReadLeases, "on_peer_connected", lambda self, peer: None)


@mutation
def relies_on_voters_that_have_leased_nothing(put: Patch) -> None:
    """A member takes it that all who have its value tell it when somebody else writes."""
    hold = ReadLeases.add_key

    def trusting(self: ReadLeases, key: Any, record: Any, voters: Any, now: float) -> None:
        for voter in set(voters) - {self._member.name}:
            self._leases.setdefault(voter, leases._Lease())
        hold(self, key, record, voters, now)

    put(ReadLeases, "may_add", lambda self, record: True)
    put(ReadLeases, "add_key", trusting)


@mutation
def relies_on_answers_from_before_the_first_lease(put: Patch) -> None:
    """A voter answers, lets another member write, and leases before the attempt has ended."""
    put(Proposer, "on_lease_granted", lambda self, *told: self._leases.on_granted(*told))


@mutation
def leases_outlast_own_proposals(put: Patch) -> None:
    """A member serves the value from before a change of its own whose outcome it does not know."""
    accept = Proposer._accept

    def keeping(self: Proposer, *arguments: Any) -> None:
        held = self._leases._leased_keys.copy()
        accept(self, *arguments)
        self._leases._leased_keys = held | self._leases._leased_keys

    put(Proposer, "_accept", keeping)


@mutation
def a_start_ends_all_leases(put: Patch) -> None:
    """A voter that has started again lets others write what it had leased before."""
    put(GrantedLeases, "on_peer_connected", lambda self, now: None)


@mutation
def a_new_list_ends_all_leases(put: Patch) -> None:
    """Voters let others write what was leased under the list before."""
    put(GrantedLeases, "on_voters_changed", lambda self, now: self._expires_at.clear())


# Voters -----------------------------------------------------------------------------------


@mutation
def empty_disks_vote(put: Patch) -> None:
    """A member that has lost its disk votes as before."""
    put(
        Electorate,
        "_is_listed",
        lambda self: self._name in {voter.name for voter in self._member.state.voters},
    )


@mutation
def restored_disks_vote(put: Patch) -> None:
    """A member whose disk has gone back in time votes as before."""
    put(restores, "is_behind", lambda present, remembered: False)


@mutation
def strays_keep_their_records(put: Patch) -> None:
    """Who becomes a voter again brings along what was deleted meanwhile."""
    put(Upkeep, "_clear_strays", lambda self, start: True)


@mutation
def lists_follow_before_records_are_copied(put: Patch) -> None:
    """Nobody waits until a majority has caught up."""
    put(Electorate, "caught_up_members", lambda self: {*self.states_under_this_list()})


# Deletions --------------------------------------------------------------------------------


@mutation
def forgets_deletions_that_others_lack(put: Patch) -> None:
    """A voter says that it knows every deletion."""
    put(
        TombstoneCollector,
        "answer",
        lambda self, asked, **_: DeletionsKnown(asked.request, asked.deletions),
    )


@mutation
def forgets_deletions_that_tell_of_its_own_changes(put: Patch) -> None:
    """A member that stood still lets others forget whether its changes took effect."""
    put(Agreement, "_must_keep_tombstones", lambda self, now: False)


@mutation
def forgets_deletions_at_once(put: Patch) -> None:
    """A change that was tried before a deletion is done again after it (a past fault)."""
    check = TombstoneCollector.check

    def hasty(self: TombstoneCollector, now: float) -> None:
        self._due_keys.period += 2
        check(self, now)

    put(TombstoneCollector, "check", hasty)
