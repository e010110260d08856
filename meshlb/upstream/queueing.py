"""Limits how many requests and tunnels a backend has at a time, and queues the others.

With `max_connections = 10`, a backend has ten connection slots, and an eleventh request waits for
one of them.

Waiting needs no task: a request joins the queue, and is called back when its wait has ended. That
happens after the reactor (the event loop) has handled a batch of events, so the exchange that freed
the slot has released its connection by then.

A request that begins a session, or has none, may be redispatched to any backend of the pool. It
waits at one of them, and leaves that queue as soon as another backend has a free slot and no queue
of its own. No request waits for a backend that has stopped accepting requests.

The limit is for all nodes together, which exchange their counts ten times a second. Each node may
always use its fair share (5 of 10 slots with two nodes), and at least one slot. Beyond that it may
borrow slots that others leave unused, in case it gets most of the clients. It borrows step by step,
each time at most its share of the unused slots, so that nodes do not all take the same slots when a
backend is suddenly slow. In a network partition, each side has its fraction of the limit.

The processes of a node see at once how many slots each of them uses. A process admits requests from
its queue right away only up to its own share. Further slots are left to whichever process makes its
periodic check next, or else the other processes might wait for ever.

A request that finds `is_full` calls `join`. When a slot becomes free, `wake_next` schedules
`_admit`, which calls the `on_end` of the oldest requests. The periodic `check_deadline` ends
overdue waits, and lets the process compete for slots beyond its share.
"""

import enum
import math
from collections import OrderedDict
from collections.abc import Callable
from random import uniform
from typing import Final, Protocol

import trio

from meshlb.core.load.rate_limits import LimitSharing
from meshlb.counters import QueueCounters
from meshlb.errors import UpstreamError
from meshlb.model import BackendName
from meshlb.native import c_struct
from meshlb.net.containment import Abortable, abort_after_bug
from meshlb.net.deadlines import LATE_S
from meshlb.net.reactor import Reactor
from meshlb.outcomes import Reason

WAITING_MAX: Final = 10_000
"""The most requests that wait for one backend; further ones are refused at once."""

ADMITTED_MAX: Final = 64
"""The most requests that leave a queue after one batch of events; others follow after the next."""

IS_FULL: Final = "is_full"
"""The attribute of a `Capacity` that the C fast path reads."""

QUOTA_VALID_S: Final = 0.1
"""How long a process may rely on `process_quota` without checking the other processes again."""

QUEUE_POLL_S: Final = 0.1
"""How often a queue is checked for time-outs and for free slots. Polling is needed because no
notice arrives when an exchange ends in another process.
"""

BORROW_EVERY_S: Final = 0.25
"""How often a node borrows more unused slots; by then it knows how many the other nodes took."""

ROUNDING_EPSILON: Final = 1e-6
"""Added before a share is rounded down, so that three times a third of the limit is all of it."""

SHARED_QUEUE_POLL_S: Final = 0.02
"""The average interval of queue checks if several processes of a node share the backend."""


class LimitedBackend(Protocol):
    """The backend whose connections are limited.

    Attributes:
        connections: how many requests and tunnels of this process use it.
        accepts_new: whether it takes new sessions, and requests without a session.
        accepts_pinned: whether it takes the requests of the sessions that it already has.
        precedence: its `backup` number (0: not a backup), and whether it is in another zone.
    """

    name: BackendName
    connections: int
    accepts_new: bool
    accepts_pinned: bool
    precedence: tuple[int, bool]

    @property
    def processes(self) -> int:
        """How many processes of this node use the backend."""

    @property
    def node_connections(self) -> int:
        """How many requests and tunnels of this node use the backend."""

    @property
    def load(self) -> int:
        """How many requests and tunnels of all nodes use the backend, as far as is known."""

    def enter(self) -> None:
        """Occupy a connection slot."""

    def leave(self) -> None:
        """Free a connection slot."""


class WaitResult(enum.Enum):
    """Why a request has left its queue."""

    SLOT_FREE = enum.auto()
    """The backend has a free slot. The request has to use it at once, or call `hold_slot`."""
    REDISPATCH = enum.auto()
    """The backend accepts no more requests, or another suitable backend has a free slot.

    The request calls `wake_next` only when it continues, so that the requests behind it do not
    overtake it.
    """
    TIMED_OUT = enum.auto()
    """No slot became free in time; see `Capacity.refusal`."""


SLOT_FREE, REDISPATCH, TIMED_OUT = WaitResult


@c_struct
class QueuedRequest:
    """A request that waits for a backend, or has waited; `Capacity.join` creates it.

    Attributes:
        on_end: called once the request has left the queue, unless it left by calling `leave`.
        owner: the object that is aborted if `on_end` raises.
        result: why the wait has ended; None while the request waits.
        backup_tier: the `backup` number of the backend that the request waits for. It is not
            redispatched to a backend with a higher number.
        deadline: when the wait times out, on the reactor's clock.
    """

    owner: Abortable | None
    result: WaitResult | None

    __slots__ = (
        "_holds_slot",
        "_redispatchable",
        "backup_tier",
        "capacity",
        "deadline",
        "on_end",
        "owner",
        "result",
    )

    def __init__(
        self,
        capacity: Capacity,
        on_end: Callable[[QueuedRequest], None],
        owner: Abortable | None,
        redispatchable: Queue | None,
        deadline: float,
    ) -> None:
        self.capacity = capacity
        self.on_end = on_end
        self.owner = owner
        self.result = None
        self.backup_tier = capacity.backend.precedence[0]
        self.deadline = deadline
        self._holds_slot = False
        self._redispatchable = redispatchable
        capacity.waiting[self] = None
        if redispatchable is not None:
            redispatchable[self] = None

    def end(self, result: WaitResult) -> None:
        """Take the request out of the queue, and report `result` to its `on_end`."""
        self._dequeue()
        self.result = result
        try:
            self.on_end(self)
        except Exception:
            abort_after_bug(self)

    def _dequeue(self) -> None:
        del self.capacity.waiting[self]
        if self._redispatchable is not None:
            del self._redispatchable[self]

    def hold_slot(self) -> None:
        """Reserve the free slot until `leave` is called, for a task that runs later."""
        self._holds_slot = True
        self.capacity.backend.enter()

    def leave(self) -> bool:
        """Stop waiting, or free the slot that `hold_slot` reserved; return True for the latter."""
        was_held = self._holds_slot
        self._holds_slot = False
        if was_held:
            self.capacity.backend.leave()
        elif self in self.capacity.waiting:
            self._dequeue()
            self.capacity.wake_next()
        return was_held

    def abort(self) -> None:
        """Leave the queue and abort the owner, after its callback has raised."""
        self.leave()
        if self.owner is not None:
            self.owner.abort()


Queue = OrderedDict[QueuedRequest, None]
"""An ordered set of requests, oldest first.

A plain dict would have to scan past its deleted entries to find its first key.
"""


@c_struct
class Capacity:
    """The connection limit of one backend, and the queue of requests that wait for it.

    Attributes:
        max_connections: how many requests and tunnels the backend may have at a time; `set_limit`
            changes it.
        process_quota: how many slots this process may use without checking the counts of other
            processes.
        quota_valid_until: when `process_quota` has to be computed again, on the reactor's clock.
        queue_timeout_s: how long a request may wait for a slot.
        waiting: the requests that wait for this backend, oldest first.
        redispatchable: the requests that wait at any backend of the pool and may go to another one,
            oldest first.
        will_admit: whether `_admit` is already scheduled for the end of this batch of events.
    """

    waiting: Queue
    redispatchable: Queue
    will_admit: bool
    process_quota: float
    quota_valid_until: float

    __slots__ = (
        "_borrowed_at",
        "_check_at",
        "_failed_wait_count",
        "_is_check_scheduled",
        "_limit_sharing",
        "_may_exceed_share",
        "_node_limit",
        "_node_share",
        "_peak",
        "_reactor",
        "_wait_count",
        "_wake_pool",
        "backend",
        "max_connections",
        "process_quota",
        "queue_timeout_s",
        "quota_valid_until",
        "redispatchable",
        "waiting",
        "will_admit",
    )

    def __init__(
        self, backend: LimitedBackend, reactor: Reactor, limit_sharing: Callable[[], LimitSharing]
    ) -> None:
        """Begin without a limit; `limit_sharing` returns the processes that share it."""
        self.backend = backend
        self._reactor = reactor
        self._limit_sharing = limit_sharing
        self.will_admit = self._is_check_scheduled = False
        self._may_exceed_share = False
        """Whether the next `_admit` may exceed this process's share; see `check_deadline`."""
        self._wait_count = self._failed_wait_count = 0
        self._borrowed_at = self._check_at = -math.inf
        self._node_limit = 0
        """This node's limit, including the slots that it has borrowed from other nodes."""
        self._node_share = 0
        """This node's fair share of the limit, without borrowed slots."""
        self._peak = 0
        """The most slots that this node has used at a time since the last `_borrow`."""
        self.max_connections = math.inf
        self.process_quota = 1.0
        self.quota_valid_until = -math.inf
        self.queue_timeout_s = 0.0
        self.waiting = Queue()
        self.redispatchable = Queue()
        self._wake_pool: Callable[[], None] | None = None

    @property
    def counters(self) -> QueueCounters:
        """The counters of the queue."""
        return QueueCounters(len(self.waiting), self._wait_count, self._failed_wait_count)

    def set_limit(
        self,
        max_connections: float,
        *,
        queue_timeout_s: float,
        redispatchable: Queue,
        wake_pool: Callable[[], None] | None = None,
    ) -> None:
        """Set the limit, which may free slots for requests that wait.

        `wake_pool` calls `wake_next` for all backends that share `redispatchable`.
        """
        self.max_connections = max_connections
        self.queue_timeout_s = queue_timeout_s
        self.quota_valid_until = -math.inf
        self.redispatchable = redispatchable
        self._wake_pool = wake_pool
        self.wake_next()

    @property
    def is_full(self) -> bool:
        """Whether a new request has to queue: others are already waiting, or no slot is free."""
        return bool(self.waiting) or not self._has_free_slot()

    def _has_free_slot(self) -> bool:
        """Return whether this node has a free slot, its own or borrowed; update `process_quota`."""
        if math.isinf(self.max_connections):
            return True
        backend = self.backend
        sharing = self._limit_sharing()
        now = trio.current_time()
        in_use = backend.node_connections
        node_count = max(1, sharing.processes // backend.processes)
        # During a network partition, this side has only a fraction of the limit.
        cluster_limit = self.max_connections * sharing.fraction
        node_share = self._node_share = max(1, int(cluster_limit / node_count + ROUNDING_EPSILON))
        # This process may keep its connections, and take an equal share of the node's free slots.
        self.process_quota = backend.connections + max(0, node_share - in_use) // backend.processes
        self.quota_valid_until = now + QUOTA_VALID_S

        if now >= self._borrowed_at + BORROW_EVERY_S:
            self._borrow(now, cluster_limit, node_count)
        # Beyond its fair share, a node needs a slot that is unused in the cluster, and borrowed.
        has_free_slot = in_use < node_share or (
            backend.load < cluster_limit and (node_count == 1 or in_use < self._node_limit)
        )
        if has_free_slot:
            self._peak = max(self._peak, in_use + 1)
        return has_free_slot

    def _borrow(self, now: float, cluster_limit: float, node_count: int) -> None:
        """Set this node's limit to its recent peak plus its share of the unused slots."""
        in_use = self.backend.node_connections
        recent_peak = self._peak
        if now >= self._borrowed_at + 2 * BORROW_EVERY_S:  # The peak is out of date.
            recent_peak = min(recent_peak, in_use)
        self._node_limit = recent_peak + math.ceil((cluster_limit - self.backend.load) / node_count)
        self._borrowed_at = now
        self._peak = in_use

    def _may_admit(self) -> bool:
        """Return whether the first request in the queue gets a slot now."""
        backend = self.backend
        if backend.processes == 1:
            is_within_quota = (
                backend.connections < self.process_quota
                and self._reactor.now < self.quota_valid_until
            )
            return is_within_quota or self._has_free_slot()
        # Leave the slots beyond this process's share to the periodic checks of all processes.
        node_slots = max(backend.node_connections + 1, self._node_share)
        is_in_share = (backend.connections + 1) * backend.processes <= node_slots
        return (is_in_share or self._may_exceed_share) and self._has_free_slot()

    def wake_next(self) -> None:
        """Check the queue after this batch of events: the backend may have a slot, or be gone."""
        if (self.waiting or self.redispatchable) and not self.will_admit:
            self.will_admit = True
            self._reactor.call_after_batch(self._admit)

    def _admit(self) -> None:
        """End the waits of as many requests as possible, up to `ADMITTED_MAX`."""
        remaining = ADMITTED_MAX
        while remaining and self._admit_next():
            remaining -= 1
        self.will_admit = self._may_exceed_share = False
        if not remaining:
            self.wake_next()

    def _admit_next(self) -> bool:
        """End the wait of one request if that is possible; return whether to try another one."""
        backend = self.backend
        if self.waiting:
            if not backend.accepts_pinned:  # For example, it is down, or has been removed.
                next(iter(self.waiting)).end(REDISPATCH)
                return False  # That request calls `wake_next` when it continues.
            if has_free_slot := self._may_admit():
                next(iter(self.waiting)).end(SLOT_FREE)
            return has_free_slot
        # Nobody waits here, so offer any free slot to a request that waits at another backend.
        if not (self.redispatchable and backend.accepts_new and self._has_free_slot()):
            return False
        backup_tier = backend.precedence[0]
        connections_before = backend.connections
        first = next(
            (
                queue_entry
                for queue_entry in self.redispatchable
                if queue_entry.backup_tier >= backup_tier
            ),
            None,
        )
        if first is not None:
            first.end(REDISPATCH)
        # Continue only if the request has taken a slot here; otherwise it calls `wake_next` later.
        return backend.connections > connections_before

    def join(
        self, on_end: Callable[[QueuedRequest], None], owner: Abortable | None, may_redispatch: bool
    ) -> QueuedRequest | None:
        """Queue a request, because the backend `is_full`.

        Args:
            on_end, owner: see `QueuedRequest`.
            may_redispatch: whether another backend of the pool may serve the request instead.

        Returns:
            None if the queue is full or queueing is switched off; see `refusal`.
        """
        if len(self.waiting) >= WAITING_MAX or not self.queue_timeout_s:
            return None
        self._wait_count += 1
        if not self._is_check_scheduled:
            self._check_later()
        deadline = self._reactor.now + self.queue_timeout_s
        return QueuedRequest(
            self, on_end, owner, self.redispatchable if may_redispatch else None, deadline
        )

    def refusal(self, *, has_waited: bool) -> UpstreamError:
        """Count a request that gets no slot, and return its error; the status is 503."""
        if not has_waited:  # Otherwise `join` has counted it.
            self._wait_count += 1
        self._failed_wait_count += 1
        reason = "is at `max_connections`, and its queue is full or too slow; see `queue_timeout`"
        outcome = Reason.QUEUE_TIMEOUT if has_waited else Reason.QUEUE_FULL
        return UpstreamError(503, f"{self.backend.name} {reason}", outcome=outcome)

    def _check_later(self) -> None:
        """Schedule the next call of `check_deadline`."""
        self._is_check_scheduled = True
        # With several processes the interval is random, so that each has a chance to be first.
        poll_s = (
            QUEUE_POLL_S if self.backend.processes == 1 else uniform(0, 2 * SHARED_QUEUE_POLL_S)
        )
        self._check_at = self._reactor.now + min(poll_s, self.queue_timeout_s or poll_s)
        self._reactor.schedule_exactly(self, self._check_at)

    def check_deadline(self, now: float) -> None:
        """End the waits that have timed out, and look for slots that other processes have freed."""
        self._is_check_scheduled = False
        if self.waiting:
            self._allow_for_lag(now)
            self._check_later()
            self._may_exceed_share = True
            self.wake_next()
            # Backends without a queue have no check of their own. One check is enough for all of
            # them, so it is left to the queue of the oldest request that could use their slots.
            oldest = next(iter(self.redispatchable), None)
            if oldest is not None and oldest.capacity is self and self._wake_pool is not None:
                self._wake_pool()
            self._reactor.for_each_in_batches(
                [queue_entry for queue_entry in self.waiting if queue_entry.deadline <= now],
                _time_out,
            )

    def _allow_for_lag(self, now: float) -> None:
        """Extend all waits by this process's own lag, in which it could admit no request."""
        lag_s = now - self._check_at
        if lag_s > LATE_S:
            for queue_entry in self.waiting:
                queue_entry.deadline = min(queue_entry.deadline + lag_s, now + self.queue_timeout_s)

    def abort(self) -> None:
        """Recover from an internal error: the next periodic check serves the queue again."""
        self.will_admit = self._is_check_scheduled = False
        self._check_later()

    async def wait(self, *, may_redispatch: bool = False) -> bool:
        """Wait in the queue for a free slot, which the caller must take before anything else runs.

        This is the form of `join` for code that has a task anyway.

        Returns:
            True if this backend has a slot; False if the request has to go to another backend (see
            `WaitResult.REDISPATCH`).

        Raises:
            UpstreamError: see `refusal`.
        """
        if not self.is_full:
            self.wake_next()  # There may be slots for more of the redispatchable requests.
            return True
        ended = trio.Event()

        def wake(queue_entry: QueuedRequest) -> None:
            if queue_entry.result is SLOT_FREE:
                # Keep other requests from taking the slot before this task runs again.
                queue_entry.hold_slot()
            ended.set()

        self._reactor.update_time()
        queue_entry = self.join(wake, None, may_redispatch)
        if queue_entry is None:
            raise self.refusal(has_waited=False)
        try:
            await ended.wait()
        finally:
            queue_entry.leave()
            self.wake_next()
        if queue_entry.result is TIMED_OUT:
            raise self.refusal(has_waited=True)
        return queue_entry.result is SLOT_FREE


def _time_out(queue_entry: QueuedRequest) -> None:
    # Time-outs are handled in batches, so the request may have left the queue meanwhile.
    if queue_entry in queue_entry.capacity.waiting:
        queue_entry.end(TIMED_OUT)
