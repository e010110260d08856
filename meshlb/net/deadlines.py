"""A timer wheel, which handles the time-outs of many connections at low cost.

A connection that makes progress does not move a timer; it only notes the time. It is in one bucket
of the wheel. When that bucket is due, the connection checks its time-outs, and returns when to
check again. So a busy keep-alive connection pays for its time-outs once every few seconds, and not
with each request. A connection that closes earlier is taken out of its bucket, so that its memory
can be reused while it is still in the processor's caches.

If the wheel is late, this process was stalled or overloaded, so a peer may only just have received
what it should answer. The wheel then postpones the checks by `GRACE_S`. Trio tasks have time-outs
that likewise leave out stalls, in `net/own_time.py`.
"""

import math
from typing import Final, Protocol

from meshlb.net.containment import Abortable, abort_after_bug

TICK_S = 0.1
"""The width of a bucket: a time-out may be late by this much."""

LATE_S: Final = 0.5
"""A check of time-outs that is late by more than this shows that the process was stalled or
overloaded.
"""

GRACE_S: Final = 1.0
"""The extra time for peers after a late check. It is given once, so time-outs still expire."""

CHECKS_MAX: Final = 32
"""How many objects are checked in one call of `expire`.

Thousands of clients that connected together may time out together, and closing each takes a moment.
The limit lets other connections be served in between.
"""


class Expiring(Abortable, Protocol):
    """An object with time-outs, usually a connection."""

    def check_deadline(self, now: float) -> float | None:
        """Act on time-outs that have passed; return when to check again, or None for never.

        The object may enter a phase with a shorter time-out before the next check. The result must
        not be later than the earliest time at which such a time-out could expire.
        """
        ...


_Buckets = dict[float, dict[Expiring, None]]
"""The objects to check, by their tick: the time of the check divided by `TICK_S`. The inner dicts
are ordered sets.
"""


def tick_of(at: float) -> int:
    """Return the bucket for a check at `at`. It rounds up, so that the check is not early."""
    return int(at / TICK_S) + 1


class Deadlines:
    """A timer wheel; `next_at` is when `expire` is due next (inf: never)."""

    def __init__(self) -> None:
        self._buckets: _Buckets = {}
        self._exact_buckets: _Buckets = {}
        """The objects from `add_exact`, whose ticks are not rounded."""
        self._grace_until = -math.inf
        """The end of the grace period, before which only exact checks are made."""
        self._may_give_grace = True
        self.next_at = math.inf

    def add(self, subject: Expiring, at: float) -> int:
        """Call `subject.check_deadline` at `at` (monotonic seconds) or up to `TICK_S` later.

        Returns:
            The number of the bucket (its tick), for `forget`.
        """
        tick = tick_of(at)
        bucket = self._buckets.get(tick)
        if bucket is None:
            self._buckets[tick] = {subject: None}
            self.next_at = min(self.next_at, max(tick * TICK_S, self._grace_until))
        else:
            bucket[subject] = None
        return tick

    def add_exact(self, subject: Expiring, at: float) -> None:
        """Call `subject.check_deadline` at `at`, without rounding up or a grace period.

        Each such call usually takes a bucket of its own, so use it only for a few objects.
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
        """Check the objects that are due, but at most `CHECKS_MAX`.

        If some of them are left, `next_at` stays in the past.
        """
        if self._may_give_grace and now > self.next_at + LATE_S:
            self._grace_until = now + GRACE_S
            self._may_give_grace = False

        checks_left = self._check_due(self._exact_buckets, now, CHECKS_MAX)
        if now >= self._grace_until:
            # Allow another grace period only when all overdue checks have been made.
            self._may_give_grace = self._check_due(self._buckets, now, checks_left) > 0
        self.next_at = min(
            max(min(self._buckets, default=math.inf) * TICK_S, self._grace_until),
            min(self._exact_buckets, default=math.inf) * TICK_S,
        )

    def _check_due(self, buckets: _Buckets, now: float, checks_left: int) -> int:
        """Check at most `checks_left` objects that are due; return how many more may be checked."""
        for tick in sorted(tick for tick in buckets if tick * TICK_S <= now):
            bucket = buckets.get(tick)  # An earlier check may have removed it, by `forget`.
            while bucket and checks_left:
                checks_left -= 1
                subject, _ = bucket.popitem()
                try:
                    next_check_at = subject.check_deadline(now)
                except Exception:
                    abort_after_bug(subject)
                    continue
                if next_check_at is not None:
                    self.add(subject, max(next_check_at, now))
            if bucket:
                break  # The limit has been reached.
            if not buckets.get(tick):  # A check may have made a new bucket for this tick.
                buckets.pop(tick, None)
        return checks_left
