"""Disconnects Redis clients between commands when the node, or one of its addresses, goes away.

Client libraries reconnect automatically if their connection ends between two commands, and most of
them check for that before they send one. If a command is under way, the library cannot know whether
it was executed, and its application gets an error. Redis has no message that asks a client to
leave. So a connection is closed when every request is answered, and at a moment at which the client
is unlikely to send another one:

- a moment after a reply: a client that sends a follow-up request has done so by then, and others
  take longer;
- when the client has sent nothing for a while;
- right behind a reply, if the client never pauses, and for all clients once little time is left.
"""

import math
from enum import IntEnum, auto
from typing import Final

import trio

FOLLOWED_UP_S, NEXT_S = 0.003, 0.006
"""The window after a reply in which a client is disconnected.

Later than that, a client that sends requests with a regular pause might just send the next one.
"""

QUIET_S: Final = 0.1
"""A client that has been silent for this long may be disconnected at any moment."""

FOLLOW_UPS_MAX: Final = 32
"""After this many back-to-back requests, the drain stops waiting for the client to pause."""

GRACEFUL_FRACTION, FORCED_FRACTION = 0.5, 0.8
"""Fractions of the drain's time limit at which it becomes more forceful.

After the first, every client is disconnected right behind a reply. After the second, so is a client
that has begun a transaction or holds a lock: at least no command is cut off.
"""


class ClientExit(IntEnum):
    """Where a drained client continues. Higher values preserve more of its state."""

    ELSEWHERE = auto()
    """It cannot connect here again, only to another node."""
    BACK = auto()
    """It can reconnect to the same address, which this or another node will be serving."""
    ALONG = auto()
    """Another process of this node can take over the connection."""
    ALONG_SUBSCRIBED = auto()
    """That process can take over its subscriptions, too."""
    ALONG_COMPLETE = auto()
    """That process can take over its transaction and the cached scripts, too."""


class ClientDeparture:
    """The state of one client since this node decided to disconnect it.

    Attributes:
        skips_pause: the client is disconnected right behind a reply.
        is_forced: the client is disconnected even within a transaction or while it holds a lock.
        way: how the client can continue.
    """

    __slots__ = ("_answered_at", "_follow_ups", "_quiet_since", "is_forced", "skips_pause", "way")

    def __init__(self, silent_s: float, way: ClientExit = ClientExit.BACK) -> None:
        """`silent_s` is how long the client has sent nothing."""
        self.way = way
        self._quiet_since = trio.current_time() - silent_s
        self._answered_at = -math.inf
        self._follow_ups = 0
        self.skips_pause = self.is_forced = False

    def asked(self) -> None:
        """Note that the client has sent something."""
        now = trio.current_time()
        has_paused = now > self._quiet_since + FOLLOWED_UP_S
        self._follow_ups = 0 if has_paused else self._follow_ups + 1
        self.skips_pause = self.skips_pause or self._follow_ups > FOLLOW_UPS_MAX
        self._quiet_since = now

    def answered(self) -> None:
        """Note that the client has been sent a reply."""
        self._answered_at = self._quiet_since = trio.current_time()

    def note_time(self, elapsed: float) -> None:
        """Note which fraction (0 to 1) of the time limit for all clients has passed."""
        self.skips_pause = self.skips_pause or elapsed > GRACEFUL_FRACTION
        self.is_forced = elapsed > FORCED_FRACTION

    @property
    def is_at_pause(self) -> bool:
        """Whether the client is unlikely to send a request at this moment."""
        now = trio.current_time()
        is_after_reply = FOLLOWED_UP_S <= now - self._answered_at <= NEXT_S
        return is_after_reply or now >= self._quiet_since + QUIET_S
