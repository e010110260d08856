"""Gets a request a connection to the backend that has been chosen for it.

Most requests get an idle or new connection from the pool's `Connector` at once. If the backend is
at `max_connections`, the request waits in its queue. If connecting needs a handshake or a retry, a
trio task does it. After a wait or a failure, the request's `Dispatch` (the state machine for
failover) says whether it can go on in its pool (`has_pool`).

A `Decision` names the chosen backend. Its `proposal`, if any, is a pin that still has to be
claimed, that is, agreed with the cluster. A backend with several IP addresses has an endpoint for
each, and is the `configured_backend` of those.
"""

from copy import copy
from functools import partial
from typing import Protocol

import trio

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    Dispatch,
)
from meshlb.core.protocols.http.framing import NONE
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import UpstreamError
from meshlb.outcomes import Reason
from meshlb.proxy.exchange.backends.private_backend_connection import PrivateBackendConnection
from meshlb.proxy.exchange.interface import RunningExchange
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import (
    AWAITING_CONNECTION,
    IDLE,
)
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connect_retries import RetryWindow
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.reuse import (
    ClientKey,
    release,
    server_name_of,
    take_by_server_name,
    take_if_usable,
)
from meshlb.upstream.outcome import UNUSED
from meshlb.upstream.pool import Pool
from meshlb.upstream.queueing import REDISPATCH, SLOT_FREE, QueuedRequest
from meshlb.upstream.waits import Wait


class ConnectingExchange(RunningExchange, Protocol):
    """The part of an `Exchange` that the searches for a backend and a connection use."""

    private_connection: PrivateBackendConnection | None
    """The idle backend connection on which the client is logged in by NTLM or Negotiate, if any."""

    def await_pin(self, request: RequestHead, *, has_inquired: bool = False) -> None: ...

    async def may_connect(self) -> bool: ...

    def await_response(self, upstream: Upstream, request: RequestHead) -> None: ...

    def leave_pool(self, dispatch: Dispatch[Pool, Backend], request: RequestHead) -> None: ...


def find_connection(
    exchange: ConnectingExchange, decision: Decision[Backend], request: RequestHead
) -> None:
    """Get a connection to the backend of `decision`, and have the exchange send the request.

    Most requests can use any connection at once. The special cases go to a `ConnectionSearch`.
    """
    backend = decision.backend
    if (
        backend is None
        # Testing `capacity` first spares the call for a backend without `max_connections`.
        or (backend.configured_backend.capacity is not None and backend.is_full)
        or backend.endpoints  # One of several IP addresses has to be chosen.
        or request.upgrade  # It gets a new connection.
        # The client has an authenticated backend connection.
        or exchange.private_connection is not None
        # The TLS server name depends on the request.
        or exchange.state.connector.uses_request_host_as_sni
    ):
        ConnectionSearch(exchange).begin(decision, request)
    elif (upstream := _take_connection(exchange, backend, request)) is None:
        ConnectionSearch(exchange).connect_in_task(fresh=False)
    else:
        exchange.await_response(upstream, request)


def _take_connection(
    exchange: RunningExchange, backend: Backend, request: RequestHead
) -> Upstream | None:
    """Return an idle or newly opened connection to `backend`; None: a task has to connect."""
    state = exchange.state
    return state.connector.take(
        backend,
        exchange.connection,
        _client_key(exchange, request) if request.minor > 1 else None,  # 2 stands for HTTP/2.
        is_retryable=request.is_repeatable,
        is_in_pieces=request.body.kind is not NONE,  # Several writes need TCP_NODELAY.
        has_waited=state.phase is not IDLE,  # An idle connection may then have closed unnoticed.
    )


def _client_key(exchange: RunningExchange, request: RequestHead) -> ClientKey:
    """Return the key of an HTTP/2 client, whose requests may share a backend connection.

    It is None for HTTP/1.
    """
    if request.minor <= 1:
        return None
    return exchange.connection.fd, exchange.state.client_of(request).address


class ConnectionSearch:
    """One request's search for a connection; it ends with `await_response` or `leave_pool`."""

    __slots__ = ("_context", "_exchange", "_state")

    def __init__(self, exchange: ConnectingExchange) -> None:
        self._exchange = exchange
        self._context = exchange.context
        self._state = exchange.state

    def begin(self, decision: Decision[Backend], request: RequestHead) -> None:
        """Wait in the backend's queue if it is full, and then find a connection."""
        backend = decision.backend
        if backend is None and decision.proposal is None:
            # The pool has no backend for the request, and no claim of a pin is due to yield one.
            self._exchange.leave_pool(self._state.dispatch_for(decision), request)
        elif (
            backend is None or self._exchange.private_connection is not None or not backend.is_full
        ):
            self._connect(decision, request, None)
        elif queue_entry := self._state.connector.join_queue(
            backend, decision, self._on_left_queue, self._exchange
        ):
            self._state.queue_entry = queue_entry
            self._state.enter(AWAITING_CONNECTION)
            self._state.switch_wait(Wait.QUEUE)
        else:  # The backend is full, and its queue is full too, or turned off.
            assert backend.capacity is not None
            dispatch = self._state.dispatch_for(decision)
            if dispatch.has_pool:
                dispatch.fail(backend.capacity.refusal(has_waited=False))
            self._exchange.leave_pool(dispatch, request)

    def resume(
        self, request: RequestHead, upstream: Upstream | None, queue_entry: QueuedRequest | None
    ) -> None:
        """Take over a wait of the C fast path: for `upstream` to connect, or else in the queue."""
        if self._exchange.connection.uploading:
            self._exchange.connection.watch_reading(False)
        if upstream is not None:
            self._exchange.await_response(upstream, request)
            return
        assert queue_entry is not None
        queue_entry.on_end = self._on_left_queue
        queue_entry.owner = self._exchange
        self._state.queue_entry = queue_entry
        self._state.enter(AWAITING_CONNECTION)
        self._state.switch_wait(Wait.QUEUE)
        if queue_entry.result is not None:  # The wait has ended just before Python took over.
            self._on_left_queue(queue_entry)

    def _on_left_queue(self, queue_entry: QueuedRequest) -> None:
        """Continue with a request that has left the queue of its backend.

        `queue_entry.result` says why: the backend has a free slot, the request should go elsewhere,
        or it has waited too long. A request that does not use the slot calls `wake_next`, so that
        the next one in the queue can.
        """
        state = self._state
        self._state.queue_entry = None
        decision = state.decision
        request = state.request
        assert decision is not None
        assert request is not None

        if self._context.reactor.now >= self._state.timeout_at():
            queue_entry.capacity.wake_next()
            self._refuse_after_timeout(Reason.QUEUE_TIMEOUT)
            return

        if queue_entry.result is REDISPATCH:
            # The dispatch changes the decision in place, but the decision cache may share it.
            state.decision = decision = copy(decision)
        dispatch = state.dispatch_for(decision)
        # The route, the backend or the session's pin may have changed during the wait.
        if dispatch.has_pool and dispatch.recheck(decision.backend, self._context.table_now):
            if queue_entry.result is REDISPATCH:
                dispatch.on_turned_away()  # This chooses another backend.
            elif queue_entry.result is not SLOT_FREE:  # The wait has timed out.
                dispatch.fail(queue_entry.capacity.refusal(has_waited=True))

        if not dispatch.has_pool:
            queue_entry.capacity.wake_next()
            self._exchange.leave_pool(dispatch, request)
        elif queue_entry.result is SLOT_FREE:
            self._connect(decision, request, queue_entry)
        elif decision.backend is None or decision.backend.is_full:
            # The request has to wait again. The task limits how often it changes queues.
            self.connect_in_task(fresh=bool(request.upgrade), queue_entry=queue_entry)
        else:
            queue_entry.capacity.wake_next()
            self._connect(decision, request, None)

    def _connect(
        self, decision: Decision[Backend], request: RequestHead, queue_entry: QueuedRequest | None
    ) -> None:
        """Find a connection that is open or opens soon; otherwise let a task find one.

        `queue_entry` is the request's entry in the backend's queue, if it has had to wait there.
        """
        backend = decision.backend
        upstream = None
        needs_task = False
        if backend is not None and backend.endpoints:
            backend = self._choose_endpoint(decision, backend)

        if self._state.connector.uses_request_host_as_sni and backend is not None:
            # The TLS server name is the request's host, so not every idle connection will do.
            upstream = self._take_by_server_name(backend, request)
        elif backend is not None:  # Otherwise the cluster has yet to agree on one.
            if self._exchange.private_connection is not None:
                # Try the connection on which this client is logged in (NTLM, Negotiate).
                private_upstream = self._exchange.private_connection.upstream
                self._exchange.private_connection = None
                now = self._context.reactor.now
                upstream = take_if_usable(
                    private_upstream, backend, now, is_retryable=request.is_repeatable
                )
                # This client has bypassed the queue, but has to queue for another connection.
                needs_task = backend.is_full
            if upstream is None and not needs_task and request.upgrade:
                upstream = self._state.connector.open_for_upgrade(
                    backend, self._exchange.connection
                )
            elif upstream is None and not needs_task:
                upstream = _take_connection(self._exchange, backend, request)

        if upstream is None:
            self.connect_in_task(fresh=bool(request.upgrade), queue_entry=queue_entry)
        else:
            self._exchange.await_response(upstream, request)

    def _take_by_server_name(self, backend: Backend, request: RequestHead) -> Upstream | None:
        """Return an idle connection whose TLS server name is the request's host, if there is one.

        The client's own authenticated connection is tried first, and closed if it has another name.
        """
        server_name = self._state.backend_host(request)
        now = self._context.reactor.now
        private_connection = self._exchange.private_connection
        self._exchange.private_connection = None
        upstream = None
        if (
            private_connection is not None
            and server_name_of(private_connection.upstream) == server_name
        ):
            upstream = take_if_usable(
                private_connection.upstream, backend, now, is_retryable=request.is_repeatable
            )
        elif private_connection is not None:
            private_connection.upstream.close()
        # An upgrade needs a new connection, and a full backend a wait in its queue.
        if upstream is not None or request.upgrade or backend.is_full:
            return upstream
        return take_by_server_name(backend, server_name, now, is_retryable=request.is_repeatable)

    def _choose_endpoint(self, decision: Decision[Backend], backend: Backend) -> Backend | None:
        """Return the endpoint (IP address) of `backend` to use; None: the cluster has to agree.

        A client that is logged in at one of the endpoints stays there.
        """
        if (
            self._exchange.private_connection is not None
            and (endpoint := self._exchange.private_connection.login_endpoint) in backend.endpoints
        ):
            return endpoint
        return self._state.connector.endpoints.find_now(decision)

    def connect_in_task(
        self,
        *,
        fresh: bool,
        waited_s: float = 0.0,
        queue_entry: QueuedRequest | None = None,
        delay_s: float = 0.0,
    ) -> None:
        """Start a task that obtains a backend connection, within the route's `timeout`.

        Args:
            fresh: open a new connection even if there is an idle one.
            waited_s: how much of the connect time-out an earlier attempt has used up.
            queue_entry: the request's entry in the backend's queue, if it has waited there.
            delay_s: how long to wait before connecting.
        """
        state = self._state
        deadline = self._state.timeout_at()
        # The task changes the decision in place, but the decision cache may share it.
        decision = state.decision = copy(state.decision)
        if queue_entry is not None and queue_entry.result is SLOT_FREE:
            queue_entry.hold_slot()  # Reserve the free slot, because the task runs later.

        async def obtain() -> None:
            if queue_entry is not None:
                queue_entry.capacity.wake_next()
            try:
                with trio.move_on_at(deadline) as scope:
                    if delay_s:
                        await trio.sleep(delay_s)
                    await self._obtain_connection(
                        fresh=fresh, waited_s=waited_s, queue_entry=queue_entry
                    )
            finally:
                if queue_entry is not None:
                    queue_entry.leave()
            # Another decision means that the request has gone on without this task.
            if scope.cancelled_caught and state.decision is decision and not self._exchange.closed:
                self._refuse_after_timeout(Reason.CONNECT_TIMEOUT)

        self._exchange.wait_in_task(AWAITING_CONNECTION, obtain)

    def _refuse_after_timeout(self, outcome: Reason) -> None:
        reason = "the route's `timeout` passed before a backend was connected"
        reporting.log_failure(self._state, UpstreamError(504, reason, outcome=outcome))
        self._exchange.refuse(504)

    async def _obtain_connection(
        self, *, fresh: bool, waited_s: float, queue_entry: QueuedRequest | None
    ) -> None:
        """Connect, with failover within the pool, and pass the result to the exchange."""
        if not await self._exchange.may_connect():
            return
        state = self._state
        connection = self._exchange.connection
        decision = state.decision
        request = state.request
        if decision is None or request is None or self._exchange.closed:
            return  # The client has left, or the request has gone to the node's new process.

        dispatch = state.dispatch_for(decision)
        upstream = await state.connector.obtain(
            dispatch,
            fresh=fresh,
            client=_client_key(self._exchange, request),
            is_upgrade=bool(request.upgrade),
            address_pair=state.connector.address_pair_of(connection.fd, connection.address_pair),
            waited_s=waited_s,
            queue_entry=queue_entry,
            on_failed=partial(reporting.count_unreachable, state),
            waits=state.waits,
            host=state.backend_host(request) if state.connector.uses_request_host_as_sni else "",
            retry_window=RetryWindow(state.started_at, state.timeout_at()),
        )

        if state.decision is not decision or self._exchange.closed:
            # The request has gone meanwhile, but another one can use the connection.
            if upstream is not None:
                release(upstream, UNUSED, reusable=True)  # `UNUSED`: no effect on its health.
        elif upstream is None:
            self._exchange.leave_pool(dispatch, request)
        else:
            self._exchange.await_response(upstream, request)
