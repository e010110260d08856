"""Defines the messages that cluster members exchange; `codec` converts them to bytes.

This module has the fields of each message and record, and the type id of each message. It must not
know what a member does with a message. The types of the fields are the schema: `schema` reads the
annotations, and a test compares them with `protocol/messages.toml`.

Some field names recur. `request` is a number that the requester chooses and the answer repeats.
`boot_id` is a random number that a node draws each time it starts. `stamp_ms` is a timestamp that
orders conflicting changes. Lifetimes are sent as durations, not as clock readings, except where a
field says otherwise. No message shows a secret in its repr.

A message travels in a UDP datagram, or on a stream, the TCP connection between two members.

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
    """A SWIM gossip item, in which `reporter` reports the state of the member `name`.

    Conflicting reports about a member are merged by (incarnation, boot_id, state).
    """

    name: NodeName
    address: Address
    boot_id: BootId
    incarnation: int
    """A number that the member raises to refute a suspicion that it is dead."""
    state: MemberState
    synced: bool
    """Whether the member holds the whole stick table, and so may own slots (ranges of its keys)."""
    reporter: NodeName
    version_min: int = 0
    """The lowest protocol version that the member speaks; see protocol/spec/messages.md."""
    version_max: int = 0
    features: int = 0
    """The member's `Feature` bits.

    The highest 16 bits (from `TERM_SHIFT`) are a counter that rises, for example, when it gives up
    its slots or takes them back.
    """


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks `target` whether it is alive. The answer is an Ack with the same `seq`.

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
    """The answer to a PingRequest whose target did not reply. It shows that the sender is alive."""

    seq: int


@dataclass(frozen=True, slots=True)
class PushPull:
    """All members that the sender knows; `wants_reply` asks for the receiver's. Stream only."""

    members: tuple[MemberUpdate, ...]
    wants_reply: bool
    is_quorate: bool = False
    """Whether the sender has been in the majority, or has met a member that was.

    If so, `members` is complete: the cluster has no other members.
    """
    replaced: tuple[NodeName, ...] = ()
    """The dead members that new members have replaced, and that are no longer counted."""


@dataclass(frozen=True, slots=True)
class Challenge:
    """Asks the receiver to prove that its datagrams are not replayed. Datagram only."""

    nonce: int


@dataclass(frozen=True, slots=True)
class ChallengeAnswer:
    """The nonce of a Challenge, sent back encrypted by the challenged member. Datagram only."""

    nonce: int


# The agreement on pins ---------------------------------------------------------------------
#
# A pin binds a session key to a backend. Two members agree on the new pins of a key: its primary
# and its backup. Spec: protocol/spec/pins.md.


class Rank(enum.IntEnum):
    """Who has agreed on a pin. Of two pins of the same epoch, the one with the higher rank wins."""

    PROVISIONAL = 0
    """A single node has made the pin, without agreement."""
    MINORITY = 1
    """Nodes on the minority side of a partition have agreed on the pin."""
    QUORATE = 2
    """Nodes of the majority have agreed on the pin."""


@dataclass(frozen=True, slots=True)
class PinRecord:
    """A pin with its key, as it is sent. The tombstone of a removed pin has an empty backend."""

    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    """The part of the request that the session key came from, such as a cookie."""
    epoch: int
    """The number of times that the key has been pinned again; the higher epoch wins a merge."""
    rank: Rank
    stamp_ms: int
    """A reading of the hybrid logical clock of the node that made the pin.

    A merge uses it only to order pins. Operators see it as the wall-clock time of the pin.
    """
    claimer: NodeName
    """The node whose client asked for the pin."""
    expires_in_ms: int
    """The time left, when the message is sent, until the pin expires unless it is used."""
    ends_in_ms: int
    """The time left of the pin's absolute lifetime (`max_age`), at least 1; 0 if it has none."""


@dataclass(frozen=True, slots=True)
class Claim:
    """Asks the primary of `key` for the key's pin, and proposes `backend` in case it needs one.

    To move a session, the sender sets `moved_from` to the backend that it found unusable, and
    `moved_from_epoch` to the epoch of the pin to that backend. `moved_from` is empty for a first
    claim.
    """

    request: int
    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    ttl_ms: int
    """The time after which the pin expires unless it is used."""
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
    """The answering member is not the primary or backup to ask, by the members that it knows."""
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
    """A hash of the members that own slots, as the sender knows them."""
    pin: PinRecord


@dataclass(frozen=True, slots=True)
class ReplicateAnswer:
    """The backup's answer; for EXISTS, `pin` is the one that the backup knows."""

    request: int
    verdict: Verdict
    pin: PinRecord | None


@dataclass(frozen=True, slots=True)
class ViewMarker:
    """Announces that the sender now assigns primaries and backups by the view `view_id`.

    A view says which members own slots, and its id is a hash of it.

    The sender has already sent all pins that it confirmed under earlier views. A primary waits for
    the markers of the other slot owners before it makes new pins, so that it overlooks no existing
    pin.
    """

    view_id: int


# Direct pins -------------------------------------------------------------------------------


class Way(enum.IntEnum):
    """How a member pins the new keys of one pool and source."""

    NONE = 0
    """It has had no such key lately."""
    CLAIM = 1
    """It claims them, and no other member may place them."""
    ISSUE = 2
    """It pins the ids that backends issue without a claim, and no other member may place keys."""
    PLACE = 3
    """It pins them at the backend of their hash without a claim, unless a member disagrees."""


@dataclass(frozen=True, slots=True)
class Intent:
    """Announces how the sender pins the new keys of `pool` and `by` from now on."""

    pool: PoolName
    by: KeySource
    way: Way
    placement: int
    """For PLACE, a hash of all that determines the backend of a key; otherwise 0."""


@dataclass(frozen=True, slots=True)
class Unlogged:
    """Pins that the sender has made without a claim, and has not put into its log yet."""

    pins: tuple[PinRecord, ...]


@dataclass(frozen=True, slots=True)
class PinsAsk:
    """Asks for a PinsAnswer, behind all pins that the receiver has made so far."""

    request: int
    is_thorough: bool
    """Whether the answer has to wait until the receiver's open claims have ended, and its unlogged
    pins are in its log."""
    silent: tuple[NodeName, ...]
    """Members that have not answered. The receiver announces the unlogged pins that it has of them.
    """


@dataclass(frozen=True, slots=True)
class PinsAnswer:
    """The answer to a PinsAsk."""

    request: int


# Replication -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Delta:
    """A section of the sender's replication log, which numbers its changes to pins.

    It covers the entries after `after_seq`, up to and including `upto_seq`, except those that a
    later one supersedes. A receiver that has not merged everything up to `after_seq` has missed
    entries, and pulls the whole table. Only a member that is leaving the cluster needs a DeltaAck,
    and sets `wants_ack`.
    """

    boot_id: BootId
    after_seq: int
    upto_seq: int
    pins: tuple[PinRecord, ...]
    wants_ack: bool = True


@dataclass(frozen=True, slots=True)
class DeltaAck:
    """Acknowledges that the sender has merged the receiver's log up to and including `seq`.

    This is also the first message about pins on a new stream, where it tells the receiver to
    continue its log after `seq`. If `boot_id` is 0 or is not the receiver's, the sender has nothing
    of that log yet.
    """

    boot_id: BootId
    seq: int


@dataclass(frozen=True, slots=True)
class PullRequest:
    """Asks for the whole stick table.

    The answer is a series of PullChunks, or of TableRuns if `packed` is set and both sides support
    them.
    """

    request: int
    packed: bool = False


@dataclass(frozen=True, slots=True)
class PullChunk:
    """A part of the stick table, in answer to a PullRequest. The final part has `last` set."""

    request: int
    pins: tuple[PinRecord, ...]
    last: bool


Hash64 = NewType("Hash64", int)
"""The hash of one record (a pin or a tombstone), or the XOR of the hashes of many."""

RunName = NewType("RunName", str)
"""The name of a pool, a backend or a node in a TableRun. Packed pins refer to it by its index."""

PackedPins = NewType("PackedPins", bytes)
"""Concatenated pins of 39 bytes each, in ascending order of their keys."""

PackedEnds = NewType("PackedEnds", bytes)
"""Entries of 8 bytes for the pins with a `max_age`: the index in the run, and the absolute end."""


@dataclass(frozen=True, slots=True)
class TableRun:
    """A part of the stick table in bulk form, with thousands of packed pins.

    A series of these runs answers a PullRequest. The final run has `last` set.
    """

    request: int
    now_ms: int
    """A reading of the sender's clock, to which the expiry times in this run refer."""
    stamp_ms: int
    """The latest pin timestamp (`PinRecord.stamp_ms`) that the sender knows."""
    names: tuple[RunName, ...]
    """The names that no earlier run has sent. Their indexes continue from earlier runs."""
    records: PackedPins
    ends: PackedEnds
    sums: tuple[Hash64, ...]
    """The checksums of the buckets (key ranges) that end in this run, in order.

    It is empty if the sender does not have them.
    """
    last: bool


# Repair ------------------------------------------------------------------------------------
#
# Anti-entropy: members exchange Digests to notice that their stick tables differ. They then compare
# the checksums of buckets (key ranges), and the keys in each bucket that differs:
# BucketHashes → BucketsDiffering → BucketKeys → BucketPins.


BucketNumber = NewType("BucketNumber", int)
"""The number of a bucket, 0 to 4,095, which is the first 12 bits of each key in it."""


@dataclass(frozen=True, slots=True)
class Position:
    """The position up to which the sender has merged the replication log of the member `origin`."""

    origin: NodeName
    boot_id: BootId
    seq: int


@dataclass(frozen=True, slots=True)
class Digest:
    """A summary of the sender's stick table, by which the receiver notices that it lacks pins.

    The sender has sent all of its own replication log up to `seq` on this stream. `positions` says
    how far it has merged the logs of other members, where that has changed since the last Digest on
    the stream.
    """

    boot_id: BootId
    seq: int
    table: int | None
    """The XOR of the hashes of all records; None until the sender has read its disk."""
    positions: tuple[Position, ...]


@dataclass(frozen=True, slots=True)
class BucketHashes:
    """Starts a comparison of stick tables, with the sender's 4,096 bucket checksums in order."""

    request: int
    hashes: tuple[Hash64, ...]


@dataclass(frozen=True, slots=True)
class BucketsDiffering:
    """The answer to a BucketHashes, which lists the buckets whose checksums differ.

    For each of them, `hashes` has the checksum of the answering member's unexpired records. The
    answer may take several messages, and the final one has `last` set.
    """

    request: int
    buckets: tuple[BucketNumber, ...]
    hashes: tuple[Hash64, ...]
    last: bool


@dataclass(frozen=True, slots=True)
class KeyHash:
    """The key and the hash of one unexpired record."""

    key: SessionKey
    hash: Hash64


@dataclass(frozen=True, slots=True)
class BucketKeys:
    """Lists all unexpired records of the sender with keys from `first` to `final`, inclusive."""

    request: int
    first: SessionKey
    final: SessionKey
    keys: tuple[KeyHash, ...]
    last: bool
    """Whether the sender has nothing more to compare."""


@dataclass(frozen=True, slots=True)
class BucketPins:
    """The answer to a BucketKeys, with the differences in its range of keys.

    `pins` are the answering member's unexpired records that were not listed, or were listed with
    another hash. `wanted` are listed keys that it lacks, and asks for.
    """

    request: int
    pins: tuple[PinRecord, ...]
    wanted: tuple[SessionKey, ...]
    last: bool
    """Whether this is the final answer to that BucketKeys."""


# Overrides ---------------------------------------------------------------------------------


Payload = NewType("Payload", bytes)
"""Opaque data of at most 16 KiB, which the code for a broadcast topic or a setting decodes."""


@dataclass(frozen=True, slots=True)
class BackendOverride:
    """A backend state that an operator has set for the whole cluster, through the member `by`.

    Of two overrides for one backend, the one with the greater (stamp_ms, by) wins.
    """

    pool: PoolName
    backend: BackendName
    state: BackendState
    stamp_ms: int
    by: NodeName


@dataclass(frozen=True, slots=True)
class SettingOverride:
    """A setting that an operator has changed for the whole cluster, through the member `by`.

    Of two overrides for one setting, the one with the greater (stamp_ms, by) wins.
    """

    setting: str
    scope: str
    name: str
    """With `scope`, whose setting it is. For a weight, this is the backend, `scope` its pool."""
    value: Payload
    """The packed value; empty if the configuration applies again."""
    stamp_ms: int
    by: NodeName


Override = BackendOverride | SettingOverride


# The secrets of the cluster ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class InstalledKey:
    """A secret that an operator has added. Every member must hold it, even if not configured."""

    secret: ClusterSecret = field(repr=False)
    stamp_ms: int
    by: NodeName


@dataclass(frozen=True, slots=True)
class KeyOverride:
    """An operator's command to remove the secret `key_id`, or to use it for encryption.

    The field of KeyringState in which it is sent says which. The greatest (stamp_ms, by) wins.
    """

    key_id: KeyId
    stamp_ms: int
    by: NodeName


@dataclass(frozen=True, slots=True)
class CookieKey:
    """The key that is kept when a secret is replaced, to decrypt the cookies of that secret."""

    key: bytes = field(repr=False)
    until_s: int
    """The time of the replacement, on the cluster's clock. No cookie of that secret is newer."""


@dataclass(frozen=True, slots=True)
class KeyringState:
    """All that the sender knows about the cluster's secrets, and which of them it holds and uses.

    This is the first message on a new stream, and is sent again after each change. `held`,
    `sealing` and `in_file` describe only the sender. The receiver merges all other fields into its
    own state.
    """

    installed: tuple[InstalledKey, ...]
    removed: tuple[KeyOverride, ...]
    use: KeyOverride | None
    """The secret that an operator has chosen for encryption; if None, each node uses its first."""
    held: tuple[KeyId, ...]
    """The secrets that the sender holds."""
    sealing: KeyId
    """The secret with which the sender encrypts."""
    hash_key: HashKey = field(repr=False)
    """The key under which session keys are hashed. It stays the same when secrets change."""
    hash_key_born_ms: int
    """The time at which a cluster first used `hash_key`, or 0 if none has. The oldest key wins."""
    cookie_keys: tuple[CookieKey, ...] = ()
    in_file: tuple[KeyId, ...] = ()
    """The secrets with which the sender would start if it lost its `data_dir`."""


# Broadcasts --------------------------------------------------------------------------------


TopicName = NewType("TopicName", str)
"""The subject of a broadcast; each topic has a handler."""

BEST_EFFORT_NUMBER: Final = 0
"""The `number` of a best-effort broadcast, which is not acknowledged."""


@dataclass(frozen=True, slots=True)
class Broadcast:
    """A payload for every member, which sends a BroadcastAck once it has handled it."""

    number: int
    """The sequence number of the broadcast, counted since the sender started.

    A repeated number means a repeated broadcast, unless it is `BEST_EFFORT_NUMBER`.
    """
    topic: TopicName
    payload: Payload


@dataclass(frozen=True, slots=True)
class BroadcastAck:
    """Acknowledges that the sender has handled the broadcast `number`."""

    number: int


# Type ids and transports -------------------------------------------------------------------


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
    29: Intent,
    30: Unlogged,
    32: Digest,
    33: BucketHashes,
    34: BucketsDiffering,
    35: BucketKeys,
    36: BucketPins,
    37: PinsAsk,
    38: PinsAnswer,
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

DirectMessage = Intent | Unlogged | PinsAsk | PinsAnswer
"""The messages about pins that need no claim."""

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
    | DirectMessage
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
