"""Routes every event and message in a cluster member to the component that handles it.

`Dispatcher` stands between `Membership`, the sans-I/O state machine of SWIM, and the outside. It
carries out the effects that `Membership` returns, sorts the messages of each frame by the component
that handles them, and notifies the stick table ("pins") of which peers are connected. Nothing here
waits, and the clock is passed in. The membership stores nothing, so the effects of an event are
carried out at once; `MembershipTimers` runs its timers in `meshlb.cluster.member_loop`.

Frames arrive at `deliver`, datagrams at `receive_datagram`, and periodic work starts in `upkeep`.
All effects of the membership go through `_perform`. A bug under `fatal` stops the node; under
`Contained` it is only reported. Their argument names the component that has failed.

The view is this node's list of members and their states. A link, or stream, is the TCP connection
to a peer. A seed is an address at which to look for members. A node is in sync once it has the
whole stick table.

Spec: protocol/spec/membership.md, protocol/spec/replication.md.
"""

__lazy_modules__ = ["meshlb.core.consensus.agreement"]

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import structlog

from meshlb.cluster.backends.override_gossip import OverrideGossip
from meshlb.cluster.backends.overrides import Overrides
from meshlb.cluster.fitness import Fitness, Transport
from meshlb.cluster.member_loop import Machine, MemberLoop
from meshlb.cluster.membership.ended_members import ExitedMembers
from meshlb.cluster.membership.known_members import forgotten_addresses
from meshlb.cluster.membership.member_changes import MemberChanges, why_minority
from meshlb.cluster.membership.old_peers import OLD_PEER
from meshlb.cluster.membership.seeds import JoinAttempts, Seeds
from meshlb.cluster.pins.initial_sync import SyncedPeers, TableSync
from meshlb.cluster.pins.replicated_pins import PINS_MESSAGES, PinsMessage, ReplicatedPins
from meshlb.cluster.pins.streak_gossip import StreakGossip
from meshlb.cluster.secrets import ClusterKeys, members_needing_secret
from meshlb.cluster.transport.broadcasts import BestEffortBroadcasts, Broadcasts
from meshlb.cluster.transport.datagrams import DatagramPort, Reachability
from meshlb.cluster.transport.link import Link
from meshlb.cluster.transport.links import DialFailure, LinkEvents, LinkRekeying, Links, RefusalLog
from meshlb.cluster.values.peers import VALUES_MESSAGES, ValuePeers
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.electorate import are_unrelated
from meshlb.core.consensus.events import VotersProven
from meshlb.core.fitness.checks import Duty
from meshlb.core.fitness.peer_paths import PingTransport
from meshlb.core.fitness.reports import FITNESS
from meshlb.core.membership import events as swim
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.ties import UNREACHED, TieReport
from meshlb.core.pins.slots import TieWatch
from meshlb.counters import MeshCounters
from meshlb.hooks import LateBound, Notification
from meshlb.logs.bugs import report_bug
from meshlb.model import Address, BootId, NodeName
from meshlb.net.containment import Contained, FatalError, fatal
from meshlb.wire.handshake import Identity
from meshlb.wire.messages import (
    BEST_EFFORT_NUMBER,
    Ack,
    BackendOverride,
    Broadcast,
    BroadcastAck,
    Intent,
    KeyringState,
    MemberUpdate,
    Message,
    Override,
    Ping,
    PushPull,
    SettingOverride,
)
from meshlb.wire.refusal import Refusal
from meshlb.wire.values import ValuesMessage

_log = structlog.get_logger("meshlb.cluster")

REFUSALS_FROM_OWN_VIEW: Final = frozenset({Refusal.NAME_TAKEN, Refusal.CLUSTER_FULL})
"""Reasons for which this node refuses a peer because of its own member list.

A node with such a list belongs to a cluster, so these refusals do not mean that it is excluded from
one.
"""

REPORTED_LAG_S_MIN: Final = 0.01
"""Lag below this is the normal jitter of an event loop, and is not reported to the membership."""

UPKEEP_OVERDUE_S: Final = 1.0
"""The time without `upkeep` that shows a suspension which this process has not yet noticed."""


class MembershipTimers(Machine[swim.Effect]):
    """Runs the timers of the membership in the `MemberLoop`.

    Its other events bypass the loop, and are handled as they arrive.
    """

    def __init__(
        self,
        membership: Membership,
        loop: MemberLoop,
        perform: Callable[[Sequence[swim.Effect]], None],
    ) -> None:
        """Register with `loop`; `perform` has to carry out effects, and then call `reschedule`."""
        self._membership = membership
        self._perform = perform
        self._runner = loop.add(self)
        self._due_at = math.inf
        self.reschedule()

    def reschedule(self) -> None:
        """Reschedule for the membership's next timer, which any event may have changed."""
        due = self._membership.next_deadline()
        self._due_at = math.inf if due is None else due
        self._runner.replace_deadline(self._due_at)

    def next_deadline(self) -> float:
        """Return when the next timer of the membership is due; infinity for never."""
        return self._due_at

    def decide(
        self, now: float, late_s: float
    ) -> tuple[Sequence[swim.Effect], Sequence[swim.Effect]] | None:
        """Handle the timers that are due, and return their effects; None if no timer is due."""
        return ((), self._membership.handle_timer(now)) if self._due_at <= now else None

    def send_to_peers(self, effects: Sequence[swim.Effect], now: float) -> Sequence[swim.Effect]:
        """Carry out the effects of timers; none of them is an answer to a client."""
        self._perform(effects)
        return ()


class Dispatcher(LinkEvents, TieWatch):
    """Connects the components of a member.

    Attributes:
        on_view_changed: called after a member, or the view as a whole, has changed.
        broadcasts, best_effort: messages to all members, with acknowledgements and without.
        fitness: moves duties, such as floating addresses, away from degraded members.
        override_gossip: spreads operators' overrides, such as the drain of a backend.
        value_peers: reports members and their links to the replicated key-value store.
        exited_members: the members whose process is known to have exited.
    """

    def __init__(
        self,
        me: Identity,
        *,
        membership: Membership,
        pins: ReplicatedPins,
        port: DatagramPort,
        overrides: Overrides,
        on_override: Callable[[Override], None],
        counters: MeshCounters,
        refusals: RefusalLog,
        join_attempts: JoinAttempts,
        now: Callable[[], float],
        keys: ClusterKeys,
    ) -> None:
        """Store the dependencies; `now` reads monotonic seconds."""
        self.on_view_changed: Notification[()] = Notification()
        self._me, self._membership = me, membership
        self._is_witness = membership.me.is_witness
        self._pins, self._port = pins, port
        self.broadcasts = Broadcasts(
            lambda peer, message: self._send(peer, [message]),
            lambda: [member.name for member in membership.members()[1:] if member.is_live],
            keys.refuses,
        )
        self.best_effort = BestEffortBroadcasts(lambda: self.links.all(), keys.refuses)
        self.fitness = self._new_fitness(now)
        self.override_gossip = OverrideGossip(
            overrides,
            broadcasts=self.broadcasts,
            on_new_override=on_override,
            send_to_all=self._send_batch_to_all,
        )
        self._counters, self._refusals, self._join_attempts = counters, refusals, join_attempts
        self._may_get_more_seeds = False
        """Whether DNS names in `join` may soon resolve to further seed addresses."""
        self._now, self._keys = now, keys
        self._created_at, self._last_upkeep_at = now(), -math.inf
        self._table_sync = self._new_table_sync()
        """Pulls a peer's stick table until this node is in sync."""
        self._synced_peers = SyncedPeers(pins)
        """Tracks which peers may lack pins of this node, so that the tables are compared first."""
        self._streak_gossip = StreakGossip(
            membership, pins, self.broadcasts, self.best_effort, on_report=self._check_sync
        )
        """Tells starting peers since when this node's stick table has been the majority's."""
        self._links: Links | None = None
        self._timers: MembershipTimers | None = None
        self._member_changes = MemberChanges(
            me.name,
            pins=pins,
            port=port,
            broadcasts=self.broadcasts,
            synced_peers=self._synced_peers,
            links=lambda: self.links,
        )
        self.value_peers = ValuePeers(membership)
        self._liveness_throttle = LivenessThrottle()
        self._reachability = Reachability(me.address)
        """Warns of peers with which TCP works, but no datagrams pass."""
        self._rekeying = LinkRekeying(me.name, keys)
        """Replaces links after the cluster's secrets have changed."""
        self.exited_members = ExitedMembers()
        self.consensus: LateBound[Agreement] = LateBound()
        """The agreement on values, which knows to which cluster this node belongs."""
        self._is_leaving = False
        pins.claims.ties.bind(self)

    def _new_table_sync(self) -> TableSync:
        return TableSync(
            membership=self._membership,
            pins=self._pins,
            join_attempts=self._join_attempts,
            started_at=self._created_at,
            on_synced=self._on_synced,
        )

    def _new_fitness(self, now: Callable[[], float]) -> Fitness:
        transport = Transport(self._send, self._port.send, lambda to: self.links.to(to) is not None)
        fitness = Fitness(self._membership, now, transport)
        self.broadcasts.handle(FITNESS, fitness.receive)
        return fitness

    @property
    def not_ready_reason(self) -> str:
        """What this node still lacks to be in sync, or that it is leaving; empty if neither."""
        return "leaving" if self._is_leaving else self._table_sync.reason

    @property
    def links(self) -> Links:
        """The TCP connections to peers; available once `begin` has been called."""
        assert self._links is not None
        return self._links

    def clusters(self) -> tuple[int, ...]:
        """Return the ids of this cluster and its predecessors; none if the node may join any."""
        return self.consensus.get().clusters

    def may_lose_tie(self) -> bool:
        """Return whether members out of reach may win a quorum without this node."""
        return self._membership.may_lose_tie(self._now())

    # Called by the member's tasks, or by the simulator -----------------------------------

    def begin(self, links: Links, loop: MemberLoop) -> None:
        """Start the timers of the membership, and talk to peers over `links` from now on."""
        self._links = links
        self._timers = MembershipTimers(self._membership, loop, self._perform)
        self._pins.on_pulled.subscribe(self._check_sync)
        self.fitness.watch(self._resign_if_sick)
        self.broadcasts.handle(OLD_PEER, self._receive_old_peer)
        self.broadcasts.handle(UNREACHED, self._receive_tie_report)
        self._keys.begin(self._on_keys_changed, lambda: self.send_to_all(self._keys.state))

    def on_lag(self, lag_s: float) -> None:
        """Note that this process ran `lag_s` late, so that no peer is blamed for the delay."""
        self.fitness.on_lag(lag_s)
        if lag_s > REPORTED_LAG_S_MIN:
            self._table_sync.extend_timeouts(lag_s)
            self._feed_membership(swim.Lagged(lag_s))

    @property
    def is_settled(self) -> bool:
        """Whether nothing depends on prompt calls of `upkeep` and `on_lag`, so they may be rare."""
        return self._table_sync.is_complete and not (
            self._may_get_more_seeds
            or self._rekeying.is_busy
            or self._membership.has_suspects
            or self.fitness.is_path_under_test
        )

    def upkeep(self) -> None:
        """Do the periodic work; called a few times a second.

        That covers the seeds, the secrets, the initial sync, partial partitions and fitness.
        """
        now = self._now()
        if self._last_upkeep_at == -math.inf:  # Opening the stores may have taken seconds.
            self._table_sync.extend_timeouts(now - self._created_at)
        self._last_upkeep_at = now
        # The wait for DNS to return further seeds is over.
        if self._may_get_more_seeds and not self._join_attempts.may_get_more_seeds(now):
            self._update_seeds()
        if self._keys.is_locked_down:
            self._advance_lockdown()
        self._rekeying.step(self.links, now)
        self._check_sync()
        self._streak_gossip.upkeep(now)
        self._synced_peers.upkeep()
        self._table_sync.fetch_missed_uses()
        self._review_ties()
        try:
            self.fitness.tick()
        except Exception:
            report_bug("fitness checks")

    def set_seeds(self, seeds: Seeds, *, size: int | None = None) -> None:
        """Look for members at these seeds from now on; for `size` see `Membership.set_seeds`."""
        self._join_attempts.set_seeds(seeds)
        self._update_seeds(size=size)
        self._check_sync()

    @fatal("the member loop")
    def _update_seeds(self, *, size: int | None = None) -> None:
        """Pass the seed addresses to the membership; names may resolve to more of them later."""
        now = self._now()
        seeds = self._join_attempts.seeds.addresses
        self._may_get_more_seeds = self._join_attempts.may_get_more_seeds(now)
        self._perform(
            self._membership.set_seeds(
                seeds, now, has_unresolved=self._may_get_more_seeds, size=size
            )
        )

    @fatal("the member loop")
    def on_voters_changed(self, now: VotersProven) -> None:
        """Pass the current voters, and the proven ones among them, to the membership.

        A voter is proven if it is present with the store that the list of voters names for it.
        """
        self._perform(self._membership.set_voters(now.voters, now.proven, self._now()))
        self.value_peers.on_view_changed()
        self._forget_refusals_at_forgotten_members()

    def _forget_refusals_at_forgotten_members(self) -> None:
        """Keep whatever now runs at a forgotten member's address from delaying the initial sync."""
        earlier_members = self._join_attempts.earlier_members
        self._table_sync.forget_refusals(
            *forgotten_addresses(earlier_members, self._membership.voters)
        )

    # Membership --------------------------------------------------------------------------

    def _resign_if_sick(self) -> None:
        """Resign as a primary and backup of session keys while this node is too sick for that.

        The primary and the backup of a key are the two members that agree on its pin. A member that
        is sick, that is, alive but degraded, leaves that duty to others.
        """
        self.set_resigned(has_resigned=Duty.SLOTS in self.fitness.given_up(self._me.name))

    @fatal("the member loop")
    def set_resigned(self, *, has_resigned: bool) -> None:
        """Announce that this node resigns as a primary and backup of keys, or that it returns."""
        if has_resigned != self._membership.me.has_resigned and not self._is_witness:
            self._perform(self._membership.set_resigned(self._now(), has_resigned=has_resigned))

    @fatal("the member loop")
    def _review_ties(self) -> None:
        """Handle a tie, in which two groups reach a third member but not each other.

        In strict mode, a member of the losing group stands aside: it stops agreeing on pins, and
        returns later. See `meshlb.core.membership.ties`.
        """
        if effects := self._membership.review_ties(self.fitness.unreachable_peers(), self._now()):
            self._perform(effects)
        if self.fitness.tie != self._membership.ties.tie:
            self.fitness.tie = self._membership.ties.tie
            with Contained("rooms"):
                self.on_view_changed.notify()
        self._pins.claims.has_tie = bool(self.fitness.tie.losers)

    @fatal("the member loop")
    def _receive_tie_report(self, sender: NodeName, report: TieReport) -> None:
        self._perform(self._membership.receive_tie_report(sender, report, self._now()))

    @fatal("the member loop")
    def _seed_met(self, address: Address) -> None:
        self._membership.on_seed_met(address, self._now())

    def _feed_membership(self, event: swim.Event) -> None:
        """Pass an event to the membership, and carry out its effects."""
        try:
            self._perform(self._membership.receive(event, self._now()))
        except Exception as error:  # An inlined `fatal`, which saves a call for each probe.
            raise FatalError("the member loop") from error

    def _perform(self, effects: Sequence[swim.Effect]) -> None:
        """Carry out the effects of the membership.

        If some were lost, the members' views would diverge. So call this under `fatal`.
        """
        has_view_changed = False
        for effect in effects:
            match effect:
                case swim.SendDatagram():
                    try:
                        self._port.send(effect.to, effect.messages)
                        self.fitness.on_sent(effect.peer, PingTransport.DATAGRAM, effect.messages)
                    except Exception:
                        report_bug("cluster links")
                case swim.SendStream():
                    try:
                        self._send(effect.peer, effect.messages)
                        self.fitness.on_sent(effect.peer, PingTransport.STREAM, effect.messages)
                    except Exception:
                        report_bug("cluster links")
                case swim.MemberChanged(member, previous_state, reason):
                    has_view_changed = True
                    self._member_changes.on_member_changed(member, previous_state, reason)
                    # A witness has no pins, but its link may have opened before it was known to be
                    # one. Undo what `on_link_opened` has set up for exchanging pins.
                    if member.is_witness:
                        self._synced_peers.on_stream_closed(
                            member.name, member.boot_id, are_synced=False
                        )
                case swim.ViewChanged(quorate=quorate):
                    has_view_changed = True
                    reason = why_minority(self._membership)
                    self._member_changes.log_quorum_change(is_quorate=quorate, reason=reason)
                    self._pins.on_event(effect)
                case swim.DialAddress(address):
                    with Contained("cluster links"):
                        self.links.dial(address)
                        self._member_changes.count_dial(address, self._membership.members())
                case swim.PeerRefused(peer, reason):
                    self._on_peer_refused(peer, reason)

        if has_view_changed or self.value_peers.is_outdated:
            self.value_peers.on_view_changed()
        if self._timers is not None:
            self._timers.reschedule()
        if has_view_changed:
            with Contained("fitness checks"):
                self.fitness.on_view_changed()
            with Contained("rooms"):
                self.on_view_changed.notify()

    def _send(self, peer: NodeName, messages: Iterable[Message]) -> None:
        if (link := self.links.to(peer)) is not None:
            link.send(*messages)
            link.flush()

    def _on_peer_refused(self, peer: NodeName, reason: Refusal) -> None:
        """Handle a refusal because two nodes have the same name, or the cluster is full.

        If `peer` is the node that is refused, its link is closed. Otherwise `peer` has reported
        that this node is refused, which is only counted and logged.
        """
        link = self.links.to(peer)
        if link is None:
            return
        if self.admit(link.peer) is not None or reason is Refusal.CLUSTER_FULL:
            now = self._now()
            self._refusals.refused_peer(link.peer.address, reason, peer, now=now)
            link.close("refused")
        else:
            self._refusals.refused_by(link.peer.address, reason)

    # Datagrams and links -----------------------------------------------------------------

    def receive_datagram(
        self, sender: NodeName, boot_id: BootId, source: Address, messages: tuple[Message, ...]
    ) -> None:
        """Handle an authentic datagram."""
        if sender in self.exited_members.names:
            self.exited_members.on_datagram(sender, boot_id, self._now())
        # Best-effort broadcasts may arrive by UDP; they are not for SWIM.
        if Broadcast in map(type, messages):
            for message in messages:
                if isinstance(message, Broadcast) and message.number == BEST_EFFORT_NUMBER:
                    self.broadcasts.receive(sender, boot_id, message)
            messages = tuple([other for other in messages if not isinstance(other, Broadcast)])
        # Pings and acks that only test a network path are consumed by `fitness`.
        if messages and not self.fitness.consume_path_test(sender, source, messages):
            self._reachability.on_udp_messages(sender, messages)
            self._feed_membership(swim.DatagramReceived(sender, source, messages, boot_id))

    def admit(self, peer: Identity) -> Refusal | None:
        """Return why an authenticated peer may not have a link; None if it may."""
        if are_unrelated(self.clusters(), peer.clusters):
            # The peer belongs to another cluster that has the same name.
            return Refusal.SEPARATE
        return self._membership.refusal(name=peer.name, boot_id=peer.boot_id, address=peer.address)

    def on_old_peer(self, peer: Identity) -> None:
        """Note that an authenticated peer was refused because its release is too old."""
        self._table_sync.old_peers.add(peer.name, self._now())
        self._post_old_peers([peer.name])

    def _post_old_peers(self, names: Sequence[NodeName], to: NodeName | None = None) -> None:
        """Keep other new nodes from founding a cluster next to that of the peers `names`."""
        if names and not self._membership.voters:
            self.best_effort.post(OLD_PEER, *names, to=to)

    def _receive_old_peer(self, _sender: NodeName, name: NodeName) -> None:
        # A link shows that the peer has been upgraded since.
        is_upgraded = name == self._me.name or any(link.name == name for link in self.links.all())
        if not (self._membership.voters or is_upgraded):
            self._table_sync.old_peers.add(name, self._now())

    @property
    def old_peers(self) -> list[NodeName]:
        """The peers that were recently refused because their release is too old."""
        return self._table_sync.old_peers.recent(self._now())

    def on_link_opened(self, link: Link) -> None:
        """Notify all components of a new link, and send its peer all state that it may lack."""
        self._table_sync.old_peers.discard(link.name)
        self.exited_members.on_link_opened(link.name)
        self._member_changes.reset_dial_count(link.name)
        self._join_attempts.mark_tried(link.dialled_address, link.peer.address)
        self._table_sync.forget_refusals(link.dialled_address, link.peer.address)
        # Accept datagrams from this process of the peer, once it has answered a challenge.
        self._port.introduce(link.name, link.peer.boot_id)
        if link.name in self._membership.ownership.other_side:  # This heals a partition.
            self._synced_peers.on_peer_dead(link.name)
            self._pins.on_member_returned(link.name)
        # This comes before the membership is notified. A marker, by which a peer says that it has
        # sent all its pins, must not count in the next view if it came on an old link.
        if self._exchanges_pins_with(link.name):
            self._synced_peers.on_stream_opened(
                link.name,
                link.peer.boot_id,
                am_synced=self.is_synced(),
                has_direct_pins=link.supports(Intent),
            )
            self._streak_gossip.expect(link.name)
        self._post_old_peers(self.old_peers, to=link.name)
        self._feed_membership(swim.StreamOpened(link.name))
        link.send(self._keys.state)
        with Contained("overrides"):
            self.override_gossip.send_all(link)
        self.broadcasts.on_link_opened(link.name)
        self.best_effort.on_link_opened(link.name)
        with Contained("fitness checks"):
            self.fitness.on_link_opened(link.name)
        self.value_peers.on_stream_opened(link)
        link.flush()
        self._check_sync()

    def _exchanges_pins_with(self, peer: NodeName) -> bool:
        """Return whether this node and `peer` both keep pins; a witness does not."""
        return not (self._is_witness or self._membership.is_witness(peer))

    @fatal("the member loop")
    def on_link_closed(self, link: Link) -> None:
        """Notify all components that `link` has closed, and that messages on it may be lost."""
        _log.info("link to a peer closed", peer=link.name, reason=link.close_reason)
        are_synced = self.is_synced() and self.is_synced(link.peer)
        self._synced_peers.on_stream_closed(link.name, link.peer.boot_id, are_synced=are_synced)
        self.exited_members.on_link_closed(link.name, link.close_reason, self._membership.members())
        self.exited_members.watch_process(link.name, link.peer.boot_id, self._now())
        self._liveness_throttle.forget(link.name)
        self._reachability.forget(link.name)
        self.best_effort.on_link_closed(link.name)
        self.value_peers.on_stream_closed(link)
        self._feed_membership(swim.StreamClosed(link.name))
        self._check_sync()

    def on_outbox_space(self) -> None:
        """Send messages that were held back, as the outbox of some link has space again."""
        self._pins.wake()
        self.best_effort.resume()

    def on_dial_accepted(self, address: Address) -> None:
        """Note that `address` accepts connections, so that a node may be there."""
        self._join_attempts.mark_accepted(address)

    @fatal("the member loop")
    def on_dial_failed(self, address: Address, failure: DialFailure) -> None:
        """Note that no node was reached at `address`: nothing listens there, or it was too slow."""
        now = self._now()
        # A time-out does not count as an attempt, since the slow side may be this node.
        if failure is not DialFailure.TIMED_OUT:
            self._join_attempts.mark_tried(address)
            # At least no node there refuses this one any more.
            self._table_sync.forget_refusals(address)
        is_vacant = failure is DialFailure.PORT_CLOSED
        if is_vacant:
            self.exited_members.on_connection_refused(address, self._membership.members())
        self._perform(self._membership.on_seed_dial_failed(address, now, is_vacant=is_vacant))
        self._check_sync()

    def on_dial_refused(
        self, address: Address, refusal: Refusal, *, is_peer_synced: bool | None
    ) -> None:
        """Note that there is a node at `address`, and one of the two refuses the other."""
        self._join_attempts.mark_tried(address)
        if refusal in (Refusal.SELF, Refusal.LINKED):
            # The address leads to this node itself, or to a member that is connected already.
            self._seed_met(address)
        elif is_peer_synced is not None or refusal not in REFUSALS_FROM_OWN_VIEW:
            # The peer has refused this node, or the two are incompatible. This node may then be
            # excluded from an existing cluster, which can delay its initial sync.
            self._table_sync.on_refused(
                address, refusal, is_peer_synced=is_peer_synced, now=self._now()
            )
            self._forget_refusals_at_forgotten_members()
            if refusal is Refusal.NAME_TAKEN:
                # Dial it again soon: that member may still list an earlier start of this node as
                # alive.
                self._membership.on_name_taken(address)
        self._check_sync()

    def deliver(self, link: Link, messages: tuple[Message, ...]) -> None:
        """Pass each message of a frame to the component that handles it."""
        peer = link.name
        if self.links.to(peer) is not link or not link.is_open:
            return  # The link has been replaced or closed.

        swim_messages, control_messages, pin_messages, value_messages = sort_messages(messages)
        # Even a frame without SWIM messages shows that its sender is alive. If the view says
        # otherwise, the membership gets an event without messages, so that it can inform the peer.
        is_known_alive = not swim_messages and self._membership.on_other_frame(peer)
        if swim_messages or (
            not is_known_alive and self._liveness_throttle.is_due(peer, self._now())
        ):
            self._reachability.on_tcp_messages(peer, link.peer.address, swim_messages, self._now())
            self.fitness.on_received(peer, PingTransport.STREAM, swim_messages)
            self._synced_peers.on_messages(peer, swim_messages)
            self._feed_membership(swim.StreamReceived(peer, swim_messages))
            # A dialled seed only counts as a member once its PushPull has arrived.
            if link.dialled_address is not None and PushPull in map(type, swim_messages):
                self._seed_met(link.dialled_address)

        if control_messages:
            self._receive_control_messages(link, control_messages)
        if value_messages:
            self.value_peers.on_messages(link, value_messages)
        if pin_messages and self._exchanges_pins_with(peer):
            self._pins.on_frame(peer, pin_messages)
            self._check_sync()

    def _receive_control_messages(self, link: Link, messages: Iterable[Message]) -> None:
        """Handle the overrides, broadcasts and keyring reports among `messages`."""
        if not OVERRIDE_MESSAGES.isdisjoint(map(type, messages)):
            self.override_gossip.receive(link.name, messages)
        for message in messages:
            if isinstance(message, (Broadcast, BroadcastAck)):
                self.broadcasts.receive(link.name, link.peer.boot_id, message)
            elif isinstance(message, KeyringState):
                self._keys.receive(link.name, message, link.key_id)

    # Synchronisation ---------------------------------------------------------------------

    def _check_sync(self) -> None:
        """Advance the sync of the stick table, unless that is complete."""
        if self._table_sync.is_complete:
            return
        # If `upkeep` is overdue, this process was suspended. The sync then waits until its
        # time-outs have been extended.
        if (now := self._now()) < self._last_upkeep_at + UPKEEP_OVERDUE_S:
            self._table_sync.advance({link.name for link in self.links.all()}, now)

    def is_synced(self, peer: Identity | None = None) -> bool:
        """Return whether the view lists a node as live and as having the whole stick table.

        The node is `peer`, identified by its boot id, or this node if `peer` is None.
        """
        boot_id = (peer or self._me).boot_id
        members = self._membership.members()
        return any(m.synced and m.is_live for m in members if m.boot_id == boot_id)

    @fatal("the member loop")
    def _on_synced(self, now: float) -> None:
        """Start to serve, and announce that, now that this node has the whole stick table."""
        self._keys.mark_hash_key_in_use()
        self._pins.table_fetcher.on_synced()
        if not self._is_witness:  # A witness has no pins on which others could rely.
            self._streak_gossip.on_synced()
            self._resign_if_sick()  # The previous process may have resigned.
            self._perform(self._membership.set_synced(now))

    # Secrets -----------------------------------------------------------------------------

    def _advance_lockdown(self) -> None:
        """Advance a lockdown, the state of this node while stolen secrets are being replaced.

        The node drops those secrets, and then waits for the links that they have authenticated to
        close.
        """
        if self._table_sync.is_complete:  # Until then, this node may not know of all members.
            self._keys.end_theft(needed_by=members_needing_secret(self._membership))
        self._keys.review_lockdown({link.name: link.key_id for link in self.links.all()})

    def _on_keys_changed(self) -> None:
        self._port.set_keyring(self._keys.keyring)
        self.links.set_keyring(self._keys.keyring)

    # Messages to the cluster -------------------------------------------------------------

    def send_to_all(self, message: Message, excluded: NodeName | None = None) -> None:
        """Send `message` on all streams except the one to `excluded`, without acknowledgements."""
        self._send_batch_to_all((message,), excluded)

    def _send_batch_to_all(self, messages: Sequence[Message], excluded: NodeName | None) -> None:
        """Send `messages` like `send_to_all`, in as few frames as possible."""
        for link in self.links.all():
            if link.name != excluded:
                link.send(*messages)
                link.flush()

    @fatal("the member loop")
    def forget(self, name: NodeName) -> None:
        """Make all members forget the dead member `name`, which will not return."""
        self._perform(self._membership.forget(name, self._now()))

    def leave(self) -> None:
        """Tell all members that this node leaves permanently; it takes no part from then on."""
        self._is_leaving = True
        self.fitness.freeze_for_upgrade()
        self._perform(self._membership.leave(self._now()))


LIVENESS_INTERVAL_S: Final = 0.1
"""The least time between two notifications about one peer that `LivenessThrottle` lets pass."""


class LivenessThrottle:
    """Limits how often the membership is notified that a suspected peer is alive.

    A busy link proves that a thousand times a second; the membership is notified ten times.
    """

    def __init__(self) -> None:
        self._notified_at: dict[NodeName, float] = {}

    def is_due(self, peer: NodeName, now: float) -> bool:
        """Return whether to notify the membership of `peer` now; if so, start the next interval."""
        if now < self._notified_at.get(peer, -math.inf) + LIVENESS_INTERVAL_S:
            return False
        self._notified_at[peer] = now
        return True

    def forget(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self._notified_at.pop(peer, None)


SWIM_MESSAGES: Final[frozenset[type]] = frozenset({Ping, Ack, MemberUpdate, PushPull})

OVERRIDE_MESSAGES: Final[frozenset[type]] = frozenset({BackendOverride, SettingOverride})

CONTROL_MESSAGES: Final = OVERRIDE_MESSAGES | {Broadcast, BroadcastAck, KeyringState}
"""Overrides, the cluster's secrets, broadcasts and their acknowledgements."""


SortedFrame = tuple[
    tuple[Message, ...], Sequence[Message], Sequence[PinsMessage], tuple[ValuesMessage, ...]
]
"""The messages of one frame, in four groups: SWIM, `CONTROL_MESSAGES`, pins, and values."""


def sort_messages(messages: tuple[Any, ...]) -> SortedFrame:
    """Group the messages of a frame by component; most frames have messages for only one."""
    kinds = set(map(type, messages))
    if kinds <= PINS_MESSAGES:
        return (), (), messages, ()
    if kinds <= VALUES_MESSAGES:
        return (), (), (), messages
    if kinds <= SWIM_MESSAGES:
        return messages, (), (), ()
    if kinds <= CONTROL_MESSAGES:
        return (), messages, (), ()
    return (
        _of_types(SWIM_MESSAGES, messages),
        _of_types(CONTROL_MESSAGES, messages),
        _of_types(PINS_MESSAGES, messages),
        _of_types(VALUES_MESSAGES, messages),
    )


def _of_types(kinds: frozenset[type], messages: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple([message for message in messages if type(message) in kinds])
