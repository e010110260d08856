"""The proposer of the member a, whose peers, disk and time the test plays step by step."""

import random
from itertools import groupby
from typing import Any

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.attempt import WallClockEstimate
from meshlb.core.consensus.ballots import COUNT_BITS, ZERO, BallotGenerator, next_ballot
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    KeyExpired,
    OwnVote,
    Send,
)
from meshlb.core.consensus.guesses import ClockGuesses
from meshlb.core.consensus.leases import ReadLeases
from meshlb.core.consensus.proposer import Proposer
from meshlb.core.consensus.state import NO_RECORD, LocalMember, Quorum
from meshlb.core.consensus.value import Ballot, Change, Record, Value
from meshlb.core.consensus.without_votes import AbstentionMode
from meshlb.wire.values import (
    Agreed,
    DelegateAnswer,
    DelegateResult,
    LeaseAsk,
    RecordAnswer,
    Records,
    Vote,
)
from tests.sim.values.disk import Disk

LIST = 3
"""The number of the list of voters in force."""


def ballot(count: int, writer: str = "b", *, stamp: int = 0, number: int = LIST) -> Ballot:
    return Ballot(number << COUNT_BITS | count, ord(writer), stamp)


def at_rest(accepted: Ballot, value: Value | None, *earlier: Ballot) -> Record:
    return Record(next_ballot(accepted), accepted, value, earlier)


class Node:
    """The member a, with `record` for the key `k`. Its wall clock shows `now`."""

    def __init__(
        self, record: Record = NO_RECORD, voters: str = "abc", *, is_strict: bool = False
    ) -> None:
        self.now = 100.0
        self.disk = Disk()
        self.disk_hangs = False
        if record is not NO_RECORD:
            self.disk.records[b"k"] = record
        rng = random.Random(1)
        self.member = member = LocalMember(
            self.disk, rng, "a", "strict" if is_strict else "available"
        )
        member.state.store = ord("a")
        by_store = {ord(name): name for name in voters}
        member.quorum = Quorum(LIST, tuple(voters), len(voters) // 2 + 1, by_store)
        self.acceptor = acceptor = Acceptor(self.disk, member)
        acceptor.is_voter = "a" in voters
        self.guesses = ClockGuesses(member, self.disk, acceptor)
        self.leases = leases = ReadLeases(member, acceptor.granted_leases)
        clock = WallClockEstimate()
        clock.offset_ms = 0.0
        ballots = BallotGenerator(ord("a"), 0)
        self.proposer = Proposer(member, acceptor, ballots, clock, self.guesses, leases, rng)
        self.proposer.voters.reachable = [name for name in voters if name != "a"]
        self.proposer.founding_quorum = member.quorum
        self.last: Any = None
        """The last message to a peer, which the test's answers refer to."""
        self._effects: list[Any] = []
        self._requests: dict[int, Any] = {}
        self._tokens = 0

    def ask(self, change: Change[Any], key: bytes = b"k", **options: Any) -> list[Any]:
        self.proposer.start(ChangeRequested(self._tokens, key, change, **options), self.now)
        self._tokens += 1
        return self.output()

    def answer(
        self, voters: str, record: Record = NO_RECORD, vote: Vote = Vote.DONE, leased_ms: int = 0
    ) -> list[Any]:
        answer = RecordAnswer(self.last.request, vote, *record, leased_ms)
        for voter in voters:
            self.proposer.on_answer(voter, answer, self.now)
        return self.output()

    def outbid(self, voters: str) -> list[Any]:
        return self.answer(voters, Record(ballot(500), ZERO, None), Vote.OUTBID)

    def agree(self, voters: str) -> list[Any]:
        for voter in voters:
            self.proposer.on_agreed(voter, Agreed((self.last.request,)), self.now)
        return self.output()

    def delegated(
        self,
        sender: str,
        result: DelegateResult = DelegateResult.DONE,
        *,
        version: Ballot | None = ZERO,
        value: Value | None = None,
        is_alone: bool = False,
    ) -> list[Any]:
        answer = DelegateAnswer(self.last.request, result, version, value, is_alone, 0)
        self.proposer.on_delegate_answer(sender, answer, self.now)
        return self.output()

    def become(self, *, is_alone: bool = False, **abstentions: Any) -> list[Any]:
        self.proposer.set_mode(
            AbstentionMode(**abstentions), None, is_in_minority=is_alone, now=self.now
        )
        return self.output()

    def abstain(self, delegates: str = "", *, lacks_votes: bool = False) -> list[Any]:
        self.member.abstains = "the disk is full"
        return self.become(is_read_only=True, lacks_votes=lacks_votes, delegates=tuple(delegates))

    def wait(self, for_s: float) -> list[Any]:
        """Advance the time in one step, and run the timers that are then due."""
        self.now += for_s
        self.proposer.handle_timer(self.now)
        return self.output()

    def output(self) -> list[Any]:
        """Return what is new: answers to clients, expiries, and messages such as "Look to bc"."""
        self._flush()
        effects, self._effects = self._effects, []
        found: list[Any] = []
        for effect in effects:
            if isinstance(effect, ChangeDone):
                found.append(effect.answer)
            elif isinstance(effect, ChangeFailed):
                outcome = "unchanged" if "nothing was changed" in str(effect.error) else "unknown"
                found.append(f"{effect.error.code}, {outcome}")
            elif isinstance(effect, KeyExpired):
                found.append("expired")
        sends = [effect for effect in effects if isinstance(effect, Send)]
        for send in sends:
            self._check(send)
        for message, group in groupby(sends, lambda send: send.message):
            self.last = message
            found.append(f"{type(message).__name__} to {''.join(send.peer for send in group)}")
        assert len(self.proposer.timers) == len(self.proposer), "each attempt has a timer"
        awaited = [each for each in self._requests if self.proposer.needs_answer(Agreed((each,)))]
        assert len(awaited) <= len(self.proposer), "an attempt has at most one open request"
        return found

    def _check(self, send: Send) -> None:
        message = send.message
        assert send.before_commit != isinstance(message, Records), "only records wait for the disk"
        if not isinstance(message, Records | LeaseAsk):
            first = self._requests.setdefault(message.request, message)
            assert first == message, "each request has its own number"

    def _flush(self) -> None:
        while self.member.effects or self.proposer.own_pending_votes:
            effects, self.member.effects = self.member.effects, []
            agreed, self.proposer.own_pending_votes = self.proposer.own_pending_votes, []
            self._effects += effects
            if self.disk_hangs:
                return
            self.disk.commit()
            self.proposer.on_agreed("a", Agreed(tuple(agreed)), self.now)
            for effect in effects:
                if isinstance(effect, OwnVote):
                    self.proposer.on_answer("a", effect.answer, self.now)
