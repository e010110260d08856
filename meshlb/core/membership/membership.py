"""Cluster membership (SWIM) as one state machine, which receives events and returns effects.

    receive(event, now)   datagrams, events of the TCP streams, lags of the event loop
    handle_timer(now)     probes, suspicions, relayed pings, dials, push-pull
    leave, set_synced, set_voters, …   decisions of the node, its cluster and its operator

It joins the parts of SWIM. If B crashes, for example, a probe fails, B is gossiped as suspect, and
is declared dead unless it refutes in time. `ViewChanged` then gives B's session keys to others.

* `Membership` merges what others report with what this node finds out itself, and decides what
  follows. Only `_announce_me` raises the incarnation of this node. `Membership` sends the whole
  view on each new stream, and from time to time to a random peer. This push-pull is the safety net
  under gossip: it carries whatever no packet has carried.
* `Majority` is a lease from the voters, the members that count towards the quorum. Until there are
  voters, `Founding` counts the members that a new cluster is to have.
* `TieBreaker` handles a tie: a partial partition in which both sides still have a majority. With
  `mode = "strict"`, the nodes of the losing side stand aside, that is, they leave the majority.

A member is synced once it has the whole stick table, whose entries are called pins. The session
keys are divided, in ranges called slots, among the synced, live members: the owners. A sick
(degraded) member resigns to give up its slots. A boot is one run of a node's process, a stream the
TCP connection to a peer, and the view this node's list of members. A report is a `MemberUpdate`;
`_apply` merges it into the view, and `_update_ownership` then emits any `ViewChanged`.

Spec: protocol/spec/membership.md.
"""

__lazy_modules__ = ["random"]

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from random import Random
from types import MappingProxyType
from typing import Final

from meshlb.core.majorities import majority_of
from meshlb.core.membership.events import (
    DatagramReceived,
    DialAddress,
    Effect,
    Event,
    Lagged,
    MemberChanged,
    PeerRefused,
    StreamClosed,
    StreamOpened,
    StreamReceived,
    ViewChanged,
)
from meshlb.core.membership.failure_detector import (
    LocalHealth,
    MemberProber,
    PingRelay,
    Suspicions,
)
from meshlb.core.membership.founding import Founding
from meshlb.core.membership.gossip import DialSchedule, Outbox, ReturnPath
from meshlb.core.membership.majority import RENEWALS_PER_LEASE, Majority
from meshlb.core.membership.members import (
    INCARNATION_MAX,
    Member,
    MemberChange,
    ReportOutcome,
    View,
    is_name_conflict,
)
from meshlb.core.membership.ties import TieBreaker, TieReport
from meshlb.core.membership.timings import Timings
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.wire.messages import Ack, MemberUpdate, Message, Nack, Ping, PingRequest, PushPull
from meshlb.wire.refusal import Refusal
from meshlb.wire.versions import OUR_VERSIONS, TERM_MODULUS, Feature, Versions

DISCOVERY_MARGIN_S: Final = 1.0
"""How much longer than the longest wait between two dials it may take to find a member."""


class Membership:
    """One node's part in membership; the module's docstring lists its methods.

    Args:
        name, address, boot_id: this node's name, the address at which it is reached, and the id of
            this start of its process.
        incarnation: the wall clock in milliseconds at the start, so that it is above that of an
            earlier boot. If the clock went back, peers report the higher one, and this node
            raises its own.
        timings: one of the timing profiles.
        rng: the only source of randomness.
        now: the time in monotonic seconds; no timer is due before it.
        seeds: the addresses to join by; this node's own address is skipped.
        has_unresolved: whether a host name that has not resolved yet may add more seeds.
        size: how many members bootstrap the cluster; 0 if no operator has set it.
        size_before: how many members the cluster had when this node was last in the majority,
            according to its disk; it counts only while no voters are known.
        previous_since: for each member that the previous process knew, since when it has been in
            its state.
        versions: the protocol versions and features that this node supports.
        is_strict: whether `mode = "strict"`, in which only the majority agrees on new pins.
    """

    def __init__(
        self,
        *,
        name: NodeName,
        address: Address,
        boot_id: BootId,
        incarnation: int,
        timings: Timings,
        rng: Random,
        now: float,
        seeds: Iterable[Address] = (),
        has_unresolved: bool = False,
        size: int = 0,
        size_before: int = 0,
        previous_since: Mapping[NodeName, float] = MappingProxyType({}),
        versions: Versions = OUR_VERSIONS,
        is_strict: bool = False,
    ) -> None:
        alive = MemberState.ALIVE
        common_fields = (name, address, boot_id, incarnation, alive)
        me = Member(
            *common_fields,
            synced=False,
            reporter=name,
            since=previous_since.get(name, now),
            versions=versions,
        )
        self._name = name
        self._timings = timings
        self._rng = rng
        self._view = View(me, previous_since)

        self._founding = Founding(address, size=size, size_before=size_before)
        seeds = tuple(seeds)
        self._founding.set_seeds(seeds, (address,), has_unresolved=has_unresolved, size=size)
        self._health = LocalHealth(unhealthy_lag_s=timings.ping_timeout_s)
        self._outbox = Outbox(self._view)
        self._majority = Majority(name, self._outbox, lease_s=timings.suspicion_s)
        quorate = self._is_quorate(now, was_quorate=False)
        self.ownership = ViewChanged.from_members(self._view.all(), quorate=quorate)
        """The latest `ViewChanged`: the owners of slots, and whether this node is quorate."""

        self._suspicions = Suspicions(timings, self._view.live_count)
        self._relay = PingRelay(self._outbox, timings)
        self.ties = TieBreaker(self._outbox, timings, is_strict=is_strict)
        self._prober = MemberProber(self._outbox, self._health, self.ties, timings, rng, now)
        self._dial_schedule = DialSchedule(seeds, timings, rng)
        self._push_pull_at = now + self._push_pull_wait_s()
        self._has_left = False
        self._started_at = now
        self._dial_schedule.update(self._view, self._outbox.streams, now)

    # Queries by the node.

    @property
    def me(self) -> Member:
        """This node as the others see it."""
        return self._view.me

    @property
    def timings(self) -> Timings:
        return self._timings

    @property
    def unmet_seeds(self) -> frozenset[Address]:
        """The join addresses at which no node answered, while each counts as a missing member."""
        if self._majority.voters:
            return frozenset()
        return self._founding.unmet_seeds(self._view.live_count())

    @property
    def voters(self) -> frozenset[NodeName]:
        return self._majority.voters

    @property
    def proven_voters(self) -> frozenset[NodeName]:
        """The voters that have shown that they still have the data that they vote with."""
        return self._majority.proven_voters

    @property
    def discovery_wait_s(self) -> float:
        """How long after this node's start the members of an existing cluster may take to dial it.

        They dial it if it replaces one of them. The value is 0 if this node knows its cluster.
        """
        return 0.0 if self._majority.voters else self._timings.contact_max_s + DISCOVERY_MARGIN_S

    @property
    def has_majority(self) -> bool:
        """Whether most voters have recently acknowledged a ping from this node."""
        return self._majority.is_held

    @property
    def has_suspects(self) -> bool:
        return self._suspicions.next_deadline() < math.inf

    def silent_voters(self, now: float) -> set[NodeName]:
        """Return the voters whose Ack is overdue; this node may be cut off from them."""
        return self._majority.silent_voters(now)

    def unreachable_voters(self, now: float) -> list[NodeName]:
        """Return the other voters that have no stream, or whose last Ack has expired."""
        return self._majority.unreachable_voters(now)

    def may_lose_tie(self, now: float) -> bool:
        """Return whether a group of unreachable voters needs only one more vote for a majority.

        A member that reaches both sides could supply that vote, and this node would then have to
        stand aside if that group wins the tie. The winners would not learn of this node's new pins,
        so a strict node agrees on none meanwhile (spec: T8).
        """
        unreachable = self._majority.unreachable_voters(now)
        group_size_min = max(2, self._majority.quorum_size - 1)
        if len(unreachable) < group_size_min:
            return False
        live = self._view.others(MemberState.ALIVE, MemberState.SUSPECT)
        group_size = sum(
            member.name in unreachable and member.synced and not member.stands_aside
            for member in live
        )
        # Ties are only broken if all live members have the feature for it.
        return group_size >= group_size_min and all(
            Feature.TIES in member.versions.features for member in live
        )

    @property
    def has_all_members(self) -> bool:
        """Whether no member is dead or on the other side of a tie, and all voters are live."""
        live = {member.name for member in self._view.all() if member.is_live}
        absent = self._view.others(MemberState.DEAD) or self.ownership.other_side
        return not (absent or self.unmet_seeds) and self._majority.voters <= live

    @property
    def cluster_size(self) -> int:
        """The number of members of the cluster, or the expected one until there are voters."""
        known = self._view.count()
        if self._majority.voters:
            return known
        return self._founding.expected_size(known_count=known, live_count=self._view.live_count())

    def members(self) -> tuple[Member, ...]:
        """Return every known member in any state, this node first."""
        return self._view.all()

    def is_witness(self, name: NodeName) -> bool:
        """Return whether a member is known to do nothing but vote."""
        member = self._view.get(name)
        return member is not None and member.is_witness

    def refusal(self, *, name: NodeName, boot_id: BootId, address: Address) -> Refusal | None:
        """Return why a handshake from the given node must be refused; None to accept it."""
        return self._view.refusal(name, boot_id, address)

    # Events and timers.

    def receive(self, event: Event, now: float) -> list[Effect]:
        """Handle `event`, and return the effects that the caller has to perform."""
        if self._has_left:
            return []
        match event:
            case DatagramReceived():  # A pattern with fields takes several times as long.
                path = ReturnPath(event.sender, event.source)
                self._receive_from(path, event.boot_id, event.messages, now)
            case StreamReceived():
                self._receive_from(ReturnPath(event.sender, None), None, event.messages, now)
            case StreamOpened(peer):
                self._outbox.streams[peer] = None
                self._send_view(peer, wants_reply=False)
                self._dial_schedule.update(self._view, self._outbox.streams, now)
            case StreamClosed(peer):
                self._outbox.streams.pop(peer, None)
                self._majority.on_stream_closed(peer, now)
                self._prober.resume_normal_probing(now)
                # The peer may have crashed, so probe it next.
                if self._view.get(peer):
                    self._prober.rotation.expedite(peer)
                self._dial_schedule.update(self._view, self._outbox.streams, now)
            case Lagged(lag_s):
                self._compensate_for_lag(since=now - lag_s, now=now)
        return self._outbox.drain()

    def on_other_frame(self, peer: NodeName) -> bool:
        """Record a frame from `peer` without membership messages; return whether `peer` is ALIVE.

        If it is not ALIVE in this view, the caller has to pass a `StreamReceived`, so that `peer`
        learns its state.
        """
        self._prober.on_packet_from(peer)
        known = self._view.get(peer)
        return known is not None and known.state is MemberState.ALIVE

    def next_deadline(self) -> float | None:
        """Return when `handle_timer` has something to do; None after `leave`."""
        if self._has_left:
            return None
        return min(
            self._prober.next_deadline(),
            self._suspicions.next_deadline(),
            self._majority.next_deadline(),
            self._relay.next_deadline(),
            self._dial_schedule.next_deadline(),
            self._push_pull_at,
        )

    def handle_timer(self, now: float) -> list[Effect]:
        """Do all that is due; if the timer is late, first compensate for this node's own lag."""
        if (due_at := self.next_deadline()) is None:
            return []
        self._compensate_for_lag(since=due_at, now=now)

        if now >= self._prober.lease_ping_deadline:
            # The pings that renew the lease stood in for probes, and have timed out.
            self._prober.resume_normal_probing(now, self._majority.awaited_voters)
        if (failed_target := self._prober.advance(now)) is not None:
            self._declare_state(failed_target, MemberState.SUSPECT, now)

        if now >= self._majority.next_deadline():
            self._majority.handle_timer(now)
            self._on_lease_changed(now)

        dead, to_probe_again = self._suspicions.pop_expired(now)
        for name in dead:
            self._declare_state(name, MemberState.DEAD, now)
        for name in to_probe_again:
            self._prober.rotation.expedite(name)

        self._relay.expire(now)
        for address in self._dial_schedule.pop_due(now):
            self._outbox.emit(DialAddress(address))
        if now >= self._push_pull_at:
            self._push_pull(now)
        return self._outbox.drain()

    # Decisions of the node.

    def leave(self, now: float) -> list[Effect]:
        """Leave the cluster, and announce that at once; later events and timers are ignored."""
        if self._has_left:
            return []
        peers = [m.name for m in self._view.others(MemberState.ALIVE, MemberState.SUSPECT)]
        update = replace(self.me.to_update(), state=MemberState.LEFT, reporter=self._name)
        self._apply(update, now)
        self._outbox.announce_last(update, peers)
        self._has_left = True
        return self._outbox.drain()

    def set_synced(self, now: float) -> list[Effect]:
        """Announce that this node has the whole stick table, and may own slots (key ranges)."""
        if not (self._has_left or self.me.synced):
            me = replace(self.me, synced=True, stands_aside=self.ties.is_on_losing_side())
            self._announce_me(me.to_update(), now)
        return self._outbox.drain()

    def review_ties(self, silent_peers: Collection[NodeName], now: float) -> list[Effect]:
        """Leave the majority after losing a tie (a partial partition), or rejoin it, if due.

        `silent_peers` do not answer although they have a stream. See `TieBreaker.review`.
        """
        if self._has_left:
            return []
        stands_aside = self.ties.review(silent_peers, now, has_majority=self.has_majority)
        if stands_aside != self.me.stands_aside:
            # The term counts this node's changes of role, and is odd while it has resigned. So
            # adding 2 starts a new term without changing that.
            me = replace(self.me, stands_aside=stands_aside, term=(self.me.term + 2) % TERM_MODULUS)
            # Only Acks for new pings may make this node quorate again. If the other side rejoins at
            # the same time, a common voter then reports that ahead of its Ack.
            self._majority.disregard_earlier_acks()
            self._announce_me(me.to_update(), now)
            self._majority.ping_voters(now)
        return self._outbox.drain()

    def receive_tie_report(self, sender: NodeName, report: TieReport, now: float) -> list[Effect]:
        """Handle a member's list of unreachable peers, sent by that member or by a relay."""
        self.ties.receive(sender, report, now)
        return self._outbox.drain()

    def set_resigned(self, now: float, *, has_resigned: bool) -> list[Effect]:
        """Ask the others to agree on pins without this sick node, or with it again."""
        me = self.me
        if not self._has_left and me.has_resigned != has_resigned:
            self._announce_me(replace(me, term=(me.term + 1) % TERM_MODULUS).to_update(), now)
        return self._outbox.drain()

    def set_seeds(
        self,
        seeds: Iterable[Address],
        now: float,
        *,
        has_unresolved: bool = False,
        size: int | None = None,
    ) -> list[Effect]:
        """Join by the addresses `seeds` from now on, for example after resolving a name again."""
        self._dial_schedule.seeds = tuple(seeds)
        known = [member.address for member in self._view.all()]
        self._founding.set_seeds(
            self._dial_schedule.seeds, known, has_unresolved=has_unresolved, size=size
        )
        self._update_ownership(now)
        self._dial_schedule.update(self._view, self._outbox.streams, now)
        return self._outbox.drain()

    def on_seed_met(self, address: Address, now: float) -> None:
        """Record that a dial to `address` found a member or this node.

        The address only counts as met if all connected peers are in the view: a peer that dies
        before its first report must still count as a missing member. The effects are returned with
        those of the next event.
        """
        if all(self._view.get(peer) is not None for peer in self._outbox.streams):
            self._founding.on_member_found(address)
            self._update_ownership(now)

    def on_seed_dial_failed(self, address: Address, now: float, *, is_vacant: bool) -> list[Effect]:
        """Record that a dial to `address` found no node; `is_vacant` means the port is closed."""
        self._founding.on_dial_failed(address, now, is_vacant=is_vacant)
        self._update_ownership(now)
        return self._outbox.drain()

    def set_voters(
        self, voters: Collection[NodeName], proven: Collection[NodeName], now: float
    ) -> list[Effect]:
        """Set the members that have a vote from now on.

        `proven` are those that have shown that they still have their data. Only their Acks count.
        """
        is_founder = not self._majority.voters and self.ownership.quorate
        self._majority.set_voters(voters, proven, now, is_founder=is_founder)
        self._prober.resume_normal_probing(now)
        self._update_ownership(now)
        return self._outbox.drain()

    def on_name_taken(self, address: Address) -> None:
        """Retry `address` soon: its member still lists an earlier boot of this node as alive."""
        self._dial_schedule.expedite(address)

    def forget(self, name: NodeName, now: float) -> list[Effect]:
        """Treat a dead member as one that has left; an operator says that it will not come back."""
        known = self._view.get(name)
        if known is not None and known.state is MemberState.DEAD and not self._has_left:
            self._declare_state(name, MemberState.LEFT, now)
        return self._outbox.drain()

    # Messages from others.

    def _receive_from(
        self,
        path: ReturnPath,
        boot_id: BootId | None,
        messages: tuple[Message, ...],
        now: float,
    ) -> None:
        """Handle the messages of one datagram or stream frame; a frame has no `boot_id`."""
        if path.peer == self._name:
            # The packet is from this node itself, or from another process that uses its name.
            if boot_id not in (None, self.me.boot_id):
                self._outbox.emit(PeerRefused(path.peer, Refusal.NAME_TAKEN))
            return

        known_sender = self._view.get(path.peer)
        if known_sender is not None:
            self._record_sign_of_life(known_sender, boot_id, path)
        for message in messages:
            match message:
                case MemberUpdate():
                    self._on_report(message, path, now)
                case Ping() if message.target == self._name:
                    # A sender that this node does not know yet gets this node's report with the
                    # Ack.
                    introduction = () if known_sender else (self.me.to_update(),)
                    self._outbox.answer(path, Ack(message.seq), *introduction)
                case PingRequest() if known_sender:
                    self._relay.on_ping_request(message, path, now)
                case Ack(seq):
                    # The Ack answers a ping for the lease, a probe, or a ping for another member.
                    if self._majority.on_ack(seq, path.peer, now):
                        self._on_lease_changed(now)
                    elif not self._prober.on_ack(seq, path.peer):
                        self._relay.on_ack(seq, path.peer)
                    if not self._majority.awaited_voters and self._lease_pings_can_replace_probes():
                        self._prober.reduce_probing(
                            now, next_lease_ping_at=self._majority.next_ping_at
                        )
                case Nack(seq):
                    self._prober.on_nack(seq, path.peer)
                case PushPull(members, wants_reply, is_quorate):
                    for update in members:
                        self._on_report(update, path, now)
                    # A peer that is already in a majority knows the members, so unmet seeds stop
                    # counting.
                    if is_quorate and not self._founding.has_quorate_peer:
                        self._founding.has_quorate_peer = True
                        self._update_ownership(now)
                    if wants_reply and path.source is None:  # Views travel only on streams.
                        self._send_view(path.peer, wants_reply=False)
                case _:
                    """A message that is not about membership, or is for another member."""

    def _lease_pings_can_replace_probes(self) -> bool:
        """Return whether the pings that renew the majority's lease can replace SWIM's probes.

        They can if they reach all live members as often as probes would, and no gossip is waiting
        for a probe's datagram to carry it.
        """
        proven_voters = self._majority.proven_voters
        peer_count = 0
        for member in self._view.all()[1:]:  # The first member is this node.
            if member.state is MemberState.ALIVE and member.name in proven_voters:
                peer_count += 1
            elif member.is_live:
                return False  # The member is suspected, or gets no pings for the lease.

        probe_round_s = peer_count * self._timings.probe_interval_s
        lease_ping_interval_s = self._timings.suspicion_s / RENEWALS_PER_LEASE
        return lease_ping_interval_s <= probe_round_s and not self._outbox.has_gossip

    def _record_sign_of_life(self, known: Member, boot_id: BootId | None, path: ReturnPath) -> None:
        """Record a packet from the member `known`, or from another boot with its name."""
        same_boot = boot_id is None or boot_id == known.boot_id
        if same_boot:
            self._suspicions.on_packet_from(known.name)
            self._prober.on_packet_from(known.name)
        if not same_boot or known.state is not MemberState.ALIVE:
            # Show the sender what this node believes about it, so that it can refute that.
            self._outbox.answer(path, known.to_update())

    # This node's own lag.

    def _compensate_for_lag(self, *, since: float, now: float) -> None:
        """Delay probes and suspicions after this node's own lag, so that no peer is blamed."""
        punctual_s = max(0.0, since - self._health.lag_counted_until)
        lag_s = self._health.record_lag(since=since, now=now)
        if lag_s > 0:
            self._prober.resume_normal_probing(now)
        if lag_s >= self._timings.pause_s:
            # The whole process was paused, so what it believed about others is out of date.
            self._prober.start_over(now)
            self._relay.clear()
            for suspect in self._suspicions.start_over(self._name, now):
                self._prober.rotation.expedite(suspect)
        elif lag_s > 0:
            # The extra time allows for a fresh answer, once the queues have been read. It is at
            # most half the time since the previous lag, or frequent lags would postpone the
            # deadlines faster than time passes, and a crash would never be detected.
            grace_s = lag_s + min(self._timings.ping_timeout_s, punctual_s / 2)
            self._prober.postpone(grace_s)
            self._suspicions.postpone(grace_s)

    # Reports on members.

    def _on_report(self, update: MemberUpdate, path: ReturnPath, now: float) -> None:
        """Merge a peer's report, and spread it if it is new: at once if urgent, else by gossip."""
        if update.incarnation > INCARNATION_MAX:
            return
        if update.name == self._name:
            self._on_report_about_me(update, path, now)
            return

        known = self._view.get(update.name)
        may_have_forgotten = now > self._started_at + self._timings.left_kept_s
        if known is None and update.state is MemberState.LEFT and may_have_forgotten:
            # Members forget at different times, and would remind each other for ever.
            return

        is_about_sender = update.name == path.peer
        if known is not None and is_name_conflict(known, update.boot_id, update.address):
            # Two nodes use one name, and the member that is already live keeps it.
            if is_about_sender:
                self._outbox.emit(PeerRefused(update.name, Refusal.NAME_TAKEN))
                self._outbox.answer(path, known.to_update())
            return

        update = self._demote_reported_death(update, known, now)
        change = self._apply(update, now)
        if change.after is None:
            if is_about_sender:
                self._outbox.emit(PeerRefused(update.name, Refusal.CLUSTER_FULL))
        elif change.outcome is ReportOutcome.CONFIRMED:  # Another member accuses a suspect.
            if self._suspicions.accuse(update.name, update.reporter, now):
                self._outbox.gossip(update)
        elif change.outcome is ReportOutcome.STALE:
            # Correct a sender whose own incarnation is behind, as when its clock was set back.
            if is_about_sender and update.incarnation < change.after.incarnation:
                self._outbox.answer(path, change.after.to_update())
        elif is_about_sender and change.outcome in (
            ReportOutcome.JOINED,
            ReportOutcome.RESTARTED,
            ReportOutcome.RETURNED,
        ):
            self._outbox.announce(update)
        elif change.before is not None and change.before.term != change.after.term:
            # The member has resigned, stood aside or returned. New pins wait until all members know
            # that, and the member's own link may be too bad to spread it.
            self._outbox.announce(update)
        elif change.before is not None or update.state is not MemberState.LEFT:
            self._outbox.gossip(update)

    def _demote_reported_death(
        self, update: MemberUpdate, known: Member | None, now: float
    ) -> MemberUpdate:
        """Turn a report of a death into a suspicion, unless the member is suspected and silent.

        So a node that receives nothing cannot kill the others by its reports, and after a partition
        each half checks the deaths that the other reports, instead of adopting them.
        """
        if update.state is not MemberState.DEAD or known is None or not known.is_live:
            return update
        if self._suspicions.is_silent(update.name, now):
            return update
        return replace(update, state=MemberState.SUSPECT)

    def _on_report_about_me(self, update: MemberUpdate, path: ReturnPath, now: float) -> None:
        """Refute a report that accuses this node, or that describes an earlier boot of it."""
        me = self.me
        is_other_boot = update.boot_id != me.boot_id
        if is_other_boot and update.address != me.address and update.state <= MemberState.SUSPECT:
            # Another live node, at another address, has this node's name.
            self._outbox.emit(PeerRefused(path.peer, Refusal.NAME_TAKEN))
            return
        if not is_other_boot and update.state is MemberState.ALIVE:
            return  # There is nothing to refute.

        # A report that beats this node's own is refuted with an incarnation above the report's.
        reported = (update.incarnation, update.boot_id, update.state)
        if reported > (me.incarnation, me.boot_id, me.state):
            if not is_other_boot:
                self._health.on_accused()
            self._announce_me(replace(me.to_update(), incarnation=update.incarnation), now)

        # The accuser and the sender get the current report, even if theirs was outdated.
        accuser = self._view.get(update.reporter)
        if accuser is not None and accuser.name not in (path.peer, self._name):
            self._outbox.send_datagram(accuser.address, accuser.name, self.me.to_update())
        self._outbox.answer(path, self.me.to_update())

    # Reports by this node.

    def _announce_me(self, update: MemberUpdate, now: float) -> None:
        """Announce `update`, a report on this node, to everybody under the next incarnation."""
        raised = replace(update, incarnation=update.incarnation + 1, reporter=self._name)
        self._apply(raised, now)
        self._outbox.announce(raised)

    def _declare_state(self, name: NodeName, state: MemberState, now: float) -> None:
        """Declare on this node's own evidence that the member called `name` is in `state`."""
        if (known := self._view.get(name)) is None:
            return
        update = replace(known.to_update(), state=state, reporter=self._name)
        change = self._apply(update, now)
        # Announce a new state, or this node as a further accuser of a suspect.
        if change.outcome.replaces_member or (
            change.outcome is ReportOutcome.CONFIRMED
            and self._suspicions.accuse(name, self._name, now)
        ):
            self._outbox.announce(update)

    # Consequences of a change.

    def _apply(self, update: MemberUpdate, now: float) -> MemberChange:
        """Merge a report into the view, and update suspicions, probes and dials accordingly."""
        change = self._view.apply(update, now)
        before = change.before
        after = change.after
        if after is None or not change.outcome.replaces_member:
            return change

        self._prober.resume_normal_probing(now)
        if after.state is MemberState.SUSPECT:
            self._suspicions.restart(after.name, after.reporter, now)
            self._prober.rotation.expedite(after.name)
        else:
            self._suspicions.clear(after.name)
        if after.is_live and not (before and before.is_live):
            self._prober.rotation.insert(after.name)
        self._emit_member_change(before, after, change.outcome.value, now)
        self._dial_schedule.update(self._view, self._outbox.streams, now)
        return change

    # Push-pull, the exchange of whole views.

    def _send_view(self, peer: NodeName, *, wants_reply: bool) -> None:
        """Send the view to `peer` on its stream; `wants_reply` asks for the peer's own view."""
        members = tuple(member.to_update() for member in self._view.all())
        view = PushPull(members, wants_reply, is_quorate=self.ownership.quorate)
        self._outbox.answer(ReturnPath(peer, None), view)

    def _push_pull(self, now: float) -> None:
        """Exchange views with one peer, and forget members that left long ago."""
        self._push_pull_at = now + self._push_pull_wait_s()
        # A member that is absent may not know who has left, and would report them as dead.
        if self.has_all_members:
            self._view.forget_left(since_before=now - self._timings.left_kept_s)
            self._dial_schedule.update(self._view, self._outbox.streams, now)
        if self._outbox.streams:
            self._send_view(self._rng.choice(list(self._outbox.streams)), wants_reply=True)

    def _push_pull_wait_s(self) -> float:
        """Return a random wait around the mean interval, so that members do not act in step."""
        return self._timings.push_pull_for(self._view.live_count()) * self._rng.uniform(0.5, 1.5)

    # Reports to the node.

    def _is_quorate(self, now: float, *, was_quorate: bool) -> bool:
        """Return whether this node is in the majority.

        To become quorate it needs a majority of synced members, because pins that a majority has
        agreed on may be on the disks of members that are not synced yet. A witness has no pins, so
        it counts as synced.
        """
        if self.me.stands_aside:
            return False  # This node has lost a tie, and leaves the majority to the other side.
        present = {
            member.name
            for member in self._view.all()
            if member.is_live and (member.synced or member.is_witness or was_quorate)
        }
        # Without voters there is no lease, so the members of the view are counted.
        if not self._majority.voters:
            return len(present) >= majority_of(self.cluster_size)
        has_synced_majority = (
            len(present & self._majority.confirming_voters(now)) >= self._majority.quorum_size
        )
        return self._majority.is_held and (was_quorate or has_synced_majority)

    def _emit_member_change(
        self, before: Member | None, after: Member, reason: str, now: float
    ) -> None:
        """Emit `MemberChanged`, and also `ViewChanged` if the owners or the quorum have changed."""
        self._founding.on_member_found(after.address)
        if after.state is MemberState.LEFT:
            self._majority.on_member_left(after.name)
            # The majority may have depended on that member's vote.
            self._majority.handle_timer(now)
        if _is_significant_change(before, after):
            self._outbox.emit(MemberChanged(after, before.state if before else None, reason))
        self._update_ownership(now)

    def _on_lease_changed(self, now: float) -> None:
        """Emit any `ViewChanged` after a change of the lease, unless that was a mere renewal."""
        if not (self._majority.is_held and self.ownership.quorate):
            self._update_ownership(now)

    def _update_ownership(self, now: float) -> None:
        """Emit `ViewChanged` if the owners of slots or the quorum have changed."""
        quorate = self._is_quorate(now, was_quorate=self.ownership.quorate)
        ownership = ViewChanged.from_members(
            self._view.all(), quorate=quorate, voters=self.voters, stands_aside=self.me.stands_aside
        )
        if ownership != self.ownership:
            self.ownership = ownership
            self._outbox.emit(ownership)


def _is_significant_change(before: Member | None, after: Member) -> bool:
    """Return whether the change of a member is worth a `MemberChanged`.

    It is not if only the incarnation, the reporter or the time have changed, or if a member that
    was unknown has left.
    """
    if before is None:
        return after.state is not MemberState.LEFT
    comparable_before = replace(
        before, incarnation=after.incarnation, reporter=after.reporter, since=after.since
    )
    return comparable_before != after
