"""Rechecks a listener's connected clients when a client certificate or a CRL expires.

A connection may outlive its certificate. Only the earliest expiry is stored, so a client that
leaves needs no clean-up. That is enough because each recheck reports the
expiry of every remaining client again.
"""

import math
import time
from collections.abc import Callable
from typing import Final

from meshlb.hooks import LateBound
from meshlb.net.reactor import Reactor

CHECK_EVERY_S: Final = 1.0
"""How often the wall clock is polled, since it may jump at any time."""

RECHECKS_PER_S_MAX: Final = 500
"""How many clients are checked in a second, on average.

In a large fleet some certificate expires every second. The next check then waits, so that checks
take only a few percent of the CPU time.
"""


class RecheckAtExpiry:
    """A timer for the next expiry among the clients of one listener.

    Attributes:
        recheck: the callback that rechecks all connected clients; the owner binds it.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.recheck: LateBound[Callable[[], None]] = LateBound()
        self._reactor = reactor
        self._earliest_expiry = math.inf
        """The earliest reported expiry as Unix time; infinity while no timer is running."""
        self._cooldown_until = -math.inf
        """The monotonic time before which no further recheck starts, to limit their rate."""

    def add_expiry(self, expires_at: float) -> None:
        """Have `recheck` called when the wall clock reaches `expires_at`, or earlier."""
        if expires_at < self._earliest_expiry:
            if self._earliest_expiry == math.inf:
                self._reactor.schedule(self, self._reactor.now + CHECK_EVERY_S)
            self._earliest_expiry = expires_at

    def add_expiry_after_recheck(self, expires_at: float) -> None:
        """Record the expiry of a client that was just rechecked, and extend the cooldown."""
        self._cooldown_until = max(self._cooldown_until, self._reactor.now) + 1 / RECHECKS_PER_S_MAX
        self.add_expiry(expires_at)

    def check_deadline(self, now: float) -> float | None:
        """Call `recheck` if it is due; the reactor calls this when the timer fires.

        Return when to check again, or None to stop the timer until `add_expiry` restarts it.
        """
        if time.time() < self._earliest_expiry or now < self._cooldown_until:
            return now + CHECK_EVERY_S
        self._earliest_expiry = math.inf
        recheck = self.recheck.get()
        recheck()
        return None

    def abort(self) -> None:
        """Schedule another recheck after one has raised an exception.

        Otherwise clients with expired certificates would stay connected.
        """
        self._earliest_expiry = math.inf
        self.add_expiry(0.0)  # A time in the past is due at the next poll.
