"""Waits, without a task, for a non-blocking connect that has no request to send, as for CONNECT.

After a failure, the caller retries with `Connector.obtain`.
"""

from collections.abc import Callable

from meshlb.net.containment import Abortable
from meshlb.net.reactor import WRITE, Reactor
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.reuse import release
from meshlb.upstream.outcome import UNUSED


class PendingConnection:
    """Watches one backend connection until it is established, fails or times out."""

    __slots__ = ("_deadline_tick", "_on_end", "_reactor", "_started_at", "_upstream", "abort")

    def __init__(
        self,
        reactor: Reactor,
        upstream: Upstream,
        on_end: Callable[[Upstream | None, float], None],
        owner: Abortable,
    ) -> None:
        """Start waiting for `upstream` to connect.

        Args:
            on_end: called with `upstream`, or with None after a failure, and with the seconds that
                the wait took.
            owner: the object that is aborted if `on_end` raises.
        """
        self._reactor = reactor
        self._upstream = upstream
        self._on_end = on_end
        self._started_at = reactor.now
        self.abort = owner.abort
        self._deadline_tick = reactor.schedule(self, reactor.now + upstream.connect_s)
        """Identifies the scheduled time-out, so that it can be cancelled."""
        reactor.register(upstream.fd, self, WRITE)

    def __call__(self, event: int) -> None:
        """Handle the socket's event: the connect has succeeded if it is writable and not broken."""
        reactor = self._reactor
        upstream = self._upstream
        if event == WRITE:
            reactor.deadlines.forget(self, self._deadline_tick)
            upstream.connect_s = 0.0  # This marks it as connected.
            upstream.open()  # It receives the socket's events again.
        else:
            self.cancel()
        self._on_end(None if upstream.closed else upstream, reactor.now - self._started_at)

    def check_deadline(self, now: float) -> None:
        """Give up, because the backend has not answered."""
        self(0)  # Any event other than `WRITE` counts as a failure.

    def cancel(self) -> None:
        """Close the connection, without a call of `on_end`."""
        self._reactor.deadlines.forget(self, self._deadline_tick)
        if not self._upstream.closed:
            release(self._upstream, UNUSED, reusable=False)
