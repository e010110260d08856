"""Keeps a starting node from deciding on pins until it has the whole stick table.

A node that became a primary with an empty table would take existing sessions for new ones, and pin
them to other backends. So it first *pulls* (fetches) a peer's table, and is then *in sync*. It must
also have no *gap*: no missed entries of a peer's replication log.

`judge` is the rule, as a pure function of the present situation. `TableSync` tracks that situation,
and acts on the decision. A node may own *slots* (shares of the keys to decide on) only once

* every address to join by has been tried, as a member may be there, or `DISCOVERY_S_MAX` has
  passed. The limit is `LINKS_S_MAX` while a node has accepted a connection but not answered yet,
  and this node has met no other;
* members that look for this node have had time to find it, if it has neither met a member nor any
  history: it may replace a machine whose address they know;
* there is a stream to every live member, so that their decisions reach this node from now on, or
  `LINKS_S_MAX` has passed: one member without a stream must not stop all others;
* the table of a member in sync was pulled, if there is a live one, however long it takes to reach
  it;
* or, if no member is in sync (the whole cluster has just started), the tables of all live members
  were pulled: each may have loaded pins from its disk. In this case, also
  - no member in sync refuses this node, and fewer nodes refuse it than are on its side (itself, and
    those that it has met): otherwise there is another cluster, to which its side does not belong;
  - members with lower names are in sync first, or `LINKS_S_MAX` has passed: two that got in sync at
    the same instant would each consider itself the only owner;
* no gap is left.

*Witnesses* only vote and have no table: nobody pulls one from them, and they pull none. A member
that has *resigned* (asked to give up its slots) is not waited for, and is pulled from last. Among
the others, the one with the fewest stalled pulls is asked first.

`SyncedPeers` tracks which peers know everything in this node's table. Only they may get its
*marker*, which says that they have all its pins (see `meshlb.core.pins.slots`). A log contains what
its member has written since it started, not what was on its disk. Two members that were each in
sync before they met may hold pins that the other has never received, for example after a restart of
both sides of a partition, or pins of a third member that is gone by now. Such peers compare their
tables before either sends the other its marker.

Spec: protocol/spec/replication.md, "Joining"; protocol/spec/pins.md, B10.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

import structlog

from meshlb.bounded import keep_newest
from meshlb.cluster.membership.seeds import JoinAttempts
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.core.membership.members import Member
from meshlb.core.membership.membership import Membership
from meshlb.core.pins.events import TablesCompared
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.records import dataclass
from meshlb.wire.messages import PushPull
from meshlb.wire.refusal import Refusal

_log = structlog.get_logger("meshlb.cluster")

DISCOVERY_S_MAX: Final = 3.5
"""How long a starting node waits for untried seed addresses: longer than a dial may take."""

LINKS_S_MAX: Final = 10.0
"""How long a starting node waits for streams to members: longer than a dial and a handshake."""

OTHER_CLUSTERS: Final = frozenset({Refusal.OTHER_CLUSTER, Refusal.SEPARATE})
"""Refusals by members of other clusters, which have no data that this node's cluster lacks."""


@dataclass(frozen=True, slots=True)
class RefusalByPeer:
    """A refusal of this node by another one."""

    address: Address
    refusal: Refusal
    is_by_cluster: bool
    """Whether the refusing node reports that it is in sync."""

    def __str__(self) -> str:
        return f"refused by {self.address}: {self.refusal}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncSituation:
    """The situation of a node that is not in sync yet."""

    age_s: float
    """The time since the start of the node, without periods in which its process was suspended."""
    untried: int
    """The number of seed addresses not tried yet, plus the names that have not resolved yet."""
    is_accepted: bool
    """Whether one of the untried addresses has accepted a connection."""
    may_be_sought_s: float = 0.0
    """How long to wait for members to dial this node; see `Membership.may_be_sought_s`."""
    exclusions: Collection[RefusalByPeer]
    """Recent refusals by nodes that have not admitted this one since."""
    me: NodeName
    others: tuple[Member, ...]
    """All members except this node, in the order in which to ask for their tables."""
    linked: Collection[NodeName]
    pulled: Collection[NodeName]
    has_pulled_synced: bool
    gaps: Collection[NodeName]


@dataclass(frozen=True, slots=True)
class SyncDecision:
    """The next step: pull a table, or wait for `reason`; the node is in sync if that is empty."""

    reason: str
    pull_from: Member | None = None
    waits_for: Member | None = None
    """The member whose table or stream this node is waiting for."""


IN_SYNC: Final = SyncDecision("")


def judge(now: SyncSituation) -> SyncDecision:
    """Return the next step towards holding the whole table, by the rule above."""
    wait_s = LINKS_S_MAX if now.is_accepted and not now.linked else DISCOVERY_S_MAX
    if now.untried and now.age_s < wait_s:
        return SyncDecision("looking for members")
    if not now.linked and now.exclusions:
        return SyncDecision(_excluded(now))
    if not now.others and now.age_s < now.may_be_sought_s:
        return SyncDecision("waiting for other members to contact this node")
    if unknown := set(now.linked) - {member.name for member in now.others}:
        return SyncDecision(f"waiting to hear from {min(unknown)}")
    live = [member for member in now.others if member.is_live]
    linked = [member for member in live if member.name in now.linked]
    unlinked = [
        member
        for member in live
        if member.name not in now.linked
        and member.state is MemberState.ALIVE
        and not (member.has_resigned or member.stands_aside)
    ]
    if unlinked and now.age_s < LINKS_S_MAX:
        return _link(unlinked[0])
    synced = [member for member in linked if member.synced]
    if synced:
        if now.gaps or not now.has_pulled_synced:
            return _pull(synced)
    elif out_of_reach := [member for member in live if member.synced]:
        return _link(out_of_reach[0])
    elif excluded := _excluded(now):
        return SyncDecision(excluded)
    else:
        unpulled = [member for member in linked if member.name not in now.pulled]
        if unpulled:
            return _pull(unpulled)
        first = min((member.name for member in linked), default=now.me)
        if first < now.me and now.age_s < LINKS_S_MAX:
            return SyncDecision(f"waiting for {first} to be in sync first")
    return IN_SYNC


def gap_filler(gaps: Collection[NodeName], linked: Collection[Member]) -> Member | None:
    """Choose whose table to pull: a peer in `gaps` if one is linked, or else a member in sync."""
    linked = sorted(linked, key=lambda member: member.has_resigned)
    return next(
        (member for member in linked if member.name in gaps),
        next((member for member in linked if member.synced), None) if gaps else None,
    )


def _excluded(now: SyncSituation) -> str:
    """Return why this node and those that it has met are excluded from the cluster, if so."""
    by_cluster = [
        exclusion
        for exclusion in now.exclusions
        if exclusion.is_by_cluster and exclusion.refusal not in OTHER_CLUSTERS
    ]
    on_this_side = 1 + len(now.linked)
    deciding = by_cluster or (now.exclusions if len(now.exclusions) >= on_this_side else ())
    return str(next(iter(deciding), ""))


def _link(member: Member) -> SyncDecision:
    return SyncDecision(f"waiting for a TCP connection to {member.name}", waits_for=member)


def _pull(candidates: list[Member]) -> SyncDecision:
    first = min(candidates, key=lambda member: (member.stands_aside, member.has_resigned))
    return SyncDecision(f"pulling the stick table from {first.name}", first, waits_for=first)


REFUSED_S: Final = 30.0
"""How long a refusal is remembered: longer than the wait between two dials and their timeouts."""

MTU_CHECK: Final = "the path MTU between the two nodes, and that ICMP is not blocked"


class TableSync:
    """Gets this node in sync, and keeps it so.

    Attributes:
        reason: what this node still lacks to be in sync; empty once it is.
    """

    def __init__(
        self,
        *,
        membership: Membership,
        pins: ReplicatedPins,
        join_attempts: JoinAttempts,
        started_at: float,
        on_synced: Callable[[float], None],
    ) -> None:
        """Call `on_synced` once, with the current time, when this node is in sync."""
        self._membership = membership
        self._pins = pins
        self._join_attempts = join_attempts
        self._started_at = started_at
        self._stood_still_s = 0.0
        self._on_synced = on_synced
        self._exclusions: dict[Address, tuple[RefusalByPeer, float]] = {}
        """The latest refusal at each address, and when it expires."""
        self._logged_stalled: set[NodeName] = set()
        self._is_in_sync = False
        self.reason = "starting"

    def postpone(self, lag_s: float) -> None:
        """Extend the time limits by `lag_s`, for which this process was suspended.

        Answers of other nodes may still be unread.
        """
        self._stood_still_s += lag_s

    def refused(
        self, address: Address, refusal: Refusal, *, is_peer_synced: bool | None, now: float
    ) -> None:
        """Note that the node at `address` has refused this one."""
        exclusion = RefusalByPeer(address, refusal, is_by_cluster=bool(is_peer_synced))
        self._exclusions = {at: each for at, each in self._exclusions.items() if now < each[1]}
        self._exclusions[address] = exclusion, now + REFUSED_S

    def admitted(self, *addresses: Address | None) -> None:
        """Forget refusals at `addresses`, as no node there refuses this one any more."""
        for address in addresses:
            if address is not None:
                self._exclusions.pop(address, None)

    @property
    def is_complete(self) -> bool:
        """Whether this node is in sync and has no gaps."""
        return self._is_in_sync and not self._pins.replication.gaps

    def consider(self, linked: set[NodeName], now: float) -> None:
        """Pull a table if something is missing, and determine whether this node is in sync.

        `linked` contains the peers to which there is a stream.
        """
        replication = self._pins.replication
        me, *others = self._membership.members()
        witnesses = {member.name for member in others if me.is_witness or member.is_witness}
        others = [member for member in others if member.name not in witnesses]
        linked = linked - witnesses
        if replication.stuck:
            others.sort(key=lambda member: replication.stuck[member.name])
        if not self._is_in_sync:
            self._warn_of_stalls(others)
            decision = judge(
                SyncSituation(
                    age_s=now - self._started_at - self._stood_still_s,
                    untried=self._join_attempts.left,
                    is_accepted=self._join_attempts.is_accepted,
                    may_be_sought_s=self._membership.may_be_sought_s,
                    exclusions=[one for one, until in self._exclusions.values() if now < until],
                    me=me.name,
                    others=tuple(others),
                    linked=linked,
                    pulled=replication.pulled_from,
                    has_pulled_synced=replication.has_pulled_synced,
                    gaps=replication.gaps,
                )
            )
            self.reason = self._stalled(decision) or decision.reason
            if not decision.reason:
                self._is_in_sync = True
                _log.info(
                    "this node is in sync with the cluster",
                    after_s=round(now - self._started_at, 3),
                )
                self._on_synced(now)
            pull_from = decision.pull_from
        else:
            pull_from = gap_filler(
                replication.gaps, [member for member in others if member.name in linked]
            )
        if pull_from is not None and replication.pulling_from is None:
            self._pins.pull(pull_from.name, is_synced=pull_from.synced)

    def _stalled(self, decision: SyncDecision) -> str:
        """Return what to check if the pull from the awaited member has stalled; otherwise empty."""
        member = decision.waits_for
        if member is None or member.name not in self._pins.replication.stuck:
            return ""
        return f"connected to {member.name}, but nothing large arrives: check {MTU_CHECK}"

    def _warn_of_stalls(self, members: Iterable[Member]) -> None:
        stuck = self._pins.replication.stuck
        for member in members:
            if member.name in stuck and member.name not in self._logged_stalled:
                self._logged_stalled.add(member.name)
                _log.warning(
                    "connected to a member, but nothing large arrives; the path MTU may be wrong",
                    member=member.name,
                    address=str(member.address),
                    check=MTU_CHECK,
                )


LIVES_MAX: Final = 1_024
"""The number of peers remembered as met; beyond it, the oldest is forgotten, and its table compared
again."""


class SyncedPeers:
    """Tracks which peers may lack pins of this node's table, so that tables are compared first.

    A peer is `uncompared` from the time that a stream opens while this node is in sync, unless the
    two were in sync with each other before. That ends when the peer reports that it is not in sync,
    or when the tables have been compared.
    """

    def __init__(self, pins: ReplicatedPins) -> None:
        self._pins = pins
        self._met: dict[NodeName, BootId] = {}
        """The boot ids of peers that were in sync with this node when their last stream closed, and
        have not been considered dead since."""
        self._unheard: set[NodeName] = set()
        """Peers that have not reported yet whether they are in sync."""
        self._uncompared: set[NodeName] = set()
        pins.repair.on_met = self._tables_met

    def opened(self, peer: NodeName, boot_id: BootId, *, am_synced: bool) -> None:
        """Decide whether tables must be compared first on a new stream to `peer`."""
        self._unheard.discard(peer)
        self._uncompared.discard(peer)
        has_diverged = am_synced and self._met.get(peer) != boot_id
        if has_diverged:
            self._unheard.add(peer)
            self._uncompared.add(peer)
        self._pins.on_stream_opened(peer, boot_id, has_diverged=has_diverged)

    def heard(self, peer: NodeName, messages: Iterable[object]) -> None:
        """Look for the first PushPull of `peer`, which says whether `peer` is in sync."""
        if peer not in self._unheard:
            return
        for message in messages:
            if isinstance(message, PushPull):
                self._unheard.discard(peer)
                if any(told.name == peer and told.synced for told in message.members):
                    self._pins.compare_soon(peer)
                else:  # `peer` pulls the table of a member in sync before it makes any pin.
                    self._tables_met(peer)
                return

    def given_up(self, peer: NodeName) -> None:
        """Forget that `peer` was in sync, as it is considered dead.

        Either side may have missed pins that were made since.
        """
        self._met.pop(peer, None)

    def _tables_met(self, peer: NodeName) -> None:
        if peer in self._uncompared:
            self._uncompared.discard(peer)
            self._pins.on_event(TablesCompared(peer))

    def closed(self, peer: NodeName, boot_id: BootId, *, are_synced: bool) -> None:
        """Note that the stream to `peer` has closed; `are_synced` if both are live and in sync."""
        if are_synced and peer not in self._uncompared:
            keep_newest(self._met, peer, boot_id, LIVES_MAX)
        self._unheard.discard(peer)
        self._uncompared.discard(peer)
        self._pins.on_stream_closed(peer)
