"""Ends the streams and long polls of a room when its pin moves, so that its clients follow.

If a room's pin moves from web1 to web2, a client that still streams from web1 would be separated
from the others. So such exchanges join the `RoomRegister`, and a move treats them by their kind:

- A stream is ended. That is a response with Server-Sent Events to a GET, or a gRPC call that goes
  on for a while.
- Any other response that has begun may finish.
- An unanswered GET may be a long poll or a slow export. It starts over: it waits like a new request
  of the room, and is then sent to the new backend.
- An unanswered request that cannot be repeated is treated as a write. It may be saving the room's
  state, so it gets `finish_time` to complete. A quiet gRPC subscription looks the same.

An exchange is one request with its response. A sticky rule with `shared` makes its sessions rooms.
"""

from collections.abc import Collection
from functools import partial
from typing import Final, Protocol

from meshlb.core.pins.quota import TRIAL_S
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import UpstreamError
from meshlb.net.containment import Abortable, run_or_abort
from meshlb.outcomes import Reason
from meshlb.proxy.buffers.never_buffered import is_full_duplex
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.timeouts import TimedExchange
from meshlb.tunnel.room_register import REROUTED, RoomBackend
from meshlb.upstream.connections.http1 import Upstream

FAST_PATH_AGE_S_MAX: Final = 0.4
"""The age at which Python takes an exchange over from the C fast path, in a pool with rooms. The C
code cannot add it to the `RoomRegister`.
"""

UNARY_S_MIN: Final = 0.25
"""How long even the smallest gRPC call may last before it counts as a stream, not as unary."""
UNARY_S_MAX: Final = 30.0
"""How long a gRPC call of any size may last before it counts as a stream."""
SLOW_BYTES_PER_S: Final = 16_000
"""The transfer rate by which a gRPC call's size extends `UNARY_S_MIN`, up to `UNARY_S_MAX`."""

LONG_POLL_S_MIN: Final = 0.5
"""The age from which an unanswered GET starts over; most get their response before that."""

MOVES_MAX: Final = 8
"""How often one request may start over, each time with a new `response_timeout`. After that it is
treated as a write.
"""

_READ_METHODS: Final = (b"GET", b"HEAD")

_GRPC_UNAVAILABLE: Final = b"grpc-status: 14\r\ngrpc-message: the session has moved; call again\r\n"
"""The trailers with the gRPC status UNAVAILABLE, which invites the client to call again."""


class RoomExchange(TimedExchange, Protocol):
    """The part of an `Exchange` that this module uses."""

    is_in_room: bool

    def refuse_or_abort(self, status: int) -> None: ...

    def start_over(self, request: RequestHead) -> None: ...


def register_if_in_room(exchange: RoomExchange) -> None:
    """Add the exchange to the `RoomRegister` if its session is a room, unless it is a download."""
    decision = exchange.state.decision
    if decision is not None and decision.rule is not None and decision.rule.is_shared:
        _register(exchange)


def register_existing_streams(client: Abortable) -> None:
    """Register the streams of a client that began before their sticky rule became `shared`."""
    for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
        _register(exchange)


def _register(exchange: RoomExchange) -> None:
    """Add the exchange to the register, or update its entry, if it is at a room's backend.

    This is called when the request is sent, and again when its response begins.
    """
    upstream = exchange.upstream
    request = exchange.state.request
    decision = exchange.state.decision
    if upstream is None or request is None or decision is None or request.upgrade:
        return  # No backend has it, or it will become a tunnel, which is registered separately.
    rooms = exchange.context.clients.tunnels.rooms
    key = decision.key
    rule = decision.rule
    pool_name = upstream.backend.configured_backend.pool
    # A reload may have made the rule `shared` after the request was routed.
    if not (key and rule and (rule.is_shared or rooms.is_shared(pool_name, rule.label))):
        return

    is_stream = is_full_duplex(request) or (
        upstream.is_streaming_events and request.method == b"GET"
    )
    if upstream.response_started and not is_stream:  # An ordinary response may finish where it is.
        unregister_from_room(exchange)
        return

    exchange.is_in_room = True
    # The node renews the pins of registered rooms by `ttl_s`. A key that is new to a crowded stick
    # table gets a short-lived trial pin, and a single request must not make that pin last.
    ttl_s = rule.ttl_s if is_stream or exchange.state.pinned_to else min(rule.ttl_s, TRIAL_S)
    rooms.join(exchange, RoomBackend.at(upstream.backend, key, rule.label, ttl_s))
    # A request that cannot start over is marked as a write, until its response begins.
    if upstream.response_started:
        rooms.end_write(exchange)
    elif not _may_start_over(exchange, upstream, request):
        rooms.begin_write(exchange)

    # A request that has waited across a reload was not registered when the reload checked routes.
    if exchange.state.started_at <= exchange.context.gate.rules_rechecked_at:
        end_if_rerouted(
            exchange, [route_pool.name for route_pool in exchange.state.find_route(request).pools]
        )


def end_if_rerouted(exchange: RoomExchange, pools: Collection[str]) -> None:
    """Mark a room's exchange to be ended if its pool is not among its route's current `pools`."""
    rooms = exchange.context.clients.tunnels.rooms
    if pools and exchange.state.pool_name not in pools and exchange in rooms.backend_of:
        rooms.reroute(exchange)


def unregister_from_room(exchange: RoomExchange) -> None:
    """Remove the exchange from the register, because it no longer has its backend."""
    exchange.is_in_room = False
    exchange.context.clients.tunnels.rooms.leave(exchange)


def end_after_room_move(exchange: RoomExchange) -> None:
    """End or restart an exchange whose room has moved, unless it still gets time to finish.

    The node repeats this call for as long as the exchange stays at the old backend.
    """
    upstream = exchange.upstream
    request = exchange.state.request
    if upstream is None or request is None or not exchange.is_in_room:
        return
    if is_full_duplex(request):  # A streaming protocol such as gRPC.
        _end_streaming_rpc(exchange, upstream, request)
    if exchange.upstream is not upstream:  # That has ended it.
        return

    if not upstream.response_started:
        _end_unanswered(exchange, upstream, request)
    elif upstream.is_streaming_events and request.method == b"GET":
        upstream.end_event_stream()
        # If the stream is still there, it could not end cleanly, as in the middle of a chunk.
        if exchange.state.request is request and exchange.is_in_room:
            exchange.drop_upstream()
            exchange.connection.abort()


def _may_start_over(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> bool:
    """Return whether the request can safely be sent again, to the room's new backend."""
    retries = exchange.state.retries
    if retries is not None and retries.room_moves >= MOVES_MAX:
        return False
    # A login by NTLM or Negotiate would end with its connection.
    return (
        request.method in _READ_METHODS
        and request.is_repeatable
        and not upstream.has_connection_auth
    )


def _end_unanswered(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    """End a write that is late, or have a long poll start over at the new backend."""
    context = exchange.context
    state = exchange.state
    if exchange in context.clients.tunnels.rooms.unanswered_writes:
        _end_write_if_late(exchange, upstream)
    elif context.reactor.now < state.forwarded_at + LONG_POLL_S_MIN:
        return  # It may be an ordinary GET, whose response is about to come.
    elif context.stick_table.is_paused or state.current_route(request).is_outdated:
        # A hot upgrade, in which a new process takes over the node, or a reload has left this
        # listener with old settings.
        context.nursery.start_soon(
            run_or_abort, exchange, _start_over_with_old_settings, exchange, state.forwarded_at
        )
    else:
        _start_over(exchange, upstream, request)


def _end_write_if_late(exchange: RoomExchange, upstream: Upstream) -> None:
    """Answer a write with 504 once it has had the pool's `finish_time` since the move."""
    state = exchange.state
    now = exchange.context.reactor.now
    write_deadlines = exchange.context.clients.tunnels.rooms.unanswered_writes
    # The deadline is infinite at first, so the first call after the move sets it.
    write_deadlines[exchange] = min(
        write_deadlines[exchange], now + state.current_pool().finish_time_s
    )
    if now >= write_deadlines[exchange]:
        reason = "the room has moved, and its old backend did not answer within `finish_time`"
        error = UpstreamError(504, reason, outcome=Reason.BACKEND_TIMEOUT)
        reporting.log_failure(state, error, upstream.backend.name)
        exchange.refuse_or_abort(504)


def _start_over(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    exchange.state.note_room_move(upstream.backend)
    exchange.drop_upstream()
    exchange.start_over(request)


async def _start_over_with_old_settings(exchange: RoomExchange, forwarded_at: float) -> None:
    """Start over if the old settings have the room's new backend; otherwise allow `finish_time`.

    The old process of a hot upgrade gets no new settings, and neither does a removed listener. If
    either chose a backend with its old settings, it could move the room back.

    Args:
        forwarded_at: when the request went to its backend, which identifies this attempt.
    """
    context = exchange.context
    state = exchange.state
    rooms = context.clients.tunnels.rooms
    if (room_backend := rooms.backend_of.get(exchange)) is None:
        return
    pin = await context.stick_table.call_with_lookups(
        partial(context.stick_table.look_up, room_backend.key)
    )
    context.reactor.update_time()

    upstream = exchange.upstream
    request = state.request
    if upstream is None or request is None or upstream.response_started:
        return  # The request has ended, or got its response, during the look-up.
    if state.forwarded_at != forwarded_at:  # This is another attempt, or the next request.
        return

    # The pin names another backend, and the route still leads to the same pool: otherwise
    # `end_if_rerouted` would have marked the exchange as `REROUTED`.
    if pin is not None and pin.backend != room_backend.backend and room_backend.rule != REROUTED:
        backends = (pool.backends.get(pin.backend) for pool in state.find_route(request).pools)
        if any(backend is not None and backend.accepts_pinned for backend in backends):
            _start_over(exchange, upstream, request)
            return
    # It does not start over, so it gets `finish_time` as a write does.
    rooms.begin_write(exchange)


def _end_streaming_rpc(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    """End a gRPC or similar call if it has lasted so long that it must be taken for a stream."""
    state = exchange.state
    connection = exchange.connection
    response_started = upstream.response_started
    since = state.response_started_at if response_started else state.forwarded_at
    size_bytes = state.sent_bytes if response_started else state.received_bytes
    unary_limit_s = min(UNARY_S_MAX, UNARY_S_MIN + size_bytes / SLOW_BYTES_PER_S)
    outlasts_unary_call = exchange.context.reactor.now >= since + unary_limit_s
    # A complete request without a response is left alone here, since it may be a write.
    if not (outlasts_unary_call and (response_started or connection.uploading)):
        return

    exchange.drop_upstream()
    media_type = (request.field(b"content-type") or b"").lower().partition(b"+")[0]
    if not response_started:
        exchange.refuse(503)  # A POST that has reached the backend gets 502 instead.
    elif request.minor == 2 and media_type == b"application/grpc":  # gRPC over HTTP/2.
        connection.write_trailers(_GRPC_UNAVAILABLE)
        connection.end_response()
    else:  # Other protocols have their status in the body.
        connection.abort()
