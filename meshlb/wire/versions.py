"""Defines the versions and features of the protocol, and negotiates what nodes have in common.

During a rolling upgrade, a node must send only what its peer understands. So the two use a common
`Dialect`: their highest common version, and the optional features that both have.
`SettingOverride`, for example, is sent only to a peer with `Feature.SETTINGS`.

Every peer that is admitted has all features up to `REQUIRED_FEATURE`, except the roles WITNESS and
TIES. They are still announced, because `OLDEST_RELEASE` checks for them.

A replicated value, such as a Redis key, is agreed on by Paxos among the voters. An override is a
state or setting that an operator changes at run time. A push gives all members the same
configuration file.

Spec: protocol/spec/messages.md, "Versions and features".
"""

import enum
import typing
from collections.abc import Iterable
from functools import cache
from typing import Final

from meshlb.records import dataclass
from meshlb.wire.messages import TYPE_IDS, DirectMessage, MemberUpdate, SettingOverride
from meshlb.wire.values import AbstentionMessage, ValuesMessage

VERSION_MIN: Final = 2
VERSION_MAX: Final = 2
"""The range of protocol versions that this program speaks. Every release speaks version 2."""


class Feature(enum.IntFlag):
    """The optional capabilities of a node, independent of its version. Unknown bits are ignored."""

    BROADCAST = 1
    COPIES = 2
    """This member takes part in broadcasts, and keeps copies for its peers."""
    VALUES = 4
    """This member takes part in the consensus on replicated values."""
    ABSTENTION = 8388608
    """This member can do without voters that stop voting, and reads and writes values for them."""
    DIVIDED = 8
    """This member supports Redis keys whose elements are spread over several replicated values."""
    FILES = 16
    """This member accepts a pushed configuration that includes the files to which it refers."""
    WITNESS = 32
    """This member votes, but keeps no pins and serves no clients. No `Dialect` has this bit."""
    REBALANCE = 64
    """This member reports its WebSockets, and closes some of them on request."""
    REBALANCE_KINDS = 2048
    """This member also reports and closes its other tunnels and its Redis connections."""
    DRAIN = 512
    """This member reports its use of a backend, and closes its tunnels on request."""
    SETTINGS = 128
    """This member applies and passes on operators' overrides of settings, such as weights."""
    CERTIFICATES = 1024
    """This member can pin its clients by their certificates."""
    TRAFFIC = 8192
    """This member reports its recent traffic on request."""
    CONFIRM = 16384
    """This member confirms changes, and probes a backend, on request."""
    UPGRADES = 268435456
    """This member upgrades itself on request, and reports what a push would change."""
    TOTALS = 32768
    """This member merges peers' total counts for rate limits, from any number of members."""
    VOUCHING = 1048576
    """This member expires operators' overrides that nobody refreshes, and reports refused ones."""
    FITNESS = 2097152
    """This member reports its own health, and leaves duties such as DNS to healthier members."""
    RESIGNING = 4194304
    """This member can agree on pins without a member that has given up its share of the keys."""
    COOKIE_KEYS = 67108864
    """This member decrypts cookies of replaced secrets, and reports its configured secrets."""
    ROTATION = 16777216
    """This member follows the rotations of admin tokens, the Redis password and the CA."""
    ROOMS = 1073741824
    """This member reports its connections in rooms on request."""
    PACKED_BALLOTS = 2147483648
    """This member answers a RecordsPull (a request for newer values) whose ballots are packed."""
    ROOM_NAMES = 536870912
    """This member can map a room's name to one session key, whichever rule of a pool finds it."""
    SITES = 4294967296
    """This member helps the members of one network keep their floating IPs without a majority."""
    TIES = 8589934592
    """This member can resolve a partial partition, or is a witness.

    If it cannot reach members that others still reach, it may stand aside: it then acts as a
    minority.
    """
    ADDRESS_USE = 274877906944
    """This member checks on request whether another machine already uses a new floating IP."""
    DRAIN_STREAMS = 2199023255552
    """This member can keep a drained backend's event streams open, and cut its requests."""
    REPLAY = 4398046511104
    """This member sends pub/sub messages only on request, and then also those that were missed."""
    LOST_CHANNELS = 17592186044416
    """This member is told the channels of pub/sub messages that it has lost."""
    STREAKS = 35184372088832
    """This member drops pins after an absence only if a peer's streak shows that it saw them go."""
    EVENTS = 70368744177664
    """This member reports its recent events and moves of sessions on request."""
    MOVES = 8796093022208
    """This member reports on request why a session has moved."""
    BLOCKS = 1099511627776
    """This member keeps and passes on the blocks of addresses, and refuses their clients."""
    DIRECT_PINS = 549755813888
    """This member lets others pin new keys without a claim. A strict member does not."""
    QUIET = 137438953472
    """This HELLO opens a quiet stream, which carries only unlogged pins. No `Dialect` has this bit.
    """


TERM_SHIFT: Final = 48
"""The position of `Member.term` in the `features` of a MemberUpdate: it has the highest 16 bits.

That counter rises when a member gives up its share of the session keys or takes it back, and when
it stands aside (see `Feature.TIES`) or returns.
"""

TERM_MODULUS: Final = 1 << 16
"""The modulus at which `Member.term` wraps around."""

ALL_FEATURES: Final = (
    Feature.BROADCAST
    | Feature.COPIES
    | Feature.VALUES
    | Feature.ABSTENTION
    | Feature.DIVIDED
    | Feature.FILES
    | Feature.REBALANCE
    | Feature.REBALANCE_KINDS
    | Feature.DRAIN
    | Feature.SETTINGS
    | Feature.CERTIFICATES
    | Feature.TRAFFIC
    | Feature.CONFIRM
    | Feature.UPGRADES
    | Feature.TOTALS
    | Feature.VOUCHING
    | Feature.FITNESS
    | Feature.RESIGNING
    | Feature.COOKIE_KEYS
    | Feature.ROTATION
    | Feature.ROOMS
    | Feature.PACKED_BALLOTS
    | Feature.ROOM_NAMES
    | Feature.SITES
    | Feature.TIES
    | Feature.ADDRESS_USE
    | Feature.DRAIN_STREAMS
    | Feature.REPLAY
    | Feature.LOST_CHANNELS
    | Feature.STREAKS
    | Feature.EVENTS
    | Feature.MOVES
    | Feature.BLOCKS
    | Feature.DIRECT_PINS
)

REQUIRED_FEATURE: Final = Feature.EVENTS
"""The newest feature of `OLDEST_RELEASE`. A peer that lacks it is refused."""

NO_FEATURES: Final = Feature(0)
"""The empty set of features."""

FEATURE_BY_MESSAGE: Final = {
    **dict.fromkeys(typing.get_args(ValuesMessage), Feature.VALUES),
    **dict.fromkeys(typing.get_args(AbstentionMessage), Feature.ABSTENTION),
    **dict.fromkeys(typing.get_args(DirectMessage), Feature.DIRECT_PINS),
    SettingOverride: Feature.SETTINGS,
}
"""The feature that each optional message needs. Other messages need no feature."""


@dataclass(frozen=True, slots=True)
class Dialect:
    """The version and the features that a group of nodes has in common, and so may use."""

    version: int
    features: Feature = NO_FEATURES

    def has(self, feature: Feature) -> bool:
        """Return whether all nodes of the group have `feature`."""
        return feature in self.features

    @property
    def message_classes(self) -> frozenset[type]:
        """The classes of messages that may be sent."""
        return _message_classes(self.features)


@cache
def _message_classes(features: Feature) -> frozenset[type]:
    return frozenset(
        message_class
        for message_class in TYPE_IDS.values()
        if FEATURE_BY_MESSAGE.get(message_class, NO_FEATURES) in features
    )


@dataclass(frozen=True, slots=True)
class Versions:
    """The versions that one node speaks, and its features."""

    lowest: int
    highest: int
    features: Feature

    def __str__(self) -> str:
        return f"versions {self.lowest} to {self.highest}"

    def negotiate(self, other: Versions) -> Dialect | None:
        """Return the dialect of this node and `other`; None if they have no version in common."""
        return common_dialect((self, other))

    def dialect(self, version: int, features: int) -> Dialect:
        """Return this node's dialect in `version`, with those of `features` that it has as well."""
        return Dialect(version, self.features & ALL_FEATURES & features)

    @classmethod
    def from_update(cls, update: MemberUpdate) -> Versions:
        """Return the versions and features of the member that `update` is about."""
        # The highest bits are not features; see `TERM_SHIFT`.
        features = Feature(update.features % (1 << TERM_SHIFT))
        return cls(update.version_min, update.version_max, features)


OUR_VERSIONS: Final = Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES)
"""The versions and features of this implementation."""

WITNESS_VERSIONS: Final = Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES | Feature.WITNESS)
"""The versions and features of a member that only votes."""

STRICT_VERSIONS: Final = Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES & ~Feature.DIRECT_PINS)
"""The versions and features of a member with `mode = "strict"`, which follows only agreed pins."""

QUIET_VERSIONS: Final = Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES | Feature.QUIET)
"""The versions and features with which a member dials a quiet stream."""


def versions_to_announce(*, is_witness: bool, is_strict: bool) -> Versions:
    """Return the versions and features that a member of this release announces.

    Args:
        is_strict: whether the member has `mode = "strict"`, which puts consistency before
            availability.
    """
    if is_witness:
        return WITNESS_VERSIONS
    if is_strict:
        return STRICT_VERSIONS
    # Leave out TIES, as strict members stand aside only while all members have it.
    return Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES & ~Feature.TIES)


def common_dialect(members: Iterable[Versions]) -> Dialect | None:
    """Return the dialect of one or more `members`; None if they have no version in common."""
    all_versions = list(members)
    version = min(versions.highest for versions in all_versions)
    if version < max(versions.lowest for versions in all_versions):
        return None
    features = ALL_FEATURES
    for versions in all_versions:
        features &= versions.features
    return Dialect(version, features)
