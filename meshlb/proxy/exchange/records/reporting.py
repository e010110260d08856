"""Counts and logs requests, from what their `RequestState` holds.

A request ends with one of three functions, which count it and write its line in the access log:

    finish                the response has ended, or has broken off
    finish_without_body   no body is forwarded: this node answers or resets, or a tunnel begins
    finish_unanswered     the client has left before the response began

Call `log_failure` first, if there is an error to log. The C code counts and logs the requests that
it serves alone in the same way; see `native/backend/responses.c`.

An outcome (`Reason`) is the label under which a request is counted.
"""

import time
from typing import Final

from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.errors import DownstreamError, LongResponseHeadError, UpstreamError
from meshlb.model import BackendName
from meshlb.outcomes import PROVOKABLE, Blame, Reason
from meshlb.proxy.context.request_recorder import outcome_of_own_response
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.filters.tracing import client_traceparent
from meshlb.proxy.logs import reasons
from meshlb.proxy.logs.access_line import CLIENT_CLOSED_REQUEST, PROTOCOLS, AccessLine, PinResult
from meshlb.proxy.logs.connection_log import line_after
from meshlb.proxy.logs.request_counts import CANDIDATES_MAX, PendingCounts, labels_of
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import BackendOutcome
from meshlb.upstream.pool import FILES_POOL

_SUCCESSES: Final = frozenset(range(200, 400))
_NO_WAITS: Final = (0.0, 0.0, 0.0)
_LEFT_ITS_BACKEND: Final = (PinResult.MOVED, PinResult.BYPASSED)
"""The results in which another backend than the pinned one has served the request."""


# The end of a request


def finish(
    state: RequestState, backend: Backend | None, *, failed: Backend | None = None
) -> BackendOutcome:
    """Count and log the request, which is finished.

    Args:
        backend: the backend that has responded, at least in part; None: this node has.
        failed: the backend in whose place this node has responded.

    Returns:
        The status, times and sizes to report to the backend when its connection is released.
    """
    context = state.context
    backend_outcome = state.backend_outcome()
    if state.buffered_body is not None:
        state.free_body()

    route = state.route
    if state.status in _SUCCESSES and state.cause is None and state.outcome is None:
        # The usual case takes one call: with the route's name, `add` also counts it as served. It
        # returns the counts of recent requests, which include the candidates for samples.
        recent_requests = context.recorder.requests.add(
            route.pool, backend or failed, backend_outcome, route.name
        )
        if len(recent_requests.served_candidates) < CANDIDATES_MAX:
            _offer_as_sample(state, recent_requests, Reason.SERVED)
    else:
        recent_requests = context.recorder.requests.add(
            route.pool, backend or failed, backend_outcome
        )
        if state.status != 101:  # After an upgrade, the tunnel counts the outcome.
            outcome = state.outcome or _outcome_by_status(state, backend)
            _count(state, outcome, backend or failed)
            _offer_as_sample(state, recent_requests, outcome)

    if context.recorder.access_log is not None or state.trace is not None:
        log_and_trace(state, backend)
    return backend_outcome


def finish_without_body(
    state: RequestState,
    status: int,
    *,
    failed: Backend | None = None,
    upgraded_backend: Backend | None = None,
    rendered: bytes = b"",
) -> None:
    """Count and log a request whose response has no body to forward.

    Args:
        failed: the backend in whose place this node responds.
        upgraded_backend: the backend that has accepted an upgrade, if the status is 101.
        rendered: this node's own response with its head, from which the body's size is taken.
    """
    state.note_response_started(status, len(rendered.partition(b"\r\n\r\n")[2]))
    finish(state, upgraded_backend, failed=failed)


def finish_unanswered(state: RequestState, backend: Backend | None, outcome: Reason) -> None:
    """Count and log a request whose client has left; `backend` would have answered."""
    state.context.listener_counters.aborted += 1
    _count(state, outcome, backend)
    state.status = CLIENT_CLOSED_REQUEST
    state.response_started_at = state.context.reactor.now
    state.sent_bytes = 0
    log_and_trace(state, backend)


# Counters


def _outcome_by_status(state: RequestState, backend: Backend | None) -> Reason:
    """Return the outcome that follows from the status. `backend` is None for an own response."""
    pool = state.route.pool
    if backend is None:
        return outcome_of_own_response(state.route, state.status)
    if pool is not None and pool.name == FILES_POOL:  # Static files are served by this node.
        return reasons.of_own_status(state.status)
    return reasons.of_status(state.status)


def _count(state: RequestState, outcome: Reason, backend: Backend | None) -> None:
    """Count `outcome` at `backend` or, without one, at the backend that has failed last."""
    pool = state.route.pool
    if backend is None and pool is not None:
        backend = pool.backends.get(BackendName(state.failed_backend))
    labels = labels_of(pool, backend, state.route.name)
    state.context.listener_counters.count(state.counted_as(outcome), labels)


def _offer_as_sample(state: RequestState, recent_requests: PendingCounts, outcome: Reason) -> None:
    """Keep the request as a candidate for the node's samples of served and failed requests.

    Only the first few since the last sampling are kept, and only if their outcome may depend on the
    requested page.
    """
    candidates = (
        recent_requests.served_candidates
        if outcome is Reason.SERVED
        else recent_requests.refused_candidates
    )
    request = state.request
    if len(candidates) >= CANDIDATES_MAX or request is None or outcome is Reason.BODY_STALLED:
        return
    # A failure of the service depends on the page only if an odd request can provoke it.
    may_depend_on_page = outcome.blame is not Blame.SERVICE or outcome.label in PROVOKABLE
    if may_depend_on_page and not request.upgrade and request.method != b"CONNECT":
        took_s = max(0.0, state.response_started_at - max(state.started_at, state.received_at))
        head = request.line + request.lines_to_forward
        candidates.append(
            (
                state.route.name,
                outcome,
                state.status,
                took_s,
                state.received_bytes,
                head,
                state.peer,
            )
        )


def count_overdue(state: RequestState, outcome: Reason, backend: Backend | None) -> None:
    """Count a request whose client has had to wait too long, but only once.

    The request is counted again, with its final outcome, when it ends.
    """
    if not state.is_overdue:
        state.is_overdue = True
        _count(state, outcome, backend)


def count_retry(state: RequestState, backend: Backend) -> None:
    """Count a retry of a request that `backend` has not begun to process."""
    state.context.counters.retries += 1
    state.note_tried(backend.name)
    state.context.recorder.requests.add_retry(state.route.pool, backend)


def count_discarded(state: RequestState, backend: Backend, status: int) -> None:
    """Count that the request is sent again, because `backend` has responded with `status`."""
    state.note_tried(backend.name)
    state.context.recorder.requests.add_discarded(state.route.pool, backend, status)


def count_unreachable(state: RequestState, backend: Backend) -> None:
    """Count that `backend` has not accepted a connection, so that another one is tried."""
    state.failed_backend = backend.name
    state.note_tried(backend.name)
    state.context.recorder.requests.add_retry(state.route.pool, backend)


# Logs and spans


def log_failure(
    state: RequestState, error: DownstreamError | UpstreamError, backend: str = ""
) -> None:
    """Log why the request fails, and keep that for the access log; call it before `finish`."""
    context = state.context
    state.note_error(error, backend)
    if isinstance(error, LongResponseHeadError):
        context.counters.response_heads_refused += 1
    context.failure_log.log_failed_request(error, state.peer, backend, now=context.reactor.now)


def log_and_trace(state: RequestState, backend: Backend | None) -> None:
    """Write the access-log line and export the trace span, as far as the settings ask."""
    context = state.context
    recorder = context.recorder
    line = None
    # The log may be limited to errors and slow requests.
    if recorder.access_log is not None and (
        _status_seen_by_client(state) >= recorder.logs_from_status
        or state.cause is not None
        or context.reactor.now - state.started_at > recorder.logs_slower_than_s
    ):
        # The line is made now, and is written later.
        line = access_line(state, backend)
        recorder.access_log.note_later(recorder.access_line, line)

    request = state.request
    trace = state.trace
    export = None if recorder.tracer is None else recorder.tracer.export
    if trace is not None and trace.is_sampled and export is not None and request is not None:
        line = line or access_line(state, backend)
        export.add(line, trace, client_traceparent(request), request.field(b"tracestate"))


def access_line(state: RequestState, backend: Backend | None) -> AccessLine:
    """Return the line for the access log; `backend` has answered, or would have."""
    context = state.context
    request = state.request
    decision = state.decision
    trace = state.trace
    now = context.reactor.now
    variables = state.variables()
    client = None if request is None else state.client_of(request)
    # The call ends a wait that is still being timed.
    pin_s, queue_s, connect_s = (
        _NO_WAITS if state.waits is None else state.switch_wait(None).durations_s
    )
    pin_result = _pin_result(state)
    tried_backends = state.tried_backends
    # The log lists attempts only if one has failed, and then ends with the last backend.
    if tried_backends and backend is not None and tried_backends[-1] != backend.name:
        tried_backends += (backend.name,)

    line = AccessLine(
        at=time.time() - (now - state.response_started_at),
        listener=context.clients.name,
        client=variables.client.decode(),
        host=variables.host,
        request_id=variables.request_id,
        method=b"" if request is None else request.method,
        target=b"" if request is None else request.target,
        protocol="" if request is None else PROTOCOLS[request.minor],
        route=state.route.name,
        status=_status_seen_by_client(state),
        first_byte_s=state.response_started_at - state.started_at,
        duration_s=now - state.started_at,
        sent_bytes=state.sent_bytes,
        pool=state.pool_name or None,
        backend=None if backend is None else backend.name,
        key=None if decision is None or decision.key is None else decision.key.hex(),
        referer=None if request is None else request.field(b"referer"),
        user_agent=None if request is None else request.field(b"user-agent"),
        user=variables.user.decode(),
        failed_backend=state.failed_backend,
        reason=state.message,
        error=state.cause,
        tried=tried_backends,
        pin_s=pin_s,
        queue_s=queue_s,
        connect_s=connect_s,
        pin=pin_result,
        moved_from=state.pinned_to if pin_result in _LEFT_ITS_BACKEND else "",
        trace_id=trace.trace_id.decode() if trace is not None and trace.is_sampled else "",
        is_secure=client is not None and client.secure,
        peer=state.peer,
        client_lines=b"" if client is None else client.lines,
    )
    state.amend_log_line(line, backend)
    return line


def tunnel_line(
    state: RequestState, backend: Backend, *, is_websocket: bool
) -> ConnectionLine | None:
    """Return the log line of the tunnel that this request begins; None without a log."""
    if state.context.recorder.access_log is None:
        return None
    saved_line = state.reusable_log_line  # Only a forward proxy keeps the request's line.
    request_line = access_line(state, backend) if saved_line is None else saved_line
    line = line_after(request_line, is_websocket=is_websocket, received_bytes=state.received_bytes)
    if saved_line is not None and state.sent_bytes:
        # These bytes were noted after that line was made.
        return line._replace(sent_bytes=state.sent_bytes)
    return line


def _status_seen_by_client(state: RequestState) -> int:
    """Return the status that the client has got, which may differ from the backend's.

    An HTTP/2 client would take a 2xx for an open WebSocket, so it gets 502 if the backend answers
    its upgrade that way; see `Http2Stream._would_open_websocket`. `state.status` stays the
    backend's own, or any client could make a backend look unhealthy.
    """
    request = state.request
    if request is not None and request.upgrade and 200 <= state.status < 300:
        return 502 if request.minor == 2 else state.status  # `minor` is 2 for HTTP/2.
    return state.status


def _pin_result(state: RequestState) -> PinResult | None:
    """Return what happened to the session's pin, for the access log; None without a pin."""
    decision = state.decision
    if decision is None or decision.key is None:
        return None

    # Compare three names, each empty if there is no such backend: the one that has served the
    # request, the one that the pin names now, and the one that it named before (`pinned_to`).
    served_by = "" if decision.backend is None else decision.backend.name
    pinned_now = served_by if decision.pin is None else decision.pin.backend
    if not state.pinned_to:
        return PinResult.NEW if pinned_now else None
    if pinned_now not in ("", state.pinned_to):
        return PinResult.MOVED
    return PinResult.KEPT if served_by in ("", pinned_now) else PinResult.BYPASSED
