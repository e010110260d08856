"""Serves one client of a UDP listener: chooses its backend, and forwards its datagrams.

A flow has its own socket to the backend, and is in one of these states:

    deciding  a pool and a backend are chosen by the client's address, and claimed if the cluster
              has to agree; `_sock` is None, and datagrams are buffered
              → open (a backend is known), closed (no backend is available)
    open      datagrams are forwarded immediately, once the backlog has been sent
              → held (the backend's port is closed), deciding (it has failed otherwise, or accepts
              the flow no longer), closed
    held      the backend may be restarting; the socket stays, and datagrams are buffered
              → open (it is back), deciding (it is not), closed

A flow that has to wait, or whose backend fails, carries out the steps of a `Dispatch`.

In a compiled node, an open flow goes to the C code after its claim or its next datagram; see
`udp_plan`.

Flows without a sticky rule are held only if nothing but backups is left. A held flow keeps a
`Backlog`, and tries the port with empty ones. If a backend on another machine does not answer
those, the wait lasts up to 2.4 s longer than the restart. The node sends a flow's latest datagram
again if it was refused and has at most 4 KiB. Datagrams that the backend had not read yet, or that
were on their way with the refused one, are lost.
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
from meshlb.model import BackendName, PoolName
from meshlb.net.containment import Contained, run_or_abort
from meshlb.net.reactor import READ, Reactor
from meshlb.net.sockets.tcp import is_ip
from meshlb.net.sockets.transparent import Envelope, send_in_envelope
from meshlb.net.sockets.udp import (
    DROPS_MODULUS,
    Ancillary,
    Source,
    answering_host,
    dropped_by_kernel,
    first_address,
    is_mapped,
)
from meshlb.outcomes import SILENT_S, WAITED_S, Reason
from meshlb.proxy.admission.access_policy import AccessPolicy
from meshlb.proxy.admission.client_register import ListenerClients
from meshlb.proxy.context.listener_context import RECHECK_S_MAX, ListenerContext
from meshlb.proxy.listeners.pool_choice import agreed_pool, pool_at_once, route_to
from meshlb.proxy.listeners.udp_backlog import UNPACED_MAX, Backlog, BacklogBuffer, BacklogPacer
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

KEPT_BYTES_MAX = 4_096
"""A flow keeps its latest datagram up to this size, to send it again if the backend refuses it.

DNS, RADIUS and usual log lines fit. Larger ones would cost too much memory, and are lost.
"""

SERVED_EVERY_S = 0.1
"""A flow with replies is counted as served at most this often, which keeps a busy one fast."""

REPLIES_PER_EVENT_MAX = 32
DRAIN_QUIET_S = 1.0
"""A flow that has been silent for this long does not delay a drain."""

MovingFlow = tuple[dict[str, Any], socket.socket | None]
"""The state of a flow for the next process, and its socket if it has a backend."""


class FlowState(NamedTuple):
    """A flow as the C code holds it; times are on the reactor's clock."""

    decision: Decision[Backend]
    latest: bytes | bytearray | None
    """The latest datagram of the client, if it has no reply yet; see `KEPT_BYTES_MAX`."""
    fd: int
    """The socket towards the backend; -1 if there is none."""
    began_at: float
    due_at: float
    """The time of the next check of its time-outs."""
    progress_at: float
    asked_at: float
    """When the oldest unanswered datagram came; 0: there is none."""
    served_at: float
    recheck_s: float
    received: int
    received_bytes: int
    sent: int
    sent_bytes: int
    unread: int
    """The replies that the kernel has dropped at `fd`, as far as they have been counted."""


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
    context.recorder.connections.write(line)


def is_rolled_back(pools: ListenerPools, pool: Pool) -> bool:
    """Return whether an operator's override of the split moves sessions out of `pool`."""
    split = pools.target
    return isinstance(split, Split) and pool in split.pools and split.loses_sessions(pool)


def is_diverted(decision: Decision[Backend], backend: Backend) -> bool:
    """Return whether a flow went to `backend` although its pin named another one."""
    return decision.pin is not None and decision.pin.backend != backend.configured_backend.name


def _pinned_backend(listener: "FlowHost", pool: Pool, client: bytes) -> Backend | None:
    """Return the backend to which `client` is pinned now, if that is usable."""
    session = pool.chooser.sessions.find(None, client, listener.context.table_now)
    own = pool.backends.get(session.pin.backend) if session and session.pin else None
    return own if own is not None and own.accepts_pinned else None


def _endpoints_of(backend: Backend) -> Sequence[Backend]:
    return best_endpoints(backend) or [backend]


def may_leave_stand_in(listener: "FlowHost", pool: Pool, stand_in: Backend, client: bytes) -> bool:
    """Return whether `client` can leave `stand_in` for its own backend, or a preferred one.

    A backend is a stand-in if it is not sticky, or if the flow `is_diverted`.
    """
    configured_backend = stand_in.configured_backend
    if (own := _pinned_backend(listener, pool, client)) is not None:
        usable = [each for each in _endpoints_of(own) if each not in listener.closed_ports]
        if configured_backend.is_sticky:
            # It serves the client fully, so the flow need not take a risk.
            usable = [each for each in usable if not each.udp_port.may_still_refuse]
        return own is not configured_backend and bool(usable)
    if configured_backend.is_sticky:
        return False
    rank = configured_backend.precedence[0]
    return any(each.accepts_new and each.precedence[0] < rank for each in pool.backends.values())


class FlowHost(Protocol):
    """The part of a `UdpListener` that its flows use."""

    backlogs: BacklogBuffer
    buffer: bytearray
    clients: ListenerClients
    closed_ports: "dict[Backend, dict[UdpFlow, None]]"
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

    def reply(self, source: Source, answering: Ancillary, size: int) -> None: ...
    def watch_port(self, pool: Pool, backend: Backend) -> None: ...
    def plan_for(self, pool: Pool, backend: Backend) -> object: ...
    def count_dropped(self, reason: str, datagrams: int = 1) -> None: ...
    def forget(self, flow: "UdpFlow") -> None: ...


class UdpFlow:
    """One client of a `UdpListener`.

    Attributes:
        progress_at: monotonic seconds of the last datagram in either direction.
    """

    __slots__ = (
        "_answering",
        "_asked_at",
        "_backend",
        "_began_at",
        "_client",
        "_counted_bytes",
        "_deciding",
        "_decision",
        "_dispatch",
        "_due_at",
        "_envelope",
        "_failed_endpoints",
        "_is_held",
        "_labels",
        "_latest",
        "_listener",
        "_outcome_of_wait",
        "_pool",
        "_received",
        "_received_bytes",
        "_scope",
        "_sent",
        "_sent_bytes",
        "_served_at",
        "_sock",
        "_target",
        "_tick",
        "_unread",
        "_waiting",
        "closed",
        "key",
        "progress_at",
        "source",
    )

    def __init__(
        self,
        listener: FlowHost,
        key: object,
        source: Source,
        answering: Ancillary,
        due_at: float | None = None,
    ) -> None:
        """Start the flow of `source`, identified by `key`.

        `answering` sets the source of replies, and `due_at` the first check of its time-outs.
        """
        self._listener = listener
        self._answering = answering
        self._client = source[0].encode()
        self._decision: Decision[Backend] = Decision(None)
        self._backend: Backend | None = None
        self._deciding = False
        self._labels = AT_LISTENER
        self._asked_at = 0.0  # When the oldest unanswered datagram came; 0: there is none.
        self._served_at = -math.inf
        self._dispatch: Dispatch[Pool, Backend] | None = None
        self._failed_endpoints: list[Backend] = []
        self._scope: trio.CancelScope | None = None
        self._sock: socket.socket | None = None
        self._waiting = Backlog(listener.backlogs)
        self._unread = 0
        self._latest: bytearray | None = None
        self._envelope: Envelope | None = None
        self._is_held = False
        self._outcome_of_wait = UNREACHED  # It applies if the port does not open.
        self._pool: Pool | None = None
        self._target = listener.pools.target
        self._received = self._received_bytes = self._sent = self._sent_bytes = 0
        self._counted_bytes = (0, 0)
        self.closed = False
        self.key = key
        self.source = source
        self._began_at = self.progress_at = listener.reactor.now
        self._due_at = due_at or self.progress_at + min(listener.recheck_s, SILENT_S)
        self._tick = listener.reactor.schedule(self, self._due_at)

    # Datagrams from the client

    def forward(
        self, datagram: bytearray, choice: tuple[Pool, Decision[Backend]] | None = None
    ) -> None:
        """Forward a datagram of the client; the first may come with the `choice` to follow."""
        self._count_received(datagram)
        if self._backend is not None and not self._backend.accepts_pinned:
            self._leave_backend()
        self._forward(datagram)
        if choice is not None:
            self._follow(*choice)
        elif self._sock is None and not self._deciding:
            self._decide()

    def _count_received(self, datagram: bytearray) -> None:
        now = self.progress_at = self._listener.reactor.now
        self._received += 1
        self._received_bytes += len(datagram)
        if not self._asked_at:
            self._asked_at = now
        elif now - self._asked_at >= SILENT_S:
            self._count(Reason.UNANSWERED)

    def _count(self, reason: Reason) -> None:
        """Count `reason` as the outcome of the datagrams since the previous outcome."""
        self._asked_at = 0.0
        self._listener.listener_counters.count(reason, self._labels)

    def _count_bytes(self) -> None:
        """Add the bytes since the last call to those of the backend."""
        if self._backend is not None:
            up, down = self._counted_bytes
            self._counted_bytes = received, sent = self._received_bytes, self._sent_bytes
            self._listener.clients.count_bytes(
                self._backend.configured_backend, received - up, sent - down
            )

    def _forward(self, datagram: bytearray) -> None:
        """Send a datagram, or buffer it until it can be sent."""
        if self._sock is None or self._is_held:
            self._enqueue(datagram)
        elif self._waiting.size_bytes:
            oldest = self._waiting.take_oldest()
            self._enqueue(datagram)
            self._send_next(oldest)
        else:
            self._send_next(datagram)

    def _send_next(self, datagram: bytearray) -> None:
        """Send the next datagram of an open flow, or put it back if the port is closed."""
        assert self._sock is not None
        listener = self._listener
        if listener.closed_ports and self._backend in listener.closed_ports:
            self._enqueue(datagram, is_first=True)
            self._wait_or_move(UNUSED)
            return
        try:
            self._send(self._sock, datagram)
        except ConnectionRefusedError as error:
            # The error belongs to an earlier datagram; this one has not been sent.
            self._enqueue(datagram, is_first=True)
            self.on_error(error)
        except OSError:
            # The queue is full, the datagram too long, or there is no route; networks lose
            # datagrams, too.
            listener.count_dropped("unsent")
        else:
            listener.counters.relayed_up_bytes += len(datagram)

    def _send(self, sock: socket.socket, datagram: bytearray) -> None:
        """Send a datagram from the client's address if the pool asks for that, else by `sock`."""
        if self._current_pool.settings.transparent:
            sender = self._listener.transparent
            if self._envelope is None or sender.sock is None:
                self._envelope = sender.envelope_for(self.source, sock.getpeername())
            if self._envelope is not None and sender.sock is not None:
                send_in_envelope(sender.sock, self._envelope, datagram)
                return
        sock.send(datagram)
        self._latest = datagram if len(datagram) <= KEPT_BYTES_MAX else None

    def _enqueue(self, datagram: bytearray, *, is_first: bool = False) -> None:
        if self.closed:
            self._listener.count_dropped("no-backend")
        elif self._sent and len(self._waiting) >= UNPACED_MAX:
            self._listener.count_dropped("waiting")
        else:
            self._waiting.add(datagram, is_first=is_first)

    def _send_waiting(self) -> None:
        """Begin to send the backlog; that of a flow without replies goes at the listener's pace."""
        for _ in range(UNPACED_MAX if self._sent else 1):
            if not self._waiting or self._sock is None or self._is_held:
                break
            self._send_next(self._waiting.take_oldest())
        if self._waiting and self._backend is not None:
            self._listener.pacer.add(self, self._backend)

    def has_backlog_for(self, backend: Backend) -> bool:
        """Return whether datagrams wait only for their turn to be sent to `backend`."""
        return self._backend is backend and not self._is_held and bool(self._waiting)

    def send_oldest(self) -> int:
        """Take a turn of the `BacklogPacer`; return the number of bytes."""
        assert self._backend is not None
        self.progress_at = self._listener.reactor.now
        if not self._backend.accepts_pinned:
            self._leave_backend()
            self._decide()
            return 0
        datagram = self._waiting.take_oldest()
        self._send_next(datagram)
        return len(datagram)

    def flush(self) -> None:
        """Send what a backend can take at once, and drop the rest: the flow is about to end."""
        if self._sock is None or self._is_held:
            return
        datagrams = self._waiting.take_all()
        self._listener.count_dropped("waiting", len(datagrams[UNPACED_MAX:]))
        for datagram in datagrams[:UNPACED_MAX]:
            try:
                self._send(self._sock, datagram)
            except OSError:
                self._listener.count_dropped("unsent")
            else:
                self._listener.counters.relayed_up_bytes += len(datagram)

    # Choosing a backend

    def _decide(self) -> None:
        self._forget_failures()
        self._choose()

    def _forget_failures(self) -> None:
        self._dispatch = None
        self._failed_endpoints.clear()

    def _ensure_dispatch(self) -> Dispatch[Pool, Backend]:
        if self._dispatch is None:
            self._dispatch = Dispatch(UDP_FLOW, self._current_route)
        return self._dispatch

    def _current_route(self) -> CurrentRoute[Pool]:
        return route_to(self._listener.pools.target, earlier=self._target)

    def _take_step(self, dispatch: Dispatch[Pool, Backend]) -> None:
        if dispatch.step is CLAIM:
            dispatch.pool.connector.claim_soon(self._decision, self)
        elif dispatch.step is CONNECT:
            self._connect()
        elif dispatch.step is REFUSE:
            self._give_up(dispatch.error.outcome)
        else:
            self._failed_endpoints.clear()
            self._choose(dispatch.failed_pools)

    def _choose(self, failed_pools: tuple[Pool, ...] = ()) -> None:
        context = self._listener.context
        context.reactor.update_time()
        self._deciding = True
        self._target = self._listener.pools.target
        pool = pool_at_once(context, self._target, self._client, failed_pools)
        if pool is None:
            context.nursery.start_soon(
                run_or_abort, self, self._agree_on_pool, self._ensure_dispatch()
            )
        else:
            self._route(pool)

    async def _agree_on_pool(self, dispatch: Dispatch[Pool, Backend]) -> None:
        self._target = self._listener.pools.target
        with trio.CancelScope() as self._scope:
            pool = await agreed_pool(self._listener.context, self._target, self._client, dispatch)
            if self.closed:
                return
            if pool is None:
                self._take_step(dispatch)
            else:
                self._route(pool)

    def _route(self, pool: Pool) -> None:
        decision = pool.chooser.route(None, self._client, self._listener.context.table_now)
        if decision.pin is not None:
            self._listener.counters.pins_hit += 1
        if self._pool is None or self._pool.name != pool.name:  # A flow that moves is not new.
            pool.connector.meter.count(decision)
        self._follow(pool, decision)

    def _follow(self, pool: Pool, decision: Decision[Backend]) -> None:
        self._deciding = True
        self._pool = pool
        self._decision = decision
        if decision.backend is not None and self._dispatch is None:
            self._connect()
        else:
            self._take_step(self._dispatch_in(pool))

    def _dispatch_in(self, pool: Pool) -> Dispatch[Pool, Backend]:
        """Return the dispatch, which follows the flow's decision in `pool`."""
        dispatch = self._ensure_dispatch()
        if dispatch.has_pool:
            dispatch.pool = pool  # A reload may have replaced it while the flow was open.
        else:
            dispatch.follow(pool, self._decision)
        return dispatch

    @property
    def _current_pool(self) -> Pool:
        """The chosen pool, or its replacement after a reload."""
        assert self._pool is not None
        return self._listener.pools.every.get(self._pool.name, self._pool)

    def claimed(self) -> None:
        """Continue with the backend on which the cluster has agreed."""
        if self.closed:
            return
        self._resume(self._ensure_dispatch())
        listener = self._listener
        reactor = self._listener.reactor
        pool = self._current_pool
        if self._backend is not None and reactor.fast_path is not None:
            if pool is listener.pools.target and not self._failed:  # It may be at a stand-in.
                listener.context.remember(self._client, pool, copy(self._decision), self._backend)
            # If the claim was answered at once, its caller still uses this object.
            reactor.call_after_batch(lambda: reactor.in_turns([self], UdpFlow.leave_to_c))

    def _resume(self, dispatch: Dispatch[Pool, Backend]) -> None:
        dispatch.resume()
        self._take_step(dispatch)

    @property
    def _failed(self) -> Collection[BackendName]:
        return () if self._dispatch is None else self._dispatch.failed

    def _give_up(self, reason: Reason) -> None:
        """Drop the buffered datagrams, because no backend is available."""
        self._listener.count_dropped("no-backend", len(self._waiting.take_all()))
        if self._failed:
            if self._asked_at:  # Otherwise `_redispatch` has counted it.
                self._count(Reason.PORT_UNREACHABLE)
            self.close(EndedBy.BACKEND, Reason.PORT_UNREACHABLE)
        else:
            self._labels = labels_of(self._pool, None)
            self._count(reason)
            self.close(EndedBy.NODE, reason)

    def _connect(self) -> None:
        backend = self._decision.backend
        assert backend is not None
        if is_ip(backend.address.host):
            try:
                self._open(backend, self._listener.ports.open(backend.address))
            except UpstreamError as error:
                self._give_up(error.outcome)
        else:
            self._listener.context.nursery.start_soon(run_or_abort, self, self._look_up, backend)

    async def _look_up(self, backend: Backend) -> None:
        try:
            with trio.CancelScope() as self._scope:
                if isinstance(backend, UnknownBackend):
                    dispatch = self._dispatch_in(self._current_pool)
                    await dispatch.pool.connector.identify(self._decision, backend)
                    if not self.closed:
                        self._resume(dispatch)
                    return
                try:
                    if backend.endpoints:
                        endpoints = self._current_pool.connector.endpoints
                        found = await endpoints.find(self._decision, self._failed_endpoints)
                        backend = found or backend
                    sock = self._listener.ports.open(await first_address(backend.address))
                except UpstreamError as error:
                    self._give_up(error.outcome)
                    return
                self._open(backend, sock)
        finally:
            self._scope = None

    def _open(self, backend: Backend, sock: socket.socket) -> None:
        if backend.is_cut_off:  # The backend went down while the flow waited for a pin.
            self.close()
        if self.closed:
            sock.close()
            return
        self._deciding = False
        self._sock = sock
        self._backend = backend
        self._labels = labels_of(self._pool, backend)
        backend.enter()
        self._listener.reactor.update_time()
        self._listener.reactor.register(sock.fileno(), self._on_replies, READ)
        self._send_waiting()

    # A backend that fails

    def on_error(self, error: OSError, unsent: bytes | None = None) -> None:
        """Handle the network's report that a datagram has not reached the backend.

        `unsent` is a later datagram, which the C code was about to send.
        """
        assert self._backend is not None
        if unsent is not None:
            self._count_received(datagram := bytearray(unsent))
            self._enqueue(datagram)
        latest = self._latest
        self._latest = None
        if latest is not None:
            self._enqueue(latest, is_first=True)
        else:
            self._listener.count_dropped("unsent")
        if error.errno == errno.EMSGSIZE:
            # A router needs smaller packets, and from now on the kernel makes them.
            self._send_waiting()
            self._latest = None  # A router that refuses those too must not cause a loop.
        elif isinstance(error, ConnectionRefusedError) and self._backend.accepts_pinned:
            assert self._sock is not None
            self._watch_port(self._backend, self._sock)
            self._wait_or_move(UNREACHED)
        else:
            self._backend.udp_port.note_unreachable()
            self._redispatch(UNREACHED)

    def _watch_port(self, backend: Backend, sock: socket.socket) -> None:
        port = backend.udp_port
        port.answered_at = max(port.answered_at, self._served_at)  # The C code reports it late.
        port.note_refusal(sock.getpeername()[0])
        self._listener.watch_port(self._current_pool, backend)

    @property
    def _spares_tcp_clients(self) -> bool:
        """Whether a closed UDP port must leave the backend's state and its pins as they are."""
        pool = self._current_pool
        return pool.has_tcp_clients and pool.settings.health.protocol != "udp"

    def _wait_or_move(self, outcome: BackendOutcome) -> None:
        """Wait for the backend's port to open, unless another backend will do as well."""
        backend = self._backend
        assert backend is not None
        stays_closed = backend.udp_port.stays_closed
        # If the pin is going to stay, each new flow of the client would have to wait again.
        is_closed_now = stays_closed and backend.udp_port.has_just_refused
        takes_stand_in = is_closed_now and self._received == 1 and self._spares_tcp_clients
        if (self._decision.rule is None or takes_stand_in) and (
            len(self._failed_endpoints) + 1 < len(backend.configured_backend.endpoints)
            or self._current_pool.chooser.balancer.has_alternative(
                backend.configured_backend, self._failed
            )
        ):
            self._redispatch(outcome)
        else:
            self._is_held = True
            self._outcome_of_wait = outcome if stays_closed else UNREACHED
            self._listener.closed_ports[backend][self] = None

    def end_wait(self, backend: Backend, *, is_back: bool) -> None:
        """Continue at `backend` if it is back, else at another one."""
        if self._is_held and backend is self._backend:
            self._is_held = False
            self._listener.closed_ports.get(backend, {}).pop(self, None)
            self.progress_at = self._listener.reactor.now  # Replies get their time from now.
            if not backend.accepts_pinned:  # After a reload, its name may have another address.
                self._leave_backend()
                self._decide()
            elif not is_back:
                self._redispatch(self._outcome_of_wait)
            elif self._sent:
                self._send_waiting()
            else:
                self._listener.pacer.add(self, backend)

    def _redispatch(self, outcome: BackendOutcome) -> None:
        """Choose another backend, because this one cannot be reached."""
        backend = self._backend
        listener = self._listener
        assert backend is not None
        if outcome is UNREACHED:
            self._count(Reason.PORT_UNREACHABLE)
            if self._spares_tcp_clients:
                outcome = UNUSED  # `health.failures` must not take the backend from TCP clients.
                backend.configured_backend.on_failure(backend)
        self._leave_backend(outcome)
        if outcome is UNUSED and backend.udp_port.stays_closed and not self._spares_tcp_clients:
            backend.record(HealthSignal.FAILED)  # This counts, but hurries no probe.
        self._deciding = True
        listener.counters.redispatches += 1
        if self._current_pool.name not in listener.pools.every:  # A reload has replaced the pool.
            self._decide()
            return
        if backend.configured_backend is not backend:
            self._failed_endpoints.append(backend)
            if best_endpoints(backend.configured_backend, self._failed_endpoints):
                self._connect()
                return
        dispatch = self._dispatch_in(self._current_pool)
        error = UpstreamError(502, "the port is unreachable", outcome=Reason.PORT_UNREACHABLE)
        is_pinned = self._decision.pin is not None and backend.accepts_pinned
        if is_pinned and self._spares_tcp_clients:
            dispatch.divert(backend, error)
        else:
            dispatch.unreachable(backend, error)
        self._take_step(dispatch)

    def _leave_backend(self, outcome: BackendOutcome = UNUSED) -> None:
        with Contained("connections"):
            self._count_bytes()
        sock = self._sock
        self._sock = None
        backend = self._backend
        self._backend = None
        if sock is not None:
            self._listener.reactor.unregister(sock.fileno())
            if not self._received == self._sent == 1:  # A query with its answer is complete.
                self._listener.ports.rest(sock.getsockname()[1])
            sock.close()
        if backend is not None:
            backend.leave(outcome)
            if self._is_held:
                self._listener.closed_ports.get(backend, {}).pop(self, None)
        self._is_held = False
        self._latest = None
        self._served_at = -math.inf  # These replies say nothing about the next backend.
        self._envelope = None
        self._unread = 0

    # Datagrams from the backend

    def _on_replies(self, event: int) -> None:
        listener = self._listener
        sent_before = self._sent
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
            self._asked_at = 0.0
            self._latest = None
            self._sent += 1
            self._sent_bytes += size
            if now - self._served_at >= SERVED_EVERY_S:
                self._served_at = now
                self._count(Reason.SERVED)
                if self._backend is not None:
                    self._backend.udp_port.answered_at = now
                self._forget_failures()
            if self._backend is not None and self._backend.failures:
                self._backend.record(HealthSignal.GOOD)
            listener.reply(self.source, self._answering, size)
        if self._sock is not None and self._sent > sent_before + 1:  # One reply fills no queue.
            before = self._unread
            self._unread = dropped_by_kernel(self._sock)
            listener.count_dropped("unread", (self._unread - before) % DROPS_MODULUS)
        self.leave_to_c()

    # Time-outs

    def check_deadline(self, now: float) -> float | None:
        """End a silent flow, and renew the pin of an active one."""
        if self.closed:
            return None
        listener = self._listener
        self._count_bytes()
        if self._asked_at and now - self._asked_at >= WAITED_S:
            self._count(Reason.UNANSWERED)
        quiet_s = DRAIN_QUIET_S if listener.clients.draining else listener.timeouts.idle_s
        if self._is_held or (self._waiting and self._sock is not None):
            self.progress_at = now
        elif now >= self.progress_at + quiet_s:
            self.close(EndedBy.NODE if listener.clients.draining else EndedBy.TIMEOUT)
            return None
        elif self._backend is not None:
            self._forget_failures()  # A backend that never replies gives no other occasion.
            pool = self._current_pool
            is_at_stand_in = self._is_diverted or not self._backend.configured_backend.is_sticky
            if is_rolled_back(listener.pools, pool) or (
                is_at_stand_in and may_leave_stand_in(listener, pool, self._backend, self._client)
            ):
                self.close()
                return None
        if self._pool is not None:
            self._current_pool.chooser.pins.renew(self._decision, listener.context.table_now)
        self._due_at = min(self.progress_at + quiet_s, now + self._recheck_s)
        return self._due_at

    @property
    def _is_diverted(self) -> bool:
        return self._backend is not None and is_diverted(self._decision, self._backend)

    @property
    def _recheck_s(self) -> float:
        if self._backend is None:
            return self._listener.recheck_s
        rule = self._decision.rule
        return RECHECK_S_MAX if rule is None else min(RECHECK_S_MAX, rule.ttl_s / RENEWALS_PER_TTL)

    # To the C code and back

    @property
    def _state(self) -> FlowState:
        return FlowState(
            self._decision,
            self._latest,
            -1 if self._sock is None else self._sock.fileno(),
            self._began_at,
            self._due_at,
            self.progress_at,
            self._asked_at,
            self._served_at,
            self._recheck_s,
            self._received,
            self._received_bytes,
            self._sent,
            self._sent_bytes,
            self._unread,
        )

    def leave_to_c(self) -> None:
        """Let the C code own the flow, if that is open and has no failure to remember."""
        listener = self._listener
        sock = self._sock
        backend = self._backend
        fast_path = listener.reactor.fast_path
        if fast_path is None or sock is None or backend is None or self._is_held:
            return
        if (
            self._waiting
            or self._failed
            or self._failed_endpoints
            or (self._dispatch and self._dispatch.failed_pools)
        ):
            return
        # Scheduled work, such as a recheck of access rules, may still refer to this object.
        if listener.clients.draining or not listener.reactor.scheduler.is_idle:
            return
        self._count_bytes()
        plan = listener.plan_for(self._current_pool, backend)
        fast_path.own_flow(plan, self.key, self._decision.key and self._client, self._state)
        sock.detach()
        self._sock = self._backend = None
        self._end()

    def take_from_c(self, pool: Pool, backend: Backend, state: FlowState) -> None:
        """Take over a flow from the C code, which has already counted it at `backend`."""
        # The backend and the socket come first, so that `abort` frees them if the rest fails.
        self._pool = pool
        self._backend = backend
        if state.fd >= 0:
            kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
            self._sock = socket.socket(type=kind, proto=0, fileno=state.fd)
        self._labels = labels_of(pool, backend)
        self._decision = copy(state.decision)  # Other flows may share it.
        self._latest = None if state.latest is None else bytearray(state.latest)
        self._began_at = state.began_at
        self.progress_at = state.progress_at
        self._asked_at = state.asked_at
        self._served_at = state.served_at
        self._received = state.received
        self._received_bytes = state.received_bytes
        self._sent = state.sent
        self._sent_bytes = state.sent_bytes
        self._unread = state.unread
        self._counted_bytes = state.received_bytes, state.sent_bytes
        if state.fd < 0:
            self._leave_backend()
        else:
            self._listener.reactor.hand_over(state.fd, self._on_replies)

    # Upgrades

    def release(self) -> MovingFlow:
        """End the flow in this process without a log line; return what `adopt` needs."""
        reactor = self._listener.reactor
        sock = self._sock
        backend = self._backend
        reactor.update_time()
        state = {
            "source": self.source,
            "answering": self._answering,
            "backend": backend and ProbeTarget.of(backend, self._current_pool),
            "age_s": reactor.now - self._began_at,
            "silent_s": reactor.now - self.progress_at,
            "counts": (self._received, self._received_bytes, self._sent, self._sent_bytes),
            "waiting": self._waiting.take_all(),
            "is_held": self._is_held,
            "has_answered": self._served_at > -math.inf
            or (backend is not None and not backend.udp_port.is_one_way),
            "is_diverted": self._is_diverted,
            "closed_hosts": [
                each.address.host
                for each in self._avoided_endpoints()
                if each in self._listener.closed_ports or each.udp_port.may_still_refuse
            ],
            "unread": self._unread,
        }
        if sock is not None:
            reactor.unregister(sock.fileno())
            self._sock = None
        self._end()
        return state, sock

    def _avoided_endpoints(self) -> Sequence[Backend]:
        """Return the endpoints of the pinned backend if the flow is diverted from that."""
        if not self._is_diverted:
            return ()
        own = _pinned_backend(self._listener, self._current_pool, self._client)
        return () if own is None else _endpoints_of(own)

    def adopt(self, state: dict[str, Any], sock: socket.socket | None) -> None:
        """Continue a released flow, at its backend if that is still configured."""
        self._began_at -= state["age_s"]
        self.progress_at -= state["silent_s"]
        self._received, self._received_bytes, self._sent, self._sent_bytes = state["counts"]
        self._counted_bytes = self._received_bytes, self._sent_bytes
        for datagram in state["waiting"]:
            self._enqueue(bytearray(datagram))
        self.review(self._listener.context.gate.access_policy)
        if sock is not None:
            drops = dropped_by_kernel(sock)
            uncounted = (drops - state.get("unread", drops)) % DROPS_MODULUS
            self._listener.count_dropped("unread", uncounted)
            self._reopen(state, sock)
            self._watch_avoided_ports(state.get("closed_hosts", ()))
        if self._waiting and self._sock is None and not self._deciding:
            self._decide()

    def _watch_avoided_ports(self, closed_hosts: Container[str]) -> None:
        """Continue the previous process's tries, so that the flow does not return too early."""
        for endpoint in self._avoided_endpoints():
            if (host := endpoint.address.host) in closed_hosts:
                if is_ip(host):
                    endpoint.udp_port.note_refusal(host)
                self._listener.watch_port(self._current_pool, endpoint)

    def _reopen(self, state: dict[str, Any], sock: socket.socket) -> None:
        place = ProbeTarget(*state["backend"])
        pool = self._listener.pools.every.get(PoolName(place.pool))
        if pool is not None and (
            configured_backend := pool.backends.get(BackendName(place.backend))
        ):
            for backend in (configured_backend, *configured_backend.endpoints):
                if backend.accepts_pinned and ProbeTarget.of(backend, pool) == place:
                    self._pool, self._decision = pool, Decision(configured_backend)
                    now = self._listener.context.table_now
                    if session := pool.chooser.sessions.find(None, self._client, now):
                        self._decision = Decision(
                            configured_backend, session.rule, session.key, session.pin
                        )
                    self._unread = dropped_by_kernel(sock)
                    if is_diverted(self._decision, configured_backend) and not state.get(
                        "is_diverted"
                    ):
                        self._decision.pin = None  # The pin has moved, which ends no flow.
                    # Its latest reply came after the flow began, but perhaps from another backend.
                    if self._sent and state.get("has_answered", True):
                        port = backend.udp_port
                        port.answered_at = max(port.answered_at, self._began_at)
                    if state.get("is_held"):
                        self._watch_port(backend, sock)
                    self._open(backend, sock)
                    return
        sock.close()

    # The end

    def review(self, access_policy: AccessPolicy) -> None:
        """End the flow if the access rules in `access_policy` refuse its client."""
        if is_mapped(self.source[0]) or not access_policy.has_place_for(self._client):
            self._listener.count_dropped("refused", len(self._waiting.take_all()))
            self.close()

    def cut_off(self, backends: Container[Backend]) -> None:
        """End the flow if it is at one of `backends`; its waiting datagrams go elsewhere."""
        backend = self._backend
        if backend is None or backend not in backends:
            return
        if backend.accepts_pinned or not self._is_held:  # Otherwise `end_wait` moves it.
            self.move_on()

    def move_on(self) -> None:
        """End the flow, or choose its backend again if it is still sending a backlog."""
        if self._backend is not None and self.has_backlog_for(self._backend):
            self._leave_backend()
            self._decide()
        else:
            self.close()

    def has_to_leave(self, backend: Backend, is_leaving: IsLeaving) -> bool:
        """Return whether the flow goes to `backend`, and `BackendClosing.close` has selected it."""
        is_there = self._backend is not None and self._backend.configured_backend is backend
        return is_there and not self._is_held and is_leaving(self._decision.key, self.key)

    @property
    def local_host(self) -> str:
        """The IP address that the client sends to; empty if the listener has only one."""
        return answering_host(self._answering)

    def leave_address(self) -> None:
        """End the flow because another node has its address, unless datagrams still wait."""
        if not self._waiting:
            self.close()

    def drain(self) -> None:
        """End the flow once it has been silent for `DRAIN_QUIET_S`."""
        reactor = self._listener.reactor
        reactor.schedule(self, reactor.now + DRAIN_QUIET_S)

    def cut(self) -> None:
        """End the flow, as the node stops."""
        self.close()

    def abort(self) -> None:
        """End the flow. This is the reactor's last resort."""
        self.close()

    def close(self, ended_by: EndedBy = EndedBy.NODE, failure: Reason | None = None) -> None:
        """End the flow, and log it. A later datagram of the client begins a new one."""
        if self.closed:
            return
        backend = self._backend
        context = self._listener.context
        with Contained("connections"):
            self.flush()
        self._end()
        if context.recorder.connections.is_on:
            log_flow(context, self.source, self._state, self._pool, backend, ended_by, failure)

    def _end(self) -> None:
        self.closed = True
        self._dispatch = None  # It refers to this flow.
        self._listener.reactor.deadlines.forget(self, self._tick)
        self._leave_backend()
        if self._waiting:
            self._listener.count_dropped("waiting", len(self._waiting.take_all()))
        self._listener.forget(self)
        if self._scope is not None:
            self._scope.cancel()
