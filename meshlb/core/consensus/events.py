"""The events that the consensus on values receives, and the effects that it asks for.

`Agreement(name, records, state, rng, mode=...)` is one sans-I/O state machine for all keys of a
node, with the same interface as the others in `meshlb.core`: `receive(event, now)` and
`handle_timer(now)` return effects, and `next_deadline()` returns when `handle_timer` has something
to do. `now` is the monotonic clock in seconds.

The voters are the members that act as Paxos acceptors, and an attempt is one round of Paxos. A
member that reaches too few voters is in a minority. A stream is the connection to a peer.

The caller does all I/O, and has to follow these rules:

* Write, flush, then send: whatever was put into `RecordStore` and `StateStore` before an effect
  is on disk before the effect is carried out. An effect with `before_commit` set depends on none of
  that, and need not wait. Effects that wait stay in order, and so do those that do not.
* `Send` goes on the stream to `peer`, in order; without a stream the message is dropped. Each
  message fits a frame. No `Send` is addressed to this node itself.
* `PeerConnected` and `PeerLost` are reported only for members that have the feature VALUES on their
  stream.
* `MembersChanged` is reported at the start and whenever any part of it changes, `WallClock` at the
  start and every few seconds.

Spec: protocol/spec/values.md.
"""

from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Any, ClassVar

from meshlb.core.consensus.value import Ballot, Change, Value
from meshlb.errors import ValuesError
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import Agreed, Progress, RecordAnswer, ValuesMessage, Voter

# Events ------------------------------------------------------------------------------------


@dataclass(slots=True)
class ChangeRequested:
    """A client's request to apply `change` to the value of `key`.

    A `change` that returns the very object that it was given is a read. It is given None for an
    expired value.

    The proposer queues this very object, and tracks its progress in the fields from `deadline` on.
    So each object may be passed only once.
    """

    token: int
    """The caller's id for this request, which `ChangeDone` or `ChangeFailed` repeats."""
    key: bytes
    """The key, which has 1 to `KEY_BYTES_MAX` bytes."""
    change: Change[Any]
    if_version: Ballot | None = None
    """The version that the value must have; otherwise the answer is a `ChangedError`."""
    is_versioned: bool = False
    """Whether the answer is to be a `VersionedAnswer`."""
    waits_since_ms: int = 0
    """When the client began to wait, by the clock that all members share; 0 if this is not given.

    The client still sees a value that has expired since, unless that was deleted or replaced.
    """
    offered: Ballot | None = None
    """The ballot of a record that the voters may lack, if this change offers them that record.

    The change applies only if they still have the attempt that the record builds on, and no later
    change by a minority on top of it. Its answer is False otherwise.
    """
    deadline: float = 0.0
    """When the change fails if it has not been completed."""
    verifiable_until: float = 0.0
    """Until when the voters keep the tombstones that show whether the change took effect."""
    postponed_s: float = 0.0
    """How far `verifiable_until` was extended because this process was paused or lagged, or the
    change has waited for its turn.
    """
    turn_wait_s: float = 0.0
    """How far `deadline` was extended because the change has waited behind large values."""
    answer: Any = None
    """The answer from the last time that the change was computed."""
    proposals: dict[Ballot, Any] = field(default_factory=dict)
    """The ballots under which the change was proposed, each with the answer that holds if it wins.
    """
    writes_seen: int = -1
    """How many writes of its batch (the key's queued changes) the answer reflects; -1 if unknown.
    """

    def outcome(self, stored: Value | None) -> tuple[Value | None, Any]:
        """Return the new value for `stored`, and the answer; this must not raise an exception."""
        return self.change(stored)


@dataclass(frozen=True, slots=True)
class RangeRequested:
    """A request to bring this member up to date on a range of keys that a client wants listed.

    `ChangeDone` answers with the last key that is up to date, or with None if all further keys are.
    A member that abstains from voting stores nothing, and answers with `ListedKeys` instead.
    Messages may be lost, so ask again if no answer comes. A `limit` of 0 cancels the request.
    """

    token: int
    after: bytes | None
    limit: int
    asks_without_vote: bool = False
    """Whether a member without a vote gets `ListedKeys` too, instead of asking nobody."""


@dataclass(frozen=True, slots=True)
class ListedKeys:
    """The keys with values in a range that ends with `upto`, each with its expiry time."""

    upto: bytes | None
    expiries_ms: Mapping[bytes, int]


@dataclass(frozen=True, slots=True)
class PeerMessages:
    """Messages about values from the stream of `sender`, in order."""

    sender: NodeName
    messages: tuple[ValuesMessage, ...]


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """A new stream with `peer`; messages on an earlier stream may be lost."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class PeerLost:
    """The loss of the stream with `peer`; the last messages to it may not have arrived."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class FitnessChanged:
    """The members that may be slow, so that nobody should wait for them; this is only a hint.

    They may include this member. In protocol/spec/fitness.md they have given up the duty AWAITED.
    """

    unfit: frozenset[NodeName]


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The members as membership sees them, including this node."""

    live: frozenset[NodeName]
    """The members that are ALIVE or SUSPECT, even those that have yet to catch up with the others.
    """
    founder_count: int
    """How many members a new cluster is to have (protocol/spec/membership.md, "Founding")."""
    may_found: bool
    """Whether there are no voters yet, and most of the `founder_count` are up and in sync."""
    has_majority: bool
    """Whether most voters have recently confirmed that they hear this node."""
    zones: Mapping[NodeName, str] = field(default_factory=dict)
    """The zone of each live member; empty until all of them have reported theirs."""
    witnesses: frozenset[NodeName] = frozenset()
    """Live members that do nothing but vote."""
    left: frozenset[NodeName] = frozenset()
    """The members that have shut down in order, or that an operator has forgotten."""


@dataclass(frozen=True, slots=True)
class WallClock:
    """A reading of the wall clock in milliseconds since 1970, which may also go back."""

    wall_ms: int
    at: float
    """The monotonic time of the reading; the process may have been paused since."""


@dataclass(frozen=True, slots=True)
class ProcessPaused:
    """A pause of `for_s` in which the process of this member did not run.

    Report it before anything that arrived during the pause, because whatever clients are waiting
    for gets that much more time.
    """

    for_s: float


@dataclass(frozen=True, slots=True)
class ProcessLagged:
    """A delay of `for_s` in the event loop that is too short for a `ProcessPaused`.

    A busy machine causes one after another. Report it before anything that arrived during the
    delay.
    """

    for_s: float


@dataclass(frozen=True, slots=True)
class DiskFlushed:
    """The end of a flush, if commits do not flush by themselves; see `Agreement.before_flush`."""

    progress: Mapping[NodeName, Progress]
    """For each voter, the counters of this member's store that are durable now.

    A voter remembers them, and so notices if this disk is later restored to an older state.
    """


@dataclass(frozen=True, slots=True)
class OwnVote:
    """This member's answer to its own proposer: an effect that comes back as an event.

    This way its vote counts only once it is on disk, like that of any other voter.
    """

    answer: RecordAnswer | Agreed
    before_commit: ClassVar = False


Event = (
    ChangeRequested
    | RangeRequested
    | PeerMessages
    | OwnVote
    | PeerConnected
    | PeerLost
    | FitnessChanged
    | MembersChanged
    | WallClock
    | ProcessPaused
    | ProcessLagged
    | DiskFlushed
)

# Effects -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """A message to queue on the stream to `peer`; it is dropped if there is no stream."""

    peer: NodeName
    message: ValuesMessage
    before_commit: bool = False
    """Whether the message may leave before the commit, as it relies on no unwritten state."""


@dataclass(frozen=True, slots=True)
class ChangeDone:
    """The `answer` of the change with the id `token`; a majority has the result on disk."""

    token: int
    answer: Any
    before_commit: bool = False
    """Whether the client may get the answer without waiting for this member's disk."""


@dataclass(frozen=True, slots=True)
class ChangeFailed:
    """A change has failed: it was not made or, if `error` says so, its outcome is unknown."""

    token: int
    error: ValuesError
    before_commit: ClassVar = True


@dataclass(frozen=True, slots=True)
class KeysStored:
    """This member's records of `keys` have changed, so blocked clients may read them again.

    Such a read has to go through `ChangeRequested` like any other, because the new value may not be
    agreed on yet.
    """

    keys: Sequence[bytes]
    before_commit: ClassVar = False


@dataclass(frozen=True, slots=True)
class KeyExpired:
    """The value of `key` has expired and was deleted; only one member reports that, once."""

    key: bytes
    before_commit: bool = False
    """See `ChangeDone.before_commit`."""


@dataclass(frozen=True, slots=True)
class VotersChanged:
    """A new list of voters, reported for the log and for `status`."""

    number: int
    voters: tuple[Voter, ...]
    is_loss_possible: bool
    """Whether most voters were permanently lost, so that acknowledged values may be lost too."""
    is_left_out: bool
    """Whether this member voted in a cluster that these voters do not know or have given up."""
    is_forgotten: bool = False
    """Whether an operator has given this member up instead, so that its values are set aside."""
    before_commit: ClassVar = False


@dataclass(frozen=True, slots=True)
class PeerBarred:
    """A forgotten voter is back, whose release would revive deleted keys; it may not write."""

    peer: NodeName
    before_commit: ClassVar = False


@dataclass(frozen=True, slots=True)
class StraysOffered:
    """This member has offered the voters all values that it had stored without them."""

    adopted: int
    """How many of the values the voters have adopted."""
    refused: int
    """How many values were refused, because the voters had another one of the key, or the same."""
    before_commit: ClassVar = False


@dataclass(frozen=True, slots=True)
class DiskBehind:
    """A flag to store for the next start: whether this disk may lack acknowledged changes."""

    is_behind: bool
    before_commit: bool


@dataclass(frozen=True, slots=True)
class DiskRestored:
    """The discovery that a disk was restored from a snapshot, reported for the log."""

    peer: NodeName
    is_own: bool
    """Whether it is this member's disk, which `peer` has noticed, or the disk of `peer`."""
    includes_memory: bool = False
    """Whether the snapshot included memory: this very process has passed the check of `peer`
    before.
    """
    before_commit: ClassVar = False


@dataclass(frozen=True, slots=True)
class VotersProven:
    """The current voters, and those of them that have proven their identity.

    See `meshlb.core.membership.majority`, which counts them.
    """

    voters: frozenset[NodeName]
    proven: frozenset[NodeName]
    """The voters that are present with the same store (database) that the list of voters names."""
    before_commit: ClassVar = False


Effect = (
    Send
    | OwnVote
    | ChangeDone
    | ChangeFailed
    | KeysStored
    | KeyExpired
    | VotersChanged
    | VotersProven
    | StraysOffered
    | PeerBarred
    | DiskBehind
    | DiskRestored
)
