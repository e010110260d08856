"""The reactor: one trio task that waits for the sockets of all connections, and calls handlers.

Handlers are synchronous and must not block.

Usually the reactor polls directly: it blocks in epoll for the whole process, and yields to trio
when trio has work (see `direct_poll`). It then also fires the alarms, which are the timers of
periodic work. A reactor that cannot poll directly, as under a test's clock, sleeps in trio like any
other task.

The reactor works in batches, each of which is the events that one call of epoll reports:

- All handlers of a batch run without a task switch. The reactor also waits for the next events
  without a pass of trio's loop (`direct_poll`).
- A handler may change the events for which other descriptors of the same batch are watched. So an
  event is delivered only if its descriptor has been watched for it since the batch began. No event
  is lost: epoll is level-triggered, and reports again whatever is still true.
- The mask that a handler gets is a hint: the socket may have been read already.
- Work that is needed once for all events of a batch runs after them (`call_after_batch`). The
  busier a node is, the fewer such calls there are for each event.
- A handler may read once and return, as it is called again while there is more. So no connection
  starves the others.
- Closing a connection costs as much as several requests, and many clients may leave at once. So a
  batch handles at most `HANG_UPS_PER_BATCH_MAX` hang-ups; the kernel reports the others again,
  after newer events.
- Work that costs as much as hundreds of events, such as a handshake, is limited by the `scheduler`.
- After a long batch, trio's tasks may run for as long. An answer to a health probe or to another
  node takes dozens of passes of trio's loop, and must not wait for a batch in each of them.
- A client must not be timed out because this process reads late. So a time-out takes effect only
  once all events that came before it were handled, even if that takes several batches
  (`_update_handled_until`).
"""

import math
import select
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, cast

import trio

from meshlb.model import SessionKey
from meshlb.net.containment import Abortable, abort_after_bug, abort_callback_owner
from meshlb.net.deadlines import Deadlines, Expiring, tick_of
from meshlb.net.direct_poll import DirectPoll, clock_offset_s
from meshlb.net.native_clients import NativeClient
from meshlb.net.pipe import Pipe
from meshlb.net.scheduler import Scheduler, Stage

READ: Final = select.EPOLLIN
WRITE: Final = select.EPOLLOUT
BROKEN: Final = select.EPOLLERR | select.EPOLLHUP
"""The events that epoll always reports."""

BATCH_EVENTS_MAX: Final = 512
"""The most events that are handled before other tasks may run."""

BUSY_EVENTS_MIN: Final = 8
"""After a batch of at least this many events, the next one is fetched without waiting."""

HANG_UP_EVENTS: Final = BROKEN | select.EPOLLRDHUP
"""The events of a hang-up: the connection is broken, or its peer has finished sending."""

HANG_UPS_PER_BATCH_MAX: Final = 16
"""The most hang-ups that one batch handles.

It is also the most objects that `for_each_in_batches` handles at once.
"""

EVENTS_PER_CLOSE: Final = 4
"""The number of epoll events assumed for a closing connection: for its last request, its end of
stream, and its sent response.
"""

YIELD_S_MAX: Final = 0.001
"""The longest time for which a busy reactor keeps trio from running other tasks."""

WAIT_S_MAX: Final = 5.0
"""The longest time without yielding to trio. Only by yielding does the reactor notice a
cancellation that one of its own handlers has requested."""

OVERSLEPT_S: Final = 0.005
"""If a wait ends this late and without events, epoll is asked once more before any timer runs.

If the process was stopped during the wait, the kernel reports none of the events that came since.
"""

TASKS_S_MAX: Final = 0.02
"""The longest time that the reactor leaves to other tasks after a long batch."""

LARGE_BATCH_EVENTS_MIN: Final = 64
"""Other tasks get up to `TASKS_S_MAX` after a batch this large, or while scheduled work waits."""

SLOW_ALARMS_S: Final = 0.25
"""If alarms have run for longer than this, trio's tasks get up to this long. On a starved machine
alarms are always due again, so tasks would otherwise advance only one step per batch."""


Handler = Callable[[int], None]
"""A function that is called with the event mask of a descriptor.

If it raises, the object that it is a method of, or else the handler itself, is aborted if it has an
`abort` method.
"""


class FastPath(Protocol):
    """The C event loop, which dispatches events and handles some without calling Python.

    A native client is one that exists only as a C struct. A `plan` is routing that has been
    compiled for the C code. An exchange is one request with its response. A flow is the datagrams
    between one UDP client and its backend. A tunnel relays bytes between a client and a backend.
    """

    @property
    def failed(self) -> tuple[int, Handler] | None:
        """The descriptor and the handler of the event during which `serve` has raised."""
        ...

    def serve(self, until: float) -> int:
        """Handle one batch, and further ones for as long as no Python handler is called.

        This sets `batch` and `now` of the reactor. If it raises, the next call continues after the
        event whose handler has raised.

        Args:
            until: wait for events until this time; if it has passed, handle only one batch.

        Returns:
            The number of events in the last batch.
        """
        ...

    @property
    def ends(self) -> int:
        """The number of hang-ups that the last batch has handled.

        If it is `HANG_UPS_PER_BATCH_MAX`, further ones may have been skipped.
        """
        ...

    def leave(self, fd: int) -> None:
        """Hand the exchange in progress on `fd` back to its Python handler."""
        ...

    def native_clients(self) -> Sequence[NativeClient]:
        """Return an empty set of clients, which the C code fills."""
        ...

    def take_check(self, clients: Sequence[NativeClient], /) -> float:
        """Give up the planned check of an empty set, and return its time; inf if there is none."""
        ...

    def accept(self, acceptor: object, fd: int, /) -> int | None:
        """Accept clients at the listening socket `fd`, as many as the `acceptor` allows.

        Returns:
            How many were accepted; None if the accept queue has become empty.
        """
        ...

    def begin(self, plan: object, fd: int, peer: bytes, address_pair: object = None, /) -> bool:
        """Serve the new connection `fd` in C; return False if Python has to keep it.

        Args:
            plan: the listener's plan for new connections (`opening_plan`), for HTTP or for TCP.
            peer: the client's IP address, as text.
            address_pair: the addresses from the client's PROXY header, if any.
        """
        ...

    def connect(
        self, plan: object, sock: object, key: object, origin: object, attempt: object, at: float, /
    ) -> None:
        """Connect a TCP client that arrived at the time `at` to the backend that `plan` is for.

        Args:
            sock: the client's descriptor or TLS channel.
            key: the session key, if any.
            origin: the client's credentials, and how many bytes it has sent so far.
            attempt: the first bytes for the backend, and the callback for a failure to connect.
        """
        ...

    def own_flow(
        self, plan: object, address_pair: object, client: bytes | None, state: object, /
    ) -> None:
        """Take over a UDP flow, including its socket to the backend.

        Args:
            address_pair: the packed addresses that identify the flow.
            client: the client's address; None if the flow has no session key.
        """
        ...

    def relay(
        self,
        plan: object,
        downstream: object,
        upstream: object,
        key: object,
        credentials: object,
        tally: object,
        event_flags: int,
        /,
    ) -> None:
        """Take over a tunnel whose sockets are both watched for `READ`.

        See `tunnel.native_tunnels`.

        Args:
            downstream: the client's descriptor or TLS channel.
            upstream: the backend's descriptor or TLS channel.
            key: the session key, if any.
            credentials: the client's credentials, for later access checks.
            tally: the tunnel's data for the access log, such as its byte counts, if any.
            event_flags: bits that say which sides have sent bytes already. They help to decide
                whether the tunnel counts as served or as failed.
        """
        ...

    def route_of(self, flow: NativeClient, /) -> tuple[Any, Any] | None:
        """Return a UDP flow's backend and routing decision; None if it is no longer native."""
        ...

    def client_fd_of(self, tunnel: NativeClient, /) -> int:
        """Return the descriptor of a tunnel's client; -1 if the tunnel is no longer native."""
        ...

    def origin_of(self, tunnel: NativeClient, /) -> object:
        """Return a tunnel's `TunnelHistory.origin`; None if it is no longer native."""
        ...

    def key_of(self, tunnel: NativeClient, /) -> SessionKey | None:
        """Return the session key of a tunnel; None without one, or if it is no longer native."""
        ...

    def check(self, fd: int, now: float, /) -> float:
        """Hand the client's timed-out exchanges to Python; return when to check the others."""
        ...


class Reactor:
    """The epoll loop of a process.

    It owns the epoll descriptor, the timer wheel, the scheduler and a pipe; `close` releases them.

    Attributes:
        batch: the number of the current batch; its events happened before it began.
        events: how many events the current batch had, for callbacks that run after them.
        now: trio's clock in seconds, read once for each batch.
        deadlines: the timer wheel.
        scheduler: rations expensive work, such as TLS handshakes.
        pipe: moves bulk data from socket to socket.
        on_next_event: a callback that is called once, after the next event or time-out. It lets
            periodic work sleep while the process is idle.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Handler] = {}
        self._deliverable_events: dict[int, int] = {}
        """For each descriptor whose interest has changed during this batch, the events that it has
        been watched for throughout. Only those are delivered."""
        self._events_to_handle = 0
        """Under overload, how many more events must be handled before none is left that was ready
        at `_count_began_at`; see `_update_handled_until`."""
        self._count_began_at = self._handled_until = -math.inf
        self._after_batch: list[Callable[[], None]] = []
        self._fast_path: FastPath | None = None
        self._sleep_scope: trio.CancelScope | None = None
        """The cancel scope of `_sleep` while the reactor waits in trio; otherwise None."""
        self._poll = DirectPoll(self._epoll, self._handlers)
        self.batch = 0
        self.events = 0
        self.now = trio.current_time()
        self.deadlines = Deadlines()
        self.scheduler = Scheduler(self)
        self.pipe = Pipe()
        self.on_next_event: Callable[[], None] | None = None
        self._were_alarms_slow = False

    def install_fast_path(self, make: Callable[..., FastPath]) -> None:
        """Let the C event loop handle events; `make` builds it from this reactor's state."""
        self._fast_path = make(
            reactor=self,
            clock=trio.current_time,
            clock_offset_s=clock_offset_s(),
            epoll=self._epoll.fileno(),
            handlers=self._handlers,
            changed=self._deliverable_events,
            after_batch=self._after_batch,
            ready_tasks=self._poll.ready_tasks,
        )

    @property
    def fast_path(self) -> FastPath | None:
        """The C code that handles the events; None in plain Python."""
        return self._fast_path

    def native_clients(self) -> Sequence[NativeClient]:
        """Return an empty set for clients that the C code owns; in plain Python it stays empty."""
        return () if self._fast_path is None else self._fast_path.native_clients()

    def cancel_check_if_empty(self, clients: Sequence[NativeClient]) -> None:
        """Take an empty set of `native_clients` out of the timer wheel, until it gets a client."""
        if self._fast_path is not None and math.isfinite(at := self._fast_path.take_check(clients)):
            self.deadlines.forget(cast("Expiring", clients), tick_of(at))

    def leave_fast_path(self, fd: int) -> None:
        """Let the handler of `fd` continue the exchange that is in progress on the fast path."""
        assert self._fast_path is not None
        self._fast_path.leave(fd)

    def check_fast_path(self, fd: int, now: float) -> float:
        """Check the exchanges of the client at `fd` on the fast path; see `FastPath.check`."""
        assert self._fast_path is not None
        return self._fast_path.check(fd, now)

    def __len__(self) -> int:
        """Return the number of registered descriptors."""
        # Trio's own descriptor, which is registered during direct polling, does not count.
        return max(0, len(self._handlers) - self._poll.is_polling_directly)

    def register(self, fd: int, handler: Handler, interest: int = READ) -> None:
        """Call `handler` when `fd` is ready for `interest`, or is broken.

        This replaces any earlier handler of `fd`.

        Args:
            fd: the descriptor, which the caller still owns.
            interest: `READ`, `WRITE` or both; 0 to learn only of errors and hang-ups (`BROKEN`).
        """
        if fd in self._handlers:
            self._epoll.modify(fd, _with_rdhup(interest))
        else:
            self._epoll.register(fd, _with_rdhup(interest))
        # Any events of the current batch are older than this handler.
        self._deliverable_events[fd] = 0
        self._handlers[fd] = handler

    def hand_over(self, fd: int, handler: Handler) -> None:
        """Give the events of a registered descriptor to another handler."""
        self._handlers[fd] = handler

    def watch(self, fd: int, interest: int) -> None:
        """Change the events that a registered descriptor is watched for; 0 leaves `BROKEN`."""
        self._epoll.modify(fd, _with_rdhup(interest))
        # The mask -1 stands for all events.
        self._deliverable_events[fd] = self._deliverable_events.get(fd, -1) & (interest | BROKEN)

    def unregister(self, fd: int) -> None:
        """Forget a descriptor, before its socket is closed. Unknown ones are ignored."""
        if self._handlers.pop(fd, None) is not None:
            try:  # noqa: SIM105 - `suppress` would take as long as the system call
                self._epoll.unregister(fd)
            except OSError:
                pass

    def schedule(self, subject: Expiring, at: float) -> int:
        """Check the time-outs of `subject` at `at`, on the clock of `now`.

        Returns:
            The bucket of the timer wheel (its tick), for `deadlines.forget`.
        """
        tick = self.deadlines.add(subject, at)
        if self._sleep_scope is not None:
            self._sleep_scope.deadline = self.deadlines.next_at
        return tick

    def reschedule(self, subject: Expiring, at: float, old_at: float) -> None:
        """Like `schedule`, but cancel the check that was planned for `old_at` (inf: none)."""
        tick = self.schedule(subject, at)
        if math.isfinite(old_at) and tick_of(old_at) != tick:
            self.deadlines.forget(subject, tick_of(old_at))

    def schedule_exactly(self, subject: Expiring, at: float) -> None:
        """Like `schedule`, but without rounding up to a tick; see `Deadlines.add_exact`."""
        self.deadlines.add_exact(subject, at)
        if self._sleep_scope is not None:
            self._sleep_scope.deadline = self.deadlines.next_at

    def call_after_batch(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, after the events of this batch or the next.

        If it raises, its owner is aborted like that of a `Handler`.
        """
        self._after_batch.append(callback)
        if self._sleep_scope is not None:
            self._sleep_scope.cancel()

    def for_each_in_batches[A: Abortable](
        self, subjects: Iterable[A], action: Callable[[A], None]
    ) -> None:
        """Call `action` for each of `subjects`, without stalling the process if there are many.

        The first `HANG_UPS_PER_BATCH_MAX` calls are made at once, the others by the `scheduler`
        after later batches. If `action` raises for an object, that object is aborted.
        """
        remaining = deque(subjects)

        def act_on_next() -> None:
            subject = remaining.popleft()
            try:
                action(subject)
            except Exception:
                abort_after_bug(subject)

        def scheduled_step() -> None:
            act_on_next()
            if remaining:
                self.scheduler.enqueue(scheduled_step, Stage.IN_PROGRESS)

        for _ in range(min(HANG_UPS_PER_BATCH_MAX, len(remaining))):
            act_on_next()
        if remaining:
            self.scheduler.enqueue(scheduled_step, Stage.IN_PROGRESS)

    def update_time(self) -> None:
        """Update `now`, for a task that has waited and continues with a connection."""
        self.now = trio.current_time()

    def close(self) -> None:
        """Release the reactor's own descriptors; registered sockets stay open."""
        self._handlers.clear()
        self.scheduler.close()
        self._epoll.close()
        self.pipe.close()

    async def run(self) -> None:
        """Serve until cancelled; a callback that raises is logged and its descriptor dropped.

        Each round handles one batch, and then decides whether to yield to trio. Yielding costs as
        much as many events, but no other task runs without it.
        """
        yielded_at = -math.inf
        with self._poll as poll:
            # Trio has no work before this time, so the reactor may block in epoll until then.
            trio_idle_until = poll.trio_idle_until(self.now)
            while not self._epoll.closed:
                handled_count = self._serve(trio_idle_until)
                trio_idle_until = min(poll.trio_idle_until(self.now), yielded_at + WAIT_S_MAX)
                is_busy = handled_count >= BUSY_EVENTS_MIN or self._after_batch
                if is_busy and self.now < yielded_at + YIELD_S_MAX:
                    # More work is likely to be ready, and the tasks have only just run.
                    continue
                is_batch_long = handled_count >= LARGE_BATCH_EVENTS_MIN or self._were_alarms_slow
                if is_batch_long or (not self.scheduler.is_idle and self.now >= trio_idle_until):
                    # Many events, slow alarms or scheduled work make batches long. With only one
                    # step after each batch, the tasks would starve.
                    await self._let_tasks_run(poll)
                elif self.now < trio_idle_until:
                    # Trio has no work, so a pass of its loop would be wasted.
                    continue
                elif poll.can_poll_directly:
                    # No reactor polls directly yet, and that is cheaper than sleeping in trio.
                    await poll.start_polling_directly()
                elif handled_count or poll.is_polling_directly:
                    # Give trio one pass, but do not sleep there: more events may be ready, and a
                    # reactor that polls directly does its waiting in `_serve`.
                    await poll.checkpoint()
                else:
                    # The reactor is idle and cannot poll directly, so trio has to wake it.
                    await self._sleep()
                yielded_at = self.now
                trio_idle_until = min(poll.trio_idle_until(self.now), yielded_at + WAIT_S_MAX)

    async def _let_tasks_run(self, poll: DirectPoll) -> None:
        """Yield to trio once. After a long batch, let ready tasks run for up to as long."""
        began_at = trio.current_time()
        batch_s = began_at - self.now
        tasks_s_max = SLOW_ALARMS_S if self._were_alarms_slow else TASKS_S_MAX
        self._were_alarms_slow = False
        await poll.checkpoint()
        if batch_s > YIELD_S_MAX:
            until = began_at + min(batch_s, tasks_s_max)
            while poll.ready_tasks and trio.current_time() < until:
                await poll.checkpoint()

    def _serve(self, until: float) -> int:
        """Handle one batch, waiting for events until the time `until` at the latest.

        Then run the time-outs and alarms that are due, and the callbacks of `call_after_batch`.

        Returns:
            The number of events plus the number of those callbacks.
        """
        poll = self._poll
        if self._after_batch:
            until = -math.inf  # Callbacks are pending, so do not wait.
        else:
            until = min(until, self.deadlines.next_at, poll.alarms.next_at)
            if self.on_next_event is not None and until > self.now:
                # Wait here, because the C loop does not return for events that it handles itself.
                self._epoll.poll(max(0.0, until - trio.current_time()), 1)
                until = self.now

        may_block = until > self.now
        if self._fast_path is not None:
            event_count = self._serve_in_c(self._fast_path, until)
            hang_up_count = self._fast_path.ends
        else:
            self._deliverable_events.clear()
            wait_s = max(0.0, until - trio.current_time()) if may_block else 0
            events = self._epoll.poll(wait_s, BATCH_EVENTS_MAX)
            self.batch += 1
            self.now = trio.current_time()
            hang_up_count = self._dispatch_events(events)
            event_count = len(events)
        if may_block and not event_count and self.now > until + OVERSLEPT_S:
            # The process may have been stopped. Read what has arrived before any time-out fires.
            return self._serve(-math.inf)

        if self.on_next_event is not None and (event_count or self.now >= self.deadlines.next_at):
            callback = self.on_next_event
            self.on_next_event = None
            try:
                callback()
            except Exception:
                abort_callback_owner(callback)

        if self.now >= self.deadlines.next_at:
            handled_until = self._update_handled_until(event_count, hang_up_count)
            if handled_until >= self.deadlines.next_at:
                self.deadlines.expire(handled_until)

        if poll.trio_has_events:
            # The event of trio's own descriptor is not a connection's.
            event_count = max(0, event_count - 1)
        self.events = event_count
        if self.now >= poll.alarms.next_at:
            self._were_alarms_slow = poll.alarms.fire_due(self.now) > SLOW_ALARMS_S
        if self._after_batch:
            return event_count + self._call_after_batch()
        return event_count

    def _update_handled_until(self, event_count: int, hang_up_count: int) -> float:
        """Return the time before which all events have been handled, as known after a batch.

        A batch that is not full leaves no event behind, so the result is now. If more events are
        ready than fit into a batch, the kernel reports the descriptors round-robin. So once as many
        events have been handled as there are descriptors, none is left that was ready when the
        count began.

        Args:
            event_count: the number of events in the batch.
            hang_up_count: how many hang-ups the batch has handled.
        """
        if event_count < BATCH_EVENTS_MAX and hang_up_count < HANG_UPS_PER_BATCH_MAX:
            self._events_to_handle = 0
            self._handled_until = self.now
            return self._handled_until
        if self._events_to_handle <= 0:  # Begin a new count.
            self._events_to_handle = len(self._handlers)
            self._count_began_at = self.now
        if hang_up_count == HANG_UPS_PER_BATCH_MAX:
            # Further hang-ups may have been skipped, so `event_count` overstates what was handled.
            # Count only the closed connections, each of which may have taken several events.
            self._events_to_handle -= HANG_UPS_PER_BATCH_MAX // EVENTS_PER_CLOSE
        else:
            self._events_to_handle -= event_count
        if self._events_to_handle <= 0:
            self._handled_until = self._count_began_at
        return self._handled_until

    def _serve_in_c(self, fast_path: FastPath, until: float) -> int:
        """Let the C loop handle a batch; if a handler raises, abort its owner and continue."""
        while True:
            try:
                return fast_path.serve(until)
            except Exception:
                assert fast_path.failed is not None
                self._abort_after_bug(*fast_path.failed)
                until = -math.inf  # Finish the interrupted batch without waiting for more events.

    def _dispatch_events(self, events: list[tuple[int, int]]) -> int:
        """Call the handlers of a batch; return how many hang-ups were handled."""
        handlers = self._handlers
        deliverable = self._deliverable_events
        hang_ups_left = HANG_UPS_PER_BATCH_MAX
        for fd, event in events:
            if event & HANG_UP_EVENTS:
                if not hang_ups_left:
                    continue  # The kernel reports it again in a later batch.
                hang_ups_left -= 1
                event = _without_rdhup(event)
            handler = handlers.get(fd)
            if handler is None:
                continue  # It was closed in this batch.
            if fd in deliverable:
                event &= deliverable[fd]
                if not event:
                    continue  # An earlier handler of this batch has changed what is watched.
            try:
                handler(event)
            except Exception:
                self._abort_after_bug(fd, handler)
        return HANG_UPS_PER_BATCH_MAX - hang_ups_left

    def _call_after_batch(self) -> int:
        """Call the callbacks that `call_after_batch` has queued; return their number."""
        callbacks = self._after_batch.copy()
        self._after_batch.clear()
        for callback in callbacks:
            try:
                callback()
            except Exception:
                abort_callback_owner(callback)
        return len(callbacks)

    async def _sleep(self) -> None:
        """Wait for an event, a time-out, or a call that `call_after_batch` has asked for."""
        with trio.CancelScope(deadline=self.deadlines.next_at) as self._sleep_scope:
            await trio.lowlevel.wait_readable(self._epoll.fileno())
        self._sleep_scope = None

    def _abort_after_bug(self, fd: int, handler: Handler) -> None:
        self.unregister(fd)
        abort_callback_owner(handler)


def _with_rdhup(interest: int) -> int:
    """Add EPOLLRDHUP for a reader, so that an ending connection is known before it is read."""
    return interest | select.EPOLLRDHUP if interest & READ else interest


def _without_rdhup(event: int) -> int:
    """Hide EPOLLRDHUP from a handler that reads: it will reach the end of the stream itself."""
    return event & ~select.EPOLLRDHUP if event & READ else event
