"""Limits how many requests and tunnels a backend has at a time, and queues the others.

With `max_connections = 10`, a backend has ten *places*, and an eleventh request waits for one.

Waiting needs no task: a request joins the queue, and is called back when its wait has ended. That
happens after a batch of the reactor, when the exchange that made room has released its connection.

A request that begins a session, or has none, may go to any backend of the pool. It waits at one of
them, and leaves that queue as soon as another backend has room and no queue of its own. No request
waits for a backend that has stopped taking requests.

The limit is for all nodes together, which exchange their counts ten times a second. Each node may
always use its part (5 of 10 places with two nodes), and at least one place. Beyond that it may
borrow places that others leave unused, in case it gets most of the clients. It borrows step by
step, each time at most its part of the unused places, so that nodes do not all take the same ones
when a backend is suddenly slow. In a partition each side has its part of the limit.

The processes of a node see at once how many places each of them uses. A process admits requests
from its queue right away only up to its share. Further places are left to whichever process checks
next, or else the others might wait for ever.

A request that finds `is_full` calls `join`; it is `redispatchable` if any backend will do. When a
place becomes free, `wake_next` schedules `_admit`, which calls the `on_end` of the first requests.
The periodic `check_deadline` ends overdue waits, and *contends*: it lets the process exceed its
share.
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
"""The most requests that leave a queue after one batch; the others follow after the next."""

IS_FULL: Final = "is_full"
"""The attribute of a `Capacity` that the fast path reads."""

PART_S: Final = 0.1
"""How long a process may rely on `part` without checking the other processes again."""

ROOM_POLL_S: Final = 0.1
"""How often a queue is checked for time-outs and for room, as exchanges that end in other processes
make room without notice."""

BORROW_EVERY_S: Final = 0.25
"""How often a node borrows more unused places; by then it has heard what the others took."""

ROUNDING: Final = 1e-6
"""Makes up for rounding errors: three times a third of the limit is all of it."""

CONTEND_S: Final = 0.02
"""The average interval of queue checks if several processes of a node share the backend."""


class LimitedBackend(Protocol):
    """The backend whose connections are limited."""

    name: BackendName
    connections: int
    accepts_new: bool
    accepts_pinned: bool
    precedence: tuple[int, bool]

    @property
    def processes(self) -> int:
        """How many processes of this node use it."""

    @property
    def in_use(self) -> int:
        """How many requests and tunnels of this node use it."""

    @property
    def load(self) -> int:
        """How many requests and tunnels of all nodes use it, as far as they are known."""

    def enter(self) -> None:
        """Take a place."""

    def leave(self) -> None:
        """Give a place back."""


class WaitResult(enum.Enum):
    """Why a request has left its queue."""

    ROOM = enum.auto()
    """Its backend has a place, which the request has to take at once; or see `hold_place`."""
    ELSEWHERE = enum.auto()
    """Its backend takes no more requests, or another one that will do as well has room.

    The request calls `wake_next` when it goes on, so that those behind it do not overtake it.
    """
    TOO_LATE = enum.auto()
    """There was no room in time; see `Capacity.refusal`."""


ROOM, ELSEWHERE, TOO_LATE = WaitResult


@c_struct
class QueuedRequest:
    """A request that waits for a backend, or has waited; `Capacity.join` makes it.

    Attributes:
        on_end: called once the request has left the queue, unless that was by `leave`.
        owner: aborted if `on_end` raises.
        result: None while the request waits.
        backup: the `backup` number of the backend that it waits for; one with a higher number will
            not do.
        until: when the request has waited for too long, on the reactor's clock.
    """

    owner: Abortable | None
    result: WaitResult | None

    __slots__ = (
        "_held",
        "_redispatchable",
        "backup",
        "capacity",
        "on_end",
        "owner",
        "result",
        "until",
    )

    def __init__(
        self,
        capacity: "Capacity",
        on_end: "Callable[[QueuedRequest], None]",
        owner: Abortable | None,
        redispatchable: "Queue | None",
        until: float,
    ) -> None:
        self.capacity = capacity
        self.on_end = on_end
        self.owner = owner
        self.result = None
        self.backup = capacity.backend.precedence[0]
        self.until = until
        self._held = False
        self._redispatchable = redispatchable
        capacity.waiting[self] = None
        if redispatchable is not None:
            redispatchable[self] = None

    def end(self, result: WaitResult) -> None:
        """Take the request out of the queue, and tell it why."""
        self._take_out()
        self.result = result
        try:
            self.on_end(self)
        except Exception:
            abort_after_bug(self)

    def _take_out(self) -> None:
        del self.capacity.waiting[self]
        if self._redispatchable is not None:
            del self._redispatchable[self]

    def hold_place(self) -> None:
        """Keep the place that has become free until `leave`, for a task that runs later."""
        self._held = True
        self.capacity.backend.enter()

    def leave(self) -> bool:
        """Stop waiting, or give a held place back; return whether there was such a place."""
        was_held = self._held
        self._held = False
        if was_held:
            self.capacity.backend.leave()
        elif self in self.capacity.waiting:
            self._take_out()
            self.capacity.wake_next()
        return was_held

    def abort(self) -> None:
        """Abort the owner, whose code has raised."""
        self.leave()
        if self.owner is not None:
            self.owner.abort()


Queue = OrderedDict[QueuedRequest, None]
"""Requests in the order of their arrival. A plain dict would search for its first key."""


@c_struct
class Capacity:
    """The limit of one backend, and its queue.

    Attributes:
        most: how many requests and tunnels it takes at a time; `limit` changes it.
        part: how many places this process may use without checking the others, until `part_until`.
        wait_s: how long a request waits for room.
        waiting: the requests that wait here, oldest first.
        redispatchable: the requests that wait at any backend of the pool and may go to another one,
            in the same order.
        will_admit: whether `wake_next` has been called in this batch.
    """

    waiting: Queue
    redispatchable: Queue
    will_admit: bool
    part: float
    part_until: float

    __slots__ = (
        "_borrowed_at",
        "_check_at",
        "_is_contending",
        "_most_here",
        "_node_part",
        "_peak",
        "_reactor",
        "_side",
        "_waits",
        "_waits_failed",
        "_will_check",
        "backend",
        "most",
        "part",
        "part_until",
        "redispatchable",
        "wait_s",
        "waiting",
        "will_admit",
    )

    def __init__(
        self, backend: LimitedBackend, reactor: Reactor, side: Callable[[], LimitSharing]
    ) -> None:
        """Begin without a limit; `side` returns how many processes share it."""
        self.backend = backend
        self._reactor = reactor
        self._side = side
        self.will_admit = self._will_check = self._is_contending = False
        self._waits = self._waits_failed = 0
        self._borrowed_at = self._check_at = -math.inf
        # This node's limit with and without borrowed places, and its peak use since `_borrow`.
        self._most_here = self._node_part = self._peak = 0
        self.most = math.inf
        self.part = 1.0
        self.part_until = -math.inf
        self.wait_s = 0.0
        self.waiting = Queue()
        self.redispatchable = Queue()

    @property
    def counters(self) -> QueueCounters:
        """The counters of the queue."""
        return QueueCounters(len(self.waiting), self._waits, self._waits_failed)

    def limit(self, most: float, *, wait_s: float, redispatchable: Queue) -> None:
        """Set the limit, which may make room for requests that wait."""
        self.most = most
        self.wait_s = wait_s
        self.part_until = -math.inf
        self.redispatchable = redispatchable
        self.wake_next()

    @property
    def is_full(self) -> bool:
        """Whether a new request has to wait."""
        return bool(self.waiting) or not self._has_room()

    def _has_room(self) -> bool:
        """Return whether this node has a free place, its own or borrowed; also renew `part`."""
        if math.isinf(self.most):
            return True
        backend = self.backend
        side = self._side()
        now = trio.current_time()
        in_use = backend.in_use
        nodes = max(1, side.processes // backend.processes)
        # `side` is this side of a partition, or else the whole cluster.
        most = self.most * side.part
        part = self._node_part = max(1, int(most / nodes + ROUNDING))
        self.part = backend.connections + max(0, part - in_use) // backend.processes
        self.part_until = now + PART_S
        if now >= self._borrowed_at + BORROW_EVERY_S:
            self._borrow(now, most, nodes)
        has_room = in_use < part or (
            backend.load < most and (nodes == 1 or in_use < self._most_here)
        )
        if has_room:
            self._peak = max(self._peak, in_use + 1)
        return has_room

    def _borrow(self, now: float, most: float, nodes: int) -> None:
        """Set this node's limit to its recent peak plus its part of the unused places."""
        in_use = self.backend.in_use
        lately = self._peak
        if now >= self._borrowed_at + 2 * BORROW_EVERY_S:
            lately = min(lately, in_use)
        self._most_here = lately + math.ceil((most - self.backend.load) / nodes)
        self._borrowed_at = now
        self._peak = in_use

    def _may_admit(self) -> bool:
        """Return whether the first request in the queue gets a place now."""
        backend = self.backend
        if backend.processes == 1:
            is_sure = backend.connections < self.part and self._reactor.now < self.part_until
            return is_sure or self._has_room()
        shared = max(backend.in_use + 1, self._node_part)
        is_in_share = (backend.connections + 1) * backend.processes <= shared
        return (is_in_share or self._is_contending) and self._has_room()

    def wake_next(self) -> None:
        """Check the queue after this batch: the backend may have room, or have gone away."""
        if (self.waiting or self.redispatchable) and not self.will_admit:
            self.will_admit = True
            self._reactor.call_after_batch(self._admit)

    def _admit(self) -> None:
        left = ADMITTED_MAX
        while left and self._admit_next():
            left -= 1
        self.will_admit = self._is_contending = False
        if not left:
            self.wake_next()

    def _admit_next(self) -> bool:
        """End the wait of one request if that is possible; return whether to try another one."""
        backend = self.backend
        if self.waiting:
            if not backend.accepts_pinned:
                next(iter(self.waiting)).end(ELSEWHERE)
                return False
            if has_room := self._may_admit():
                next(iter(self.waiting)).end(ROOM)
            return has_room
        if not (self.redispatchable and backend.accepts_new and self._has_room()):
            return False
        backup = backend.precedence[0]
        before = backend.connections
        first = next(
            (queue_entry for queue_entry in self.redispatchable if queue_entry.backup >= backup),
            None,
        )
        if first is not None:
            first.end(ELSEWHERE)
        # Go on only if the request has taken a place here; otherwise it calls `wake_next` later.
        return backend.connections > before

    def join(
        self, on_end: Callable[[QueuedRequest], None], owner: Abortable | None, may_redispatch: bool
    ) -> QueuedRequest | None:
        """Queue a request, as the backend `is_full`; None: it cannot wait, see `refusal`.

        Args:
            on_end, owner: see `QueuedRequest`.
            may_redispatch: whether another backend of the pool will do as well.
        """
        if len(self.waiting) >= WAITING_MAX or not self.wait_s:
            return None
        self._waits += 1
        if not self._will_check:
            self._check_later()
        until = self._reactor.now + self.wait_s
        return QueuedRequest(
            self, on_end, owner, self.redispatchable if may_redispatch else None, until
        )

    def refusal(self, *, has_waited: bool) -> UpstreamError:
        """Count a request that gets no place, and return its error; the status is 503."""
        self._waits += not has_waited
        self._waits_failed += 1
        reason = "is at `max_connections`, and its queue is full or too slow; see `queue_timeout`"
        outcome = Reason.QUEUE_TIMEOUT if has_waited else Reason.QUEUE_FULL
        return UpstreamError(503, f"{self.backend.name} {reason}", outcome=outcome)

    def _check_later(self) -> None:
        self._will_check = True
        poll_s = ROOM_POLL_S if self.backend.processes == 1 else uniform(0, 2 * CONTEND_S)
        self._check_at = self._reactor.now + min(poll_s, self.wait_s or poll_s)
        self._reactor.schedule_exactly(self, self._check_at)

    def check_deadline(self, now: float) -> None:
        """End the waits that have lasted too long, and look for room that others have made."""
        self._will_check = False
        if self.waiting:
            self._allow_for_lag(now)
            self._check_later()
            self._is_contending = True
            self.wake_next()
            self._reactor.in_turns(
                [queue_entry for queue_entry in self.waiting if queue_entry.until <= now], _time_out
            )

    def _allow_for_lag(self, now: float) -> None:
        """Extend all waits by this process's own lag, in which it could admit no request."""
        lag_s = now - self._check_at
        if lag_s > LATE_S:
            for queue_entry in self.waiting:
                queue_entry.until = min(queue_entry.until + lag_s, now + self.wait_s)

    def abort(self) -> None:
        """Leave the queue to the next check, after an internal error."""
        self.will_admit = self._will_check = False
        self._check_later()

    async def wait(self, *, may_redispatch: bool = False) -> bool:
        """Return once there is room, in turn; the caller must take it before anything else runs.

        This is `join` for code that has a task anyway.

        Returns:
            Whether there is room here; see `WaitResult.ELSEWHERE`.

        Raises:
            UpstreamError: see `refusal`.
        """
        if not self.is_full:
            self.wake_next()  # There may be room for more of the redispatchable requests.
            return True
        ended = trio.Event()

        def wake(queue_entry: QueuedRequest) -> None:
            if queue_entry.result is ROOM:
                queue_entry.hold_place()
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
        if queue_entry.result is TOO_LATE:
            raise self.refusal(has_waited=True)
        return queue_entry.result is ROOM


def _time_out(queue_entry: QueuedRequest) -> None:
    if queue_entry in queue_entry.capacity.waiting:
        queue_entry.end(TOO_LATE)
