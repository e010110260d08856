"""Time-outs for many connections at low cost.

A connection that makes progress notifies nobody; it only notes the time. It is in one bucket of a
timer wheel. When that bucket is due, the connection checks its time-outs, and returns when to check
again. So a busy keep-alive connection pays for its time-outs once every few seconds, and not with
each request. A connection that ends soon is taken out of its bucket, while its memory is still in
the processor's caches for the next one.

If the wheel is late, this process was stalled or overloaded, so a peer may only just have received
what it should answer. The wheel then grants `GRACE_S`. Tasks use `own_time` for the same purpose.
"""

import math
from typing import Final, Protocol

from meshlb.net.containment import Abortable, abort_after_bug

TICK_S = 0.1
"""The width of a bucket: a time-out may be late by this much."""

LATE_S: Final = 0.5
"""If a check of time-outs is later than planned by this much, this process is to blame."""

GRACE_S: Final = 1.0
"""The extra time for peers after a late check. It is given once, so time-outs still expire."""

ASKED_MAX: Final = 32
"""How many subjects are checked at a time.

Thousands of clients that connected together may time out together, and closing each takes a moment:
other connections get their turn in between.
"""


class Expiring(Abortable, Protocol):
    """An object with time-outs, usually a connection; the timer wheel calls it a *subject*."""

    def check_deadline(self, now: float) -> float | None:
        """Act on time-outs that have passed; return when to check again, or None for never.

        The result must not be later than the earliest time-out that a change of phase between now
        and then could bring.
        """
        ...


_Buckets = dict[float, dict[Expiring, None]]
"""Subjects by their tick."""


class Deadlines:
    """A timer wheel; `next_at` is when `expire` is due next (inf: never)."""

    def __init__(self) -> None:
        self._buckets: _Buckets = {}
        self._exact_buckets: _Buckets = {}
        self._grace_until = -math.inf
        self._may_give_grace = True
        self.next_at = math.inf

    def add(self, subject: Expiring, at: float) -> int:
        """Call `subject.check_deadline` at `at` (monotonic seconds) or up to `TICK_S` later.

        Returns:
            The subject's tick, for `forget`.
        """
        tick = int(at / TICK_S) + 1
        bucket = self._buckets.get(tick)
        if bucket is None:
            self._buckets[tick] = {subject: None}
            self.next_at = min(self.next_at, max(tick * TICK_S, self._grace_until))
        else:
            bucket[subject] = None
        return tick

    def add_exact(self, subject: Expiring, at: float) -> None:
        """Call `subject.check_deadline` at `at`, without a grace period.

        This costs a bucket, so it is for few subjects.
        """
        tick = at / TICK_S
        self._exact_buckets.setdefault(tick, {})[subject] = None
        self.next_at = min(self.next_at, tick * TICK_S)

    def forget(self, subject: Expiring, tick: int) -> None:
        """Cancel the check of `subject` at `tick`; does nothing if it has taken place."""
        bucket = self._buckets.get(tick)
        if bucket is not None:
            bucket.pop(subject, None)
            if not bucket:  # With long time-outs, empty buckets would pile up for hours.
                del self._buckets[tick]

    def expire(self, now: float) -> None:
        """Check the subjects that are due; `next_at` stays in the past if some of them are left."""
        if self._may_give_grace and now > self.next_at + LATE_S:
            self._grace_until = now + GRACE_S
            self._may_give_grace = False
        left = self._check(self._exact_buckets, now, ASKED_MAX)
        if now >= self._grace_until:
            self._may_give_grace = self._check(self._buckets, now, left) > 0
        self.next_at = min(
            max(min(self._buckets, default=math.inf) * TICK_S, self._grace_until),
            min(self._exact_buckets, default=math.inf) * TICK_S,
        )

    def _check(self, buckets: _Buckets, now: float, left: int) -> int:
        """Check at most `left` subjects that are due; return how many more may be checked."""
        for tick in sorted(tick for tick in buckets if tick * TICK_S <= now):
            bucket = buckets.get(tick)  # A subject may `forget` the last one of a bucket.
            while bucket and left:
                left -= 1
                subject, _ = bucket.popitem()
                try:
                    again_at = subject.check_deadline(now)
                except Exception:
                    abort_after_bug(subject)
                    continue
                if again_at is not None:
                    self.add(subject, max(again_at, now))
            if bucket:
                break
            if not buckets.get(tick):
                buckets.pop(tick, None)
        return left
