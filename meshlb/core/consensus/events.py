"""The events that the agreement on values receives, and the effects that it asks for.

`Agreement(name, records, state, rng, mode=...)` is one state machine for all keys of a node, with
the same interface as the others: `receive(event, now)` and `handle_timer(now)` return effects, and
`next_deadline()` returns when `handle_timer` has something to do. `now` is the monotonic
clock in seconds.

The caller does all I/O, and has to follow these rules:

* *Write, flush, then send*: whatever was put into `RecordStore` and `StateStore` before an effect
  is on disk before the effect is carried out. An effect that is `at_once` depends on none of that,
  and need not wait. Each of the two kinds stays in order.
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
class ChangeAsked:
    """A client's request to apply `change`; its result carries the same `token`.

    A `change` that returns the very object that it was given is a read. It is given None for an
    expired value.

    The agreement puts this very object into the queue of its key, and notes its progress in the
    fields from `deadline` on. So each one is passed only once.
    """

    token: int
    key: bytes
    """The key, which has 1 to `KEY_BYTES_MAX` bytes."""
    change: Change[Any]
    since: Ballot | None = None
    """The version that the value must have; otherwise the answer is a `ChangedError`."""
    is_versioned: bool = False
    """Whether the answer is to be a `VersionedAnswer`."""
    waits_since_ms: int = 0
    """See `meshlb.core.consensus.value.WAITS_SINCE_MS`."""
    base: Ballot | None = None
    """Set when a stray record is offered to the voters: its ballot. The change applies only if they
    still have the attempt that this record builds on, without a later stamp."""
    deadline: float = 0.0
    known_until: float = 0.0
    """Until when the voters keep the tombstones that show whether the change took effect."""
    postponed_s: float = 0.0
    """How far `known_until` was extended because this process was paused or lagged."""
    answer: Any = None
    """The answer from the last time that the change was computed."""
    tried: dict[Ballot, Any] = field(default_factory=dict)
    """The attempts in which the change was proposed, with the answer that belongs to each."""
    changes: int = -1
    """How many changes of the same attempt the answer reflects; -1 if unknown."""

    def outcome(self, stored: Value | None) -> tuple[Value | None, Any]:
        """Return the value that this request makes of `stored`, and its answer; must not raise."""
        return self.change(stored)


@dataclass(frozen=True, slots=True)
class RangeAsked:
    """A request to bring this member up to date on keys that are about to be listed.

    `ChangeDone` says how far it is up to date: to a key, or (None) to the end; a member that
    abstains gets `ListedKeys` instead. If that does not come, since messages may be lost, ask
    again. A `limit` of 0 says that nobody is waiting any longer.
    """

    token: int
    after: bytes | None
    limit: int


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
    knows_abstention: bool = False
    """Whether the stream has the feature ABSTENTION."""
    knows_packed: bool = False
    """Whether the stream has the feature PACKED_BALLOTS."""


@dataclass(frozen=True, slots=True)
class PeerLost:
    """The loss of the stream with `peer`; the last messages to it may not have arrived."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class FitnessChanged:
    """The members that ought not to be waited for, which may include this one; only a hint."""

    unfit: frozenset[NodeName]


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The members as membership sees them, including this node."""

    live: frozenset[NodeName]
    """The members that are ALIVE or SUSPECT, whether synced or not."""
    founders: int
    """How many members a new cluster is to have (protocol/spec/membership.md, "Founding")."""
    may_found: bool
    """Whether there are no voters yet, and most of the `founders` are up and in sync."""
    has_majority: bool
    """Whether most voters have recently confirmed that they hear this node."""
    zones: Mapping[NodeName, str] = field(default_factory=dict)
    """The zone of each live member; empty until all of them have reported theirs."""
    witnesses: frozenset[NodeName] = frozenset()
    """Live members that do nothing but vote."""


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
    """A delay of `for_s`, too short for a `ProcessPaused`; a busy machine causes one after another.

    Report it before anything that arrived during the delay.
    """

    for_s: float


@dataclass(frozen=True, slots=True)
class DiskFlushed:
    """The end of a flush, where commits do not wait for one; see `Agreement.before_flush`."""

    progress: Mapping[NodeName, Progress]


@dataclass(frozen=True, slots=True)
class OwnVote:
    """This member's answer to its own proposer: an effect that comes back as an event.

    This way its vote counts only once it is on disk, like that of any other voter.
    """

    answer: RecordAnswer | Agreed
    at_once: ClassVar = False


Event = (
    ChangeAsked
    | RangeAsked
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
    at_once: bool = False
    """Whether the message reveals nothing of this member that has yet to reach the disk."""


@dataclass(frozen=True, slots=True)
class ChangeDone:
    """The `answer` of the change `token`, which is on the disks of a majority."""

    token: int
    answer: Any
    at_once: bool = False
    """Whether the client may get the answer without waiting for this member's disk."""


@dataclass(frozen=True, slots=True)
class ChangeFailed:
    """The failure of the change `token`: it was not made or, if `error` says so, may have been."""

    token: int
    error: ValuesError
    at_once: ClassVar = True


@dataclass(frozen=True, slots=True)
class Stored:
    """A change of this member's records of `keys`; clients that wait for news of one may read it.

    The read goes through `ChangeAsked`, like any other; the new value may not be agreed on yet.
    """

    keys: Sequence[bytes]
    at_once: ClassVar = False


@dataclass(frozen=True, slots=True)
class Expired:
    """The expiry of the value of `key`, now deleted; one member of the cluster reports it, once."""

    key: bytes
    at_once: bool = False
    """See `ChangeDone.at_once`."""


@dataclass(frozen=True, slots=True)
class VotersChanged:
    """A new list of voters, reported for the log and for `status`."""

    number: int
    voters: tuple[Voter, ...]
    is_loss_possible: bool
    """Whether most voters were permanently lost, so that acknowledged values may be lost too."""
    is_left_out: bool
    """Whether this member voted in a cluster that these voters do not know or have given up."""
    at_once: ClassVar = False


@dataclass(frozen=True, slots=True)
class StraysOffered:
    """The outcome of offering the voters all values that this member had stored without them."""

    taken: int
    refused: int
    """How many values were refused, because the voters had another one of the key, or the same."""
    at_once: ClassVar = False


@dataclass(frozen=True, slots=True)
class DiskBehind:
    """A flag to store for the next start: whether this disk may lack acknowledged changes."""

    is_behind: bool
    at_once: bool


@dataclass(frozen=True, slots=True)
class DiskRestored:
    """The discovery that a disk was restored from a snapshot, reported for the log."""

    peer: NodeName
    is_own: bool
    """Whether it is this member's disk, which `peer` has noticed, or the disk of `peer`."""
    has_memory: bool = False
    """Whether the snapshot included memory: this same process has passed `peer`'s check before."""
    at_once: ClassVar = False


@dataclass(frozen=True, slots=True)
class VotersProven:
    """The current voters, and those that are present with the store id that the list names.

    See `meshlb.core.membership.majority`, which counts them.
    """

    voters: frozenset[NodeName]
    proven: frozenset[NodeName]
    at_once: ClassVar = False


Effect = (
    Send
    | OwnVote
    | ChangeDone
    | ChangeFailed
    | Stored
    | Expired
    | VotersChanged
    | VotersProven
    | StraysOffered
    | DiskBehind
    | DiskRestored
)
