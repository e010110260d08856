"""Describes an exchange that the fast path has begun, and that Python takes over."""

from typing import NamedTuple

from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.claims_in_c import AwaitedClaim
from meshlb.proxy.rewriting.body_changes import ChangedBody
from meshlb.proxy.routing.route import Route
from meshlb.upstream.connections.http1 import BegunResponse, Upstream
from meshlb.upstream.queueing import QueuedRequest


class BegunExchange(NamedTuple):
    """A request that the fast path has routed. The fast path fills the fields in this order."""

    head: bytes
    """The head of the request, as HTTP/1.1."""
    body_bytes: int
    """How much of its body has arrived."""
    is_uploading: bool
    """Whether more of the body is due."""
    is_chunked: bool
    left_bytes: int
    """What is still due of the body, or of the current chunk; see `ChunkedReader.resume`."""
    unsent: bytes
    """The bytes still to be sent to the backend or, once the response has begun, to the client."""
    upstream: Upstream | None
    """None if the request waits for a `turn` or a `claim`."""
    session: KnownSession
    """The session by which the request was routed."""
    asked_at: float
    """When the request arrived."""
    batch: int
    """The reactor's batch in which the request was sent."""
    response: BegunResponse | None
    """None if the backend has not responded yet."""
    kept_body: bytearray | None
    """The body so far, if the request is not sent or may still be refused; see `Retries.keep`."""
    is_sent: bool
    """Whether a backend has taken a part of the request."""
    turn: QueuedRequest | None
    """The request's place in the queue of its backend; the wait may have just ended."""
    route: Route
    request_id: bytes
    """The id that has been generated for the request; empty if there is none yet."""
    user: bytes
    queue_s: float
    connect_s: float
    """The time spent in the backend's queue and on connecting, without a wait in progress."""
    traceparent: bytes
    """The value for the backend; empty if the request is not traced."""
    claim: AwaitedClaim | None
    """The claim for which the request or its response waits; the wait may have just ended."""
    pin_s: float
    """The time spent on claims, without a wait in progress."""
    awaits_first_event: bool
    """Whether the response is an event stream that may still issue a session id."""
    is_overdue: bool
    """Whether the request has already been counted as keeping its client waiting."""
    is_stalled: bool
    """Whether `unsent` has been waiting for the socket to become writable."""
    compressor: ChangedBody | None
    """The compressor for the rest of a response that has begun."""
