"""Makes the attempts of a `Proposer` while abstentions prevent a normal vote.

A member abstains from voting if, for example, its disk fails. It then uses no ballots, and asks
another voter, its `delegate`, for a compare-and-swap. Without a delegate it can only read, by a
LOOK at all voters (see `AbstentionMode`).

    begun ──▶ FETCH ── the changes leave the value as it is ─────────────────────────▶ done
                ▲ ╲──▶ REPLACE ──────────────────────────────────────────────────────▶ done
                └─────────┘ the value has changed meanwhile

Spec: protocol/spec/values.md, "Sick members".
"""

import random
from collections.abc import Callable
from typing import Final, NamedTuple

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.attempt import (
    AGREED,
    BACKOFF,
    FETCH,
    REPLACE,
    RESEND_S,
    Attempt,
    WallClockEstimate,
    is_final,
)
from meshlb.core.consensus.ballots import (
    ZERO,
    BallotGenerator,
    is_settled,
)
from meshlb.core.consensus.changes import (
    apply_changes,
)
from meshlb.core.consensus.events import (
    ChangeRequested,
)
from meshlb.core.consensus.nearest_voters import NearestVoters
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.errors import ValuesError
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import (
    DelegateAnswer,
    DelegateAsk,
    DelegateResult,
    KeyRecord,
    ValueKey,
)

UNKNOWN_BALLOT: Final = Ballot(0, 0, 1)
"""A placeholder for the ballot of a version or an attempt that only a delegate knows."""


class AbstentionMode(NamedTuple):
    """How this member has to make its attempts while some voters abstain."""

    lacks_votes: bool = False
    """Whether the voters that still vote are too few for a majority."""
    is_read_only: bool = False
    """Whether this member can change no value itself."""
    must_read_first: bool = False
    """Whether this member is in a minority, and must first ask connected voters for newer records.
    """
    delegates: tuple[NodeName, ...] = ()
    """The voters that can act for this member, if it abstains; the best one first."""
    casting_voter: NodeName | None = None
    """The voter whose record decides a read, if both of two voters abstain; see `pair`."""


@dataclass(frozen=True, slots=True)
class ProposerSteps:
    """The steps that all attempts share; each is the `Proposer`'s private method of that name."""

    begin: Callable[[Attempt, float], None]
    look: Callable[[Attempt, float], None]
    look_again: Callable[[Attempt, float], None]
    run_in_minority: Callable[[Attempt, float], None]
    apply_queued: Callable[[Attempt, Record, float, int], bool]
    must_wait_for_turn: Callable[[Attempt, Value | None, float], bool]
    finish_batch: Callable[[Attempt, Ballot | None, float], None]
    fail_changes: Callable[[Attempt, list[ChangeRequested], float], None]
    error_for: Callable[[ChangeRequested], ValuesError]
    may_use_minority: Callable[[bytes], bool]
    renumber_request: Callable[[Attempt, int], None]


class AttemptsWithoutVotes:
    """Asks a delegate, or reads from all voters, in place of a vote."""

    def __init__(
        self,
        member: LocalMember,
        acceptor: Acceptor,
        ballots: BallotGenerator,
        voters: NearestVoters,
        clock: WallClockEstimate,
        timers: KeyTimers[ValueKey],
        rng: random.Random,
        steps: ProposerSteps,
    ) -> None:
        self._member = member
        self._acceptor = acceptor
        self._ballots = ballots
        self._voters = voters
        self._clock = clock
        self._timers = timers
        self._rng = rng
        self._steps = steps
        self.mode = AbstentionMode()
        self.last_delegate_answer: DelegateAnswer | None = None
        """The latest answer of a delegate while this member abstains."""

    @property
    def can_read(self) -> bool:
        """Whether enough voters are connected to find the latest value without their votes."""
        quorum = self._member.quorum
        reachable_count = len(self._voters.reachable)
        if self._acceptor.is_voter:
            reachable_count += 1
        return reachable_count >= max(
            quorum.majority, len(quorum.valid_voters) if self._needs_all_answers else 0
        )

    @property
    def _needs_all_answers(self) -> bool:
        """Whether a read needs the answers of all valid voters, and then takes the newest record.

        That is so if any voter may have changed values as a minority, and there is no delegate.
        """
        mode = self.mode
        allows_minority = self._member.mode == "available" and len(self._member.quorum.names) > 1
        return allows_minority and mode.lacks_votes and mode.is_read_only and not mode.delegates

    def begin(self, attempt: Attempt, now: float) -> None:
        """Start with a delegate, or else with a read from all voters; fail if neither works."""
        mode = self.mode
        # Settling an earlier ACCEPT needs a new ballot, and so does offering the voters a record.
        need_ballot = [
            change for change in attempt.queue if change.proposals or change.offered is not None
        ]
        if need_ballot and mode.is_read_only:
            self._steps.fail_changes(attempt, need_ballot, now)
        elif delegates := self.remaining_delegates(attempt):
            attempt.recipients = delegates[:1]
            attempt.batch_size = len(attempt.queue)
            self._ask_delegate(attempt, None, now)
        elif self.can_read and not mode.delegates:
            attempt.quorum = self._member.quorum
            attempt.local_record = self._acceptor.record_of(attempt.key)
            self._steps.look(attempt, now)
        else:
            self._steps.fail_changes(attempt, list(attempt.queue), now)

    def on_look_at_all(
        self, attempt: Attempt, newest: Record, settled_count: int, now: float
    ) -> None:
        """Handle the answers so far to a Look at all voters, while some voters abstain.

        Args:
            newest: the newest record in the answers.
            settled_count: how many voters have that record, with no write under way.
        """
        quorum = attempt.quorum
        accepted = newest.accepted
        all_have_answered = attempt.answers.keys() >= set(self._voters.reachable)
        if self.mode.must_read_first:
            # This member acts as a minority, but on top of the newest record that it can reach.
            if all_have_answered:
                self._acceptor.learn(KeyRecord(attempt.key, accepted, newest.value, newest.earlier))
                self._steps.run_in_minority(attempt, now)
            return

        # Decide whether `newest` is certainly the latest record. Valid voters are those for which
        # tombstones are still kept; the records of the others do not count.
        if self._needs_all_answers:
            is_latest = attempt.answers.keys() >= set(quorum.valid_voters)
        elif (casting_voter := self.mode.casting_voter) is not None:
            is_latest = not accepted.stamp and _has_settled(attempt, casting_voter, accepted)
        elif is_final(accepted, quorum.list_number):
            is_latest = settled_count >= quorum.majority
        else:  # A record from an old list of voters is final only if all voters have it.
            is_latest = settled_count == len(quorum.names) and not accepted.stamp
        if not is_latest:
            if all_have_answered:
                self._steps.look_again(attempt, now)
            return

        # This member cannot write, so it answers the reads, and fails each change that would write.
        wall_ms = self._clock.wall_ms(now)
        attempt.write_count = 0
        for change in attempt.queue[: attempt.batch_size]:
            if apply_changes(
                [change], newest, now, wall_ms=wall_ms, store=self._ballots.store_id
            ).write_count:
                change.answer = self._steps.error_for(change)
        self._steps.finish_batch(attempt, accepted, now)

    def remaining_delegates(self, attempt: Attempt) -> list[NodeName]:
        """Return the delegates that have not failed in this attempt, the best first."""
        return [name for name in self.mode.delegates if name not in attempt.failed_delegates]

    def _ask_delegate(self, attempt: Attempt, fetched: DelegateAnswer | None, now: float) -> None:
        """Ask the delegate for the value; or, once that is `fetched`, to replace it."""
        # A slow delegate may answer a request of an earlier process, so the number is random. Its
        # top bit keeps it apart from the counted ones.
        self._steps.renumber_request(attempt, self._rng.getrandbits(62) | 1 << 62)
        attempt.message = None

        common_fields = attempt.request, attempt.key, int(self._clock.wall_ms(now))
        self._timers.set(attempt.key, attempt.queue[0].deadline)
        if fetched is None:
            attempt.phase = FETCH
            message = DelegateAsk(*common_fields, since=None, has_value=False, value=None)
            # If this delegate stays silent, leave time to try the next one.
            if len(self.remaining_delegates(attempt)) > 1:
                self._timers.expedite(attempt.key, now + RESEND_S)
        else:
            attempt.phase = REPLACE
            has_value = fetched.value is not None
            message = DelegateAsk(
                *common_fields, fetched.version, has_value, attempt.proposed.value
            )
            # From now on, these changes may take effect.
            for change in attempt.queue[: attempt.batch_size]:
                change.proposals[UNKNOWN_BALLOT] = change.answer
        self._member.send(attempt.recipients[0], message, before_commit=True)

    def on_delegate_answer(
        self, attempt: Attempt, sender: NodeName, answer: DelegateAnswer, now: float
    ) -> None:
        """Handle a delegate's answer to the open request of `attempt`."""
        if attempt.phase not in (FETCH, REPLACE) or sender not in attempt.recipients:
            return
        is_done = answer.result is DelegateResult.DONE
        if is_done and self._member.abstains:
            self.last_delegate_answer = answer

        if attempt.phase is REPLACE:
            self._on_replace_answer(attempt, answer, now)
        elif not is_done or (answer.is_alone and not self._accepts_minority_delegate(attempt)):
            # The fetch has failed, or the delegate has no majority: try the next delegate.
            attempt.failed_delegates += (sender,)
            self._steps.begin(attempt, now)
        else:
            record = Record(ZERO, answer.version or UNKNOWN_BALLOT, answer.value)
            self._steps.apply_queued(attempt, record, now, attempt.batch_size)
            if not attempt.write_count:
                self._steps.finish_batch(attempt, answer.version, now)
            elif not self._steps.must_wait_for_turn(attempt, attempt.proposed.value, now):
                # Without a version, the value has changed again already, so fetch it once more.
                self._ask_delegate(attempt, None if answer.version is None else answer, now)

    def _accepts_minority_delegate(self, attempt: Attempt) -> bool:
        """Return whether to accept a delegate without a majority, because no other one is left."""
        return (
            self._steps.may_use_minority(attempt.key)
            and len(self.remaining_delegates(attempt)) == 1
        )

    def _on_replace_answer(self, attempt: Attempt, answer: DelegateAnswer, now: float) -> None:
        """Handle the result of a compare-and-swap at the delegate."""
        if answer.result is DelegateResult.DONE:
            attempt.phase = BACKOFF
            self._steps.finish_batch(attempt, answer.version, now)
            return
        # If nothing was changed, the changes can be tried again. If that is unknown, the phase
        # stays REPLACE, and `begin` fails them.
        if answer.result is not DelegateResult.UNKNOWN:
            attempt.phase = BACKOFF
            for change in attempt.queue:
                change.proposals.clear()
        if answer.result is DelegateResult.REFUSED:
            attempt.failed_delegates += tuple(attempt.recipients)
        self._steps.begin(attempt, now)


def _has_settled(attempt: Attempt, voter: NodeName, accepted: Ballot) -> bool:
    """Return whether `voter` has answered a Look with that ballot, and no write is under way."""
    answer = attempt.answers.get(voter)
    if answer is AGREED:
        return attempt.local_record.accepted == accepted
    return answer is not None and is_settled(answer.accepted, answer.promised, accepted)
