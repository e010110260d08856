"""Finds the streams among the exchanges of rooms, and ends them when the room's pin has moved.

A stream is a response with Server-Sent Events to a GET, or a call of gRPC that goes on for a while.
Any other request may finish. That includes a call whose request is complete and has no response
yet, because nothing tells it from a slow unary call; `response_timeout` limits it.
"""

from typing import Final, Protocol

from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.buffers.never_buffered import is_conversation
from meshlb.proxy.exchange.timeouts import TimedExchange
from meshlb.tunnel.room_register import RoomPlace
from meshlb.upstream.connections.http1 import Upstream

IN_C_S_MAX: Final = 0.4
"""How long the C code carries an exchange of a pool with rooms; it cannot enter a stream."""

UNARY_S_MAX: Final = 0.25
"""How long the message of a unary call may take before the call is taken for a stream."""

_UNAVAILABLE: Final = b"grpc-status: 14\r\ngrpc-message: the session has moved; call again\r\n"


class RoomExchange(TimedExchange, Protocol):
    """The part of an `Exchange` that this module uses."""

    is_in_room: bool


def join_if_stream(exchange: RoomExchange) -> None:
    """Enter the exchange into the `RoomRegister` if it has a shared key, and may be a stream."""
    upstream, request, decision = exchange.upstream, exchange.state.request, exchange.state.decision
    if decision is None or (rule := decision.rule) is None or not rule.is_shared:
        return
    if upstream is None or request is None or decision.key is None or request.upgrade:
        return
    if is_conversation(request) or (upstream.sends_events and request.method == b"GET"):
        exchange.is_in_room = True
        place = RoomPlace.at(upstream.backend, decision.key, rule.label, rule.ttl_s)
        exchange.context.clients.tunnels.rooms.join(exchange, place)


def leave_room(exchange: RoomExchange) -> None:
    """Remove the exchange from the register, because it no longer has its backend."""
    exchange.is_in_room = False
    exchange.context.clients.tunnels.rooms.leave(exchange)


def end_stream(exchange: RoomExchange) -> None:
    """End a stream so that its client opens it again; leave what may still be a unary call."""
    upstream, request = exchange.upstream, exchange.state.request
    if upstream is None or request is None or not exchange.is_in_room:
        return
    if is_conversation(request):
        _end_call(exchange, upstream, request)
        return
    upstream.end_events()
    if exchange.state.request is request and exchange.is_in_room:  # It is within a chunk.
        exchange.drop_upstream()
        exchange.connection.abort()


def _end_call(exchange: RoomExchange, upstream: Upstream, request: RequestHead) -> None:
    state, connection, is_answering = exchange.state, exchange.connection, upstream.answering
    since = state.answered_at if is_answering else state.forwarded_at
    is_long = exchange.context.reactor.now >= since + UNARY_S_MAX
    if not (is_long and (is_answering or connection.uploading)):
        return
    exchange.drop_upstream()
    kind = (request.field(b"content-type") or b"").lower().partition(b"+")[0]
    if not is_answering:
        exchange.refuse(503)
    elif request.minor == 2 and kind == b"application/grpc":
        connection.write_trailers(_UNAVAILABLE)
        connection.end_response()
    else:  # Other protocols have their status in the body.
        connection.abort()
