"""Serves one client of a UDP listener: chooses its backend, and forwards its datagrams.

A flow is the traffic of one client address and port. It has its own socket to the backend, and is
in one of these states:

    deciding  a pool and a backend are chosen by the client's address; for a new sticky session,
              the cluster has to agree; `_sock` is None, and datagrams are buffered
              → open (a backend is known), held (without a socket, as the backend has no route),
              closed (no backend is available)
    open      datagrams are forwarded immediately, once the backlog has been sent
              → held (the backend's port is closed, or has no route), deciding (it has failed
              otherwise, or accepts the flow no longer), closed
    held      the backend may be restarting; the socket stays, and datagrams are buffered
              → open (it is back), deciding (it is not), closed

A claim asks the cluster to agree on a pin. A flow that has to wait for that, or whose backend
fails, follows `Dispatch`, the state machine for retries and failover. A `Decision` names the chosen
backend, with the session's rule, key and pin. A split divides a listener's sessions among several
pools. A backend with several IP addresses has an endpoint for each, and is the `configured_backend`
of those.

When a flow leaves a backend, it records an outcome for that backend's health: `UNREACHED` is a
failure, and `UNUSED` says nothing.

If the C fast path is compiled, it takes over an open flow after the flow's claim or its next
datagram; see `udp_plan`.

Flows without a sticky rule are held only if nothing but backup backends is left. A held flow keeps
its datagrams in a `Backlog`, while the listener probes the port with empty datagrams. If a backend
on another machine does not answer those, the wait lasts up to 2.4 s longer than the restart. The
node sends a flow's latest datagram again if it was refused and has at most 4 KiB. Datagrams that
the backend had not read yet, or that were on their way with the refused one, are lost.
"""

import errno
import math
import socket
from collections.abc import Collection, Container, Sequence
from copy import copy
from typing import Any, NamedTuple, Protocol

import trio

from meshlb.config.schema.listener import TimeoutSettings
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    CLAIM,
    CONNECT,
    REFUSE,
    UDP_FLOW,
    CurrentRoute,
    Dispatch,
)
from meshlb.core.affinity.split import Split
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy
from meshlb.counters import AT_LISTENER, ListenerCounters, ProxyCounters
from meshlb.errors import UpstreamError
from meshlb.model import Address, BackendName, PoolName
from meshlb.net.containment import Contained, run_or_abort
from meshlb.net.reactor import READ, Reactor
from meshlb.net.sockets.connecting import NO_ROUTE_ERRNOS, lacks_route
from meshlb.net.sockets.tcp import is_ip
from meshlb.net.sockets.transparent import TransparentHeaders, send_transparently
from meshlb.net.sockets.udp import (
    DROPS_MODULUS,
    Ancillary,
    Source,
    dropped_by_kernel,
    first_address,
    is_mapped,
    reply_source_host,
)
from meshlb.outcomes import GAVE_UP_AFTER_S, STILL_WAITING_AFTER_S, Reason
from meshlb.proxy.admission.access_policy import AccessPolicy
from meshlb.proxy.admission.client_register import ListenerClients
from meshlb.proxy.context.listener_context import RECHECK_S_MAX, ListenerContext
from meshlb.proxy.listeners.pool_choice import agree_on_pool, choose_pool_locally, current_route_of
from meshlb.proxy.listeners.udp_backlog import (
    UNPACED_DATAGRAMS_MAX,
    Backlog,
    BacklogBuffer,
    BacklogPacer,
)
from meshlb.proxy.listeners.udp_ports import FlowPorts
from meshlb.proxy.listeners.udp_transparency import TransparentSender
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.tunnel.backend_closing import IsLeaving
from meshlb.tunnel.registry import RENEWALS_PER_TTL
from meshlb.upstream.backend import Backend
from meshlb.upstream.discovery.endpoint_affinity import best_endpoints
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.health.prober import ProbeTarget
from meshlb.upstream.outcome import UNREACHED, UNUSED, BackendOutcome, HealthSignal
from meshlb.upstream.pool import Pool

RESENDABLE_BYTES_MAX = 4_096
"""A flow keeps its latest datagram up to this size, to send it again if the backend refuses it.

DNS, RADIUS and usual log lines fit. Larger ones would cost too much memory, and are lost.
"""

COUNT_SERVED_EVERY_S = 0.1
"""A flow with replies is counted as served at most this often, which keeps a busy one fast."""

REPLIES_PER_EVENT_MAX = 32
DRAIN_QUIET_S = 1.0
"""A flow that has been silent for this long does not delay a drain."""

HandedOverFlow = tuple[dict[str, Any], socket.socket | None]
"""A flow as an upgrade passes it to the next process: its state, and its backend socket if any."""


class FlowState(NamedTuple):
    """The state of a flow, as it passes between the C code and Python.

    Times are on the reactor's clock. "Received" and "sent" are seen from the client's side of the
    proxy: datagrams are received from the client, and replies are sent to it.
    """

    decision: Decision[Backend]
    last_datagram: bytes | bytearray | None
    """The latest datagram of the client, if it has no reply yet; see `RESENDABLE_BYTES_MAX`."""
    fd: int
    """The socket towards the backend; -1 if there is none."""
    began_at: float
    check_at: float
    """The time of the next check of its time-outs."""
    progress_at: float
    """When the last datagram passed, in either direction."""
    unanswered_since: float
    """When the client's oldest unanswered datagram came; 0 if there is none."""
    served_at: float
    """When the flow was last counted as served; see `COUNT_SERVED_EVERY_S`."""
    recheck_s: float
    """The interval between the checks of its time-outs."""
    received: int
    received_bytes: int
    sent: int
    sent_bytes: int
    counted_drops: int
    """The kernel's count of replies dropped at `fd`, as far as the metrics include them."""


def log_flow(
    context: ListenerContext,
    source: Source,
    state: FlowState,
    pool: Pool | None,
    backend: Backend | None,
    ended_by: EndedBy,
    failure: Reason | None = None,
) -> None:
    """Write the access-log line of a flow that has just ended."""
    line = ConnectionLine(
        "UDP",
        source[0],
        ended_by,
        duration_s=trio.current_time() - state.began_at,
        sent_bytes=state.sent_bytes,
        received_bytes=state.received_bytes,
        pool=None if pool is None else pool.name,
        backend=None if backend is None else backend.name,
        key=state.decision.key,
        failure=failure,
        counts=(("datagrams", state.sent), ("received_datagrams", state.received)),
    )
    context.recorder.connection_log.write(line)


def is_rolled_back(pools: ListenerPools, pool: Pool) -> bool:
    """Return whether an operator has overridden a split so that sessions leave `pool`.

    `pools.target` is the pool or the split to which the listener sends its clients.
    """
    split = pools.target
    return isinstance(split, Split) and pool in split.pools and split.loses_sessions(pool)


def is_diverted(decision: Decision[Backend], backend: Backend) -> bool:
    """Return whether a flow went to `backend` although its pin named another one."""
    return decision.pin is not None and decision.pin.backend != backend.configured_backend.name


def _pinned_backend(listener: FlowListener, pool: Pool, client: bytes) -> Backend | None:
    """Return the backend to which `client` is pinned now, if that is usable."""
    session = pool.chooser.sessions.find(None, client, listener.context.table_now)
    pinned = pool.backends.get(session.pin.backend) if session and session.pin else None
    return pinned if pinned is not None and pinned.accepts_pinned else None


def _endpoints_of(backend: Backend) -> Sequence[Backend]:
    """Return the best endpoints (IP addresses) of a backend; if it has none, the backend itself."""
    return best_endpoints(backend) or [backend]


def may_leave_fallback(
    listener: FlowListener, pool: Pool, fallback: Backend, client: bytes
) -> bool:
    """Return whether `client` can leave a fallback backend for its pinned one, or a preferred one.

    A fallback, or stand-in, is a backend with `sticky = false`, or one to which the flow
    `is_diverted` from its pinned backend.
    """
    configured_backend = fallback.configured_backend
    if (pinned := _pinned_backend(listener, pool, client)) is not None:
        usable = [
            candidate
            for candidate in _endpoints_of(pinned)
            if candidate not in listener.closed_ports
        ]
        if configured_backend.is_sticky:
            # The fallback serves the client fully, so do not risk a port that may still be closed.
            usable = [candidate for candidate in usable if not candidate.udp_port.may_still_refuse]
        return pinned is not configured_backend and bool(usable)

    if configured_backend.is_sticky:
        return False
    # The first part of `precedence` is the backend's `backup` number; lower ones are preferred.
    backup_number = configured_backend.precedence[0]
    return any(
        candidate.accepts_new and candidate.precedence[0] < backup_number
        for candidate in pool.backends.values()
    )


class FlowListener(Protocol):
    """The part of a `UdpListener` that its flows use.

    Attributes:
        buffer: the buffer into which datagrams are read, one at a time.
        closed_ports: the backends that refuse datagrams, each with the flows that are held for it.
        ports: opens the sockets to backends, and avoids local ports that were closed recently.
        recheck_s: how often a flow without a backend is checked for time-outs.
        transparent: sends datagrams with the client's address as their source.
    """

    backlogs: BacklogBuffer
    buffer: bytearray
    clients: ListenerClients
    closed_ports: dict[Backend, dict[UdpFlow, None]]
    context: ListenerContext
    counters: ProxyCounters
    listener_counters: ListenerCounters
    pacer: BacklogPacer
    pools: ListenerPools
    ports: FlowPorts
    reactor: Reactor
    recheck_s: float
    timeouts: TimeoutSettings
    transparent: TransparentSender

    def reply(self, source: Source, reply_ancillary: Ancillary, size: int) -> None: ...
    def watch_port(self, pool: Pool, backend: Backend) -> None: ...
    def plan_for(self, pool: Pool, backend: Backend) -> object: ...
    def count_dropped(self, reason: str, datagrams: int = 1) -> None: ...
    def forget(self, flow: UdpFlow) -> None: ...


class UdpFlow:
    """One client of a `UdpListener`, with its socket to a backend.

    Attributes:
        key: the flow's key in the listener's table.
        source: the client's address and port.
        progress_at: monotonic seconds of the last datagram in either direction.
    """

    __slots__ = (
        "_backend",
        "_backlog",
        "_began_at",
        "_cancel_scope",
        "_check_at",
        "_client",
        "_counted_bytes",
        "_counted_drops",
        "_datagrams_received",
        "_decision",
        "_dispatch",
        "_failed_endpoints",
        "_is_deciding",
        "_is_held",
        "_labels",
        "_last_datagram",
        "_listener",
        "_outcome_if_hold_fails",
        "_pool",
        "_received_bytes",
        "_replies_sent",
        "_reply_ancillary",
        "_sent_bytes",
        "_served_at",
        "_sock",
        "_target",
        "_tick",
        "_transparent_headers",
        "_unanswered_since",
        "closed",
        "key",
        "progress_at",
        "source",
    )

    def __init__(
        self,
        listener: FlowListener,
        key: object,
        source: Source,
        reply_ancillary: Ancillary,
        check_at: float | None = None,
    ) -> None:
        """Start the flow of the client at `source`, identified by `key`.

        Args:
            reply_ancillary: the ancillary data for `sendmsg` that sets a reply's source address.
            check_at: when its time-outs are first checked; None for the default.
        """
        self._listener = listener
        self._reply_ancillary = reply_ancillary
        self._client = source[0].encode()
        self._decision: Decision[Backend] = Decision(None)
        self._backend: Backend | None = None
        self._is_deciding = False
        self._labels = AT_LISTENER
        """The metric labels for the flow's outcomes; they name its pool and backend once known."""
        self._unanswered_since = 0.0
        """When the client's oldest unanswered datagram came; 0 if there is none."""
        self._served_at = -math.inf
        """When a reply of the current backend was last counted; see `COUNT_SERVED_EVERY_S`."""
        self._dispatch: Dispatch[Pool, Backend] | None = None
        """The state of retries; created when needed, and dropped when failures are forgotten."""
        self._failed_endpoints: list[Backend] = []
        self._cancel_scope: trio.CancelScope | None = None
        self._sock: socket.socket | None = None
        self._backlog = Backlog(listener.backlogs)
        self._counted_drops = 0
        """The kernel's count of replies dropped at `_sock`, as far as the metrics include them."""
        self._last_datagram: bytearray | None = None
        """The datagram sent last, kept until a reply comes, in case the backend refuses it."""
        self._transparent_headers: TransparentHeaders | None = None
        """The header fields for sending from the client's address, in a pool with `transparent`."""
        self._is_held = False
        """Whether the flow buffers its datagrams until the backend's port opens again."""
        self._outcome_if_hold_fails = UNREACHED
        """The outcome to record for the backend if the flow is held and the port stays closed."""
        self._pool: Pool | None = None
        self._target = listener.pools.target
        """The listener's pool or split when the flow last chose a pool; a reload may replace it."""
        # These count the datagrams received from the client, and the replies sent to it.
        self._datagrams_received = self._received_bytes = self._replies_sent = self._sent_bytes = 0
        self._counted_bytes = (0, 0)
        """The received and the sent bytes that the metrics already include."""
        self.closed = False
        self.key = key
        self.source = source
        self._began_at = self.progress_at = listener.reactor.now
        self._check_at = check_at or self.progress_at + min(
            listener.recheck_s, STILL_WAITING_AFTER_S
        )
        self._tick = listener.reactor.schedule(self, self._check_at)
        """The reactor's tick of the first check, which is needed to cancel that check."""

    # Datagrams from the client

    def forward(
        self, datagram: bytearray, choice: tuple[Pool, Decision[Backend]] | None = None
    ) -> None:
        """Forward a datagram of the client, choosing a backend first if the flow has none.

        For the first datagram, the caller may pass a `choice` of pool and backend that it has
        already made.
        """
        self._count_received(datagram)
        # Leave a backend that no longer takes even its pinned clients, for example because it is
        # down, in maintenance, cut off by a failover, or removed.
        if self._backend is not None and not self._backend.accepts_pinned:
            self._leave_backend()
        self._send_or_buffer(datagram)
        if choice is not None:
            self._follow_decision(*choice)
        elif self._backend is None and not self._is_deciding:
            self._choose_from_scratch()

    def _count_received(self, datagram: bytearray) -> None:
        now = self.progress_at = self._listener.reactor.now
        self._datagrams_received += 1
        self._received_bytes += len(datagram)
        if not self._unanswered_since:
            self._unanswered_since = now
        elif now - self._unanswered_since >= STILL_WAITING_AFTER_S:
            self._count_outcome(Reason.UNANSWERED)

    def _count_outcome(self, reason: Reason) -> None:
        """Count one outcome for the client's datagrams since the previous outcome.

        UDP has no requests, so the metrics count such a series of datagrams as one.
        """
        self._unanswered_since = 0.0
        self._listener.listener_counters.count(reason, self._labels)

    def _count_bytes(self) -> None:
        """Add the bytes relayed since the last call to the backend's metrics."""
        if self._backend is not None:
            counted_received, counted_sent = self._counted_bytes
            self._counted_bytes = received, sent = self._received_bytes, self._sent_bytes
            self._listener.clients.count_bytes(
                self._backend.configured_backend, received - counted_received, sent - counted_sent
            )

    def _send_or_buffer(self, datagram: bytearray) -> None:
        """Send a datagram, or buffer it until it can be sent."""
        if self._sock is None or self._is_held:
            self._enqueue(datagram)
        elif self._backlog.size_bytes:
            # Keep the order, and send one datagram for each new one, so that the backlog shrinks.
            oldest = self._backlog.take_oldest()
            self._enqueue(datagram)
            self._send_next(oldest)
        else:
            self._send_next(datagram)

    def _send_next(self, datagram: bytearray) -> None:
        """Send the next datagram of an open flow, or put it back if the port is closed."""
        assert self._sock is not None
        listener = self._listener
        if listener.closed_ports and self._backend in listener.closed_ports:
            # The port is already known to be closed, so this flow has no failure of its own to
            # report.
            self._enqueue(datagram, at_front=True)
            self._hold_or_redispatch(UNUSED)
            return
        try:
            self._send(self._sock, datagram)
        except ConnectionRefusedError as error:
            # The error belongs to an earlier datagram; this one has not been sent.
            self._enqueue(datagram, at_front=True)
            self.on_error(error)
        except OSError as error:
            if error.errno in NO_ROUTE_ERRNOS and lacks_route(
                Address(*self._sock.getpeername()[:2])
            ):
                self._enqueue(datagram, at_front=True)
                self._wait_for_route()
            else:
                # The queue is full, or the datagram too long; networks lose datagrams, too.
                listener.count_dropped("unsent")
        else:
            listener.counters.relayed_up_bytes += len(datagram)

    def _send(self, sock: socket.socket, datagram: bytearray) -> None:
        """Send a datagram through `sock`, or from the client's address in a `transparent` pool."""
        if self._current_pool.settings.transparent:
            sender = self._listener.transparent
            if self._transparent_headers is None or sender.sock is None:
                self._transparent_headers = sender.envelope_for(self.source, sock.getpeername())
            if self._transparent_headers is not None and sender.sock is not None:
                send_transparently(sender.sock, self._transparent_headers, datagram)
                return
        sock.send(datagram)
        self._last_datagram = datagram if len(datagram) <= RESENDABLE_BYTES_MAX else None

    def _enqueue(self, datagram: bytearray, *, at_front: bool = False) -> None:
        """Add a datagram to the backlog, with `at_front` at its front; or count it as dropped."""
        if self.closed:
            self._listener.count_dropped("no-backend")
        elif self._replies_sent and len(self._backlog) >= UNPACED_DATAGRAMS_MAX:
            # A flow with replies is interactive, and a long backlog would only delay it.
            self._listener.count_dropped("waiting")
        else:
            self._backlog.add(datagram, at_front=at_front)

    def _send_backlog(self) -> None:
        """Begin to send the backlog.

        A flow that has had replies sends it at once. Any other flow sends one datagram, and leaves
        the rest to the listener's `BacklogPacer`.
        """
        for _ in range(UNPACED_DATAGRAMS_MAX if self._replies_sent else 1):
            if not self._backlog or self._sock is None or self._is_held:
                break
            self._send_next(self._backlog.take_oldest())
        if self._backlog and self._backend is not None:
            self._listener.pacer.add(self, self._backend)

    def has_backlog_for(self, backend: Backend) -> bool:
        """Return whether the flow is open to `backend`, and has buffered datagrams for it."""
        return self._backend is backend and not self._is_held and bool(self._backlog)

    def send_oldest(self) -> int:
        """Send the oldest buffered datagram; return its size, or 0 if the flow has to move."""
        assert self._backend is not None
        self.progress_at = self._listener.reactor.now
        if not self._backend.accepts_pinned:
            self._leave_backend()
            self._choose_from_scratch()
            return 0
        datagram = self._backlog.take_oldest()
        self._send_next(datagram)
        return len(datagram)

    def flush(self) -> None:
        """Send as much of the backlog as a backend can take at once, and drop the rest.

        This is for a flow that is about to end.
        """
        if self._sock is None or self._is_held:
            return
        datagrams = self._backlog.take_all()
        self._listener.count_dropped("waiting", len(datagrams[UNPACED_DATAGRAMS_MAX:]))
        for datagram in datagrams[:UNPACED_DATAGRAMS_MAX]:
            try:
                self._send(self._sock, datagram)
            except OSError:
                self._listener.count_dropped("unsent")
            else:
                self._listener.counters.relayed_up_bytes += len(datagram)

    # Choosing a backend

    def _choose_from_scratch(self) -> None:
        """Choose a pool and a backend from scratch, regardless of earlier failures."""
        self._forget_failures()
        self._choose_pool()

    def _forget_failures(self) -> None:
        self._dispatch = None
        self._failed_endpoints.clear()

    def _ensure_dispatch(self) -> Dispatch[Pool, Backend]:
        if self._dispatch is None:
            self._dispatch = Dispatch(UDP_FLOW, self._current_route)
        return self._dispatch

    def _current_route(self) -> CurrentRoute[Pool]:
        return current_route_of(self._listener.pools.target, previous_target=self._target)

    def _take_step(self, dispatch: Dispatch[Pool, Backend]) -> None:
        """Carry out the step that `dispatch` asks for: claim, connect, give up or choose a pool."""
        if dispatch.step is CLAIM:
            # `on_claimed` is called when the cluster has answered.
            dispatch.pool.connector.claim_soon(self._decision, self)
        elif dispatch.step is CONNECT:
            self._connect()
        elif dispatch.step is REFUSE:
            self._give_up(dispatch.error.outcome)
        else:
            self._failed_endpoints.clear()
            self._choose_pool(dispatch.failed_pools)

    def _choose_pool(self, failed_pools: tuple[Pool, ...] = ()) -> None:
        """Choose a pool, avoiding `failed_pools`, and then a backend in it."""
        context = self._listener.context
        context.reactor.update_time()
        self._is_deciding = True
        self._target = self._listener.pools.target
        pool = choose_pool_locally(context, self._target, self._client, failed_pools)
        if pool is None:  # The cluster has to agree on a pool of the split, which takes a task.
            context.nursery.start_soon(
                run_or_abort, self, self._agree_on_pool, self._ensure_dispatch()
            )
        else:
            self._choose_backend(pool)

    async def _agree_on_pool(self, dispatch: Dispatch[Pool, Backend]) -> None:
        self._target = self._listener.pools.target
        with trio.CancelScope() as self._cancel_scope:
            pool = await agree_on_pool(self._listener.context, self._target, self._client, dispatch)
            if self.closed:
                return
            if pool is None:
                self._take_step(dispatch)
            else:
                self._choose_backend(pool)

    def _choose_backend(self, pool: Pool) -> None:
        """Choose a backend in `pool`, count that decision, and act on it."""
        # None stands for the HTTP request, and `table_now` is the time by which pins expire.
        decision = pool.chooser.route(None, self._client, self._listener.context.table_now)
        if decision.pin is not None:
            self._listener.counters.pins_hit += 1
        # The pool counts new flows only, and not one that moves between its backends.
        if self._pool is None or self._pool.name != pool.name:
            pool.connector.meter.count(decision)
        self._follow_decision(pool, decision)

    def _follow_decision(self, pool: Pool, decision: Decision[Backend]) -> None:
        """Act on `decision`: connect to its backend, or let the dispatch say what comes first."""
        self._is_deciding = True
        self._pool = pool
        self._decision = decision
        # In the usual case, without a claim or an earlier failure, no dispatch is needed.
        if decision.backend is not None and self._dispatch is None:
            self._connect()
        else:
            self._take_step(self._dispatch_in(pool))

    def _dispatch_in(self, pool: Pool) -> Dispatch[Pool, Backend]:
        """Return the flow's dispatch, after setting it to make its attempts in `pool`."""
        dispatch = self._ensure_dispatch()
        if dispatch.has_pool:
            dispatch.pool = pool  # A reload may have replaced it while the flow was open.
        else:
            dispatch.start_in_pool(pool, self._decision)
        return dispatch

    @property
    def _current_pool(self) -> Pool:
        """The chosen pool, or its replacement after a reload."""
        assert self._pool is not None
        return self._listener.pools.by_name.get(self._pool.name, self._pool)

    def on_claimed(self) -> None:
        """Continue with the backend on which the cluster has agreed."""
        if self.closed:
            return
        self._resume(self._ensure_dispatch())

        # Hand the flow over to the C fast path, if it is open now.
        listener = self._listener
        reactor = self._listener.reactor
        pool = self._current_pool
        if self._backend is not None and reactor.fast_path is not None:
            # Cache the decision for the client's next flows. After a failure, do not: the backend
            # may be only a fallback.
            if pool is listener.pools.target and not self._failed_backends:
                listener.context.cache_decision(
                    self._client, pool, copy(self._decision), self._backend
                )
            # Do it later: if the claim was answered at once, its caller still uses this object.
            reactor.call_after_batch(
                lambda: reactor.for_each_in_batches([self], UdpFlow.leave_to_c)
            )

    def _resume(self, dispatch: Dispatch[Pool, Backend]) -> None:
        dispatch.resume()
        self._take_step(dispatch)

    @property
    def _failed_backends(self) -> Collection[BackendName]:
        """The names of the backends in the current pool that have failed this flow."""
        return () if self._dispatch is None else self._dispatch.failed

    def _give_up(self, reason: Reason) -> None:
        """Drop the buffered datagrams and end the flow, because no backend is available.

        `reason` is the outcome to count, unless a backend was tried and has failed.
        """
        self._listener.count_dropped("no-backend", len(self._backlog.take_all()))
        if self._failed_backends:
            if self._unanswered_since:  # Otherwise `_redispatch` has already counted this outcome.
                self._count_outcome(Reason.PORT_UNREACHABLE)
            self.close(EndedBy.BACKEND, Reason.PORT_UNREACHABLE)
        else:
            self._labels = labels_of(self._pool, None)
            self._count_outcome(reason)
            self.close(EndedBy.NODE, reason)

    def _connect(self) -> None:
        """Open a socket to the chosen backend; a host name is first resolved in a task."""
        backend = self._decision.backend
        assert backend is not None
        if is_ip(backend.address.host):
            self._connect_to(backend, backend.address)
        else:
            self._listener.context.nursery.start_soon(
                run_or_abort, self, self._resolve_and_open, backend
            )

    async def _resolve_and_open(self, backend: Backend) -> None:
        """Find the IP address of `backend`, and open the flow's socket to it."""
        try:
            with trio.CancelScope() as self._cancel_scope:
                # The pin names a backend that this node does not know yet. Find out whether it
                # exists, and then decide again.
                if isinstance(backend, UnknownBackend):
                    dispatch = self._dispatch_in(self._current_pool)
                    await dispatch.pool.connector.await_unknown_backend(dispatch, backend)
                    if not self.closed:
                        self._resume(dispatch)
                    return
                try:
                    if backend.endpoints:
                        endpoints = self._current_pool.connector.endpoints
                        found = await endpoints.find(self._decision, self._failed_endpoints)
                        backend = found or backend
                    address = await first_address(backend.address)
                except UpstreamError as error:
                    self._give_up(error.outcome)
                    return
                self._connect_to(backend, address)
        finally:
            self._cancel_scope = None

    def _connect_to(self, backend: Backend, address: Address) -> None:
        """Open the flow's socket to `backend`, whose IP address and port are `address`."""
        try:
            sock = self._listener.ports.open(address)
        except UpstreamError as error:
            if not lacks_route(address):
                self._give_up(error.outcome)
                return
            sock = None
        self._open(backend, sock)

    def _open(self, backend: Backend, sock: socket.socket | None) -> None:
        """Take ownership of `sock`, which is connected to `backend`, and start forwarding.

        `sock` is None if there is no route to the backend.
        """
        if backend.is_cut_off:  # While the flow waited, a failover has forbidden connections to it.
            self.close()
        if self.closed:
            if sock is not None:
                sock.close()
            return
        self._is_deciding = False
        self._sock = sock
        self._backend = backend
        self._labels = labels_of(self._pool, backend)
        backend.enter()  # The flow counts as one of the backend's connections.
        self._listener.reactor.update_time()
        if sock is None:
            self._wait_for_route()
            return
        self._listener.reactor.register(sock.fileno(), self._on_replies, READ)
        self._send_backlog()

    # A backend that fails

    def on_error(self, error: OSError, unsent: bytes | None = None) -> None:
        """Handle an ICMP error, which says that an earlier datagram has not reached the backend.

        `unsent` is a later datagram, which the C code was about to send.
        """
        assert self._backend is not None
        if unsent is not None:
            self._count_received(datagram := bytearray(unsent))
            self._enqueue(datagram)

        # Assume that the error is about the latest datagram, and send that again if it was kept.
        latest = self._last_datagram
        self._last_datagram = None
        if latest is not None:
            self._enqueue(latest, at_front=True)
        else:
            self._listener.count_dropped("unsent")

        if error.errno == errno.EMSGSIZE:
            # The path MTU is smaller than assumed. From now on the kernel fragments the datagrams.
            self._send_backlog()
            # If a router refuses the fragments too, do not retry for ever.
            self._last_datagram = None
        elif isinstance(error, ConnectionRefusedError) and self._backend.accepts_pinned:
            # The machine is there, but the port is closed, so the backend may be restarting.
            assert self._sock is not None
            self._watch_port(self._backend, self._sock)
            self._hold_or_redispatch(UNREACHED)
        else:
            self._backend.udp_port.note_unreachable()
            self._redispatch(UNREACHED)

    def _watch_port(self, backend: Backend, sock: socket.socket) -> None:
        """Record that the backend's port has refused a datagram, and have the listener probe it."""
        port = backend.udp_port
        # The C code reports replies late, so add this flow's latest one first.
        port.replied_at = max(port.replied_at, self._served_at)
        port.note_refusal(sock.getpeername()[0])
        self._listener.watch_port(self._current_pool, backend)

    def _wait_for_route(self) -> None:
        """Treat the backend's port as closed, because this node has no route to it."""
        backend = self._backend
        assert backend is not None
        is_known = backend in self._listener.closed_ports
        backend.udp_port.lacks_route = True
        self._listener.watch_port(self._current_pool, backend)
        self._hold_or_redispatch(UNUSED if is_known else UNREACHED)

    @property
    def _must_protect_tcp_clients(self) -> bool:
        """Whether a closed UDP port must leave the backend's health and its pins as they are.

        That is so if the pool also serves TCP clients, for which the backend may still work, and
        its health check does not use UDP.
        """
        pool = self._current_pool
        return pool.has_tcp_clients and pool.settings.health.protocol != "udp"

    def _hold_or_redispatch(self, outcome: BackendOutcome) -> None:
        """Handle a closed port: hold the flow until it opens, or move to another backend.

        A flow without a sticky rule moves if there is an equally good alternative. `outcome` is
        what is recorded for the backend that it leaves.
        """
        backend = self._backend
        assert backend is not None
        stays_closed = backend.udp_port.stays_closed  # For longer than a restart would take.
        is_closed_now = stays_closed and backend.udp_port.has_just_refused
        # If the pin stays for the sake of TCP clients, each new flow of the client would have to
        # wait again. So a flow with only its first datagram goes to a fallback at once.
        skips_hold = (
            is_closed_now and self._datagrams_received == 1 and self._must_protect_tcp_clients
        )
        # Like a TCP connection, an open flow outlasts a route that is missing for a moment.
        awaits_route = backend.udp_port.lacks_route and self._sock is not None
        may_move = (self._decision.rule is None or skips_hold) and not awaits_route
        # The alternative is an untried address of the same backend, or another backend.
        if may_move and (
            len(self._failed_endpoints) + 1 < len(backend.configured_backend.endpoints)
            or self._current_pool.chooser.balancer.has_alternative(
                backend.configured_backend, self._failed_backends
            )
        ):
            self._redispatch(outcome)
        else:
            self._is_held = True
            self._outcome_if_hold_fails = outcome if stays_closed else UNREACHED
            self._listener.closed_ports[backend][self] = None

    def end_hold(self, backend: Backend, *, has_reopened: bool) -> None:
        """Stop holding the flow: continue at `backend` if its port has reopened, else elsewhere.

        Nothing happens if the flow has left `backend` in the meantime.
        """
        if self._is_held and backend is self._backend:
            self._is_held = False
            self._listener.closed_ports.get(backend, {}).pop(self, None)
            self.progress_at = self._listener.reactor.now  # Restart the idle time-out.
            if not backend.accepts_pinned:  # After a reload, its name may have another address.
                self._leave_backend()
                self._choose_from_scratch()
            elif not has_reopened:
                self._redispatch(self._outcome_if_hold_fails)
            elif self._sock is None:  # There was no route when the flow began.
                self._leave_backend()
                self._is_deciding = True
                self._connect()
            elif self._replies_sent:  # Only the backlog of a flow without replies is paced.
                self._send_backlog()
            else:
                self._listener.pacer.add(self, backend)

    def end_hold_without_route(self, backend: Backend) -> None:
        """Stop holding the flow, but leave its pin, because no backend of its pool has a route."""
        if not self._is_held or backend is not self._backend:
            return
        if self._sock is not None:  # The flow keeps its port, by which the backend knows it.
            self._is_held = False
            self._listener.closed_ports.get(backend, {}).pop(self, None)
            self._listener.count_dropped("unsent", len(self._backlog.take_all()))
            return
        self._leave_backend()
        self._is_deciding = True
        dispatch = self._dispatch_in(self._current_pool)
        error = UpstreamError(502, "there is no route", outcome=Reason.PORT_UNREACHABLE)
        dispatch.on_pool_unreachable(backend, error)
        self._take_step(dispatch)

    def _redispatch(self, outcome: BackendOutcome) -> None:
        """Choose another backend, because this one cannot be reached.

        `outcome` is `UNREACHED`, or `UNUSED` if the port was already known to be closed.
        """
        backend = self._backend
        listener = self._listener
        assert backend is not None
        if outcome is UNREACHED:
            self._count_outcome(Reason.PORT_UNREACHABLE)
            if self._must_protect_tcp_clients:
                # Report the failure, but keep it out of the count for `health.failures`, which
                # would take the backend away from TCP clients too.
                outcome = UNUSED
                backend.configured_backend.on_failure.notify(backend)
        self._leave_backend(outcome)
        if (
            outcome is UNUSED
            and backend.udp_port.stays_closed
            and not self._must_protect_tcp_clients
        ):
            # Unlike `UNREACHED`, this counts as a failure without triggering an early health check.
            backend.record_health_signal(HealthSignal.FAILED)
        self._is_deciding = True
        listener.counters.redispatches += 1
        if self._current_pool.name not in listener.pools.by_name:  # A reload has replaced the pool.
            self._choose_from_scratch()
            return
        # If the backend is one address of a host name, try the name's other addresses first.
        if backend.configured_backend is not backend:
            self._failed_endpoints.append(backend)
            if best_endpoints(backend.configured_backend, self._failed_endpoints):
                self._connect()
                return

        dispatch = self._dispatch_in(self._current_pool)
        error = UpstreamError(502, "the port is unreachable", outcome=Reason.PORT_UNREACHABLE)
        is_pinned = self._decision.pin is not None and backend.accepts_pinned
        if is_pinned and self._must_protect_tcp_clients:
            dispatch.use_stand_in(backend, error)  # Use a fallback, and leave the pin as it is.
        else:
            dispatch.on_unreachable(backend, error)
        self._take_step(dispatch)

    def _leave_backend(self, outcome: BackendOutcome = UNUSED) -> None:
        """Close the socket to the backend, record `outcome` for it, and reset the related state."""
        with Contained("connections"):
            self._count_bytes()
        sock = self._sock
        self._sock = None
        backend = self._backend
        self._backend = None

        if sock is not None:
            self._listener.reactor.unregister(sock.fileno())
            # After one query and its answer, no late reply is expected. In other cases one could
            # reach the next client that gets this local port.
            is_answered_query = self._datagrams_received == self._replies_sent == 1
            if not is_answered_query:
                self._listener.ports.start_cooldown(sock.getsockname()[1])
            sock.close()
        if backend is not None:
            backend.leave(outcome)
            if self._is_held:
                self._listener.closed_ports.get(backend, {}).pop(self, None)

        self._is_held = False
        self._last_datagram = None
        self._served_at = -math.inf  # Replies so far say nothing about the next backend.
        self._transparent_headers = None
        self._counted_drops = 0

    # Datagrams from the backend

    def _on_replies(self, event: int) -> None:
        """Relay a batch of the backend's replies to the client, and then offer the flow to C."""
        listener = self._listener
        sent_before = self._replies_sent
        for _ in range(REPLIES_PER_EVENT_MAX):
            if self._sock is None:
                return
            try:
                size = self._sock.recv_into(listener.buffer)
            except BlockingIOError:
                break
            except OSError as error:
                self.on_error(error)
                return

            now = self.progress_at = listener.reactor.now
            self._unanswered_since = 0.0
            self._last_datagram = None
            self._replies_sent += 1
            self._sent_bytes += size
            if now - self._served_at >= COUNT_SERVED_EVERY_S:
                self._served_at = now
                self._count_outcome(Reason.SERVED)
                if self._backend is not None:
                    self._backend.udp_port.replied_at = now
                self._forget_failures()
            # A reply ends the backend's series of failures.
            if self._backend is not None and self._backend.failures:
                self._backend.record_health_signal(HealthSignal.GOOD)
            listener.reply(self.source, self._reply_ancillary, size)

        # Ask the kernel for drops only after several replies: a single one fills no queue.
        if self._sock is not None and self._replies_sent > sent_before + 1:
            drops_before = self._counted_drops
            self._counted_drops = dropped_by_kernel(self._sock)
            listener.count_dropped("unread", (self._counted_drops - drops_before) % DROPS_MODULUS)
        self.leave_to_c()

    # Time-outs

    def check_deadline(self, now: float) -> float | None:
        """End a silent flow, and postpone the expiry of an active flow's pin.

        Return when to check again, or None if the flow has ended.
        """
        if self.closed:
            return None
        listener = self._listener
        self._count_bytes()
        if self._unanswered_since and now - self._unanswered_since >= GAVE_UP_AFTER_S:
            self._count_outcome(Reason.UNANSWERED)

        idle_timeout_s = DRAIN_QUIET_S if listener.clients.draining else listener.timeouts.idle_s
        if self._is_held or (self._backlog and self._sock is not None):
            self.progress_at = now  # A flow that is held, or sends its backlog, is not idle.
        elif now >= self.progress_at + idle_timeout_s:
            self.close(EndedBy.NODE if listener.clients.draining else EndedBy.TIMEOUT)
            return None
        elif self._backend is not None:
            # A reply does this too, but some backends never reply.
            self._forget_failures()
            pool = self._current_pool
            is_at_fallback = self._is_diverted or not self._backend.configured_backend.is_sticky
            # If the flow ends, the client's next datagram begins a new one, at the better backend.
            if is_rolled_back(listener.pools, pool) or (
                is_at_fallback and may_leave_fallback(listener, pool, self._backend, self._client)
            ):
                self.close()
                return None

        if self._pool is not None:
            self._current_pool.chooser.pins.renew(self._decision, listener.context.table_now)
        self._check_at = min(self.progress_at + idle_timeout_s, now + self._recheck_s)
        return self._check_at

    @property
    def _is_diverted(self) -> bool:
        return self._backend is not None and is_diverted(self._decision, self._backend)

    @property
    def _recheck_s(self) -> float:
        """The interval between checks of the flow, short enough to renew its pin within the TTL."""
        if self._backend is None:
            return self._listener.recheck_s
        rule = self._decision.rule
        return RECHECK_S_MAX if rule is None else min(RECHECK_S_MAX, rule.ttl_s / RENEWALS_PER_TTL)

    # To the C code and back

    @property
    def _state(self) -> FlowState:
        return FlowState(
            self._decision,
            self._last_datagram,
            -1 if self._sock is None else self._sock.fileno(),
            self._began_at,
            self._check_at,
            self.progress_at,
            self._unanswered_since,
            self._served_at,
            self._recheck_s,
            self._datagrams_received,
            self._received_bytes,
            self._replies_sent,
            self._sent_bytes,
            self._counted_drops,
        )

    def leave_to_c(self) -> None:
        """Hand the flow over to the C code, if it is open, and has no backlog or recent failure."""
        listener = self._listener
        sock = self._sock
        backend = self._backend
        fast_path = listener.reactor.fast_path
        if fast_path is None or sock is None or backend is None or self._is_held:
            return
        if (
            self._backlog
            or self._failed_backends
            or self._failed_endpoints
            or (self._dispatch and self._dispatch.failed_pools)
        ):
            return
        # Scheduled work, such as a recheck of access rules, may still refer to this object.
        if listener.clients.draining or not listener.reactor.scheduler.is_idle:
            return

        self._count_bytes()
        plan = listener.plan_for(self._current_pool, backend)
        sticky_client = self._decision.key and self._client  # None without a session key.
        fast_path.own_flow(plan, self.key, sticky_client, self._state)
        # C owns the descriptor now, and the flow still counts as a connection of the backend. So
        # `_clean_up` must release neither.
        sock.detach()
        self._sock = self._backend = None
        self._clean_up()

    def take_from_c(self, pool: Pool, backend: Backend, state: FlowState) -> None:
        """Take over a flow from the C code; it already counts as a connection of `backend`."""
        # The backend and the socket come first, so that `abort` frees them if the rest fails.
        self._pool = pool
        self._backend = backend
        if state.fd >= 0:
            kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
            self._sock = socket.socket(type=kind, proto=0, fileno=state.fd)
        self._labels = labels_of(pool, backend)
        self._decision = copy(state.decision)  # Other flows may share it.
        self._last_datagram = (
            None if state.last_datagram is None else bytearray(state.last_datagram)
        )
        self._began_at = state.began_at
        self.progress_at = state.progress_at
        self._unanswered_since = state.unanswered_since
        self._served_at = state.served_at
        self._datagrams_received = state.received
        self._received_bytes = state.received_bytes
        self._replies_sent = state.sent
        self._sent_bytes = state.sent_bytes
        self._counted_drops = state.counted_drops
        self._counted_bytes = state.received_bytes, state.sent_bytes

        if state.fd < 0:  # The C code has no socket for the flow, so the backend is chosen again.
            self._leave_backend()
        else:
            self._listener.reactor.hand_over(state.fd, self._on_replies)

    # Upgrades

    def release(self) -> HandedOverFlow:
        """End the flow without a log line, so that the next process can continue it in an upgrade.

        Return the state and the socket for that process's `adopt`.
        """
        reactor = self._listener.reactor
        sock = self._sock
        backend = self._backend
        reactor.update_time()
        state = {
            "source": self.source,
            "answering": self._reply_ancillary,
            # A `ProbeTarget` identifies a backend, or one of its addresses, across processes.
            "backend": backend and ProbeTarget.of(backend, self._current_pool),
            "age_s": reactor.now - self._began_at,
            "silent_s": reactor.now - self.progress_at,
            "counts": (
                self._datagrams_received,
                self._received_bytes,
                self._replies_sent,
                self._sent_bytes,
            ),
            "waiting": self._backlog.take_all(),
            "is_held": self._is_held,
            # Whether the backend is known to send replies at all.
            "has_answered": self._served_at > -math.inf
            or (backend is not None and not backend.udp_port.is_one_way),
            "is_diverted": self._is_diverted,
            # The addresses of the pinned backend to which the flow should not return yet.
            "closed_hosts": [
                endpoint.address.host
                for endpoint in self._avoided_endpoints()
                if endpoint in self._listener.closed_ports or endpoint.udp_port.may_still_refuse
            ],
            "unread": self._counted_drops,
        }
        if sock is not None:
            reactor.unregister(sock.fileno())
            self._sock = None
        self._clean_up()
        return state, sock

    def _avoided_endpoints(self) -> Sequence[Backend]:
        """Return the endpoints of the client's pinned backend, if the flow is at a fallback."""
        if not self._is_diverted:
            return ()
        pinned = _pinned_backend(self._listener, self._current_pool, self._client)
        return () if pinned is None else _endpoints_of(pinned)

    def adopt(self, state: dict[str, Any], sock: socket.socket | None, pool: Pool | None) -> None:
        """Continue a flow that the previous process has handed over with `release`.

        The flow stays at its backend if that is still in `pool`, and usable.
        """
        self._began_at -= state["age_s"]
        self.progress_at -= state["silent_s"]
        self._datagrams_received, self._received_bytes, self._replies_sent, self._sent_bytes = (
            state["counts"]
        )
        self._counted_bytes = self._received_bytes, self._sent_bytes
        for datagram in state["waiting"]:
            self._enqueue(bytearray(datagram))
        self.review(self._listener.context.gate.access_policy)  # The rules may differ here.
        if sock is not None:
            # Count the replies that the kernel has dropped during the handover.
            drops = dropped_by_kernel(sock)
            uncounted = (drops - state.get("unread", drops)) % DROPS_MODULUS
            self._listener.count_dropped("unread", uncounted)
            self._adopt_socket(state, sock, pool)
            self._watch_avoided_ports(state.get("closed_hosts", ()))
        if self._backlog and self._sock is None and not self._is_deciding:
            self._choose_from_scratch()

    def _watch_avoided_ports(self, closed_hosts: Container[str]) -> None:
        """Probe the closed ports of the pinned backend, as the previous process did.

        Otherwise the flow would return from its fallback too early.
        """
        for endpoint in self._avoided_endpoints():
            if (host := endpoint.address.host) in closed_hosts:
                if is_ip(host):
                    endpoint.udp_port.note_refusal(host)
                self._listener.watch_port(self._current_pool, endpoint)

    def _adopt_socket(self, state: dict[str, Any], sock: socket.socket, pool: Pool | None) -> None:
        """Continue with a handed-over flow's socket, or close it if its backend is unusable."""
        backend_id = ProbeTarget(*state["backend"])
        # Discovery may have replaced the pool between the handover and now.
        pool = self._listener.pools.by_name.get(PoolName(backend_id.pool), pool)
        if pool is not None and (
            configured_backend := pool.backends.get(BackendName(backend_id.backend))
        ):
            for backend in (configured_backend, *configured_backend.endpoints):
                if backend.accepts_pinned and ProbeTarget.of(backend, pool) == backend_id:
                    self._pool, self._decision = pool, Decision(configured_backend)

                    # The decision is not handed over, so rebuild it from the stick table.
                    now = self._listener.context.table_now
                    if session := pool.chooser.sessions.find(None, self._client, now):
                        self._decision = Decision(
                            configured_backend, session.rule, session.key, session.pin
                        )
                    self._counted_drops = dropped_by_kernel(sock)
                    if is_diverted(self._decision, configured_backend) and not state.get(
                        "is_diverted"
                    ):
                        # The pin has moved since the flow began, which is no reason to end it.
                        # With that pin, the flow would seem to be at a fallback.
                        self._decision.pin = None

                    # The flow's replies may have come from another backend, so `has_answered` is
                    # needed too. Their time is unknown, but it was after the flow began.
                    if self._replies_sent and state.get("has_answered", True):
                        port = backend.udp_port
                        port.replied_at = max(port.replied_at, self._began_at)
                    if state.get("is_held"):
                        self._watch_port(backend, sock)
                    self._open(backend, sock)
                    return
        sock.close()

    # The end

    def review(self, access_policy: AccessPolicy) -> None:
        """End the flow if the access rules in `access_policy` refuse its client."""
        # The listener's socket takes only IPv6, so an IPv4-mapped source is forged.
        if is_mapped(self.source[0]) or not access_policy.allows_address(self._client):
            self._listener.count_dropped("refused", len(self._backlog.take_all()))
            self.close()

    def cut_off(self, backends: Container[Backend]) -> None:
        """End the flow if it is at one of `backends`, which may keep no connections.

        Its buffered datagrams go to another backend.
        """
        backend = self._backend
        if backend is None or backend not in backends:
            return
        if backend.accepts_pinned or not self._is_held:  # Otherwise `end_hold` moves it.
            self.close_or_redispatch()

    def close_or_redispatch(self) -> None:
        """End the flow, or choose its backend again if it is still sending a backlog."""
        if self._backend is not None and self.has_backlog_for(self._backend):
            self._leave_backend()
            self._choose_from_scratch()
        else:
            self.close()

    def has_to_leave(self, backend: Backend, is_leaving: IsLeaving) -> bool:
        """Return whether the flow is open to the draining `backend`, and is selected to leave it.

        `is_leaving` makes that selection, by session key and flow key.
        """
        is_at_backend = self._backend is not None and self._backend.configured_backend is backend
        return is_at_backend and not self._is_held and is_leaving(self._decision.key, self.key)

    @property
    def local_host(self) -> str:
        """The IP address that the client sends to; empty if the listener has only one."""
        return reply_source_host(self._reply_ancillary)

    def leave_address(self) -> None:
        """End the flow, whose floating address has moved away, unless it has a backlog."""
        if not self._backlog:
            self.close()

    def drain(self) -> None:
        """End the flow once it has been silent for `DRAIN_QUIET_S`."""
        reactor = self._listener.reactor
        reactor.schedule(self, reactor.now + DRAIN_QUIET_S)

    def cut(self) -> None:
        """End the flow, as the node stops."""
        self.close()

    def abort(self) -> None:
        """End the flow after an internal error, or to evict it."""
        self.close()

    def close(self, ended_by: EndedBy = EndedBy.NODE, failure: Reason | None = None) -> None:
        """End the flow, and log it. A later datagram of the client begins a new one."""
        if self.closed:
            return
        backend = self._backend
        context = self._listener.context
        with Contained("connections"):
            self.flush()
        self._clean_up()
        if context.recorder.connection_log.is_on:
            log_flow(context, self.source, self._state, self._pool, backend, ended_by, failure)

    def _clean_up(self) -> None:
        """Release everything that the flow holds in this process, without writing a log line."""
        self.closed = True
        self._dispatch = None  # This breaks a reference cycle.
        self._listener.reactor.deadlines.forget(self, self._tick)
        self._leave_backend()
        if self._backlog:
            self._listener.count_dropped("waiting", len(self._backlog.take_all()))
        self._listener.forget(self)
        if self._cancel_scope is not None:
            self._cancel_scope.cancel()
