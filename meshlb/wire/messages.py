"""The messages that members exchange, as frozen values; `codec` converts them to bytes.

Owns the fields of each message and record, and the number of each message. The types of the fields
are the schema: `schema` reads the annotations, and a test compares them with
`protocol/messages.toml`. Must not know what a member does with a message. Times are durations,
never clock readings. No value shows a secret in its repr.

Spec: protocol/messages.toml; protocol/spec/messages.md.
"""

import enum
from dataclasses import field
from typing import Final, NewType

from meshlb.model import (
    Address,
    BackendName,
    BackendState,
    BootId,
    ClusterSecret,
    HashKey,
    KeyId,
    KeySource,
    MemberState,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.records import dataclass
from meshlb.wire import values
from meshlb.wire.values import ValuesMessage

# Membership --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MemberUpdate:
    """The report of `reporter` about one member; merged by (incarnation, boot_id, state)."""

    name: NodeName
    address: Address
    boot_id: BootId
    incarnation: int
    state: MemberState
    synced: bool
    """Whether the member holds the whole table and may own slots."""
    reporter: NodeName
    version_min: int = 0
    """The versions that the member speaks; see protocol/spec/messages.md."""
    version_max: int = 0
    features: int = 0


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks `target` whether it is alive; the answer is an Ack with the same `seq`.

    Sent in a datagram or on a stream.
    """

    seq: int
    target: NodeName


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Asks the receiver to ping `target` at `address`, and to pass on its Ack or send a Nack."""

    seq: int
    target: NodeName
    address: Address


@dataclass(frozen=True, slots=True)
class Ack:
    """The answer to a Ping or to a successful PingRequest."""

    seq: int


@dataclass(frozen=True, slots=True)
class Nack:
    """The answer to a PingRequest whose target did not reply; the helper itself is alive."""

    seq: int


@dataclass(frozen=True, slots=True)
class PushPull:
    """The sender's whole view; `wants_reply` asks for the receiver's. Stream only."""

    members: tuple[MemberUpdate, ...]
    wants_reply: bool
    is_quorate: bool = False
    """Whether the sender has been in the majority, or has met a member that was. If so, the
    cluster has no other members."""
    replaced: tuple[NodeName, ...] = ()
    """Dead members that newcomers have replaced, and that are no longer counted."""


@dataclass(frozen=True, slots=True)
class Challenge:
    """Asks the receiver to prove that its datagrams are not recordings. Datagram only."""

    nonce: int


@dataclass(frozen=True, slots=True)
class ChallengeAnswer:
    """The nonce of a Challenge, sealed by the challenged member. Datagram only."""

    nonce: int


# The agreement on pins ---------------------------------------------------------------------


class Rank(enum.IntEnum):
    """How firmly a pin was made; the higher rank wins a merge."""

    PROVISIONAL = 0
    MINORITY = 1
    QUORATE = 2


@dataclass(frozen=True, slots=True)
class PinRecord:
    """A pin with its key, as it is sent. A tombstone has an empty backend."""

    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    epoch: int
    rank: Rank
    stamp_ms: int
    """Orders pins. The node that made the pin took it from its hybrid logical clock. A merge never
    reads it as a time; people see it as the wall-clock time of the pin."""
    claimer: NodeName
    """The node whose client asked for the pin."""
    expires_in_ms: int
    """The rest of the pin's idle lifetime when the message is sent."""
    ends_in_ms: int
    """The rest of the pin's absolute lifetime (`max_age`), at least 1; 0 if it has none."""


@dataclass(frozen=True, slots=True)
class Claim:
    """Asks the primary of `key` for its pin; `backend` is what the claimer proposes.

    `moved_from` names the backend that the claimer found unusable, pinned under
    `moved_from_epoch`; it is empty for a first claim.
    """

    request: int
    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    ttl_ms: int
    max_age_ms: int
    """The longest lifetime of the pin, even if it is used; 0 if there is no limit."""
    moved_from: BackendName
    moved_from_epoch: int
    hedged: bool
    """Whether the claim went to the backup because the primary did not answer."""


class Verdict(enum.IntEnum):
    """The answer to a Claim or a Replicate."""

    DONE = 0
    EXISTS = 1
    """There is a live pin already, which is in the answer."""
    FENCED = 2
    """According to its own view, the answering member is not the one to ask."""
    NOT_READY = 3
    """The answering member cannot decide yet; ask again."""


@dataclass(frozen=True, slots=True)
class ClaimAnswer:
    """The answer to a Claim; `pin` is present for DONE and EXISTS."""

    request: int
    verdict: Verdict
    pin: PinRecord | None


@dataclass(frozen=True, slots=True)
class Replicate:
    """The primary asks the backup to hold `pin` before the primary confirms it."""

    request: int
    view_id: int
    pin: PinRecord


@dataclass(frozen=True, slots=True)
class ReplicateAnswer:
    """The backup's answer; for EXISTS, `pin` is the one that the backup knows."""

    request: int
    verdict: Verdict
    pin: PinRecord | None


@dataclass(frozen=True, slots=True)
class ViewMarker:
    """The sender's ownership view is `view_id`; it has sent all pins that it confirmed before."""

    view_id: int


# Replication -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Delta:
    """The sender's replication log after `after_seq`, up to and including `upto_seq`.

    Entries that a later one supersedes are left out. A receiver that has not merged everything up
    to `after_seq` pulls the table. Only a member that leaves needs a DeltaAck, and sets
    `wants_ack`.
    """

    boot_id: BootId
    after_seq: int
    upto_seq: int
    pins: tuple[PinRecord, ...]
    wants_ack: bool = True


@dataclass(frozen=True, slots=True)
class DeltaAck:
    """The sender has merged all entries of the receiver's log up to and including `seq`.

    Also the first message about pins on a new stream: the log continues after `seq`. If `boot_id`
    is 0 or not that of the receiver, the sender has nothing of its log yet.
    """

    boot_id: BootId
    seq: int


@dataclass(frozen=True, slots=True)
class PullRequest:
    """Asks for the whole table in PullChunks, or with `packed` in TableRuns if both sides can."""

    request: int
    packed: bool = False


@dataclass(frozen=True, slots=True)
class PullChunk:
    """A part of the table; the last one has `last` set."""

    request: int
    pins: tuple[PinRecord, ...]
    last: bool


Hash64 = NewType("Hash64", int)
"""The hash of one record, or the XOR of the hashes of many; see protocol/spec/replication.md."""

RunName = NewType("RunName", str)
"""The name of a pool, a backend or a node; packed records refer to it by its number."""

PackedPins = NewType("PackedPins", bytes)
"""Records of 39 bytes in ascending order of their keys."""

PackedEnds = NewType("PackedEnds", bytes)
"""For each packed record with an absolute end: its place in the run, and the end, in 8 bytes."""


@dataclass(frozen=True, slots=True)
class TableRun:
    """A part of the table with thousands of pins at once; the last one has `last` set."""

    request: int
    now_ms: int
    """The sender's clock, to which the lifetimes in this run refer."""
    stamp_ms: int
    """The last stamp that the sender knows."""
    names: tuple[RunName, ...]
    """The names that earlier runs did not have; the numbers continue after theirs."""
    records: PackedPins
    ends: PackedEnds
    sums: tuple[Hash64, ...]
    """The checksums of the buckets that end in this run, in order; empty if the sender does not
    have them."""
    last: bool


# Repair ------------------------------------------------------------------------------------


BucketNumber = NewType("BucketNumber", int)
"""The first 12 bits of the keys of one bucket, 0 to 4,095."""


@dataclass(frozen=True, slots=True)
class Position:
    """How far the sender has merged the log of `origin`."""

    origin: NodeName
    boot_id: BootId
    seq: int


@dataclass(frozen=True, slots=True)
class Digest:
    """Where the sender's log ends, what it has merged of others' logs, and the sum of its table.

    The sender has sent all of its log up to `seq` on this stream. `positions` has those that are
    new since the last Digest on the stream.
    """

    boot_id: BootId
    seq: int
    table: int | None
    """The XOR of the hashes of all records; None until the sender has read its disk."""
    positions: tuple[Position, ...]


@dataclass(frozen=True, slots=True)
class BucketHashes:
    """Asks the receiver to compare its table: the sender's 4,096 bucket checksums, in order."""

    request: int
    hashes: tuple[Hash64, ...]


@dataclass(frozen=True, slots=True)
class BucketsDiffering:
    """Buckets that differ, each with the sum of the answering member's live records in it."""

    request: int
    buckets: tuple[BucketNumber, ...]
    hashes: tuple[Hash64, ...]
    last: bool


@dataclass(frozen=True, slots=True)
class KeyHash:
    """The key and the hash of one live record."""

    key: SessionKey
    hash: Hash64


@dataclass(frozen=True, slots=True)
class BucketKeys:
    """All live records of the asking member whose keys are from `first` to `final`."""

    request: int
    first: SessionKey
    final: SessionKey
    keys: tuple[KeyHash, ...]
    last: bool
    """Whether the asking member has nothing more to compare."""


@dataclass(frozen=True, slots=True)
class BucketPins:
    """What differs in the range of a BucketKeys: the answerer's pins, and keys that it lacks."""

    request: int
    pins: tuple[PinRecord, ...]
    wanted: tuple[SessionKey, ...]
    last: bool
    """Whether the range of the BucketKeys is finished."""


# Overrides ---------------------------------------------------------------------------------


Payload = NewType("Payload", bytes)
"""At most 16 KiB, which only the code of a topic or of a setting understands."""


@dataclass(frozen=True, slots=True)
class BackendOverride:
    """An operator's override of a backend state, cluster-wide; the greatest (stamp_ms, by) wins."""

    pool: PoolName
    backend: BackendName
    state: BackendState
    stamp_ms: int
    by: NodeName


@dataclass(frozen=True, slots=True)
class SettingOverride:
    """An operator's override of a setting, cluster-wide; the greatest (stamp_ms, by) wins."""

    setting: str
    scope: str
    name: str
    """With `scope`, whose setting it is: for a weight, the pool and the backend."""
    value: Payload
    """The packed value; empty if the configuration applies again."""
    stamp_ms: int
    by: NodeName


Override = BackendOverride | SettingOverride


# The secrets of the cluster ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class InstalledKey:
    """An operator's override: every member must hold this secret, whatever its file lists."""

    secret: ClusterSecret = field(repr=False)
    stamp_ms: int
    by: NodeName


@dataclass(frozen=True, slots=True)
class KeyOverride:
    """An operator's override of the secret `key_id`; the greatest (stamp_ms, by) wins."""

    key_id: KeyId
    stamp_ms: int
    by: NodeName


@dataclass(frozen=True, slots=True)
class CookieKey:
    """All that remains of a replaced secret: the key that opens its cookies."""

    key: bytes = field(repr=False)
    until_s: int
    """When the secret was replaced, by the cluster's clock; none of its cookies is younger."""


@dataclass(frozen=True, slots=True)
class KeyringState:
    """All that the sender knows of the cluster's secrets, and which of them it holds and uses.

    The first message on a new stream, sent again after each change. `held`, `sealing` and `in_file`
    are only about the sender; the receiver merges all other fields.
    """

    installed: tuple[InstalledKey, ...]
    removed: tuple[KeyOverride, ...]
    use: KeyOverride | None
    """Which secret seals; None if no operator has chosen one, so that each node uses its first
    secret."""
    held: tuple[KeyId, ...]
    sealing: KeyId
    hash_key: HashKey = field(repr=False)
    hash_key_born_ms: int
    """When a cluster first used `hash_key`; 0 if none has yet. The oldest hash key stays."""
    cookie_keys: tuple[CookieKey, ...] = ()
    in_file: tuple[KeyId, ...] = ()
    """The secrets with which the sender would start if it lost its `data_dir`."""


# Broadcasts --------------------------------------------------------------------------------


TopicName = NewType("TopicName", str)
"""The subject of a broadcast; each topic has a handler."""

POSTED: Final = 0
"""The number of a broadcast that nobody acknowledges."""


@dataclass(frozen=True, slots=True)
class Broadcast:
    """A payload for every member, which sends a BroadcastAck once it has handled it."""

    number: int
    """Counts the broadcasts of this boot of the sender. Except for `POSTED`, a repeated number
    means a repeated broadcast."""
    topic: TopicName
    payload: Payload


@dataclass(frozen=True, slots=True)
class BroadcastAck:
    """The sender has handled the broadcast `number`."""

    number: int


# Numbers and carriers ----------------------------------------------------------------------


TYPE_IDS: dict[int, type] = {
    1: Ping,
    2: PingRequest,
    3: Ack,
    4: Nack,
    5: MemberUpdate,
    6: PushPull,
    7: Challenge,
    8: ChallengeAnswer,
    16: Claim,
    17: ClaimAnswer,
    18: Replicate,
    19: ReplicateAnswer,
    20: Delta,
    21: DeltaAck,
    22: PullRequest,
    23: PullChunk,
    24: ViewMarker,
    25: BackendOverride,
    26: KeyringState,
    27: TableRun,
    28: SettingOverride,
    32: Digest,
    33: BucketHashes,
    34: BucketsDiffering,
    35: BucketKeys,
    36: BucketPins,
    40: Broadcast,
    41: BroadcastAck,
    48: values.VotersState,
    49: values.Prepare,
    50: values.Accept,
    51: values.Look,
    52: values.RecordAnswer,
    53: values.RecordsPull,
    54: values.Records,
    55: values.DeletionsCheck,
    56: values.DeletionsKnown,
    57: values.Forget,
    58: values.ValuesPart,
    59: values.Agreed,
    60: values.LeaseAsk,
    61: values.Lease,
    62: values.LeaseEnd,
    63: values.Abstention,
    64: values.DelegateAsk,
    65: values.DelegateAnswer,
}
"""The number with which each message begins on the wire."""

Message = (
    Ping
    | PingRequest
    | Ack
    | Nack
    | MemberUpdate
    | PushPull
    | Challenge
    | ChallengeAnswer
    | Claim
    | ClaimAnswer
    | Replicate
    | ReplicateAnswer
    | Delta
    | DeltaAck
    | PullRequest
    | PullChunk
    | TableRun
    | ViewMarker
    | BackendOverride
    | SettingOverride
    | KeyringState
    | Digest
    | BucketHashes
    | BucketsDiffering
    | BucketKeys
    | BucketPins
    | Broadcast
    | BroadcastAck
    | ValuesMessage
)

DATAGRAM_ONLY: frozenset[type] = frozenset({PingRequest, Nack, Challenge, ChallengeAnswer})

DATAGRAM_MESSAGES: frozenset[type] = DATAGRAM_ONLY | {Ping, Ack, MemberUpdate, Broadcast}
"""The messages that may travel in a datagram."""

STREAM_MESSAGES: frozenset[type] = frozenset(TYPE_IDS.values()) - DATAGRAM_ONLY
"""The messages that may travel on a stream."""
