"""Gives a new session one backend, even if its first requests reach several nodes at once.

Suppose nodes A and B both see a new session key; A would choose web1, and B web2. Each sends a
*claim*, a request to pin the key, to the key's *primary*. That member takes the first claim, has
the key's *backup* hold the pin, and gives A and B the same answer.

A node has all three roles: `claimer`, `primary` and `backup`. `ClaimMachine` passes events to them
in order, exchanges the view markers (see `slots`), and merges the pins that peers send. It performs
no I/O: `receive` and `handle_timer` return effects, and `events` states the two guarantees that the
caller has to give when it carries them out.

A message from this node to itself never leaves the machine, so a node sends claims to itself just
as it does to others. `now` is table time in seconds throughout (see `pin`).

The *owners* are the members that can be a primary or backup. After a change of the view, each sends
a *marker* behind its earlier pins, and no new pin is agreed on until all markers are here (the
*barrier*). A sick member that has given up its keys is excused. If it is one of only two owners,
it stays as the `resigned_owner`: see `_pin_ahead`. A claim is *hedged* if it goes to the backup
because the primary is silent. A *provisional* pin was made without agreement.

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
    PinMessage,
    Send,
    SuspectsChanged,
    TablesCompared,
)
from meshlb.core.pins.pin import Proposal, is_claimable, proposal_from_pin, same_pin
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
    PinRecord,
    PullChunk,
    Rank,
    Replicate,
    ReplicateAnswer,
    ViewMarker,
)


class ClaimMachine:
    """One node's part in the agreement on pins.

    Attributes:
        replica: this node's table. Look-ups, touches, unpins and pins that need no claim use it
            directly.
        counters: the counters for the metrics.
        stamps: the clock that orders pins.
        has_tie: whether two groups of live owners cannot reach each other.
    """

    def __init__(self, name: NodeName, store: PinStore, *, is_strict: bool = False) -> None:
        """Create the machine of the node `name`, with the pins that `store` already has."""
        self._node = node = LocalNode(name, is_strict)
        self.stamps = node.stamps
        self.counters = node.counters
        self.replica = replica = Replica(store, node)
        self._fallback = fallback = Fallback(node, replica)
        unconfirmed = UnconfirmedPins(replica)
        self._claimer = Claimer(node, replica, fallback)
        self._primary = Primary(node, replica, fallback, unconfirmed)
        self._backup = Backup(node, replica, unconfirmed)
        self._caught_up: set[NodeName] = set()
        self._diverged: set[NodeName] = set()
        """The peers that get no marker yet, because they may lack pins that no current log
        contains."""
        self.has_tie = False
        self._is_leaving = False
        self._departed: set[NodeName] = set()
        """The peers that left the view but whose stream is still open."""
        self._losers: frozenset[NodeName] = frozenset()
        """The members that have lost a tie (see `membership.ties`). While this node reaches one of
        them, it relays the pins of both sides."""
        self._stalled_at = math.inf
        """With two owners: when the sick one counts as stalled, unless it sends something."""

    @property
    def barrier_missing(self) -> frozenset[NodeName]:
        """The owners whose marker of the current view is missing.

        Pins can be made once there are none.
        """
        return self._node.barrier.missing

    @property
    def excused(self) -> NodeName | None:
        """The member that is not an owner because it has resigned; nothing should wait for it."""
        return self._node.excused

    @property
    def claims_waiting(self) -> int:
        """The number of keys that this node claims, and of claims that wait for it as primary."""
        return len(self._claimer) + len(self._primary)

    def may_decide_alone(self, key: SessionKey, now: float) -> bool:
        """Return whether another node may well pin `key` without hearing of a claim of this one."""
        node = self._node
        if node.is_strict:
            return False
        if self.has_tie:
            return True  # Even if this side has both holders, the other side decides alone.
        if not node.quorate or node.resigned_owner is not None or now < self._claimer.alone_until:
            return True
        for holder in node.slots.holders(key):
            if holder is not None and not node.is_linked(holder):
                return True
        return False

    def watch_ties(self, may_lose_tie: Callable[[], bool]) -> None:
        """If strict, agree on no pin while `may_lose_tie`: the winners would not learn of it."""
        self._node.may_lose_tie = may_lose_tie

    def add_provisional(self, key: SessionKey, now: float) -> None:
        """Seek agreement on a provisional pin of `key` that is older than this process."""
        self._fallback.add_provisional(key, now)

    def void_marker(self, peer: NodeName) -> None:
        """Ignore the marker of `peer`: pins that `peer` announced before it are missing here."""
        self._node.barrier.void(peer)

    def receive(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, PeerMessages):
            self._node.heard_at[event.sender] = now
            self._end_stall(event.sender)
            for message in event.messages:
                self._receive(event.sender, message, now)
        elif isinstance(event, ClaimStarted):
            if self._node.resigned_owner is not None:
                self._pin_ahead(event.proposal, now)
            self._claimer.start(event.token, event.proposal, now)
        elif isinstance(event, ViewChanged):
            self._view_changed(event, now)
        elif isinstance(event, SuspectsChanged):
            self._node.suspects = event.suspects
            self._claimer.suspect(event.suspects, now)
        else:
            self._stream_changed(event, now)
        return self._drain(now)

    def _pin_ahead(self, proposal: Proposal, now: float) -> None:
        """As the fit one of two owners, pin a new key at once, and seek agreement afterwards.

        The sick owner needs this node to agree on any pin, and so will learn of this pin.
        """
        node = self._node
        key = proposal.key
        is_fit_owner = node.name != node.resigned_owner and node.name in node.slots.owners
        if not is_fit_owner or node.is_strict:
            return
        self._backup.hedged(key, now)
        known = self.replica.record(key, now)
        if proposal.moved_from or (known is not None and known.expires_at > now):
            return
        is_in_sync = node.barrier.is_complete and node.resigned_owner not in self._diverged
        if is_in_sync or now >= self._stalled_at:
            pin = self._primary.pin_alone(proposal, node.name, now)
            self._claimer.confirm(proposal_from_pin(key, pin, now=now), now)
        else:
            # Pins that the other owner has made in another view may still be under way. But if
            # this claim hears nothing, later ones would also wait only to decide alone.
            self._stalled_at = min(self._stalled_at, now + CLAIM_TIMEOUT_S)

    def _end_stall(self, peer: NodeName | None) -> None:
        if peer == self._node.resigned_owner:
            self._stalled_at = math.inf

    def next_deadline(self) -> float | None:
        """Return the table time at which `handle_timer` has work to do; None if there is none."""
        # Each round asks, and comparisons take a fraction of the time of `min`.
        earliest = self._backup.held.next_deadline()
        if (at := self._claimer.timers.due_at) < earliest:
            earliest = at
        if (at := self._primary.timers.due_at) < earliest:
            earliest = at
        if (at := self._node.barrier.handover_ends_at) < earliest:
            earliest = at
        confirm_at = self._fallback.next_deadline()
        if confirm_at is not None and confirm_at < earliest:
            return confirm_at
        return earliest if earliest < math.inf else None

    def handle_timer(self, now: float) -> list[Effect]:
        if now >= self._node.barrier.handover_ends_at:
            self._advance_barrier(self._node.barrier.end_handover, now)
        self._primary.handle_timer(now)
        self._backup.handle_timer(now)
        self._claimer.handle_timer(now)
        return self._drain(now)

    def _drain(self, now: float) -> list[Effect]:
        """Process the messages to this node itself, and return the effects for others."""
        if not self._node.effects:
            return []
        name = self._node.name
        for_others: list[Effect] = []
        for effect in self._node.effects:  # the list grows during the loop
            if type(effect) is Send and effect.peer == name:
                self._receive(name, effect.message, now)
            else:
                for_others.append(effect)
        self._node.effects.clear()
        return for_others

    def _receive(self, sender: NodeName, message: PinMessage, now: float) -> None:
        if type(message) is Claim:  # An `isinstance` that fails takes three times as long.
            if not is_claimable(message):
                self.counters.refused += 1
                return
            if message.hedged:
                self._backup.hedged(message.key, now)
            self._primary.on_claim(sender, message, now)
        elif type(message) is ClaimAnswer:
            if message.pin is not None:
                self._backup.answered(sender, message.pin, now)
            if not self._primary.queries.answered(sender, message):
                self._claimer.answered(message, now)
        elif type(message) is Replicate:
            self._prepare(sender, message, now)
        elif type(message) is ReplicateAnswer:
            self._primary.on_backup_answer(sender, message, now)
        elif type(message) is Delta:
            self._backup.log_received(sender, message.pins, now)
            is_late = self._is_leaving or sender in self._departed or sender == self._node.excused
            is_late = is_late or not self._losers.isdisjoint(self._caught_up)
            self._merge(message.pins, now, is_late=is_late)
        elif isinstance(message, PullChunk | BucketPins):
            self._merge(message.pins, now)
        elif isinstance(message, ViewMarker):
            self._advance_barrier(partial(self._node.barrier.receive, sender, message.view_id), now)

    def _prepare(self, sender: NodeName, asked: Replicate, now: float) -> None:
        """As backup, hold the primary's proposed pin, and answer waiting hedged claims with it."""
        self._backup.prepare(sender, asked, now)
        if self._primary.is_awaited(key := asked.pin.key) and self._backup.held.get(key):
            self._backup.hedged(key, now)
            self._primary.pin_changed(key, now)

    def _merge(self, records: Iterable[PinRecord], now: float, *, is_late: bool = False) -> None:
        """Merge a peer's pins; `is_late` means that other members may miss them."""
        for record in records:
            if not record.expires_in_ms:
                continue  # it has expired at its sender, so it has no grace period here
            if record.rank is Rank.PROVISIONAL and record.backend:
                self._fallback.add_provisional(record.key, now)
            known = self.replica.stored(record.key) if is_late else None
            merged = self.replica.merge_record(record, now)
            if merged is None:
                continue
            # Repeat a new pin of a peer that has left the view, because others may never hear of
            # it. Do not repeat a new lifetime: it changes with each delivery, and would circulate
            # forever.
            if is_late and (known is None or not same_pin(known, merged)):
                self._node.replicate(record.key, merged)
            self._claimer.pin_changed(record.key, now)
            self._primary.pin_changed(record.key, now)

    # Views and streams -------------------------------------------------------------------

    def leave(self, now: float) -> list[Effect]:
        """Prepare to leave: send every peer the pins that some of them may have missed.

        After this call the node neither holds nor makes pins, and it repeats every new pin that it
        hears of. It may announce that it leaves once its peers have acknowledged its log; until
        then it stays an owner in their views.
        """
        self._is_leaving = True
        node = self._node
        node.slots = SlotMap(self._owning(node.slots.owners))
        self._backup.leave(now)
        self._primary.view_changed(now)
        self._claimer.view_changed(now)
        return self._drain(now)

    def _view_changed(self, change: ViewChanged, now: float) -> None:
        node = self._node
        if change.quorate and not node.quorate:
            self.replica.end_local()
        self._departed |= self._caught_up & node.slots.owners
        self._departed.difference_update(change.owners)
        node.slots = SlotMap(self._owning(change.owners))
        self._losers = change.other_side if change.quorate else frozenset()
        node.view_id = change.view_id
        node.quorate = change.quorate
        self._end_stall(node.resigned_owner)
        node.excused = change.excused
        node.resigned_owner = change.resigned_owner
        excused_peer = None if change.excused == node.name else change.excused
        node.barrier.enter(change.view_id, node.slots.owners - {node.name}, excused_peer, now)
        self._backup.view_changed(now)
        for peer in sorted(self._caught_up):
            self._send_marker(peer)
        self._primary.view_changed(now)
        self._claimer.view_changed(now)

    def _owning(self, owners: Iterable[NodeName]) -> Iterable[NodeName]:
        """Return the slot owners, without this node once it is about to leave."""
        return [owner for owner in owners if owner != self._node.name or not self._is_leaving]

    def _send_marker(self, peer: NodeName) -> None:
        if self._node.barrier.awaits_handover:
            return  # An owner that has just joined does not know that it has to wait.
        if peer in self._caught_up and peer not in self._diverged:
            self._node.send(peer, ViewMarker(self._node.view_id))

    def _advance_barrier(self, advance: Callable[[], None], now: float) -> None:
        """Call `advance`, and continue with whatever has waited for its effect on the barrier."""
        barrier = self._node.barrier
        was_complete = barrier.is_complete
        awaited_handover = barrier.awaits_handover
        advance()
        if awaited_handover and not barrier.awaits_handover:
            for peer in sorted(self._caught_up):
                self._send_marker(peer)
        if barrier.is_complete and not was_complete:
            self._primary.barrier_completed(now)

    def _stream_changed(
        self, event: PeerConnected | PeerCaughtUp | TablesCompared | PeerLost, now: float
    ) -> None:
        peer = event.peer
        if isinstance(event, TablesCompared):
            if peer in self._diverged:
                self._diverged.discard(peer)
                self._send_marker(peer)
            return
        if isinstance(event, PeerCaughtUp):
            self._caught_up.add(peer)
            self._send_marker(peer)
            self._primary.peer_caught_up(peer, now)
            self._claimer.peer_caught_up(peer, now)
            return
        self._node.heard_at.pop(peer, None)
        self._caught_up.discard(peer)
        self._diverged.discard(peer)
        self._departed.discard(peer)
        if isinstance(event, PeerConnected):
            if event.has_diverged:
                self._diverged.add(peer)
            self._node.connected_peers[peer] = PeerBoot(peer, event.boot_id)
            self._node.barrier.void(peer)
            self._end_stall(peer)
        else:
            self._node.connected_peers.pop(peer, None)
            self._primary.peer_lost(peer, now)
            self._claimer.suspect((peer,), now)
