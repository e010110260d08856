"""Queues a listener's new clients while they arrive faster than the process can serve them.

Suppose thousands of TLS clients reconnect at once. They wait here, and the scheduler lets them
continue one at a time, with other work in between, so established clients are still served.
`AdaptiveQueue` chooses the order.

A client that hangs up is shed, that is, closed without being served. A client that is still
connected is shed only if the listener or the queue is full while others are giving up, because
until then everybody is served in the end. A client that hung up before it was queued does not count
as giving up: it may have left long ago, while this process was stalled.
"""

import select
from typing import Protocol

from meshlb.core.load.adaptive_queue import LONG_WAIT_S, AdaptiveQueue
from meshlb.counters import ListenerCounters
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.net.reactor import Reactor
from meshlb.net.scheduler import Stage
from meshlb.outcomes import GAVE_UP_AFTER_S, Reason

SHED_CLIENT_LEFT, SHED_NO_CAPACITY = SHED_REASONS = ("left", "no-room")
"""The reasons why a client is shed."""


class QueuedClient(Abortable, Protocol):
    """A client that waits. It has to call `OverloadQueue.leave` when it closes."""

    fd: int

    def take_turn(self) -> None:
        """Begin to serve the client, whose wait is over."""

    def on_left(self, event: int) -> None:
        """Handle the end of the client's stream during the wait; `event` is epoll's mask."""

    def shed(self) -> None:
        """Close the connection without serving it."""


def _has_hung_up(fd: int) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLRDHUP)
    return bool(poll.poll(0))


class OverloadQueue:
    """The clients of one listener that this process has accepted, but not yet begun to serve."""

    def __init__(self, reactor: Reactor, counters: ListenerCounters) -> None:
        self._reactor = reactor
        self._scheduler = reactor.scheduler
        self._counters = counters
        self._queue: AdaptiveQueue[QueuedClient] = AdaptiveQueue()
        self._hung_up_on_arrival: set[int] = set()
        """The descriptors of the clients that had already hung up when they were queued."""
        self._is_scheduled = False
        """Whether `_serve_next` is in the scheduler's queue."""

    def __len__(self) -> int:
        return self._queue.size

    def join(self, client: QueuedClient, is_returning: bool) -> None:
        """Add a client, whose descriptor is not registered with the reactor.

        Args:
            is_returning: the client has a TLS ticket or the cookie of a session, and so is
                preferred.
        """
        if _has_hung_up(client.fd):
            self._hung_up_on_arrival.add(client.fd)
        self._scheduler.watch_hang_up(client.fd, client.on_left)
        self._queue.join(client, self._reactor.now, is_preferred=is_returning)
        self._counters.waiting += 1
        if not self._is_scheduled:
            self._schedule_next()

    def leave(self, client: QueuedClient) -> float:
        """Remove a client from the queue; return how long it has waited (0 if not queued)."""
        joined_at = self._queue.leave(client)
        if joined_at is None:
            return 0.0
        self._scheduler.forget_hang_up(client.fd)
        self._hung_up_on_arrival.discard(client.fd)
        self._counters.waiting -= 1
        waited_s = max(0.0, self._reactor.now - joined_at)
        self._counters.waits.add_one(waited_s)
        return waited_s

    def note_gave_up(self, queued_client: QueuedClient | None = None) -> None:
        """Record that a client has given up, which affects the order of the queue.

        `queued_client` is that client if it is still queued. None stands for a client that has just
        been dequeued.
        """
        if queued_client is None or queued_client.fd not in self._hung_up_on_arrival:
            self._queue.note_loss()

    def shed(self, client: QueuedClient, reason: str) -> None:
        """Disconnect a client that waits; `reason` is one of `SHED_REASONS`."""
        self._counters.shed[reason] += 1
        if reason == SHED_CLIENT_LEFT:
            self.note_gave_up(client)
        waited_s = self.leave(client)
        # A port scanner leaves at once, and has not given up.
        hang_up_outcome = Reason.GAVE_UP if waited_s >= GAVE_UP_AFTER_S else Reason.CLIENT_LEFT
        self._counters.count(hang_up_outcome if reason == SHED_CLIENT_LEFT else Reason.OVERLOADED)
        client.shed()

    def try_shed_oldest(self) -> bool:
        """Shed the oldest client if it is unlikely to be served; return whether one was shed."""
        client = self._queue.next_to_shed(LONG_WAIT_S, self._reactor.now)
        if client is not None:
            self.shed(client, SHED_NO_CAPACITY)
        return client is not None

    def _schedule_next(self) -> None:
        """Ask the scheduler to serve just one more client, so that listeners alternate."""
        # `Stage.NEW` is the lowest priority, so work for clients that have come further goes first.
        self._scheduler.enqueue(self._serve_next, Stage.NEW)
        self._is_scheduled = True

    def abort(self) -> None:
        """Pause the queue until the reactor's next tick, after an internal error in serving it."""
        self._is_scheduled = False
        self._reactor.schedule(self, self._reactor.now)

    def check_deadline(self, now: float) -> None:
        """End the pause that `abort` has begun."""
        if not self._is_scheduled:
            self._schedule_next()

    def _serve_next(self) -> None:
        if self._queue.size:
            client = self._queue.choose(self._reactor.now)
            self.leave(client)
            try:
                client.take_turn()
            except Exception:
                abort_after_bug(client)
        self._is_scheduled = False
        if self._queue.size:
            self._schedule_next()
