"""Decides when an exchange has made no progress for too long, and which side is to blame.

The client's connection has the timer, and calls these functions. They keep no state, so a request
that is answered in time pays nothing for them. The C fast path computes the same deadline as
`deadline_of`, from its compiled form of the route, and keeps an exchange until then; see
`native/timeouts.h`.

An exchange is one request with its response, and `upstream` is its backend connection. The
`backlog` of a connection is the bytes that its peer has not taken yet. A session's pin expires
after `ttl` unless it is renewed.
"""

import math
from typing import Protocol

from meshlb.errors import Cause, DownstreamError, UpstreamError
from meshlb.outcomes import GAVE_UP_AFTER_S, STILL_WAITING_AFTER_S, Reason
from meshlb.proxy.buffers.never_buffered import expects_stream
from meshlb.proxy.context.listener_context import ListenerContext, pool_check_interval_s
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.bodies.buffered_response import BufferedResponse
from meshlb.proxy.exchange.interface import RunningExchange
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import (
    AWAITING_BODY,
    AWAITING_CONNECTION,
    AWAITING_DOWNLOAD,
    AWAITING_LOGIN,
    AWAITING_PIN,
    AWAITING_UPLOAD,
    DECIDING_PHASES,
    renew_session_in,
)
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.proxy.routing.route import Route
from meshlb.tunnel.registry import renewal_interval_s
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.outcome import FAILED, BackendOutcome


class TimedExchange(RunningExchange, Protocol):
    """The part of an `Exchange` that its time-outs use."""

    upstream: Upstream | None
    buffered_response: BufferedResponse | None

    def is_response_in_progress(self) -> bool: ...

    def may_backend_await_body(self) -> bool: ...

    def reject(self, error: DownstreamError) -> None: ...

    def drop_upstream(self, outcome: BackendOutcome | None = None) -> None: ...

    def upstream_failed(self, upstream: Upstream, error: UpstreamError) -> None: ...


def deadline_of(exchange: TimedExchange) -> float:
    """Return when the exchange times out, unless it makes progress before then."""
    upstream = exchange.upstream
    connection = exchange.connection
    request = exchange.state.request
    if upstream is None or request is None:
        # Without a backend, only a wait for the client is limited here: for a buffered body to be
        # sent or read.
        if exchange.state.phase not in (AWAITING_BODY, AWAITING_DOWNLOAD):
            return math.inf
        return (
            max(connection.progress_at, exchange.state.forwarded_at)
            + exchange.context.settings.timeouts.idle_s
        )

    progress_at = max(connection.progress_at, upstream.progress_at, exchange.state.forwarded_at)
    # A body is in transit, in either direction.
    if connection.is_body_due() or upstream.response_started or connection.backlog:
        return min(progress_at + _longest_pause_s(exchange, upstream), _route_deadline(exchange))
    # The response's head is due. A route's own time limit replaces the pool's `response_timeout`.
    if exchange.state.route.time_limit is not None:
        return _route_deadline(exchange)
    return progress_at + exchange.state.current_pool().settings.response_timeout_s


def _route_deadline(exchange: TimedExchange) -> float:
    """Return when the route's `timeout` or `try_timeout` ends a request that is at a backend."""
    state = exchange.state
    limit = exchange.state.route.time_limit
    if limit is None or exchange.upstream is None:
        return math.inf
    return min(state.timeout_at(), state.forwarded_at + limit.try_s)


def _end_at_route_deadline(exchange: TimedExchange, upstream: Upstream) -> None:
    """End a request that has exceeded its route's `timeout` or `try_timeout`.

    This does not count against the backend's health, because routes with longer time-outs may share
    the backend.
    """
    response_started = upstream.response_started
    reason = "the request took longer than the route's `timeout` or `try_timeout`"
    outcome = Reason.BODY_STALLED if response_started else Reason.BACKEND_TIMEOUT
    # The client is to blame if its body is incomplete, and the backend has taken all of it so far.
    if exchange.connection.is_body_due() and not upstream.backlog:
        outcome = Reason.CLIENT_SLOW
    reporting.log_failure(
        exchange.state, UpstreamError(504, reason, outcome=outcome), upstream.backend.name
    )
    exchange.drop_upstream()
    if response_started:
        exchange.connection.abort()
    else:
        exchange.refuse(504, failed=upstream.backend)


def _longest_pause_s(exchange: TimedExchange, upstream: Upstream) -> float:
    """Return how long a body may make no progress.

    A wait for the client is limited by the listener's idle time-out. Only a wait for the backend
    can get the pool's `stream_timeout`.
    """
    idle_s = exchange.context.settings.timeouts.idle_s
    state = exchange.state
    if exchange.connection.backlog or state.phase is AWAITING_UPLOAD:
        return idle_s
    stream_s = _stream_timeout_s(exchange) or idle_s
    if upstream.response_started:
        return stream_s
    # The request's body has paused. The backend may be the cause if it has not taken all of it, or
    # if both sides stream at once, as in gRPC.
    return max(idle_s, stream_s) if upstream.backlog or upstream.is_full_duplex else idle_s


def _stream_timeout_s(exchange: TimedExchange) -> float | None:
    pool = exchange.state.route.pool
    return None if pool is None else pool.settings.stream_timeout_s


def time_out(exchange: TimedExchange) -> None:
    """End an exchange whose `deadline_of` has passed, and blame the side that is too slow."""
    upstream = exchange.upstream
    connection = exchange.connection
    if exchange.state.phase is AWAITING_BODY:
        exchange.reject(DownstreamError(408, "the request body made no progress"))
    elif exchange.state.phase is AWAITING_DOWNLOAD:
        exchange.state.note_failure(Reason.CLIENT_SLOW)
        connection.abort()
    elif upstream is None:
        connection.close()
    elif connection.backlog or exchange.state.phase is AWAITING_UPLOAD:
        # The client does not read its response, or does not finish its upload.
        exchange.state.note_failure(Reason.CLIENT_SLOW)
        connection.abort()
    elif exchange.context.reactor.now >= _route_deadline(exchange):
        _end_at_route_deadline(exchange, upstream)
    elif upstream.response_started:
        has_stream_timeout = _stream_timeout_s(exchange)
        option = "stream_timeout" if has_stream_timeout else "timeouts.idle"
        reason = f"the backend sent nothing for `{option}` in the middle of its response"
        error = UpstreamError(504, reason, outcome=Reason.BODY_STALLED)
        reporting.log_failure(exchange.state, error, upstream.backend.name)
        # `FAILED` counts against the backend's health; None leaves that to the response's status.
        exchange.drop_upstream(None if exchange.may_backend_await_body() else FAILED)
        connection.abort()
    elif connection.is_body_due() and not (upstream.backlog or upstream.is_full_duplex):
        # The backend has taken all that the client has sent, so the client is the slow one.
        exchange.reject(DownstreamError(408, "the request body made no progress"))
    else:
        reason = "the backend did not answer in time"
        error = UpstreamError(504, reason, outcome=Reason.BACKEND_TIMEOUT)
        if exchange.may_backend_await_body():
            # This does not count against the backend's health, or any client could take it down.
            reporting.log_failure(exchange.state, error, upstream.backend.name)
            exchange.drop_upstream()
            exchange.refuse(504, failed=upstream.backend)
        else:
            exchange.upstream_failed(upstream, error)


def do_periodic_work(exchange: TimedExchange, now: float) -> None:
    """Do the periodic work for an exchange that is in progress.

    Renew its session, note what the backend has acknowledged, and count the request if its client
    has got nothing for `STILL_WAITING_AFTER_S`.
    """
    upstream = exchange.upstream
    if upstream is not None or exchange.buffered_response is not None:
        exchange.state.renew_session(now)
        schedule_early_check(exchange, now)
    if upstream is not None and not upstream.closed:
        if upstream.backlog:
            # Bytes that the backend has acknowledged are progress.
            upstream.count_acks_as_progress()
        if not (upstream.reused or upstream.has_socket_options):
            upstream.prepare()  # Turn on TCP keepalive, or a firewall may forget a quiet response.
    if _client_wait_s(exchange, now) >= STILL_WAITING_AFTER_S:
        reason = Reason.BODY_STALLED if exchange.is_response_in_progress() else Reason.STILL_WAITING
        reporting.count_overdue(
            exchange.state, reason, None if upstream is None else upstream.backend
        )


def renew_in_flight(
    context: ListenerContext, route: Route, session: KnownSession, now: float
) -> float:
    """Renew the session of an exchange in the C fast path; return when to do that again."""
    pool = route.pools[0]
    decision = session.decision
    renew_session_in(pool, decision, context, now)
    if decision.minted and decision.pin is None:
        return now  # The key of a new cookie has no pin yet, and gets it from a later call.
    return now + renewal_interval_s(pool.summary.shortest_ttl_s)


def count_silent_backend(
    context: ListenerContext,
    route: Route,
    session: KnownSession,
    head: bytes,
    response_started: bool,
) -> None:
    """Count an exchange in C whose backend has sent nothing for `STILL_WAITING_AFTER_S`."""
    # Pauses are normal in a stream that the client has asked for.
    if not (response_started and expects_stream(context.heads.parser.parse(head))):
        reason = Reason.BODY_STALLED if response_started else Reason.STILL_WAITING
        context.listener_counters.count(reason, labels_of(route.pool, session.backend, route.name))


def schedule_early_check(exchange: TimedExchange, now: float) -> None:
    """Bring the connection's next check forward, if its regular one would come too late.

    That is the case for a short `timeout` of the route, or `response_timeout` or `ttl` of the pool.
    """
    if (route_deadline := _route_deadline(exchange)) < now + exchange.context.recheck_s:
        exchange.connection.check_by(max(now, route_deadline))
    pool = exchange.state.route.pool
    if (
        pool is not None
        and (pool_recheck_s := pool_check_interval_s(pool.summary)) < exchange.context.recheck_s
    ):
        exchange.connection.check_by(now + pool_recheck_s)


def on_client_left(exchange: TimedExchange) -> None:
    """Record that the client has left, or can never complete its request."""
    exchange.state.note_early_end(Cause.CLIENT_CLOSED)
    upstream = exchange.upstream
    phase = exchange.state.phase
    waited_s = _client_wait_s(exchange, exchange.context.reactor.now)
    # In `DECIDING_PHASES`, a request waits for this node, as for a login, a pin or a connection.
    has_no_backend_yet = phase in DECIDING_PHASES or phase is AWAITING_BODY
    if has_no_backend_yet or (upstream is not None and not upstream.response_started):
        # A client that leaves very soon did not want an answer; one that has waited has given up.
        reason = _reason_to_give_up(exchange) if waited_s >= GAVE_UP_AFTER_S else Reason.CLIENT_LEFT
        reporting.finish_unanswered(
            exchange.state, None if upstream is None else upstream.backend, reason
        )
    elif waited_s >= GAVE_UP_AFTER_S and exchange.state.outcome is None:
        exchange.state.outcome = Reason.BODY_STALLED


def _client_wait_s(exchange: TimedExchange, now: float) -> float:
    """Return how long the client has been waiting for this node or the backend, without progress.

    Return 0 if the client is the slow side, or if it expects pauses.
    """
    state = exchange.state
    upstream = exchange.upstream
    connection = exchange.connection
    if upstream is None or state.request is None:
        if state.phase is AWAITING_PIN and any(pool.has_rooms for pool in state.route.pools):
            # When a room moves, its requests are held back on purpose.
            return 0.0
        return now - state.started_at if state.phase in DECIDING_PHASES else 0.0

    if connection.backlog or (connection.is_body_due() and not upstream.backlog):
        return 0.0  # The client is slow to read, or to send.
    has_buffered_response = (
        exchange.buffered_response is not None and exchange.buffered_response.has_stored_bytes
    )
    if (
        has_buffered_response
        or upstream.is_streaming_events
        or (upstream.response_started and expects_stream(state.request))
    ):
        return 0.0

    backend_progress_at = max(upstream.progress_at, state.forwarded_at)
    # If the request has a body, the wait begins no earlier than the client's last progress.
    return now - (
        max(backend_progress_at, connection.progress_at)
        if state.received_bytes
        else backend_progress_at
    )


def _reason_to_give_up(exchange: TimedExchange) -> Reason:
    """Return what has kept a client waiting until it left."""
    phase = exchange.state.phase
    if exchange.state.queue_entry is not None:
        return Reason.QUEUE_TIMEOUT
    # An upstream's `connect_s` is not 0 while it is still connecting.
    if phase is AWAITING_CONNECTION or (
        exchange.upstream is not None and exchange.upstream.connect_s
    ):
        return Reason.CONNECT_TIMEOUT
    return Reason.LOGIN_UNAVAILABLE if phase is AWAITING_LOGIN else Reason.GAVE_UP
