"""The primary's role: decide between competing claims, so that a key gets only one pin.

A claim is a node's request for one. Suppose two nodes claim a new key: one asks to pin it to web1,
the next to web2. The key's primary proposes web1 to the key's backup, and once the backup holds
that pin, answers both with web1. This module also answers hedged claims: those that reach this node
as backup, because the primary is silent.

A claim rejects a pin if it wants to move the session away from that pin's backend; a move raises
the pin's epoch (version). A pin's rank says how firmly it was agreed on: with a quorum, in a
minority, or not at all (provisional). To announce a pin is to replicate it to all peers.

The owners are the members that can be a primary or backup, and the view is the current set of them.
After it changes, the barrier is the wait for the other owners' pins; it ends with a marker message
from each owner (see `slots`). A claim is decided as follows:

    a live pin that the claim accepts ───────────────────────────────▶ EXISTS
    no pin, a rejected pin or a provisional one
      │ barrier incomplete ──▶ parked ── barrier complete ──▶ (again)
      ▼
    proposed to the backup ── DONE ──▶ stored, announced, DONE to the first, EXISTS to others
      │  ╲── EXISTS: the backup's pin is adopted ──▶ (again; as after FENCED if nothing changes)
      │   ╲─ FENCED, NOT_READY ── RETRY_S ──▶ proposed
      │ silence; or at once in a minority with `mode = "strict"`, which agrees on nothing
      ▼
    answered without agreement (`Fallback`), and agreed on later

FENCED means that the receiver sees other members in these roles, NOT_READY that it is overloaded.

A pin enters the primary's table only after the backup's answer, so no request is routed by it
before. When the view changes, every waiting claim is decided again. The backup of an older view may
hold a pin that this node proposed, so this node remembers the pin as unconfirmed, and proposes it
again (see `unconfirmed`).

Primary and backup may insist on different unconfirmed pins of one key. Then the primary sends a
hedged claim to each member that may hold the primary's pin. Before that member answers, it releases
the pin that it holds for the key and announces it. So once the answer has arrived, either the pin
is in the table here, or that member does not hold it. The primary does not wait for a member that
is gone: once all owners have sent a marker of the view, this node knows every pin that the member
sent to anybody.

Spec: protocol/spec/pins.md, "Claims".
"""

from dataclasses import replace
from typing import Final

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.pins.pin import (
    EPOCH_MAX,
    Pin,
    Proposal,
    claim_from_proposal,
    epoch_after,
    is_in_grace,
    is_storable,
    new_lifetime,
    new_pin,
    pin_from_record,
    proposal_from_claim,
    proposal_from_pin,
    record_from_pin,
    renewed,
    same_pin,
    with_lifetime,
)
from meshlb.core.pins.replica import Fallback, Replica
from meshlb.core.pins.slots import RETRY_S, LocalNode, PeerBoot
from meshlb.core.pins.unconfirmed import UnconfirmedPins
from meshlb.model import NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import (
    Claim,
    ClaimAnswer,
    PinRecord,
    Rank,
    Replicate,
    ReplicateAnswer,
    Verdict,
)

AGREEMENT_TIMEOUT_S = 0.7
"""How long a claim waits here before it is answered without agreement. This ends before the
claiming node gives up, even if it turned to the backup late, so that all nodes which claim a key
get the same pin.
"""

LATE_ANSWER_S = 2.0
"""How much longer a silent backup's answer is awaited once the claims have been answered. Meanwhile
the pin is not proposed again, because the backup would take that for insisting on it.
"""

WAITERS_MAX = 16_384
"""The maximum number of claims that wait here at a time. Further claims are answered NOT_READY."""

QUERY_RETRY_S: Final = 1.0
"""How long to wait before a query of `HolderQueries` is repeated: the query or its answer may be
lost with a stream.
"""

QUERIES_MAX: Final = 1_024
"""The maximum number of queries under way at a time. Beyond that, the oldest is forgotten."""


@dataclass(slots=True)
class WaitingClaim:
    """A claim that has no answer yet."""

    sender: NodeName
    request: int
    """The sender's request number, which the answer repeats."""
    proposal: Proposal
    is_hedged: bool
    """Whether the sender has turned to the backup, or is querying (see `HolderQueries`)."""


@dataclass(slots=True)
class PendingPin:
    """A key whose pin is being agreed on, and the claims that wait for it.

    Its state follows from the fields:

        parked (cannot be decided yet)    `pin` is None
        proposed to the backup            `pin` and `backup` are set, and `awaits_backup`
        waiting to be proposed            `pin` and `backup` are set, and not `awaits_backup`
        answered without agreement        `answer_claims_at` has passed, and `waiters` is empty

    A key is parked while the barrier is incomplete, or while this node, as its backup, waits for
    the pin of a slow primary.
    """

    key: SessionKey
    waiters: list[WaitingClaim]
    """The claims that wait for the pin. There are few, because a member has one claim per key at a
    time."""
    deadline: float
    """When to drop this pending pin, and to answer any remaining claims without agreement. It is
    `AGREEMENT_TIMEOUT_S` after the first claim, and is extended once if the backup is silent."""
    answer_claims_at: float
    """When to answer the claims even if the backup is still silent; at most `deadline`. An answer
    that the backup gives later is still used.
    """
    pin: Pin | None = None
    """The pin to propose to `backup`."""
    backup: NodeName | None = None
    request: int = 0
    """The request number of the latest proposal; 0 until one has been sent."""
    awaits_backup: bool = False
    """Whether a proposal has been sent, and the backup has not answered it yet."""
    is_deadline_extended: bool = False
    """Whether `deadline` has been extended by `LATE_ANSWER_S`."""


class Primary:
    """Answers the claims for this node's keys, and agrees on new pins with each key's backup.

    Attributes:
        timers: when each pending pin is due for a retry or a timeout.
        queries: the queries to members that may hold a pin which this node has proposed.
    """

    def __init__(
        self, node: LocalNode, replica: Replica, fallback: Fallback, unconfirmed: UnconfirmedPins
    ) -> None:
        self._node = node
        self._replica = replica
        self._fallback = fallback
        self._unconfirmed = unconfirmed
        self._pending = PendingPins()
        self.timers = self._pending.timers
        self.queries = HolderQueries(node, unconfirmed)

    def __len__(self) -> int:
        """Return the number of claims that wait for an answer."""
        return self._pending.waiter_count

    def on_claim(self, sender: NodeName, claim: Claim, now: float) -> None:
        """Answer a claim, or let it wait for a pin; a claim that has arrived before is ignored."""
        pending = self._pending.by_key.get(claim.key)
        if pending is not None and any(
            (waiter.sender, waiter.request) == (sender, claim.request) for waiter in pending.waiters
        ):
            return

        waiter = WaitingClaim(sender, claim.request, proposal_from_claim(claim), claim.hedged)
        if not self._admit_or_refuse(waiter, now):
            return

        if (
            pending is not None
            and pending.is_deadline_extended
            and not self._unconfirmed.get(claim.key, now)
        ):
            # The backup's late answer is no longer needed: the outcome is known in another way.
            self._pending.remove(pending)
            pending = None
        if pending is None:
            self._decide(claim.key, [waiter], now, deadline=now + AGREEMENT_TIMEOUT_S)
        elif now >= pending.answer_claims_at:  # The time to wait for an agreement is over.
            self._answer_without_agreement(claim.key, [waiter], now)
        else:
            pending.waiters.append(waiter)
            self._pending.waiter_count += 1

    def is_pending(self, key: SessionKey) -> bool:
        """Return whether a pin of `key` is pending here."""
        return key in self._pending.by_key

    def _admit_or_refuse(self, waiter: WaitingClaim, now: float) -> bool:
        """Return True if this node takes the claim; otherwise answer it with a refusal."""
        primary, backup = self._node.slots.primary_and_backup(waiter.proposal.key)
        own_name = self._node.name
        if primary != own_name and not (backup == own_name and waiter.is_hedged):
            # In this node's view, the claim belongs to another member.
            self._node.counters.fenced += 1
            self._answer(waiter, Verdict.FENCED, None, now)
            self._take_over_move(waiter, now)
            return False
        if self._pending.waiter_count >= WAITERS_MAX:
            self._node.counters.overflowed += 1
            self._answer(waiter, Verdict.NOT_READY, None, now)
            return False
        return True

    def _decide(
        self,
        key: SessionKey,
        waiters: list[WaitingClaim],
        now: float,
        deadline: float,
        *,
        refused: Pin | None = None,
    ) -> None:
        """Answer the claims for `key` from the table, or start to agree on a pin for them.

        Args:
            deadline: when to stop waiting, and to answer without agreement.
            refused: the pin that the backup has just refused in favour of its own, if any.
        """
        known, unanswered = self._answer_from_table(key, waiters, now)
        if not unanswered:
            return

        primary, backup = self._node.slots.primary_and_backup(key)
        is_primary = primary == self._node.name

        # A claim reaches the backup if the primary seems silent. If that primary is connected, it
        # may only be slow. `on_pin_changed` decides again when its pin arrives.
        primary_may_answer = (
            primary is not None and not is_primary and self._node.is_connected(primary)
        )
        # After a change of the view, the previous primary's pin may still be on its way here.
        # `on_barrier_completed` decides again once every other slot owner has sent its pins.
        older_pin_may_arrive = not self._node.barrier.is_complete
        if primary_may_answer or older_pin_may_arrive:
            self._pending.add(key, unanswered, deadline)
            return

        # Agreement is impossible if the primary is unreachable, if strict mode forbids it in this
        # partition, or if the key's epoch (its version) cannot be raised any more.
        first_claim = unanswered[0]
        if (
            not is_primary
            or not self._node.may_agree
            or is_in_last_epoch(self._replica.stored(key), first_claim.proposal, now)
        ):
            self._answer_without_agreement(key, unanswered, now)
            return

        # The first claim chooses the backend, unless an earlier proposal or a pin that was made
        # without agreement has already done so.
        pin = self._choose_pin(key, known, first_claim, now)
        if backup is None:  # This node is the only owner, so there is nobody to ask.
            self._confirm(key, pin, unanswered, now, deadline)
            return

        pending = self._pending.add(key, unanswered, deadline)
        if refused is not None and same_pin(pin, refused):
            # Primary and backup insist on different pins. Before trying again, ask the members
            # that may hold ours; if none does, this node can give way.
            self._set_proposal(pending, pin, backup, now)
            self.timers.set(key, min(now + RETRY_S, deadline))
            self.queries.ask(key, pin, now)
        else:
            self._propose(pending, pin, backup, now)

    def _answer_from_table(
        self, key: SessionKey, waiters: list[WaitingClaim], now: float
    ) -> tuple[Pin | None, list[WaitingClaim]]:
        """Answer each claim that accepts the key's pin; return its record, and the other claims."""
        # A local pin overrides the table on this node only, after a move without agreement.
        known = self._replica.local_or_stored(key, now)
        unanswered = []
        for waiter in waiters:
            pin = pin_to_answer_with(known, waiter.proposal, self._node, now)
            if pin is None:
                unanswered.append(waiter)
                continue
            if pin is not known:  # Renewed: it had expired here, but may be in use elsewhere.
                known = pin
                self._replica.merge_and_announce(key, pin, now)
            self._answer(waiter, Verdict.EXISTS, pin, now)
        return known, unanswered

    def _choose_pin(
        self, key: SessionKey, known: Pin | None, waiter: WaitingClaim, now: float
    ) -> Pin:
        """Return the pin to propose to the backup for this claim."""
        return pin_to_propose(
            known,
            self._unconfirmed.get(key, now),
            waiter.proposal,
            waiter.sender,
            self._node,
            stamp_ms=self._node.stamps.next_stamp(key, now),
            now=now,
        )

    # Pending pins ------------------------------------------------------------------------

    def _propose(self, pending: PendingPin, pin: Pin, backup: NodeName, now: float) -> None:
        self._set_proposal(pending, pin, backup, now)
        self._send_to_backup(pending, now)

    def _set_proposal(self, pending: PendingPin, pin: Pin, backup: NodeName, now: float) -> None:
        """Record which pin to propose to which backup, without sending it yet."""
        pending.pin = pin
        pending.backup = backup
        # Shorten the wait only for a disconnected backup. One that is merely slow may be answering
        # claims for the same key itself, so an answer without it could give the key two backends.
        if not self._node.is_connected(backup):
            self._pending.expedite(pending, now + self._node.silence_timeout_s(backup))

    def _send_to_backup(self, pending: PendingPin, now: float) -> None:
        """Send the pending pin to the backup, under a new request number."""
        assert pending.pin is not None
        assert pending.backup is not None
        backup_process = self._node.connected_peers.get(pending.backup)
        if backup_process is None:
            return  # `on_peer_caught_up` proposes the pin on the next stream.

        # Only the answer to the latest request counts.
        self._pending.by_request.pop(pending.request, None)
        pending.request = self._node.next_request()
        pending.awaits_backup = True
        self._pending.by_request[pending.request] = pending

        self._unconfirmed.record_proposal(
            pending.key, pending.pin, pending.request, backup_process, now
        )
        record = record_from_pin(pending.key, pending.pin, now=now)
        self._node.send(pending.backup, Replicate(pending.request, self._node.view_id, record))

    def on_backup_answer(self, sender: NodeName, answer: ReplicateAnswer, now: float) -> None:
        """Handle the backup's answer to a proposed pin.

        DONE confirms the pin. EXISTS brings the backup's own pin, and the claims are decided again.
        After a refusal (FENCED or NOT_READY) the pin is proposed again in `RETRY_S`, unless time
        has run out.
        """
        pending = self._pending.by_request.get(answer.request)
        if pending is not None and sender != pending.backup:
            pending = None  # Only the member that was asked can answer.
        # If the answer confirms a pending pin, `_confirm` forgets all proposals of the key instead.
        if pending is None or answer.verdict is not Verdict.DONE:
            self._unconfirmed.record_answer(answer.request, answer.verdict)
        if pending is None or pending.pin is None:
            return  # No pending pin awaits this answer any more.

        key = pending.key
        if answer.verdict is Verdict.DONE:
            waiters = self._pending.remove(pending)
            self._confirm(key, pending.pin, waiters, now, pending.deadline)
        elif answer.verdict is Verdict.EXISTS and answer.pin is not None:
            waiters = self._pending.remove(pending)
            self._adopt(key, answer.pin, self._node.connected_peers[sender], now)
            self._decide(key, waiters, now, pending.deadline, refused=pending.pin)
        elif pending.is_deadline_extended:
            # Its claims have been answered, so there is no second attempt.
            self._pending.remove(pending)
        else:
            # The backup has refused, but it is alive, so its view and ours should soon agree.
            # Retry, and no longer cut the wait short as for a silent backup.
            pending.awaits_backup = False
            if now < pending.answer_claims_at:
                pending.answer_claims_at = pending.deadline
            self.timers.set(key, min(now + RETRY_S, pending.deadline))

    def _adopt(self, key: SessionKey, record: PinRecord, backup: PeerBoot, now: float) -> None:
        """Take over the rival pin with which the backup has answered a proposal."""
        if record.key != key or not is_storable(record):
            return
        # A pin on which a primary and a backup have agreed belongs in the table.
        if record.rank is not Rank.PROVISIONAL:
            merged = self._replica.merge_record(record, now)
            if merged is not None:
                self._node.announce(key, merged)
        # If the pin can get a higher rank in this view, it has to be proposed with that rank.
        if record.rank < self._node.rank:
            pin = replace(pin_from_record(record, now=now), rank=self._node.rank)
            self._unconfirmed.adopt(key, pin, backup, now)

    def _confirm(
        self, key: SessionKey, pin: Pin, waiters: list[WaitingClaim], now: float, deadline: float
    ) -> None:
        """Store and announce `pin`, on which primary and backup agree, and answer the claims."""
        self._unconfirmed.forget(key)
        winner = self._replica.merge_and_announce(key, pin, now)
        if not same_pin(winner, pin):
            # A better pin has arrived from elsewhere, or no pin can follow the known one.
            self._replica.drop_local_pin(key)
        elif waiters:
            # The first claim gets DONE, as the one that has made the pin.
            self._answer(waiters.pop(0), Verdict.DONE, winner, now)
        if waiters:  # The table answers the other claims, unless they reject its pin.
            self._decide(key, waiters, now, deadline)

    def _answer_without_agreement(
        self, key: SessionKey, waiters: list[WaitingClaim], now: float
    ) -> None:
        """Answer the claims without the backup's agreement."""
        for waiter in waiters:
            known = self._replica.local_or_stored(key, now)
            pin = self.pin_without_agreement(waiter.proposal, waiter.sender, now)
            already_existed = known is not None and same_pin(known, pin)
            verdict = Verdict.EXISTS if already_existed else Verdict.DONE
            self._answer(waiter, verdict, pin, now)
            self._take_over_move(waiter, now)

    def _take_over_move(self, waiter: WaitingClaim, now: float) -> None:
        """Keep claiming a move that this node has proposed for a peer, until it is agreed on.

        A move repins a session to another backend. The peer may be the key's backup, serve its
        client by the pin that it holds, and then crash. Without this, the session might move again.
        """
        unconfirmed = self._unconfirmed.get(waiter.proposal.key, now)
        if unconfirmed is not None and waiter.sender != self._node.name:
            self._fallback.add_move(waiter.proposal, unconfirmed, now)

    def pin_without_agreement(self, proposal: Proposal, claimer: NodeName, now: float) -> Pin:
        """Return a pin for `proposal` that this node makes without agreement.

        If this node has proposed a backend earlier, which a backup may hold, it keeps that backend.
        """
        unconfirmed = self._unconfirmed.get(proposal.key, now)
        if unconfirmed is not None and not proposal.rejects(unconfirmed):
            proposal = replace(proposal, backend=unconfirmed.backend)
        return self._fallback.pin_without_agreement(proposal, claimer, now)

    # Other events ------------------------------------------------------------------------

    def on_pin_changed(self, key: SessionKey, now: float) -> None:
        """Decide the parked (undecided) claims for `key` again: its new record may answer them."""
        pending = self._pending.by_key.get(key)
        if pending is not None and pending.pin is None:
            self._decide(key, self._pending.remove(pending), now, pending.deadline)

    def on_view_changed(self, now: float) -> None:
        """Decide every waiting claim again, under the new view."""
        self._decide_again(list(self._pending.by_key.values()), now)

    def recall_proposals(self, now: float) -> list[SessionKey]:
        """Ask connected backups to announce the pins that are being proposed; return their keys.

        A backup would also do that once this node has left, but this node would not store them. So
        they would be on one disk only, which may be the last to return after a shutdown.
        """
        keys = []
        for key, pending in self._pending.by_key.items():
            if pending.pin is not None and pending.backup in self._node.connected_peers:
                self.queries.ask(key, pending.pin, now)
                keys.append(key)
        return keys

    def on_barrier_completed(self, now: float) -> None:
        """Decide the claims that have waited for the other owners' pins after a change of view."""
        parked = [pending for pending in self._pending.by_key.values() if pending.pin is None]
        self._decide_again(parked, now)

    def _decide_again(self, pending_pins: list[PendingPin], now: float) -> None:
        for pending in pending_pins:
            waiters = self._pending.remove(pending)
            admitted = [waiter for waiter in waiters if self._admit_or_refuse(waiter, now)]
            if admitted:
                self._decide(pending.key, admitted, now, pending.deadline)

    def on_peer_lost(self, peer: NodeName, now: float) -> None:
        """Shorten each wait for `peer`, as backup or as primary, because its stream has closed."""
        for pending in self._pending.by_key.values():
            awaits_primary = (
                pending.pin is None and self._node.slots.primary_and_backup(pending.key)[0] == peer
            )
            if pending.backup == peer or awaits_primary:
                self._pending.expedite(pending, now + self._node.silence_timeout_s(peer))

    def on_peer_caught_up(self, peer: NodeName, now: float) -> None:
        """Send the proposals to `peer` again, because those on an earlier stream may be lost.

        This is called once all log entries that `peer` lacked are queued on its new stream.
        """
        for_peer = [
            pending
            for pending in self._pending.by_key.values()
            if pending.backup == peer and pending.pin is not None
        ]
        # A pending pin without a request number has sent no proposal yet, so it is decided again.
        never_sent = [pending for pending in for_peer if not pending.request]
        self._decide_again(never_sent, now)
        for pending in for_peer:
            if pending.request:
                self._send_to_backup(pending, now)

    def handle_timer(self, now: float) -> None:
        """Propose again, or answer without agreement, whichever is due."""
        while (key := self.timers.pop_due(now)) is not None:
            pending = self._pending.by_key[key]
            if (
                now >= pending.deadline
                and pending.awaits_backup
                and not pending.is_deadline_extended
            ):
                # The backup may still answer, so keep the pending pin a while longer.
                pending.deadline = now + LATE_ANSWER_S
                pending.is_deadline_extended = True
            if now >= pending.deadline:
                self._answer_without_agreement(key, self._pending.remove(pending), now)
            elif now >= pending.answer_claims_at:
                # The claims get their answers now, but the pending pin stays until its deadline.
                self.timers.set(key, pending.deadline)
                self._answer_without_agreement(key, self._pending.take_waiters(pending), now)
            else:  # The pause of `RETRY_S` after a refusal is over.
                self.timers.set(key, pending.answer_claims_at)
                self._send_to_backup(pending, now)

    def _answer(self, waiter: WaitingClaim, verdict: Verdict, pin: Pin | None, now: float) -> None:
        record = None if pin is None else record_from_pin(waiter.proposal.key, pin, now=now)
        self._node.send(waiter.sender, ClaimAnswer(waiter.request, verdict, record))


# Choice of the pin to answer with, and of the pin to propose -------------------------------


def pin_to_answer_with(
    known: Pin | None, proposal: Proposal, node: LocalNode, now: float
) -> Pin | None:
    """Return the pin that answers a claim, or None if one has to be made, moved or agreed on.

    `known` is this node's record of the key.
    """
    if known is None:
        return None
    is_minority = not node.quorate
    if known.is_tombstone or proposal.rejects(known):
        # The claim needs a new epoch. A minority partition may not raise one, so there the known
        # record is the answer.
        return known if is_minority and known.expires_at > now else None
    if is_in_grace(known, proposal.ttl_s, now):
        # The pin has expired here, but another node may have used it since.
        return renewed(known, proposal.ttl_s, now)
    if not known.is_live(now):
        return None

    # `node.rank` is the rank that an agreement gives in this view. A pin of a lower rank has to be
    # agreed on first, if that is possible at the moment.
    is_agreed = known.rank >= node.rank
    if is_agreed or is_minority or not node.barrier.is_complete:
        return known
    return None


def pin_to_propose(
    known: Pin | None,
    unconfirmed: Pin | None,
    proposal: Proposal,
    claimer: NodeName,
    node: LocalNode,
    *,
    stamp_ms: int,
    now: float,
) -> Pin:
    """Return the pin to propose to the backup if no known pin answers the claim.

    Args:
        known: the record of the key, which does not answer the claim, or None.
        unconfirmed: the pin that this node proposed earlier and that a backup may hold.
        proposal: the claimer's proposal, which is used if the choice is free.
    """
    provisional = None
    epoch = _next_epoch(known, proposal, is_quorate=node.quorate)
    if known is not None and known.is_live(now) and not proposal.rejects(known):
        # Such a pin fails to answer the claim only for lack of agreement, so it keeps its epoch.
        provisional = known
        epoch = known.epoch

    # An earlier proposal comes first, because a backup may hold it. Next comes a pin that clients
    # may already follow. Only without either does the claim choose the backend.
    if (
        unconfirmed is not None
        and not proposal.rejects(unconfirmed)
        and _must_propose_again(unconfirmed, epoch, node)
    ):
        return _as_proposed(unconfirmed, node.rank, proposal, now)
    if provisional is not None:
        return _as_proposed(provisional, node.rank, proposal, now)
    return new_pin(
        proposal, epoch=epoch, rank=node.rank, stamp_ms=stamp_ms, claimer=claimer, now=now
    )


def is_in_last_epoch(known: Pin | None, proposal: Proposal, now: float) -> bool:
    """Return whether the claim would have to replace `known`, whose epoch cannot be raised."""
    return (
        known is not None
        and known.epoch == EPOCH_MAX
        and known.expires_at > now
        and (known.is_tombstone or proposal.rejects(known))
    )


def _next_epoch(known: Pin | None, proposal: Proposal, *, is_quorate: bool) -> int:
    """Return the epoch for a new pin: 0 for a new key, else one above the highest known epoch.

    Without a quorum no epoch may be raised, so the result is then the highest known epoch itself.
    """
    epochs = [proposal.moved_from_epoch] if proposal.moved_from else []
    if known is not None:
        epochs.append(known.epoch)
    if not epochs:
        return 0
    return epoch_after(max(epochs)) if is_quorate else max(epochs)


def _must_propose_again(unconfirmed: Pin, epoch: int, node: LocalNode) -> bool:
    """Return whether `unconfirmed` has to be proposed again, in place of a new pin of `epoch`.

    A minority partition proposes it only in the current epoch, because pins do not move there.
    """
    return unconfirmed.epoch >= epoch if node.quorate else unconfirmed.epoch == epoch


def _as_proposed(pin: Pin, rank: Rank, proposal: Proposal, now: float) -> Pin:
    """Return `pin` with the rank and the lifetime that the primary proposes to the backup."""
    expires_at, _ = new_lifetime(proposal, now)
    # Extend the lifetime as a use would, but not beyond the pin's maximum age.
    expires_at = min(max(expires_at, pin.expires_at), pin.ends_at)
    return with_lifetime(pin, expires_at=expires_at, ends_at=pin.ends_at, rank=rank)


# Pending pins and queries ------------------------------------------------------------------


class PendingPins:
    """The pins that are being agreed on, at most one per key, and the claims that wait for them.

    Attributes:
        by_key: all pending pins.
        by_request: the pending pins that were proposed to a backup, by the latest request number.
        timers: when each pending pin is due for a retry or a timeout.
        waiter_count: the number of claims that wait.
    """

    def __init__(self) -> None:
        self.by_key: dict[SessionKey, PendingPin] = {}
        self.by_request: dict[int, PendingPin] = {}
        self.timers = KeyTimers[SessionKey]()
        self.waiter_count = 0

    def add(self, key: SessionKey, waiters: list[WaitingClaim], deadline: float) -> PendingPin:
        """Add a pending pin for `key`. It is parked: it has no pin to propose yet."""
        pending = self.by_key[key] = PendingPin(key, waiters, deadline, deadline)
        self.waiter_count += len(waiters)
        self.timers.set(key, deadline)
        return pending

    def take_waiters(self, pending: PendingPin) -> list[WaitingClaim]:
        """Remove the waiting claims from `pending` and return them; `pending` itself stays."""
        waiters = pending.waiters
        pending.waiters = []
        self.waiter_count -= len(waiters)
        return waiters

    def remove(self, pending: PendingPin) -> list[WaitingClaim]:
        """Forget the pending pin, and return the claims that waited for it."""
        del self.by_key[pending.key]
        self.by_request.pop(pending.request, None)
        self.timers.clear(pending.key)
        return self.take_waiters(pending)

    def expedite(self, pending: PendingPin, at: float) -> None:
        """Answer the claims without agreement at `at` at the latest, if no answer has come."""
        pending.answer_claims_at = min(pending.answer_claims_at, at)
        self.timers.expedite(pending.key, pending.answer_claims_at)


class HolderQueries:
    """Asks former backups whether they hold a pin that this node has proposed as primary.

    This breaks a deadlock in which this node and its present backup insist on different pins. A
    query is a hedged claim, which makes its receiver announce any held pin before it answers. If no
    member holds this node's pin, this node may give way. A node that leaves asks too.
    """

    def __init__(self, node: LocalNode, unconfirmed: UnconfirmedPins) -> None:
        self._node = node
        self._unconfirmed = unconfirmed
        self._by_request: dict[int, tuple[SessionKey, PeerBoot]] = {}
        """The key and the addressee of each open query, by its request number."""
        self._by_holder: dict[tuple[SessionKey, PeerBoot], tuple[int, float]] = {}
        """The request number and the time of sending of each open query, by key and addressee."""

    def __len__(self) -> int:
        return len(self._by_request)

    def ask(self, key: SessionKey, pin: Pin, now: float) -> None:
        """Ask each connected member that may hold `pin`, which this node has proposed."""
        for holder in sorted(self._unconfirmed.possible_holders(key)):
            if self._node.connected_peers.get(holder.name) != holder:
                # That process is not connected, so it cannot be asked.
                if self._is_gone(holder):
                    self._unconfirmed.record_gone(key, holder)
                continue

            # The default lets the first query go out at once.
            last_request, sent_at = self._by_holder.get((key, holder), (0, -QUERY_RETRY_S))
            if now < sent_at + QUERY_RETRY_S:
                continue
            self._forget(last_request)
            while len(self._by_request) >= QUERIES_MAX:
                self._forget(next(iter(self._by_request)))

            request = self._node.next_request()
            self._by_request[request] = (key, holder)
            self._by_holder[key, holder] = (request, now)
            proposal = proposal_from_pin(key, pin, now=now)
            claim = claim_from_proposal(proposal, request=request, is_hedged=True)
            self._node.send(holder.name, claim)

    def _is_gone(self, holder: PeerBoot) -> bool:
        """Return whether the disconnected peer process `holder` can no longer announce its pins.

        That takes a complete barrier, after which the other owners have passed on all its pins. It
        also takes a view that agrees with the streams: either the member is in the view and a new
        process of it is connected, or it is neither in the view nor connected. An excused member (a
        sick one that has given up its slots) is alive, so it counts as in the view.
        """
        node = self._node
        is_in_view = holder.name in node.slots.owners or holder.name == node.excused
        # `holder` itself is disconnected, so a stream with that name leads to a newer process.
        has_restarted = holder.name in node.connected_peers
        is_replaced = is_in_view and has_restarted
        has_left = not is_in_view and not has_restarted
        return node.barrier.is_complete and (is_replaced or has_left)

    def on_answer(self, sender: NodeName, answer: ClaimAnswer) -> bool:
        """Return whether `answer` belongs to a query; if so, `sender` no longer holds the pin."""
        query = self._by_request.get(answer.request)
        if query is None or query[1].name != sender:
            return False
        self._forget(answer.request)
        self._unconfirmed.record_not_held(*query, upto=answer.request)
        return True

    def _forget(self, request: int) -> None:
        query = self._by_request.pop(request, None)
        if query is not None:
            del self._by_holder[query]
