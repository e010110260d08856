"""The callbacks by which the C fast path asks Python for a decision or a head, and then continues.

For example, `who_asks` finds the real client behind a trusted proxy. A decision is a pair of its
expiry in the cache and its value, such as `(ALWAYS, True)`.

Each answer comes from the code that plain Python uses for the same purpose. None of these calls
has an effect that would be repeated if Python carries the exchange after all. The C code passes
requests as their heads in HTTP/1.1, with the address and the scheme of their connection.
"""

import time
from collections.abc import Callable
from typing import Any, Final

from meshlb.core.protocols.http.forwarded import TELL_OF_TLS, ClientFacts
from meshlb.core.protocols.http.framing import CLOSE
from meshlb.core.protocols.http.paths import compared_path
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.soap import with_soap_header
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import ANSWER_BYTES_MAX, ANSWER_S_MAX, KnownSession
from meshlb.proxy.decision_cache.repeated_answers import (
    RepeatedAnswer,
    render,
    shows_request_id,
)
from meshlb.proxy.exchange import reporting, response_editing, session_samples
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.logs.request_counts import Latest
from meshlb.proxy.plans.facts import (
    FINGERPRINT,
    Fact,
    Piece,
    Template,
    key_template,
    unpack_elements,
)
from meshlb.proxy.plans.steps import Question
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.route_parts.plan_draft import ALWAYS, ONCE, Decided
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.route_matching import skip_reason
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend
from meshlb.upstream.waits import Waits

UPGRADE_LOGGED_S: Final = 1.0
"""How long the fast path reports no further dropped upgrade; the log limits such lines anyway."""


@dataclass(slots=True)
class AskedRequest:
    """A request about which the C code asks; implements `PlanRequest`."""

    context: ListenerContext
    route: Route
    request: RequestHead
    client: ClientFacts

    @property
    def now(self) -> float:
        return self.context.reactor.now

    @property
    def table_now(self) -> float:
        return self.context.table_now

    @property
    def has_session_key(self) -> bool:
        facts = self.context.cache.decisions.facts[self.route.split or self.route.pools[0]]
        return bool(facts.key_of(self.request, self.client.address))

    def repeated(self, answer: OwnAnswer, location: Template = ()) -> Decided:
        """Return a `RepeatedAnswer`, valid until its Date changes; None: Python answers."""
        context = self.context
        until = self.now + 1 - time.time() % 1
        text, body = render(self.route, self.request, answer, location)
        if context.cache.decisions.has_proxies and shows_request_id(body):
            return until, None  # A trusted proxy's id may have another length, or need escapes.
        refusal = answer if answer.limit else None
        times = context.recorder.count_of(
            self.route, answer.status, len(body), refusal, self.client.address
        )
        return until, RepeatedAnswer(text, answer.status, len(body), times)


def answer(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    decide: Callable[[AskedRequest], Decided],
    key: bytes | None,
    elements: bytes | None = None,
) -> Any:
    """Call `decide` on the parsed request, and cache the result under `key` unless it is None.

    For `elements`, see `Fact.SOAP_ELEMENTS`.
    """
    request = context.heads.parser.parse(head)
    if elements:
        names = route.pools[0].chooser.issued_keys.soap_names
        request = with_soap_header(request, unpack_elements(names, elements))
    client = context.forwarding.facts(peer, request, secure=secure)
    until, decision = decide(AskedRequest(context, route, request, client))
    if key is not None and until != ONCE and len(key) <= ANSWER_BYTES_MAX:
        until = min(until, context.reactor.now + ANSWER_S_MAX)
        context.cache.decisions.answers.keep(key, (until, decision))
    return decision


def who_asks(asked: AskedRequest) -> Decided:
    """Identify the client; with both Forwarded and X-Forwarded-For, earlier requests matter."""
    is_disputed = {b"forwarded", b"x-forwarded-for"} <= dict(asked.request.forwarded).keys()
    return ONCE if is_disputed else ALWAYS, asked.client


WHO_ASKS: Final = Question(
    key_template(
        b"@client",
        [
            *(Piece(Fact.ADDRESS), Piece(Fact.SCHEME), Piece(Fact.FIELDS_FROM, b"x-forwarded-")),
            *(Piece(Fact.FIELD, name) for name in (b"host", b"forwarded")),
            *(Piece(Fact.FIELD, name) for name in TELL_OF_TLS if b"forwarded" not in name),
            *(FINGERPRINT, Piece(Fact.SERVER_NAME)),
        ],
    ),
    who_asks,
)
"""The first question at a listener with trusted proxies; until then, the client is the peer."""


def which_route(asked: AskedRequest) -> Decided:
    """Choose the route of a request whose host is not cached, or whose path is ambiguous."""
    routes = asked.context.routes
    client = asked.client
    return ONCE, routes.answering(asked.request, client=client.address, secure=client.secure)


WHICH_ROUTE: Final = Question(None, which_route)


def log_upgrade(asked: AskedRequest) -> Decided:
    """Log that an upgrade is not passed on. Java's client asks for one with each request."""
    context = asked.context
    request = asked.request
    client = asked.client
    now = asked.now
    if request.upgrade_fault:
        context.failure_log.about_upgrade(client.address.decode(), request.upgrade_fault, now=now)
    return now + UPGRADE_LOGGED_S, None


LOG_UPGRADE: Final = Question(key_template(b"@upgrade", []), log_upgrade)


def takes(asked: AskedRequest) -> Decided:
    """Decide whether a route whose host and path match also accepts the request otherwise."""
    route = asked.route
    request = asked.request
    client = asked.client
    path = compared_path(request.target.partition(b"?")[0])
    return ALWAYS, not skip_reason(route, request, path, client.address, secure=client.secure)


def is_for_connection(asked: AskedRequest) -> Decided:
    """Decide whether the host of a request may be served on its connection."""
    return ALWAYS, not asked.context.routes.is_misdirected(asked.request, asked.client.address)


IS_FOR_CONNECTION: Final = Question(
    key_template(b"@host", [Piece(Fact.HOST), Piece(Fact.SERVER_NAME)]), is_for_connection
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
    """Return the head for the backend, without the final empty line."""
    state = RequestState(context, peer, secure=secure)
    request = context.heads.parser.parse(head)
    state.take_over(request, route, request_id=request_id, user=user)
    return route.filters.backend_head(state, request)[:-2]


def response_head(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    request_id: bytes,
    user: bytes,
    session: KnownSession,
    received_head: bytes,
    body: bytes,
    is_whole: bool,
) -> tuple[int, bytes, bytes]:
    """Return the status, the head without its final empty line, and the body for the client.

    Args:
        received_head, body: the head of the response, and as much of its body as has arrived.
        is_whole: that is all of a body with a stated length, so it may be changed.
    """
    state = RequestState(context, peer, secure=secure)
    request = context.heads.parser.parse(head)
    state.take_over(request, route, request_id=request_id, user=user)
    state.decision = session.decision
    backend = session.backend
    response = context.heads.response_parser.parse(received_head, method=request.method)
    if response.body.kind is CLOSE:
        response = response.in_chunks
    if is_whole and (changed := route.filters.changed_body(request, backend.address)) is not None:
        response, body = changed.begin(response, body)
    response, added = response_editing.head_for_client(state, response, body, session)
    return response.status, response.line + response.forward + added, body


def take_sample(
    context: ListenerContext,
    route: Route,
    head: bytes,
    peer: bytes,
    secure: bool,
    session: KnownSession,
    status: int,
    lines: bytes,
) -> None:
    """Sample an exchange whose response the C code forwards with these field `lines`."""
    samples = session.connector.samples
    at = time.monotonic()
    samples.charge(session.meter, context.reactor.now)

    def add() -> None:
        state = RequestState(context, peer, secure=secure)
        state.take_over(context.heads.parser.parse(head), route, request_id=b"", user=b"")
        state.take_over_record(session, b"", Waits())
        state.connector = session.connector
        session_samples.add_sample(state, status, lines, at)

    if context.cache.decisions.has_proxies:  # The listener learns from the order of their requests.
        add()
    else:
        samples.unmade.add(add)


def begin_counts(context: ListenerContext, route: Route, backend: Backend) -> Latest:
    """Create the counters that the C code increments for the requests to `backend`."""
    return context.recorder.requests.begin(route.pool, backend)


def end_sampled(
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
    """Make the span and the log line of an exchange that has ended in the C code."""
    state = RequestState(context, peer, secure=secure)
    request = (context.heads.http2_parser if is_http2 else context.heads.parser).parse(head)
    state.take_over(request, route, request_id=request_id, user=user)
    waits = Waits(pin_s=pin_s, queue_s=queue_s, connect_s=connect_s)
    state.take_over_record(session, traceparent, waits)
    state.asked_at = context.reactor.now - total_s
    state.answered_at = state.asked_at + first_byte_s
    state.status = status
    state.sent_bytes = sent_bytes
    reporting.record(state, None if session is None else session.backend)
