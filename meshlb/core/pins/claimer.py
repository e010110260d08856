"""The claimer's role: get a pin for a waiting client in bounded time, even if members are down.

A key's primary and backup agree on its pin. A claim asks the primary for the key's pin, and
proposes a backend in case there is none. Suppose the primary hangs. After 100 ms the claim is
hedged: it goes to the backup as well. There is one attempt per key, however many clients wait for
it.

    sent ─── a pin ─────────────────────────▶ done
      │ ╲─── FENCED, NOT_READY ── RETRY_S ──▶ sent
      │ silence for SILENT_TIMEOUT_S, SUSPECTED_TIMEOUT_S; no answer for BUSY_TIMEOUT_S
      ▼
    hedged ─ a pin ─────────────────────────▶ done
      │ silence for 250 ms ─────────────────▶ sent

FENCED means that the receiver is not the primary in its own view, NOT_READY that its queue is full.

From either state the attempt ends after CLAIM_TIMEOUT_S, with a pin that this node makes without
agreement (`Fallback`). For a new key that is a provisional pin, which is claimed again in the
background, without a client, until primary and backup agree on it.

A move repins a session whose backend is unusable, and raises the pin's epoch (version). Its
proposal rejects the pin that it leaves, and older ones. Without agreement a move gets only a local
pin, which overrides the table on this node. A tombstone is the record of a key that was unpinned.

Spec: protocol/spec/pins.md, "Claims".
"""

import dataclasses
import enum
import math
from collections.abc import Collection

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.pins.events import ClaimDone
from meshlb.core.pins.pin import (
    ClaimOutcome,
    Pin,
    Proposal,
    claim_from_proposal,
    is_in_grace,
    pin_from_record,
    renewed,
)
from meshlb.core.pins.replica import Fallback, Replica
from meshlb.core.pins.slots import BUSY_TIMEOUT_S, RETRY_S, LocalNode
from meshlb.model import NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Claim, ClaimAnswer, Rank, Verdict

CLAIM_TIMEOUT_S = 1.0
"""How long a client waits before it is served without agreement."""

RESEND_AFTER_S = 0.25
"""How long the claimer waits, after it has also asked the backup, to ask the primary again."""

EXPECT_NO_AGREEMENT_S = 10.0
"""For how long after a claim has ended without agreement further claims are expected to do so."""

ATTEMPTS_MAX = 16_384
"""The maximum number of keys that are claimed at a time. Further claims are answered without
agreement at once."""

WAITING_PER_KEY_MAX = 1_024
"""The maximum number of clients that wait for one key. Further clients are answered without
agreement at once."""


class _Step(enum.Enum):
    """The next action of an attempt's timer."""

    SEND_TO_PRIMARY = enum.auto()
    HEDGE = enum.auto()


@dataclass(slots=True)
class _Attempt:
    """The claim of one key, with all its repetitions, and the clients that wait for it."""

    request: int
    """The request number, which matches answers to this attempt."""
    proposal: Proposal
    waiting: list[tuple[int, Proposal]]
    """The caller's token and the proposal of each waiting client. If a client has started the
    attempt, its proposal comes first and is the one that is claimed. The list is empty for a claim
    in the background, until a client joins it.
    """
    deadline: float
    """When to give up, and to serve the clients without agreement."""
    primary: NodeName | None = None
    """The member to which the claim was last sent as the key's primary."""
    next_step: _Step = _Step.SEND_TO_PRIMARY

    def claim(self, *, is_hedged: bool) -> Claim:
        """Return the message to the primary, or to the backup if `is_hedged`."""
        return claim_from_proposal(self.proposal, request=self.request, is_hedged=is_hedged)


class Claimer:
    """The claims that this node has under way, at most one per key."""

    def __init__(self, node: LocalNode, replica: Replica, fallback: Fallback) -> None:
        self._node = node
        self._replica = replica
        self._fallback = fallback
        self._attempts: dict[SessionKey, _Attempt] = {}
        self._by_request: dict[int, _Attempt] = {}
        self.timers = KeyTimers[SessionKey]()
        self.no_agreement_expected_until = -math.inf
        """Until when claims are expected to end without agreement, because a recent one did.

        Meanwhile backends are chosen by hash, so that nodes which decide alone choose alike.
        """

    def __len__(self) -> int:
        return len(self._attempts)

    def start(self, token: int, proposal: Proposal, now: float) -> None:
        """Find a pin for `proposal.key`, which a client of this node needs.

        The result is a `ClaimDone` effect with the caller's `token`.
        """
        known = self._replica.local_or_stored(proposal.key, now)
        if known is not None and known.expires_at > now:
            if known.is_tombstone:
                proposal = _after_tombstone(proposal, known)
            elif not proposal.rejects(known):  # The key has a usable pin, so no claim is needed.
                self._emit_result(token, known, now)
                return
            else:
                # The client cannot use the known pin. If only this node follows that pin, end it.
                self._replica.drop_local_pin(proposal.key)
        elif (
            known is not None
            and is_in_grace(known, proposal.ttl_s, now)
            and not proposal.rejects(known)
        ):
            # After a partition the primary may lack this pin, so it goes ahead of the claim.
            self._replica.merge_and_announce(proposal.key, renewed(known, proposal.ttl_s, now), now)

        attempt = self._attempts.get(proposal.key)
        if attempt is None and len(self._attempts) < ATTEMPTS_MAX:
            self._start_attempt(proposal, [(token, proposal)], now)
        elif attempt is not None and len(attempt.waiting) < WAITING_PER_KEY_MAX:
            attempt.waiting.append((token, proposal))
        else:
            self._node.counters.overflowed += 1
            self._serve_without_agreement(proposal, [(token, proposal)], now)

    def _start_attempt(
        self, proposal: Proposal, waiting: list[tuple[int, Proposal]], now: float
    ) -> None:
        attempt = _Attempt(self._node.next_request(), proposal, waiting, now + CLAIM_TIMEOUT_S)
        self._attempts[proposal.key] = self._by_request[attempt.request] = attempt
        self._send_to_primary(attempt, now)

    def _send_to_primary(self, attempt: _Attempt, now: float) -> None:
        """Send the claim to the key's primary, and set the timer for the next step."""
        # Keys are assigned to members in ranges (slots), according to this node's view of who is
        # up.
        primary, backup = self._node.slots.primary_and_backup(attempt.proposal.key)
        attempt.primary = primary
        attempt.next_step = _Step.SEND_TO_PRIMARY
        wait_s = CLAIM_TIMEOUT_S  # if there are no owners, wait until the view has some
        if primary is not None:
            self._node.send(primary, attempt.claim(is_hedged=False))
            wait_s = RESEND_AFTER_S
            if backup is not None:
                attempt.next_step = _Step.HEDGE
                wait_s = self._node.silence_timeout_s(primary)
        self.timers.set(attempt.proposal.key, min(now + wait_s, attempt.deadline))

    def _busy_until(self, attempt: _Attempt) -> float:
        """Return until when the primary is considered busy, rather than silent.

        Each message from the primary postpones hedging, up to `BUSY_TIMEOUT_S` after the start.
        """
        assert attempt.primary is not None
        last_message_at = self._node.last_message_at.get(attempt.primary, -math.inf)
        started_at = attempt.deadline - CLAIM_TIMEOUT_S
        return min(
            last_message_at + self._node.silence_timeout_s(attempt.primary),
            started_at + BUSY_TIMEOUT_S,
        )

    def _hedge(self, attempt: _Attempt, now: float) -> None:
        """Send the claim to the key's backup as well, because the primary has not answered."""
        _, backup = self._node.slots.primary_and_backup(attempt.proposal.key)
        if backup is not None:
            self._node.counters.hedged += 1
            self._node.send(backup, attempt.claim(is_hedged=True))
        attempt.next_step = _Step.SEND_TO_PRIMARY
        self.timers.set(attempt.proposal.key, min(now + RESEND_AFTER_S, attempt.deadline))

    # Events of an attempt ----------------------------------------------------------------

    def on_answer(self, answer: ClaimAnswer, now: float) -> None:
        """Handle the answer to a claim, from the key's primary or its backup."""
        attempt = self._by_request.get(answer.request)
        if attempt is None:
            return  # The attempt has already ended.
        key = attempt.proposal.key
        if answer.pin is None or answer.pin.key != key:
            # The claim was refused (FENCED or NOT_READY), or the answer is invalid. Retry soon.
            attempt.next_step = _Step.SEND_TO_PRIMARY
            self.timers.expedite(key, now + RETRY_S)
            return

        pin = pin_from_record(answer.pin, now=now)
        # The rank says how firmly a pin was agreed on; PROVISIONAL is the lowest.
        if pin.rank > Rank.PROVISIONAL:
            self._replica.merge_received(key, pin, now)
        elif _is_move(attempt.proposal):
            # The peer could not get the move agreed on, and follows a pin that it does not
            # replicate. Do the same, and keep that pin out of the table. A provisional pin that
            # does belong there arrives through the peer's replication log.
            pin = self._replica.pin_locally(key, pin, now)
            if attempt.waiting:
                # Keep claiming the move, or the session would move again when the local pin ends.
                self._fallback.add_move(attempt.proposal, pin, now)

        # DONE says that the claim has made the pin, EXISTS that it has found it. But a claim that
        # was sent twice may be answered EXISTS with the move that it has made itself.
        is_own_move = bool(attempt.proposal.moved_from) and pin.claimer == self._node.name
        self._finish(attempt, pin, now, is_created=answer.verdict is Verdict.DONE or is_own_move)

    def on_pin_changed(self, key: SessionKey, now: float) -> None:
        """End the attempt for `key` if the changed table now answers it."""
        attempt = self._attempts.get(key)
        if attempt is None:
            return
        pin = self._replica.look_up(key, now)
        # `self._node.rank` is the rank that an agreement gives at present.
        if pin is None or pin.rank < self._node.rank or attempt.proposal.rejects(pin):
            return  # The table has no pin that is both agreed on and acceptable to the claim.
        # The pin that this claim has made often arrives by replication before the answer does.
        self._finish(attempt, pin, now, is_created=pin.claimer == self._node.name)

    def on_view_changed(self, now: float) -> None:
        """Ask the new primary of each key whose primary has changed."""
        # The moves that only a local pin has made so far may get their agreement now.
        self._fallback.expedite_moves(now)
        for attempt in list(self._attempts.values()):
            if self._node.slots.primary_and_backup(attempt.proposal.key)[0] != attempt.primary:
                self._send_to_primary(attempt, now)

    def on_peers_suspected(self, peers: Collection[NodeName], now: float) -> None:
        """Hedge sooner where the primary is among `peers`, which are suspected or disconnected."""
        for key, attempt in self._attempts.items():
            primary = attempt.primary
            if primary is not None and primary in peers and attempt.next_step is _Step.HEDGE:
                self.timers.expedite(key, now + self._node.silence_timeout_s(primary))

    def on_peer_caught_up(self, peer: NodeName, now: float) -> None:
        """Send the claims to `peer` again, because those on an earlier stream may be lost.

        This is called once all log entries that `peer` lacked are queued on its new stream.
        """
        self._fallback.expedite_moves(now)
        for attempt in list(self._attempts.values()):
            if attempt.primary == peer:
                self._send_to_primary(attempt, now)

    def handle_timer(self, now: float) -> None:
        """Hedge, retry or give up, whichever is due; seek agreement on pins made without it."""
        while (key := self.timers.pop_due(now)) is not None:
            attempt = self._attempts[key]
            if now >= attempt.deadline:
                self._forget(attempt)
                self._serve_without_agreement(attempt.proposal, attempt.waiting, now)
            elif (
                attempt.next_step is _Step.HEDGE and (busy_until := self._busy_until(attempt)) > now
            ):
                self.timers.set(key, busy_until)
            elif attempt.next_step is _Step.HEDGE:
                self._hedge(attempt, now)
            else:
                self._send_to_primary(attempt, now)
        for proposal in self._fallback.due_proposals(now):
            self.claim_in_background(proposal, now)

    def claim_in_background(self, proposal: Proposal, now: float) -> None:
        """Claim in the background a pin or a move that this node has made without agreement."""
        if proposal.key not in self._attempts and len(self._attempts) < ATTEMPTS_MAX:
            self._start_attempt(proposal, [], now)

    # End of an attempt -------------------------------------------------------------------

    def _forget(self, attempt: _Attempt) -> None:
        del self._attempts[attempt.proposal.key]
        del self._by_request[attempt.request]
        self.timers.clear(attempt.proposal.key)

    def _finish(self, attempt: _Attempt, pin: Pin, now: float, *, is_created: bool) -> None:
        """End the attempt with `pin`, and give that pin to each waiting client that can use it.

        `is_created` says whether this attempt has created the pin, rather than found it.
        """
        self._forget(attempt)
        unserved: list[tuple[int, Proposal]] = []
        for index, (token, proposal) in enumerate(attempt.waiting):
            if pin.is_tombstone or proposal.rejects(pin):
                unserved.append((token, proposal))
                continue
            outcome = ClaimOutcome.HIT
            # Only the first client is counted as having made the pin.
            if is_created and index == 0:
                outcome = ClaimOutcome.MOVED if proposal.moved_from else ClaimOutcome.NEW
            self._emit_result(token, pin, now, outcome)
        if not unserved:
            return
        if pin.is_tombstone or attempt.proposal.rejects(pin):
            # The primary has answered with the very pin that the claim wants to replace: it is in a
            # minority partition, where pins do not move.
            first_proposal = unserved[0][1]
            self._serve_without_agreement(first_proposal, unserved, now)
            return
        # The pin suits the attempt, but these clients cannot use its backend. They claim again.
        for token, proposal in unserved:
            self.start(token, proposal, now)

    def _serve_without_agreement(
        self, proposal: Proposal, waiting: list[tuple[int, Proposal]], now: float
    ) -> None:
        """Give the `waiting` clients a pin that this node makes from `proposal` on its own.

        Clients that want to leave that very pin get one from a proposal of their own.
        """
        if not waiting:
            return  # This was a claim in the background, which `Fallback` schedules again.
        pin = self._fallback.pin_without_agreement(proposal, self._node.name, now)
        self._fallback.add_move(proposal, pin, now)
        unserved: list[tuple[int, Proposal]] = []
        for token, own_proposal in waiting:
            # A local pin may have a lower epoch than its proposal asks for. It still serves all
            # clients that leave the same pin, so that they stay together.
            if own_proposal.rejects(pin) and not _leave_same_pin(own_proposal, proposal):
                unserved.append((token, own_proposal))
            else:
                self._emit_result(token, pin, now)
        if unserved:
            first_proposal = unserved[0][1]
            self._serve_without_agreement(first_proposal, unserved, now)

    def _emit_result(
        self, token: int, pin: Pin, now: float, outcome: ClaimOutcome = ClaimOutcome.HIT
    ) -> None:
        """Report `pin` as the result for the client with this `token`."""
        if pin.rank is Rank.PROVISIONAL:
            outcome = ClaimOutcome.PROVISIONAL
            self.no_agreement_expected_until = now + EXPECT_NO_AGREEMENT_S
        self._node.effects.append(ClaimDone(token, pin, outcome))


def _is_move(proposal: Proposal) -> bool:
    """Return whether `proposal` replaces an earlier pin or a tombstone."""
    # A tombstone has no backend, so it shows only in the epoch.
    return bool(proposal.moved_from) or proposal.moved_from_epoch > 0


def _leave_same_pin(one: Proposal, other: Proposal) -> bool:
    """Return whether both proposals replace the same pin, or both replace none."""
    return (one.moved_from, one.moved_from_epoch) == (other.moved_from, other.moved_from_epoch)


def _after_tombstone(proposal: Proposal, tombstone: Pin) -> Proposal:
    """Return `proposal` as a claim for the pin that is to follow `tombstone`."""
    if proposal.moved_from_epoch > tombstone.epoch:
        return proposal
    return dataclasses.replace(
        proposal, moved_from=tombstone.backend, moved_from_epoch=tombstone.epoch
    )
