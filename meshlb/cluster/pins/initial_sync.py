"""Keeps a starting node from deciding on pins until it has the whole stick table.

A node that became the primary of some keys with an empty table would mistake existing sessions for
new ones, and pin them to other backends. So it first pulls a peer's table, and only then is "in
sync". It must also have no gap, that is, no missed entries of a peer's replication log.

`next_sync_step` is the rule, as a pure function of the present situation. `TableSync` tracks that
situation, and acts on the decision. A node may own slots (its share of the keys to decide on) only
once

* every seed address has been tried, as a member may be there, or `DISCOVERY_S_MAX` has passed. The
  limit is `CONNECT_WAIT_S_MAX` while a node has accepted a connection but not answered yet, and
  this node has met no other;
* members that look for this node have had time to find it, if it has neither met a member nor any
  history: it may replace a machine whose address they know;
* it has refused no peer as too old, unless it knows the voters and has met a member;
* there is a stream to every live member, so that their decisions reach this node from now on, or
  `CONNECT_WAIT_S_MAX` has passed: one member without a stream must not stop all others;
* the table of a member in sync was pulled, if there is a live one, however long it takes to reach
  it;
* or, if no member is in sync (the whole cluster has just started), the tables of all live members
  were pulled: each may have loaded pins from its disk. In this case, also
  - no member in sync refuses this node, and fewer nodes refuse it than are on its side (itself, and
    those that it has met): otherwise there is another cluster, to which its side does not belong;
  - members with lower names are in sync first, or `CONNECT_WAIT_S_MAX` has passed: two that got in
    sync at the same instant would each consider itself the only owner;
* no gap is left.

Witnesses only vote and have no table: nobody pulls a table from them, and they pull none. A sick
member that has resigned (asked to give up its slots) is not waited for, and is pulled from last.
Among the others, the member with the fewest stalled pulls is asked first.

`SyncedPeers` tracks which peers know everything in this node's table. Only they may get its
`ViewMarker`, the message which says that they have all its pins (see `meshlb.core.pins.slots`). A
replication log contains what its member has written since it started, not what was on its disk. So
two members that were each in sync before they met may hold pins that the other has never received,
for example after a restart of both sides of a partition, or pins of a third member that is gone by
now. Such peers compare their tables before either sends the other its marker. A comparison does not
show how long pins live, so a node that has restarted while they were apart then pulls a table too.
So does a node that has meanwhile read the log of a third member, and then lost that member. After a
long partition both do, because their logs no longer have the uses of that time.

Spec: protocol/spec/replication.md, "Joining"; protocol/spec/pins.md, B10.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

import structlog

from meshlb.bounded import keep_newest
from meshlb.cluster.membership.old_peers import OldPeers
from meshlb.cluster.membership.seeds import JoinAttempts
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.core.membership.members import Member
from meshlb.core.membership.membership import Membership
from meshlb.core.pins.events import TablesCompared
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.records import dataclass
from meshlb.version import UPGRADE_PATH
from meshlb.wire.messages import PushPull
from meshlb.wire.refusal import Refusal

_log = structlog.get_logger("meshlb.cluster")

DISCOVERY_S_MAX: Final = 3.5
"""How long a starting node waits for untried seed addresses: longer than a dial may take."""

CONNECT_WAIT_S_MAX: Final = 10.0
"""How long a starting node waits for streams to members: longer than a dial and a handshake."""

OTHER_CLUSTER_REFUSALS: Final = frozenset({Refusal.OTHER_CLUSTER, Refusal.SEPARATE})
"""Refusals by members of other clusters, which have no data that this node's cluster lacks."""


@dataclass(frozen=True, slots=True)
class RefusalByPeer:
    """Another node's refusal of this node's handshake."""

    address: Address
    refusal: Refusal
    is_peer_synced: bool
    """Whether the refusing node reports that it is in sync."""

    def __str__(self) -> str:
        return f"refused by {self.address}: {self.refusal}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncSituation:
    """The situation of a node that is not in sync yet."""

    age_s: float
    """The time since the start of the node, without periods in which its process was suspended."""
    untried_seeds: int
    """The number of seeds (addresses at which to look for members) not tried yet, plus the names
    that have not resolved yet.
    """
    has_seed_accepted: bool
    """Whether one of the untried addresses has accepted a connection."""
    wait_for_contact_s: float = 0.0
    """How long to wait for members to dial this node; see `Membership.discovery_wait_s`."""
    refusals: Collection[RefusalByPeer]
    """Recent refusals by nodes that have not admitted this one since."""
    old_peers: Collection[NodeName] = ()
    """The peers that this node has refused because their release is too old."""
    knows_voters: bool = False
    """Whether this node knows the voters of its cluster, and so cannot found another one."""
    me: NodeName
    others: tuple[Member, ...]
    """All members except this node, in the order in which to ask for their tables."""
    connected_peers: Collection[NodeName]
    """The peers to which there is a stream, without witnesses."""
    tableless_peer_count: int = 0
    """The number of further peers with a stream: the witnesses, or all if this node is one."""
    pulled_from: Collection[NodeName]
    """The peers whose whole table this node has pulled."""
    has_pulled_synced: bool
    """Whether this node has pulled the table of a member that was in sync."""
    gaps: Collection[NodeName]
    """The peers with entries in their replication logs that this node has missed."""

    @property
    def peer_count(self) -> int:
        """The number of all peers that have admitted this node, witnesses included."""
        return len(self.connected_peers) + self.tableless_peer_count


@dataclass(frozen=True, slots=True)
class SyncDecision:
    """The next step of a starting node: pull a table, wait, or consider itself in sync."""

    reason: str
    """Why the node is not in sync yet, for operators; empty if it is in sync."""
    pull_from: Member | None = None
    """The member whose table to pull, if any."""
    waits_for: Member | None = None
    """The member whose table or stream this node is waiting for."""


IN_SYNC: Final = SyncDecision("")


def next_sync_step(situation: SyncSituation) -> SyncDecision:
    """Return the next step towards holding the whole table; the module's docstring has the rule."""
    # A seed that has accepted the connection may be a member that is slow to answer.
    seed_wait_s = (
        CONNECT_WAIT_S_MAX
        if situation.has_seed_accepted and not situation.connected_peers
        else DISCOVERY_S_MAX
    )
    if situation.untried_seeds and situation.age_s < seed_wait_s:
        return SyncDecision("looking for members")
    # The cluster of an old peer exists already, so only its members may go on without that peer.
    if situation.old_peers and not (situation.peer_count and situation.knows_voters):
        names = ", ".join(situation.old_peers)
        return SyncDecision(f"the release of {names} is too old; {UPGRADE_PATH}")
    if not situation.peer_count and situation.refusals:
        return SyncDecision(_exclusion_reason(situation))
    if not situation.others and situation.age_s < situation.wait_for_contact_s:
        return SyncDecision("waiting for other members to contact this node")
    # Until a connected peer is in the member list, it is unknown whether that peer is in sync.
    if unlisted_peers := set(situation.connected_peers) - {
        member.name for member in situation.others
    }:
        return SyncDecision(f"waiting to hear from {min(unlisted_peers)}")

    live = [member for member in situation.others if member.is_live]
    connected = [member for member in live if member.name in situation.connected_peers]
    # Members that are suspect, or that have withdrawn from owning slots, are not waited for. One
    # resigns if it is sick (alive but degraded), and stands aside if its side has lost in a partial
    # partition.
    unconnected = [
        member
        for member in live
        if member.name not in situation.connected_peers
        and member.state is MemberState.ALIVE
        and not (member.has_resigned or member.stands_aside)
    ]
    if unconnected and situation.age_s < CONNECT_WAIT_S_MAX:
        return _wait_for_stream(unconnected[0])

    synced = [member for member in connected if member.synced]
    if synced:
        if situation.gaps or not situation.has_pulled_synced:
            return _pull_from_best(synced)
    elif unconnected_synced := [member for member in live if member.synced]:
        return _wait_for_stream(unconnected_synced[0])
    elif exclusion_reason := _exclusion_reason(situation):
        return SyncDecision(exclusion_reason)
    else:
        # No member is in sync: the whole cluster has just started, each member from its own disk.
        unpulled = [member for member in connected if member.name not in situation.pulled_from]
        if unpulled:
            return _pull_from_best(unpulled)
        # Two members that got in sync at the same instant would each own all slots.
        lowest_name = min((member.name for member in connected), default=situation.me)
        if lowest_name < situation.me and situation.age_s < CONNECT_WAIT_S_MAX:
            return SyncDecision(f"waiting for {lowest_name} to be in sync first")
    return IN_SYNC


def choose_peer_to_fill_gaps(
    gaps: Collection[NodeName], connected: Collection[Member]
) -> Member | None:
    """Choose whose table to pull, in order to get the missed log entries of the peers in `gaps`.

    Prefer one of those peers, or else a member in sync. Return None if there are no gaps, or no
    such member is in `connected`.
    """
    connected = sorted(connected, key=lambda member: member.has_resigned)  # Sick members come last.
    return next(
        (member for member in connected if member.name in gaps),
        next((member for member in connected if member.synced), None) if gaps else None,
    )


def _exclusion_reason(situation: SyncSituation) -> str:
    """Return why this node and its connected peers are excluded from the cluster; empty if not.

    They are excluded if a member of the same cluster that is in sync refuses this node, or if at
    least as many nodes refuse it as are on its side.
    """
    by_synced_members = [
        refused
        for refused in situation.refusals
        if refused.is_peer_synced and refused.refusal not in OTHER_CLUSTER_REFUSALS
    ]
    nodes_on_this_side = 1 + situation.peer_count  # This node, and its peers.
    decisive_refusals = by_synced_members or (
        situation.refusals if len(situation.refusals) >= nodes_on_this_side else ()
    )
    return str(next(iter(decisive_refusals), ""))


def _wait_for_stream(member: Member) -> SyncDecision:
    return SyncDecision(f"waiting for a TCP connection to {member.name}", waits_for=member)


def _pull_from_best(candidates: list[Member]) -> SyncDecision:
    """Pull from the first candidate, but prefer those that have not given up their slots."""
    best = min(candidates, key=lambda member: (member.stands_aside, member.has_resigned))
    return SyncDecision(f"pulling the stick table from {best.name}", pull_from=best, waits_for=best)


REFUSAL_TTL_S: Final = 30.0
"""How long a refusal is remembered: longer than the wait between two dials and their timeouts."""

MTU_HINT: Final = "the path MTU between the two nodes, and that ICMP is not blocked"


class TableSync:
    """Pulls tables from peers until this node is in sync, and later whenever it has a gap.

    Attributes:
        reason: what this node still lacks to be in sync; empty once it is.
        old_peers: the peers that this node has refused because their release is too old.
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
        self._suspended_s = 0.0
        """For how long the process was suspended in total since `_started_at`."""
        self._on_synced = on_synced
        self._refusals: dict[Address, tuple[RefusalByPeer, float]] = {}
        """The latest refusal at each address, and when it expires."""
        self._logged_stalled: set[NodeName] = set()
        """The members whose stalled pulls have already been logged."""
        self._is_in_sync = False
        self.reason = "starting"
        self.old_peers = OldPeers()
        pins.is_member_synced.bind(self._is_member_synced)

    def _is_member_synced(self, name: NodeName) -> bool:
        return any(member.name == name and member.synced for member in self._membership.members())

    def extend_timeouts(self, lag_s: float) -> None:
        """Extend the time limits by `lag_s`, for which this process was suspended.

        That time does not count, because answers of other nodes may still be unread.
        """
        self._suspended_s += lag_s

    def on_refused(
        self, address: Address, refusal: Refusal, *, is_peer_synced: bool | None, now: float
    ) -> None:
        """Note that the node at `address` has refused this one."""
        refusal_by_peer = RefusalByPeer(address, refusal, is_peer_synced=bool(is_peer_synced))
        # Drop the refusals that have expired.
        self._refusals = {
            peer_address: refusal_and_expiry
            for peer_address, refusal_and_expiry in self._refusals.items()
            if now < refusal_and_expiry[1]
        }
        self._refusals[address] = refusal_by_peer, now + REFUSAL_TTL_S

    def forget_refusals(self, *addresses: Address | None) -> None:
        """Forget refusals at `addresses`, as no node there refuses this one any more."""
        for address in addresses:
            if address is not None:
                self._refusals.pop(address, None)

    @property
    def is_complete(self) -> bool:
        """Whether this node is in sync, and has no gap that a live member could fill."""
        if not self._is_in_sync:
            return False
        if not self._pins.replication.gaps:
            return True
        # The last member with a table keeps its gaps until another one appears.
        others = self._membership.members()[1:]
        return not any(member.is_live and not member.is_witness for member in others)

    def fetch_missed_uses(self) -> None:
        """Get the lifetimes of pins that were used at a member to which there is no stream."""
        peer = self._pins.repair.peer_with_later_uses
        if peer is None or not self.is_complete:
            return
        for member in self._membership.members():
            if member.name == peer and member.synced:
                self._pins.pull_missed_uses(peer)

    def advance(self, connected: set[NodeName], now: float) -> None:
        """Pull a table if something is missing, and determine whether this node is in sync.

        `connected` contains the peers to which there is a stream.
        """
        replication = self._pins.replication
        me, *others = self._membership.members()
        # Witnesses have no table to pull. If this node is a witness, it ignores all members.
        ignored = {member.name for member in others if me.is_witness or member.is_witness}
        others = [member for member in others if member.name not in ignored]
        tableless_peer_count = len(connected & ignored)
        connected = connected - ignored
        if replication.absence.withholds_table:  # Prefer the members that show what was deleted.
            others.sort(key=lambda member: not replication.absence.is_covered_by(member.name))
        if replication.stalls_by_peer:  # Prefer the members with the fewest stalled pulls.
            others.sort(key=lambda member: replication.stalls_by_peer[member.name])

        if not self._is_in_sync:
            self._warn_of_stalls(others)
            knows_voters = bool(self._membership.voters)
            decision = next_sync_step(
                SyncSituation(
                    age_s=now - self._started_at - self._suspended_s,
                    untried_seeds=self._join_attempts.untried_count,
                    has_seed_accepted=self._join_attempts.has_pending_handshake,
                    wait_for_contact_s=self._membership.discovery_wait_s,
                    refusals=[
                        refusal
                        for refusal, expires_at in self._refusals.values()
                        if now < expires_at
                    ],
                    old_peers=self.old_peers.recent(now) if knows_voters else self.old_peers.all(),
                    knows_voters=knows_voters,
                    me=me.name,
                    others=tuple(others),
                    connected_peers=connected,
                    tableless_peer_count=tableless_peer_count,
                    pulled_from=replication.pulled_from,
                    has_pulled_synced=replication.has_pulled_synced,
                    gaps=replication.gaps,
                )
            )
            self.reason = self._stall_hint(decision) or decision.reason
            if not decision.reason:
                self._is_in_sync = True
                _log.info(
                    "this node is in sync with the cluster",
                    after_s=round(now - self._started_at, 3),
                )
                self._on_synced(now)
            pull_from = decision.pull_from
        else:
            pull_from = choose_peer_to_fill_gaps(
                replication.gaps, [member for member in others if member.name in connected]
            )

        # A peer's member list, which says that it is in sync, arrives before its streak.
        awaits_streak = replication.absence.awaits_report(self._pins.now())
        if pull_from is not None and replication.pulling_from is None and not awaits_streak:
            self._pins.pull(pull_from.name, is_synced=pull_from.synced)

    def _stall_hint(self, decision: SyncDecision) -> str:
        """Return a hint for operators if a pull from the awaited member has stalled; else empty."""
        member = decision.waits_for
        if member is None or member.name not in self._pins.replication.stalls_by_peer:
            return ""
        return f"connected to {member.name}, but nothing large arrives: check {MTU_HINT}"

    def _warn_of_stalls(self, members: Iterable[Member]) -> None:
        """Log a warning, once for each member, if a pull from that member has stalled."""
        stall_counts = self._pins.replication.stalls_by_peer
        for member in members:
            if member.name in stall_counts and member.name not in self._logged_stalled:
                self._logged_stalled.add(member.name)
                _log.warning(
                    "connected to a member, but nothing large arrives; the path MTU may be wrong",
                    member=member.name,
                    address=str(member.address),
                    check=MTU_HINT,
                )


SYNCED_PEERS_MAX: Final = 1_024
"""The number of peers remembered as having been in sync with this node. Beyond it, the oldest is
forgotten, and its table is compared again.
"""

APART_S_MAX: Final = 45.0
"""How long two members may be apart, and still learn all uses of pins from each other's logs. A log
drops old entries, and an entry whose pin has expired is ignored; few rules have a shorter ttl.
"""


class SyncedPeers:
    """Tracks which peers may lack pins of this node's table, so that tables are compared first.

    A peer is in `_uncompared` from the time that a stream opens while this node is in sync, unless
    the two were in sync with each other before. That ends when the peer reports that it is not in
    sync, or when the tables have been compared.
    """

    def __init__(self, pins: ReplicatedPins) -> None:
        self._pins = pins
        self._synced_boot_ids: dict[NodeName, BootId] = {}
        """The boot ids of peers that were in sync with this node when their last stream closed, and
        have not been considered dead since."""
        self._awaiting_report: set[NodeName] = set()
        """Peers that have not reported yet whether they are in sync."""
        self._uncompared: set[NodeName] = set()
        """Peers that may lack pins of this node, and so must not get its `ViewMarker` yet."""
        self._met: dict[NodeName, None] = {}
        """The peers to which this process has had a stream, as an ordered set. A peer is removed if
        it has missed log entries that their member may never send it."""
        self._deltas_at_close: dict[NodeName, int] = {}
        """The peers whose stream has closed, each with the number of deltas received by then."""
        self._closed_at: dict[NodeName, float] = {}
        """When those streams closed, in table time."""
        pins.repair.on_peer_up_to_date.subscribe(self._on_peer_up_to_date)

    def on_stream_opened(
        self, peer: NodeName, boot_id: BootId, *, am_synced: bool, has_direct_pins: bool = False
    ) -> None:
        """Decide whether tables must be compared first on a new stream to `peer`.

        `am_synced` says whether this node is in sync, and `has_direct_pins` whether both have the
        feature DIRECT_PINS.
        """
        self._awaiting_report.discard(peer)
        self._uncompared.discard(peer)
        self._deltas_at_close.pop(peer, None)
        now = self._pins.now()
        if now > self._closed_at.pop(peer, now) + APART_S_MAX:
            self._met.pop(peer, None)
        has_diverged = am_synced and self._synced_boot_ids.get(peer) != boot_id
        if has_diverged:
            self._awaiting_report.add(peer)
            self._uncompared.add(peer)
        else:
            keep_newest(self._met, peer, None, SYNCED_PEERS_MAX)
        self._pins.on_stream_opened(
            peer, boot_id, has_diverged=has_diverged, has_direct_pins=has_direct_pins
        )

    def upkeep(self) -> None:
        """Exchange the lifetimes of pins, after the comparisons for which new pins wait."""
        if self._pins.replication.lifetimes_wanted_from and not self._uncompared:
            self._pins.pull_lifetimes()

    def on_messages(self, peer: NodeName, messages: Iterable[object]) -> None:
        """Look for the first `PushPull` (member list) of `peer`, to learn whether it is in sync."""
        if peer not in self._awaiting_report:
            return
        for message in messages:
            if isinstance(message, PushPull):
                self._awaiting_report.discard(peer)
                if any(member.name == peer and member.synced for member in message.members):
                    self._pins.compare_soon(peer)
                    if peer not in self._met:
                        wanted_from = self._pins.replication.lifetimes_wanted_from
                        keep_newest(wanted_from, peer, None, SYNCED_PEERS_MAX)
                else:  # `peer` pulls the table of a member in sync before it makes any pin.
                    self._pins.replication.lifetimes_wanted_from.pop(peer, None)
                    self._on_peer_up_to_date(peer)
                keep_newest(self._met, peer, None, SYNCED_PEERS_MAX)
                return

    def on_peer_dead(self, peer: NodeName) -> None:
        """Forget that `peer` was in sync, as it is considered dead.

        Either side may have missed pins that were made since.
        """
        self._synced_boot_ids.pop(peer, None)

    def _on_peer_up_to_date(self, peer: NodeName) -> None:
        if peer in self._uncompared:
            self._uncompared.discard(peer)
            self._pins.on_event(TablesCompared(peer))

    def on_stream_closed(self, peer: NodeName, boot_id: BootId, *, are_synced: bool) -> None:
        """Note that the stream to `peer` has closed; `are_synced` if both are live and in sync."""
        if are_synced and peer not in self._uncompared:
            keep_newest(self._synced_boot_ids, peer, boot_id, SYNCED_PEERS_MAX)
        self._awaiting_report.discard(peer)
        self._uncompared.discard(peer)
        self._forget_peers_that_missed_log_of(peer)
        deltas = self._pins.counters.deltas_received
        keep_newest(self._deltas_at_close, peer, deltas, SYNCED_PEERS_MAX)
        keep_newest(self._closed_at, peer, self._pins.now(), SYNCED_PEERS_MAX)
        self._pins.on_stream_closed(peer)

    def _forget_peers_that_missed_log_of(self, origin: NodeName) -> None:
        """Treat the peers that were away when `origin` last sent entries as never met."""
        last_delta = self._pins.replication.last_delta_numbers.get(origin, 0)
        for peer, deltas_at_close in self._deltas_at_close.items():
            if deltas_at_close < last_delta:
                self._met.pop(peer, None)
