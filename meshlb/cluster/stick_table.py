"""The stick table of a member as its proxy sees it, and the commit loop behind it in real time.

`MemberTable` implements the verbs of `StickTable` with the replica, the claims and the replication
log. It owns the strict mode. With `mode = "strict"`, only agreed pins start or move a session:

* a claim is refused if this node is in a minority;
* a claim is refused if it ends in a pin that primary and backup have not agreed on;
* a provisional pin is not used until it is agreed on;
* a minted key is claimed like any other: until this node notices that the others are gone, no other
  node could refuse it.

`PinService` owns when the commit loop runs, and the callers that wait for their claims. A round
runs once the reactor has handled the events of one pass, so that one commit serves all of them; a
busy node first handles events that have arrived meanwhile, for at most `GATHER_S`. A task runs the
rounds that are due by time.

Must not know streams, members or the proxy. `meshlb.store.expiry` knows which pins have expired.

Spec: protocol/spec/pins.md.
"""

import math
import time
from collections.abc import Callable
from typing import Final

import trio

from meshlb.cluster.interfaces import LocalTable
from meshlb.cluster.replicated_pins import ReplicatedPins
from meshlb.core.pins.events import ClaimDone, ClaimStarted
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.errors import NoQuorumError
from meshlb.model import BackendName, BootId, PoolName, SessionKey
from meshlb.net.callbacks import answer_of
from meshlb.net.reactor import Reactor
from meshlb.wire.messages import Rank


class MemberTable:
    """Implements `meshlb.core.affinity.table.StickTable` in the process of the member itself."""

    def __init__(
        self,
        pins: "PinService",
        clock: "TableClock",
        *,
        is_strict: bool = False,
        is_quorate: Callable[[], bool] = lambda: True,
    ) -> None:
        """Store the dependencies; `is_quorate` returns whether this node has the majority."""
        self._service = pins
        self._pins = pins.pins
        self._replica = pins.pins.claims.replica
        self._now = clock.now
        self.moves = pins.pins.buckets.moves
        self.is_strict = is_strict
        self._is_quorate = is_quorate
        self.why_unusable: Callable[[PoolName, BackendName], str] = lambda pool, backend: ""
        """Returns why a backend cannot be used now, for the history of the keys that leave it."""

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin of `key` in the local replica that is live at `now`."""
        pin = self._replica.look_up(key, now)
        if self.is_strict and pin is not None and pin.rank is Rank.PROVISIONAL:
            return None
        return pin

    def claim_soon(
        self, proposal: Proposal, on_done: Callable[[Pin | NoQuorumError], None]
    ) -> None:
        """Agree with the cluster on a pin for the proposal's key; `on_done` gets the outcome."""
        if proposal.moved_from:
            why = self.why_unusable(proposal.pool, proposal.moved_from)
            self._pins.history.moving(proposal.key, proposal.moved_from_epoch, why)
        if not self.is_strict:
            self._service.claim_soon(proposal, on_done)
        elif self._is_quorate():
            self._service.claim_soon(proposal, lambda pin: on_done(self._if_agreed(pin)))
        else:
            on_done(self._refused("this node is in a minority of the cluster"))

    async def claim(self, proposal: Proposal) -> Pin:
        """Claim a pin from a task; see `claim_soon`."""
        return await answer_of(lambda take: self.claim_soon(proposal, take))

    def _if_agreed(self, pin: Pin) -> Pin | NoQuorumError:
        if pin.rank is not Rank.QUORATE:
            return self._refused("the cluster did not agree on a backend in time")
        return pin

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        """Pin a key that no other node can be claiming, and replicate it at once."""
        assert epoch is not None or not self.is_strict
        pin, is_new = self._replica.create_unclaimed(proposal, epoch=epoch or 0, now=self._now())
        if is_new:
            self._pins.stored(proposal.key, pin)
        return pin

    def supersedes(self, key: SessionKey, epoch: int) -> bool:
        """Return whether a pin or tombstone of `key` takes precedence over a cookie of `epoch`."""
        known = self._replica.stored(key)
        return known is not None and known.has_reached(epoch, self._now())

    def _refused(self, reason: str) -> NoQuorumError:
        self._service.counters.sessions_refused += 1
        return NoQuorumError(reason)

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Note that `pin` was used now."""
        extended = self._replica.touch(key, pin, ttl_s, self._now())
        if extended is not None:
            self._pins.stored(key, extended)

    def unpin(self, key: SessionKey) -> bool:
        """Replace a live pin with a tombstone, cluster-wide; return False if there is none.

        The tombstone is on this node's disk when this returns, so the operator can rely on it.
        """
        tombstone = self._replica.unpin(key, self._now())
        if tombstone is not None:
            self._service.commit()
            self._pins.stored(key, tombstone)
        return tombstone is not None


GATHER_S: Final = 0.005
"""The longest time for which a busy node collects events before a round: a round costs as much as
three claims, and a node that is not busy has nothing to wait for."""

BUSY_EVENTS_MIN: Final = 2
"""The number of events in a batch from which more are likely to have arrived."""


class PinService:
    """Runs the commit loop of a node, and calls back the callers that claim pins."""

    def __init__(
        self,
        table: LocalTable,
        *,
        boot_id: BootId,
        clock: "TableClock",
        reactor: Reactor,
    ) -> None:
        self.pins = ReplicatedPins(
            table,
            log=ReplicationLog(boot_id),
            now=clock.now,
            wake=self._schedule,
            on_done=self._done,
        )
        self._store = table.store
        self._clock = clock
        self.counters = table.counters
        self._waiting: dict[int, Callable[[Pin], None]] = {}
        self._token = 0
        self._reactor = reactor
        self._is_scheduled = False
        self._gathers_until = -math.inf
        self._due_at = -math.inf
        """When the task in `run` wakes for the next round, in table time."""
        self._sleep: trio.CancelScope | None = None

    def claim_soon(self, proposal: Proposal, on_done: Callable[[Pin], None]) -> None:
        """Claim a pin; `on_done` is called at the end of a round, and must not raise."""
        self._token += 1
        self._waiting[self._token] = on_done
        self.pins.receive(ClaimStarted(self._token, proposal))

    def commit(self) -> None:
        """Commit everything written so far, as its result is about to be sent."""
        self._store.commit()

    def _done(self, effect: ClaimDone) -> None:
        self.counters.claims[effect.outcome.value] += 1
        self._waiting.pop(effect.token)(effect.pin)

    async def run(self) -> None:
        """Run the rounds that are due by time, until cancelled; the reactor runs all others."""
        while True:
            self._due_at = self.pins.next_deadline()
            with trio.CancelScope(deadline=self._clock.monotonic(self._due_at)) as self._sleep:
                await trio.sleep_forever()
            self._run_once()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._gathers_until = self._reactor.now + GATHER_S
            self._reactor.call_after_batch(self._run_or_gather)

    def _run_or_gather(self) -> None:
        reactor = self._reactor
        if not self._is_scheduled:
            return  # A round that was due by time has done this.
        if reactor.events >= BUSY_EVENTS_MIN and reactor.now < self._gathers_until:
            reactor.call_after_batch(self._run_or_gather)
        else:
            self._run_once()

    def _run_once(self) -> None:
        self._is_scheduled = False
        self.pins.allow_for_lag(self._due_at)
        self.pins.run_once()
        due_at = self.pins.next_deadline()
        if due_at < self._due_at and self._sleep is not None:
            self._due_at = due_at
            self._sleep.deadline = self._clock.monotonic(due_at)


class TableClock:
    """Table time, by which the pins of a node expire; must be created inside trio.

    It is the wall clock at the start plus the monotonic seconds of trio's clock since. So it never
    jumps while the process lives, and can be compared across restarts of the node.
    """

    def __init__(self) -> None:
        self._ahead_s = time.time() - trio.current_time()

    def now(self) -> float:
        """Return the table time in seconds."""
        return trio.current_time() + self._ahead_s

    def monotonic(self, table_time: float) -> float:
        """Return the reading of trio's clock at `table_time`."""
        return table_time - self._ahead_s
