"""Defines the messages by which members agree on replicated values, such as Redis keys.

This module has the fields of these messages and of the records in them; `messages` assigns their
type ids. It must not know what a member does with a message. Ballots, values and voters are named
tuples, which msgpack sends as they are.

Each key is agreed on separately, by CASPaxos. To write, a proposer sends `Prepare` and then
`Accept` to the voters, which are the acceptors of Paxos. To read, it sends `Look`. Each round is
identified by its ballot. If the cluster is configured to stay available, a member that is cut off
from the majority still writes, without a quorum; this is called a minority write.

Some field names recur. `request` is a number that the answer repeats. `voters`, in a request, is
the version number of the sender's list of voters. `store` is the random id of a member's data on
disk.

Spec: protocol/messages.toml; protocol/spec/values.md.
"""

import enum
from typing import Final, NamedTuple, NewType

from meshlb.model import NodeName
from meshlb.records import dataclass

PackedBallot = NewType("PackedBallot", bytes)
"""An accepted ballot in MessagePack, followed by its key."""

ValueKey = NewType("ValueKey", bytes)
"""The key of a replicated value."""


RequestNumber = NewType("RequestNumber", int)
"""The number that the sender has given to a Prepare, an Accept or a Look."""


class Ballot(NamedTuple):
    """A Paxos ballot. The greater one wins, and no two proposers use the same one."""

    counter: int
    proposer: int
    """The id of the proposer's store; see `Voter`.

    A member that has lost its disk gets a new id, and so does not reuse a ballot.
    """
    stamp: int = 0
    """A timestamp for a minority write, and otherwise 0.

    In a minority write, the other fields are the ballot of the record that was overwritten.
    """


class Value(NamedTuple):
    """The value of a key. `data` is opaque here; the commands that use the key encode it."""

    data: bytes
    expires_at_ms: int = 0
    """Wall-clock time in milliseconds since 1970; 0 for never. An expired value is treated as
    missing."""


def is_past(expires_at_ms: int, wall_ms: float) -> bool:
    """Return whether a value with this `expires_at_ms` has expired."""
    return 0 < expires_at_ms <= wall_ms


class Voter(NamedTuple):
    """A Paxos acceptor: a member together with the id of its data on disk.

    A member that has lost its disk counts as a different acceptor.
    """

    name: NodeName
    store: int
    """The id of the member's store: 63 random bits, generated when the store is created.

    Bit 63 marks an outdated voter, which has been away, and must discard its records to vote again.
    """


class Progress(NamedTuple):
    """The counters of a voter's store, which reveal that its disk was restored to an older state.

    Peers remember them. If they ever go backwards, the voter may have forgotten its promises.
    """

    store: int
    """The id of the store; see `Voter`. It is 0 if the sender reports no progress."""
    series: int
    """A random id for the current count in `changes`; 0 if the sender has none for the receiver.

    The count begins again under a new id if it was lost, or if the member was renamed.
    """
    changes: int
    """A count that grows after records have changed."""
    number: int
    """The version number of the store's list of voters."""
    floor: int
    """The greatest ballot counter among the records that the store has removed."""


NO_PROGRESS: Final = Progress(0, 0, 0, 0, 0)


class PairReport(NamedTuple):
    """What one of two voters tells the other about the casting vote, which may decide alone."""

    turn: int
    """How often the vote was passed on under this list; the first voter has it if that is even."""
    spell: int
    """A count that grows when the sender begins or ends to decide alone. It is 0 only in releases
    up to 0.10.0, which lack the casting vote.
    """
    copied_spell: int
    """The receiver's `spell` in which the sender has compared all records on this stream, or 0."""
    is_unfit: bool
    """Whether the sender may be slow, so that it ought not to have the vote."""
    is_leaving: bool
    """Whether the sender is shutting down or upgrading, so that it must not get the vote."""
    knows_of_leaving: bool
    """Whether the sender has got the receiver's `is_leaving`."""


NO_PAIR_REPORT: Final = PairReport(
    0, 0, 0, is_unfit=False, is_leaving=False, knows_of_leaving=False
)


class KeyBallot(NamedTuple):
    """A key, with the ballot under which its value was accepted."""

    key: ValueKey
    accepted: Ballot


class KeyRecord(NamedTuple):
    """The state that a voter has accepted for a key."""

    key: ValueKey
    accepted: Ballot
    value: Value | None
    """The value; None if the key was deleted."""
    earlier: tuple[Ballot, ...]
    """The ballots of the earlier writes that `value` builds on, as in Accept."""


@dataclass(frozen=True, slots=True)
class Prepare:
    """Phase 1 of Paxos: asks a voter to reject lower ballots, and to report what it accepted."""

    request: int
    voters: int
    """The version number of the list of voters in which the sender needs a majority."""
    key: ValueKey
    ballot: Ballot
    known: Ballot
    """The ballot whose value the sender has. If the voter's is the same, it omits the value."""


@dataclass(frozen=True, slots=True)
class Accept:
    """Phase 2 of Paxos: asks a voter to accept `value`, which is None for a deletion.

    The voter also promises the next ballot to the same proposer, whose next write then needs no
    Prepare.
    """

    request: int
    voters: int
    key: ValueKey
    ballot: Ballot
    value: Value | None
    earlier: tuple[Ballot, ...]
    """The ballots of the earlier writes that `value` builds on.

    They show a proposer whose answers were lost whether its write took effect.
    """


@dataclass(frozen=True, slots=True)
class Look:
    """A read: asks a voter what it has accepted, without a promise. `known` is as in Prepare."""

    request: int
    voters: int
    key: ValueKey
    known: Ballot


class Vote(enum.IntEnum):
    """A voter's decision on a Prepare, an Accept or a Look."""

    DONE = 0
    OUTBID = 1
    """The voter has promised a greater ballot, which is in the answer."""
    OTHER_VOTERS = 2
    """The voter has another version of the list of voters, and has just sent its VotersState."""


@dataclass(frozen=True, slots=True)
class RecordAnswer:
    """The answer to a Prepare, an Accept or a Look."""

    request: int
    vote: Vote
    promised: Ballot
    accepted: Ballot
    value: Value | None
    earlier: tuple[Ballot, ...]
    leased_ms: int = 0
    """In the answer to a Prepare, the time left of the read lease of the key's last writer.

    That is the proposer of `accepted`, which may answer reads without asking the voters for so
    long. Until then, this promise is valid only together with a promise from that member.
    """


@dataclass(frozen=True, slots=True)
class Agreed:
    """A short positive answer to several requests at once, if it tells their sender nothing new.

    For an Accept it means that the value was accepted. For a Look it means that the voter has
    accepted the ballot `known`, and has promised only that ballot or the next one of the same
    proposer.
    """

    requests: tuple[RequestNumber, ...]


@dataclass(frozen=True, slots=True)
class VotersState:
    """The list of voters that the sender knows, and the sender's own state as a voter.

    It is sent on each new stream, and whenever a part of it changes.
    """

    number: int
    """The version number of the list. If the sender knows none, it is 0 and `voters` is empty."""
    origin: int
    """The id of the cluster: 63 random bits, generated with the first list of voters.

    It is generated again whenever a majority has been lost permanently, because a voter that was
    away at that time has values that the others may not know.
    """
    voters: tuple[Voter, ...]
    store: int
    """The id of the sender's own store; see `Voter`. It is 0 if the sender could not vote."""
    is_whole: bool
    """Whether the sender has caught up with everything that was agreed on under earlier lists."""
    has_majority: bool = False
    """Whether the sender is in the majority of these voters."""
    ancestors: tuple[int, ...] = ()
    """The origins of the lists that this one descends from, the latest first."""
    former: int = 0
    """If the sender has been renamed, the id of the store that it voted with before; else 0."""
    successor: int = 0
    """The new id of the sender's store, after a rename (`former`) or a restore of its disk.

    The sender votes under this id with the records of the old store. It is 0 if these are gone.
    """
    is_restored: bool = False
    """Whether the sender has given up its vote because its disk was restored to an older state."""
    progress: Progress = NO_PROGRESS
    """The present progress of the sender's store."""
    flushed: Progress = NO_PROGRESS
    """The part of that progress which survives a power cut. The receiver remembers it."""
    remembered: tuple[Progress, ...] = ()
    """The `flushed` progress that the sender remembers for each store that the receiver has had."""
    peers: tuple[NodeName, ...] = ()
    """The voters to which the sender has a stream."""
    pair: PairReport = NO_PAIR_REPORT
    """The sender's part in the casting vote; it matters only under a list of two voters."""
    forgotten: tuple[int, ...] = ()
    """The stores of the voters that operators have given up, the latest last."""
    has_client_keys: bool = False
    """Whether a client has ever stored a key in the sender's cluster."""


@dataclass(frozen=True, slots=True)
class RecordsPull:
    """Asks a voter for those records in a range of keys that are newer than the sender's.

    The range begins after `after`, or with the first key if that is None. It ends with `upto`, or
    with the last key if that is None.
    """

    request: int
    voters: int
    after: ValueKey | None
    upto: ValueKey | None
    known: tuple[KeyBallot, ...]
    """The keys and ballots that the sender has in this range, unless they are in `packed`."""
    packed: tuple[PackedBallot, ...] = ()
    """The same as `known`, in a form that needs no decoding; needs the feature PACKED_BALLOTS."""


@dataclass(frozen=True, slots=True)
class Records:
    """The answer to a RecordsPull, or, if `request` is 0, an announcement of minority writes."""

    request: int
    upto: ValueKey | None
    """The last key that the answer covers; None if it covers all further keys."""
    records: tuple[KeyRecord, ...]


@dataclass(frozen=True, slots=True)
class DeletionsCheck:
    """Asks a voter which of these deletions it knows as the latest change of their keys.

    A deletion is kept as a tombstone until all voters know it. A Forget then removes it.
    """

    request: int
    voters: int
    deletions: tuple[KeyBallot, ...]


@dataclass(frozen=True, slots=True)
class DeletionsKnown:
    """The answer to a DeletionsCheck."""

    request: int
    deletions: tuple[KeyBallot, ...]


@dataclass(frozen=True, slots=True)
class Forget:
    """Tells a voter that all voters know these deletions, so that it can drop their tombstones."""

    voters: int
    deletions: tuple[KeyBallot, ...]


@dataclass(frozen=True, slots=True)
class LeaseAsk:
    """Asks a voter for a read lease on the values that the sender was the last to write.

    With leases from a majority, the sender can answer reads of these values locally.
    """

    request: int
    voters: int


@dataclass(frozen=True, slots=True)
class Lease:
    """Grants the lease of a LeaseAsk. The lease counts from the time when that request was sent."""

    request: int


@dataclass(frozen=True, slots=True)
class LeaseEnd:
    """Revokes the lease that the sender has granted for `key`, which another member will write."""

    key: ValueKey


@dataclass(frozen=True, slots=True)
class ValuesPart:
    """A fragment of a message whose value is too large for a frame. Fragments are sent in order."""

    data: bytes
    is_last: bool


@dataclass(frozen=True, slots=True)
class Abstention:
    """Announces that the sender stops voting, for example because its disk is full, or resumes."""

    abstains: bool
    takes_records: bool
    """Whether the sender still stores the minority writes of other members."""


@dataclass(frozen=True, slots=True)
class DelegateAsk:
    """Asks a voter to read or to replace a value for the sender, which has stopped voting."""

    request: int
    key: ValueKey
    sent_at_ms: int
    """The time on the cluster's clock, by which the voter refuses a request that is too old."""
    since: Ballot | None
    """For a compare-and-swap, the version that `value` should replace; None for a read."""
    has_value: bool
    """Whether the key had a value in that version, although it may have expired by now."""
    value: Value | None


class DelegateResult(enum.IntEnum):
    """The outcome of a DelegateAsk."""

    DONE = 0
    CHANGED = 1
    """The value is not the one that the sender has read; nothing was changed."""
    REFUSED = 2
    """Nothing was changed, for another reason."""
    UNKNOWN = 3
    """The value may or may not have been changed."""


@dataclass(frozen=True, slots=True)
class DelegateAnswer:
    """The answer to a DelegateAsk."""

    request: int
    result: DelegateResult
    version: Ballot | None
    """The key's version after the request; None if the value was changed again right afterwards."""
    value: Value | None
    """The value that a read has found."""
    is_alone: bool
    """Whether the sender has answered without a majority."""
    size_bytes: int
    """The total size of all values and their keys at the sender."""


AbstentionMessage = Abstention | DelegateAsk | DelegateAnswer
"""The messages that are sent only to members that announce the feature ABSTENTION."""

ValuesMessage = (
    Prepare
    | Accept
    | Look
    | RecordAnswer
    | Agreed
    | VotersState
    | RecordsPull
    | Records
    | DeletionsCheck
    | DeletionsKnown
    | Forget
    | LeaseAsk
    | Lease
    | LeaseEnd
    | ValuesPart
    | AbstentionMessage
)
"""Every message about replicated values."""
