"""The messages by which members agree on replicated values, and the records in them.

Owns the fields of each; `messages` gives them their numbers. Ballots, values and voters are named
tuples, which are sent as they are. Must not know what a member does with a message.

Each key is agreed on separately, as in Paxos: a proposer sends `Prepare` and then `Accept` to the
*voters* (acceptors), and reads with `Look`. An *attempt* is one such round, named by its ballot.
Lists of voters are numbered, and a request's `voters` field has that number. A `store` field is the
random id of a member's data on disk. A *change by a minority* is a write made without a quorum.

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
"""The number of a Prepare, an Accept or a Look, which its sender counts."""


class Ballot(NamedTuple):
    """Orders the attempts to change a value: the greater one wins; no two proposers share one."""

    counter: int
    proposer: int
    """The store of the proposer; see `Voter`. A member that has lost its disk uses no ballot
    again."""
    stamp: int = 0
    """Not 0 for a change by a minority, which is based on the attempt that the other fields
    identify."""


class Value(NamedTuple):
    """The value of a key; `data` is whatever the commands have encoded."""

    data: bytes
    expires_at_ms: int = 0
    """Wall-clock time in milliseconds since 1970; 0 for never. An expired value is treated as
    missing."""


def is_past(expires_at_ms: int, wall_ms: float) -> bool:
    """Return whether a value with this `expires_at_ms` has expired."""
    return 0 < expires_at_ms <= wall_ms


class Voter(NamedTuple):
    """An acceptor: a member with its store. A member that has lost its disk is another acceptor."""

    name: NodeName
    store: int
    """63 random bits, generated with the store; the bit above them marks an outdated voter."""


class Progress(NamedTuple):
    """The counters of a store, which show whether its disk has returned to an older state."""

    store: int
    """See `Voter`; 0 if the sender says nothing of its progress."""
    series: int
    """A random number for this run of `changes`, which releases up to 0.3.1 do not keep; 0 if the
    sender has not counted for the receiver."""
    changes: int
    """A count that grows after records have changed."""
    number: int
    """The number of its list of voters."""
    floor: int
    """The greatest counter in a ballot of the records that it has removed."""


NO_PROGRESS: Final = Progress(0, 0, 0, 0, 0)


class KeyBallot(NamedTuple):
    """The attempt in which the value of a key was accepted."""

    key: ValueKey
    accepted: Ballot


class KeyRecord(NamedTuple):
    """What an acceptor has accepted for a key."""

    key: ValueKey
    accepted: Ballot
    value: Value | None
    earlier: tuple[Ballot, ...]


@dataclass(frozen=True, slots=True)
class Prepare:
    """Asks an acceptor to reject attempts below `ballot`, and to tell what it has accepted."""

    request: int
    voters: int
    """The number of the list of voters by which the sender counts the answers."""
    key: ValueKey
    ballot: Ballot
    known: Ballot
    """The answer has the value only if the acceptor has accepted another attempt than this one."""


@dataclass(frozen=True, slots=True)
class Accept:
    """Asks an acceptor to accept `value`, and to promise the next ballot to the same proposer."""

    request: int
    voters: int
    key: ValueKey
    ballot: Ballot
    value: Value | None
    earlier: tuple[Ballot, ...]
    """The attempts that `value` builds on; see `Record.earlier`."""


@dataclass(frozen=True, slots=True)
class Look:
    """Asks what an acceptor has accepted; `known` is as in Prepare."""

    request: int
    voters: int
    key: ValueKey
    known: Ballot


class Vote(enum.IntEnum):
    """The answer of an acceptor to a request."""

    DONE = 0
    OUTBID = 1
    """It has promised a greater ballot, which is in the answer."""
    OTHER_VOTERS = 2
    """It knows a list of voters with another number, and has sent a VotersState before the
    answer."""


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
    """In the answer to a Prepare: how long the member that made the attempt `accepted` may return
    its value without asking. Until then, this promise is valid only together with one of that
    member."""


@dataclass(frozen=True, slots=True)
class Agreed:
    """The answer to several requests at once, if it tells their sender nothing new.

    For an Accept: it was accepted. For a Look: the voter has accepted the ballot `known`, and has
    promised none but this one or the next one of the same proposer.
    """

    requests: tuple[RequestNumber, ...]


@dataclass(frozen=True, slots=True)
class VotersState:
    """The list of voters that the sender knows, and the sender as an acceptor.

    Sent on each new stream, and whenever a part of it changes.
    """

    number: int
    """Counts the lists; 0 with no voters if the sender knows none."""
    origin: int
    """63 random bits, generated with the first list and whenever a majority was lost permanently: a
    voter that was away at that time has values that the others may not know."""
    voters: tuple[Voter, ...]
    store: int
    """The sender's own store; see `Voter`. 0 if the sender could not vote."""
    is_whole: bool
    """Whether the sender has everything that was agreed on under earlier lists."""
    has_majority: bool = False
    """Whether the sender is in the majority of these voters."""
    ancestors: tuple[int, ...] = ()
    """The origins of the lists that this one descends from, the latest first."""
    former: int = 0
    """The store of a voter that this member was under another name; 0 if there is none."""
    successor: int = 0
    """The store with which the sender votes in place of `former` or of its restored store, with
    its records; 0 if these are gone."""
    is_restored: bool = False
    """Whether the sender has given up its vote because its disk had gone back in time."""
    progress: Progress = NO_PROGRESS
    """The present progress of the sender's store."""
    flushed: Progress = NO_PROGRESS
    """As much of that progress as survives a power cut; the receiver remembers it."""
    remembered: tuple[Progress, ...] = ()
    """What the sender remembers of the stores that the receiver has had."""


@dataclass(frozen=True, slots=True)
class RecordsPull:
    """Asks a voter for the records of a range of keys that are newer than those of the sender.

    The range begins after `after`, or with the first key; it ends with `upto`, or with the last
    key.
    """

    request: int
    voters: int
    after: ValueKey | None
    upto: ValueKey | None
    known: tuple[KeyBallot, ...]
    """Everything that the sender has in this range, unless `packed` has that."""
    packed: tuple[PackedBallot, ...] = ()
    """The same in a form that needs no decoding; only with the feature PACKED_BALLOTS."""


@dataclass(frozen=True, slots=True)
class Records:
    """The changes of a minority (`request` is 0), or the answer to a RecordsPull."""

    request: int
    upto: ValueKey | None
    """The last key that the answer covers; None if it covers all further keys."""
    records: tuple[KeyRecord, ...]


@dataclass(frozen=True, slots=True)
class DeletionsCheck:
    """Asks a voter which of these deletions it knows as the latest change of the key."""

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
    """All voters know these deletions, so none has to remember them any longer."""

    voters: int
    deletions: tuple[KeyBallot, ...]


@dataclass(frozen=True, slots=True)
class LeaseAsk:
    """Asks a voter for a lease on the values that the sender wrote last."""

    request: int
    voters: int


@dataclass(frozen=True, slots=True)
class Lease:
    """Grants what a LeaseAsk asks for; the lease begins when that request was sent."""

    request: int


@dataclass(frozen=True, slots=True)
class LeaseEnd:
    """Ends the sender's lease for `key`, because another member is about to write it."""

    key: ValueKey


@dataclass(frozen=True, slots=True)
class ValuesPart:
    """A part of one of these messages that does not fit into a frame; parts are sent in order."""

    data: bytes
    is_last: bool


@dataclass(frozen=True, slots=True)
class Abstention:
    """Says that the sender stops voting on changes, as when its disk is full, or votes again."""

    abstains: bool
    takes_records: bool
    """Whether the sender still stores the changes of a minority."""


@dataclass(frozen=True, slots=True)
class DelegateAsk:
    """Asks a voter to read or to replace a value for the sender, which abstains."""

    request: int
    key: ValueKey
    sent_at_ms: int
    """The time by the cluster's clock."""
    since: Ballot | None
    """The version to replace with `value`; None for a read."""
    has_value: bool
    """Whether that version had a value, which may have expired since."""
    value: Value | None


class DelegateResult(enum.IntEnum):
    """What has become of a DelegateAsk."""

    DONE = 0
    CHANGED = 1
    """The value is not the one that the sender has read; nothing was changed."""
    REFUSED = 2
    """Nothing was changed, for another reason."""
    UNKNOWN = 3


@dataclass(frozen=True, slots=True)
class DelegateAnswer:
    """The answer to a DelegateAsk."""

    request: int
    result: DelegateResult
    version: Ballot | None
    """The version after the request; None if the value was changed right afterwards."""
    value: Value | None
    """The value that a read has found."""
    is_alone: bool
    """Whether the sender has answered without a majority."""
    size_bytes: int
    """The size of all values and their keys at the sender."""


AbstentionMessage = Abstention | DelegateAsk | DelegateAnswer
"""The messages of the feature ABSTENTION."""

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
