"""Holds the state of a client's current request: its phase, route, backend and timings.

It also counts and logs the finished request. The `Exchange` moves the request from phase to phase,
as the table `NEXT` allows, and reuses this object for each request.

`reset` begins a request, `answer_begins` notes its status, and `finish` counts and logs it. A
failure is kept in three forms: `ending` is the label for the counters, `error` the cause for the
access log, and `reason` the message. There are two kinds of samples: `take_sample` is for the
analysis of stickiness, and `_offer_sample` keeps example requests for each outcome.

A *room* is all clients of one shared session key. The *old cookie* is the sticky cookie of the
proxy that meshlb has replaced.
"""

import enum
import math
import re
import time
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Final

from meshlb.core.affinity.backend_chooser import Decision
from meshlb.core.affinity.cookie import without_replacing
from meshlb.core.affinity.dispatch import (
    HTTP_REQUEST,
    CurrentRoute,
    Dispatch,
)
from meshlb.core.affinity.samples import SampledExchange
from meshlb.core.affinity.session_key import cookies_given
from meshlb.core.affinity.split import Split
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.core.protocols.http.envelope import Envelope
from meshlb.core.protocols.http.forwarded import ClientFacts, as_ip
from meshlb.core.protocols.http.framing import may_be_request_trailer
from meshlb.core.protocols.http.placeholders import NO_VARIABLES, RequestVariables
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead, date_line
from meshlb.core.protocols.http.soap import open_envelope
from meshlb.core.protocols.http.trace_context import TraceParent
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME, DNS_NAME_BYTES_MAX
from meshlb.errors import Cause, DownstreamError, LongResponseHeadError, UpstreamError
from meshlb.model import BackendName, KeySource
from meshlb.outcomes import PROVOKABLE, Blame, Reason
from meshlb.proxy.buffers.never_buffered import is_conversation
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.context.request_recorder import reason_of_answer
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.exchange.buffered_request import BufferedRequest
from meshlb.proxy.exchange.retries import Retries
from meshlb.proxy.filters.filter import FilteredResponse
from meshlb.proxy.filters.tracing import caller_of
from meshlb.proxy.logins.route_login import Proof
from meshlb.proxy.logs import reasons
from meshlb.proxy.logs.access_line import CLIENT_CLOSED_REQUEST, PROTOCOLS, AccessLine, PinResult
from meshlb.proxy.logs.connection_log import line_after
from meshlb.proxy.logs.request_counts import CANDIDATES_MAX, Latest, place_of
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.rewriting.headers import new_request_id
from meshlb.proxy.route_parts.place import host_of
from meshlb.proxy.routing.route import NOWHERE, Route
from meshlb.proxy.traces.tracers import Tracer
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.connections.http1 import BegunResponse, Upstream
from meshlb.upstream.outcome import BackendVerdict, VisitOutcome
from meshlb.upstream.pool import FILES, Pool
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
    """The cluster, which decides on the first claim of the session."""
    AWAITING_CONNECTION = 6
    """Room at the backend; or a task that connects, and tries other backends if necessary."""
    AWAITING_RESPONSE = 7
    """The backend, whose `upstream` has the request. Both bodies stream independently."""
    AWAITING_UPLOAD = 8
    """The client, which has the whole response but is still sending its body.

    The backend gets that body, because the client is logged in on that connection.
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

DECIDING: Final = frozenset({AWAITING_LOGIN, AWAITING_FILE, AWAITING_PIN, AWAITING_CONNECTION})
"""The phases in which a request waits for this node, and no backend has it."""

_WAITS: Final = {AWAITING_PIN: Wait.PIN, AWAITING_CONNECTION: Wait.CONNECTION}

NEXT: Final[Mapping[RequestPhase, Collection[RequestPhase]]] = MappingProxyType(
    {
        IDLE: (AWAITING_RESPONSE, AWAITING_BODY, AWAITING_DOWNLOAD, *DECIDING),
        # A request goes back to an earlier phase if a reload has changed its route, and to `IDLE`
        # if another process takes it over.
        **dict.fromkeys(DECIDING, (AWAITING_RESPONSE, IDLE, AWAITING_BODY, *DECIDING)),
        AWAITING_BODY: (IDLE,),
        AWAITING_RESPONSE: (IDLE, AWAITING_UPLOAD),
        AWAITING_UPLOAD: (IDLE,),
        AWAITING_DOWNLOAD: (IDLE,),
    }
)


_NO_VERDICT: Final = BackendVerdict.NONE
_SUCCESSES: Final = frozenset(range(200, 400))
_NO_WAITS: Final = (0.0, 0.0, 0.0)
_LEFT: Final = (PinResult.MOVED, PinResult.BYPASSED)


class RequestState:
    """The state of one request at a time.

    Attributes:
        phase: the current phase; only `enter` changes it.
        request: None before the first request, and if the head could not be parsed.
        decision: the choice of a backend; None: this node answers itself.
        connector: the connector of the pool for which `decision` is made.
        turn: the request's place in the queue of a backend, while it waits there.
        forwarded_at: when the request went to a backend, or began to wait for its client.
        known_variables: the result of `variables`, once it has been called.
        failed_backend, reason, error: see `AccessLine`.
        ending: the outcome, if the status does not tell it.
        pinned_to: the backend that the session had when the request arrived; empty: it had none.
        waits: None until the request has had to wait.
        trace: the `traceparent` for the backend; None: the request is not traced.
        dispatch: leads the request to a backend; None until it has waited, or met a failure.
        retries: the data for sending the request again; None until there is some.
        buffered: the body of the request, if it is buffered, until the request is finished.
        asked_at, answered_at: when the request, and the head of its response, arrived.
        received_at: when the latest piece of the request's body came.
        received_bytes, sent_bytes: the sizes of the request's body and the response's; when a
            tunnel begins, its bytes that came with the two heads.
    """

    __slots__ = (
        "_client",
        "_context",
        "_described",
        "_facts",
        "_secure",
        "_tried",
        "answered_at",
        "asked_at",
        "buffered",
        "connector",
        "decision",
        "dispatch",
        "ending",
        "error",
        "failed_backend",
        "forwarded_at",
        "is_overdue",
        "known_variables",
        "phase",
        "pinned_to",
        "reason",
        "received_at",
        "received_bytes",
        "request",
        "retries",
        "route",
        "sent_bytes",
        "status",
        "trace",
        "turn",
        "waits",
    )

    connector: Connector

    def __init__(self, context: ListenerContext, client: bytes, *, secure: bool) -> None:
        """Prepare for the requests of `client`, which speaks TLS if it is `secure`."""
        self._client = client
        self._context = context
        self._secure = secure
        self.answered_at = self.forwarded_at = context.reactor.now
        self.turn: QueuedRequest | None = None
        self.phase = IDLE
        self.retries: Retries | None = None
        self.buffered: BufferedRequest | None = None
        self.sent_bytes = self.status = 0
        self.reset(None, context.reactor.now)

    def reset(self, request: RequestHead | None, asked_at: float) -> None:
        """Begin with the next request; None: its head could not be parsed."""
        self.request = request
        self.asked_at = asked_at
        self.decision: Decision[Backend] | None = None
        self.received_bytes, self.received_at = 0, 0.0
        self.route = NOWHERE
        self.known_variables = NO_VARIABLES
        self.failed_backend = self.reason = self.pinned_to = ""
        self.error: Cause | None = None
        self.ending: Reason | None = None
        self.is_overdue = False
        self.waits: Waits | None = None
        self.trace: TraceParent | None = None
        self._tried: tuple[str, ...] = ()
        self.dispatch: Dispatch[Pool, Backend] | None = None
        self._described: RequestHead | None = None
        """The request for which `_facts` caches the result of `client_of`."""

    def take_over(
        self, request: RequestHead, route: Route, *, request_id: bytes, user: bytes
    ) -> None:
        """Take over a request that the fast path has routed; `request_id` may be empty."""
        self.request, self.route = request, route
        self.client_of(request)  # A reload may be about to change which proxies are trusted.
        if request_id or user:
            self.known_variables = self._variables(request, request_id, user)

    def take_over_record(
        self, session: KnownSession | None, traceparent: bytes, waits: Waits
    ) -> None:
        """Continue with what the C code has noted for the log line and the span."""
        self.waits, self.trace = waits, TraceParent.parse(traceparent)
        if session is not None:
            self.decision = session.decision
            self.pinned_to = session.backend.whole.name if session.counted is Count.PINS_HIT else ""

    def reset_unread(self) -> None:
        """Begin with a request whose head could not be parsed."""
        self.reset(None, self._context.reactor.now)
        self.route = self._context.routes.nowhere
        self.known_variables = RequestVariables(self._client, b"", new_request_id())

    def enter(self, phase: RequestPhase) -> None:
        assert phase in NEXT[self.phase], f"{phase.name} after {self.phase.name}"
        self.phase = phase
        if self.waits is not None:
            self.wait_for(None)

    def enter_waiting(self, phase: RequestPhase) -> None:
        """Change to `phase`, and measure it if it is a wait for the pin or for a connection."""
        self.enter(phase)
        if phase in _WAITS:
            self.wait_for(_WAITS[phase])

    def wait_for(self, wait: Wait | None) -> Waits:
        """Note what the request waits for from now on; None: nothing that is measured."""
        if self.waits is None:
            self.waits = Waits()
        self.waits.change_to(wait, self._context.reactor.now)
        return self.waits

    def answer_begins(self, status: int, sent_bytes: int) -> None:
        """Record that the response has begun, so that the request is not sent again."""
        self.status, self.answered_at = status, self._context.reactor.now
        self.sent_bytes = sent_bytes
        self.retries = self.dispatch = None
        if self.waits is not None:
            self.wait_for(None)

    def answer_has_begun(self, begun: BegunResponse) -> None:
        """Do as `answer_begins`, for a response of which the fast path has sent the first part."""
        self.status, self.answered_at = begun.status, begun.answered_at
        self.sent_bytes = begun.sent_bytes

    def asked_before(self, at: float) -> bool:
        """Return whether the request arrived before `at`, and is still in progress."""
        return self.phase is not IDLE and self.asked_at <= at

    # Routes, sessions and cookies, under the settings that are in force now

    def client_of(self, request: RequestHead) -> ClientFacts:
        """Return the client's address and scheme for `request`, which need not be current yet."""
        if request is not self._described:
            self._facts = self._context.forwarding.facts(self._client, request, secure=self._secure)
            self._described = request
        return self._facts

    def host_patterns_of(self, authority: bytes) -> set[bytes]:
        """Return the hosts of the listener's routes that match a `Host` field."""
        return self._context.routes.host_patterns_of(authority)

    def find_route(self, request: RequestHead) -> Route:
        """Return the route of `request`, which need not be the current request yet."""
        routes = self._context.routes
        if routes.tls_hosts is not None and routes.is_misdirected(request, self._client):
            return routes.refusing(421)
        route = routes.only or routes.find(request)
        if route.is_final:
            return route
        client = self.client_of(request)
        return routes.answering(request, client=client.address, secure=client.secure)

    def current_route(self, request: RequestHead) -> CurrentRoute[Pool]:
        """Return where a request that has waited would be sent now."""
        route = self.find_route(request)
        old = self.route
        has_same_settings = route.settings is old.settings or route.settings == old.settings
        is_same = has_same_settings and all(map(route.leads_to, old.pools))
        pools = route.pools if route.files is None else (*route.pools, route.files.folder)
        return CurrentRoute(pools, route.split, has_changed=not is_same)

    def ensure_dispatch(self) -> Dispatch[Pool, Backend]:
        """Return `dispatch`, and create it if the request has none yet."""
        if self.dispatch is None:
            first = self.request
            assert first is not None
            # A request that is sent again may be replaced by a copy.
            self.dispatch = Dispatch(
                HTTP_REQUEST, lambda: self.current_route(self.request or first)
            )
        return self.dispatch

    def dispatch_for(self, decision: Decision[Backend]) -> Dispatch[Pool, Backend]:
        """Return `dispatch`, after it has begun to follow `decision` in the request's pool."""
        assert self.route.pool is not None
        dispatch = self.ensure_dispatch()
        dispatch.follow(self.route.pool, decision)
        return dispatch

    def needed_envelope(self, request: RequestHead) -> Envelope | None:
        """Return a reader for the body's SOAP Header, if that may contain the session key."""
        for pool in self.find_route(request).pools:
            if pool.chooser.sessions.needs_body(request, self._client, self._context.table_now):
                return open_envelope(request, pool.chooser.soap_names)
        return None

    def backend_host(self, request: RequestHead) -> str:
        """Return the host that the backend gets for `request`; empty unless it is a DNS name."""
        host = host_of(self.route.backend_host or request.host).decode("latin-1")
        return host if _is_dns_name(host) and as_ip(host) is None else ""

    def takes_trailer(self, name: bytes) -> bool:
        """Return whether the backend may get a trailer with the lower-case `name`.

        Some servers merge trailers into the header fields, and so into those that the route sets.
        """
        return may_be_request_trailer(name) and not self.route.filters.withholds(name)

    def find_pool(self) -> Pool:
        """Return the request's pool under the current routes, or else its original pool."""
        assert self.request is not None
        route, pool = self.find_route(self.request), self.route.pool
        pool = pool if route.leads_to(pool) else route.pool or pool
        assert pool is not None
        return pool

    def note_decision(self, decision: Decision[Backend]) -> None:
        """Count and keep the backend chooser's decision."""
        if decision.minted:
            self._context.counters.pins_new += 1
        elif decision.pin is not None:
            self._context.counters.pins_hit += 1
        self.decision = decision
        self.pinned_to = decision.earlier_backend
        self.connector.meter.count(decision)

    def take_sample(self, status: int, lines: bytes) -> None:
        """Sample this exchange, whose client gets these field `lines`; see `SessionMeter`."""
        self.connector.samples.charge(self.connector.meter, self.now)
        self.add_sample(status, lines, time.monotonic())

    def add_sample(self, status: int, lines: bytes, at: float) -> None:
        """Queue a sample of this exchange, for which `samples.charge` was called at time `at`."""
        request, decision, pool = self.request, self.decision, self.route.pool
        if request is None or decision is None or pool is None or decision.backend is None:
            return
        if not decision.backend.is_sticky or (len(pool.backends) < 2 and not self.pinned_to):
            return
        client, cookies = self.client_of(request), cookies_given(lines, self.table_now)
        seen = SampledExchange(request, host_of(request.host), client, status, cookies, pool.rules)
        by = None if decision.rule is None else decision.rule.kind.recorded_as
        # In strict mode, the key for a new cookie is claimed, and so is not `minted`.
        is_made = by is KeySource.COOKIE and not (self.pinned_to or request.lb_cookies)
        key = b"" if decision.minted or is_made else decision.key or b""
        sample = seen.sample(
            at,
            pool.name,
            decision.backend.name,
            is_known=bool(self.pinned_to),
            by=by,
            key=key,
        )
        old = pool.chooser.old_cookie
        # Only an inserted cookie gets corrected, so report others only for sessions without a pin.
        if (
            old
            and (old.is_inserted or not self.pinned_to)
            and old.names_none_of(pool.backends, request)
        ):
            sample = sample._replace(stray_cookie=old.name.decode())
        self.connector.samples.append(sample)

    def note_issued(self, ids: Mapping[str, bytes]) -> None:
        """Keep the session `ids` that the response issues alive for as long as it lasts."""
        if self.decision is not None and (pool := self.route.pool) is not None:
            self.decision = pool.chooser.with_issued(self.decision, ids)

    def renew_session(self, now: float) -> None:
        """Renew the session, because the response may take longer than a session may be idle."""
        if self.decision is not None and self.request is not None:
            self.find_pool().chooser.renew(self.decision, now + self._context.table_ahead_s)

    def cookie_lines(self) -> bytes:
        """Return the cookies that lead the client back to its backend, if it needs new ones."""
        request, decision = self.request, self.decision
        if request is None or decision is None or decision.cookie is None:
            return b""
        secure = self.client_of(request).secure
        return self.find_pool().chooser.cookie_lines(decision, request, secure=secure)

    def with_old_cookie(self, response: ResponseHead, sender: Backend) -> ResponseHead:
        """Return `response` with the name of its `sender` in the old proxy's cookie."""
        pool = self.route.pool
        if pool is None or (old := pool.chooser.old_cookie) is None:
            return response
        return response.carrying(old.edit_lines(response.forward, sender.name))

    def head_for_client(
        self, response: ResponseHead, body: bytes, sender: Upstream | KnownSession | None
    ) -> tuple[ResponseHead, bytes]:
        """Return the `response` of a backend as the client gets it, and the lines that are added.

        `body` is the first part of its body.
        """
        decision, added, cookies = self.decision, b"", self.known_variables.response_lines
        cookies = cookies and self.known_variables.lines_for(response.status)
        if response.may_begin_login and sender is not None:
            response = self.with_old_cookie(response, sender.backend)
        editing = self.route.filters.edit_response
        if editing and self.request is not None and sender is not None:
            edited = FilteredResponse(response, body, sender.backend.address)
            for each in editing:
                each.edit_response(self, self.request, edited)
            response, added = edited.head, edited.added
        if decision is not None:
            if response.may_begin_login:
                chooser = self.find_pool().chooser
                self.decision = decision = chooser.refreshed(decision, self._context.table_now)
            if decision.cookie is not None:
                cookies = without_replacing(self.cookie_lines(), response.forward) + cookies
        if cookies:
            added += cookies + response.guard(added)
        if not response.is_dated:
            added += date_line(int(time.time()))
        return response, added

    def variables(self) -> RequestVariables:
        """Return the request's values for variables in header fields, computed only once."""
        if self.known_variables is NO_VARIABLES and self.request is not None:
            self.known_variables = self._variables(self.request, b"", b"")
        return self.known_variables

    def _variables(self, request: RequestHead, drawn_id: bytes, user: bytes) -> RequestVariables:
        client = self.client_of(request)
        stated_id = client.is_relayed and request.field(b"x-request-id")
        request_id = stated_id or drawn_id or new_request_id()
        return RequestVariables(client.address, host_of(request.host), request_id, user)

    @property
    def login_proof(self) -> Proof:
        """The proof of the client's login, if the route requires one; otherwise empty."""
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

    # Further properties for filters; see `FilteredRequest`

    @property
    def now(self) -> float:
        """The time on the reactor's clock."""
        return self._context.reactor.now

    @property
    def table_now(self) -> float:
        """The time of the stick table."""
        return self._context.table_now

    @property
    def tracer(self) -> Tracer | None:
        """The listener's tracer; None: it does not trace."""
        return self._context.recorder.tracer

    @property
    def destination(self) -> Pool | Split[Pool] | None:
        """Where the route sends the request; None: this node answers it."""
        return self.route.split or self.route.pool

    # Counters and logs

    def finish(self, backend: Backend | None, *, failed: Backend | None = None) -> VisitOutcome:
        """Count and log the request, which is finished.

        Args:
            backend: the backend that has responded, at least in part; None: this node has.
            failed: the backend in whose place this node has responded.

        Returns:
            The outcome, for the backend that the request leaves.
        """
        context, outcome = self._context, self.outcome()
        if self.buffered is not None:
            self.free_body()
        route = self.route
        if self.status in _SUCCESSES and self.error is None and self.ending is None:
            latest = context.recorder.requests.add(
                route.pool, backend or failed, outcome, route.name
            )
            if len(latest.some_served) < CANDIDATES_MAX:
                self._offer_sample(latest, Reason.SERVED)
        else:
            latest = context.recorder.requests.add(route.pool, backend or failed, outcome)
            if self.status != 101:  # The tunnel has the outcome.
                reason = self.ending or self._find_reason(backend)
                self._count(reason, backend or failed)
                self._offer_sample(latest, reason)
        if context.recorder.access_log is not None or self.trace is not None:
            self.record(backend)
        return outcome

    def _offer_sample(self, latest: Latest, reason: Reason) -> None:
        """Offer the request as a sample, if its outcome may depend on the requested page."""
        some = latest.some_served if reason is Reason.SERVED else latest.some_refused
        request = self.request
        if len(some) >= CANDIDATES_MAX or request is None or reason is Reason.BODY_STALLED:
            return
        if (
            (reason.blame is not Blame.SERVICE or reason.label in PROVOKABLE)
            and not request.upgrade
            and request.method != b"CONNECT"
        ):
            took_s = max(0.0, self.answered_at - max(self.asked_at, self.received_at))
            head = request.line + request.forward
            some.append(
                (
                    self.route.name,
                    reason,
                    self.status,
                    took_s,
                    self.received_bytes,
                    head,
                    self._client,
                )
            )

    def _find_reason(self, backend: Backend | None) -> Reason:
        """Return the outcome of a response from `backend`; None: it is this node's own."""
        pool = self.route.pool
        if backend is None:
            return reason_of_answer(self.route, self.status)
        if pool is not None and pool.name == FILES:
            return reasons.of_own_status(self.status)
        return reasons.of_status(self.status)

    def _count(self, reason: Reason, backend: Backend | None) -> None:
        pool = self.route.pool
        if backend is None and pool is not None:
            backend = pool.backends.get(BackendName(self.failed_backend))
        self._context.listener_counters.count(reason, place_of(pool, backend, self.route.name))

    def count_overdue(self, reason: Reason, backend: Backend | None) -> None:
        """Count, once, that the client is kept waiting; the request's end is counted as well."""
        if not self.is_overdue:
            self.is_overdue = True
            self._count(reason, backend)

    def outcome(self) -> VisitOutcome:
        """Return how the request has been served so far."""
        asked_at = self.asked_at
        if self.waits is not None and self.decision is not None and self.decision.is_shared:
            # A rollout must not blame a room's new backend for the wait for its old one.
            waited_s = self.waits.took_s[Wait.PIN] + self.waits.at_old_backends_s
            asked_at = min(asked_at + waited_s, self.answered_at)
        fields = (
            self.status,
            asked_at,
            self.answered_at,
            self._context.reactor.now,
            self.received_bytes,
            self.sent_bytes,
            _NO_VERDICT,
        )
        return tuple.__new__(VisitOutcome, fields)  # This saves a call of Python code.

    def free_body(self) -> None:
        """Free the buffered body of the request, if there is one."""
        buffered, self.buffered = self.buffered, None
        if buffered is not None:
            buffered.close()

    def finish_at_once(
        self,
        status: int,
        *,
        failed: Backend | None = None,
        switched: Backend | None = None,
        said: bytes = b"",
    ) -> None:
        """Do as `finish`, for a response without a body to forward.

        Args:
            failed: the backend in whose place this node responds.
            switched: the backend that has responded, and speaks another protocol from now on.
            said: this node's own response with its head, from which the body's size is taken.
        """
        self.answer_begins(status, len(said.partition(b"\r\n\r\n")[2]))
        self.finish(switched, failed=failed)

    def finish_unanswered(self, backend: Backend | None, reason: Reason) -> None:
        """Record that the client has disconnected; `backend` would have answered."""
        self._context.listener_counters.aborted += 1
        self._count(reason, backend)
        self.status, self.answered_at = CLIENT_CLOSED_REQUEST, self._context.reactor.now
        self.sent_bytes = 0
        self.record(backend)

    def _shown_status(self) -> int:
        """Return the status that the client has got; see `Http2Stream._would_look_open`.

        `status` stays the backend's own, or any client could make a backend look unhealthy.
        """
        request = self.request
        if request is not None and request.upgrade and 200 <= self.status < 300:
            return 502 if request.minor == 2 else self.status
        return self.status

    def record(self, backend: Backend | None) -> None:
        """Log the request and export its span, as far as the settings ask for either."""
        context, request, trace = self._context, self.request, self.trace
        log, line = context.recorder.access_log, None
        if log is not None and (
            self._shown_status() >= context.recorder.logs_from_status
            or self.error is not None
            or context.reactor.now - self.asked_at > context.recorder.logs_beyond_s
        ):
            line = self.access_line(backend)
            log.note_later(context.recorder.access_line, line)
        export = None if context.recorder.tracer is None else context.recorder.tracer.export
        if trace is not None and trace.is_sampled and export is not None and request is not None:
            line = line or self.access_line(backend)
            export.add(line, trace, caller_of(request), request.field(b"tracestate"))

    def access_line(self, backend: Backend | None) -> AccessLine:
        """Return the line for the access log; `backend` has answered, or would have."""
        context, request, decision = self._context, self.request, self.decision
        now, variables = context.reactor.now, self.variables()
        pin_s, queue_s, connect_s = _NO_WAITS if self.waits is None else self.wait_for(None).took_s
        pin, tried, trace = self._pin_result(), self._tried, self.trace
        if tried and backend is not None and tried[-1] != backend.name:
            tried += (backend.name,)
        return AccessLine(
            at=time.time() - (now - self.answered_at),
            listener=context.clients.name,
            client=variables.client.decode(),
            host=variables.host,
            request_id=variables.request_id,
            method=b"" if request is None else request.method,
            target=b"" if request is None else request.target,
            protocol="" if request is None else PROTOCOLS[request.minor],
            route=self.route.name,
            status=self._shown_status(),
            first_byte_s=self.answered_at - self.asked_at,
            duration_s=now - self.asked_at,
            sent_bytes=self.sent_bytes,
            pool=self.pool_name or None,
            backend=None if backend is None else backend.name,
            key=None if decision is None or decision.key is None else decision.key.hex(),
            referer=None if request is None else request.field(b"referer"),
            user_agent=None if request is None else request.field(b"user-agent"),
            user=variables.user.decode(),
            failed_backend=self.failed_backend,
            reason=self.reason,
            error=self.error,
            tried=tried,
            pin_s=pin_s,
            queue_s=queue_s,
            connect_s=connect_s,
            pin=pin,
            moved_from=self.pinned_to if pin in _LEFT else "",
            trace_id=trace.trace_id.decode() if trace is not None and trace.is_sampled else "",
            is_secure=request is not None and self.client_of(request).secure,
            peer=self._client,
            client_lines=b"" if request is None else self.client_of(request).lines,
        )

    def tunnel_line(self, backend: Backend, *, is_websocket: bool) -> ConnectionLine | None:
        """Return the line of the tunnel that this request begins; None: there is no access log."""
        if self._context.recorder.access_log is None:
            return None
        line = self.access_line(backend)
        return line_after(line, is_websocket=is_websocket, received_bytes=self.received_bytes)

    def _pin_result(self) -> PinResult | None:
        """Return what happened to the session's pin, for the access log; None without a pin."""
        decision = self.decision
        if decision is None or decision.key is None:
            return None
        serving = "" if decision.backend is None else decision.backend.name
        pinned = serving if decision.pin is None else decision.pin.backend
        if not self.pinned_to:
            return PinResult.NEW if pinned else None
        if pinned not in ("", self.pinned_to):
            return PinResult.MOVED
        return PinResult.KEPT if serving in ("", pinned) else PinResult.BYPASSED

    def note_seen(self) -> None:
        """Note that the unanswered request leaves a backend which may have begun to process it."""
        self.retries = self.retries or Retries()
        self.retries.may_have_been_seen = True

    @property
    def may_have_been_seen(self) -> bool:
        """Whether `note_seen` has been called for any attempt of the unanswered request."""
        return self.retries is not None and self.retries.may_have_been_seen

    def count_retry(self, backend: Backend) -> None:
        """Count a retry of a request that `backend` has not begun to process."""
        self._context.counters.retries += 1
        self._note_tried(backend.name)
        self._context.recorder.requests.add_retry(self.route.pool, backend)

    def count_discarded(self, backend: Backend, status: int) -> None:
        """Count that the request is sent again, because `backend` has responded with `status`."""
        self._note_tried(backend.name)
        self._context.recorder.requests.add_discarded(self.route.pool, backend, status)

    def timeout_at(self) -> float:
        """Return when the route's `timeout` passes, without the time at a room's old backends."""
        if self.route.time_limit is None:
            return math.inf
        lost_s = 0.0 if self.waits is None else self.waits.at_old_backends_s
        return self.asked_at + lost_s + self.route.time_limit.total_s

    def note_room_move(self, backend: Backend) -> None:
        """Note that the request leaves `backend` with its room, which is no failure."""
        self.retries = self.retries or Retries()
        self.retries.moves += 1
        self._note_tried(backend.name)
        self.wait_for(None).at_old_backends_s += self.now - self.forwarded_at

    def note_unreachable(self, backend: Backend) -> None:
        """Count that `backend` has not accepted a connection, so that another one is tried."""
        self.failed_backend = backend.name
        self._note_tried(backend.name)
        self._context.recorder.requests.add_retry(self.route.pool, backend)

    def _note_tried(self, name: str) -> None:
        if self._tried[-1:] != (name,):
            self._tried += (name,)

    def note_end(self, cause: Cause) -> None:
        """Note for the log why the exchange ends early, unless it has failed before.

        That alone is not a failure: a client that leaves a flowing response has been served.
        """
        self.error = self.error or cause

    def note_failure(self, reason: Reason, *, has_backend: bool = False) -> None:
        """Note the outcome and its cause for the log, unless the exchange has failed before."""
        if self.error is None or self.ending is None:
            self.ending = reason
        self.note_end(reasons.cause_of(reason, has_backend=has_backend))

    def judge_head(self, response: ResponseHead) -> None:
        """Note a failure that an HTTP/2 backend reports in a field, despite its status."""
        self._note_grpc_status(response.field(b"grpc-status"))

    def judge_trailers(self, lines: bytes) -> None:
        """Do as `judge_head`, for the trailers."""
        self._note_grpc_status(reasons.grpc_status_in(lines))

    def _note_grpc_status(self, status: bytes | None) -> None:
        """Note the `grpc-status` of the response, if it is an error."""
        if status in reasons.GRPC_ERRORS and self.request is not None:
            # Healthy gRPC servers answer a scanner's GET with INTERNAL or UNKNOWN.
            is_call = is_conversation(self.request)
            self.ending = reasons.GRPC_ERRORS[status] if is_call else Reason.REQUEST_REJECTED

    def log_failure(self, error: DownstreamError | UpstreamError, backend: str = "") -> None:
        """Log why the request fails, and keep that for the access log; call it before `finish`."""
        context = self._context
        self.failed_backend = backend or self.failed_backend
        self.reason = str(error).replace("`", "")
        outcome = reasons.of_error(error)
        is_reset = outcome is Reason.REQUEST_REJECTED and error.status == 502
        if is_reset and self.request is not None and is_conversation(self.request):
            outcome = Reason.BACKEND_CLOSED  # A real gRPC call does not come from a scanner.
        self.note_failure(outcome, has_backend=bool(backend))
        if backend:
            self._note_tried(backend)
        failure_log, now = context.failure_log, context.reactor.now
        if isinstance(error, UpstreamError):
            context.counters.response_heads_refused += isinstance(error, LongResponseHeadError)
            failure_log.about_backend(backend, str(error), status=error.status, now=now)
        else:
            failure_log.about_client(
                self._client.decode(), str(error), status=error.status, now=now
            )
