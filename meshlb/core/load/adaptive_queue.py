"""A queue whose order keeps an overloaded server useful: adaptive LIFO (decision 58).

With FIFO, an overloaded server reaches each client just as that client gives up, and so serves
nobody. Pure LIFO would starve clients that are willing to wait. So the order follows what the
clients do:

| the queue | the next client |
|---|---|
| is short | the oldest |
| is long | the newest and the oldest, alternately |
| is long, and clients give up | the newest |
"""

from collections import OrderedDict
from typing import Final

LONG_WAIT_S: Final = 0.25
"""A queue is long if its oldest client has waited this long. Few clients give up sooner."""

LIFO_PICKS_PER_LOSS: Final = 8
"""How many LIFO picks are earned by each client that gives up."""

LIFO_PICKS_MAX: Final = 64
"""The most LIFO picks that are saved up, so that the oldest are served soon once nobody gives up.

The queue sheds load while at least half of this number is saved up.
"""

PREFERRED_PICKS: Final = 3
"""How many preferred clients are served for each ordinary one, if both kinds wait."""


class _Lane[T]:
    """The waiting clients of one priority, each with the time at which it joined."""

    __slots__ = ("joined_at", "took_newest")

    def __init__(self) -> None:
        self.joined_at: OrderedDict[T, float] = OrderedDict()
        self.took_newest = False
        """Whether the last pick from this lane was its newest client."""

    def overdue(self, waited_s: float, now: float) -> T | None:
        """Return the oldest client if it has waited for at least `waited_s`; otherwise None."""
        for client, joined_at in self.joined_at.items():
            return client if now >= joined_at + waited_s else None
        return None


class AdaptiveQueue[T]:
    """Clients that wait to be served. The caller limits their number, which is `size`."""

    def __init__(self) -> None:
        self._preferred: _Lane[T] = _Lane()
        self._ordinary: _Lane[T] = _Lane()
        self.size = 0
        self._picks = 0
        """How many clients have been picked so far."""
        self._lifo_picks = 0
        """How many of the next picks take the newest client, if the queue is long."""

    def __len__(self) -> int:
        """Return the number of clients that wait."""
        return self.size

    def join(self, client: T, now: float, *, is_preferred: bool = False) -> None:
        """Add a client; one that `is_preferred` gets more turns (`PREFERRED_PICKS`)."""
        lane = self._preferred if is_preferred else self._ordinary
        lane.joined_at[client] = now
        self.size += 1

    def leave(self, client: T) -> float | None:
        """Remove a client; return when it joined, or None if it is not in the queue."""
        joined_at = self._ordinary.joined_at.pop(client, None)
        if joined_at is None:
            joined_at = self._preferred.joined_at.pop(client, None)
        if joined_at is not None:
            self.size -= 1
        if not self.size:
            self._lifo_picks = 0
        return joined_at

    def note_loss(self) -> None:
        """Note that a client has given up during its wait, or soon after it."""
        if self:
            self._lifo_picks = min(self._lifo_picks + LIFO_PICKS_PER_LOSS, LIFO_PICKS_MAX)

    def choose(self, now: float) -> T:
        """Return the next client to serve; then call `leave`. The queue must not be empty."""
        self._picks += 1
        ordinary_is_due = not self._picks % (PREFERRED_PICKS + 1) and self._ordinary.joined_at
        lane = (
            self._ordinary if ordinary_is_due or not self._preferred.joined_at else self._preferred
        )

        # A long lane alternates between its two ends, unless LIFO picks are saved up.
        is_long = lane.overdue(LONG_WAIT_S, now) is not None
        lane.took_newest = is_long and (self._lifo_picks > 0 or not lane.took_newest)
        self._lifo_picks = max(0, self._lifo_picks - 1)
        return next(reversed(lane.joined_at) if lane.took_newest else iter(lane.joined_at))

    def next_to_shed(self, waited_s: float, now: float) -> T | None:
        """Return a client that should be refused because it has waited for `waited_s`, or None.

        Clients are shed only while many others are giving up, and ordinary ones before preferred
        ones.
        """
        if 2 * self._lifo_picks < LIFO_PICKS_MAX:
            return None
        client = self._ordinary.overdue(waited_s, now)
        return self._preferred.overdue(waited_s, now) if client is None else client
