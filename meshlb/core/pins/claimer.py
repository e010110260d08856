"""The claimer's role: get a pin for a waiting client in bounded time, even if members are down.

A *claim* asks a key's primary for the key's pin, and proposes a backend in case there is none.
Suppose the primary hangs. After 100 ms the claim is *hedged*: it goes to the backup as well. There
is one attempt per key, however many clients wait for it.

    asked ── a pin ─────────────────────────▶ done
      │ ╲─── FENCED, NOT_READY ── RETRY_S ──▶ asked
      │ silence for SILENT_TIMEOUT_S, SUSPECTED_TIMEOUT_S; no answer for BUSY_TIMEOUT_S
      ▼
    hedged ─ a pin ─────────────────────────▶ done
      │ silence for REPEAT_S ───────────────▶ asked

FENCED means that the receiver is not the primary in its own view, NOT_READY that its queue is full.

From either state the attempt ends after CLAIM_TIMEOUT_S, with a pin that this node makes without
agreement (`Fallback`). For a new key that is a *provisional* pin, which is claimed again in the
background, without a client, until primary and backup agree on it.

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
    pin_from_record,
)
from meshlb.core.pins.replica import Fallback, Replica
from meshlb.core.pins.slots import BUSY_TIMEOUT_S, RETRY_S, LocalNode
from meshlb.model import NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Claim, ClaimAnswer, Rank, Verdict

CLAIM_TIMEOUT_S = 1.0
"""How long a client waits before it is served without agreement."""

REPEAT_S = 0.25
"""How long after hedging to the backup the claimer asks the primary again."""

ALONE_S = 10.0
"""After a claim has ended without agreement, further ones are expected to do so for this long."""

ATTEMPTS_MAX = 16_384
"""The maximum number of keys that are claimed at a time. Further claims are answered without
agreement at once."""

WAITING_PER_KEY_MAX = 1_024
"""The maximum number of clients that wait for one key. Further clients are answered without
agreement at once."""


class _Step(enum.Enum):
    """The next action of an attempt's timer."""

    ASK = enum.auto()
    HEDGE = enum.auto()


@dataclass(slots=True)
class _Attempt:
    request: int
    proposal: Proposal
    waiting: list[tuple[int, Proposal]]
    """The tokens and proposals of the waiting clients; the first proposal is the one that is
    claimed. The list is empty for a claim in the background."""
    deadline: float
    primary: NodeName | None = None
    step: _Step = _Step.ASK

    def claim(self, *, is_hedged: bool) -> Claim:
        """Return the message to the primary, or to the backup if `is_hedged`."""
        return claim_from_proposal(self.proposal, request=self.request, is_hedged=is_hedged)


class Claimer:
    """All attempts of this node to claim a key."""

    def __init__(self, node: LocalNode, replica: Replica, fallback: Fallback) -> None:
        self._node = node
        self._replica = replica
        self._fallback = fallback
        self._attempts: dict[SessionKey, _Attempt] = {}
        self._by_request: dict[int, _Attempt] = {}
        self.timers = KeyTimers[SessionKey]()
        self.alone_until = -math.inf

    def __len__(self) -> int:
        return len(self._attempts)

    def start(self, token: int, proposal: Proposal, now: float) -> None:
        """Find a pin for `proposal.key`, which a client of this node needs."""
        known = self._replica.record(proposal.key, now)
        if known is not None and known.expires_at > now:
            if known.is_tombstone:
                proposal = _past(proposal, known)
            elif not proposal.rejects(known):
                self._done(token, known, now)
                return
            else:
                self._replica.drop_local(proposal.key)
        attempt = self._attempts.get(proposal.key)
        if attempt is None and len(self._attempts) < ATTEMPTS_MAX:
            self._open(proposal, [(token, proposal)], now)
        elif attempt is not None and len(attempt.waiting) < WAITING_PER_KEY_MAX:
            attempt.waiting.append((token, proposal))
        else:
            self._node.counters.overflowed += 1
            self._serve_alone(proposal, [(token, proposal)], now)

    def _open(self, proposal: Proposal, waiting: list[tuple[int, Proposal]], now: float) -> None:
        attempt = _Attempt(self._node.next_request(), proposal, waiting, now + CLAIM_TIMEOUT_S)
        self._attempts[proposal.key] = self._by_request[attempt.request] = attempt
        self._ask(attempt, now)

    def _ask(self, attempt: _Attempt, now: float) -> None:
        primary, backup = self._node.slots.holders(attempt.proposal.key)
        attempt.primary = primary
        attempt.step = _Step.ASK
        wait_s = CLAIM_TIMEOUT_S  # if there are no owners, wait until the view has some
        if primary is not None:
            self._node.send(primary, attempt.claim(is_hedged=False))
            wait_s = REPEAT_S
            if backup is not None:
                attempt.step = _Step.HEDGE
                wait_s = self._node.silence_timeout_s(primary)
        self.timers.set(attempt.proposal.key, min(now + wait_s, attempt.deadline))

    def _busy_until(self, attempt: _Attempt) -> float:
        """Return the time until which the primary is considered busy, not silent."""
        assert attempt.primary is not None
        heard_at = self._node.heard_at.get(attempt.primary, -math.inf)
        began_at = attempt.deadline - CLAIM_TIMEOUT_S
        return min(
            heard_at + self._node.silence_timeout_s(attempt.primary), began_at + BUSY_TIMEOUT_S
        )

    def _hedge(self, attempt: _Attempt, now: float) -> None:
        _, backup = self._node.slots.holders(attempt.proposal.key)
        if backup is not None:
            self._node.counters.hedged += 1
            self._node.send(backup, attempt.claim(is_hedged=True))
        attempt.step = _Step.ASK
        self.timers.set(attempt.proposal.key, min(now + REPEAT_S, attempt.deadline))

    # Events of an attempt ----------------------------------------------------------------

    def answered(self, answer: ClaimAnswer, now: float) -> None:
        attempt = self._by_request.get(answer.request)
        if attempt is None:
            return  # it has already ended
        key = attempt.proposal.key
        if answer.pin is None or answer.pin.key != key:
            attempt.step = _Step.ASK
            self.timers.expedite(key, now + RETRY_S)
            return
        pin = pin_from_record(answer.pin, now=now)
        if pin.rank > Rank.PROVISIONAL:
            self._replica.merge_received(key, pin, now)
        elif _is_move(attempt.proposal):
            # The answerer serves its clients by a local pin, which does not belong in the table. A
            # provisional pin that does belong there comes with the answerer's delta.
            pin = self._replica.pin_locally(key, pin, now)
            if attempt.waiting:
                self._fallback.add_move(attempt.proposal, pin, now)
        # A claim that was sent twice may find its own move.
        has_moved = bool(attempt.proposal.moved_from) and pin.claimer == self._node.name
        self._finish(attempt, pin, now, is_made=answer.verdict is Verdict.DONE or has_moved)

    def pin_changed(self, key: SessionKey, now: float) -> None:
        """End the attempt for `key` if the changed table now answers it."""
        attempt = self._attempts.get(key)
        if attempt is None:
            return
        pin = self._replica.look_up(key, now)
        if pin is None or pin.rank < self._node.rank or attempt.proposal.rejects(pin):
            return
        # The pin that this claim has made often overtakes the answer.
        self._finish(attempt, pin, now, is_made=pin.claimer == self._node.name)

    def view_changed(self, now: float) -> None:
        """Ask the new primary of each key whose primary has changed."""
        self._fallback.expedite_moves(now)
        for attempt in list(self._attempts.values()):
            if self._node.slots.holders(attempt.proposal.key)[0] != attempt.primary:
                self._ask(attempt, now)

    def suspect(self, peers: Collection[NodeName], now: float) -> None:
        """Shorten the wait for the answers of `peers`."""
        for key, attempt in self._attempts.items():
            primary = attempt.primary
            if primary is not None and primary in peers and attempt.step is _Step.HEDGE:
                self.timers.expedite(key, now + self._node.silence_timeout_s(primary))

    def peer_caught_up(self, peer: NodeName, now: float) -> None:
        """Send the claims to `peer` again, because those on an earlier stream may be lost."""
        self._fallback.expedite_moves(now)
        for attempt in list(self._attempts.values()):
            if attempt.primary == peer:
                self._ask(attempt, now)

    def handle_timer(self, now: float) -> None:
        """Hedge, ask again or give up, whichever is due; claim provisional pins again."""
        while (key := self.timers.pop_due(now)) is not None:
            attempt = self._attempts[key]
            if now >= attempt.deadline:
                self._forget(attempt)
                self._serve_alone(attempt.proposal, attempt.waiting, now)
            elif attempt.step is _Step.HEDGE and (until := self._busy_until(attempt)) > now:
                self.timers.set(key, until)
            elif attempt.step is _Step.HEDGE:
                self._hedge(attempt, now)
            else:
                self._ask(attempt, now)
        for proposal in self._fallback.due(now):
            self.confirm(proposal, now)

    def confirm(self, proposal: Proposal, now: float) -> None:
        """Seek agreement in the background on a decision that this node has made alone."""
        if proposal.key not in self._attempts and len(self._attempts) < ATTEMPTS_MAX:
            self._open(proposal, [], now)

    # End of an attempt -------------------------------------------------------------------

    def _forget(self, attempt: _Attempt) -> None:
        del self._attempts[attempt.proposal.key]
        del self._by_request[attempt.request]
        self.timers.clear(attempt.proposal.key)

    def _finish(self, attempt: _Attempt, pin: Pin, now: float, *, is_made: bool) -> None:
        self._forget(attempt)
        discontent: list[tuple[int, Proposal]] = []
        for place, (token, proposal) in enumerate(attempt.waiting):
            if pin.is_tombstone or proposal.rejects(pin):
                discontent.append((token, proposal))
                continue
            outcome = ClaimOutcome.HIT
            if is_made and place == 0:
                outcome = ClaimOutcome.MOVED if proposal.moved_from else ClaimOutcome.NEW
            self._done(token, pin, now, outcome)
        if not discontent:
            return
        if pin.is_tombstone or attempt.proposal.rejects(pin):
            # The primary is in a minority, where pins do not move, and insists on this one.
            self._serve_alone(discontent[0][1], discontent, now)
            return
        for token, proposal in discontent:
            self.start(token, proposal, now)

    def _serve_alone(
        self, proposal: Proposal, waiting: list[tuple[int, Proposal]], now: float
    ) -> None:
        if not waiting:
            return  # the pin stays provisional and is claimed again later
        pin = self._fallback.pin_alone(proposal, self._node.name, now)
        self._fallback.add_move(proposal, pin, now)
        for token, _ in waiting:
            self._done(token, pin, now)

    def _done(
        self, token: int, pin: Pin, now: float, outcome: ClaimOutcome = ClaimOutcome.HIT
    ) -> None:
        if pin.rank is Rank.PROVISIONAL:
            outcome = ClaimOutcome.PROVISIONAL
            self.alone_until = now + ALONE_S
        self._node.effects.append(ClaimDone(token, pin, outcome))


def _is_move(proposal: Proposal) -> bool:
    return bool(proposal.moved_from) or proposal.moved_from_epoch > 0


def _past(proposal: Proposal, tombstone: Pin) -> Proposal:
    """Return `proposal` as a claim for the pin that is to follow `tombstone`."""
    if proposal.moved_from_epoch > tombstone.epoch:
        return proposal
    return dataclasses.replace(
        proposal, moved_from=tombstone.backend, moved_from_epoch=tombstone.epoch
    )
