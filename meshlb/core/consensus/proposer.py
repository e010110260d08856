"""The CASPaxos proposer: lets any member read and change a value atomically, without a leader.

For an INCR, for example, this node gets promises from a majority of the voters (PREPARE), adds 1 to
the newest value in their answers, and has a majority accept the result (ACCEPT). There are three
fast paths: a read only compares ballots (LOOK), a read under a lease asks nobody (see `leases`),
and the last writer of a key skips PREPARE.

    begun ── a read of what is leased to this node ──────────────────────────────────▶ done
      │ ╲ ╲── another read ──▶ LOOK ── a majority has the same ballot ──────────────▶ done
      │  ╲                      │ it differs, twice
      │   ╲── a write ───▶ PREPARE ── promised by a majority ──▶ ACCEPT ────────────▶ done
      │                         ▲ ◀── outbid: BACKOFF ─────────────┘
      └─ a write, and this node wrote the value last ───────────▶ ACCEPT

An attempt is one run through this diagram, and each key has one at a time. Changes of a key that
are queued together are made as one batch, in order (see `changes`). `start` queues a change,
`_begin` chooses its path, and `_send_request` sends the request of a phase. `_count_vote` counts
the answers, and passes a majority to `_on_look_majority`, `_on_promise_majority` or
`_on_accept_majority`. `_finish_batch` or `_fail_changes` then ends the changes.

An attempt with a large value may have to wait for its TURN before PREPARE, ACCEPT or REPLACE, and
then begins again; see `send_window`.

A record is what a voter has stored for a key: the promised ballot, the accepted ballot and the
value. A ballot names its proposer by the random id of that member's database, its store id.

If too few voters can be reached, this member is in a minority. With `mode = "available"` it then
changes its own records, and marks their ballots with a timestamp (`Ballot.stamp`). With "safe" it
does so only for meshlb's own keys, such as certificates, and with "strict" for none. The one of two
voters that has the casting vote is a quorum by itself instead (see `pair`).

A member that abstains from voting makes its attempts in another way; see `without_votes`.

Not all changes come from clients. `Agreement` starts internal ones to expire values, to offer the
voters records that they may lack (see `upkeep`), and to change the list of voters. That list is
agreed on under the two keys in `VOTER_LIST_KEYS` (see `electorate`). They always need a vote, so
leases, delegates and changes in a minority do not apply to them.

Spec: protocol/spec/values.md, "Proposers" and "Sick members".
"""

import math
import random
from collections import OrderedDict
from operator import attrgetter
from typing import Any, Final

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.consensus.acceptor import FOUNDING_KEY, VOTER_LIST_KEYS, Acceptor
from meshlb.core.consensus.attempt import (
    ACCEPT,
    AGREED,
    BACKOFF,
    DONE,
    FETCH,
    LOOK,
    PREPARE,
    REPLACE,
    RESEND_S,
    STAMP_RANDOM_BITS,
    TURN,
    Attempt,
    AttemptPhase,
    WallClockEstimate,
    is_final,
)
from meshlb.core.consensus.ballots import (
    ZERO,
    BallotGenerator,
    is_settled,
    list_number_of,
    next_ballot,
    without_stamp,
)
from meshlb.core.consensus.changes import (
    EARLIER_MAX,
    ancestry_of,
    apply_changes,
    effective_ballot,
    has_expired,
    later_of,
)
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    KeyExpired,
    OwnVote,
)
from meshlb.core.consensus.guesses import ClockGuesses
from meshlb.core.consensus.leases import ReadLeases
from meshlb.core.consensus.nearest_voters import NearestVoters
from meshlb.core.consensus.send_window import (
    MEDIUM_VALUE_BYTES_MAX,
    SLOW_LINK_BYTES_PER_S,
    SMALL_VALUE_BYTES_MAX,
    TURN_WAIT_S_MAX,
    SendWindow,
)
from meshlb.core.consensus.state import NO_QUORUM, NO_RECORD, LocalMember, Quorum
from meshlb.core.consensus.value import OWN_KEYS, Ballot, Record, Value, VersionedAnswer
from meshlb.core.consensus.without_votes import AbstentionMode, AttemptsWithoutVotes, ProposerSteps
from meshlb.errors import MissedWritesError, NoMajorityError, RedisLimit, ValuesError
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import (
    Accept,
    Agreed,
    DelegateAnswer,
    KeyRecord,
    Look,
    Prepare,
    RecordAnswer,
    Records,
    RequestNumber,
    ValueKey,
    Vote,
)

CHANGE_TIMEOUT_S: Final = 5.0
"""How long a change is attempted, not counting pauses and lags of this member's process, nor a
limited wait for its turn (`TURN_WAIT_S_MAX`).
"""


STRAGGLER_TIMEOUT_S: Final = 0.02
"""How long to wait for the remaining voters once the others have answered, but differently."""

LOOK_TIMEOUT_S: Final = 0.1
"""How long a read waits for the few voters that it has asked before it asks the others as well."""

LOOKS_MAX: Final = 2
"""How many Looks a read sends while a write is under way, before it sends a Prepare itself."""

BACKOFF_S: Final = 0.002
"""The longest first back-off of an outbid proposer; it doubles with each further one."""

BACKOFF_S_MAX: Final = 0.25
"""The limit to which that back-off doubles."""

BACKOFF_TRIPS: Final = (1.0, 2.0)
"""A back-off lasts at least a random number of round trips from this range.

The winner needs one more round trip. Where members are slow or far apart, proposers that came back
earlier would outbid each other for ever.
"""

LEAD_PER_BACKOFF: Final = 8
LEAD_MAX: Final = 64
"""How many ballot counts a proposer skips for each back-off so far, and the most that it skips.

The winner's ballots keep growing while the loser's next Prepare is on its way, so without a lead
the loser would often lose again.
"""

ATTEMPTS_MAX: Final = 16_384
"""The most keys that are read or changed at a time; a change beyond that is refused."""

WAITING_PER_KEY_MAX: Final = 1_024
"""The most changes that are queued for one key; a change beyond that is refused."""

LAST_WRITTEN_MAX: Final = 65_536
"""The most keys that this node remembers having written last; for others it prepares first."""


_accepted_ballot_of: Final = attrgetter("accepted")
_proposals_of: Final = attrgetter("proposals")
"""Returns the ballots under which a change was sent in an Accept; any of them may still have won.
"""


@dataclass(frozen=True, slots=True)
class CompletedChange:
    """The result of an internal change, which `Agreement` has started and not a client."""

    token: int
    key: bytes
    answer: Any
    """The answer of the change; None if it has failed."""
    is_in_minority: bool = False
    """Whether this member was in a minority when the change ended."""


class Proposer:
    """Runs this node's reads and writes, with one attempt at a time for each key."""

    def __init__(
        self,
        member: LocalMember,
        acceptor: Acceptor,
        ballots: BallotGenerator,
        clock: WallClockEstimate,
        guesses: ClockGuesses,
        leases: ReadLeases,
        rng: random.Random,
    ) -> None:
        """Start without attempts.

        Args:
            member: the state that all parts of the consensus share, and their queue of effects.
            acceptor: this member's own records, and its vote.
            guesses: tracks whether the cluster's clock is only a guess, as after a restart. While
                the clock is unsettled, expiry times here may refer to another one than the peers'.
        """
        self._name = member.name
        self._member = member
        self._acceptor = acceptor
        self._leases = leases
        self._ballots = ballots
        self._clock = clock
        self._clock_guesses = guesses
        self._rng = rng
        self._attempts: dict[ValueKey, Attempt] = {}
        self._attempts_by_request: dict[int, Attempt] = {}
        """The attempts by the number of their open request."""
        self._last_request = 0
        self._last_outbid_trip_s = 0.0
        """The round trip of the last outbid request; it takes two slow ones to raise back-offs."""
        self.timers = KeyTimers[ValueKey]()
        self._last_written: OrderedDict[ValueKey, Ballot] = OrderedDict()
        """The keys that this node wrote last, with that ballot; the next write may skip PREPARE."""
        self._unanswered_accepts: dict[ValueKey, tuple[Ballot, Ballot, float]] = {}
        """The ballot, `source_ballot` and time of each key's last Accept, until a majority answers.

        A later change in a minority may supersede that Accept (see `_minority_stamp`), so an entry
        outlasts a change that fails. Beyond `ATTEMPTS_MAX`, the oldest is dropped.
        """
        self._medium_window = SendWindow()
        self._large_window = SendWindow()
        self.founding_quorum = NO_QUORUM
        """The members that decide on the next list of voters when the voters cannot."""
        self.own_quorum: Quorum | None = None
        """The quorum for values while this member decides alone, as one of a pair."""
        self.voters = NearestVoters(member)
        self.is_in_minority = False
        """Whether too few voters can be reached."""
        steps = ProposerSteps(
            begin=self._begin,
            look=self._look,
            look_again=self._look_again,
            run_in_minority=self._run_in_minority,
            apply_queued=self._apply_queued,
            must_wait_for_turn=self._must_wait_for_turn,
            finish_batch=self._finish_batch,
            fail_changes=self._fail_changes,
            error_for=self._error_for,
            may_use_minority=self._may_use_minority,
            renumber_request=self._renumber_request,
        )
        self.without_votes = AttemptsWithoutVotes(
            member, acceptor, ballots, self.voters, clock, self.timers, rng, steps
        )
        self._cannot_hold_vote = False
        """Whether abstentions prevent a normal vote, so that an attempt has to use a delegate, or
        read from all voters.
        """
        self._postponed_until = -math.inf
        """Until when changes that a pause of this process has delayed may still be under way."""
        self.own_pending_votes: list[RequestNumber] = []
        """The requests that this member's own acceptor has agreed to, but has yet to write to disk.

        `Agreement` empties this list, and returns the votes after the commit.
        """
        self.completed: list[CompletedChange] = []
        """The internal changes that have ended; `Agreement` empties this list."""

    def __len__(self) -> int:
        return len(self._attempts)

    def is_busy(self, key: bytes) -> bool:
        return key in self._attempts

    def needs_answer(self, answer: RecordAnswer | Agreed) -> bool:
        """Return whether `answer` is for an open request, or a refusal with a ballot to note."""
        if isinstance(answer, Agreed):
            return not self._attempts_by_request.keys().isdisjoint(answer.requests)
        return answer.request in self._attempts_by_request or answer.vote is not DONE

    def start(self, change: ChangeRequested, now: float) -> None:
        """Queue a change behind the other changes of its key.

        An internal change has a negative token (its id), and its result goes to `completed`.
        """
        key = ValueKey(change.key)
        # Until `verifiable_until`, voters keep the tombstones that show whether it took effect.
        change.deadline = change.verifiable_until = now + CHANGE_TIMEOUT_S
        attempt = self._attempts.get(key)
        if attempt is None and len(self._attempts) < ATTEMPTS_MAX:
            attempt = self._attempts[key] = Attempt(key, [change])
            self._begin(attempt, now)
        elif attempt is not None and len(attempt.queue) < WAITING_PER_KEY_MAX:
            attempt.queue.append(change)
        else:
            limit = RedisLimit.ACTIVE_KEYS if attempt is None else RedisLimit.WAITING_PER_KEY
            error = ValuesError(
                "TRYAGAIN", "too many changes are under way; nothing was changed", limit=limit
            )
            self._report_result(change, error=error)

    def read_leased(self, key: bytes, now: float) -> Value | None:
        """Return the value of `key` if a lease guarantees that it is the latest."""
        leased_ballot = self._leases.leased_ballot(key, now)
        # A read must not overtake queued changes, nor use an expiry time that may be wrong.
        if leased_ballot is None or key in self._attempts or self._clock_guesses.is_clock_unsettled:
            return None
        record = self._acceptor.record_of(key)
        if not _is_unchanged_since(record, leased_ballot) or has_expired(
            record.value, self._clock.wall_ms(now)
        ):
            return None
        return record.value

    # Phases ------------------------------------------------------------------------------

    @property
    def awaits_clock(self) -> bool:
        """Whether changes have to wait, because they would mix expiry times of two clocks."""
        return (
            self._clock_guesses.is_correcting
            if self.is_in_minority
            else self._clock_guesses.is_clock_unsettled
        )

    def _begin(self, attempt: Attempt, now: float) -> None:
        """Start or restart an attempt, and choose its first phase."""
        if attempt.phase is REPLACE:
            # Only the delegate knows whether the write has taken effect, so it cannot be repeated.
            attempt.phase = BACKOFF
            self._fail_changes(
                attempt, [change for change in attempt.queue if change.proposals], now
            )
            return
        if (
            self._clock_guesses.is_clock_unsettled
            and self.awaits_clock
            and attempt.key not in VOTER_LIST_KEYS
        ):
            # Park the attempt until the clock is settled (`restart_all`), or its deadline passes.
            self._forget_request(attempt)
            attempt.phase = BACKOFF
            self.timers.set(attempt.key, attempt.queue[0].deadline)
            return
        if self._cannot_hold_vote and attempt.key not in VOTER_LIST_KEYS:
            self.without_votes.begin(attempt, now)
            return
        if self.is_in_minority and attempt.key not in VOTER_LIST_KEYS:
            self._run_in_minority(attempt, now)
            return

        # Try the changes on the local record, to see whether they are likely to write.
        attempt.quorum = self._quorum_of(attempt.key)
        record = attempt.local_record = self._acceptor.record_of(attempt.key)
        is_write = self._apply_queued(attempt, record, now)

        # This is a plain read, unless an earlier ACCEPT of these changes may still take effect.
        if not is_write and not any(map(_proposals_of, attempt.queue)):
            attempt.computed_reads = len(attempt.queue)
            if _is_unchanged_since(record, self._leases.leased_ballot(attempt.key, now)):
                # A lease guarantees that the local record is the latest.
                attempt.batch_size = attempt.computed_reads
                self._finish_batch(attempt, record.accepted, now)
            else:
                self._leases.request_if_useful(record, self.voters.reachable, now)
                self._look(attempt, now)
        elif self._last_written.get(attempt.key) == record.accepted and self._is_of_current_list(
            attempt, record
        ):
            # With this node's last write, the voters have promised it the next ballot.
            self._accept(attempt, next_ballot(record.accepted), now)
        elif self._is_sole_voter(attempt, now):
            self._ballots.observe(record.promised)
            self._accept(attempt, self._ballots.new(attempt.quorum.list_number), now)
        elif self._should_yield(attempt):
            self._look(attempt, now)
        else:
            self._prepare(attempt, now)

    def _should_yield(self, attempt: Attempt) -> bool:
        """Return whether this member's last attempt has won, and another member's is under way.

        A Prepare would outbid the other member, however long it has waited. A Look lets it finish.
        """
        promised, accepted, _, _ = attempt.local_record
        return (
            attempt.key in self._last_written
            and attempt.key not in VOTER_LIST_KEYS
            and promised.proposer != self._ballots.store_id
            and not is_settled(accepted, promised, accepted)
        )

    def _is_sole_voter(self, attempt: Attempt, now: float) -> bool:
        """Return whether this is the only voter and no lease is open, so it needs no PREPARE."""
        return (
            attempt.quorum.names == (self._name,)
            and attempt.key not in VOTER_LIST_KEYS
            and not self._acceptor.lease_left_s(attempt.local_record, self._ballots.store_id, now)
        )

    def _quorum_of(self, key: ValueKey) -> Quorum:
        if key not in VOTER_LIST_KEYS:
            return self.own_quorum or self._member.quorum
        # The first list of voters, or one after most were lost, cannot be decided by the voters.
        return self.founding_quorum if key == FOUNDING_KEY else self._member.quorum

    def _is_of_current_list(self, attempt: Attempt, record: Record) -> bool:
        """Return whether `record` was accepted under the present list of voters."""
        return list_number_of(record.accepted) == attempt.quorum.list_number

    def _look(self, attempt: Attempt, now: float) -> None:
        attempt.look_count += 1
        attempt.batch_size = len(attempt.queue)
        request = self._next_request(attempt)
        list_number = attempt.quorum.list_number
        message = Look(request, list_number, attempt.key, attempt.local_record.accepted)
        self._send_request(attempt, LOOK, message, now)

    def _prepare(self, attempt: Attempt, now: float) -> None:
        if self._cannot_hold_vote and attempt.key not in VOTER_LIST_KEYS:  # A Prepare needs votes.
            self._fail_changes(attempt, list(attempt.queue), now)
            return
        self._last_written.pop(attempt.key, None)
        attempt.look_count = LOOKS_MAX  # After a back-off, prepare again instead of reading.
        attempt.extra_promises_until = math.inf
        attempt.local_record = self._acceptor.record_of(attempt.key)
        # The old value counts too: each voter writes it to its disk again with the promise.
        for value in (attempt.proposed.value, attempt.local_record.value):
            if self._must_wait_for_turn(attempt, value, now):
                return
        self._ballots.observe(attempt.local_record.promised)
        request = self._next_request(attempt)
        list_number = attempt.quorum.list_number
        extra_counts = min(attempt.backoff_count * LEAD_PER_BACKOFF, LEAD_MAX)
        ballot = self._ballots.new(list_number, extra_counts)
        message = Prepare(request, list_number, attempt.key, ballot, attempt.local_record.accepted)
        self._send_request(attempt, PREPARE, message, now)

    def _accept(self, attempt: Attempt, ballot: Ballot, now: float) -> None:
        """Propose the value that was computed last."""
        if self._must_wait_for_turn(attempt, attempt.proposed.value, now):
            return
        self._last_written.pop(attempt.key, None)
        # The new value may take effect without this member hearing of it, so stop local reads.
        self._leases.drop_key(attempt.key)
        self._ballots.observe(ballot)

        # Remember the proposal, so that a retry can find out whether it has won after all.
        attempt.batch_size = len(attempt.queue)
        for change in attempt.queue:
            change.proposals[ballot] = change.answer
        self._unanswered_accepts[attempt.key] = ballot, attempt.source_ballot, now
        if len(self._unanswered_accepts) > ATTEMPTS_MAX:
            del self._unanswered_accepts[next(iter(self._unanswered_accepts))]
        if attempt.replaces_expired:
            attempt.expiry_ballots.add(ballot)

        # `earlier` has the ballots of the attempts that the value builds on.
        _, _, value, earlier = attempt.proposed
        proposed = attempt.proposed = Record(ZERO, ballot, value, earlier)
        if attempt.quorum.names == (self._name,):
            # A sole voter may write while its clock is only a guess, and may have to undo that.
            before = self._acceptor.record_of(attempt.key)
            self._clock_guesses.on_local_change(
                attempt.key, before, ballot, value, self._clock.wall_ms(now)
            )
            if before is NO_RECORD:  # If no peer ever gets this key, no peer needs its tombstone.
                self._member.due_keys.on_created_in_minority(attempt.key)

        request = self._next_request(attempt)
        list_number = attempt.quorum.list_number
        message = Accept(
            request, list_number, attempt.key, ballot, proposed.value, proposed.earlier
        )
        self._send_request(attempt, ACCEPT, message, now)

    def _back_off(self, attempt: Attempt, now: float) -> None:
        """Let the proposer that has outbid this node finish; wait longer each time."""
        self._forget_request(attempt)
        attempt.phase = BACKOFF
        longest_s = min(BACKOFF_S * (1 << min(attempt.backoff_count, 16)), BACKOFF_S_MAX)
        attempt.backoff_count += 1
        wait_s = self._rng.uniform(longest_s / 4, longest_s)

        # Wait for at least a round trip. Take the shorter of the last two, to ignore an outlier.
        latest_trip_s = now - attempt.sent_at
        trip_s = min(latest_trip_s, self._last_outbid_trip_s)
        self._last_outbid_trip_s = latest_trip_s
        wait_s = max(wait_s, trip_s * self._rng.uniform(*BACKOFF_TRIPS))
        self.timers.set(attempt.key, min(now + wait_s, attempt.queue[0].deadline))

    def _send_request(
        self, attempt: Attempt, phase: AttemptPhase, message: Prepare | Accept | Look, now: float
    ) -> None:
        """Enter `phase`, and send its request to the voters."""
        attempt.phase = phase
        attempt.message = message
        attempt.sent_at = now
        attempt.answers = {}
        attempt.leased_until = {}
        attempt.can_back_lease = True
        voters = attempt.quorum.names
        has_vote = self._name in voters and self._acceptor.votes_on(attempt.key)

        # A read, and the Prepare for a new key, first go to just enough voters for a majority.
        attempt.recipients = ()
        wait_s = LOOK_TIMEOUT_S
        if phase is LOOK and attempt.key not in VOTER_LIST_KEYS and not self._cannot_hold_vote:
            # This member's own answer counts towards the majority, unless it is unfit (may be
            # slow, so that nobody should wait for it).
            is_slow = self._name in self._member.unfit_members
            others_needed = attempt.quorum.majority - (has_vote and not is_slow)
            attempt.recipients = self.voters.first_for_look(others_needed, now)
        elif phase is PREPARE and has_vote and attempt.local_record is NO_RECORD:
            if attempt.key not in VOTER_LIST_KEYS:
                attempt.recipients = self.voters.first_for_prepare(attempt.quorum.majority - 1, now)
            wait_s = min(wait_s, STRAGGLER_TIMEOUT_S + 2 * self.voters.last_accept_took_s)
        attempt.resend_at = now + (wait_s if attempt.recipients else RESEND_S)
        self.timers.set(attempt.key, min(attempt.resend_at, attempt.queue[0].deadline))

        # A request tells nothing of this member's votes, so it need not wait for them to reach the
        # disk.
        self._member.send_to_each(attempt.recipients or voters, message, before_commit=True)
        # This member accepts last (see `_vote_locally`), unless it is a majority by itself.
        if has_vote and (phase is not ACCEPT or attempt.quorum.majority == 1):
            self._vote_locally(attempt, message, now)

    def _prepare_at_others(self, attempt: Attempt, now: float) -> None:
        """Send the Prepare to the remaining voters, after only a few were asked first."""
        assert attempt.message is not None
        for name in attempt.quorum.names:
            if name != self._name and name not in attempt.recipients:
                self._member.send(name, attempt.message, before_commit=True)
        self._wait_for_all(attempt, now)

    def _wait_for_all(self, attempt: Attempt, now: float) -> None:
        """Note that all voters have been asked now, and set the timer for asking again."""
        attempt.recipients = ()
        attempt.resend_at = now + RESEND_S
        self.timers.set(attempt.key, min(attempt.resend_at, attempt.queue[0].deadline))

    def _vote_locally(self, attempt: Attempt, message: Prepare | Accept | Look, now: float) -> None:
        """Ask this node's own acceptor, whose vote counts once it is on disk, like any other.

        An Accept comes here only once no other voter is needed. Otherwise a change that was
        reported to a client as failed would be found here when a partition heals, and take effect
        after all.
        """
        # None is a plain yes.
        answer = self._acceptor.vote(message, now)
        # A member that abstains only answers reads, and does not wait for its disk.
        counts_now = self._acceptor.is_written(message.key) or self._member.abstains
        if answer is None and counts_now:
            self._count_vote(self._name, attempt, AGREED, now)
        elif answer is None:
            self.own_pending_votes.append(RequestNumber(message.request))
        elif counts_now:
            self.on_answer(self._name, answer, now)
        else:
            self._member.effects.append(OwnVote(answer))

    def _next_request(self, attempt: Attempt) -> int:
        """Give `attempt` a new request number, so that answers to its last one are ignored."""
        self._last_request += 1
        self._renumber_request(attempt, self._last_request)
        return attempt.request

    def _renumber_request(self, attempt: Attempt, request: int) -> None:
        self._attempts_by_request.pop(attempt.request, None)
        attempt.request = request
        self._attempts_by_request[request] = attempt

    def _forget_request(self, attempt: Attempt) -> None:
        self._attempts_by_request.pop(attempt.request, None)

    # Turns for large values --------------------------------------------------------------

    def _must_wait_for_turn(self, attempt: Attempt, value: Value | None, now: float) -> bool:
        """Take a turn to send `value`, or else park the attempt and return True."""
        if value is None or len(value.data) <= SMALL_VALUE_BYTES_MAX:
            return False
        if attempt.key in VOTER_LIST_KEYS or self._member.quorum.names == (self._name,):
            return False  # A list of voters is urgent, and a sole voter sends nothing.
        size_bytes = len(value.data)
        is_large = size_bytes > MEDIUM_VALUE_BYTES_MAX or attempt.window is self._large_window
        window = self._large_window if is_large else self._medium_window
        if attempt.window is not window:
            self._end_turn(attempt, now)
            attempt.window = window
        if window.request(attempt.key, size_bytes):
            return False

        if attempt.phase is not TURN:
            attempt.sent_at = now
        attempt.phase = TURN
        attempt.message = None
        self._forget_request(attempt)
        self.timers.set(attempt.key, attempt.queue[0].deadline)
        return True

    def _end_turn(self, attempt: Attempt, now: float) -> None:
        """Give up the attempt's turn or its place in the queue, and wake those that are next."""
        if attempt.window is None:
            return
        for key in attempt.window.release(attempt.key):
            if self._attempts[key].phase is TURN:  # Otherwise it was restarted on another path.
                self.timers.set(key, now)
        attempt.window = None

    def _extend_for_wait(self, attempt: Attempt) -> None:
        """Give clients' changes back the time in which the writes ahead of them have succeeded.

        Internal changes keep their deadlines: they are repeated, or another member times them out.
        """
        if attempt.window is None or attempt.window.progressed_at <= attempt.sent_at:
            return
        progressed_at = attempt.window.progressed_at
        for change in attempt.queue:
            for_s = min(
                progressed_at - attempt.sent_at,
                progressed_at + CHANGE_TIMEOUT_S - change.deadline,  # It may have come later.
                TURN_WAIT_S_MAX - change.turn_wait_s,
            )
            if for_s > 0 and change.token >= 0:
                change.turn_wait_s += for_s
                self._postpone_change(change, for_s)
        attempt.sent_at = progressed_at

    # Answers -----------------------------------------------------------------------------

    def on_answer(self, voter: NodeName, answer: RecordAnswer, now: float) -> None:
        """Handle a voter's answer; if it refuses, the answer says which ballot is in the way."""
        self._ballots.observe(answer.promised)
        attempt = self._attempts_by_request.get(answer.request)
        if attempt is None or voter not in attempt.quorum.names:
            return  # The attempt has moved on.

        # If a Prepare went to a few voters, ask the others too once one refuses or has a record.
        is_contested = answer.vote is not DONE or answer.accepted != ZERO
        if is_contested and attempt.recipients and attempt.phase is PREPARE:
            self._prepare_at_others(attempt, now)
        if is_contested and answer.vote is Vote.OTHER_VOTERS:
            # The voter has another list of voters. Once both have the same list, the attempt
            # restarts, or the voter is asked again.
            return

        attempt.has_refusal |= answer.vote is not DONE
        if answer.leased_ms:
            lease_ends = attempt.leased_until
            until = now + answer.leased_ms / 1000
            lease_ends[answer.accepted] = max(lease_ends.get(answer.accepted, until), until)
        self._count_vote(voter, attempt, answer, now)

    def on_agreed(self, voter: NodeName, message: Agreed, now: float) -> None:
        """Handle a voter's agreement to several requests."""
        for request in message.requests:
            attempt = self._attempts_by_request.get(request)
            if attempt is not None and voter in attempt.quorum.names:
                self._count_vote(voter, attempt, AGREED, now)

    def _count_vote(
        self, voter: NodeName, attempt: Attempt, answer: RecordAnswer, now: float
    ) -> None:
        """Count a voter's answer, and go on if it decides the phase."""
        attempt.answers[voter] = answer
        quorum = attempt.quorum
        yes_votes = _yes_votes(attempt) if attempt.has_refusal else [*attempt.answers.values()]
        if len(yes_votes) >= quorum.majority:
            if attempt.phase is LOOK:
                if len(yes_votes) == quorum.majority:
                    self.voters.on_look_answered(
                        attempt.recipients, attempt.answers, now - attempt.sent_at
                    )
                self._on_look_majority(attempt, yes_votes, now)
            elif attempt.phase is PREPARE:
                self._on_promise_majority(attempt, yes_votes, now)
            else:
                self._on_accept_majority(attempt, now)
        elif self._is_own_vote_deciding(attempt, len(yes_votes)):
            assert attempt.message is not None
            self._vote_locally(attempt, attempt.message, now)
        elif not attempt.has_refusal:
            pass  # Wait for more answers.
        # Back off once so many have refused that no majority is left.
        elif len(attempt.answers) - len(yes_votes) > len(quorum.names) - quorum.majority:
            self._back_off(attempt, now)
        elif answer.vote is Vote.OUTBID:  # The others may stay silent.
            self.timers.expedite(attempt.key, now + STRAGGLER_TIMEOUT_S)

    def _is_own_vote_deciding(self, attempt: Attempt, yes_count: int) -> bool:
        """Return whether this member's vote completes the majority that accepts a value."""
        return (
            attempt.phase is ACCEPT
            and yes_count + 1 == attempt.quorum.majority
            and self._name in attempt.quorum.names
            and self._name not in attempt.answers
            and not self._member.abstains
            and self._acceptor.votes_on(attempt.key)
        )

    def _on_look_majority(self, attempt: Attempt, answers: list[RecordAnswer], now: float) -> None:
        """Use the newest record if a majority has it with no write pending; else keep asking."""
        quorum = attempt.quorum
        record = attempt.local_record
        settled_count = sum([answer is AGREED for answer in answers])
        needs_all_voters = self._cannot_hold_vote and attempt.key not in VOTER_LIST_KEYS
        if settled_count >= quorum.majority and not needs_all_voters:
            # A majority has confirmed this node's own record.
            self._allow_local_reads(attempt, record, now)
        else:
            # `AGREED` has no ballot, so fill in the one that it confirms before comparing.
            confirmation = RecordAnswer(0, DONE, record.accepted, record.accepted, None, ())
            answers = [confirmation if answer is AGREED else answer for answer in answers]
            newest = max(answers, key=_accepted_ballot_of)
            record = _record_from(newest, record)
            settled_count = sum(
                [is_settled(vote.accepted, vote.promised, newest.accepted) for vote in answers]
            )
        if needs_all_voters:
            self.without_votes.on_look_at_all(attempt, record, settled_count, now)
        elif settled_count >= quorum.majority:
            self._on_settled_record(attempt, record, now)
        elif len(attempt.answers) == len(quorum.names):
            # No further answer can complete a majority; a write is probably under way.
            self._look_again(attempt, now)
        elif attempt.recipients:
            # The few that were asked first disagree, but the others may complete a majority.
            self._resend(attempt, now)
            self.timers.expedite(attempt.key, now + STRAGGLER_TIMEOUT_S)
        elif len(answers) == quorum.majority:
            # The first majority disagrees. The rest may be down, so wait for them only briefly.
            self.timers.set(attempt.key, min(now + STRAGGLER_TIMEOUT_S, attempt.queue[0].deadline))

    def _on_settled_record(self, attempt: Attempt, record: Record, now: float) -> None:
        """Answer with `record`, which a majority has accepted; nothing else is under way."""
        if not is_final(record.accepted, attempt.quorum.list_number):
            self._prepare(attempt, now)  # Have the voters agree on it first.
            return
        if record is attempt.local_record and attempt.computed_reads == attempt.batch_size:
            # The answers that `_begin` has computed from the local record are right.
            self._finish_batch(attempt, record.accepted, now)
            return

        if record.accepted > attempt.local_record.accepted:
            if effective_ballot(attempt.local_record, record.accepted) > record.accepted:
                # The local record was made in a minority and supersedes the majority's record, so
                # the voters have to accept it.
                self._prepare(attempt, now)
                return
            self._unanswered_accepts.pop(attempt.key, None)
            self._acceptor.repair(attempt.key, record)

        is_write = self._apply_queued(attempt, record, now, attempt.batch_size)
        if is_write:
            self._prepare(attempt, now)
        else:
            self._finish_batch(attempt, record.accepted, now)

    def _look_again(self, attempt: Attempt, now: float) -> None:
        """Back off so that another proposer's write can end; after `LOOKS_MAX`, finish it here."""
        if attempt.look_count < LOOKS_MAX:
            self._back_off(attempt, now)
        else:
            self._prepare(attempt, now)

    def _on_promise_majority(
        self, attempt: Attempt, promises: list[RecordAnswer], now: float
    ) -> None:
        """Handle a majority of promises: propose on top of the newest record among them."""
        assert isinstance(attempt.message, Prepare)
        newest = max(promises, key=_accepted_ballot_of)
        if awaited := self._missing_promises(attempt, newest, now):
            if not awaited.isdisjoint(attempt.answers):  # An awaited voter has refused.
                self._back_off(attempt, now)
            elif now >= attempt.resend_at:
                self._resend(attempt, now)
            else:
                self.timers.set(attempt.key, min(attempt.resend_at, attempt.queue[0].deadline))
            return
        if attempt.key == FOUNDING_KEY:
            # Under this key, a list that a majority has accepted wins whatever the ballots are.
            newest = _answer_with_majority_list(attempt, promises) or newest

        # The last writer may still read its value under a lease. Go on only once that lease has run
        # out, or the writer has promised too.
        leased_until = attempt.leased_until.get(newest.accepted, now)
        writer = attempt.quorum.names_by_store.get(newest.accepted.proposer)
        writer_answer = None if writer is None else attempt.answers.get(writer)
        if now >= leased_until or (writer_answer is not None and writer_answer.vote is DONE):
            if attempt.local_record.accepted.stamp:  # The local record was changed in a minority.
                _rank_offers(attempt, newest.accepted)
            is_write = self._apply_queued(attempt, _winning_record(attempt, newest, promises), now)
            if is_write or newest.accepted != ZERO or attempt.key in VOTER_LIST_KEYS:
                self._accept(attempt, attempt.message.ballot, now)
            else:
                # A read of an unknown key leaves no accepted record. A member from another cluster
                # may be about to offer its value, which is adopted only if the key has none.
                attempt.batch_size = len(attempt.queue)
                self._finish_batch(attempt, ZERO, now)
        elif writer_answer is None:
            self.timers.set(attempt.key, min(leased_until, attempt.queue[0].deadline))
        else:  # The writer has refused.
            self._back_off(attempt, now)

    def _missing_promises(
        self, attempt: Attempt, newest: RecordAnswer, now: float
    ) -> set[NodeName]:
        """Return the members whose promises are still needed in addition to those of a majority."""
        is_from_minority = newest.accepted.stamp or attempt.local_record.accepted.stamp
        if attempt.key == FOUNDING_KEY and attempt.quorum.list_number:
            # The cluster is founded again, and a majority may have lost their stores: wait for all.
            names = set(attempt.quorum.names)
        elif is_from_minority:
            # A change that was made in a minority may be at one voter only. Wait for this member's
            # own promise, and for a limited time for those of the other healthy voters.
            names = {self._name} if self._acceptor.is_voter else set()
            attempt.extra_promises_until = min(attempt.extra_promises_until, now + RESEND_S / 2)
            if now < attempt.extra_promises_until:
                names |= set(self.voters.reachable) - self._member.unfit_members
        else:
            return set()
        promised = (name for name, answer in attempt.answers.items() if answer.vote is DONE)
        return names.difference(promised, self._member.abstainers)

    def _on_accept_majority(self, attempt: Attempt, now: float) -> None:
        """End the batch of changes, now that a majority has accepted its result."""
        self._unanswered_accepts.pop(attempt.key, None)
        self._last_written[attempt.key] = attempt.proposed.accepted
        if len(self._last_written) > LAST_WRITTEN_MAX:
            self._last_written.popitem(last=False)
        self.voters.on_accepted(attempt.answers, now - attempt.sent_at)
        self._allow_local_reads(attempt, attempt.proposed, now)
        self._finish_batch(attempt, attempt.proposed.accepted, now)

    def _allow_local_reads(self, attempt: Attempt, record: Record, now: float) -> None:
        """Allow local reads of `record`, which a majority has without a later promise."""
        if (
            self._leases.may_add(record)
            and attempt.can_back_lease
            and attempt.key not in VOTER_LIST_KEYS
        ):
            voters = [voter for voter, answer in attempt.answers.items() if answer is AGREED]
            self._leases.add_key(attempt.key, record, voters, now)

    # While voters abstain ----------------------------------------------------------------

    def set_mode(
        self,
        abstentions: AbstentionMode,
        own_quorum: Quorum | None,
        *,
        is_in_minority: bool,
        now: float,
    ) -> None:
        """Set how attempts are made from now on, and whether too few voters can be reached."""
        has_new_quorum = own_quorum is not self.own_quorum
        has_changed = has_new_quorum or abstentions != self.without_votes.mode
        if not has_changed and is_in_minority == self.is_in_minority:
            return
        self.own_quorum = own_quorum
        self.without_votes.mode = abstentions
        self.is_in_minority = is_in_minority
        self._cannot_hold_vote = abstentions.is_read_only or abstentions.must_read_first
        if not abstentions.delegates:
            self.without_votes.last_delegate_answer = None
        self._last_written.clear()
        self._leases.clear()

        # The other voters can finish without this member what it has already proposed.
        may_finish = self._member.may_send_requests and not (
            is_in_minority or abstentions.lacks_votes or has_new_quorum
        )
        # If this member has merely regained the majority, the open attempts can go on.
        affected = list(self._attempts.values()) if has_changed or is_in_minority else []
        for attempt in affected:
            if attempt.key in VOTER_LIST_KEYS:
                if self._member.abstains:
                    self._fail_changes(attempt, list(attempt.queue), now)
            elif not (attempt.phase is REPLACE or (attempt.phase is ACCEPT and may_finish)):
                self._begin(attempt, now)

    def end_leases(self) -> None:
        """Stop all local reads, because a voter may have written without ending its lease."""
        self._leases.clear()
        for attempt in self._attempts.values():
            attempt.can_back_lease = False

    def on_delegate_answer(self, sender: NodeName, answer: DelegateAnswer, now: float) -> None:
        """Handle the answer of a delegate, unless its attempt has moved on."""
        if (attempt := self._attempts_by_request.get(answer.request)) is not None:
            self.without_votes.on_delegate_answer(attempt, sender, answer, now)

    def on_peer_lost(self, peer: NodeName, now: float) -> None:
        """Stop waiting for an answer that only `peer` can give."""
        for attempt in list(self._attempts.values()):
            is_delegated = attempt.phase in (FETCH, REPLACE) and peer in attempt.recipients
            if is_delegated or (self._cannot_hold_vote and attempt.phase is LOOK):
                self._begin(attempt, now)

    # Changes -----------------------------------------------------------------------------

    def _apply_queued(
        self, attempt: Attempt, record: Record, now: float, count: int | None = None
    ) -> bool:
        """Apply the queued changes to `record`; return whether the result has to be written.

        The result goes to `attempt.proposed`, and each answer to its change. With `count`, only the
        first so many changes are applied.
        """
        attempt.computed_reads = 0
        attempt.source_ballot = record.accepted
        # An earlier proposal to replace the expired value may have won, although it seemed to fail.
        if attempt.expiry_ballots and not attempt.expiry_ballots.isdisjoint(ancestry_of(record)):
            attempt.must_report_expiry = True
        batch = attempt.queue[:count]
        wall_ms = self._clock.wall_ms(now)
        store = self._ballots.store_id
        # While the clock is only a guess, a value that seems expired is kept this much longer.
        doubt_ms = self._clock_guesses.hidden_for_ms(attempt.key, record.value)
        result = apply_changes(batch, record, now, wall_ms=wall_ms, store=store, doubt_ms=doubt_ms)
        attempt.write_count = result.write_count
        attempt.replaces_expired = result.replaces_expired
        attempt.proposed = result.record
        # Even a read has to write if it finds an expired value, in order to delete that.
        return result.write_count > 0 or result.record.value is not record.value

    def _finish_batch(self, attempt: Attempt, version: Ballot | None, now: float) -> None:
        """Answer the current batch of changes, which resulted in `version`, and start the next."""
        batch = attempt.queue[: attempt.batch_size]
        del attempt.queue[: attempt.batch_size]
        if attempt.window is not None:
            attempt.window.progressed_at = now
        if attempt.must_report_expiry or (
            attempt.expiry_ballots and attempt.proposed.accepted in attempt.expiry_ballots
        ):
            self._member.effects.append(
                KeyExpired(attempt.key, before_commit=not self.is_in_minority)
            )
        attempt.must_report_expiry = False
        attempt.expiry_ballots.clear()
        for change in batch:
            if change.is_versioned and not isinstance(change.answer, Exception):
                # The version fits an answer only if no later change of the batch has written.
                saw_last_write = change.writes_seen == attempt.write_count
                change.answer = VersionedAnswer(change.answer, version if saw_last_write else None)
            self._report_result(change)
        self._start_next_batch(attempt, now)

    @property
    def awaited_voters(self) -> list[NodeName]:
        """The absent voters, if this member has missed writes and cannot catch up without them."""
        quorum = self._member.quorum
        if (
            self._member.mode == "strict"
            or not self._member.is_behind
            or len(self.voters.reachable) + 1 >= quorum.majority
        ):
            return []
        return sorted(set(quorum.names) - {self._name, *self.voters.reachable})

    def _may_use_minority(self, key: bytes) -> bool:
        """Return whether the mode allows reading and changing `key` without a majority."""
        mode = self._member.mode
        return mode == "available" or (mode == "safe" and key.startswith(OWN_KEYS))

    def refuses_in_minority(self, key: bytes = b"") -> bool:
        """Return whether this member refuses `key`, or else any client's key, in a minority.

        The mode may say so. A non-voter that still reaches a voter refuses too: it has no records,
        and would tell clients that values are gone which that voter has. And a member that was
        restored or forgotten, or has missed writes, knows that its own values are out of date.
        """
        state = self._member.state
        if state.has_restored_records or state.has_forgotten_records or self.awaited_voters:
            return True
        lacks_records = bool(self.voters.reachable) and not self._acceptor.is_voter
        return lacks_records or not self._may_use_minority(key)

    def _run_in_minority(self, attempt: Attempt, now: float) -> None:
        """Change this member's own records provisionally, without a majority, or refuse."""
        # An offer, which asks the voters to adopt a record that they may lack, needs a majority.
        refused = [
            change
            for change in attempt.queue
            if self.refuses_in_minority(attempt.key) or change.offered is not None
        ]
        if refused:
            self._fail_changes(attempt, refused, now)
            return

        old_record = self._acceptor.record_of(attempt.key)
        accepted = old_record.accepted
        is_write = self._apply_queued(attempt, old_record, now)
        if is_write:
            # The new record keeps the ballot of the old one, but with a later timestamp.
            stamp, superseded = self._minority_stamp(attempt, old_record, now)
            accepted = old_record.accepted._replace(stamp=stamp)
            earlier = superseded + old_record.earlier
            new_record = KeyRecord(attempt.key, accepted, attempt.proposed.value, earlier)
            self._clock_guesses.on_local_change(
                new_record.key, old_record, accepted, new_record.value, self._clock.wall_ms(now)
            )
            # If no peer ever gets this new key, no peer needs its tombstone.
            if old_record is NO_RECORD and not superseded:
                self._member.due_keys.on_created_in_minority(new_record.key)
            self._acceptor.learn(new_record)

            # Send the record to the voters in this minority, unless its expiry time may be wrong.
            if not self._clock_guesses.is_clock_unsettled:
                # If a peer gets a record that rests on a guessed clock, a later correction has to
                # outrank that copy.
                self._member.state.has_shared_guess |= bool(
                    self.voters.reachable and self._clock_guesses.undo_note_count
                )
                for name in self._member.quorum.names:
                    # A voter that abstains may have said that it takes no records.
                    if name != self._name and self._member.abstainers.get(name, True):
                        self._member.send(
                            name, Records(request=0, upto=None, records=(new_record,))
                        )
            attempt.must_report_expiry = attempt.must_report_expiry or attempt.replaces_expired

        attempt.batch_size = len(attempt.queue)
        self._finish_batch(attempt, accepted, now)

    def _minority_stamp(
        self, attempt: Attempt, record: Record, now: float
    ) -> tuple[int, tuple[Ballot, ...]]:
        """Return the `Ballot.stamp` for a change of `record` that is made in a minority.

        The second result has the ballot of this member's unanswered Accept, if the change
        supersedes one, and is empty otherwise. Naming it lets the new record beat that Accept,
        whose ballot is greater, when the partition heals.
        """
        stamp_min = record.accepted.stamp + 1
        if not attempt.write_count:
            # Only an expired value is deleted. That must lose to a renewal which this member has
            # missed, so the stamp grows just a little.
            return stamp_min + self._rng.getrandbits(STAMP_RANDOM_BITS), ()

        superseded: tuple[Ballot, ...] = ()
        changed_at = now
        if attempt.key in self._unanswered_accepts:
            ballot, made_from, sent_at = self._unanswered_accepts.pop(attempt.key)
            # An Accept that was made from a newer record may carry changes of others, and must win.
            has_same_source = without_stamp(record.accepted) <= made_from <= record.accepted
            if has_same_source and len(record.earlier) < EARLIER_MAX - 1:
                superseded = (ballot,)
                # A mere repetition keeps the time of the Accept, so that it loses to what others
                # may have written on top of that since.
                if _only_repeats(attempt):
                    changed_at = sent_at
        return max(self._clock.stamp(changed_at, self._rng), stamp_min), superseded

    def _start_next_batch(self, attempt: Attempt, now: float) -> None:
        """Start over for the changes that are still queued, or end the attempt if none are."""
        self._forget_request(attempt)
        if attempt.window is not None:
            self._end_turn(attempt, now)
        if attempt.queue:
            attempt.look_count = attempt.backoff_count = 0
            attempt.failed_delegates = ()
            self._begin(attempt, now)
        else:
            self.timers.clear(attempt.key)
            del self._attempts[attempt.key]

    def _report_result(self, change: ChangeRequested, error: ValuesError | None = None) -> None:
        if error is None and isinstance(change.answer, ValuesError):
            error = change.answer
        if change.token < 0:  # It is an internal change.
            self.completed.append(
                CompletedChange(
                    change.token, change.key, None if error else change.answer, self.is_in_minority
                )
            )
        elif error is not None:
            self._member.effects.append(ChangeFailed(change.token, error))
        else:
            # In a minority, the result rests on this member's own disk, so the client waits for the
            # commit. A member that abstains has written nothing itself.
            before_commit = not self.is_in_minority or bool(self._member.abstains)
            self._member.effects.append(ChangeDone(change.token, change.answer, before_commit))

    # Time-outs and failures --------------------------------------------------------------

    def handle_timer(self, now: float) -> None:
        """Ask again, continue after a back-off, or give up, whichever is due."""
        while (key := self.timers.pop_due(now)) is not None:
            attempt = self._attempts[key]
            if attempt.phase is TURN:
                self._extend_for_wait(attempt)
            # A change that has used up its wait could get its turn just before its deadline. It
            # would send its value, fail, and pass the turn on, and so would all behind it.
            wait_s_max = TURN_WAIT_S_MAX if attempt.phase is TURN else math.inf
            overdue = [
                change
                for change in attempt.queue
                if change.deadline <= now or change.turn_wait_s >= wait_s_max
            ]
            if overdue:
                self._fail_changes(attempt, overdue, now)
            elif attempt.phase is TURN:  # It is parked again if its turn has not come yet.
                self._begin(attempt, now)
            elif (
                attempt.phase is FETCH and len(self.without_votes.remaining_delegates(attempt)) > 1
            ):
                # The delegate is silent. A fetch changes nothing, so it is safe to ask the next.
                attempt.failed_delegates += tuple(attempt.recipients)
                self._begin(attempt, now)
            elif attempt.phase in (FETCH, REPLACE):  # The deadline was postponed.
                self.timers.set(key, attempt.queue[0].deadline)
            elif self.awaits_clock and key not in VOTER_LIST_KEYS:
                # `_begin` parks the attempt until the clock is settled.
                self._begin(attempt, now)
            elif attempt.phase is PREPARE and len(_yes_votes(attempt)) >= attempt.quorum.majority:
                # A majority has promised, and the wait was for a lease or for `_missing_promises`.
                self._on_promise_majority(attempt, _yes_votes(attempt), now)
            elif attempt.phase is BACKOFF:
                # `_prepare` sets `look_count` to its limit, so an attempt that has prepared does so
                # again.
                if attempt.look_count < LOOKS_MAX and self._cannot_hold_vote:
                    self._begin(attempt, now)
                elif attempt.look_count < LOOKS_MAX:
                    self._look(attempt, now)
                else:
                    self._prepare(attempt, now)
            elif attempt.phase is PREPARE and attempt.recipients:
                self.voters.on_prepare_late(now)
                self._prepare_at_others(attempt, now)
            elif now >= attempt.resend_at:
                self._resend(attempt, now)
            elif attempt.phase is LOOK:
                # The answers differ, and the other voters were silent for `STRAGGLER_TIMEOUT_S`.
                self._look_again(attempt, now)
            else:
                # Outbid at one voter, and no majority has formed within `STRAGGLER_TIMEOUT_S`.
                self._back_off(attempt, now)

    def _error_for(self, change: ChangeRequested) -> ValuesError:
        """Return the error for a change that cannot be completed, with the likeliest cause."""
        outcome = "the change may still take effect" if change.proposals else "nothing was changed"
        if self.awaits_clock and not change.proposals:
            return ValuesError("TRYAGAIN", f"the clocks of the nodes disagree; {outcome}")
        if change.turn_wait_s >= TURN_WAIT_S_MAX and not change.proposals:
            message = f"too many large values are waiting to be sent to other nodes; {outcome}"
            return ValuesError("BUSY", message, limit=RedisLimit.UNSENT_VALUES)
        if self._member.abstains:
            return ValuesError("MISCONF", f"{self._member.abstains}; {outcome}")
        if self.awaited_voters:
            return MissedWritesError(self.awaited_voters, outcome)
        if self.without_votes.mode.lacks_votes:
            names = ", ".join(sorted(self._member.abstainers))
            return NoMajorityError(f"too few members can vote without {names}; {outcome}")
        return NoMajorityError(f"too few members answer; {outcome}")

    def _fail_changes(self, attempt: Attempt, failed: list[ChangeRequested], now: float) -> None:
        """Fail the given changes of `attempt`, and continue with its other ones."""
        for change in failed:
            self._report_result(change, error=self._error_for(change))
        tokens = {change.token for change in failed}
        attempt.queue = [change for change in attempt.queue if change.token not in tokens]
        self._start_next_batch(attempt, now)

    def _resend(self, attempt: Attempt, now: float) -> None:
        """Ask all voters that have not answered."""
        assert attempt.message is not None
        if attempt.phase is ACCEPT and attempt.window is not None:
            transfer_s = attempt.window.in_flight_bytes / SLOW_LINK_BYTES_PER_S
            if transfer_s > RESEND_S / 2 and now < attempt.sent_at + RESEND_S + transfer_s:
                # The value may still be on its way, and a second copy would only delay others.
                self._wait_for_all(attempt, now)
                return
        unanswered = [name for name in attempt.quorum.names if name not in attempt.answers]
        self._member.send_to_each(unanswered, attempt.message, before_commit=True)
        silent = [name for name in attempt.recipients if name not in attempt.answers]
        if silent:
            self.voters.demote(silent)
        self._wait_for_all(attempt, now)

    def ask_again(self, peer: NodeName) -> None:
        """Repeat open requests to `peer`: they may be lost, or it did not know the voters yet."""
        for attempt in self._attempts.values():
            # A `LeaseEnd` from that peer may have been lost as well.
            attempt.can_back_lease = False
            is_open = attempt.phase is not BACKOFF and peer not in attempt.answers
            if is_open and peer in attempt.quorum.names and attempt.message is not None:
                self._member.send(peer, attempt.message, before_commit=True)

    def on_lease_granted(self, voter: NodeName, request: int) -> None:
        """Store a lease that `voter` has granted.

        Its answers from before its first lease cannot back a local read, because it did not yet
        notify this member of other writers.
        """
        if self._leases.on_granted(voter, request):
            for attempt in self._attempts.values():
                attempt.can_back_lease &= voter not in attempt.answers

    def on_lease_ended(self, key: ValueKey) -> None:
        """Stop reading `key` locally, because another member is about to write it."""
        self._leases.drop_key(key)
        if key in self._attempts:
            self._attempts[key].can_back_lease = False

    def on_process_paused(self, for_s: float, now: float) -> None:
        """Extend the deadlines after a pause of this process, and keep tombstones for a while."""
        self._postponed_until = now + CHANGE_TIMEOUT_S
        self.postpone(for_s)

    def postpone(self, for_s: float) -> None:
        """Give queued changes `for_s` more time, because this member has lost that much itself.

        If this member is a voter, it can also find out for longer whether a change took effect,
        because no tombstone is removed without its consent.
        """
        for attempt in self._attempts.values():
            for change in attempt.queue:
                self._postpone_change(change, for_s)

    def _postpone_change(self, change: ChangeRequested, for_s: float) -> None:
        change.deadline += for_s
        if self._acceptor.is_voter:
            change.verifiable_until += for_s
            change.postponed_s += for_s

    def needs_tombstones(self, now: float) -> bool:
        """Return whether a change may be under way for longer than tombstones are usually kept."""
        oldest = (attempt.queue[0] for attempt in self._attempts.values())
        return now < self._postponed_until or any(
            change.postponed_s and now >= change.verifiable_until - change.postponed_s
            for change in oldest
        )

    def on_voters_changed(self, now: float) -> None:
        """Restart all attempts, because answers under the old list are no longer valid."""
        self._last_written.clear()
        for attempt in self._attempts.values():
            # Undo `postpone`: the new voters may have removed tombstones without this member.
            for change in attempt.queue:
                change.verifiable_until -= change.postponed_s
                change.postponed_s = 0.0
        for attempt in list(self._attempts.values()):
            if attempt.key in VOTER_LIST_KEYS:  # It was about the list that has now been decided.
                self._fail_changes(attempt, list(attempt.queue), now)
            elif attempt.phase is not REPLACE:
                self._forget_request(attempt)
                self._begin(attempt, now)

    def fail_all(self, now: float) -> None:
        """Fail all changes, because this member was restored from a snapshot.

        A snapshot with memory brings back queued changes that were made long ago.
        """
        self._last_written.clear()
        self._unanswered_accepts.clear()
        for attempt in list(self._attempts.values()):
            self._fail_changes(attempt, list(attempt.queue), now)

    def restart_all(self, now: float) -> None:
        """Restart all attempts on values, because `awaits_clock` may have changed."""
        for attempt in list(self._attempts.values()):
            if attempt.key not in VOTER_LIST_KEYS and attempt.phase is not REPLACE:
                self._begin(attempt, now)


def _yes_votes(attempt: Attempt) -> list[RecordAnswer]:
    return [answer for answer in attempt.answers.values() if answer.vote is DONE]


def _only_repeats(attempt: Attempt) -> bool:
    """Return whether all queued changes that modify the value have been proposed before."""
    # `writes_seen` counts the batch's writes up to and including that change.
    return any(
        change.proposals and change.writes_seen == attempt.write_count for change in attempt.queue
    )


def _winning_record(attempt: Attempt, newest: RecordAnswer, promises: list[RecordAnswer]) -> Record:
    """Return the record of `newest`, or one that was made in a minority and supersedes it."""
    latest = _record_from(newest, attempt.local_record)
    for answer in promises:
        if answer.accepted.stamp:
            latest = later_of(latest, _record_from(answer, attempt.local_record))
    return latest


def _rank_offers(attempt: Attempt, rival: Ballot) -> None:
    """Let offers of this member's own record compete with the ballot `rival` of the voters.

    If that record supersedes the rival's attempt, the offer has to be valid on top of that attempt.
    """
    for change in attempt.queue:
        if change.offered == attempt.local_record.accepted:
            change.offered = effective_ballot(attempt.local_record, rival)


def _answer_with_majority_list(
    attempt: Attempt, promises: list[RecordAnswer]
) -> RecordAnswer | None:
    """Return an answer with the list of voters that a majority has accepted, if there is one.

    This is for `FOUNDING_KEY`. Such a list wins whatever the ballots are, because other answers may
    carry a later ballot from `acceptor.NEXT_LIST_KEY`, whose attempt has not seen this list.
    """
    lists = [_record_from(answer, attempt.local_record).value for answer in promises]
    for answer, voter_list in zip(promises, lists, strict=True):
        if voter_list is not None and lists.count(voter_list) >= attempt.quorum.majority:
            return answer
    return None


def _is_unchanged_since(record: Record, leased_ballot: Ballot | None) -> bool:
    """Return whether `record` has the ballot `leased_ballot`, and no other attempt is under way."""
    return record.accepted == leased_ballot and record.promised == next_ballot(leased_ballot)


def _record_from(answer: RecordAnswer, local_record: Record) -> Record:
    """Return a voter's record from its answer, which omits the value if the proposer has it."""
    if answer.accepted == local_record.accepted:
        return local_record
    return Record(answer.promised, answer.accepted, answer.value, answer.earlier)
