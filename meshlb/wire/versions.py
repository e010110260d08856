"""The versions and features of the protocol, and what two or more nodes have in common.

During a rolling upgrade, a node must send only what its peer understands. So they use a *dialect*:
their highest common version, and the optional features that both have. `SettingOverride`, for
example, is sent only to a peer with `Feature.SETTINGS`.

Spec: protocol/spec/messages.md, "Versions and features".
"""

import enum
import typing
from collections.abc import Iterable
from functools import cache
from typing import Final

from meshlb.records import dataclass
from meshlb.wire.messages import TYPE_IDS, MemberUpdate, SettingOverride
from meshlb.wire.values import AbstentionMessage, ValuesMessage

VERSION_MIN: Final = 2
VERSION_MAX: Final = 2
"""The versions of the protocol that this program speaks. Every release speaks version 2."""


class Feature(enum.IntFlag):
    """What a node may have or lack, whatever its version. Unknown bits are ignored."""

    BROADCAST = 1
    COPIES = 2
    """Every node has and announces these two, because releases up to 0.2.0.dev0 ask for them."""
    VALUES = 4
    """Members agree on replicated values."""
    ABSTENTION = 8388608
    """This member goes on without voters that abstain, and reads and changes values for them."""
    DIVIDED = 8
    """A key of Redis clients may have its elements in several values."""
    FILES = 16
    """A configuration on which members agree may include the files to which it refers."""
    WITNESS = 32
    """This member votes, but keeps no pins and serves no clients. A common dialect never has it."""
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
    """This member accepts the totals of rate limits, from any number of members."""
    VOUCHING = 1048576
    """This member ends the overrides that nobody refreshes, and reports those it refuses."""
    FITNESS = 2097152
    """This member reports its fitness, and leaves duties to fitter members."""
    RESIGNING = 4194304
    """This member agrees on pins without a member that has resigned."""
    COOKIE_KEYS = 67108864
    """This member opens the cookies of replaced secrets, and reports the secrets in its file."""
    ROTATION = 16777216
    """This member follows the rotations of admin tokens, the Redis password and the CA."""
    ROOMS = 1073741824
    """This member reports its connections with a shared key on request."""
    PACKED_BALLOTS = 2147483648
    """This member answers a RecordsPull whose ballots are packed."""
    ROOM_NAMES = 536870912
    """This member can give equal names under a pool's shared rules one key."""
    SITES = 4294967296
    """This member takes part when a site keeps its floating addresses without a majority."""
    TIES = 8589934592
    """This member is a witness, or stands aside if it misses members that others still reach."""
    ADDRESS_USE = 274877906944
    """This member asks its neighbours about new floating addresses on request."""


TERM_SHIFT: Final = 48
TERMS: Final = 1 << 16
"""The highest 16 bits of the features in a MemberUpdate are `Member.term`. Releases up to 0.4.1
pass these bits on, whereas they would drop a new field."""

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
)
NO_FEATURES: Final = Feature(0)

FEATURE_OF: Final = {
    **dict.fromkeys(typing.get_args(ValuesMessage), Feature.VALUES),
    **dict.fromkeys(typing.get_args(AbstentionMessage), Feature.ABSTENTION),
    SettingOverride: Feature.SETTINGS,
}
"""The feature to which a message belongs; all others belong to the version."""


@dataclass(frozen=True, slots=True)
class Dialect:
    """A version and the features that all nodes concerned have, and so what they may send."""

    version: int
    features: Feature = NO_FEATURES

    def has(self, feature: Feature) -> bool:
        """Return whether all nodes concerned have `feature`."""
        return feature in self.features

    @property
    def kinds(self) -> frozenset[type]:
        """The classes of messages that may be sent."""
        return _kinds(self.features)


@cache
def _kinds(features: Feature) -> frozenset[type]:
    return frozenset(
        kind for kind in TYPE_IDS.values() if FEATURE_OF.get(kind, NO_FEATURES) in features
    )


@dataclass(frozen=True, slots=True)
class Versions:
    """The versions that one node speaks, and its features."""

    lowest: int
    highest: int
    features: Feature

    def __str__(self) -> str:
        return f"versions {self.lowest} to {self.highest}"

    def common(self, other: "Versions") -> Dialect | None:
        """Return the dialect of this node and `other`; None if they have no version in common."""
        return common_of((self, other))

    def dialect(self, version: int, features: int) -> Dialect:
        """Return this node's dialect in `version`, with those of `features` that it has as well."""
        return Dialect(version, self.features & ALL_FEATURES & features)

    @classmethod
    def from_update(cls, update: MemberUpdate) -> "Versions":
        """Return the versions of the member that a report is about."""
        features = Feature(update.features % (1 << TERM_SHIFT))
        return cls(update.version_min, update.version_max, features)


OURS: Final = Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES)
"""The versions and features of this implementation."""

WITNESS: Final = Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES | Feature.WITNESS)
"""The versions and features of a member that only votes."""


def announced_by(*, is_witness: bool, is_strict: bool) -> Versions:
    """Return the versions and features that a member of this release announces."""
    if is_witness:
        return WITNESS
    if is_strict:
        return OURS
    # Release 0.7.0 stands aside in any mode, but only while all members have TIES.
    return Versions(VERSION_MIN, VERSION_MAX, ALL_FEATURES & ~Feature.TIES)


def common_of(members: Iterable[Versions]) -> Dialect | None:
    """Return the dialect of all `members`, at least one; None if they have no version in common."""
    spoken = list(members)
    version = min(versions.highest for versions in spoken)
    if version < max(versions.lowest for versions in spoken):
        return None
    features = ALL_FEATURES
    for versions in spoken:
        features &= versions.features
    return Dialect(version, features)
