"""Rechecks a listener's connected clients when a client certificate or a CRL expires.

A connection may outlive its certificate. Only the earliest expiry is stored: each recheck
(`access_policy`) reports the expiry of every remaining client, so one that leaves needs no
clean-up.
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
    """The next expiry among the clients of one listener.

    Attributes:
        review: checks all connected clients.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.review: Callable[[], None] = lambda: None
        self._reactor = reactor
        self._earliest = math.inf
        self._cooldown_until = -math.inf

    def note(self, until: float) -> None:
        """Call `review` when the wall clock reaches `until`, or earlier."""
        if until < self._earliest:
            if self._earliest == math.inf:
                self._reactor.schedule(self, self._reactor.now + CHECK_EVERY_S)
            self._earliest = until

    def note_review(self, until: float) -> None:
        """Do as `note`, for a client that has just been checked again."""
        self._cooldown_until = max(self._cooldown_until, self._reactor.now) + 1 / REVIEWS_PER_S_MAX
        self.note(until)

    def check_deadline(self, now: float) -> float | None:
        """Call `review` if it is due; see `Deadlines`."""
        if time.time() < self._earliest or now < self._cooldown_until:
            return now + CHECK_EVERY_S
        self._earliest = math.inf
        self.review()
        return None

    def abort(self) -> None:
        """Repeat a review that has failed, or clients with expired certificates would stay."""
        self._earliest = math.inf
        self.note(0.0)
