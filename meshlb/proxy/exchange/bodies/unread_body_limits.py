"""Limits how long, and how much, a client may go on sending after its request has been answered.

Many programs send a complete upload before they read that it was refused. If nobody reads it, their
connection breaks, and they report that instead of the response.
"""

from typing import Final

LINGER_S: Final = 30.0
"""How long the rest of a request is read, as in nginx. That is enough for 100 MiB at 30 Mbit/s."""

LINGER_BYTES_MAX: Final = 4 << 30
"""The most bytes that are read; a 1 Gbit/s link delivers no more in `LINGER_S`."""

LINGER_PAUSE_S: Final = 5.0
"""How long a client may pause within `LINGER_S`, for example because packets were lost."""

DISCONNECT_WAIT_S: Final = 2.0
"""How long a client may take to send more, or to disconnect, if its request was complete."""


class UnreadBodyLimits:
    """The limits on reading and discarding one client's bytes, as in nginx's lingering close."""

    __slots__ = ("_discarded_bytes", "_expects_more", "_started_at")

    def __init__(self, now: float, *, expects_more: bool) -> None:
        """Begin to count at `now`, on the reactor's clock.

        Args:
            expects_more: a part of the request is still to come.
        """
        self._started_at = now
        self._expects_more = expects_more
        self._discarded_bytes = 0

    def count_discarded(self, size_bytes: int, now: float) -> bool:
        """Count bytes that have arrived and are discarded; return False beyond a limit."""
        self._expects_more = True  # A client that sends anything may send more.
        self._discarded_bytes += size_bytes
        return self._discarded_bytes <= LINGER_BYTES_MAX and now < self._started_at + LINGER_S

    def due_at(self, progress_at: float) -> float:
        """Return when to stop waiting, if the last bytes arrived at `progress_at`."""
        silence_s = LINGER_PAUSE_S if self._expects_more else DISCONNECT_WAIT_S
        return min(self._started_at + LINGER_S, max(self._started_at, progress_at) + silence_s)
