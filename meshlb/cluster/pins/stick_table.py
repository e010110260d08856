"""The stick table of a member as its proxy sees it, and the clock by which its pins expire.

`MemberTable` looks pins up in the local replica. For a new pin it makes a claim: it asks the two
members in charge of the key, its primary and its backup, to agree on a backend. A pin made without
that agreement is provisional. With `mode = "strict"`, only agreed pins start or move a session:

* a claim is refused if this node is in a minority;
* a claim is refused if it ends in a pin that primary and backup have not agreed on;
* a provisional pin is not used until it is agreed on;
* a key that the proxy has generated is claimed like any other: until this node notices that the
  others are gone, no other node could refuse it.

A claim that is under way when the majority is lost ends in a provisional pin; see
`core.pins.primary`.

Spec: protocol/spec/pins.md.
"""

import time
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from meshlb.cluster.pins.interfaces import OnClaimed
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.core.membership.membership import Membership
from meshlb.core.pins.intents import CLAIMING, Method
from meshlb.core.pins.pin import (
    FETCH_BACKEND,
    INQUIRY_BACKEND,
    Pin,
    Proposal,
    inquiry_key,
    is_in_grace,
    touch_interval_s,
)
from meshlb.errors import NoQuorumError
from meshlb.model import KeySource, SessionKey
from meshlb.net.callbacks import answer_of
from meshlb.wire.messages import Rank

CATCH_UP_S_MAX: Final = 0.5
"""How long an operator's command waits for the latest pins of a member."""


class MemberTable:
    """A `StickTable` that claims each proposal as it is; `NodeTable` stands in front of it."""

    def __init__(
        self,
        pins: ReplicatedPins,
        clock: TableClock,
        membership: Membership,
        *,
        is_strict: bool = False,
    ) -> None:
        self._pins = pins
        self._replica = pins.claims.replica
        self._now = clock.now
        self.change_counters = pins.buckets.change_counters
        """Counters that grow when a pin is replaced, so that a cache can tell that it is stale."""
        self.is_strict = is_strict
        self._membership = membership

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin of `key` in the local replica that is live at `now`."""
        pin = self._replica.look_up(key, now)
        if self.is_strict and pin is not None and pin.rank is Rank.PROVISIONAL:
            return None
        return pin

    def claim_soon(self, proposal: Proposal, on_done: OnClaimed, method: Method = CLAIMING) -> None:
        """Agree with the cluster on a pin for the proposal's key; `on_done` gets the outcome.

        `method` says whether the key may be pinned without a claim, if the other members allow it.
        """
        if proposal.backend == INQUIRY_BACKEND:
            self._answer_inquiry(proposal, on_done)
        elif proposal.backend == FETCH_BACKEND:
            self._pins.direct.fetch(
                proposal, lambda pin: on_done(pin or NoQuorumError("the key has no pin"))
            )
        else:
            self._claim_unless_refused(proposal, method, on_done)

    def _answer_inquiry(self, inquiry: Proposal, on_done: OnClaimed) -> None:
        """Look up a pin for the caller, without creating one if there is none.

        An inquiry is a claim of a dummy key. The primary sends its earlier pins ahead of its
        answer, so afterwards the real key's pin is here if it exists. That pin is passed to
        `on_done`, also in its grace period, because a worker may be unable to read it; otherwise
        the claim's own result is.
        """
        real_key = inquiry_key(inquiry.key)  # This turns the dummy key back into the real one.

        def find_pin() -> Pin | None:
            now = self._now()
            pin = self.look_up(real_key, now - touch_interval_s(inquiry.ttl_s))
            return pin if pin is not None and now < pin.ends_at else None

        if (pin := find_pin()) is not None:
            on_done(pin)
        else:
            self._claim_unless_refused(
                replace(inquiry, other_keys=(real_key,)),
                CLAIMING,
                lambda dummy_result: on_done(find_pin() or dummy_result),
            )

    def _claim_unless_refused(self, proposal: Proposal, method: Method, on_done: OnClaimed) -> None:
        """Send a claim to the cluster, unless strict mode refuses it."""
        if not self.is_strict:
            self._pins.direct.claim_soon(proposal, method, on_done)
        elif self._membership.ownership.quorate:
            self._pins.claim_soon(proposal, partial(self._answer_if_agreed, on_done))
        else:
            # Without the majority, strict mode starts no session, but lets an existing one go on.
            pin = self._agreed_pin_to_continue(proposal)
            on_done(pin or self.count_refusal("this node is in a minority of the cluster"))

    def _agreed_pin_to_continue(self, proposal: Proposal) -> Pin | None:
        """Renew and return an agreed pin that is live or has only just expired, if there is one.

        Not every use of a pin extends it, so the session may have been used within its ttl. A
        worker claims a live pin if another request has renewed it since the worker looked.
        """
        key = proposal.key
        ttl_s = proposal.ttl_s
        now = self._now()
        pin = None if proposal.moved_from else self._replica.stored(key)
        # `QUORATE`: nodes of the majority have agreed on the pin.
        if pin is None or pin.rank is not Rank.QUORATE or proposal.rejects(pin):
            return None
        if not (pin.is_live(now) or is_in_grace(pin, ttl_s, now)):
            return None
        self.touch(key, pin, ttl_s)
        return self.look_up(key, now)

    async def claim(self, proposal: Proposal) -> Pin:
        """Claim a pin from a task; see `claim_soon`."""
        return await answer_of(lambda on_done: self.claim_soon(proposal, on_done))

    async def catch_up(self) -> None:
        """Wait until the table has the pins that members have just made without a claim.

        A member that does not answer is awaited for `CATCH_UP_S_MAX`.
        """
        caught_up = trio.Event()
        self._pins.direct.catch_up(caught_up.set)
        with trio.move_on_after(CATCH_UP_S_MAX):
            await caught_up.wait()

    def _answer_if_agreed(self, on_done: OnClaimed, pin: Pin) -> None:
        if pin.rank is Rank.QUORATE:
            on_done(pin)
        else:
            on_done(self.count_refusal("the cluster did not agree on a backend in time"))

    def create_unclaimed(self, proposal: Proposal, *, epoch: int | None = None) -> Pin:
        """Pin a key that no other node can be claiming, and replicate the pin.

        `epoch` is the version of a pin that is restored from a sticky cookie or from a backup. It
        is None for a key that this node has just generated; strict mode claims such a key instead.
        """
        assert epoch is not None or not self.is_strict
        pin, is_new = self._replica.create_unclaimed(proposal, epoch=epoch or 0, now=self._now())
        if is_new and epoch == 0 and proposal.by is KeySource.COOKIE:
            # Other nodes can restore this pin from the same cookie, so it need not be sent at once.
            self._pins.on_stored_from_cookie(proposal.key, pin)
        elif is_new:
            self._pins.on_stored(proposal.key, pin)
        return pin

    def supersedes(self, key: SessionKey, epoch: int) -> bool:
        """Return whether a pin or tombstone of `key` takes precedence over a cookie of `epoch`."""
        known = self._replica.stored(key)
        return known is not None and known.prevails_over_epoch(epoch, self._now())

    def count_refusal(self, reason: str) -> NoQuorumError:
        """Count a session that strict mode refuses, and return the error for its client."""
        self._pins.counters.sessions_refused += 1
        return NoQuorumError(reason)

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float) -> None:
        """Note that `pin` was used now."""
        extended = self._replica.touch(key, pin, ttl_s, self._now())
        if extended is not None:
            self._pins.on_stored(key, extended)

    def touch_unseen(self, key: SessionKey, ttl_s: float) -> None:
        """Do nothing: unlike a worker process, the main process can read all of its pins."""

    def unpin(self, key: SessionKey) -> bool:
        """Replace a pin with a tombstone, cluster-wide; return False if there is none.

        A tombstone keeps older pins of the key from coming back. It is committed when this returns,
        unless the store is degraded.
        """
        tombstone = self._replica.unpin(key, self._now())
        if tombstone is not None:
            self._pins.commit()
            self._pins.on_stored(key, tombstone)
        return tombstone is not None


class TableClock:
    """The clock by which the pins of a node expire ("table time"); must be created inside trio.

    It is the wall clock at the start plus the monotonic seconds of trio's clock since. So it never
    jumps while the process lives, and can be compared across restarts of the node.

    Attributes:
        ahead_s: how far table time is ahead of trio's clock.
    """

    def __init__(self) -> None:
        self._monotonic = trio.lowlevel.current_clock().current_time
        self.ahead_s = time.time() - self._monotonic()

    def now(self) -> float:
        """Return the table time in seconds."""
        return self._monotonic() + self.ahead_s
