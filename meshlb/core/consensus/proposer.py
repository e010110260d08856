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

An *attempt* is one run through this diagram, and each key has one at a time. Changes of a key that
are queued together are made in one attempt, in order (see `changes`).

If too few voters can be reached, a member is *alone*. With `mode = "available"` it then changes its
own records, and marks their ballots with a timestamp, the *stamp*; otherwise it refuses.

A member *abstains* from voting if, for example, its disk fails. It then uses no ballots, and asks
another voter, its `delegate`, for a compare-and-swap. Without a delegate it can only read.

    begun ──▶ FETCH ── the changes leave the value as it is ─────────────────────────▶ done
                ▲ ╲──▶ REPLACE ──────────────────────────────────────────────────────▶ done
                └─────────┘ the value has changed meanwhile

`start` queues a change, `_begin` chooses its path, and `_ask` sends the request of a phase.
`_voted` counts the answers, and passes a majority to `_looked`, `_prepared` or `_accepted`.
`_finish` or `_give_up` then ends the changes. Further terms:

* The `REGISTERS` are two internal keys whose value is the next list of voters (see `electorate`).
  They always need a vote, so leases, delegates and changes made alone do not apply to them.
* A *survey* is a LOOK at all voters, by a member that cannot hold a vote (see `Abstentions`).
* The *machine* is the `Agreement`, which makes changes of its own, such as expiry.
* A member is *apart* (`Guesses.is_apart`) while its expiry times may refer to another clock than
  those of its peers. It then starts no vote on a value; see `awaits_clock`.
* An *unfit* member still votes, but may be slow, so others avoid waiting for it (`FitnessChanged`).
* The *keepers* are the voters whose records are valid, that is, not marked as outdated.
* A *stray* record is one that a member holds but may not vote with, such as one from another
  cluster (see `state`). It is offered to the voters as a change whose `base` is its ballot.

Spec: protocol/spec/values.md, "Proposers" and "Sick members".
"""

import enum
import math
import random
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import field
from operator import attrgetter
from typing import Any, Final, NamedTuple

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.consensus.acceptor import FOUNDING_KEY, REGISTERS, Acceptor
from meshlb.core.consensus.ballots import ZERO, Ballots, base_of, is_at_rest, list_of, next_of
from meshlb.core.consensus.changes import EARLIER_MAX, apply, came_from, has_expired, later_of, rank
from meshlb.core.consensus.events import ChangeAsked, ChangeDone, ChangeFailed, Expired, OwnVote
from meshlb.core.consensus.guesses import Guesses
from meshlb.core.consensus.leases import ReadLeases
from meshlb.core.consensus.state import NO_QUORUM, NOTHING, LocalMember, Quorum
from meshlb.core.consensus.value import Ballot, Record, Value, VersionedAnswer
from meshlb.errors import MissedWritesError, NoMajorityError, ValuesError
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import (
    Accept,
    Agreed,
    DelegateAnswer,
    DelegateAsk,
    DelegateResult,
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
"""How long a change is attempted, not counting pauses and lags of this member's process."""

RESEND_S: Final = 1.0
"""How long to wait before asking a silent voter again.

It may have dropped the request because it could not write to its disk. But if it is only busy,
asking again gives it more to do. A new stream starts with all open requests.
"""

STRAGGLER_TIMEOUT_S: Final = 0.02
"""How long to wait for the remaining voters once the others have answered, but differently."""

LOOK_TIMEOUT_S: Final = 0.1
"""How long a read waits for the few voters that it has asked before it asks the others as well."""

FAR_S: Final = 0.002
"""After a read that took longer than this, another one asks all voters, to find nearer ones."""

LOOKS_ALL_EVERY_S: Final = 1.0
"""The least time between two such reads, since all voters may be far away or busy."""

PREPARES_ALL_S: Final = 1.0
"""How long Prepares for new keys go to all voters, once the usually quickest ones were late."""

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

LEAD: Final = 8
LEAD_MAX: Final = 64
"""How many ballot counts a proposer skips for each back-off so far, and the most that it skips.

The winner's ballots grow while a bid is on its way, so the loser would often lose again.
"""

ATTEMPTS_MAX: Final = 16_384
"""The most keys that are read or changed at a time; a change beyond that is refused."""

WAITING_PER_KEY_MAX: Final = 1_024
"""The most changes that are queued for one key; a change beyond that is refused."""

OWNED_MAX: Final = 65_536
"""The most keys that this node remembers having written last; for others it prepares first."""


STAMP_RANDOM_BITS: Final = 20
"""The random bits of a stamp, below 43 bits of milliseconds."""


AGREED: Final = RecordAnswer(0, Vote.DONE, ZERO, ZERO, None, ())
"""The answer of a voter that has done or confirmed what it was asked for; see `Agreed`."""

NO_VERSION: Final = Ballot(0, 0, 1)
"""Stands for a version or an attempt at a delegate that this member does not know."""

_ACCEPTED: Final = attrgetter("accepted")
_TRIED: Final = attrgetter("tried")


class WallClockEstimate:
    """The wall clock, estimated from the last reading that this node was given."""

    def __init__(self) -> None:
        self.ahead_ms: float | None = None
        """How far it is ahead of the monotonic clock; None: unknown, and nothing expires."""

    def wall_ms(self, now: float) -> float:
        """Return the milliseconds since 1970, or 0 if the wall clock is unknown."""
        return 0.0 if self.ahead_ms is None else now * 1000 + self.ahead_ms

    def stamp(self, now: float, rng: random.Random) -> int:
        """Return a unique stamp for a change in a minority; of two changes, the later one wins."""
        return int(self.wall_ms(now)) << STAMP_RANDOM_BITS | rng.getrandbits(STAMP_RANDOM_BITS)


class AttemptPhase(enum.Enum):
    """What an attempt is waiting for."""

    LOOK = enum.auto()
    PREPARE = enum.auto()
    ACCEPT = enum.auto()
    BACKOFF = enum.auto()
    FETCH = enum.auto()
    REPLACE = enum.auto()


LOOK, PREPARE, ACCEPT, BACKOFF, FETCH, REPLACE = AttemptPhase
DONE: Final = Vote.DONE
"""`Vote.DONE` as a global name, because looking up an attribute of an enum is slower."""


@dataclass(slots=True)
class _Attempt:
    key: ValueKey
    waiting: list[ChangeAsked]
    phase: AttemptPhase = BACKOFF
    request: int = 0
    quorum: Quorum = NO_QUORUM
    message: Prepare | Accept | Look | None = None
    """The request that the voters are asked to answer now."""
    asked: Sequence[NodeName] = ()
    """The few voters that were asked first; empty if all were."""
    answers: dict[NodeName, RecordAnswer] = field(default_factory=dict)
    is_refused: bool = False
    """Whether any voter has ever answered something else than `DONE`."""
    leased_until: dict[Ballot, float] = field(default_factory=dict)
    """Until when the writer of each attempt may still serve its value from a lease.

    Until then, promises are valid only together with the promise of that writer.
    """
    may_lease: bool = True
    """Whether the answers can back a read lease; False once a voter may have revoked its own."""
    known: Record = NOTHING
    """The record that this node had when it asked."""
    computed: int = 0
    """How many of the queued changes were applied to `known` and turned out to be reads."""
    changes: int = 0
    """How many of the queued changes modified the value, each on top of the one before."""
    proposed: Record = NOTHING
    made_from: Ballot = ZERO
    """The ballot of the record from which `proposed` was computed."""
    covered: int = 0
    """How many of the queued changes the present phase covers, from the first one."""
    looks: int = 0
    backoffs: int = 0
    asked_at: float = 0.0
    resend_at: float = 0.0
    awaits_until: float = math.inf
    """When to stop waiting for promises beyond a majority; see `_also_awaited`."""
    is_end: bool = False
    """Whether the next proposal replaces an expired value; "end" means expiry in these fields."""
    ends: set[Ballot] = field(default_factory=set)
    """The ballots that proposed such a replacement."""
    has_ended: bool = False
    """Whether one of `ends` took effect, so that the expiry has to be reported."""
    passed_over: tuple[NodeName, ...] = ()
    """The delegates that have failed in this attempt."""


class Abstentions(NamedTuple):
    """How this member has to make its attempts while some voters abstain."""

    is_short: bool = False
    """Whether the voters that still vote are too few for a majority."""
    is_read_only: bool = False
    """Whether this member can change no value itself."""
    must_look: bool = False
    """Whether this member is alone, and must first ask connected voters for newer records."""
    delegates: tuple[NodeName, ...] = ()
    """The voters that can act for this member, if it abstains; the best one first."""


@dataclass(frozen=True, slots=True)
class Completed:
    """The end of a change that the machine itself asked for; `answer` is None if it failed."""

    token: int
    key: bytes
    answer: Any
    is_alone: bool = False


class Proposer:
    """All attempts of this node."""

    def __init__(
        self,
        member: LocalMember,
        acceptor: Acceptor,
        ballots: Ballots,
        clock: WallClockEstimate,
        guesses: Guesses,
        leases: ReadLeases,
        rng: random.Random,
        *,
        is_strict: bool,
    ) -> None:
        self._name = member.name
        self._member = member
        self._acceptor = acceptor
        self._leases = leases
        self._ballots = ballots
        self._clock = clock
        self._guesses = guesses
        self._rng = rng
        self._is_strict = is_strict
        self._attempts: dict[ValueKey, _Attempt] = {}
        self._requests: dict[int, _Attempt] = {}
        self._last_request = 0
        self._outbid_after_s = 0.0
        """The round trip of the last outbid request; it takes two slow ones to raise back-offs."""
        self.timers = KeyTimers[ValueKey]()
        self._owned: OrderedDict[ValueKey, Ballot] = OrderedDict()
        """The keys that this node has written, with the ballot; the next write may skip PREPARE."""
        self._unanswered: dict[ValueKey, tuple[Ballot, Ballot, float]] = {}
        """The ballot, `made_from` and time of each key's last Accept, until a majority answers.
        An entry outlasts a change that fails. Beyond `ATTEMPTS_MAX`, the oldest is dropped."""
        self.founders = NO_QUORUM
        """The members that decide on the next list of voters when the voters cannot."""
        self.near: list[NodeName] = []
        """The other voters that can be reached; a read asks the first ones."""
        self._was_look_slow = False
        self._looked_at_all_at = -math.inf
        self._quickest: Iterable[NodeName] = ()
        """The voters that accepted the latest value, in the order of their answers."""
        self._accepted_after_s = 0.0
        """How long a majority took to accept the latest value."""
        self._prepares_all_until = -math.inf
        self.is_alone = False
        """Whether too few voters can be reached."""
        self.abstentions = Abstentions()
        self._asks_all = False
        """Whether a Look goes to all voters, and ends in `_surveyed`."""
        self.last_delegated: DelegateAnswer | None = None
        """The latest answer of a delegate while this member abstains."""
        self._postponed_until = -math.inf
        """Until when changes that a pause of this process has delayed may still be under way."""
        self.agreed_here: list[RequestNumber] = []
        """Requests that this member itself agreed to in this step, but has yet to write.

        `Agreement` takes them from here.
        """
        self.completed: list[Completed] = []
        """Changes with negative tokens that have ended; `Agreement` takes them from here."""

    def __len__(self) -> int:
        return len(self._attempts)

    def is_busy(self, key: bytes) -> bool:
        return key in self._attempts

    def awaits(self, told: RecordAnswer | Agreed) -> bool:
        """Return whether `told` answers an open request, or may name a later ballot."""
        if isinstance(told, Agreed):
            return not self._requests.keys().isdisjoint(told.requests)
        return told.request in self._requests or told.vote is not DONE

    def start(self, change: ChangeAsked, now: float) -> None:
        """Queue a change behind the other changes of its key.

        The changes that the machine itself asks for have negative tokens, see `completed`.
        """
        key = ValueKey(change.key)
        change.deadline = change.known_until = now + CHANGE_TIMEOUT_S
        attempt = self._attempts.get(key)
        if attempt is None and len(self._attempts) < ATTEMPTS_MAX:
            attempt = self._attempts[key] = _Attempt(key, [change])
            self._begin(attempt, now)
        elif attempt is not None and len(attempt.waiting) < WAITING_PER_KEY_MAX:
            attempt.waiting.append(change)
        else:
            error = ValuesError("TRYAGAIN", "too many changes are under way; nothing was changed")
            self._report_result(change, error=error)

    def leased(self, key: bytes, now: float) -> Value | None:
        """Return the value of `key` if a lease guarantees that it is the latest."""
        last = self._leases.attempt_of(key, now)
        if last is None or key in self._attempts or self._guesses.is_apart:
            return None
        record = self._acceptor.known(key)
        if not _is_untouched(record, last) or has_expired(record.value, self._clock.wall_ms(now)):
            return None
        return record.value

    # Phases ------------------------------------------------------------------------------

    @property
    def awaits_clock(self) -> bool:
        """Whether changes have to wait, because they would mix the times of two clocks."""
        return self._guesses.is_correcting if self.is_alone else self._guesses.is_apart

    def _begin(self, attempt: _Attempt, now: float) -> None:
        """Start or restart an attempt, and choose its first phase."""
        if attempt.phase is REPLACE:  # Only the delegate knows whether that has taken effect.
            attempt.phase = BACKOFF
            self._give_up(attempt, [change for change in attempt.waiting if change.tried], now)
            return
        if self._guesses.is_apart and self.awaits_clock and attempt.key not in REGISTERS:
            self._forget_request(attempt)
            attempt.phase = BACKOFF
            self.timers.set(attempt.key, attempt.waiting[0].deadline)
            return
        if self._asks_all and attempt.key not in REGISTERS:
            self._begin_without_votes(attempt, now)
            return
        if self.is_alone and attempt.key not in REGISTERS:
            self._do_alone(attempt, now)
            return
        attempt.quorum = self._quorum_of(attempt.key)
        known = attempt.known = self._acceptor.known(attempt.key)
        is_changed = self._compute(attempt, known, now)
        # This is a plain read, unless an earlier ACCEPT of these changes may still take effect.
        if not is_changed and not any(map(_TRIED, attempt.waiting)):
            attempt.computed = len(attempt.waiting)
            if _is_untouched(known, self._leases.attempt_of(attempt.key, now)):
                attempt.covered = attempt.computed
                self._finish(attempt, known.accepted, now)
            else:
                self._leases.request(known, self.near, now)
                self._look(attempt, now)
        elif self._owned.get(attempt.key) == known.accepted and self._is_recent(attempt, known):
            self._accept(attempt, next_of(known.accepted), now)
        elif self._is_sole_voter(attempt, now):
            self._ballots.observe(known.promised)
            self._accept(attempt, self._ballots.new(attempt.quorum.number), now)
        elif self._should_yield(attempt):
            self._look(attempt, now)
        else:
            self._prepare(attempt, now)

    def _should_yield(self, attempt: _Attempt) -> bool:
        """Return whether this member's last attempt has won, and another's is under way.

        A Prepare would outbid that one, however long it has waited. A Look lets it finish.
        """
        promised, accepted, _, _ = attempt.known
        return (
            attempt.key in self._owned
            and attempt.key not in REGISTERS
            and promised.proposer != self._ballots.store
            and not is_at_rest(accepted, promised, accepted)
        )

    def _is_sole_voter(self, attempt: _Attempt, now: float) -> bool:
        """Return whether this member is the only voter, and so needs no promise and no flush."""
        return (
            attempt.quorum.names == (self._name,)
            and attempt.key not in REGISTERS
            and not self._acceptor.leased_s(attempt.known, self._ballots.store, now)
        )

    def _quorum_of(self, key: ValueKey) -> Quorum:
        return self.founders if key == FOUNDING_KEY else self._member.quorum

    def _is_recent(self, attempt: _Attempt, record: Record) -> bool:
        """Return whether `record` was accepted under the present list of voters."""
        return list_of(record.accepted) == attempt.quorum.number

    def _look(self, attempt: _Attempt, now: float) -> None:
        attempt.looks += 1
        attempt.covered = len(attempt.waiting)
        request = self._next_request(attempt)
        number = attempt.quorum.number
        message = Look(request, number, attempt.key, attempt.known.accepted)
        self._ask(attempt, LOOK, message, now)

    def _prepare(self, attempt: _Attempt, now: float) -> None:
        if self._asks_all and attempt.key not in REGISTERS:
            self._give_up(attempt, list(attempt.waiting), now)
            return
        self._owned.pop(attempt.key, None)
        attempt.looks = LOOKS_MAX
        attempt.awaits_until = math.inf
        attempt.known = self._acceptor.known(attempt.key)
        self._ballots.observe(attempt.known.promised)
        request = self._next_request(attempt)
        number = attempt.quorum.number
        ballot = self._ballots.new(number, min(attempt.backoffs * LEAD, LEAD_MAX))
        message = Prepare(request, number, attempt.key, ballot, attempt.known.accepted)
        self._ask(attempt, PREPARE, message, now)

    def _accept(self, attempt: _Attempt, ballot: Ballot, now: float) -> None:
        """Propose the value that was computed last."""
        self._owned.pop(attempt.key, None)
        self._leases.drop(attempt.key)  # It may take effect without this member hearing of it.
        self._ballots.observe(ballot)
        attempt.covered = len(attempt.waiting)
        for change in attempt.waiting:
            change.tried[ballot] = change.answer
        self._unanswered[attempt.key] = ballot, attempt.made_from, now
        if len(self._unanswered) > ATTEMPTS_MAX:
            del self._unanswered[next(iter(self._unanswered))]
        if attempt.is_end:
            attempt.ends.add(ballot)
        _, _, value, earlier = attempt.proposed
        proposed = attempt.proposed = Record(ZERO, ballot, value, earlier)
        if attempt.quorum.names == (self._name,):
            before = self._acceptor.known(attempt.key)
            self._guesses.changed(attempt.key, before, ballot, value, self._clock.wall_ms(now))
        request = self._next_request(attempt)
        number = attempt.quorum.number
        message = Accept(request, number, attempt.key, ballot, proposed.value, proposed.earlier)
        self._ask(attempt, ACCEPT, message, now)

    def _back_off(self, attempt: _Attempt, now: float) -> None:
        """Let the proposer that has outbid this node finish; wait longer each time."""
        self._forget_request(attempt)
        attempt.phase = BACKOFF
        longest_s = min(BACKOFF_S * (1 << min(attempt.backoffs, 16)), BACKOFF_S_MAX)
        attempt.backoffs += 1
        wait_s = self._rng.uniform(longest_s / 4, longest_s)
        latest_s = now - attempt.asked_at
        trip_s = min(latest_s, self._outbid_after_s)
        self._outbid_after_s = latest_s
        wait_s = max(wait_s, trip_s * self._rng.uniform(*BACKOFF_TRIPS))
        self.timers.set(attempt.key, min(now + wait_s, attempt.waiting[0].deadline))

    def _ask(
        self, attempt: _Attempt, phase: AttemptPhase, message: Prepare | Accept | Look, now: float
    ) -> None:
        attempt.phase = phase
        attempt.message = message
        attempt.asked_at = now
        attempt.answers = {}
        attempt.leased_until = {}
        attempt.may_lease = True
        names = attempt.quorum.names
        is_asked = self._name in names and self._acceptor.votes_on(attempt.key)
        attempt.asked = ()
        wait_s = LOOK_TIMEOUT_S
        if phase is LOOK and attempt.key not in REGISTERS and not self._asks_all:
            is_slow = self._name in self._member.unfit  # Its own answer may wait for its disk.
            few = attempt.quorum.needed - (is_asked and not is_slow)
            attempt.asked = self._nearest(few, now)
        elif phase is PREPARE and is_asked and attempt.known is NOTHING:
            attempt.asked = self._promisers(attempt, now)
            wait_s = min(wait_s, STRAGGLER_TIMEOUT_S + 2 * self._accepted_after_s)
        attempt.resend_at = now + (wait_s if attempt.asked else RESEND_S)
        self.timers.set(attempt.key, min(attempt.resend_at, attempt.waiting[0].deadline))
        for name in attempt.asked or names:
            if name != self._name:
                self._member.send(name, message, at_once=True)
        if is_asked and (phase is not ACCEPT or attempt.quorum.needed == 1):
            self._vote_too(attempt, message, now)

    def _nearest(self, few: int, now: float) -> Sequence[NodeName]:
        """Return the `few` voters that a read asks first; none to ask all."""
        if self._was_look_slow and now >= self._looked_at_all_at + LOOKS_ALL_EVERY_S:
            self._looked_at_all_at = now
            return ()
        return self.near[:few] if few <= len(self.near) else ()

    def _rank_voters(self, attempt: _Attempt, now: float) -> None:
        """Learn from the first majority that has answered a Look which voters are the nearest."""
        self._was_look_slow = bool(attempt.asked) and now - attempt.asked_at > FAR_S
        if not attempt.asked:
            sick = self._member.unfit.union(self._member.abstainers)
            self.near.sort(key=lambda name: name in sick or name not in attempt.answers)

    def _promisers(self, attempt: _Attempt, now: float) -> Sequence[NodeName]:
        """Return the other voters whose promises are enough for a new key; none to ask all."""
        member = self._member
        few = attempt.quorum.needed - 1
        is_troubled = member.unfit or member.abstainers or now < self._prepares_all_until
        if is_troubled or attempt.key in REGISTERS:
            return ()
        quickest = [name for name in self._quickest if name in self.near]
        return quickest[:few] if few <= len(quickest) else ()

    def _prepare_at_others(self, attempt: _Attempt, now: float) -> None:
        """Send a Prepare that only a few voters have got to the others as well."""
        assert attempt.message is not None
        for name in attempt.quorum.names:
            if name != self._name and name not in attempt.asked:
                self._member.send(name, attempt.message, at_once=True)
        self._wait_for_all(attempt, now)

    def _wait_for_all(self, attempt: _Attempt, now: float) -> None:
        attempt.asked = ()
        attempt.resend_at = now + RESEND_S
        self.timers.set(attempt.key, min(attempt.resend_at, attempt.waiting[0].deadline))

    def _vote_too(self, attempt: _Attempt, message: Prepare | Accept | Look, now: float) -> None:
        """Ask this node's own acceptor.

        It accepts a value only once no other voter is needed. Otherwise a change that was reported
        to a client as failed would be found here when a partition heals, and take effect after all.
        This member's vote counts once it is on disk, like those of the others, which may be
        quicker.
        """
        answer = self._acceptor.vote(message, now)
        is_written = self._acceptor.is_written(message.key) or self._member.abstains
        if answer is None and is_written:
            self._voted(self._name, attempt, AGREED, now)
        elif answer is None:
            self.agreed_here.append(RequestNumber(message.request))
        elif is_written:
            self.answered(self._name, answer, now)
        else:
            self._member.effects.append(OwnVote(answer))

    def _next_request(self, attempt: _Attempt) -> int:
        self._requests.pop(attempt.request, None)
        self._last_request += 1
        attempt.request = self._last_request
        self._requests[attempt.request] = attempt
        return attempt.request

    def _forget_request(self, attempt: _Attempt) -> None:
        self._requests.pop(attempt.request, None)

    # Answers -----------------------------------------------------------------------------

    def answered(self, voter: NodeName, answer: RecordAnswer, now: float) -> None:
        """Handle a voter's answer; if it refuses, the answer says which ballot is in the way."""
        self._ballots.observe(answer.promised)
        attempt = self._requests.get(answer.request)
        if attempt is None or voter not in attempt.quorum.names:
            return  # the attempt has moved on
        is_contested = answer.vote is not DONE or answer.accepted != ZERO
        if is_contested and attempt.asked and attempt.phase is PREPARE:
            self._prepare_at_others(attempt, now)
        if is_contested and answer.vote is Vote.OTHER_VOTERS:
            return  # once both have the same list, the attempt restarts or is asked again
        attempt.is_refused |= answer.vote is not DONE
        if answer.leased_ms:
            known = attempt.leased_until
            until = now + answer.leased_ms / 1000
            known[answer.accepted] = max(known.get(answer.accepted, until), until)
        self._voted(voter, attempt, answer, now)

    def agreed(self, voter: NodeName, told: Agreed, now: float) -> None:
        """Handle a voter's agreement to several requests."""
        for request in told.requests:
            attempt = self._requests.get(request)
            if attempt is not None and voter in attempt.quorum.names:
                self._voted(voter, attempt, AGREED, now)

    def _voted(self, voter: NodeName, attempt: _Attempt, answer: RecordAnswer, now: float) -> None:
        attempt.answers[voter] = answer
        quorum = attempt.quorum
        done = _done(attempt) if attempt.is_refused else [*attempt.answers.values()]
        if len(done) >= quorum.needed:
            if attempt.phase is LOOK:
                if len(done) == quorum.needed:
                    self._rank_voters(attempt, now)
                self._looked(attempt, done, now)
            elif attempt.phase is PREPARE:
                self._prepared(attempt, done, now)
            else:
                self._accepted(attempt, now)
        elif self._is_last_needed(attempt, len(done)):
            assert attempt.message is not None
            self._vote_too(attempt, attempt.message, now)
        elif not attempt.is_refused:
            pass
        # Back off once so many have refused that no majority is left.
        elif len(attempt.answers) - len(done) > len(quorum.names) - quorum.needed:
            self._back_off(attempt, now)
        elif answer.vote is Vote.OUTBID:  # The others may stay silent.
            self.timers.expedite(attempt.key, now + STRAGGLER_TIMEOUT_S)

    def _is_last_needed(self, attempt: _Attempt, done: int) -> bool:
        """Return whether this member's vote completes the majority that accepts a value."""
        return (
            attempt.phase is ACCEPT
            and done + 1 == attempt.quorum.needed
            and self._name in attempt.quorum.names
            and self._name not in attempt.answers
            and not self._member.abstains
            and self._acceptor.votes_on(attempt.key)
        )

    def _looked(self, attempt: _Attempt, done: list[RecordAnswer], now: float) -> None:
        """Use the newest record if a majority has it with no write pending; else keep asking."""
        quorum = attempt.quorum
        record = attempt.known
        count = sum([answer is AGREED for answer in done])
        is_survey = self._asks_all and attempt.key not in REGISTERS
        if count >= quorum.needed and not is_survey:
            # A majority has confirmed this node's own record.
            self._hold(attempt, record, now)
        else:
            # `AGREED` has no ballot, so fill in the one that it confirms before comparing.
            known = RecordAnswer(0, DONE, record.accepted, record.accepted, None, ())
            done = [known if answer is AGREED else answer for answer in done]
            newest = max(done, key=_ACCEPTED)
            record = _record(newest, record)
            count = sum(
                [is_at_rest(each.accepted, each.promised, newest.accepted) for each in done]
            )
        if is_survey:
            self._surveyed(attempt, record, count, now)
        elif count >= quorum.needed:
            self._found(attempt, record, now)
        elif len(attempt.answers) == len(quorum.names):
            # No further answer can complete a majority; a write is probably under way.
            self._look_again(attempt, now)
        elif attempt.asked:
            # The few that were asked first disagree, but the others may complete a majority.
            self._resend(attempt, now)
            self.timers.expedite(attempt.key, now + STRAGGLER_TIMEOUT_S)
        elif len(done) == quorum.needed:
            # The first majority disagrees. The rest may be down, so wait for them only briefly.
            self.timers.set(
                attempt.key, min(now + STRAGGLER_TIMEOUT_S, attempt.waiting[0].deadline)
            )

    def _found(self, attempt: _Attempt, record: Record, now: float) -> None:
        """Answer with `record`, which a majority has accepted; nothing else is under way."""
        if not _is_agreed(record.accepted, attempt.quorum.number):
            self._prepare(attempt, now)
            return
        if record is attempt.known and attempt.computed == attempt.covered:
            self._finish(attempt, record.accepted, now)
            return
        if record.accepted > attempt.known.accepted:
            if rank(attempt.known, record.accepted) > record.accepted:
                self._prepare(attempt, now)
                return
            self._unanswered.pop(attempt.key, None)
            self._acceptor.repair(attempt.key, record)
        if self._compute(attempt, record, now, attempt.covered):
            self._prepare(attempt, now)
        else:
            self._finish(attempt, record.accepted, now)

    def _look_again(self, attempt: _Attempt, now: float) -> None:
        """Back off so that another proposer's write can end; after `LOOKS_MAX`, take it over."""
        if attempt.looks < LOOKS_MAX:
            self._back_off(attempt, now)
        else:
            self._prepare(attempt, now)

    def _prepared(self, attempt: _Attempt, done: list[RecordAnswer], now: float) -> None:
        """Propose on top of the newest record, once its writer can no longer read it by lease."""
        assert isinstance(attempt.message, Prepare)
        newest = max(done, key=_ACCEPTED)
        if awaited := self._also_awaited(attempt, newest, now):
            if not awaited.isdisjoint(attempt.answers):  # An awaited voter has refused.
                self._back_off(attempt, now)
            elif now >= attempt.resend_at:
                self._resend(attempt, now)
            else:
                self.timers.set(attempt.key, min(attempt.resend_at, attempt.waiting[0].deadline))
            return
        if attempt.key == FOUNDING_KEY:
            newest = _chosen(attempt, done) or newest
        leased_until = attempt.leased_until.get(newest.accepted, now)
        writer = attempt.quorum.by_store.get(newest.accepted.proposer)
        consent = None if writer is None else attempt.answers.get(writer)
        if now >= leased_until or (consent is not None and consent.vote is DONE):
            if attempt.known.accepted.stamp:
                _rank_offers(attempt, newest.accepted)
            is_changed = self._compute(attempt, _latest(attempt, newest, done), now)
            if is_changed or newest.accepted != ZERO or attempt.key in REGISTERS:
                self._accept(attempt, attempt.message.ballot, now)
            else:  # Leave an unknown key alone: a member may be about to bring its value.
                attempt.covered = len(attempt.waiting)
                self._finish(attempt, ZERO, now)
        elif consent is None:
            self.timers.set(attempt.key, min(leased_until, attempt.waiting[0].deadline))
        else:
            self._back_off(attempt, now)

    def _also_awaited(self, attempt: _Attempt, newest: RecordAnswer, now: float) -> set[NodeName]:
        """Return the members that have yet to promise, because a majority may know too little.

        Founders may have lost their stores, and a change of a minority may be at one voter only.
        """
        is_from_minority = newest.accepted.stamp or attempt.known.accepted.stamp
        if attempt.key == FOUNDING_KEY and attempt.quorum.number:
            names = set(attempt.quorum.names)
        elif is_from_minority:
            names = {self._name} if self._acceptor.is_voter else set()
            attempt.awaits_until = min(attempt.awaits_until, now + RESEND_S / 2)
            if now < attempt.awaits_until:
                names |= set(self.near) - self._member.unfit
        else:
            return set()
        promised = (name for name, answer in attempt.answers.items() if answer.vote is DONE)
        return names.difference(promised, self._member.abstainers)

    def _accepted(self, attempt: _Attempt, now: float) -> None:
        self._unanswered.pop(attempt.key, None)
        self._owned[attempt.key] = attempt.proposed.accepted
        if len(self._owned) > OWNED_MAX:
            self._owned.popitem(last=False)
        self._quickest = attempt.answers
        self._accepted_after_s = now - attempt.asked_at
        self._hold(attempt, attempt.proposed, now)
        self._finish(attempt, attempt.proposed.accepted, now)

    def _hold(self, attempt: _Attempt, record: Record, now: float) -> None:
        """Let `record` be served from leases: a majority has it, and has promised nothing else."""
        if self._leases.may_hold(record) and attempt.may_lease and attempt.key not in REGISTERS:
            voters = [voter for voter, answer in attempt.answers.items() if answer is AGREED]
            self._leases.hold(attempt.key, record, voters, now)

    # While voters abstain ----------------------------------------------------------------

    def set_abstentions(self, abstentions: Abstentions, *, is_alone: bool, now: float) -> None:
        """Set how attempts are made from now on, and whether too few voters can be reached."""
        is_news = abstentions != self.abstentions
        if not is_news and is_alone == self.is_alone:
            return
        self.abstentions = abstentions
        self.is_alone = is_alone
        self._asks_all = abstentions.is_read_only or abstentions.must_look
        if not abstentions.delegates:
            self.last_delegated = None
        self._owned.clear()
        self._leases.clear()
        # The other voters can finish without this member what it has already proposed.
        may_finish = not (is_alone or abstentions.is_short) and self._member.may_ask
        for attempt in list(self._attempts.values()) if is_news or is_alone else ():
            if attempt.key in REGISTERS:
                if self._member.abstains:
                    self._give_up(attempt, list(attempt.waiting), now)
            elif not (attempt.phase is REPLACE or (attempt.phase is ACCEPT and may_finish)):
                self._begin(attempt, now)

    @property
    def can_survey(self) -> bool:
        """Whether enough voters are connected to find the latest value without their votes."""
        quorum = self._member.quorum
        there = len(self.near) + self._acceptor.is_voter
        return there >= max(quorum.needed, len(quorum.keepers) if self._takes_newest else 0)

    @property
    def _takes_newest(self) -> bool:
        """Whether any voter may have changed values alone, and no delegate knows of it."""
        state = self.abstentions
        may_be_alone = not self._is_strict and len(self._member.quorum.names) > 1
        return may_be_alone and state.is_short and state.is_read_only and not state.delegates

    def _begin_without_votes(self, attempt: _Attempt, now: float) -> None:
        """Start with a delegate, or else with a survey; give up if neither is possible."""
        state = self.abstentions
        # Settling an earlier ACCEPT needs a new ballot, and so does offering a stray record.
        stuck = [change for change in attempt.waiting if change.tried or change.base is not None]
        if stuck and state.is_read_only:
            self._give_up(attempt, stuck, now)
        elif delegates := self._delegates(attempt):
            attempt.asked, attempt.covered = delegates[:1], len(attempt.waiting)
            self._delegate(attempt, None, now)
        elif self.can_survey and not state.delegates:
            attempt.quorum, attempt.known = self._member.quorum, self._acceptor.known(attempt.key)
            self._look(attempt, now)
        else:
            self._give_up(attempt, list(attempt.waiting), now)

    def _surveyed(self, attempt: _Attempt, newest: Record, count: int, now: float) -> None:
        """Continue with the `newest` record seen; `count` voters have it with no write pending."""
        quorum = attempt.quorum
        accepted = newest.accepted
        has_all = attempt.answers.keys() >= set(self.near)
        if self.abstentions.must_look:
            if has_all:
                self._acceptor.learn(KeyRecord(attempt.key, accepted, newest.value, newest.earlier))
                self._do_alone(attempt, now)
            return
        if self._takes_newest:
            is_latest = attempt.answers.keys() >= set(quorum.keepers)
        elif _is_agreed(accepted, quorum.number):
            is_latest = count >= quorum.needed
        else:
            is_latest = count == len(quorum.names) and not accepted.stamp
        if not is_latest:
            if has_all:
                self._look_again(attempt, now)
            return
        wall_ms = self._clock.wall_ms(now)
        attempt.changes = 0
        for change in attempt.waiting[: attempt.covered]:
            if apply([change], newest, now, wall_ms=wall_ms, store=self._ballots.store).changes:
                change.answer = self._failure(change)
        self._finish(attempt, accepted, now)

    def _delegates(self, attempt: _Attempt) -> list[NodeName]:
        return [name for name in self.abstentions.delegates if name not in attempt.passed_over]

    def _delegate(self, attempt: _Attempt, fetched: DelegateAnswer | None, now: float) -> None:
        """Ask the delegate for the value, or to replace the one that was `fetched`."""
        # A slow delegate may answer a request of an earlier process, so numbers must not repeat.
        self._forget_request(attempt)
        attempt.request = self._rng.getrandbits(62) | 1 << 62
        attempt.message = None
        self._requests[attempt.request] = attempt
        head = attempt.request, attempt.key, int(self._clock.wall_ms(now))
        self.timers.set(attempt.key, attempt.waiting[0].deadline)
        if fetched is None:
            attempt.phase, message = FETCH, DelegateAsk(*head, None, False, None)
            if len(self._delegates(attempt)) > 1:
                self.timers.expedite(attempt.key, now + RESEND_S)
        else:
            attempt.phase = REPLACE
            has_value = fetched.value is not None
            message = DelegateAsk(*head, fetched.version, has_value, attempt.proposed.value)
            for change in attempt.waiting[: attempt.covered]:
                change.tried[NO_VERSION] = change.answer
        self._member.send(attempt.asked[0], message, at_once=True)

    def delegated(self, sender: NodeName, told: DelegateAnswer, now: float) -> None:
        """Handle the answer of a delegate."""
        attempt = self._requests.get(told.request)
        if attempt is None or attempt.phase not in (FETCH, REPLACE) or sender not in attempt.asked:
            return
        is_done = told.result is DelegateResult.DONE
        if is_done and self._member.abstains:
            self.last_delegated = told
        if attempt.phase is REPLACE:
            self._replaced(attempt, told, now)
        elif not is_done or (told.is_alone and not self._may_follow_alone(attempt)):
            attempt.passed_over += (sender,)
            self._begin(attempt, now)
        else:
            record = Record(ZERO, told.version or NO_VERSION, told.value)
            self._compute(attempt, record, now, attempt.covered)
            if not attempt.changes:
                self._finish(attempt, told.version, now)
            else:
                self._delegate(attempt, None if told.version is None else told, now)

    def _may_follow_alone(self, attempt: _Attempt) -> bool:
        """Return whether to accept a delegate without a majority, because no other one is left."""
        return not self._is_strict and len(self._delegates(attempt)) == 1

    def _replaced(self, attempt: _Attempt, told: DelegateAnswer, now: float) -> None:
        if told.result is DelegateResult.DONE:
            attempt.phase = BACKOFF
            self._finish(attempt, told.version, now)
            return
        if told.result is not DelegateResult.UNKNOWN:
            attempt.phase = BACKOFF
            for change in attempt.waiting:
                change.tried.clear()
        if told.result is DelegateResult.REFUSED:
            attempt.passed_over += tuple(attempt.asked)
        self._begin(attempt, now)

    def lost(self, peer: NodeName, now: float) -> None:
        """Stop waiting for an answer that only `peer` can give."""
        for attempt in list(self._attempts.values()):
            is_delegated = attempt.phase in (FETCH, REPLACE) and peer in attempt.asked
            if is_delegated or (self._asks_all and attempt.phase is LOOK):
                self._begin(attempt, now)

    # Changes -----------------------------------------------------------------------------

    def _compute(
        self, attempt: _Attempt, record: Record, now: float, count: int | None = None
    ) -> bool:
        """Apply the queued changes to `record`; return whether that changes the value."""
        attempt.computed = 0
        attempt.made_from = record.accepted
        if attempt.ends and not attempt.ends.isdisjoint(came_from(record)):
            attempt.has_ended = True
        waiting = attempt.waiting[:count]
        wall_ms = self._clock.wall_ms(now)
        store = self._ballots.store
        doubt_ms = self._guesses.doubt_ms(attempt.key, record.value)
        made = apply(waiting, record, now, wall_ms=wall_ms, store=store, doubt_ms=doubt_ms)
        attempt.changes = made.changes
        attempt.is_end = made.is_end
        attempt.proposed = made.record
        return made.changes > 0 or made.record.value is not record.value

    def _finish(self, attempt: _Attempt, version: Ballot | None, now: float) -> None:
        """End the covered changes, which resulted in `version`, and continue with later ones."""
        done = attempt.waiting[: attempt.covered]
        del attempt.waiting[: attempt.covered]
        if attempt.has_ended or (attempt.ends and attempt.proposed.accepted in attempt.ends):
            self._member.effects.append(Expired(attempt.key, at_once=not self.is_alone))
        attempt.has_ended = False
        attempt.ends.clear()
        for change in done:
            if change.is_versioned and not isinstance(change.answer, Exception):
                is_last = change.changes == attempt.changes
                change.answer = VersionedAnswer(change.answer, version if is_last else None)
            self._report_result(change)
        self._continue(attempt, now)

    @property
    def awaited_voters(self) -> list[NodeName]:
        """The absent voters, if this member is behind and cannot catch up without them."""
        quorum = self._member.quorum
        if self._is_strict or not self._member.is_behind or len(self.near) + 1 >= quorum.needed:
            return []
        return sorted(set(quorum.names) - {self._name, *self.near})

    @property
    def refuses_alone(self) -> bool:
        """Whether this member refuses everything without the majority.

        A non-voter that still reaches a voter refuses: it has no records, and would tell clients
        that values are gone which that voter has. And a member that is restored or behind knows
        that its own values are outdated.
        """
        if self._member.state.has_restored_records or self.awaited_voters:
            return True
        return self._is_strict or (bool(self.near) and not self._acceptor.is_voter)

    def _do_alone(self, attempt: _Attempt, now: float) -> None:
        """Change this member's own records provisionally, or refuse."""
        refused = [a for a in attempt.waiting if self.refuses_alone or a.base is not None]
        if refused:
            self._give_up(attempt, refused, now)
            return
        known = self._acceptor.known(attempt.key)
        accepted = known.accepted
        if self._compute(attempt, known, now):
            stamp, superseded = self._stamp_alone(attempt, known, now)
            accepted = known.accepted._replace(stamp=stamp)
            earlier = superseded + known.earlier
            told = KeyRecord(attempt.key, accepted, attempt.proposed.value, earlier)
            self._guesses.changed(told.key, known, accepted, told.value, self._clock.wall_ms(now))
            if known is NOTHING and not superseded:
                self._member.notes.created(told.key)
            self._acceptor.learn(told)
            if not self._guesses.is_apart:
                self._member.state.has_shared_guess |= bool(self.near and self._guesses.count)
                for name in self._member.quorum.names:
                    if name != self._name and self._member.abstainers.get(name, True):
                        self._member.send(name, Records(0, None, (told,)))
            attempt.has_ended = attempt.has_ended or attempt.is_end
        attempt.covered = len(attempt.waiting)
        self._finish(attempt, accepted, now)

    def _stamp_alone(
        self, attempt: _Attempt, known: Record, now: float
    ) -> tuple[int, tuple[Ballot, ...]]:
        """Return the stamp for a change of `known`, and the Accept that it supersedes, if any."""
        least = known.accepted.stamp + 1
        if not attempt.changes:  # An expiry must lose to a renewal that this member has missed.
            return least + self._rng.getrandbits(STAMP_RANDOM_BITS), ()
        superseded: tuple[Ballot, ...] = ()
        changed_at = now
        if attempt.key in self._unanswered:
            ballot, made_from, sent_at = self._unanswered.pop(attempt.key)
            # An Accept that was made from a newer record may carry changes of others, and must win.
            has_source = base_of(known.accepted) <= made_from <= known.accepted
            if has_source and len(known.earlier) < EARLIER_MAX - 1:
                superseded = (ballot,)
                if _only_repeats(attempt):  # Others may have written on top of it since.
                    changed_at = sent_at
        return max(self._clock.stamp(changed_at, self._rng), least), superseded

    def _continue(self, attempt: _Attempt, now: float) -> None:
        self._forget_request(attempt)
        if attempt.waiting:
            attempt.looks = attempt.backoffs = 0
            attempt.passed_over = ()
            self._begin(attempt, now)
        else:
            self.timers.clear(attempt.key)
            del self._attempts[attempt.key]

    def _report_result(self, change: ChangeAsked, error: ValuesError | None = None) -> None:
        if error is None and isinstance(change.answer, ValuesError):
            error = change.answer
        if change.token < 0:
            self.completed.append(
                Completed(change.token, change.key, None if error else change.answer, self.is_alone)
            )
        elif error is not None:
            self._member.effects.append(ChangeFailed(change.token, error))
        else:
            at_once = not self.is_alone or bool(self._member.abstains)
            self._member.effects.append(ChangeDone(change.token, change.answer, at_once))

    # Time and trouble --------------------------------------------------------------------

    def handle_timer(self, now: float) -> None:
        """Ask again, continue after a back-off, or give up, whichever is due."""
        while (key := self.timers.pop_due(now)) is not None:
            attempt = self._attempts[key]
            late = [change for change in attempt.waiting if change.deadline <= now]
            if late:
                self._give_up(attempt, late, now)
            elif attempt.phase is FETCH and len(self._delegates(attempt)) > 1:
                # The delegate is silent. A fetch changes nothing, so it is safe to ask the next.
                attempt.passed_over += tuple(attempt.asked)
                self._begin(attempt, now)
            elif attempt.phase in (FETCH, REPLACE):  # The deadline was postponed.
                self.timers.set(key, attempt.waiting[0].deadline)
            elif self.awaits_clock and key not in REGISTERS:
                # `_begin` parks the attempt until the clocks agree.
                self._begin(attempt, now)
            elif attempt.phase is PREPARE and len(_done(attempt)) >= attempt.quorum.needed:
                # A majority has promised, and the wait was for a lease or for `_also_awaited`.
                self._prepared(attempt, _done(attempt), now)
            elif attempt.phase is BACKOFF:
                # `_prepare` uses up `looks`, so an attempt that has prepared does so again.
                if attempt.looks < LOOKS_MAX and self._asks_all:
                    self._begin(attempt, now)
                elif attempt.looks < LOOKS_MAX:
                    self._look(attempt, now)
                else:
                    self._prepare(attempt, now)
            elif attempt.phase is PREPARE and attempt.asked:
                # The usually quickest voters are late, so stop relying on them for a while.
                self._prepares_all_until = now + PREPARES_ALL_S
                self._prepare_at_others(attempt, now)
            elif now >= attempt.resend_at:
                self._resend(attempt, now)
            elif attempt.phase is LOOK:
                # The answers differ, and the other voters were silent for `STRAGGLER_TIMEOUT_S`.
                self._look_again(attempt, now)
            else:
                # Outbid at one voter, and no majority has formed within `STRAGGLER_TIMEOUT_S`.
                self._back_off(attempt, now)

    def _failure(self, change: ChangeAsked) -> ValuesError:
        about = "the change may still take effect" if change.tried else "nothing was changed"
        if self.awaits_clock and not change.tried:
            return ValuesError("TRYAGAIN", f"the clocks of the nodes disagree; {about}")
        if self._member.abstains:
            return ValuesError("MISCONF", f"{self._member.abstains}; {about}")
        if self.awaited_voters:
            return MissedWritesError(self.awaited_voters, about)
        if self.abstentions.is_short:
            names = ", ".join(sorted(self._member.abstainers))
            return NoMajorityError(f"too few members can vote without {names}; {about}")
        return NoMajorityError(f"too few members answer; {about}")

    def _give_up(self, attempt: _Attempt, late: list[ChangeAsked], now: float) -> None:
        for change in late:
            self._report_result(change, error=self._failure(change))
        tokens = {change.token for change in late}
        attempt.waiting = [change for change in attempt.waiting if change.token not in tokens]
        self._continue(attempt, now)

    def _resend(self, attempt: _Attempt, now: float) -> None:
        """Ask all voters that have not answered."""
        assert attempt.message is not None
        for name in attempt.quorum.names:
            if name != self._name and name not in attempt.answers:
                self._member.send(name, attempt.message, at_once=True)
        silent = [name for name in attempt.asked if name not in attempt.answers]
        if silent:  # The next reads ask others first.
            self.near = [*(name for name in self.near if name not in silent), *silent]
        self._wait_for_all(attempt, now)

    def ask_again(self, peer: NodeName) -> None:
        """Repeat open requests to `peer`: they may be lost, or it did not know the voters yet."""
        for attempt in self._attempts.values():
            attempt.may_lease = False  # A message that withdrew an answer may be lost as well.
            is_open = attempt.phase is not BACKOFF and peer not in attempt.answers
            if is_open and peer in attempt.quorum.names and attempt.message is not None:
                self._member.send(peer, attempt.message, at_once=True)

    def lease_granted(self, voter: NodeName, request: int) -> None:
        """Store a lease. Answers from before a voter's first lease cannot back a local read."""
        if self._leases.granted(voter, request):
            for attempt in self._attempts.values():
                attempt.may_lease &= voter not in attempt.answers

    def lease_ended(self, key: ValueKey) -> None:
        """Stop relying on leases of `key`, which another member is about to write."""
        self._leases.drop(key)
        if key in self._attempts:
            self._attempts[key].may_lease = False

    def stood_still(self, for_s: float, now: float) -> None:
        """Call `postpone` after a pause of this process, and keep all tombstones for a while."""
        self._postponed_until = now + CHANGE_TIMEOUT_S
        self.postpone(for_s)

    def postpone(self, for_s: float) -> None:
        """Give queued changes `for_s` more time, because this member has lost that much itself.

        Whether a change took effect is known for longer, too, because voters forget no deletion
        without this one. This does not apply if this member has no vote.
        """
        for attempt in self._attempts.values():
            for change in attempt.waiting:
                change.deadline += for_s
                if self._acceptor.is_voter:
                    change.known_until += for_s
                    change.postponed_s += for_s

    def needs_deletions(self, now: float) -> bool:
        """Return whether a change may be under way for longer than deletions are remembered."""
        oldest = (attempt.waiting[0] for attempt in self._attempts.values())
        return now < self._postponed_until or any(
            change.postponed_s and now >= change.known_until - change.postponed_s
            for change in oldest
        )

    def voters_changed(self, now: float) -> None:
        """Restart all attempts, because answers under the old list are no longer valid."""
        self._owned.clear()
        for attempt in self._attempts.values():
            for change in attempt.waiting:  # Others may have forgotten deletions without this one.
                change.known_until -= change.postponed_s
                change.postponed_s = 0.0
        for attempt in list(self._attempts.values()):
            if attempt.key in REGISTERS:  # These decided on the list now in force.
                self._give_up(attempt, list(attempt.waiting), now)
            elif attempt.phase is not REPLACE:
                self._forget_request(attempt)
                self._begin(attempt, now)

    def give_up_all(self, now: float) -> None:
        """Fail all changes: a restored memory snapshot brings back some that were made long ago."""
        self._owned.clear()
        self._unanswered.clear()
        for attempt in list(self._attempts.values()):
            self._give_up(attempt, list(attempt.waiting), now)

    def begin_again(self, now: float) -> None:
        """Restart all attempts on values, because `awaits_clock` may have changed."""
        for attempt in list(self._attempts.values()):
            if attempt.key not in REGISTERS and attempt.phase is not REPLACE:
                self._begin(attempt, now)


def _done(attempt: _Attempt) -> list[RecordAnswer]:
    return [answer for answer in attempt.answers.values() if answer.vote is DONE]


def _only_repeats(attempt: _Attempt) -> bool:
    """Return whether all queued changes that modify the value have been proposed before."""
    return any(each.tried and each.changes == attempt.changes for each in attempt.waiting)


def _latest(attempt: _Attempt, newest: RecordAnswer, done: list[RecordAnswer]) -> Record:
    """Return the record of `newest`, or that of a minority which supersedes it."""
    latest = _record(newest, attempt.known)
    for answer in done:
        if answer.accepted.stamp:
            latest = later_of(latest, _record(answer, attempt.known))
    return latest


def _rank_offers(attempt: _Attempt, rival: Ballot) -> None:
    """Let an offer of this member's stray record also replace the attempt that it supersedes."""
    for change in attempt.waiting:
        if change.base == attempt.known.accepted:
            change.base = rank(attempt.known, rival)


def _chosen(attempt: _Attempt, done: list[RecordAnswer]) -> RecordAnswer | None:
    """Return an answer with the list that a majority of the founders has accepted, if any.

    The others may name a later ballot from the register of the next list, which has not seen it.
    """
    lists = [_record(answer, attempt.known).value for answer in done]
    for answer, each in zip(done, lists, strict=True):
        if each is not None and lists.count(each) >= attempt.quorum.needed:
            return answer
    return None


def _is_untouched(record: Record, last: Ballot | None) -> bool:
    """Return whether `record` is from the attempt `last`, and no other one is under way."""
    return record.accepted == last and record.promised == next_of(last)


def _is_agreed(accepted: Ballot, number: int) -> bool:
    """Return whether no attempt can miss what a majority of the list `number` has accepted.

    If it was accepted under a list two or more before that one, an attempt that did not see it may
    still be under way. And a change made by a minority gives way to an attempt that did not see it.
    """
    return accepted == ZERO or (accepted.stamp == 0 and list_of(accepted) >= number - 1)


def _record(answer: RecordAnswer, known: Record) -> Record:
    """Return what a voter has accepted; its answer leaves the value out if that is `known`."""
    if answer.accepted == known.accepted:
        return known
    return Record(answer.promised, answer.accepted, answer.value, answer.earlier)
