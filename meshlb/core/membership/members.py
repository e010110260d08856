"""The members that this node knows, and how SWIM's reports change them.

Suppose gossip brings "B is suspect, incarnation 5" after B's refutation "alive, incarnation 6".
Every node's `View` (its member list) must still end with B alive.

A report is a `MemberUpdate`. Only the member that a report is about raises its incarnation, so a
report with a higher incarnation is newer, whatever state it names. The boot id identifies one start
of the member's process (a boot). For the same incarnation and boot id, the state only advances:
alive, suspect, dead, left. Reports are therefore totally ordered by (incarnation, boot_id, state),
and the merge keeps the greatest: any order, duplication or delay gives the same view.

Spec: protocol/spec/membership.md, "Merge" and "View".
"""

import enum
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Final

from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.records import dataclass
from meshlb.wire.messages import MemberUpdate
from meshlb.wire.refusal import Refusal
from meshlb.wire.versions import OUR_VERSIONS, TERM_SHIFT, Feature, Versions

INCARNATION_MAX: Final = 2**48 - 1
"""The highest incarnation that is accepted; the wall clock in ms, where it starts, is far below.

A higher one is a fault of its sender, and a node that refuted it would soon run out of numbers.
"""

_WITNESS_BIT: Final = int(Feature.WITNESS)
"""The flag as a plain int: it is tested for each frame with pins, and `enum` flags are slow."""

_STANDS_ASIDE_BIT: Final = 1 << (TERM_SHIFT - 1)
"""The bit of `MemberUpdate.features` that carries `Member.stands_aside`.

The bits above it carry `Member.term`.
"""


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster, as this node knows it."""

    name: NodeName
    address: Address
    boot_id: BootId
    incarnation: int
    state: MemberState
    synced: bool
    """Whether the member has the whole stick table, so that it can own slots (ranges of keys)."""
    reporter: NodeName
    """The member that first reported this state; for a suspect, that is its accuser."""
    since: float
    """When this node learned of the member's state, in monotonic seconds."""
    versions: Versions = OUR_VERSIONS
    """The protocol versions and features of the member, which are fixed for a whole boot."""
    term: int = 0
    """A counter that is odd while the member has resigned from its slots.

    It starts at 0 in each boot, and rises by one when the member gives up its slots or takes them
    back. It rises by two when `stands_aside` changes.
    """
    stands_aside: bool = False
    """Whether the member has lost the tie-break of a partial partition, and left the majority."""

    @classmethod
    def from_update(cls, update: MemberUpdate, now: float) -> Member:
        """Return the member that `update` describes."""
        common_fields = (
            update.name,
            update.address,
            update.boot_id,
            update.incarnation,
            update.state,
        )
        # `features` also carries `stands_aside` and `term`, which are not features.
        stands_aside = bool(update.features & _STANDS_ASIDE_BIT)
        if stands_aside:
            update = replace(update, features=update.features ^ _STANDS_ASIDE_BIT)
        versions = Versions.from_update(update)
        term = update.features >> TERM_SHIFT
        return cls(
            *common_fields, update.synced, update.reporter, now, versions, term, stands_aside
        )

    @property
    def is_live(self) -> bool:
        """Whether the member is alive, or suspected but not yet declared dead."""
        return self.state <= MemberState.SUSPECT

    @property
    def is_witness(self) -> bool:
        """Whether the member only votes: it keeps no stick table, and accepts no clients."""
        return int(self.versions.features) & _WITNESS_BIT != 0

    @property
    def has_resigned(self) -> bool:
        """Whether the member is sick, and asks the others to agree on pins without it."""
        return self.term % 2 == 1

    def to_update(self) -> MemberUpdate:
        """Return the report on this member for others; it keeps the name of the first reporter."""
        common_fields = (self.name, self.address, self.boot_id, self.incarnation, self.state)
        aside_bit = _STANDS_ASIDE_BIT if self.stands_aside else 0
        features = int(self.versions.features) | aside_bit | (self.term << TERM_SHIFT)
        versions = (self.versions.lowest, self.versions.highest, features)
        return MemberUpdate(*common_fields, self.synced, self.reporter, *versions)


# Reports -----------------------------------------------------------------------------------


class ReportOutcome(enum.StrEnum):
    """The change that a report makes."""

    JOINED = "joined"
    RESTARTED = "restarted"
    """A known name has a new boot."""
    RETURNED = "returned"
    """A member that was considered dead or to have left is alive, without a restart."""
    UPDATED = "updated"
    """A newer incarnation has the same state, for example because the member is synced now."""
    SUSPECTED = "suspected"
    REFUTED = "refuted"
    DIED = "died"
    LEFT = "left"
    CONFIRMED = "confirmed"
    """One more member accuses a suspect; the suspect itself is unchanged."""
    STALE = "stale"
    """The report says nothing new."""

    @property
    def replaces_member(self) -> bool:
        """Whether the report replaces what the view knows of the member."""
        return self not in (ReportOutcome.CONFIRMED, ReportOutcome.STALE)


class ReportAge(enum.Enum):
    """How a report's incarnation and boot id compare with those known for the member."""

    OLDER = enum.auto()
    SAME = enum.auto()
    NEWER_INCARNATION = enum.auto()
    """A higher incarnation of the known boot."""
    NEWER_BOOT = enum.auto()
    """Another boot, which started later."""
    FIRST = enum.auto()
    """The name is not known yet."""


def _row(alive: str, suspect: str, dead: str, left: str) -> tuple[ReportOutcome, ...]:
    return (ReportOutcome(alive), ReportOutcome(suspect), ReportOutcome(dead), ReportOutcome(left))


# fmt: off
_TRANSITIONS: Final[Mapping[tuple[ReportAge, MemberState | None], tuple[ReportOutcome, ...]]] = {
    # age of report, known state          reported: ALIVE    SUSPECT      DEAD       LEFT
    (ReportAge.FIRST,  None):                _row("joined",    "suspected", "died",    "left"),
    (ReportAge.SAME,   MemberState.ALIVE):   _row("stale",     "suspected", "died",    "left"),
    (ReportAge.SAME,   MemberState.SUSPECT): _row("stale",     "confirmed", "died",    "left"),
    (ReportAge.SAME,   MemberState.DEAD):    _row("stale",     "stale",     "stale",   "left"),
    (ReportAge.SAME,   MemberState.LEFT):    _row("stale",     "stale",     "stale",   "stale"),

    (ReportAge.NEWER_INCARNATION, MemberState.ALIVE):
                                             _row("updated",   "suspected", "died",    "left"),
    (ReportAge.NEWER_INCARNATION, MemberState.SUSPECT):
                                             _row("refuted",   "suspected", "died",    "left"),
    (ReportAge.NEWER_INCARNATION, MemberState.DEAD):
                                             _row("returned",  "suspected", "updated", "left"),
    (ReportAge.NEWER_INCARNATION, MemberState.LEFT):
                                             _row("returned",  "suspected", "died",    "updated"),

    (ReportAge.NEWER_BOOT, MemberState.ALIVE):
                                             _row("restarted", "suspected", "died",    "left"),
    (ReportAge.NEWER_BOOT, MemberState.SUSPECT):
                                             _row("restarted", "suspected", "died",    "left"),
    (ReportAge.NEWER_BOOT, MemberState.DEAD):
                                             _row("restarted", "suspected", "updated", "left"),
    (ReportAge.NEWER_BOOT, MemberState.LEFT):
                                             _row("restarted", "suspected", "died",    "updated"),
}

# fmt: on


def age_of(update: MemberUpdate, known: Member | None) -> ReportAge:
    """Compare the incarnation and boot id of `update` with those of the `known` member."""
    if known is None:
        return ReportAge.FIRST
    reported = (update.incarnation, update.boot_id)
    current = (known.incarnation, known.boot_id)
    if reported == current:
        return ReportAge.SAME
    if reported < current:
        return ReportAge.OLDER
    return ReportAge.NEWER_INCARNATION if update.boot_id == known.boot_id else ReportAge.NEWER_BOOT


def merge(
    known: Member | None, update: MemberUpdate, now: float
) -> tuple[Member | None, ReportOutcome]:
    """Return the member after `update`, and what the report has changed.

    The member is None only if `known` is None.
    """
    age = age_of(update, known)
    if age is ReportAge.OLDER:
        return known, ReportOutcome.STALE
    outcome = _TRANSITIONS[age, known.state if known else None][update.state]

    # A live member whose state is unchanged keeps the time since which it has had that state.
    keeps_state = outcome is ReportOutcome.UPDATED and known is not None and known.is_live
    since = known.since if keeps_state and known is not None else now
    member = Member.from_update(update, since) if outcome.replaces_member else known
    return member, outcome


def is_name_conflict(known: Member, boot_id: BootId, address: Address) -> bool:
    """Return whether a different node, at `address`, uses the name of the live member `known`.

    The live member keeps the name until it is dead or has left; but a restart at the same address
    takes the name over at once.
    """
    return known.is_live and boot_id != known.boot_id and address != known.address


# The view ----------------------------------------------------------------------------------


MEMBERS_LIVE_MAX: Final = 128
"""The most live members; beyond it no new one is admitted, as each has a stream to every other.

If several members admit one at the same moment, this limit may be exceeded a little, so that views
stay alike.
"""

MEMBERS_MAX: Final = 256
"""The most members in all states.

In a full view, a new member replaces the member that left longest ago, or else the one that has
been dead for longest. If all members are live, the new member is refused.
"""


@dataclass(frozen=True, slots=True)
class MemberChange:
    """The effect of a report; `before` and `after` are equal if it has changed nothing.

    `before` is None for a new member. `after` is None only if the view was too full to add it.
    """

    outcome: ReportOutcome
    before: Member | None
    after: Member | None


class View:
    """All known members by name, including this node."""

    def __init__(
        self, me: Member, previous_since: Mapping[NodeName, float] = MappingProxyType({})
    ) -> None:
        """Start with this node as the only member.

        Args:
            previous_since: the `Member.since` of each member that the previous process of this node
                knew.
        """
        self._my_name = me.name
        self._previous_since = previous_since
        self._members: dict[NodeName, Member] = {me.name: me}

    @property
    def me(self) -> Member:
        return self._members[self._my_name]

    def get(self, name: NodeName) -> Member | None:
        """Return the member called `name`, whatever its state."""
        return self._members.get(name)

    def all(self) -> tuple[Member, ...]:
        """Return every member, this node first, then in the order in which they became known."""
        return tuple(self._members.values())

    def others(self, *states: MemberState) -> list[Member]:
        """Return all members in one of `states`, except this node."""
        return [
            member
            for member in self._members.values()
            if member.state in states and member.name != self._my_name
        ]

    def live_count(self) -> int:
        """Return the number of ALIVE and SUSPECT members, including this node."""
        return sum(member.is_live for member in self._members.values())

    def apply(self, update: MemberUpdate, now: float) -> MemberChange:
        """Merge the report `update` into the view, and return what it has changed."""
        before = self._members.get(update.name)
        after, outcome = merge(before, update, now)
        if after is None or (before is None and not self._evict_if_full()):
            return MemberChange(outcome, before, None)
        if before is None and after.state is MemberState.ALIVE:
            # If the previous process knew the member, its time in this state goes on.
            after = replace(after, since=min(self._previous_since.get(after.name, now), now))
        self._members[update.name] = after
        return MemberChange(outcome, before, after)

    def forget_left(self, *, since_before: float) -> None:
        """Forget the members that left before `since_before`."""
        for member in self.others(MemberState.LEFT):
            if member.since < since_before:
                del self._members[member.name]

    def count(self) -> int:
        """Return the number of members that have not left, including the dead ones."""
        return sum(member.state is not MemberState.LEFT for member in self._members.values())

    def refusal(self, name: NodeName, boot_id: BootId, address: Address) -> Refusal | None:
        """Return why this node must refuse a handshake from the given node; None to accept it."""
        if name == self._my_name:
            return Refusal.SELF if boot_id == self.me.boot_id else Refusal.NAME_TAKEN
        if (known := self.get(name)) is None:
            return None if self.has_capacity() else Refusal.CLUSTER_FULL
        return Refusal.NAME_TAKEN if is_name_conflict(known, boot_id, address) else None

    def has_capacity(self) -> bool:
        """Return whether a new member may join, if need be in place of one that is dead or left."""
        return self.live_count() < MEMBERS_LIVE_MAX

    def _evict_if_full(self) -> bool:
        """Evict a member that is not live if the view is full; return whether one more fits."""
        if len(self._members) < MEMBERS_MAX:
            return True
        evictable = self.others(MemberState.LEFT) or self.others(MemberState.DEAD)
        if not evictable:
            return False
        del self._members[min(evictable, key=lambda member: member.since).name]
        return True
