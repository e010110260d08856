"""Gives a new session one backend, even if its first requests reach several nodes at once.

Suppose nodes A and B both see a new session key; A would choose web1, and B web2. Each sends a
claim, a request for a pin, to the key's primary. That member takes the first claim, has the key's
backup hold the pin, and gives A and B the same answer. If the primary is silent, a claim is hedged:
it goes to the backup too. If that fails as well, the node makes a provisional pin, without
agreement.

A node has all three roles: `claimer`, `primary` and `backup`. `ClaimMachine` passes events to them
in order, exchanges the view markers, and merges the pins that peers send. It performs no I/O:
`receive` and `handle_timer` return effects, and `events` states the two guarantees that the
caller has to give when it carries them out.

A message from this node to itself never leaves the machine, so a node sends claims to itself just
as it does to others. `now` is in seconds of table time: the wall-clock time at which the process
started, plus the monotonic time since. To announce a pin is to send it to all peers, through this
node's replication log.

The owners are the members that can be a primary or backup, each for some ranges of keys (slots).
The view is the current set of owners. After it changes, each owner sends a marker message behind
its earlier pins. No new pin is agreed on until all markers are here; that wait is the barrier (see
`slots`). A sick (degraded) member can resign as an owner, and is then excused. If it is one of only
two owners, it has to stay, as the `resigned_owner`: see `_pin_before_agreement`.

Spec: protocol/spec/pins.md, "Claims", "Barrier" and "Time and leaving".
"""

import math
from collections.abc import Callable, Iterable
from functools import partial

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.backup import Backup
from meshlb.core.pins.claimer import CLAIM_TIMEOUT_S, Claimer
from meshlb.core.pins.events import (
    ClaimStarted,
    Effect,
    Event,
    PeerCaughtUp,
    PeerConnected,
    PeerLost,
    PeerMessages,
    Send,
    SuspectsChanged,
    TablesCompared,
)
from meshlb.core.pins.pin import Proposal, is_valid_claim, proposal_from_pin, same_pin
from meshlb.core.pins.primary import Primary
from meshlb.core.pins.replica import Fallback, PinStore, Replica
from meshlb.core.pins.slots import LocalNode, PeerBoot, SlotMap
from meshlb.core.pins.unconfirmed import UnconfirmedPins
from meshlb.model import NodeName, SessionKey
from meshlb.wire.messages import (
    BucketPins,
    Claim,
    ClaimAnswer,
    Delta,
    Message,
    PinRecord,
    PullChunk,
    Rank,
    Replicate,
    ReplicateAnswer,
    ViewMarker,
)


class ClaimMachine:
    """One node's part in the agreement on pins, as a state machine without I/O.

    Attributes:
        replica: this node's stick table. Look-ups, extensions of a lifetime, unpins and pins that
            need no claim use it directly.
        node: the view, the connected peers and the barrier; only this machine changes them.
        counters: the counters for the metrics.
        stamps: the clock that orders pins.
        has_tie: whether there is a partial partition, in which two groups of live owners cannot
            reach each other. The caller keeps it up to date.
    """

    def __init__(self, name: NodeName, store: PinStore, *, is_strict: bool = False) -> None:
        """Create the machine of the node `name`, with the pins that `store` already has.

        With `is_strict`, the node agrees on no pin while it is without a quorum.
        """
        self.node = node = LocalNode(name, is_strict)
        self.ties = node.ties
        self.stamps = node.stamps
        self.counters = node.counters
        self.replica = replica = Replica(store, node)
        self._fallback = fallback = Fallback(node, replica)
        """Makes pins without agreement, and schedules claims for them until they are agreed on."""
        # These are this node's proposals that a backup may hold, although no answer has come.
        self._unconfirmed = unconfirmed = UnconfirmedPins(replica)
        self._claimer = Claimer(node, replica, fallback)
        self._primary = Primary(node, replica, fallback, unconfirmed)
        self._backup = Backup(node, replica, unconfirmed)
        self._caught_up: set[NodeName] = set()
        """The connected peers to which the backlog of this node's replication log has been sent."""
        self._awaiting_comparison: set[NodeName] = set()
        """The peers that get no view marker until the tables have been compared, because they may
        lack pins that no replication log contains any more.
        """
        self.has_tie = False
        self._is_leaving = False
        self._recalled_keys: list[SessionKey] = []
        """The keys whose proposals were open when this node began to leave."""
        self._departed: set[NodeName] = set()
        """The peers that left the view but whose stream is still open."""
        self._tie_losers: frozenset[NodeName] = frozenset()
        """The members on the losing side of a partial partition (see `membership.ties`). While this
        node reaches one of them, it relays the pins of both sides.
        """
        self._sick_owner_deadline = math.inf
        """With two owners, one of them sick: when to stop waiting for pins that the sick one may
        still send. Any message about pins from it resets this to infinity.
        """

    @property
    def missing_markers(self) -> frozenset[NodeName]:
        """The owners whose marker of the current view is missing.

        Pins can be agreed on once no marker is missing.
        """
        return self.node.barrier.missing

    @property
    def owners(self) -> frozenset[NodeName]:
        """The slot owners of the current view."""
        return self.node.slots.owners

    @property
    def excused(self) -> NodeName | None:
        """The sick member that has given up its slots, if any; nothing should wait for it."""
        return self.node.excused

    @property
    def claims_waiting(self) -> int:
        """The number of keys that this node is claiming, plus the claims that it has to answer."""
        return len(self._claimer) + len(self._primary)

    def may_decide_alone(self, key: SessionKey, now: float) -> bool:
        """Return whether two nodes are likely to pin `key` independently of each other.

        The caller then chooses the backend by hash, so that both choose the same.
        """
        node = self.node
        if node.is_strict:
            return False  # In strict mode, no session begins without agreement.
        if self.has_tie:
            return True  # Even if primary and backup are on this side, the other side pins too.
        if (
            not node.quorate
            or node.resigned_owner is not None
            or now < self._claimer.no_agreement_expected_until
        ):
            return True
        for holder in node.slots.primary_and_backup(key):
            if holder is not None and not node.is_connected(holder):
                return True
        return False

    def add_provisional(self, key: SessionKey, now: float) -> None:
        """Seek agreement on a pin of `key` that was made without it before this process started."""
        self._fallback.add_provisional(key, now)

    def discard_marker(self, peer: NodeName) -> None:
        """Discard the view marker of `peer`: pins that it sent before it are missing here."""
        self.node.barrier.discard_marker(peer)

    def receive(self, event: Event, now: float) -> list[Effect]:
        """Handle one event, and return the effects for the caller to carry out."""
        if isinstance(event, PeerMessages):
            self.node.last_message_at[event.sender] = now
            self._reset_sick_owner_deadline(event.sender)
            for message in event.messages:
                self._on_message(event.sender, message, now)
        elif isinstance(event, ClaimStarted):
            if self.node.resigned_owner is not None:
                self._pin_before_agreement(event.proposal, now)
            self._claimer.start(event.token, event.proposal, now)
        elif isinstance(event, ViewChanged):
            self._on_view_changed(event, now)
        elif isinstance(event, SuspectsChanged):
            self.node.suspects = event.suspects
            self._claimer.on_peers_suspected(event.suspects, now)
        else:
            self._on_stream_changed(event, now)
        return self._drain_effects(now)

    def _pin_before_agreement(self, proposal: Proposal, now: float) -> None:
        """As the healthy one of two owners, pin a new key at once, and seek agreement afterwards.

        So clients do not wait for the sick owner. That owner needs this node to agree on any pin,
        and so will learn of this pin.
        """
        node = self.node
        key = proposal.key
        is_healthy_owner = node.name != node.resigned_owner and node.name in node.slots.owners
        if not is_healthy_owner or node.is_strict:
            return

        # A pin that this node holds for the sick owner goes into the table first.
        self._backup.announce_held_pin(key, now)
        known = self.replica.local_or_stored(key, now)
        # `moved_from` is set if the session is to leave the backend that it is pinned to.
        if proposal.moved_from or (known is not None and known.expires_at > now):
            return  # The key is not new, so the ordinary claim handles it.

        is_in_sync = (
            node.barrier.is_complete and node.resigned_owner not in self._awaiting_comparison
        )
        if is_in_sync or now >= self._sick_owner_deadline:
            pin = self._primary.pin_without_agreement(proposal, node.name, now)
            self._claimer.claim_in_background(proposal_from_pin(key, pin, now=now), now)
        else:
            # Pins that the sick owner has made in another view may still be under way, so this
            # claim waits. If that owner stays silent until the claim times out, later claims do
            # not wait: they too would end without agreement.
            self._sick_owner_deadline = min(self._sick_owner_deadline, now + CLAIM_TIMEOUT_S)

    def _reset_sick_owner_deadline(self, peer: NodeName | None) -> None:
        """If `peer` is the sick one of two owners, stop counting it as silent."""
        if peer == self.node.resigned_owner:
            self._sick_owner_deadline = math.inf

    def next_deadline(self) -> float | None:
        """Return the table time at which `handle_timer` has work to do; None if there is none."""
        # This runs in every round of the event loop, and comparisons are much faster than `min`.
        earliest = self._backup.held.next_deadline()
        if (deadline := self._claimer.timers.due_at) < earliest:
            earliest = deadline
        if (deadline := self._primary.timers.due_at) < earliest:
            earliest = deadline
        if (deadline := self.node.barrier.excused_deadline) < earliest:
            earliest = deadline
        confirm_at = self._fallback.next_deadline()
        if confirm_at is not None and confirm_at < earliest:
            return confirm_at
        return earliest if earliest < math.inf else None

    def handle_timer(self, now: float) -> list[Effect]:
        """Do the work that is due, and return the effects for the caller to carry out."""
        if now >= self.node.barrier.excused_deadline:
            self._advance_barrier(self.node.barrier.stop_awaiting_excused, now)
        self._primary.handle_timer(now)
        self._backup.handle_timer(now)
        self._claimer.handle_timer(now)
        return self._drain_effects(now)

    def _drain_effects(self, now: float) -> list[Effect]:
        """Deliver the messages that this node has sent to itself; return all other effects."""
        if not self.node.effects:
            return []
        own_name = self.node.name
        for_caller: list[Effect] = []
        for effect in self.node.effects:  # the list grows during the loop
            if type(effect) is Send and effect.peer == own_name:
                self._on_message(own_name, effect.message, now)
            else:
                for_caller.append(effect)
        self.node.effects.clear()
        return for_caller

    def _on_message(self, sender: NodeName, message: Message, now: float) -> None:
        """Pass one message to the roles that it concerns."""
        if type(message) is Claim:  # An `isinstance` that fails takes three times as long.
            if not is_valid_claim(message):
                self.counters.refused += 1
                return
            if message.hedged:
                # The primary is silent, so a pin that this node holds for it has to take effect.
                self._backup.announce_held_pin(message.key, now)
            self._primary.on_claim(sender, message, now)
        elif type(message) is ClaimAnswer:
            if message.pin is not None:
                self._backup.on_claim_answer(sender, message.pin, now)
            # The answer belongs either to a client's claim, or to a query with which this node, as
            # primary, has asked whether the sender still holds a pin.
            if not self._primary.queries.on_answer(sender, message):
                self._claimer.on_answer(message, now)
        elif type(message) is Replicate:
            self._on_replicate(sender, message, now)
        elif type(message) is ReplicateAnswer:
            self._primary.on_backup_answer(sender, message, now)
        elif type(message) is Delta:  # The next entries of the sender's replication log.
            self._backup.on_delta(sender, message.pins, now)
            # Pass the pins on if this node or their sender is on its way out or has resigned, or
            # if a partial partition may keep them from some members.
            relay = self._is_leaving or sender in self._departed or sender == self.node.excused
            relay = relay or not self._tie_losers.isdisjoint(self._caught_up)
            self._merge(message.pins, now, relay=relay)
        elif isinstance(message, PullChunk | BucketPins):
            # These come from a copy of the peer's whole table, or from a comparison of tables.
            self._merge(message.pins, now)
        elif isinstance(message, ViewMarker):
            self._advance_barrier(
                partial(self.node.barrier.on_marker, sender, message.view_id), now
            )

    def _on_replicate(self, sender: NodeName, request: Replicate, now: float) -> None:
        """As backup, hold the primary's proposed pin, and answer waiting hedged claims with it."""
        self._backup.on_replicate(sender, request, now)
        key = request.pin.key
        if self._primary.is_pending(key) and self._backup.held.get(key):
            self._backup.announce_held_pin(key, now)
            self._primary.on_pin_changed(key, now)

    def _merge(self, records: Iterable[PinRecord], now: float, *, relay: bool = False) -> None:
        """Merge a peer's pins; with `relay`, also announce them, as others may miss them."""
        for record in records:
            if not record.expires_in_ms:
                continue  # It has expired at its sender, so no claim may renew it here.
            if record.rank is Rank.PROVISIONAL and record.backend:
                # This pin was made without agreement, which this node may have to seek for it.
                self._fallback.add_provisional(record.key, now)
            previous = self.replica.stored(record.key) if relay else None
            merged = self.replica.merge_record(record, now)
            if merged is None:
                continue
            # Relay a new pin, because others may never receive it from its sender. Do not relay a
            # new lifetime: that changes with each delivery, and would circulate forever.
            if relay and (previous is None or not same_pin(previous, merged)):
                self.node.announce(record.key, merged)
            self._claimer.on_pin_changed(record.key, now)
            self._primary.on_pin_changed(record.key, now)

    # Views and streams -------------------------------------------------------------------

    def leave(self, now: float) -> list[Effect]:
        """Prepare to leave: send every peer the pins that some of them may have missed.

        After this call the node neither holds pins as backup nor makes any as primary, and it
        relays every new pin that it receives. It may announce that it leaves once its peers have
        acknowledged its log, and `has_open_proposals` is false; until then it stays an owner in
        their views.
        """
        self._is_leaving = True
        node = self.node
        node.slots = SlotMap(self._without_self_if_leaving(node.slots.owners))
        self._backup.leave(now)
        self._recalled_keys = self._primary.recall_proposals(now)
        self._primary.on_view_changed(now)
        self._claimer.on_view_changed(now)
        return self._drain_effects(now)

    def has_open_proposals(self, now: float) -> bool:
        """Return whether this node leaves, and a connected backup may hold a pin that it lacks."""
        return any(
            self.node.connected_peers.get(holder.name) == holder
            for key in self._recalled_keys
            if self._unconfirmed.get(key, now)
            for holder in self._unconfirmed.possible_holders(key)
        )

    def _on_view_changed(self, change: ViewChanged, now: float) -> None:
        node = self.node
        if change.quorate and not node.quorate:
            # Local pins override the table on this node only. Now pins can move by agreement again.
            self.replica.drop_all_local_pins()

        # Note the former owners that are still connected, in order to relay their last pins.
        self._departed |= self._caught_up & node.slots.owners
        self._departed.difference_update(change.owners)

        node.slots = SlotMap(self._without_self_if_leaving(change.owners))
        self._tie_losers = change.other_side if change.quorate else frozenset()
        node.view_id = change.view_id
        node.quorate = change.quorate
        self._reset_sick_owner_deadline(node.resigned_owner)
        node.excused = change.excused
        node.resigned_owner = change.resigned_owner
        excused_peer = None if change.excused == node.name else change.excused
        node.barrier.enter_view(change.view_id, node.slots.owners - {node.name}, excused_peer, now)

        # The pins that the backup's role announces have to precede the markers on each stream.
        self._backup.on_view_changed(now)
        for peer in sorted(self._caught_up):
            self._send_marker(peer)
        self._primary.on_view_changed(now)
        self._claimer.on_view_changed(now)

    def _without_self_if_leaving(self, owners: Iterable[NodeName]) -> Iterable[NodeName]:
        """Return the slot owners, without this node once it is about to leave."""
        return [owner for owner in owners if owner != self.node.name or not self._is_leaving]

    def _send_marker(self, peer: NodeName) -> None:
        """Tell `peer` that it has all this node's pins of older views, unless that is too early."""
        if self.node.barrier.awaits_excused:
            # A sick member may still hand over pins that no owner has. An owner that has just
            # joined does not know that it has to wait for those, so withhold the marker.
            return
        if peer in self._caught_up and peer not in self._awaiting_comparison:
            self.node.send(peer, ViewMarker(self.node.view_id))

    def _advance_barrier(self, advance: Callable[[], None], now: float) -> None:
        """Call `advance`, which updates the barrier, and resume whatever that has unblocked."""
        barrier = self.node.barrier
        was_complete = barrier.is_complete
        awaited_excused = barrier.awaits_excused
        advance()
        if awaited_excused and not barrier.awaits_excused:
            for peer in sorted(self._caught_up):
                self._send_marker(peer)
        if barrier.is_complete and not was_complete:
            self._primary.on_barrier_completed(now)

    def _on_stream_changed(
        self, event: PeerConnected | PeerCaughtUp | TablesCompared | PeerLost, now: float
    ) -> None:
        peer = event.peer
        if isinstance(event, TablesCompared):
            if peer in self._awaiting_comparison:
                self._awaiting_comparison.discard(peer)
                self._send_marker(peer)
            return
        if isinstance(event, PeerCaughtUp):
            self._caught_up.add(peer)
            self._send_marker(peer)
            self._primary.on_peer_caught_up(peer, now)
            self._claimer.on_peer_caught_up(peer, now)
            return

        # The stream is new or lost. Either way, forget the state of the previous stream.
        self.node.last_message_at.pop(peer, None)
        self._caught_up.discard(peer)
        self._awaiting_comparison.discard(peer)
        self._departed.discard(peer)
        if isinstance(event, PeerConnected):
            if event.has_diverged:
                self._awaiting_comparison.add(peer)
            self.node.connected_peers[peer] = PeerBoot(peer, event.boot_id)
            self.node.barrier.discard_marker(peer)
            self._reset_sick_owner_deadline(peer)
        else:
            self.node.connected_peers.pop(peer, None)
            self._primary.on_peer_lost(peer, now)
            self._claimer.on_peers_suspected((peer,), now)
