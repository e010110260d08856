"""Ends the streams and long polls of a room when its pin moves, so that its clients follow.

A *room* is a session key that several clients share, such as a chat's id. If its pin moves from
web1 to web2, a client that still streams from web1 would be separated from the others.

A stream is a response with Server-Sent Events to a GET, or a call of gRPC that goes on for a while.
Any other response that has begun may finish. An unanswered GET may be a long poll or a slow export.
It *starts over*: it waits like a new request of the room, and is then sent to the new backend. An
unanswered request that cannot be repeated is a *write*: it may be a save, so it gets `finish_time`.
Nothing tells a quiet gRPC subscription from a write.
"""

from collections.abc import Collection
from functools import partial
from typing import Final, Protocol

from meshlb.core.pins.quota import TRIAL_S
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import UpstreamError
from meshlb.net.containment import Abortable, run_or_abort
from meshlb.outcomes import Reason
from meshlb.proxy.buffers.never_buffered import is_conversation
from meshlb.proxy.exchange import reporting
from meshlb.proxy.exchange.timeouts import TimedExchange
from meshlb.tunnel.room_register import REROUTED, RoomBackend
from meshlb.upstream.connections.http1 import Upstream

IN_C_S_MAX: Final = 0.4
"""The age at which Python takes over an exchange of a pool with rooms; C cannot register it."""

UNARY_S_MIN: Final = 0.25
UNARY_S_MAX: Final = 30.0
SLOW_BYTES_PER_S: Final = 16_000
"""A gRPC call counts as a stream once it has lasted `UNARY_S_MIN` plus the time that its bytes
would need at `SLOW_BYTES_PER_S`, or at most `UNARY_S_MAX`.
"""

POLL_S_MIN: Final = 0.5
"""The age from which an unanswered GET starts over; most get their response before that."""

MOVES_MAX: Final = 8
"""How often one request starts over, which renews its `response_timeout`. Then it is a write."""

_READS: Final = (b"GET", b"HEAD")

_UNAVAILABLE: Final = b"grpc-status: 14\r\ngrpc-message: the session has moved; call again\r\n"


class RoomExchange(TimedExchange, Protocol):
    """The part of an `Exchange` that this module uses."""

    is_in_room: bool

    def refuse_or_abort(self, status: int) -> None: ...

    def start_over(self, request: RequestHead) -> None: ...


def join_if_stream(exchange: RoomExchange) -> None:
    """Add the exchange to the `RoomRegister` if it has a shared key and is not a download."""
    decision = exchange.state.decision
    if decision is not None and decision.rule is not None and decision.rule.is_shared:
        _join(exchange)


def join_earlier_streams(client: Abortable) -> None:
    """Register the streams of a client that began before their sticky rule became `shared`."""
    for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
        _join(exchange)


def _join(exchange: RoomExchange) -> None:
    upstream = exchange.upstream
    request = exchange.state.request
    decision = exchange.state.decision
    if upstream is None or request is None or decision is None or request.upgrade:
        return
    rooms = exchange.context.clients.tunnels.rooms
    key = decision.key
    rule = decision.rule
    pool = upstream.backend.configured_backend.pool
    if not (key and rule and (rule.is_shared or rooms.is_shared(pool, rule.label))):
        return
    is_stream = is_conversation(request) or (upstream.sends_events and request.method == b"GET")
    if upstream.answering and not is_stream:
        leave_room(exchange)
        return
    exchange.is_in_room = True
    # The node renews the pins of rooms, but one request must not make a trial pin last.
    ttl_s = rule.ttl_s if is_stream or exchange.state.pinned_to else min(rule.ttl_s, TRIAL_S)
    rooms.join(exchange, RoomBackend.at(upstream.backend, key, rule.label, ttl_s))
    if upstream.answering:
        rooms.end_write(exchange)
    elif not _may_start_over(exchange, upstream, request):
        rooms.begin_write(exchange)
    if exchange.state.asked_at <= exchange.context.gate.judged_at:  # It has waited over a reload.
        follow_route(exchange, [each.name for each in exchange.state.find_route(request).pools])


def follow_route(exchange: RoomExchange, pools: Collection[str]) -> None:
    """Have an exchange of a room ended if its route now leads to other `pools`."""
    rooms = exchange.context.clients.tunnels.rooms
    if pools and exchange.state.pool_name not in pools and exchange in rooms.backend_of:
        rooms.reroute(exchange)


def leave_room(exchange: RoomExchange) -> None:
    """Remove the exchange from the register, because it no longer has its backend."""
    exchange.is_in_room = False
    exchange.context.clients.tunnels.rooms.leave(exchange)


def end_stream(exchange: RoomExchange) -> None:
    """End a request of a room that has moved, if its time is up. The order is repeated."""
    upstream = exchange.upstream
    request = exchange.state.request
    if upstream is None or request is None or not exchange.is_in_room:
        return
    if is_conversation(request):
        _end_call(exchange, upstream, request)
    if exchange.upstream is not upstream:
        return
    if not upstream.answering:
        _end_unanswered(exchange, upstream, request)
    elif upstream.sends_events and request.method == b"GET":
        upstream.end_events()
        if exchange.state.request is request and exchange.is_in_room:  # It is within a chunk.
            exchange.drop_upstream()
            exchange.connection.abort()


def _may_start_over(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> bool:
    retries = exchange.state.retries
    if retries is not None and retries.moves >= MOVES_MAX:
        return False
    # A login by NTLM or Negotiate would end with its connection.
    return request.method in _READS and request.is_repeatable and not upstream.logs_in


def _end_unanswered(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    context = exchange.context
    state = exchange.state
    if exchange in context.clients.tunnels.rooms.writes:
        _end_write_if_late(exchange, upstream)
    elif context.reactor.now < state.forwarded_at + POLL_S_MIN:
        return
    elif context.table.is_paused or state.current_route(request).is_outdated:
        context.nursery.start_soon(
            run_or_abort, exchange, _follow_with_old_settings, exchange, state.forwarded_at
        )
    else:
        _start_over(exchange, upstream, request)


def _end_write_if_late(exchange: RoomExchange, upstream: Upstream) -> None:
    state = exchange.state
    now = exchange.context.reactor.now
    writes = exchange.context.clients.tunnels.rooms.writes
    writes[exchange] = min(writes[exchange], now + state.find_pool().finish_time_s)
    if now >= writes[exchange]:
        reason = "the room has moved, and its old backend did not answer within `finish_time`"
        error = UpstreamError(504, reason, outcome=Reason.BACKEND_TIMEOUT)
        reporting.log_failure(state, error, upstream.backend.name)
        exchange.refuse_or_abort(504)


def _start_over(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    exchange.state.note_room_move(upstream.backend)
    exchange.drop_upstream()
    exchange.start_over(request)


async def _follow_with_old_settings(exchange: RoomExchange, forwarded_at: float) -> None:
    """Start over if the old settings have the room's new backend; otherwise allow `finish_time`.

    An earlier process or a removed listener gets no new settings. If it chose a backend with its
    old ones, it could move the room back.
    """
    context = exchange.context
    state = exchange.state
    rooms = context.clients.tunnels.rooms
    if (room_backend := rooms.backend_of.get(exchange)) is None:
        return
    pin = await context.table.decide(partial(context.table.look_up, room_backend.key))
    context.reactor.update_time()
    upstream = exchange.upstream
    request = state.request
    if upstream is None or request is None or upstream.answering:
        return
    if state.forwarded_at != forwarded_at:  # This is another attempt, or the next request.
        return
    if pin is not None and pin.backend != room_backend.backend and room_backend.rule != REROUTED:
        backends = (pool.backends.get(pin.backend) for pool in state.find_route(request).pools)
        if any(each is not None and each.accepts_pinned for each in backends):
            _start_over(exchange, upstream, request)
            return
    rooms.begin_write(exchange)


def _end_call(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    state = exchange.state
    connection = exchange.connection
    is_answering = upstream.answering
    since = state.answered_at if is_answering else state.forwarded_at
    size_bytes = state.sent_bytes if is_answering else state.received_bytes
    unary_s = min(UNARY_S_MAX, UNARY_S_MIN + size_bytes / SLOW_BYTES_PER_S)
    is_long = exchange.context.reactor.now >= since + unary_s
    if not (is_long and (is_answering or connection.uploading)):
        return
    exchange.drop_upstream()
    kind = (request.field(b"content-type") or b"").lower().partition(b"+")[0]
    if not is_answering:
        exchange.refuse(503)  # A POST that has reached the backend gets 502 instead.
    elif request.minor == 2 and kind == b"application/grpc":
        connection.write_trailers(_UNAVAILABLE)
        connection.end_response()
    else:  # Other protocols have their status in the body.
        connection.abort()
