"""Disconnects Redis clients between commands when the node, or one of its addresses, goes away.

Client libraries reconnect automatically if their connection ends between two commands, and most of
them check for that before they send one. If a command is under way, the library cannot know whether
it was executed, and its application gets an error. Redis has no message that asks a client to
leave. So a connection is closed when every request is answered, and at a moment at which the client
is unlikely to send another one:

- a few milliseconds after a reply: a client that sends a follow-up request has done so by then,
  and other clients take longer until their next request;
- when the client has sent nothing for a while;
- immediately after a reply, if the client never pauses, or if little time is left for the drain.
"""

import math
from enum import IntEnum, auto
from typing import Final

import trio

PAUSE_WINDOW_START_S, PAUSE_WINDOW_END_S = 0.003, 0.006
"""The start and the end of the window after a reply in which a client is disconnected.

Before the start, the client might still send a follow-up request. After the end, a client that
sends requests at regular intervals might be just about to send the next one.
"""

QUIET_S: Final = 0.1
"""A client that has been silent for this long may be disconnected at any moment."""

FOLLOW_UPS_MAX: Final = 32
"""After this many back-to-back requests, the drain stops waiting for the client to pause."""

GRACEFUL_FRACTION, FORCED_FRACTION = 0.5, 0.8
"""The fractions of the drain's time limit at which the drain becomes more forceful.

After the first, clients are disconnected immediately after a reply, without waiting for a pause.
After the second, so is a client that has begun a transaction or holds a lock: at least no command
is cut off.
"""


class DrainMode(IntEnum):
    """How a drained client continues. Higher values preserve more of its state."""

    RECONNECT_ELSEWHERE = auto()
    """The client cannot connect here again, only to another node."""
    RECONNECT = auto()
    """The client can reconnect to the same address, which this or another node will be serving."""
    HAND_OVER = auto()
    """The node's next process can take over the connection, in a hot upgrade."""


class DrainProgress:
    """Tracks the pauses of a client that is being drained, to find a safe moment to disconnect it.

    Attributes:
        skips_pause: the client is disconnected immediately after a reply, not at its next pause.
        is_forced: the client is disconnected even within a transaction or while it holds a lock.
        mode: whether the client has to reconnect, or can be handed over.
    """

    __slots__ = ("_follow_ups", "_quiet_since", "_replied_at", "is_forced", "mode", "skips_pause")

    def __init__(self, silent_s: float, mode: DrainMode = DrainMode.RECONNECT) -> None:
        """Start to track a client that has sent nothing for `silent_s`."""
        self.mode = mode
        self._quiet_since = trio.current_time() - silent_s
        """The time of the last request or reply."""
        self._replied_at = -math.inf
        self._follow_ups = 0
        """The number of requests in a row that the client has sent without a pause."""
        self.skips_pause = False
        self.is_forced = False

    def note_request(self) -> None:
        """Note that the client has sent something."""
        now = trio.current_time()
        has_paused = now > self._quiet_since + PAUSE_WINDOW_START_S
        self._follow_ups = 0 if has_paused else self._follow_ups + 1
        self.skips_pause = self.skips_pause or self._follow_ups > FOLLOW_UPS_MAX
        self._quiet_since = now

    def note_reply(self) -> None:
        """Note that the client has been sent a reply."""
        self._replied_at = self._quiet_since = trio.current_time()

    def note_elapsed(self, elapsed_fraction: float) -> None:
        """Note which fraction (0 to 1) of the drain's time limit has passed."""
        self.skips_pause = self.skips_pause or elapsed_fraction > GRACEFUL_FRACTION
        self.is_forced = elapsed_fraction > FORCED_FRACTION

    @property
    def is_at_pause(self) -> bool:
        """Whether the client is unlikely to send a request at this moment."""
        now = trio.current_time()
        is_in_reply_window = PAUSE_WINDOW_START_S <= now - self._replied_at <= PAUSE_WINDOW_END_S
        return is_in_reply_window or now >= self._quiet_since + QUIET_S
