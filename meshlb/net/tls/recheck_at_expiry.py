"""Rechecks a listener's connected clients when a client certificate or a CRL expires.

A connection may outlive its certificate. Only the earliest expiry is stored, so a client that
leaves needs no clean-up. That is enough because each recheck (see `access_policy`) reports the
expiry of every remaining client again.
"""

import math
import time
from collections.abc import Callable
from typing import Final

from meshlb.net.reactor import Reactor

CHECK_EVERY_S: Final = 1.0
"""How often the wall clock is polled, since it may jump at any time."""

REVIEWS_PER_S_MAX: Final = 500
"""How many clients are checked in a second, on average.

In a large fleet some certificate expires every second. The next check then waits, so that checks
take only a few percent of the CPU time.
"""


class RecheckAtExpiry:
    """A timer for the next expiry among the clients of one listener.

    Attributes:
        review: the callback that rechecks all connected clients; the owner sets it.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.review: Callable[[], None] = lambda: None
        self._reactor = reactor
        self._earliest = math.inf
        """The earliest reported expiry as Unix time; infinity while no timer is running."""
        self._cooldown_until = -math.inf
        """The monotonic time before which no further recheck starts, to limit their rate."""

    def note(self, expires_at: float) -> None:
        """Have `review` called when the wall clock reaches `expires_at`, or earlier."""
        if expires_at < self._earliest:
            if self._earliest == math.inf:
                self._reactor.schedule(self, self._reactor.now + CHECK_EVERY_S)
            self._earliest = expires_at

    def note_review(self, until: float) -> None:
        """Record the expiry of a client that was just rechecked, and extend the cooldown."""
        self._cooldown_until = max(self._cooldown_until, self._reactor.now) + 1 / REVIEWS_PER_S_MAX
        self.note(until)

    def check_deadline(self, now: float) -> float | None:
        """Call `review` if it is due; the reactor calls this when the timer fires.

        Return when to check again, or None to stop the timer until `note` restarts it.
        """
        if time.time() < self._earliest or now < self._cooldown_until:
            return now + CHECK_EVERY_S
        self._earliest = math.inf
        self.review()
        return None

    def abort(self) -> None:
        """Schedule another recheck after one has raised an exception.

        Otherwise clients with expired certificates would stay connected.
        """
        self._earliest = math.inf
        self.note(0.0)  # A time in the past is due at the next poll.
