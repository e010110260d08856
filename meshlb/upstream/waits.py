"""Measures how long one request waits before a backend has it, for its log line and its span."""

import enum


class Wait(enum.IntEnum):
    """What a request waits for."""

    PIN = 0
    """The cluster's decision on its session."""
    QUEUE = 1
    """Room at a backend that is at `max_connections`."""
    CONNECTION = 2
    """A connection, with its look-up and handshake, and all attempts that fail."""


class Waits:
    """The waits of one request, one after the other.

    Attributes:
        took_s: the sums of the waits that have ended, by `Wait`.
        at_old_backends_s: the time that the request has spent at backends which its room has left.
    """

    __slots__ = ("_current", "_since", "at_old_backends_s", "took_s")

    def __init__(self, *, pin_s: float = 0.0, queue_s: float = 0.0, connect_s: float = 0.0) -> None:
        """Begin with the waits that are over."""
        self.took_s = [pin_s, queue_s, connect_s]
        self.at_old_backends_s = 0.0
        self._current: Wait | None = None
        self._since = 0.0

    def change_to(self, wait: Wait | None, now: float) -> None:
        """End the current wait, and begin `wait` unless it is None."""
        if self._current is not None:
            self.took_s[self._current] += max(0.0, now - self._since)
        self._current = wait
        self._since = now
