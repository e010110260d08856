"""Holds the state of a client's current request: its phase, route, backend and timings.

The `Exchange` moves the request from phase to phase, as the table `NEXT_PHASES` allows, and reuses
this object for each request. `reset` begins a request, and `note_response_started` notes its
status. The functions in `reporting` read the state to count and log the finished request.

A failure is described in three forms. For a backend that closes its connection too early:

    outcome   `Reason.BACKEND_CLOSED`, the label under which the request is counted
    cause     the `Cause` that the access log shows as `error`
    message   "the backend closed before the end of its response", which it shows as `reason`

When a room moves to another backend, its unanswered requests may be sent again. The fast path is C
code that serves ordinary requests, and may hand one over to Python midway.
"""

import enum
import math
import re
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Final

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    HTTP_REQUEST,
    CurrentRoute,
    Dispatch,
)
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.fields import hyphenated, is_plain_name
from meshlb.core.protocols.http.forwarded import ClientFacts, as_ip
from meshlb.core.protocols.http.framing import may_be_request_trailer
from meshlb.core.protocols.http.overrides import with_original_targets
from meshlb.core.protocols.http.placeholders import NO_VARIABLES, RequestVariables
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.http.trace_context import TraceParent
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME, DNS_NAME_BYTES_MAX
from meshlb.errors import Cause, DownstreamError, UpstreamError
from meshlb.outcomes import Reason
from meshlb.proxy.buffers.never_buffered import is_full_duplex
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.backends.retries import Retries
from meshlb.proxy.exchange.bodies.buffered_request import BufferedRequest
from meshlb.proxy.filters.judged_host import JudgedHost
from meshlb.proxy.logins.route_login import LoginProof
from meshlb.proxy.logs import reasons
from meshlb.proxy.logs.access_line import AccessLine
from meshlb.proxy.logs.failure_log import FailureLog
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.rewriting.headers import new_request_id
from meshlb.proxy.route_parts.host_path import host_of
from meshlb.proxy.routing.guarded_fields import application_of
from meshlb.proxy.routing.route import NOT_FOUND_ROUTE, Route
from meshlb.proxy.traces.tracers import Tracer
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.connections.http1 import FastPathResponse
from meshlb.upstream.outcome import BackendOutcome, HealthSignal
from meshlb.upstream.pool import Pool
from meshlb.upstream.queueing import QueuedRequest
from meshlb.upstream.waits import Wait, Waits

_is_dns_name = re.compile(rf"(?=.{{1,{DNS_NAME_BYTES_MAX}}}\Z)(?:{DNS_NAME})").fullmatch


class RequestPhase(enum.IntEnum):
    """What a request is waiting for. It passes the phases in this order."""

    IDLE = 1
    """Nothing: there is no request yet, it has been answered, or no backend has it any more."""
    AWAITING_LOGIN = 2
    """A task that checks a password, or asks a login service."""
    AWAITING_FILE = 3
    """A task that finds out whether the route has a file for the request."""
    AWAITING_BODY = 4
    """The client, whose body is buffered before a backend is chosen."""
    AWAITING_PIN = 5
    """The cluster, which has to agree on the session's pin."""
    AWAITING_CONNECTION = 6
    """A free slot at the backend; or a task that connects, and tries other backends if need be."""
    AWAITING_RESPONSE = 7
    """The backend, whose `upstream` has the request. Both bodies stream independently."""
    AWAITING_UPLOAD = 8
    """The client, which has the whole response but is still sending its body.

    The backend still gets that body, to keep alive a connection that the client has authenticated
    by NTLM or Negotiate.
    """
    AWAITING_DOWNLOAD = 9
    """The client, which has yet to take a buffered response. The backend is free."""


# The phases as globals, because looking one up in its class takes ten times as long.
IDLE: Final = RequestPhase.IDLE
AWAITING_LOGIN: Final = RequestPhase.AWAITING_LOGIN
AWAITING_FILE: Final = RequestPhase.AWAITING_FILE
AWAITING_BODY: Final = RequestPhase.AWAITING_BODY
AWAITING_PIN: Final = RequestPhase.AWAITING_PIN
AWAITING_CONNECTION: Final = RequestPhase.AWAITING_CONNECTION
AWAITING_RESPONSE: Final = RequestPhase.AWAITING_RESPONSE
AWAITING_UPLOAD: Final = RequestPhase.AWAITING_UPLOAD
AWAITING_DOWNLOAD: Final = RequestPhase.AWAITING_DOWNLOAD

DECIDING_PHASES: Final = frozenset(
    {AWAITING_LOGIN, AWAITING_FILE, AWAITING_PIN, AWAITING_CONNECTION}
)
"""The phases in which a request waits for this node, and no backend has it."""

_TIMED_PHASES: Final = {AWAITING_PIN: Wait.PIN, AWAITING_CONNECTION: Wait.CONNECTION}
"""The phases whose duration the access log shows, each with its kind of wait."""

NEXT_PHASES: Final[Mapping[RequestPhase, Collection[RequestPhase]]] = MappingProxyType(
    {
        IDLE: (AWAITING_RESPONSE, AWAITING_BODY, AWAITING_DOWNLOAD, *DECIDING_PHASES),
        # A request goes back to an earlier phase if a reload has changed its route, and to `IDLE`
        # if another process takes it over.
        **dict.fromkeys(
            DECIDING_PHASES, (AWAITING_RESPONSE, IDLE, AWAITING_BODY, *DECIDING_PHASES)
        ),
        AWAITING_BODY: (IDLE,),
        AWAITING_RESPONSE: (IDLE, AWAITING_UPLOAD),
        AWAITING_UPLOAD: (IDLE,),
        AWAITING_DOWNLOAD: (IDLE,),
    }
)
"""The phases that may follow each phase."""


_NO_SIGNAL: Final = HealthSignal.NONE


class RequestState:
    """The state of one request at a time.

    Attributes of the client:
        context: the listener that has accepted the client.
        peer: the address of the client's connection. `client_of` looks behind trusted proxies.

    Attributes of the request:
        phase: the current phase; only `enter` changes it.
        request: None before the first request, and if the head could not be parsed.
        known_variables: the request's values for placeholders in header fields, such as its id;
            `NO_VARIABLES` until `variables` has computed them.
        trace: the `traceparent` for the backend; None: the request is not traced.
        buffered_body: the body of the request, if it is buffered, until the request is finished.

    Attributes of its way to a backend:
        route: the route that has taken the request.
        decision: the choice of a backend; None before that, or if this node answers itself.
        connector: opens the backend connections of the pool for which `decision` is made.
        pinned_to: the backend that the session had when the request arrived; empty: it had none.
        queue_entry: the request's entry in the queue of a backend, while it waits there.
        dispatch: the state machine for failover; None until the request has waited or failed.
        retries: the data for sending the request again; None until there is some.
        tried_backends: the backends that the request has left without a usable response, in order.

    Attributes of its progress:
        started_at: when the request arrived, on the reactor's clock.
        response_started_at: when the head of its response arrived.
        forwarded_at: when the request went to a backend, or began to wait for its client to
            send or read a buffered body. Time-outs count from here.
        received_at: when the latest piece of the request's body came.
        received_bytes, sent_bytes: the sizes of the request's body and the response's; when a
            tunnel begins, its bytes that came with the two heads.
        waits: how long the request has waited, and for what; None until it has had to wait.
        is_overdue: whether the counters already show that its client has had to wait too long.

    Attributes of its result:
        status: the status of the response, once that has begun.
        outcome: the label for the counters; None: it follows from the status.
        cause, message: why the request has failed or ended early, for the access log.
        failed_backend: the name of the backend that has failed last; empty: none has.
    """

    __slots__ = (
        "_client_facts",
        "_facts_request",
        "_secure",
        "buffered_body",
        "cause",
        "connector",
        "context",
        "decision",
        "dispatch",
        "failed_backend",
        "forwarded_at",
        "is_overdue",
        "known_variables",
        "message",
        "outcome",
        "peer",
        "phase",
        "pinned_to",
        "queue_entry",
        "received_at",
        "received_bytes",
        "request",
        "response_started_at",
        "retries",
        "route",
        "sent_bytes",
        "started_at",
        "status",
        "trace",
        "tried_backends",
        "waits",
    )

    connector: Connector

    reusable_log_line: AccessLine | None = None
    """The access-log line that a tunnel continues; None: it gets a new one. A subclass sets it."""

    def __init__(self, context: ListenerContext, client: bytes, *, secure: bool) -> None:
        """Prepare for the requests of `client`, which speaks TLS if it is `secure`."""
        self.peer = client
        self.context = context
        self._secure = secure
        self.response_started_at = self.forwarded_at = context.reactor.now
        self.queue_entry: QueuedRequest | None = None
        self.phase = IDLE
        self.retries: Retries | None = None
        self.buffered_body: BufferedRequest | None = None
        self.sent_bytes = self.status = 0
        self.reset(None, context.reactor.now)

    def reset(self, request: RequestHead | None, started_at: float) -> None:
        """Clear the state for a new `request`, which is None if its head could not be parsed."""
        self.request = request
        self.started_at = started_at
        self.decision: Decision[Backend] | None = None
        self.received_bytes = 0
        self.received_at = 0.0
        self.route = NOT_FOUND_ROUTE
        self.known_variables = NO_VARIABLES
        self.failed_backend = self.message = self.pinned_to = ""
        self.cause: Cause | None = None
        self.outcome: Reason | None = None
        self.is_overdue = False
        self.waits: Waits | None = None
        self.trace: TraceParent | None = None
        self.tried_backends: tuple[str, ...] = ()
        self.dispatch: Dispatch[Pool, Backend] | None = None
        self._facts_request: RequestHead | None = None
        """The request for which `_client_facts` caches the result of `client_of`."""

    def take_over(
        self, request: RequestHead, route: Route, *, request_id: bytes, user: bytes
    ) -> None:
        """Take over a request that the C fast path has routed.

        `request_id` is the id that the fast path has generated, and `user` the name of the
        logged-in user. Either may be empty.
        """
        self.request = request
        self.route = route
        self.client_of(request)  # Cache this now: a reload may change which proxies are trusted.
        if request_id or user:
            self.known_variables = self._compute_variables(request, request_id, user)

    def take_over_log_details(
        self, session: KnownSession | None, traceparent: bytes, waits: Waits
    ) -> None:
        """Take over what the fast path has noted for the access log and the trace span."""
        self.waits = waits
        self.trace = TraceParent.parse(traceparent)
        if session is not None:
            self.decision = session.decision
            # The session from the fast path's cache says under which counter its request counts.
            had_pin = session.counter is Count.PINS_HIT
            self.pinned_to = session.backend.configured_backend.name if had_pin else ""

    def reset_for_invalid_head(self) -> None:
        """Clear the state for a request whose head could not be parsed, and give it an id."""
        self.reset(None, self.context.reactor.now)
        self.route = self.context.routes.not_found_route
        self.known_variables = RequestVariables(self.peer, b"", new_request_id())

    def enter(self, phase: RequestPhase) -> None:
        """Change to `phase`, which ends the wait that is being measured."""
        assert phase in NEXT_PHASES[self.phase], f"{phase.name} after {self.phase.name}"
        self.phase = phase
        if self.waits is not None:
            self.switch_wait(None)

    def enter_waiting(self, phase: RequestPhase) -> None:
        """Change to `phase`, and measure it if it is a wait for the pin or for a connection."""
        self.enter(phase)
        if phase in _TIMED_PHASES:
            self.switch_wait(_TIMED_PHASES[phase])

    def switch_wait(self, wait: Wait | None) -> Waits:
        """Stop timing the current wait, and begin to time `wait` unless it is None.

        This does not block. Return the request's record of waits, which the access log shows.
        """
        if self.waits is None:
            self.waits = Waits()
        self.waits.change_to(wait, self.context.reactor.now)
        return self.waits

    def note_response_started(self, status: int, sent_bytes: int) -> None:
        """Record that the response has begun, so that the request is not sent again."""
        self.status = status
        self.response_started_at = self.context.reactor.now
        self.sent_bytes = sent_bytes
        self.retries = self.dispatch = None
        if self.waits is not None:
            self.switch_wait(None)

    def take_over_response(self, handoff: FastPathResponse) -> None:
        """Record the status, time and size of a response that the fast path has begun to send."""
        self.status = handoff.status
        self.response_started_at = handoff.response_at
        self.sent_bytes = handoff.sent_bytes

    def free_body(self) -> None:
        """Free the buffered body of the request, if there is one."""
        buffered = self.buffered_body
        self.buffered_body = None
        if buffered is not None:
            buffered.close()

    def asked_before(self, at: float) -> bool:
        """Return whether the request arrived no later than `at`, and is still in progress."""
        return self.phase is not IDLE and self.started_at <= at

    # Routes and sessions, under the settings that are in force now

    def client_of(self, request: RequestHead) -> ClientFacts:
        """Return the client's address and scheme, as far as trusted proxies state them.

        `request` need not be the current request yet. The result is cached.
        """
        if request is not self._facts_request:
            self._client_facts = self.context.forwarding.facts(
                self.peer, request, secure=self._secure
            )
            self._facts_request = request
        return self._client_facts

    def has_stricter_route(self, request: RequestHead) -> bool:
        """Return whether `request` would be refused, or need a login that `route` does not have."""
        other = self.find_route(request)
        if other.action.refuses or other.settings is None:
            return True
        login = self.route.login
        return other.login is not None and (login is None or login.key != other.login.key)

    def may_keep_original_url(self, request: RequestHead) -> bool:
        """Return whether `X-Original-URL` opens nothing, even if the backend serves its path."""
        originals = with_original_targets(request)
        return bool(originals) and all(self._may_name(request, each) for each in originals)

    def _may_name(self, request: RequestHead, original: RequestHead) -> bool:
        """Return whether the backend of `request` may serve `original` in its place."""
        own = self.route.settings
        if own is None or own.strip_prefix or own.rewrite:
            return False
        route = self.find_route(original)
        other = route.settings
        if other == own:  # The client could request that path, unless a login service refuses it.
            return own.auth is None or original.target == request.target
        # The path belongs to another application, whose login sends such requests.
        return (
            other is not None
            and other.auth is not None
            and request.target.startswith(other.auth.path.partition("{")[0].encode())
            and _applications_of(route).isdisjoint(_applications_of(self.route))
        )

    def find_route(self, request: RequestHead) -> Route:
        """Return the route of `request`, which need not be the current request yet."""
        routes = self.context.routes
        # The request's host must have the same client CAs as the TLS server name.
        if routes.certificate_checks is not None and routes.is_misdirected(request, self.peer):
            return routes.refusal_route(421)  # Misdirected Request
        route = routes.sole_route or routes.find(request)
        if route.is_unconditional and routes.address_rules is None:
            # It takes every request for its host and path, whoever the client is.
            return route
        # The result also depends on the client's address and scheme.
        client = self.client_of(request)
        return routes.select_route(request, client=client.address, secure=client.secure)

    def is_address_refused(self, request: RequestHead) -> bool:
        """Return whether the listener's address rules refuse the client of `request`."""
        rules = self.context.routes.address_rules
        return rules is not None and not rules.admitted[self.client_of(request).address]

    def current_route(self, request: RequestHead) -> CurrentRoute[Pool]:
        """Return where the settings now send `request`, and whether that differs from `route`."""
        route = self.find_route(request)
        old_route = self.route
        has_same_settings = (
            route.settings is old_route.settings or route.settings == old_route.settings
        )
        is_unchanged = has_same_settings and all(map(route.leads_to, old_route.pools))
        # A route's folder of static files counts as a pool too.
        pools = route.pools if route.files is None else (*route.pools, route.files.folder)
        return CurrentRoute(pools, route.split, has_changed=not is_unchanged)

    def ensure_dispatch(self) -> Dispatch[Pool, Backend]:
        """Return `dispatch`, and create it if the request has none yet."""
        if self.dispatch is None:
            first_request = self.request
            assert first_request is not None
            # A retry may replace `self.request` with a copy, so look it up at each call.
            self.dispatch = Dispatch(
                HTTP_REQUEST, lambda: self.current_route(self.request or first_request)
            )
        return self.dispatch

    def dispatch_for(self, decision: Decision[Backend]) -> Dispatch[Pool, Backend]:
        """Return the request's `dispatch`, after starting its attempts with `decision`."""
        assert self.route.pool is not None
        dispatch = self.ensure_dispatch()
        dispatch.start_in_pool(self.route.pool, decision)
        return dispatch

    def backend_host(self, request: RequestHead) -> str:
        """Return the host that the backend gets for `request`; empty unless it is a DNS name."""
        judged = self.route.filters.find(JudgedHost)
        requested = request.host if judged is None else judged.host_for_backend(self, request)
        host = host_of(self.route.backend_host or requested).decode("latin-1")
        return host if _is_dns_name(host) and as_ip(host) is None else ""

    def allows_trailer(self, name: bytes) -> bool:
        """Return whether the backend may get a trailer with the lower-case `name`.

        Some servers merge trailers into the header fields, and so into those that the route sets.
        """
        if self.context.settings.drop_underscore_headers and not is_plain_name(name):
            return False
        is_from_login = hyphenated(name) in self.known_variables.service_fields
        is_withheld = is_from_login or self.route.filters.withholds(name)
        return may_be_request_trailer(name) and not is_withheld

    def current_pool(self) -> Pool:
        """Return the request's pool, or the pool that has taken its place after a reload."""
        assert self.request is not None
        route = self.find_route(self.request)
        pool = self.route.pool
        if not route.leads_to(pool):
            pool = route.pool or pool
        assert pool is not None
        return pool

    def note_decision(self, decision: Decision[Backend]) -> None:
        """Keep the backend chooser's decision, and count whether it has found a pin."""
        if decision.minted:  # A key was just generated for a new sticky cookie.
            self.context.counters.pins_new += 1
        elif decision.pin is not None:
            self.context.counters.pins_hit += 1
        self.decision = decision
        self.pinned_to = decision.previous_backend
        self.connector.meter.count(decision)

    def note_issued_ids(self, ids: Mapping[str, bytes]) -> None:
        """Attach the session `ids` that the response issues, so that their pins are renewed too."""
        if self.decision is not None and (pool := self.route.pool) is not None:
            self.decision = pool.chooser.issued_keys.with_issued_ids(self.decision, ids)

    def note_keys_in_head(self, lines: bytes, backend: Backend) -> None:
        """Do as `note_issued_ids` for the keys in the field `lines` of the response."""
        if self.decision is not None and (pool := self.route.pool) is not None:
            self.decision = pool.chooser.issued_keys.with_keys_in_head(
                self.decision, lines, backend, self.context.table_now
            )

    def renew_session(self, now: float) -> None:
        """Renew the session's pins, because a long response may outlast their idle lifetime."""
        if self.decision is not None and self.request is not None:
            renew_session_in(
                self.route.pool or self.current_pool(), self.decision, self.context, now
            )

    def variables(self) -> RequestVariables:
        """Return the request's values for variables in header fields, computed only once."""
        if self.known_variables is NO_VARIABLES and self.request is not None:
            self.known_variables = self._compute_variables(self.request, b"", b"")
        return self.known_variables

    def _compute_variables(
        self, request: RequestHead, generated_id: bytes, user: bytes
    ) -> RequestVariables:
        """Compute the variables. A trusted proxy's `X-Request-Id` wins over an id of our own."""
        client = self.client_of(request)
        id_from_proxy = client.is_via_trusted_proxy and request.field(b"x-request-id")
        request_id = id_from_proxy or generated_id or new_request_id()
        return RequestVariables(client.address, host_of(request.host), request_id, user)

    @property
    def login_proof(self) -> LoginProof:
        """The proof of the client's login, for rechecks of access rules; empty without a login."""
        login = self.route.login
        return () if login is None else login.proof_of(self.known_variables.user.decode())

    @property
    def pool_name(self) -> str:
        """The name of the pool that has the request; empty: this node answers it."""
        pool = self.route.pool
        return "" if pool is None else pool.name

    @property
    def is_over(self) -> bool:
        """Whether the request has been finished."""
        return self.phase is IDLE

    # Further properties, for the route's filters (its middleware, such as a rate limit)

    @property
    def now(self) -> float:
        """The time on the reactor's clock."""
        return self.context.reactor.now

    @property
    def table_now(self) -> float:
        """The current time on the stick table's clock, by which pins expire."""
        return self.context.table_now

    @property
    def tracer(self) -> Tracer | None:
        """The listener's tracer; None: it does not trace."""
        return self.context.recorder.tracer

    @property
    def failure_log(self) -> FailureLog:
        """The listener's log of failures."""
        return self.context.failure_log

    @property
    def destination(self) -> Pool | Split[Pool] | None:
        """The pool, or the weighted split of pools, of the route; None: this node answers."""
        return self.route.split or self.route.pool

    # Attempts at backends

    def backend_outcome(self) -> BackendOutcome:
        """Return how the request has been served so far, for the statistics of its backend."""
        started_at = self.started_at
        if self.waits is not None and self.decision is not None and self.decision.is_shared:
            # The request belongs to a room, which may have moved. Leave out the time that it has
            # waited for the old backend, or a rollout would take the new backend for slow.
            waited_s = self.waits.durations_s[Wait.PIN] + self.waits.at_old_backends_s
            started_at = min(started_at + waited_s, self.response_started_at)
        fields = (
            self.status,
            started_at,
            self.response_started_at,
            self.context.reactor.now,
            self.received_bytes,
            self.sent_bytes,
            _NO_SIGNAL,
        )
        return tuple.__new__(BackendOutcome, fields)  # Faster than the NamedTuple's constructor.

    def note_maybe_processed(self) -> None:
        """Note that a backend may have begun to process the request, but has not responded."""
        self.retries = self.retries or Retries()
        self.retries.may_have_been_processed = True

    @property
    def may_have_been_processed(self) -> bool:
        """Whether any backend may have begun to process the request, without responding."""
        return self.retries is not None and self.retries.may_have_been_processed

    def timeout_at(self) -> float:
        """Return when the route's `timeout` passes; infinity if the route has none.

        Time that the request has spent at backends which its room has since left does not count.
        """
        if self.route.time_limit is None:
            return math.inf
        excluded_s = 0.0 if self.waits is None else self.waits.at_old_backends_s
        return self.started_at + excluded_s + self.route.time_limit.total_s

    def note_room_move(self, backend: Backend) -> None:
        """Note that the request follows its room away from `backend`, which is not a failure."""
        self.retries = self.retries or Retries()
        self.retries.room_moves += 1
        self.note_tried(backend.name)
        self.switch_wait(None).at_old_backends_s += self.now - self.forwarded_at

    def note_tried(self, name: str) -> None:
        """Add a backend to `tried_backends`, unless the previous attempt was there too."""
        if self.tried_backends[-1:] != (name,):
            self.tried_backends += (name,)

    # The outcome, its cause and its message

    def note_early_end(self, cause: Cause) -> None:
        """Note for the log why the exchange ends early, unless a cause is known already.

        That alone is not a failure: a client that leaves in the middle of a response has been
        served.
        """
        self.cause = self.cause or cause

    def note_failure(self, outcome: Reason, *, has_backend: bool = False) -> None:
        """Note the outcome and its cause for the log, unless the exchange has failed before.

        `has_backend` says whether the failure has occurred at a particular backend.
        """
        if self.cause is None or self.outcome is None:
            self.outcome = outcome
        self.note_early_end(reasons.cause_of(outcome, has_backend=has_backend))

    def note_error(self, error: DownstreamError | UpstreamError, backend: str = "") -> None:
        """Take the outcome, cause and message from `error`; `backend` is the one at fault."""
        self.failed_backend = backend or self.failed_backend
        self.message = str(error).replace("`", "")
        outcome = reasons.of_error(error)
        # A backend that resets a request is usually taken to have rejected an odd one, such as a
        # scanner's. That does not hold for a real gRPC call or an upgrade.
        is_reset = outcome is Reason.REQUEST_REJECTED and error.status == 502
        if is_reset and self.request is not None and is_full_duplex(self.request):
            outcome = Reason.BACKEND_CLOSED
        self.note_failure(outcome, has_backend=bool(backend))
        if backend:
            self.note_tried(backend)

    def note_grpc_status_in_head(self, response: ResponseHead) -> None:
        """Note a gRPC error in the head of a response, which its HTTP status does not show."""
        self._note_grpc_status(response.field(b"grpc-status"))

    def note_grpc_status_in_trailers(self, lines: bytes) -> None:
        """Note a gRPC error in the trailer `lines` of a response."""
        self._note_grpc_status(reasons.grpc_status_in(lines))

    def _note_grpc_status(self, status: bytes | None) -> None:
        """Note the `grpc-status` of the response, if it is an error."""
        if status in reasons.GRPC_ERRORS and self.request is not None:
            # Healthy gRPC servers answer a scanner's GET with INTERNAL or UNKNOWN.
            is_grpc_call = is_full_duplex(self.request)
            self.outcome = reasons.GRPC_ERRORS[status] if is_grpc_call else Reason.REQUEST_REJECTED

    # Hooks by which a subclass changes what `reporting` counts and logs

    def counted_as(self, outcome: Reason) -> Reason:
        """Return the label under which an `outcome` other than plain success is counted."""
        return outcome

    def amend_log_line(self, line: AccessLine, backend: Backend | None) -> None:
        """Change the request's `line` for the access log, before it is used."""


def renew_session_in(
    pool: Pool, decision: Decision[Backend], context: ListenerContext, now: float
) -> None:
    """Renew the pins of a response in progress, by the `ttl` that `pool` has after any reload."""
    pool = context.clients.tunnels.rooms.find_pool(pool.name) or pool
    # Adding `table_ahead_s` converts the reactor's time to the stick table's.
    pool.chooser.pins.renew(decision, now + context.table_ahead_s)


def _applications_of(route: Route) -> set[str]:
    return {application_of(pool.name, pool.settings.discover) for pool in route.pools}
