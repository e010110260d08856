"""Ends the long-lived HTTP streams of a room when its pin moves, so that its clients reconnect.

A *room* is a session key that several clients share, such as a chat's id. If its pin moves from
web1 to web2, a client that still streams from web1 would be separated from the others.

A stream is a response with Server-Sent Events to a GET, or a call of gRPC that goes on for a while.
Any other request may finish. That includes a call whose request is complete and has no response
yet, because nothing tells it from a slow unary call; `response_timeout` limits it.
"""

from typing import Final, Protocol

from meshlb.core.protocols.http.request import RequestHead
from meshlb.net.containment import Abortable
from meshlb.proxy.buffers.never_buffered import is_conversation
from meshlb.proxy.exchange.timeouts import TimedExchange
from meshlb.tunnel.room_register import RoomPlace
from meshlb.upstream.connections.http1 import Upstream

IN_C_S_MAX: Final = 0.4
"""The age at which Python takes over an exchange of a pool with rooms; C cannot register it."""

UNARY_S_MIN: Final = 0.25
UNARY_S_MAX: Final = 30.0
SLOW_BYTES_PER_S: Final = 16_000
"""A gRPC call counts as a stream once it has lasted `UNARY_S_MIN` plus the time that its bytes
would need at `SLOW_BYTES_PER_S`, or at most `UNARY_S_MAX`.
"""

_UNAVAILABLE: Final = b"grpc-status: 14\r\ngrpc-message: the session has moved; call again\r\n"


class RoomExchange(TimedExchange, Protocol):
    """The part of an `Exchange` that this module uses."""

    is_in_room: bool


def join_if_stream(exchange: RoomExchange) -> None:
    """Enter the exchange into the `RoomRegister` if it has a shared key, and may be a stream."""
    decision = exchange.state.decision
    if decision is not None and decision.rule is not None and decision.rule.is_shared:
        _join(exchange)


def join_earlier_streams(client: Abortable) -> None:
    """Register the streams of a client that began before their sticky rule became `shared`."""
    for exchange in getattr(client, "exchanges", ()):  # Only clients of HTTP have any.
        _join(exchange)


def _join(exchange: RoomExchange) -> None:
    upstream, request, decision = exchange.upstream, exchange.state.request, exchange.state.decision
    if upstream is None or request is None or decision is None or request.upgrade:
        return
    rooms, key, rule = exchange.context.clients.tunnels.rooms, decision.key, decision.rule
    may_last = is_conversation(request) or (upstream.sends_events and request.method == b"GET")
    if may_last and key and rule and rooms.is_shared(upstream.backend.whole.pool, rule.label):
        exchange.is_in_room = True
        rooms.join(exchange, RoomPlace.at(upstream.backend, key, rule.label, rule.ttl_s))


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
    size_bytes = state.sent_bytes if is_answering else state.received_bytes
    unary_s = min(UNARY_S_MAX, UNARY_S_MIN + size_bytes / SLOW_BYTES_PER_S)
    is_long = exchange.context.reactor.now >= since + unary_s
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
