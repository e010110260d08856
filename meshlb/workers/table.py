"""The stick table of a worker: reads the store directly, and asks the main process for the rest.

A known session costs only a read of its pin. For a new session, the worker sends the main process a
claim: a request to agree on the pin with the cluster. Implements
`meshlb.core.affinity.pins.table.StickTable`.

This table is as accurate as the main process's own, for these reasons:

- The main process commits before it answers. So a pin that one worker has received is in the store
  by then, and the next look-up of every worker finds it.
- The main process may route by a pin that it does not store (`core.pins.local_pins`). Such a local
  pin ends here by the same rule as there, and after `LOCAL_PIN_S` at the latest.
- While the main process cannot write its store, the worker asks it about every key, and the main
  process takes each such claim for a use. Only the pin of an id that a backend has issued is kept
  as a local pin, because its request is routed by a look-up after the claim.
- Pins beyond the disk's quota (`core.pins.quota`) are only in the main process's memory. A claim
  fetches such a pin, and `touch_unseen` keeps it from expiring.
- A worker's own new pins are in its clients' cookies before they are in the store.
"""

import itertools
from collections.abc import Callable
from typing import Final

from meshlb.bounded import BriefCache
from meshlb.core.pins.local_pins import LOCAL_PIN_S, LocalPins
from meshlb.core.pins.pin import NO_BACKEND, Pin, Proposal, endpoint_key, new_pin, same_pin, touched
from meshlb.counters import WorkerCounters
from meshlb.errors import NoQuorumError, WorkerError
from meshlb.model import NodeName, SessionKey
from meshlb.net.callbacks import answer_of
from meshlb.net.containment import abort_callback_owner
from meshlb.wire.messages import Rank
from meshlb.workers.messages import (
    Claim,
    ClaimResult,
    CreateUnclaimed,
    Message,
    Touch,
)

CLAIMS_WAITING_MAX: Final = 65_536
"""The number of claims that may be unanswered; one more is refused, and its client gets 503."""

TOUCHED_KEYS_MAX: Final = 16_384
"""The most keys that are remembered as just touched (reported as used). One more clears them all,
so some touches may be repeated.
"""

TOUCH_AGAIN_S: Final = 1.0
"""The minimum time between two touches of a key; by then the first is in the store."""

UNSENT_BYTES_MAX: Final = 256 << 10
"""While this many bytes are queued for the main process, only claims are sent. Other messages would
arrive late and delay the claims, and it is safe to drop them: see `WorkerTable._send_or_drop`.
"""

DROPPED_TOUCHES_MAX: Final = 131_072
"""The most touches that wait to be sent again; further ones are lost."""

OnDone = Callable[[Pin | NoQuorumError], None]


class WorkerTable:
    """The stick table of one worker."""

    def __init__(
        self,
        read: Callable[[SessionKey], Pin | None],
        put: Callable[[Message], None],
        *,
        waiting_bytes: Callable[[], int],
        now: Callable[[], float],
        is_degraded: Callable[[], bool],
        change_counters: memoryview,
        is_strict: bool,
        counters: WorkerCounters,
    ) -> None:
        """Store the dependencies.

        Args:
            read: returns the record of a key in the main process's store, even an expired one.
            put: sends a message to the main process, or raises `WorkerError`.
            waiting_bytes: returns the size of the unsent messages.
            now: reads the stick table's clock.
            is_degraded: returns whether the main process cannot write its store.
            change_counters: the counters of moved pins, which invalidate cached routing decisions.
            is_strict: whether a session starts only once the cluster has agreed on its pin.
            counters: counts refused claims and dropped messages.
        """
        self._read_store = read
        self._put = put
        self._unsent_bytes = waiting_bytes
        self._now = now
        self._is_degraded = is_degraded
        self._counters = counters
        self._tokens = itertools.count()
        self._pending_claims: dict[int, tuple[Proposal, OnDone]] = {}
        """The proposal and the callback of each unanswered claim, by its token."""
        self._local_pins = LocalPins()
        """The pins that the main process has answered with, but that are not in the store."""
        self._next_touch_at: BriefCache[tuple[SessionKey, float], float] = BriefCache()
        """The earliest time of the next touch, for each key that was just touched with some ttl. A
        request's touch must not suppress that of a tunnel, whose ttl may be longer.
        """
        self._dropped_touches: dict[SessionKey, Touch] = {}
        """The touches that the channel had no room for; of those of one key, the longest."""
        self.change_counters = change_counters
        self.is_strict = is_strict

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin of `key` that is live at `now`, without asking the main process."""
        if self._is_degraded():
            # The store may be outdated, so the main process has to be asked.
            return self._local_pins.find(key, None, now) if self._local_pins else None
        pin = self._read_store(key)
        if self._local_pins and (local := self._local_pins.find(key, pin, now)) is not None:
            return local
        if pin is None or not pin.is_live(now):
            return None
        if self.is_strict and pin.rank is Rank.PROVISIONAL:
            return None  # A single node has made this pin, without agreement.
        return pin

    def claim_soon(self, proposal: Proposal, on_done: OnDone) -> None:
        """Make the main process agree on a pin with the cluster, and pass it to `on_done`."""
        if len(self._pending_claims) >= CLAIMS_WAITING_MAX:
            self._counters.claims_refused += 1
            on_done(NoQuorumError("too many new sessions at once"))
            return
        token = next(self._tokens)
        try:
            self._put(Claim(token, proposal))
        except WorkerError as error:
            self._counters.claims_refused += 1
            on_done(NoQuorumError(str(error)))
        else:
            self._pending_claims[token] = (proposal, on_done)

    async def claim(self, proposal: Proposal) -> Pin:
        """Claim a pin from a task; see `claim_soon`."""
        return await answer_of(lambda on_done: self.claim_soon(proposal, on_done))

    def on_claim_result(self, answer: ClaimResult) -> None:
        """Handle the main process's answer to a claim."""
        if answer.token not in self._pending_claims:
            return  # The main process has already refused this claim, after an internal error.
        proposal, on_done = self._pending_claims.pop(answer.token)
        try:
            if answer.pin is None:
                on_done(NoQuorumError(answer.reason))
            else:
                try:
                    self._keep_if_not_stored(proposal, answer.pin)
                finally:  # The client gets its answer, even if the store cannot be read.
                    on_done(answer.pin)
        except Exception:
            abort_callback_owner(on_done)  # Report the bug, and close this client if possible.

    def _keep_if_not_stored(self, proposal: Proposal, pin: Pin) -> None:
        """Cache `pin` if it is not in the store, so that not every request has to claim it."""
        key = proposal.key
        # One other key is another spelling of the same cookie. With more, the pin may be that of a
        # second cookie, and must not apply to other clients that send the same first one.
        if len(proposal.other_keys) > 1:
            return
        if self._is_degraded():
            self._local_pins.pop(key, None)
            if proposal.has_found_issued_id(pin):
                self._local_pins.add(key, pin, None, until=self._now() + LOCAL_PIN_S)
            return
        stored = self._read_store(key)
        if stored is None or not same_pin(stored, pin):
            self._local_pins.add(key, pin, stored, until=self._now() + LOCAL_PIN_S)

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        """Pin a key that nobody else can be claiming; the main process stores the pin.

        `epoch` is the version of the pin in the client's cookie; None if the key is newly
        generated.
        """
        assert epoch is not None or not self.is_strict
        now = self._now()
        stored = self._read_store(proposal.key)
        if stored is not None and stored.prevails_over_epoch(epoch or 0, now):
            return stored  # The store already has a record of the same or a later epoch (version).
        self._send_or_drop(CreateUnclaimed(proposal, epoch))
        # The main process sets the real pin's rank (who has agreed on it), stamp and claimer. This
        # stand-in is only used for routing.
        return new_pin(
            proposal,
            epoch=epoch or 0,
            rank=Rank.PROVISIONAL,
            stamp_ms=0,
            claimer=NodeName(""),
            now=now,
        )

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Tell the main process that `pin` was used; repeats within `TOUCH_AGAIN_S` are skipped."""
        now = self._now()
        # `touched` returns None if the pin's expiry would move too little to be worth a write.
        if touched(pin, ttl_s, now) is None or now < self._next_touch_at.get((key, ttl_s), 0.0):
            return
        self._next_touch_at.keep((key, ttl_s), now + TOUCH_AGAIN_S, TOUCHED_KEYS_MAX)
        self._send_or_drop(Touch(key, pin.backend, pin.epoch, ttl_s))

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Ask the main process to renew this session's pins, which this worker cannot read."""
        if (now := self._now()) >= self._next_touch_at.get((key, ttl_s), 0.0):
            self._next_touch_at.keep((key, ttl_s), now + TOUCH_AGAIN_S, TOUCHED_KEYS_MAX)
            # A session may have a second pin, if its backend has several addresses.
            for pin_key in (key, endpoint_key(key)):
                self._send_or_drop(Touch(pin_key, NO_BACKEND, 0, ttl_s))

    def _send_or_drop(self, message: Message) -> None:
        """Send a message, or drop it if the channel is congested; its content is repeated later.

        The client's next request brings the pin's cookie again. A touch may be the last one for an
        hour, or for good, so it waits for `resend_touches`.
        """
        if self._try_to_send(message):
            return
        self._counters.messages_dropped += 1
        if isinstance(message, Touch) and len(self._dropped_touches) < DROPPED_TOUCHES_MAX:
            earlier = self._dropped_touches.get(message.key)
            if earlier is None or earlier.ttl_s <= message.ttl_s:
                self._dropped_touches[message.key] = message

    def resend_touches(self) -> None:
        """Send as many of the dropped touches as the channel has room for."""
        while self._dropped_touches:
            key, touch = self._dropped_touches.popitem()
            if not self._try_to_send(touch):
                self._dropped_touches[key] = touch
                return

    def _try_to_send(self, message: Message) -> bool:
        if self._unsent_bytes() > UNSENT_BYTES_MAX:
            return False
        try:
            self._put(message)
        except WorkerError:
            return False
        return True
