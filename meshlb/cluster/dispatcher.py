"""Passes every event in a member to the part that handles it.

`Dispatcher` stands between the pure `Membership` and the outside. It carries out the effects that
`Membership` returns, sorts the messages of each frame by the part of the member that handles them,
and tells the pins which peers are connected. Nothing here waits or reads a clock. The membership
stores nothing, so the effects of an event are carried out at once; `MembershipTimers` runs its
timers in `meshlb.cluster.member_loop`.

Frames arrive at `deliver`, datagrams at `receive_datagram`, and periodic work starts in `upkeep`.
All effects of the membership (SWIM) go through `_perform`. A bug under `fatal` stops the node;
under `Contained` it is only reported. Their argument names the part that has failed.

Spec: protocol/spec/membership.md, protocol/spec/replication.md.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import structlog

from meshlb.cluster.backends.override_gossip import OverrideGossip
from meshlb.cluster.backends.overrides import Overrides
from meshlb.cluster.fitness import Fitness, Transport
from meshlb.cluster.member_loop import Machine, MemberLoop
from meshlb.cluster.membership.ended_members import EndedMembers
from meshlb.cluster.membership.member_changes import MemberChanges, why_minority
from meshlb.cluster.membership.seeds import JoinAttempts, Seeds
from meshlb.cluster.pins.initial_sync import SyncedPeers, TableSync
from meshlb.cluster.pins.replicated_pins import PINS_MESSAGES, PinsMessage, ReplicatedPins
from meshlb.cluster.secrets import ClusterKeys, members_with_secret
from meshlb.cluster.transport.broadcasts import BestEffortBroadcasts, Broadcasts
from meshlb.cluster.transport.datagrams import DatagramPort, Reachability
from meshlb.cluster.transport.link import Link
from meshlb.cluster.transport.links import DialFailure, LinkRekeying, Links, RefusalLog
from meshlb.cluster.values.peers import VALUES_MESSAGES, ValuePeers
from meshlb.core.consensus.electorate import are_unrelated
from meshlb.core.consensus.events import VotersProven
from meshlb.core.fitness.checks import Duty
from meshlb.core.fitness.peer_paths import Way
from meshlb.core.fitness.reports import FITNESS
from meshlb.core.membership import events as swim
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.ties import UNREACHED, TieReport
from meshlb.counters import MeshCounters
from meshlb.logs.bugs import report_bug
from meshlb.model import Address, BootId, NodeName
from meshlb.net.containment import Contained, FatalError, fatal
from meshlb.wire.handshake import Identity
from meshlb.wire.messages import (
    POSTED,
    Ack,
    BackendOverride,
    Broadcast,
    BroadcastAck,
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

OWN_VIEW: Final = frozenset({Refusal.NAME_TAKEN, Refusal.CLUSTER_FULL})
"""Reasons to refuse a peer that come from this node's own view of the members. A node with such a
view belongs to a cluster, so these refusals do not mean that it is excluded from one."""

LAG_TOLD_S: Final = 0.01
"""Lag below this is the normal jitter of an event loop, and is not reported to the membership."""

UPKEEP_OVERDUE_S: Final = 1.0
"""After this long without `upkeep`, this process was suspended, and has not noticed yet."""


class MembershipTimers(Machine[swim.Effect]):
    """Runs the timers of the membership in the member's loop; its events bypass the loop."""

    def __init__(
        self,
        membership: Membership,
        loop: MemberLoop,
        perform: Callable[[Sequence[swim.Effect]], None],
    ) -> None:
        """Join `loop`; `perform` carries out the effects of timers, and calls `update`."""
        self._membership = membership
        self._perform = perform
        self._lane = loop.add(self)
        self._due_at = math.inf
        self.update()

    def update(self) -> None:
        """Look at the timers again, after the membership has handled an event."""
        due = self._membership.next_deadline()
        self._due_at = math.inf if due is None else due
        self._lane.wake_only_at(self._due_at)

    def next_deadline(self) -> float:
        """Return when the next timer of the membership is due; infinity for never."""
        return self._due_at

    def decide(
        self, now: float, late_s: float
    ) -> tuple[Sequence[swim.Effect], Sequence[swim.Effect]] | None:
        """Handle the timers that are due."""
        return ((), self._membership.handle_timer(now)) if self._due_at <= now else None

    def tell(self, effects: Sequence[swim.Effect], now: float) -> Sequence[swim.Effect]:
        """Carry out the effects of timers."""
        self._perform(effects)
        return ()


class Dispatcher:
    """Connects the parts of a member. Implements `meshlb.cluster.transport.links.LinkEvents`."""

    on_view: Callable[[], None] = staticmethod(lambda: None)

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
        self._me = me
        self._membership = membership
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
            overrides, broadcasts=self.broadcasts, on_news=on_override, send_to_all=self.send_to_all
        )
        self._counters, self._refusals = counters, refusals
        self._join_attempts, self._may_be_more = join_attempts, False
        self._now, self._keys = now, keys
        self._made_at, self._upkept_at = now(), -math.inf
        self._syncing = TableSync(
            membership=membership,
            pins=pins,
            join_attempts=self._join_attempts,
            started_at=self._made_at,
            on_synced=self._synced,
        )
        self._synced_peers = SyncedPeers(pins)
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
        self._signs = SignsOfLife()
        self._reachability = Reachability(me.address)
        self._renewal = LinkRekeying(me.name, keys)
        self.ended = EndedMembers()
        self.clusters: Callable[[], tuple[int, ...]] = lambda: ()
        """Returns the ids of this member's cluster and its predecessors; empty if it may join any.
        """
        self._is_leaving = False

    def _new_fitness(self, now: Callable[[], float]) -> Fitness:
        transport = Transport(self._send, self._port.send, lambda to: self.links.to(to) is not None)
        fitness = Fitness(self._membership, now, transport)
        self.broadcasts.handle(FITNESS, fitness.receive)
        return fitness

    @property
    def reason(self) -> str:
        """What this node still lacks to be in sync, or that it is leaving; empty if neither."""
        return "leaving" if self._is_leaving else self._syncing.reason

    @property
    def links(self) -> Links:
        """The streams, which `begin` sets."""
        assert self._links is not None
        return self._links

    # Calls of the tasks, or of the simulator ---------------------------------------------

    def begin(self, links: Links, loop: MemberLoop) -> None:
        """Start the timers of the membership, and talk to peers over `links` from now on."""
        self._links = links
        self._timers = MembershipTimers(self._membership, loop, self._perform)
        self._pins.on_pulled = self._check_sync
        self.fitness.watch(self._follow_fitness)
        self._pins.claims.watch_ties(lambda: self._membership.may_lose_tie(self._now()))
        self.broadcasts.handle(UNREACHED, self._receive_tie_report)
        self._keys.begin(self._keys_changed, lambda: self.send_to_all(self._keys.state))

    def lagged(self, lag_s: float) -> None:
        """Note that this process was late by `lag_s`, which is no other member's fault."""
        self.fitness.lagged(lag_s)
        if lag_s > LAG_TOLD_S:
            self._syncing.postpone(lag_s)
            self._receive(swim.Lagged(lag_s))

    @property
    def is_settled(self) -> bool:
        """Whether nothing depends on prompt calls of `upkeep` and `lagged`."""
        return self._syncing.is_complete and not (
            self._may_be_more
            or self._renewal.is_busy
            or self._membership.has_suspects
            or self.fitness.is_tested
        )

    def upkeep(self) -> None:
        """Check the sync state, keys, seeds, ties and fitness; called a few times a second."""
        now = self._now()
        if self._upkept_at == -math.inf:  # Opening the stores may have taken seconds.
            self._syncing.postpone(now - self._made_at)
        self._upkept_at = now
        if self._may_be_more and not self._join_attempts.may_be_more(now):
            self._update_seeds()
        if self._keys.is_locked_down:
            self._review_theft()
        self._renewal.step(self.links, now)
        self._check_sync()
        self._review_ties()
        try:
            self.fitness.tick()
        except Exception:
            report_bug("fitness checks")

    def set_seeds(self, seeds: Seeds, *, size: int | None = None) -> None:
        """Look for members at these seeds from now on; for `size` see `Membership.set_seeds`."""
        self._join_attempts.extend(seeds)
        self._update_seeds(size=size)
        self._check_sync()

    @fatal("the member loop")
    def _update_seeds(self, *, size: int | None = None) -> None:
        """Pass the seed addresses to the membership; names may resolve to more of them later."""
        now = self._now()
        seeds = self._join_attempts.latest.addresses
        self._may_be_more = self._join_attempts.may_be_more(now)
        self._perform(
            self._membership.set_seeds(seeds, now, has_unresolved=self._may_be_more, size=size)
        )

    @fatal("the member loop")
    def voters_changed(self, now: VotersProven) -> None:
        """Apply a change of the voters, or of those that are *proven*: present with their store."""
        self._perform(self._membership.set_voters(now.voters, now.proven, self._now()))
        self.value_peers.view_changed()

    # Membership --------------------------------------------------------------------------

    def _follow_fitness(self) -> None:
        """Resign as a primary and backup of session keys while this node is too sick for that."""
        self.set_resigned(has_resigned=Duty.SLOTS in self.fitness.given_up(self._me.name))

    @fatal("the member loop")
    def set_resigned(self, *, has_resigned: bool) -> None:
        """Ask the others to agree on pins without this node, or with it again."""
        if has_resigned != self._membership.me.has_resigned and not self._is_witness:
            self._perform(self._membership.set_resigned(self._now(), has_resigned=has_resigned))

    @fatal("the member loop")
    def _review_ties(self) -> None:
        """Stand aside or return if a tie calls for it; see `membership.ties`."""
        if effects := self._membership.review_ties(self.fitness.cut_peers(), self._now()):
            self._perform(effects)
        self.fitness.tie = self._membership.ties.tie
        self._pins.claims.has_tie = bool(self.fitness.tie.losers)

    def _receive_tie_report(self, sender: NodeName, report: TieReport) -> None:
        self._perform(self._membership.receive_tie_report(sender, report, self._now()))

    def _receive(self, event: swim.Event) -> None:
        try:
            self._perform(self._membership.receive(event, self._now()))
        except Exception as error:  # This does as `fatal`, without a further call for each probe.
            raise FatalError("the member loop") from error

    def _perform(self, effects: Sequence[swim.Effect]) -> None:
        """Carry out effects. Losing some would split the views, so each caller is fatal."""
        is_changed = False
        for effect in effects:
            match effect:
                case swim.SendDatagram():
                    try:
                        self._port.send(effect.to, effect.messages)
                        self.fitness.sent(effect.peer, Way.DATAGRAM, effect.messages)
                    except Exception:
                        report_bug("cluster links")
                case swim.SendStream():
                    try:
                        self._send(effect.peer, effect.messages)
                        self.fitness.sent(effect.peer, Way.STREAM, effect.messages)
                    except Exception:
                        report_bug("cluster links")
                case swim.MemberChanged(member, previous_state, reason):
                    is_changed = True
                    self._member_changes.changed(member, previous_state, reason)
                    if member.is_witness:  # Its stream may have opened before this was known.
                        self._synced_peers.closed(member.name, member.boot_id, are_synced=False)
                case swim.ViewChanged(quorate=quorate):
                    is_changed = True
                    reason = why_minority(self._membership)
                    self._member_changes.quorum_counted(is_quorate=quorate, reason=reason)
                    self._pins.on_event(effect)
                case swim.Contact(address):
                    with Contained("cluster links"):
                        self.links.dial(address)
                        self._member_changes.dialled(address, self._membership.members())
                case swim.PeerRefused(peer, reason):
                    self._contested(peer, reason)
        if is_changed or self.value_peers.is_outdated:
            self.value_peers.view_changed()
        if self._timers is not None:
            self._timers.update()
        if is_changed:
            with Contained("fitness checks"):
                self.fitness.view_changed()
            with Contained("rooms"):
                self.on_view()

    def _send(self, peer: NodeName, messages: Iterable[Message]) -> None:
        if (link := self.links.to(peer)) is not None:
            link.send(*messages)
            link.flush()

    def _contested(self, peer: NodeName, reason: Refusal) -> None:
        """End the link to `peer`, as two nodes have the same name or there are too many members.

        Either `peer` is the node that is refused, or this node is, and `peer` has said so.
        """
        link = self.links.to(peer)
        if link is None:
            return
        if self.admit(link.peer) is not None or reason is Refusal.CLUSTER_FULL:
            now = self._now()
            self._refusals.refused(link.peer.address, reason, peer, now=now)
            link.close("refused")
        else:
            self._refusals.refused_by(link.peer.address, reason)

    # Datagrams and links -----------------------------------------------------------------

    def receive_datagram(
        self, sender: NodeName, boot_id: BootId, source: Address, messages: tuple[Message, ...]
    ) -> None:
        """Handle an authentic datagram."""
        if Broadcast in map(type, messages):
            for message in messages:
                if isinstance(message, Broadcast) and message.number == POSTED:
                    self.broadcasts.receive(sender, boot_id, message)
            messages = tuple([each for each in messages if not isinstance(each, Broadcast)])
        if messages and not self.fitness.takes_datagram(sender, source, messages):
            self._reachability.by_datagram(sender, messages)
            self._receive(swim.DatagramReceived(sender, source, messages, boot_id))

    def admit(self, peer: Identity) -> Refusal | None:
        """Return why an authenticated peer may not have a link; None if it may."""
        if are_unrelated(self.clusters(), peer.clusters):
            return Refusal.SEPARATE
        return self._membership.refusal(name=peer.name, boot_id=peer.boot_id, address=peer.address)

    def link_opened(self, link: Link) -> None:
        """Send the peer of a new link all that it may not know; claims may use the link."""
        self.ended.opened(link.name)
        self._member_changes.linked(link.name)
        self._join_attempts.tried(link.dialled, link.peer.address)
        self._syncing.admitted(link.dialled, link.peer.address)
        self._port.introduce(link.name, link.peer.boot_id)
        if link.name in self._membership.ownership.other_side:  # This heals a partition.
            self._synced_peers.given_up(link.name)
            self._pins.on_member_returned(link.name)
        # This comes before the membership is notified: a marker from an old stream must not be
        # counted in the view that may follow.
        if self._exchange_pins(link.name):
            self._synced_peers.opened(link.name, link.peer.boot_id, am_synced=self.is_synced())
        self._receive(swim.StreamOpened(link.name))
        link.send(self._keys.state)
        with Contained("overrides"):
            self.override_gossip.send_all(link)
        self.broadcasts.linked(link.name)
        self.best_effort.opened(link.name)
        with Contained("fitness checks"):
            self.fitness.linked(link.name)
        self.value_peers.opened(link)
        link.flush()
        self._check_sync()

    def _exchange_pins(self, peer: NodeName) -> bool:
        """Return whether this node and `peer` both keep pins; a witness does not."""
        return not (self._is_witness or self._membership.is_witness(peer))

    @fatal("the member loop")
    def link_closed(self, link: Link) -> None:
        """Notify all parts that `link` has closed, and that messages on it may be lost."""
        _log.info("link to a peer closed", peer=link.name, reason=link.close_reason)
        are_synced = self.is_synced() and self.is_synced(link.peer)
        self._synced_peers.closed(link.name, link.peer.boot_id, are_synced=are_synced)
        self.ended.closed(link.name, link.close_reason, self._membership.members())
        self._signs.forget(link.name)
        self._reachability.forget(link.name)
        self.best_effort.closed(link.name)
        self.value_peers.closed(link)
        self._receive(swim.StreamClosed(link.name))
        self._check_sync()

    def outbox_low(self) -> None:
        """Send messages that were held back, as a stream has room again."""
        self._pins.wake()
        self.best_effort.resume()

    def dial_accepted(self, address: Address) -> None:
        """Note that `address` accepts connections, so that a node may be there."""
        self._join_attempts.accepted(address)

    @fatal("the member loop")
    def dial_failed(self, address: Address, failure: DialFailure) -> None:
        """Note that no node was reached at `address`: nothing listens there, or it was too slow."""
        now = self._now()
        if failure is not DialFailure.SILENT:
            self._join_attempts.tried(address)
            self._syncing.admitted(address)  # At least no node there refuses this one any more.
        is_vacant = failure is DialFailure.VACANT
        if is_vacant:
            self.ended.vacant(address, self._membership.members())
        self._perform(self._membership.seed_sought(address, now, is_vacant=is_vacant))
        self._check_sync()

    def dial_refused(
        self, address: Address, refusal: Refusal, *, is_peer_synced: bool | None
    ) -> None:
        """Note that there is a node at `address`, and one of the two refuses the other."""
        self._join_attempts.tried(address)
        if refusal in (Refusal.SELF, Refusal.LINKED):
            self._membership.seed_met(address, self._now())
        elif is_peer_synced is not None or refusal not in OWN_VIEW:
            self._syncing.refused(address, refusal, is_peer_synced=is_peer_synced, now=self._now())
            if refusal is Refusal.NAME_TAKEN:
                self._membership.name_is_taken(address)
        self._check_sync()

    def deliver(self, link: Link, messages: tuple[Message, ...]) -> None:
        """Pass each message of a frame to the part of this member that handles it."""
        peer = link.name
        if self.links.to(peer) is not link or not link.is_open:
            return
        members, others, pins, values = sort_messages(messages)
        is_alive = not members and self._membership.heard_on_stream(peer)
        # Even a frame without SWIM messages shows that a suspected peer is alive.
        if members or (not is_alive and self._signs.is_news(peer, self._now())):
            self._reachability.by_stream(peer, link.peer.address, members, self._now())
            self.fitness.heard(peer, Way.STREAM, members)
            self._synced_peers.heard(peer, members)
            self._receive(swim.StreamReceived(peer, members))
            if link.dialled is not None and PushPull in map(type, members):
                self._membership.seed_met(link.dialled, self._now())  # Only now is it a member.
        if others:
            self._receive_others(link, others)
        if values:
            self.value_peers.heard(link, values)
        if pins and self._exchange_pins(peer):
            self._pins.on_frame(peer, pins)
            self._check_sync()

    def _receive_others(self, link: Link, messages: Iterable[Message]) -> None:
        if not OVERRIDE_MESSAGES.isdisjoint(map(type, messages)):
            self.override_gossip.receive(link.name, messages)
        for message in messages:
            if isinstance(message, (Broadcast, BroadcastAck)):
                self.broadcasts.receive(link.name, link.peer.boot_id, message)
            elif isinstance(message, KeyringState):
                self._keys.receive(link.name, message, link.key_id)

    # Synchronisation ---------------------------------------------------------------------

    def _check_sync(self) -> None:
        """Advance the initial sync; after a suspension, wait until its time-outs are extended."""
        if self._syncing.is_complete:
            return
        if (now := self._now()) < self._upkept_at + UPKEEP_OVERDUE_S:
            self._syncing.consider({link.name for link in self.links.all()}, now)

    def is_synced(self, peer: Identity | None = None) -> bool:
        """Return whether this node, or this run of `peer`, is live and in sync by the view."""
        boot_id = (peer or self._me).boot_id
        members = self._membership.members()
        return any(m.synced and m.is_live for m in members if m.boot_id == boot_id)

    @fatal("the member loop")
    def _synced(self, now: float) -> None:
        self._keys.serve()
        self._pins.catching_up.synced()
        if not self._is_witness:  # A witness has no pins on which others could rely.
            self._follow_fitness()  # The previous process may have given up the slots.
            self._perform(self._membership.set_synced(now))

    # Secrets -----------------------------------------------------------------------------

    def _review_theft(self) -> None:
        if self._syncing.is_complete:  # Until then, this node may not know of all members.
            self._keys.end_theft(needed_by=members_with_secret(self._membership))
        self._keys.review_links({link.name: link.key_id for link in self.links.all()})

    def _keys_changed(self) -> None:
        self._port.set_keyring(self._keys.keyring)
        self.links.set_keyring(self._keys.keyring)

    # Messages to the cluster -------------------------------------------------------------

    def send_to_all(self, message: Message, but: NodeName | None = None) -> None:
        """Send `message` on all streams except the one to `but`, without acknowledgements."""
        for link in self.links.all():
            if link.name != but:
                link.send(message)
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


SIGN_OF_LIFE_S: Final = 0.1
"""How often `SignsOfLife` reports a peer: a tenth of the fastest profile's probe time-out."""


class SignsOfLife:
    """Limits how often the membership is told that a suspected peer is alive.

    A busy stream proves that a thousand times a second; the membership is told ten times.
    """

    def __init__(self) -> None:
        self._told_at: dict[NodeName, float] = {}

    def is_news(self, peer: NodeName, now: float) -> bool:
        """Return whether to tell the membership again that `peer` is alive, and note that."""
        if now < self._told_at.get(peer, -math.inf) + SIGN_OF_LIFE_S:
            return False
        self._told_at[peer] = now
        return True

    def forget(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self._told_at.pop(peer, None)


SWIM_MESSAGES: Final[frozenset[type]] = frozenset({Ping, Ack, MemberUpdate, PushPull})

OVERRIDE_MESSAGES: Final[frozenset[type]] = frozenset({BackendOverride, SettingOverride})

OPERATOR_MESSAGES: Final = OVERRIDE_MESSAGES | {Broadcast, BroadcastAck, KeyringState}
"""Overrides, the cluster's secrets, broadcasts and their acknowledgements."""


SortedFrame = tuple[
    tuple[Message, ...], Sequence[Message], Sequence[PinsMessage], tuple[ValuesMessage, ...]
]
"""The messages of one frame: for the membership, of operators, about pins, and about values."""


def sort_messages(messages: tuple[Any, ...]) -> SortedFrame:
    """Sort the messages of a frame; most frames have messages for only one part."""
    kinds = set(map(type, messages))
    if kinds <= PINS_MESSAGES:
        return (), (), messages, ()
    if kinds <= VALUES_MESSAGES:
        return (), (), (), messages
    if kinds <= SWIM_MESSAGES:
        return messages, (), (), ()
    if kinds <= OPERATOR_MESSAGES:
        return (), messages, (), ()
    return (
        _those_in(SWIM_MESSAGES, messages),
        _those_in(OPERATOR_MESSAGES, messages),
        _those_in(PINS_MESSAGES, messages),
        _those_in(VALUES_MESSAGES, messages),
    )


def _those_in(kinds: frozenset[type], messages: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple([message for message in messages if type(message) in kinds])
