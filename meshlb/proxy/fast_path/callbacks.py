"""The callbacks by which the C fast path gets a decision or a head from Python, and then continues.

For example, `identify_client` finds the real client behind a trusted proxy. A decision is returned
as a pair: the time until which it is valid, and its value. So `(ALWAYS_VALID, True)` stays valid,
and `(NOT_CACHED, True)` is used once. The callbacks about sessions are in `session_callbacks`.

Each result comes from the code that Python uses when it serves a request itself. None of these
calls has a side effect that would be repeated if the exchange falls back to Python after all.

The C code passes a request as `head`, in HTTP/1.1 syntax, with the address at the other end of its
connection (`peer`), and whether that connection has TLS (`secure`). `user` is the logged-in user,
if any, and `session` the decision on the request's backend.
"""

import time
from collections.abc import Callable
from typing import Any, Final

from meshlb.core.protocols.http.forwarded import TLS_INDICATOR_HEADERS, UNKNOWN_CLIENT, ClientFacts
from meshlb.core.protocols.http.framing import CLOSE
from meshlb.core.protocols.http.paths import compared_path
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.searchable_codings import accepting_searchable_codings
from meshlb.core.protocols.http.soap import with_soap_header
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import (
    CALLBACK_KEY_BYTES_MAX,
    CALLBACK_RESULT_S_MAX,
    KnownSession,
)
from meshlb.proxy.decision_cache.prerendered_responses import (
    PrerenderedResponse,
    contains_request_id,
    render_template,
)
from meshlb.proxy.exchange import response_editing
from meshlb.proxy.exchange.records import reporting, session_samples
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.logs.request_counts import PendingCounts
from meshlb.proxy.plans.facts import (
    CERTIFICATE_FINGERPRINT,
    Fact,
    Piece,
    Template,
    cache_key_template,
    unpack_elements,
)
from meshlb.proxy.plans.steps import PlanCallback
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import ALWAYS_VALID, NOT_CACHED, CallbackResult
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.route_matching import skip_reason
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.waits import Waits

UPGRADE_LOG_INTERVAL_S: Final = 1.0
"""How long after one dropped `Upgrade` the C code reports no other; the log limits them anyway."""


@dataclass(slots=True)
class CallbackRequest:
    """The parsed request that a callback decides on; implements `PlanRequest`."""

    context: ListenerContext
    route: Route
    request: RequestHead
    client: ClientFacts

    @property
    def now(self) -> float:
        return self.context.reactor.now

    @property
    def table_now(self) -> float:
        """The time on the stick table's clock."""
        return self.context.table_now

    @property
    def has_session_key(self) -> bool:
        """Whether the request has anything in which a sticky rule could find a session key."""
        facts = self.context.cache.decisions.facts[self.route.split or self.route.pools[0]]
        return bool(facts.key_of(self.request, self.client.address))

    def prerender(self, response: LocalResponse, location: Template = ()) -> CallbackResult:
        """Render a response of this node as a `PrerenderedResponse`, which C can send many times.

        Return its expiry time and that response, or None in its place if Python has to respond.

        Args:
            location: the template for the `Location` of a redirect.
        """
        context = self.context
        # The response's `Date` field changes with the next full second.
        expires_at = self.now + 1 - time.time() % 1
        response_template, body = render_template(self.route, self.request, response, location)
        if context.cache.decisions.has_trusted_proxies and contains_request_id(body):
            # The body's length is fixed, but a request id from a trusted proxy may have another
            # length, or need escapes.
            return expires_at, None
        # `limit` names the limit, such as a rate limit, that has refused the request, if any.
        refusal = response if response.limit else None
        sent_counter = context.recorder.counter_for(
            self.route, response.status, len(body), refusal, self.client.address
        )
        return expires_at, PrerenderedResponse(
            response_template, response.status, len(body), sent_counter
        )


def run_callback(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    decide: Callable[[CallbackRequest], CallbackResult],
    cache_key: bytes | None,
    packed_soap_elements: bytes | None = None,
) -> Any:
    """Call `decide` on the parsed request, and return its decision; C calls this on a cache miss.

    Args:
        cache_key: the key under which the decision is cached; None: it is not cached.
        packed_soap_elements: the request's SOAP Header, if C has read it; see `Fact.SOAP_ELEMENTS`.
    """
    request = context.heads.parser.parse(head)
    if packed_soap_elements:
        names = route.pools[0].chooser.issued_keys.soap_names
        request = with_soap_header(request, unpack_elements(names, packed_soap_elements))
    client = context.forwarding.facts(peer, request, secure=secure)
    expires_at, decision = decide(CallbackRequest(context, route, request, client))
    if (
        cache_key is not None
        and expires_at != NOT_CACHED
        and len(cache_key) <= CALLBACK_KEY_BYTES_MAX
    ):
        expires_at = min(expires_at, context.reactor.now + CALLBACK_RESULT_S_MAX)
        context.cache.decisions.callback_results.keep(cache_key, (expires_at, decision))
    return decision


def identify_client(plan_request: CallbackRequest) -> CallbackResult:
    """Identify the real client, which may be behind trusted proxies."""
    return ALWAYS_VALID, plan_request.client


IDENTIFY_CLIENT: Final = PlanCallback(
    cache_key_template(
        b"@client",
        [
            *(Piece(Fact.ADDRESS), Piece(Fact.SCHEME), Piece(Fact.FORWARDING_FIELDS)),
            Piece(Fact.FIELD, b"host"),
            # The other fields by which a proxy reports that its client uses TLS.
            *(
                Piece(Fact.FIELD, name)
                for name in TLS_INDICATOR_HEADERS
                if b"forwarded" not in name
            ),
            *(CERTIFICATE_FINGERPRINT, Piece(Fact.SERVER_NAME)),
        ],
    ),
    identify_client,
)
"""The first callback for each request at a listener with trusted proxies.

Until it has run, the C code takes the connection's peer for the client.
"""


def choose_route(plan_request: CallbackRequest) -> CallbackResult:
    """Choose the route of a request for which the C code cannot search the routes itself.

    Its host is not in `RouteTable.hosts` yet, its path is ambiguous, or its address is refused.
    """
    routes = plan_request.context.routes
    client = plan_request.client
    return NOT_CACHED, routes.select_route(
        plan_request.request, client=client.address, secure=client.secure
    )


CHOOSE_ROUTE: Final = PlanCallback(None, choose_route)


def log_dropped_upgrade(plan_request: CallbackRequest) -> CallbackResult:
    """Log that a request's `Upgrade` field is dropped instead of being forwarded.

    The empty result is cached briefly to limit these calls, because Java's HTTP client asks for an
    upgrade with each request.
    """
    context = plan_request.context
    request = plan_request.request
    client = plan_request.client
    now = plan_request.now
    # `upgrade_fault` says why the field is not forwarded.
    if request.upgrade_fault:
        context.failure_log.log_ignored_upgrade(
            client.address.decode(), request.upgrade_fault, now=now
        )
    return now + UPGRADE_LOG_INTERVAL_S, None


LOG_DROPPED_UPGRADE: Final = PlanCallback(cache_key_template(b"@upgrade", []), log_dropped_upgrade)


def route_accepts(plan_request: CallbackRequest) -> CallbackResult:
    """Decide whether a route whose host and path match accepts the request, or is skipped.

    The decision is None if `choose_route` has to route the request.
    """
    route = plan_request.route
    request = plan_request.request
    client = plan_request.client
    conditions = route.conditions
    if conditions is not None and conditions.may_misread_method(request):
        return NOT_CACHED, None
    if request.method == b"HEAD" and route.may_restrict_only_get:
        return ALWAYS_VALID, None  # The route that a GET would take counts too.
    if (
        client.address == UNKNOWN_CLIENT
        and conditions is not None
        and (conditions.allowed_networks or conditions.excluded_networks)
    ):
        # The result also depends on the other routes; see `routing.unknown_client`.
        return NOT_CACHED, None
    path = compared_path(request.target.partition(b"?")[0])
    return ALWAYS_VALID, not skip_reason(route, request, path, client.address, secure=client.secure)


def is_host_allowed_on_connection(plan_request: CallbackRequest) -> CallbackResult:
    """Decide whether the request's host may be served on a TLS connection with its SNI name."""
    return ALWAYS_VALID, not plan_request.context.routes.is_misdirected(
        plan_request.request, plan_request.client.address
    )


IS_HOST_ALLOWED_ON_CONNECTION: Final = PlanCallback(
    cache_key_template(b"@host", [Piece(Fact.HOST), Piece(Fact.SERVER_NAME)]),
    is_host_allowed_on_connection,
)


def request_head(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    request_id: bytes,
    user: bytes,
) -> bytes:
    """Return the edited head for the backend, without the final empty line.

    The C code calls this if a step such as `Do.ASK` has Python edit the request.
    """
    state = RequestState(context, peer, secure=secure)
    request = context.heads.parser.parse(head)
    state.take_over(request, route, request_id=request_id, user=user)
    backend_head = route.filters.backend_head(state, request)
    # A split has not chosen its pool yet. A request whose id is pinned in one of the pools goes
    # there, and its response is not searched.
    if all(pool.connector.learner.will_search_response(request) for pool in route.pools):
        backend_head = accepting_searchable_codings(backend_head)
    return backend_head[:-2]


def response_head(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    request_id: bytes,
    user: bytes,
    session: KnownSession,
    raw_response_head: bytes,
    body: bytes,
    is_body_complete: bool,
) -> tuple[int, bytes, bytes]:
    """Return the status, the head without its final empty line, and the body for the client.

    The C code calls this if a step such as `Do.ASK` has Python edit the response.

    Args:
        head: the head of the request.
        raw_response_head, body: the head of the response, and as much of its body as has arrived.
        is_body_complete: `body` is all of a body with a `Content-Length`, so filters may change it.
    """
    state = RequestState(context, peer, secure=secure)
    request = context.heads.parser.parse(head)
    state.take_over(request, route, request_id=request_id, user=user)
    state.decision = session.decision
    backend = session.backend
    response = context.heads.response_parser.parse(raw_response_head, method=request.method)
    if response.body.kind is CLOSE:  # The backend ends this body by closing the connection.
        response = response.chunked_copy
    if is_body_complete:
        body_editor = route.filters.body_transformer(request, backend.address)
        if body_editor is not None:
            response, body = body_editor.begin(response, body)
    response, added_lines = response_editing.head_for_client(state, response, body, session)
    return response.status, response.line + response.lines_to_forward + added_lines, body


def take_sample(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    session: KnownSession,
    status: int,
    response_lines: bytes,
) -> None:
    """Add an exchange that the C code forwards to the samples of how requests use sessions.

    The samples show whether the pool's sticky rules work.

    `status` and `response_lines` are the status and the header lines of its response.
    """
    samples = session.connector.samples
    sampled_at = time.monotonic()
    samples.count_sample(session.meter, context.reactor.now)

    def add() -> None:
        state = RequestState(context, peer, secure=secure)
        state.take_over(context.heads.parser.parse(head), route, request_id=b"", user=b"")
        state.take_over_log_details(session, b"", Waits())
        state.connector = session.connector
        session_samples.add_sample(state, status, response_lines, sampled_at)

    samples.deferred.add(add)


def create_request_counters(
    context: ListenerContext, route: Route, backend: Backend
) -> PendingCounts:
    """Create the counters that the C code increments for the requests to `backend`."""
    return context.recorder.requests.pending_for(route.pool, backend)


def record_traced_exchange(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    request_id: bytes,
    user: bytes,
    traceparent: bytes,
    is_http2: bool,
    session: KnownSession | None,
    status: int,
    sent_bytes: int,
    pin_s: float,
    queue_s: float,
    connect_s: float,
    first_byte_s: float,
    total_s: float,
) -> None:
    """Record the span and the access-log line of a traced exchange that has ended in the C code.

    Args:
        session: None if this node has responded without a backend.
        pin_s, queue_s, connect_s: how long the request has waited for the cluster to agree on its
            backend, in a queue, and for a connection.
    """
    state = RequestState(context, peer, secure=secure)
    request = (context.heads.http2_parser if is_http2 else context.heads.parser).parse(head)
    state.take_over(request, route, request_id=request_id, user=user)
    waits = Waits(pin_s=pin_s, queue_s=queue_s, connect_s=connect_s)
    state.take_over_log_details(session, traceparent, waits)
    state.started_at = context.reactor.now - total_s
    state.response_started_at = state.started_at + first_byte_s
    state.status = status
    state.sent_bytes = sent_bytes
    reporting.log_and_trace(state, None if session is None else session.backend)
