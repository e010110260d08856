"""Takes over an exchange that the fast path has begun.

An exchange is one request with its response; the fast path is C code that serves ordinary ones. A
claim is the cluster's agreement on a new pin.

The C code describes how far it has got in a `FastPathExchange`. The client's connection takes its
own part from that, and calls `resume`, which puts its `Exchange` into the matching phase:

    the request                                  `upstream`   continues in phase
    waits for the cluster's pin (`claim`)        None         5, pin
    is queued at its backend (`queue_entry`)     None         6, connection
    has a connection, but nothing is sent yet    set          7, response, by being sent
    has been sent, at least in part              set          7, response
"""

from typing import NamedTuple

from meshlb.core.affinity.learning.issued_session_ids import rest_of_event_stream
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.backends.backend_search import BackendSearch
from meshlb.proxy.exchange.backends.connection_search import ConnectionSearch
from meshlb.proxy.exchange.backends.retries import Retries
from meshlb.proxy.exchange.claims_in_c import AwaitedClaim
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.request_state import AWAITING_RESPONSE
from meshlb.proxy.exchange.streams.room_streams import register_if_in_room
from meshlb.proxy.rewriting.body_changes import BodyEditor
from meshlb.proxy.routing.route import Route
from meshlb.upstream.connections.http1 import FastPathResponse, Upstream
from meshlb.upstream.queueing import QueuedRequest
from meshlb.upstream.waits import Wait, Waits


class FastPathExchange(NamedTuple):
    """The progress of an exchange in the C fast path, which fills the fields in this order."""

    head: bytes
    """The head of the request, as HTTP/1.1."""
    body_bytes: int
    """How much of its body has arrived."""
    is_uploading: bool
    """Whether more of the body is due."""
    is_chunked: bool
    """Whether the request's body is chunked."""
    remaining_bytes: int
    """What is still due of the body or, if that is chunked, of the current chunk."""
    unsent: bytes
    """The bytes still to be sent to the backend or, once the response has begun, to the client."""
    upstream: Upstream | None
    """None if the request waits for a `queue_entry` or a `claim`."""
    session: KnownSession
    """The cached routing decision that the request has followed."""
    started_at: float
    """When the request arrived."""
    batch: int
    """The number of the reactor's batch of events in which the request was sent."""
    response: FastPathResponse | None
    """None if the backend has not responded yet."""
    saved_body: bytearray | None
    """The body so far, if the request is unsent or may need a retry; see `Retries.save_chunk`."""
    is_sent: bool
    """Whether a backend has taken a part of the request."""
    queue_entry: QueuedRequest | None
    """The request's entry in the queue of its backend; the wait may have just ended."""
    route: Route
    request_id: bytes
    """The id that has been generated for the request; empty if there is none yet."""
    user: bytes
    """The name of the logged-in user; empty if there is none."""
    queue_s: float
    """The time spent in the backend's queue, not counting a wait in progress."""
    connect_s: float
    """The time spent on connecting, not counting a wait in progress."""
    traceparent: bytes
    """The `traceparent` field for the backend; empty if the request is not traced."""
    claim: AwaitedClaim | None
    """The cluster's pending agreement on a pin, for which the request or its response waits. The
    wait may have just ended.
    """
    pin_s: float
    """The time spent waiting for pins, not counting a wait in progress."""
    awaits_first_event: bool
    """Whether the response is an event stream that may still issue a session id."""
    is_overdue: bool
    """Whether the request has already been counted as keeping its client waiting."""
    is_stalled: bool
    """Whether `unsent` has been waiting for the socket to become writable."""
    compressor: BodyEditor | None
    """The compressor for the rest of a response that has begun."""
    received_at: float
    """When the latest piece of the request's body arrived; 0 if none came after the head."""


def resume(exchange: Exchange, request: RequestHead, handoff: FastPathExchange) -> None:
    """Let `exchange` continue with `request`, which the fast path has usually sent to a backend.

    The caller has set `exchange.unreleased_upstream` before it parsed the request, so that the
    backend connection is released even if that raises.
    """
    state = exchange.state
    state.reset(request, handoff.started_at)
    state.received_bytes = handoff.body_bytes
    state.received_at = handoff.received_at
    state.is_overdue = handoff.is_overdue
    state.take_over(request, handoff.route, request_id=handoff.request_id, user=handoff.user)
    waits = Waits(pin_s=handoff.pin_s, queue_s=handoff.queue_s, connect_s=handoff.connect_s)
    state.take_over_log_details(handoff.session, handoff.traceparent, waits)

    exchange.context.recorder.taken_over_from_c += 1
    exchange.method = request.method
    exchange.accepts_chunked = request.minor == 1
    state.forwarded_at = handoff.started_at + handoff.pin_s + handoff.queue_s
    state.connector = handoff.session.connector
    exchange.decision_cache = None
    if handoff.response is None and handoff.saved_body:  # The request may have to be sent again.
        state.retries = Retries()
        state.retries.body.append(bytes(handoff.saved_body))

    upstream = handoff.upstream
    if upstream is None and handoff.claim is not None:  # The request waits for its pin.
        BackendSearch(exchange, request, state.client_of(request).address).resume(handoff.claim)
        return
    if upstream is None or not handoff.is_sent:  # It is queued, or waits for its connection.
        wait = Wait.QUEUE if upstream is None else Wait.CONNECTION
        waits.change_to(wait, state.forwarded_at)
        ConnectionSearch(exchange).resume(request, upstream, handoff.queue_entry)
        return

    # A backend has the request. Set up the exchange as `Exchange.await_response` does.
    state.enter(AWAITING_RESPONSE)
    # With this flag, `upstream` lets the exchange inspect the response's head first.
    exchange.learns_sessions = state.connector.learner.is_active or bool(
        state.route.filters.wants_retry
    )
    exchange.upstream = upstream
    exchange.body_transform = None
    exchange.wants_plain_body = not exchange.accepts_chunked
    if handoff.response is None and state.route.filters.change_body:
        exchange.prepare_body_changes(request, upstream)
    upstream.resume(exchange, begun_in=handoff.batch)
    _resume_learning(exchange, handoff, upstream)
    if handoff.response is not None:
        _resume_response(exchange, handoff, handoff.response, upstream)
    elif handoff.unsent and not upstream.send(handoff.unsent):
        exchange.connection.watch_reading(False)  # Pause the client until the backend catches up.
    # If many clients share the session, this lets the node end the request when the session moves.
    register_if_in_room(exchange)


def _resume_learning(exchange: Exchange, handoff: FastPathExchange, upstream: Upstream) -> None:
    """Take over the fast path's work on a session that the response may begin.

    Either the response is held until the cluster has agreed on its pin, or it is an event stream
    whose first event may issue a session id.
    """
    if (claim := handoff.claim) is not None:
        assert claim.response is not None
        exchange.state.switch_wait(None).change_to(Wait.PIN, claim.began_at)
        upstream.hold_until_claimed(*claim.response())
        claim.successor = upstream  # The claim now notifies `upstream` instead of the C code.
    elif handoff.awaits_first_event and handoff.response is not None:
        upstream.scan_while_forwarding(*rest_of_event_stream())


def _resume_response(
    exchange: Exchange, handoff: FastPathExchange, response: FastPathResponse, upstream: Upstream
) -> None:
    """Continue with a response that the fast path has begun, and perhaps read to its end."""
    exchange.body_transform = None if response.is_complete else handoff.compressor
    exchange.wants_plain_body |= exchange.body_transform is not None
    exchange.state.take_over_response(response)
    upstream.resume_response(response, wants_plain_body=exchange.wants_plain_body)

    if handoff.unsent:
        client_accepts_more = exchange.connection.send(handoff.unsent)
    else:
        client_accepts_more = not handoff.is_stalled

    if response.is_complete:  # The backend has sent everything.
        exchange.on_response_end(upstream, reusable=response.keep_alive)
        return
    if not response.is_event_stream:  # Server-Sent Events are not buffered.
        client_accepts_more = exchange.maybe_buffer_response(
            None, client_accepts_more=client_accepts_more
        )
    if not (client_accepts_more or exchange.closed):
        upstream.pause()
