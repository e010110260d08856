"""Measures how long a request waits before it reaches a backend, for the access log and tracing."""

import enum


class Wait(enum.IntEnum):
    """What a request waits for."""

    PIN = 0
    """The cluster's agreement on the pin of the request's session."""
    QUEUE = 1
    """A free connection slot at a backend that is at `max_connections`."""
    CONNECTION = 2
    """A connection to the backend, including the DNS look-up, the handshake and failed attempts."""


class Waits:
    """A stopwatch for the waits of one request, which waits for one thing at a time.

    Attributes:
        durations_s: the total duration of the finished waits of each kind, indexed by `Wait`.
        at_old_backends_s: the time that the request has spent at backends from which its room has
            since moved away.
    """

    __slots__ = ("_current", "_since", "at_old_backends_s", "durations_s")

    def __init__(self, *, pin_s: float = 0.0, queue_s: float = 0.0, connect_s: float = 0.0) -> None:
        """Begin with the durations of any waits that have already ended."""
        self.durations_s = [pin_s, queue_s, connect_s]
        self.at_old_backends_s = 0.0
        self._current: Wait | None = None
        self._since = 0.0

    def change_to(self, wait: Wait | None, now: float) -> None:
        """End the current wait, and begin `wait` unless it is None."""
        if self._current is not None:
            self.durations_s[self._current] += max(0.0, now - self._since)
        self._current = wait
        self._since = now
