"""Proxies a client's HTTP requests, one after another, from the head to the response's end.

A request passes through phases, which are named after what it awaits:

    phase          awaits                                        carried out by
    1. arrival     nothing: finds the route
    2. filters     a filter that needs a task to admit it        `RequestAdmission`
    3. file        whether the route has a file for the request  `RequestAdmission`
    4. body        the whole body, if a filter asks for it       `BufferedRequest`
    5. pin         the cluster's decision on a new session       `BackendSearch`
    6. connection  a backend that has capacity, and accepts it   `ConnectionSearch`
    7. response    the backend; a second attempt goes back to 6  `Upstream`, `ExpectContinue`
    8. upload      the rest of a body whose response is complete
    9. download    the client, which reads a buffered response   `BufferedResponse`

A request begins with `serve`, and a phase ends by calling the method that begins the next one, such
as `await_pin`. The object of a phase exists only while a request needs it: a request with a known
cookie goes from 1 to 7 without any. Most of this runs in callbacks. A trio task is needed only in
phases 2 and 3; in phase 5, to look up an unknown session id, to agree on a pool, or during a hot
upgrade; in phase 6, for a handshake or after a failure; and for a buffer's file. The module
`timeouts` watches all phases. After a wait or a failure before phase 7, a `Dispatch` (the state
machine for failover) decides how the request goes on.

An `Exchange` belongs to one client connection, which reuses it for each request. The connection
owns the client's wire protocol; the exchange only uses the interface `ClientConnection`. The facts
about the current request, and its phase, are in its `RequestState`. The client's connection and the
backend's report what they receive mostly through the methods `on_…`, and a failure of the backend's
through `upstream_failed`.

Three attributes can hold a backend connection. This table shows who has to release or close it:

    when                                owner           attributes that hold it
    idle, for any client                its `Backend`
    phase 6: it is being opened         the task or `PendingConnection` that opens it
    just taken over from the fast path  the exchange    `unreleased_upstream`
    phases 7 and 8                      the exchange    `unreleased_upstream`, `upstream`
    the response has ended or failed    the exchange    `unreleased_upstream`
    idle, and its client is logged in   the exchange    `private_connection`
    idle, after its PROXY header        the client's `proxy_header_upstreams`
    after an upgrade                    the tunnel

So `upstream` says where the request is, and `unreleased_upstream` says what `close` must release,
even if a bug has interrupted a step. `_release` clears the latter, and calls `reuse.release`. That
closes the connection, gives it to its backend, or returns it through `on_private_upstream_idle`. A
client is "logged in" on a backend connection if it has authenticated that connection by NTLM or
Negotiate, which reserves the connection for this client.

A claim asks the cluster to agree on a pin. A session id that a backend issues in a response is
pinned too, which is called learning. A split divides a route's sessions among several pools.

The C fast path serves ordinary requests without this module; `fast_path_handoff` takes a request
over from it midway. A backend with several IP addresses has an endpoint for each;
`backend.configured_backend` is always the backend that pins refer to. In a hot upgrade, a new
process of the node takes over from this one.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import trio

from meshlb.core.affinity.cookies.cookie import drop_conflicting_line
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    CHOOSE,
    START_OVER,
    Dispatch,
)
from meshlb.core.affinity.keys.session_key import NO_IDS
from meshlb.core.affinity.learning.issued_session_ids import (
    may_ask_for_id,
    may_carry_id,
    rule_out_id,
)
from meshlb.core.protocols.http.body_scanner import BodyScanner
from meshlb.core.protocols.http.request import REPEATABLE_METHODS, RequestHead
from meshlb.core.protocols.http.response import CUT_STATUS, ResponseHead
from meshlb.core.protocols.http.searchable_codings import accepting_searchable_codings
from meshlb.core.protocols.http.websocket import agreed_protocols
from meshlb.errors import Cause, DownstreamError, LockedOutError, UpstreamError
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import run_or_abort
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import Decisions, KnownSession
from meshlb.proxy.exchange import response_editing, timeouts
from meshlb.proxy.exchange.backends.backend_search import BackendSearch
from meshlb.proxy.exchange.backends.connection_search import ConnectionSearch, find_connection
from meshlb.proxy.exchange.backends.private_backend_connection import PrivateBackendConnection
from meshlb.proxy.exchange.backends.retries import Retries
from meshlb.proxy.exchange.bodies.buffered_response import BufferedResponse
from meshlb.proxy.exchange.bodies.expect_continue import ExpectContinue
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.own_answers import send_own_response, send_route_response
from meshlb.proxy.exchange.records import reporting, session_samples
from meshlb.proxy.exchange.request_admission import RequestAdmission
from meshlb.proxy.exchange.request_state import (
    AWAITING_BODY,
    AWAITING_DOWNLOAD,
    AWAITING_RESPONSE,
    AWAITING_UPLOAD,
    IDLE,
    RequestPhase,
    RequestState,
)
from meshlb.proxy.exchange.streams.room_streams import register_if_in_room, unregister_from_room
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.rewriting.body_changes import BodyEditor
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.routing.route import Route
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.connections.pending import PendingConnection
from meshlb.upstream.connections.reuse import (
    PROXY_HEADER_UPSTREAMS_MAX,
    release,
)
from meshlb.upstream.outcome import FAILED, UNUSED, BackendOutcome
from meshlb.upstream.pool import Pool
from meshlb.upstream.waits import Wait

RETRY_AFTER_S: Final = 1
"""The `Retry-After` that clients get when no backend is available."""


class Exchange(ResponseReceiver):
    """The handler of one client's current request, and the receiver of the backend's response.

    Attributes:
        context: what all clients of the listener share, such as its settings, routes and counters.
        accepts_chunked: whether the client speaks HTTP/1.1, and so can read a chunked body.
        learns_sessions: whether `upstream` has to call `learn_from_head` for the response.
        wants_plain_body: whether `upstream` has to remove the chunking from the response's body.
        upstream: the backend connection that has the request; None outside phases 7 and 8.
        unreleased_upstream: the backend connection that this exchange still has to release.
        private_connection: the idle backend connection on which the client is logged in (NTLM,
            Negotiate).
        decision_cache: the cache that gets the request's routing decision; None: it is not cached.
        body_transform: transforms the response's body, as by compressing it; None: it is unchanged.
        buffered_response: the buffer of a response that is read faster than the client takes it, if
            any.
        is_in_room: whether the request is in the `RoomRegister`, which lets the node end it when
            its shared session moves to another backend; see `room_streams`.
    """

    private_connection: PrivateBackendConnection | None

    __slots__ = (
        "_cache_key",
        "_cancel_scope",
        "_expect_continue",
        "_rendered_head",
        "_rendered_request",
        "accepts_chunked",
        "body_transform",
        "buffered_response",
        "connection",
        "context",
        "decision_cache",
        "is_in_room",
        "private_connection",
        "state",
        "unreleased_upstream",
        "upstream",
    )

    def __init__(
        self,
        context: ListenerContext,
        connection: ClientConnection,
        state_class: type[RequestState] = RequestState,
    ) -> None:
        """Serve the requests of `connection` in sequence, with one instance of `state_class`."""
        self.context = context
        self.connection = connection
        self.state = state_class(context, connection.client, secure=connection.secure)
        self.closed = False
        # Set in phase 1.
        self.method = b""
        self.accepts_chunked = True
        # Set in phase 5.
        self.decision_cache: Decisions | None = None
        self._cache_key = b""
        """The key for this request in `decision_cache`."""
        # Set while the request waits in a task, or for a connection; cancelling it ends the wait.
        self._cancel_scope: trio.CancelScope | PendingConnection | None = None
        # Used in the phases 7 and 8.
        self.upstream: Upstream | None = None
        self.unreleased_upstream: Upstream | None = None
        self.learns_sessions = self.wants_plain_body = self.is_in_room = False
        self._expect_continue: ExpectContinue | None = None
        self.body_transform: BodyEditor | None = None
        self.buffered_response: BufferedResponse | None = None
        # Kept for the next request.
        self.private_connection = None
        self._rendered_head = b""
        """The request head as it was last rendered for a backend."""
        self._rendered_request: RequestHead | None = None
        """The request for which `_rendered_head` can be reused."""

    # 1 to 4. A request arrives, and is admitted

    def serve(self, request: RequestHead) -> None:
        """Handle a complete head: find its route, and begin the first phase that it needs."""
        context = self.context
        state = self.state
        state.reset(request, context.reactor.now)
        context.recorder.started_in_python += 1
        self.method = request.method
        self.accepts_chunked = request.minor == 1
        # With `Max-Forwards: 0`, this proxy has to answer, but it still refuses addresses.
        if request.is_final_recipient and not state.is_address_refused(request):
            state.route = context.routes.not_found_route  # The route for unmatched requests.
            self.refuse(200)
            return

        # The route is found again for each request, so that a decision made under one
        # configuration is not carried out under another.
        route = state.route = state.find_route(request)
        filters = route.filters
        # Each attribute of `filters` lists the route's filters that implement that hook.
        if filters.admit or filters.collect_body or route.files is not None:
            RequestAdmission(self, receiver=self).admit(iter(filters.admit), request)
        else:
            self.await_pin(request)

    def adopt_upstream(self, upstream: Upstream, pool: Pool) -> None:
        """Forward the response of `upstream`, such as a login service that a filter has called."""
        self.unreleased_upstream = upstream
        self.state.enter(AWAITING_RESPONSE)
        self.upstream = upstream
        # The route's changes to responses are meant for its own backends.
        self.body_transform = None
        self.state.route = self.state.route.for_login_service(pool)
        self.stop_upload()

    # 5. Awaiting the pin

    def await_pin(self, request: RequestHead, *, has_inquired: bool = False) -> None:
        """Find the request's backend, in the decision cache or else by a `BackendSearch`.

        For a new session, the search waits until the cluster has agreed on a pin.

        Args:
            has_inquired: the cluster has already been asked for the pin of an unknown session id.
        """
        context = self.context
        state = self.state
        route = state.route
        if not route.pools:  # The route has a fixed response, such as a redirect.
            send_route_response(context, self.connection, state, request)
            return

        client_ip = (
            state.client_of(request).address
            if request.forwarding_headers
            else self.connection.client
        )
        self.decision_cache = None
        # The cache is consulted only if the pool has sticky rules.
        if (
            route.pools[0].rules
            and (session := self._find_cached_session(route, request, client_ip)) is not None
        ):
            context.counters.pins_hit += 1
            session.meter.known += 1  # The pool's count of requests with a pinned session.
            if route.split is not None:
                # Continue on the variant of the route that leads to the session's pool.
                state.route = route.split_routes[session.connector]
            state.connector = session.connector
            state.decision = session.decision
            state.pinned_to = session.backend.configured_backend.name
            find_connection(self, session.decision, request)
        # A request that is not `IDLE` has waited, and a reload may have changed its route.
        elif state.phase is not IDLE and not (dispatch := state.ensure_dispatch()).recheck():
            self.leave_pool(dispatch, request)
        elif route.split is not None:
            BackendSearch(self, request, client_ip).choose_pool(route.split)
        else:
            search = BackendSearch(self, request, client_ip)
            search.choose_backend(route.pools[0], has_inquired=has_inquired)

    def start_over(self, request: RequestHead) -> None:
        """Admit and route a request again, after a reload or a change of its room's backend."""
        self.state.dispatch = None
        RequestAdmission(self, receiver=self).change_route(self.state.find_route(request), request)

    def _find_cached_session(
        self, route: Route, request: RequestHead, client_ip: bytes
    ) -> KnownSession | None:
        """Return the request's cached session. On a miss, note the key for caching it later."""
        cache = self.context.cache.decisions
        # The key consists of those parts of the request on which the choice of a backend depends.
        cache_key = cache.facts[route.split or route.pools[0]].key_of(request, client_ip)
        # An upgrade request, and a client with a reserved backend connection, bypass the cache.
        if not cache_key or request.upgrade or self.private_connection:
            return None
        if self.state.dispatch is not None and self.state.dispatch.failed_pools:
            return None  # The cached session may be in a pool that has just failed this request.
        # A request with a session id that a backend has issued bypasses the cache. The first two
        # tests are shortcuts: a remembered result for this head, and a quick search.
        if not (request.has_no_session_id or rule_out_id(request)) and _has_issued_id(
            route, request
        ):
            return None
        if session := cache.look_up_session(cache_key, self.context.reactor.now):
            return session
        self.decision_cache = cache
        self._cache_key = cache_key
        return None

    # 6. Awaiting a connection

    async def may_connect(self) -> bool:
        """Return whether the task may go on to connect to the backend.

        This is a hook: a subclass can prepare for the connection, or refuse the request.
        """
        return True

    def leave_pool(self, dispatch: Dispatch[Pool, Backend], request: RequestHead) -> None:
        """Continue with a request that its pool cannot serve, or that a reload has moved.

        `dispatch.step` says whether to route it again, to try another pool of the split, or to
        refuse it.
        """
        if dispatch.step is START_OVER:
            self.start_over(request)
        elif dispatch.step is CHOOSE:
            self._choose_other_pool(request)
        else:
            self.refuse_without_backend(dispatch.error, request)

    def _choose_other_pool(self, request: RequestHead) -> None:
        """Let the route's split choose another pool, because the first has failed the request."""
        state = self.state
        route = state.find_route(request)
        assert route.split is not None
        if route.filters.admit == state.route.filters.admit:
            state.route = route
            state.decision = self.decision_cache = None
            BackendSearch(self, request, state.client_of(request).address).choose_pool(route.split)
        else:
            # An update of Ingress routes keeps the pools, but may have added a filter such as a
            # login, so the request has to be admitted again.
            RequestAdmission(self, receiver=self).change_route(route, request)

    def refuse_without_backend(self, error: UpstreamError, request: RequestHead) -> None:
        """Log that no backend is available, and refuse the request."""
        pool = self.state.route.pool
        if isinstance(error, LockedOutError):
            self.state.failed_backend = error.backend  # The refusal is counted for that backend.
        reporting.log_failure(self.state, error)
        self.refuse((pool.settings.refusal_status if pool else None) or error.status)

    def release_for_handover(self) -> bool:
        """Stop handling a request that only waits for a backend connection, during a hot upgrade.

        Return whether that was possible. If so, the caller passes the request's bytes to the new
        process, which starts over with them.
        """
        state = self.state
        is_waiting = self._cancel_scope is not None or state.queue_entry is not None
        decision = state.decision
        if decision is None or decision.proposal or not is_waiting or state.received_bytes:
            return False  # The cluster is deciding, or a part of the body has been read.
        if state.buffered_body is not None:
            return False  # The body is in this process's buffer.
        if not all(route_filter.may_admit_again for route_filter in state.route.filters.admit):
            return False  # The new process would run the filters a second time.
        state.decision = None
        self._stop_waiting()
        state.enter(IDLE)
        return True

    # 7. Awaiting the response: the request goes out

    def await_response(self, upstream: Upstream, request: RequestHead) -> None:
        """Send the head, and the body received so far, to a connected upstream."""
        self.unreleased_upstream = upstream
        context = self.context
        state = self.state
        state.enter(AWAITING_RESPONSE)
        self.upstream = upstream
        # A client that repeats a request reuses the rendered head, unless the route edits requests.
        # That is checked here too, since a reload may have changed the route.
        if request is not self._rendered_request or state.route.filters.edits_requests:
            self._render_head(request)
            if request.is_login_or_dropped_upgrade:
                self._note_login_or_dropped_upgrade(request, upstream)
        if request.expect_continue:
            self._expect_continue = ExpectContinue(self, request, upstream)
        head = self._rendered_head
        learner = state.connector.learner
        # This edit is not part of the reused head, because it depends on the stick table. The
        # tests in parentheses are shortcuts that spare most requests the call.
        if (
            learner.reads_json
            or (
                learner.reads_handshakes
                and not request.has_no_session_id
                and may_ask_for_id(request)
            )
        ) and learner.will_search_response(request):
            head = accepting_searchable_codings(head)
        decision = state.decision
        # Have `upstream` call `learn_from_head` if the response may issue a session id, or cause a
        # retry.
        self.learns_sessions = learner.is_active or bool(state.route.filters.wants_retry)
        state.forwarded_at = context.reactor.now
        # A short time-out or `ttl` may be due before the listener's next regular check.
        if context.has_short_pool_timeouts or state.route.time_limit:
            timeouts.schedule_early_check(self, state.forwarded_at)
        # A reload replaces the cache; a decision made under the old settings must not enter it.
        if self.decision_cache is context.cache.decisions and decision and state.route.pool:
            context.cache_decision(self._cache_key, state.route.pool, decision, upstream.backend)
        # If the session is a room, this lets the node end the request when the room changes
        # backends.
        register_if_in_room(self)

        self.body_transform = None
        self.wants_plain_body = not self.accepts_chunked  # `upstream` then removes the chunking.
        if state.route.filters.change_body:
            self.prepare_body_changes(request, upstream)

        # If the head was neither sent nor queued in the backlog, the write has failed.
        if not (upstream.send_request(self, head) or upstream.backlog):
            if upstream.connect_s:  # Still connecting: this time-out becomes 0 once connected.
                self.on_connect_failed(upstream, 0.0)
                return
            if upstream.reused:
                # The backend had closed the connection, and has received nothing of the request.
                self._detach_upstream()
                self._release(upstream, UNUSED, reusable=False)
                reporting.count_retry(state, upstream.backend)
                ConnectionSearch(self).connect_in_task(fresh=True)
                return

        if upstream.connect_s:  # Still connecting.
            state.switch_wait(Wait.CONNECTION)  # Measure this wait, until `resume_upload` ends it.
        if state.buffered_body is not None:
            state.buffered_body.send_to(upstream)
        elif state.retries is not None and state.retries.body:
            # This is a retry: first send what an earlier attempt has read from the client.
            (self._expect_continue or upstream).send(b"".join(state.retries.body))
        self.connection.read_body()

    def _render_head(self, request: RequestHead) -> None:
        """Render the head for the backend, and note whether it can be reused for a repeat."""
        state = self.state
        self._rendered_head = state.route.filters.backend_head(state, request)
        # If the route has changed the head, the next request needs a new one.
        self._rendered_request = None if state.route.filters.edits_requests else request

    def _note_login_or_dropped_upgrade(self, request: RequestHead, upstream: Upstream) -> None:
        """Reserve `upstream` for a client that logs in on it, by NTLM or Negotiate.

        Also log the reason if the request's `Upgrade` field is not forwarded.
        """
        if request.authenticates_connection:
            upstream.mark_connection_auth()
            self._rendered_request = None  # The next request may use another connection.
        if request.upgrade_fault:
            self.context.failure_log.log_ignored_upgrade(
                self.connection.client.decode(), request.upgrade_fault, now=self.context.reactor.now
            )

    def prepare_body_changes(self, request: RequestHead, upstream: Upstream) -> None:
        """Prepare the route's changes to the body of the response that `upstream` will send."""
        self.body_transform = self.state.route.filters.body_transformer(
            request, upstream.backend.address
        )
        self.wants_plain_body |= self.body_transform is not None

    def on_connect_failed(self, upstream: Upstream, waited_s: float) -> None:
        """Release `upstream`, and let a task try its backend again, and then other backends.

        `waited_s` is how much of the connect time-out this attempt has used up.
        """
        self._detach_upstream()
        self._release(upstream, UNUSED, reusable=False)
        if not self.closed:
            ConnectionSearch(self).connect_in_task(fresh=True, waited_s=waited_s)

    # 7 and 8. The body of the request follows

    def accepts_body(self, size_bytes: int) -> bool:
        """Return whether the body may grow by this much; if not, the request has been refused."""
        state = self.state
        for route_filter in state.route.filters.admit_body:
            if (refusal := route_filter.admit_body(state.received_bytes + size_bytes)) is not None:
                RequestAdmission(self, receiver=self).send_filter_response(refusal)
                return False
        return True

    def on_request_body(self, chunk: bytes) -> bool:
        """Forward a piece of the request's body. Return False to pause the client."""
        upstream = self.upstream
        state = self.state
        state.received_bytes += len(chunk)
        state.received_at = self.context.reactor.now
        if state.buffered_body is not None:
            return state.buffered_body.store(chunk)
        assert upstream is not None
        # While the backend may still refuse the request unprocessed, keep the body for a retry.
        if upstream.may_refuse and not upstream.response_started:
            state.retries = state.retries or Retries()
            # A size of 0 bypasses the limit on the kept body. That is safe while connecting,
            # because the client is paused until the connection is open.
            state.retries.save_chunk(chunk, 0 if upstream.connect_s else state.received_bytes)
        return (self._expect_continue or upstream).send(chunk)

    def on_request_end(self) -> None:
        """Pass on the end of the request, which in HTTP/2 may come after its last byte."""
        if self.state.buffered_body is not None:
            self.state.buffered_body.finish_if_complete()
        elif self.upstream is not None:
            self.upstream.end_request()

    def trailers_after_length(self) -> bytes | None:
        """Return the trailer lines that follow a request body with a Content-Length.

        HTTP/2 allows such trailers. None means that the request has not ended yet.
        """
        buffered = self.state.buffered_body
        return self.connection.trailers_after_length() if buffered is None else buffered.trailers

    def resume_upload(self) -> None:
        """Continue with the body, because the backend accepts more of it."""
        if self.upstream is not None and self.upstream.connect_s:  # It has just connected.
            self.state.switch_wait(None)
        if (buffered := self.state.buffered_body) is not None and buffered.is_sending:
            buffered.send_more()
        elif self.connection.uploading:
            self.connection.read_body()
        elif self.state.phase is AWAITING_UPLOAD:
            self.finish_after_upload()

    def stop_upload(self) -> None:
        """Stop sending the body, which the backend no longer takes; it may respond early."""
        if self.state.buffered_body is not None:
            self.state.buffered_body.stop_sending()
        elif self.connection.uploading:
            self.connection.discard_body()
        # If the response is complete, the exchange was only waiting for this upload.
        if self.state.phase is AWAITING_UPLOAD and self.upstream is not None:
            self.on_response_end(self.upstream, reusable=False)

    def finish_after_upload(self) -> None:
        """Finish an exchange whose upload outlasted the response, once the body has been sent."""
        upstream = self.upstream
        if upstream is not None and not upstream.backlog:
            self.on_response_end(upstream, reusable=True)

    # 7. Awaiting the response: it comes in

    def on_interim_response(self, response: ResponseHead) -> None:
        """Forward a 1xx response."""
        if self.state.connector.learner.is_active and self.upstream is not None:
            self.state.connector.learner.learn_from_interim(response, self.upstream.backend)
        self.connection.write_interim(response)
        if self._expect_continue is not None:
            self._expect_continue.note_interim(response)

    def learn_from_head(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Inspect a response's head before it is forwarded; return True to withhold it.

        `upstream` calls this if `learns_sessions` is set. There are two reasons to withhold a
        response: a filter has the request retried, so the response is discarded; or it begins a
        session, and waits until the cluster has agreed on the pin.
        """
        state = self.state
        if state.route.filters.wants_retry and self._retry_by_filter(response, upstream):
            return True
        learner = state.connector.learner
        location_keys = (
            self._keys_in_location(response, upstream) if learner.reads_locations else NO_IDS
        )
        awaits_pin = learner.is_active and learner.learn_from_head(
            response, state.request, upstream, location_keys
        )
        if awaits_pin:
            state.note_keys_in_head(response.lines_to_forward, upstream.backend)
            state.switch_wait(Wait.PIN)
        return awaits_pin

    def _keys_in_location(self, response: ResponseHead, upstream: Upstream) -> Mapping[str, bytes]:
        """Return the candidates for new session keys in the response's `Location` field.

        A backend may create a resource, such as a document, whose URL has the session key.
        """
        state = self.state
        request = self.state.request
        if request is None or response.status == 200 or state.route.pool is None:
            return NO_IDS
        # Read the `Location` as the client will get it, with the route's path prefix.
        if (prefix := state.route.filters.find(Prefix)) is not None:
            response = prefix.edit_upgrade_response(request, response, upstream.backend.address)
        return state.route.pool.chooser.issued_keys.location_in(
            response.status, response.lines_to_forward, request.target
        )

    def _retry_by_filter(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Discard `response` and retry, if that is safe and a filter asks for it.

        Return whether the request is being retried.
        """
        state = self.state
        assert state.request is not None
        assert state.decision is not None
        # A login by NTLM or Negotiate would end with its connection. A response with
        # `is_login_or_upgrade` is part of such a login, or begins a tunnel.
        if (
            not state.request.is_repeatable
            or upstream.has_connection_auth
            or response.is_login_or_upgrade
        ):
            return False

        tried_backends = () if state.retries is None else state.retries.discarded_from
        if not any(
            retry_filter.wants_retry(response, len(tried_backends))
            for retry_filter in state.route.filters.wants_retry
        ):
            return False
        backend = upstream.backend.configured_backend
        tried_backends += (backend.name,)
        if (decision := state.connector.decide_retry(state.decision, tried_backends)) is None:
            return False

        state.retries = state.retries or Retries()
        state.retries.discarded_from = tried_backends
        state.decision = decision
        self.decision_cache = None
        reporting.count_discarded(state, upstream.backend, response.status)

        # Only a server's last response counts for its health, or one request could take it down.
        # So report none (`UNUSED`) if the retry goes to the same server.
        # Without a session key, a backend with several IP addresses may get the retry at another
        # one.
        may_change_address = backend.has_many_endpoints and decision.key is None
        is_same_server = decision.backend is backend and not may_change_address
        self.drop_upstream(UNUSED if is_same_server else BackendOutcome(response.status))

        delay_s = max(
            retry_filter.retry_delay_s() for retry_filter in state.route.filters.wants_retry
        )
        ConnectionSearch(self).connect_in_task(fresh=False, delay_s=delay_s)
        return True

    def learn_from_body(
        self, response: ResponseHead, scanner: BodyScanner, upstream: Upstream
    ) -> bool:
        """Pin the session ids that `scanner` has found at the start of the response's body.

        Return True if the response has to wait for those pins, as `learn_from_head` does.
        """
        self.state.note_issued_ids(scanner.found)
        new_ids = {**scanner.found, **self._keys_in_location(response, upstream)}
        return self.state.connector.learner.learn(
            response.lines_to_forward, upstream.backend, upstream, new_ids
        )

    def on_auth_challenge(self) -> None:
        """Note that the backend authenticates the connection, which takes several requests."""
        if self.state.request is not None:
            self.connection.on_auth_challenge(self.state.request)

    def on_response_head(self, response: ResponseHead, body: bytes) -> bool:
        """Send the client the head and the start of the body. Return False to pause the backend."""
        state = self.state
        upstream = self.upstream
        unedited_response = response
        if state.request is not None and state.request.websocket and response.status < 500:
            state.outcome = Reason.UPGRADE_REFUSED  # A 101 would have gone to `on_upgrade`.
        elif upstream is not None and upstream.is_full_duplex:  # HTTP/2, so maybe gRPC.
            state.note_grpc_status_in_head(response)

        if self.body_transform is not None:
            response, body = self.body_transform.begin(response, body)
        response, added_lines = response_editing.head_for_client(state, response, body, upstream)
        state.note_response_started(response.status, len(body))
        # Now and then an exchange is sampled, to check that the pool's sticky rules work.
        if (
            state.decision is not None
            and state.response_started_at >= state.connector.meter.sample_at
        ):
            session_samples.take_sample(
                state, response.status, response.lines_to_forward + added_lines
            )

        client_accepts_more = self.connection.write_head(response, added_lines, body)
        if len(body) == response.body.length:  # The whole body has come with the head.
            return client_accepts_more
        # A room's stream stays registered; any other response that has begun may finish where it
        # is.
        register_if_in_room(self)
        return self.maybe_buffer_response(
            unedited_response, client_accepts_more=client_accepts_more
        )

    def maybe_buffer_response(
        self, response: ResponseHead | None, *, client_accepts_more: bool
    ) -> bool:
        """Begin to buffer the response for a slow client, if a filter asks for that.

        Return False to pause the backend.

        Args:
            response: the backend's head. It is None if the fast path has sent the head, and has
                found that the response is not a stream.
            client_accepts_more: whether the client can take more bytes right now.
        """
        state = self.state
        upstream = self.upstream
        if upstream is None or state.request is None:
            return client_accepts_more
        for route_filter in state.route.filters.reads_ahead:
            if route_filter.reads_ahead(state, state.request, response):
                self.buffered_response = BufferedResponse(
                    self.context,
                    self.connection,
                    state,
                    upstream,
                    client_accepts_more=client_accepts_more,
                )
                # Let the backend go on sending, as the buffer takes what the client cannot.
                return True
        return client_accepts_more

    def on_response_body(self, chunk: bytes) -> bool:
        """Forward a piece of the response's body. Return False to pause the backend."""
        if self.body_transform is not None and not (chunk := self.body_transform.feed(chunk)):
            return True  # The change has produced no output yet.
        if self.buffered_response is not None:
            return self.buffered_response.send(chunk)
        self.state.sent_bytes += len(chunk)
        return self.connection.send(chunk)

    def on_client_drained(self) -> None:
        """Resume the response, because the client has taken everything."""
        if self.buffered_response is not None:
            self.buffered_response.on_client_drained()
        elif self.upstream is not None:
            self.upstream.resume_reading()

    def on_response_end(self, upstream: Upstream, *, reusable: bool) -> None:
        """Finish the response; continue with the next request if both connections allow it."""
        # First flush what the body's transformation, such as a compressor, still holds.
        if self.body_transform is not None:
            transform = self.body_transform
            self.body_transform = None
            if not self.closed and (last_piece := transform.finish(upstream.trailers)):
                self.on_response_body(last_piece)
        if self.closed:  # The last write closed the exchange, which released the upstream.
            return

        connection = self.connection
        buffered = self.state.buffered_body
        if connection.uploading or (buffered is not None and not buffered.is_sent):
            # The response has ended before the request. Finish the upload only if the client is
            # logged in on this backend connection, since closing it would end the login.
            if (
                reusable
                and upstream.has_connection_auth
                and (buffered is None or buffered.is_sending)
            ):
                self.state.enter(AWAITING_UPLOAD)
                upstream.watch_reading(False)
                return
            reusable = False
        if (expectation := self._expect_continue) is not None:
            reusable = reusable and not expectation.forbids_reuse
            expectation.close()

        self.state.enter(IDLE)
        self.upstream = self._expect_continue = None
        if self.is_in_room:
            unregister_from_room(self)
        if upstream.is_full_duplex and upstream.trailers:  # They may carry a gRPC status.
            self.state.note_grpc_status_in_trailers(upstream.trailers)

        # If a slow client still has buffered bytes to read, free the backend now, and finish the
        # request later. An HTTP/1.1 client gets the trailers as part of the chunked body.
        if self.buffered_response is not None and self._await_download(
            partial(_end_response, connection, b"" if self.accepts_chunked else upstream.trailers)
        ):
            self._release(upstream, self.state.backend_outcome(), reusable=reusable)
            return

        outcome = reporting.finish(self.state, upstream.backend)
        if not self.accepts_chunked and (trailers := upstream.trailers):
            connection.write_trailers(trailers)
        self._release(upstream, outcome, reusable=reusable)
        connection.end_response()

    def on_private_upstream_idle(self, upstream: Upstream) -> None:
        """Keep an upstream that is reserved for this client until its next request."""
        if self.private_connection is not None:
            self.private_connection.upstream.close()
            self.private_connection = None
        proxy_header_upstreams = self.connection.proxy_header_upstreams
        request = self.state.request
        if self.closed or len(proxy_header_upstreams) >= PROXY_HEADER_UPSTREAMS_MAX:
            upstream.close()
        elif upstream.has_connection_auth and request is not None and request.minor == 2:
            upstream.close()  # The next HTTP/2 stream may be another user's.
        elif upstream.has_connection_auth:
            self.private_connection = PrivateBackendConnection(upstream, self.state.decision)
        else:
            # Its PROXY header has named this client, so no other client may use it.
            proxy_header_upstreams.append(upstream)

    # 7. Awaiting the response: it switches protocols, or fails

    def on_upgrade(self, upstream: Upstream, response: ResponseHead, backend_bytes: bytes) -> None:
        """Turn the connections into a tunnel, because the backend has accepted the upgrade.

        `backend_bytes` is what the backend has already sent in the new protocol.
        """
        state = self.state
        request = state.request
        decision = state.decision
        requested_protocols = b"" if request is None else request.upgrade
        protocol = agreed_protocols(requested_protocols, response.field(b"upgrade"))
        if request is None or not protocol:
            raise UpstreamError(502, "the backend switched to a protocol that was not requested")
        assert decision is not None

        reporting.finish_without_body(state, 101, upgraded_backend=upstream.backend)
        # Count the kinds of upgrade that the fast path cannot handle: all but HTTP/1.1 WebSockets.
        self.context.recorder.tunnels_unknown_to_c += not request.websocket or request.minor != 1
        self._detach_upstream()

        # Like any response, the 101 gets the route's edits, and the sticky and login cookies.
        response = response_editing.with_old_proxy_cookie(state, response, upstream.backend)
        response = state.route.filters.upgrade_response_head(
            request, response, upstream.backend.address
        )
        added_lines = drop_conflicting_line(
            response_editing.sticky_cookie_lines(state), response.lines_to_forward
        )
        added_lines += state.known_variables.response_lines

        client_bytes = self.connection.switch_protocols(
            response, added_lines, protocol, backend_bytes
        )
        state.sent_bytes = len(backend_bytes)
        self._become_tunnel(upstream, decision, client_bytes, is_websocket=request.websocket)

    def _become_tunnel(
        self,
        upstream: Upstream,
        decision: Decision[Backend],
        client_bytes: bytes,
        *,
        is_websocket: bool,
    ) -> None:
        """Hand both connections over to a tunnel.

        `client_bytes` is what the client has already sent in the new protocol.
        """
        if self.closed:
            self._release(upstream, UNUSED, reusable=False)
            return
        if client_bytes:
            upstream.send(client_bytes)
        self.state.received_bytes = len(client_bytes)
        self.unreleased_upstream = None  # The tunnel is about to own it.
        try:
            self.connection.become_tunnel(upstream, decision, is_websocket=is_websocket)
        except Exception:
            if not upstream.closed:  # No tunnel has taken it over.
                self.unreleased_upstream = upstream
            raise
        self.close()

    def upstream_failed(
        self, upstream: Upstream, error: UpstreamError, *, unanswered: bool = False
    ) -> None:
        """Handle a backend connection that has broken, timed out or sent an invalid response.

        If the client already has the start of a response, that response is truncated. Otherwise the
        request is retried if that is safe. If it is not, the client gets an error such as 502.

        Args:
            unanswered: the backend closed the connection without responding to this request.
        """
        if upstream.response_started:
            self._truncate_response(upstream, error)
        else:
            self._retry_or_send_error(upstream, error, unanswered=unanswered)

    def _truncate_response(self, upstream: Upstream, error: UpstreamError) -> None:
        """End a response that has begun, so that the client can tell that it is incomplete."""
        # If the backend's response has a length or is chunked, an HTTP/1.1 client notices the
        # truncation by itself. Otherwise the client gets a reset.
        client_sees_truncation = upstream.has_delimited_body and self.accepts_chunked
        disconnect_client = partial(
            _disconnect_truncated, self.connection, error, client_sees_truncation
        )

        self._detach_upstream()
        if not self.closed:
            reporting.log_failure(self.state, error, upstream.backend.name)

        # If bytes are still buffered for a slow client, it gets those first. The request is then
        # finished, and the client disconnected, when that download ends.
        if not self._await_download(disconnect_client):
            reporting.finish(self.state, upstream.backend)
        self._release(upstream, FAILED, reusable=False)
        if not self.closed and self.state.phase is not AWAITING_DOWNLOAD:
            disconnect_client()

    def _retry_or_send_error(
        self, upstream: Upstream, error: UpstreamError, *, unanswered: bool
    ) -> None:
        """Handle a failure of which the client has seen nothing yet."""
        state = self.state
        # Detaching resets the progress of the upload, so read that first.
        buffered_body = state.buffered_body
        upload_complete = (
            buffered_body is not None and buffered_body.is_sent and not upstream.backlog
        )
        self._detach_upstream()

        will_retry = False
        if not self.closed and state.request is not None:
            state.retries = state.retries or Retries()
            if not error.is_unprocessed:
                state.note_maybe_processed()
                if state.decision is not None:
                    state.decision.has_new_pin = False  # The backend may have a session by now.
            if buffered_body is not None:
                # A backend without the whole body is taken not to have acted on the request.
                closed_during_upload = unanswered and not upload_complete
                will_retry = state.retries.should_retry_buffered(
                    error, closed_during_upload=closed_during_upload
                )
            else:
                # The keep-alive race: the backend closed an idle connection just as we reused it.
                lost_keep_alive_race = unanswered and upstream.reused
                will_retry = state.retries.should_retry(
                    error, state.request, state.received_bytes, unanswered=lost_keep_alive_race
                )

        if will_retry:
            # This attempt is repeated, so it does not count against the backend's health.
            self._release(upstream, UNUSED, reusable=False)
            if not self.closed:
                reporting.count_retry(state, upstream.backend)
                ConnectionSearch(self).connect_in_task(fresh=True)
            return

        if not self.closed:
            reporting.log_failure(state, error, upstream.backend.name)
        self._release(upstream, FAILED, reusable=False)
        if self.closed:
            return
        # If an HTTP/2 backend has reset the stream, an HTTP/2 client gets the same error code.
        if error.code and self.connection.reset(error.code):
            reporting.finish_without_body(state, error.status, failed=upstream.backend)
        else:
            self.refuse(error.status, failed=upstream.backend)

    # 9. Awaiting the download

    def _await_download(self, on_end: Callable[[], None]) -> bool:
        """Return whether buffered bytes remain for the client after the backend has finished.

        If so, finish the request and call `on_end` once those bytes have been sent.
        """
        buffered_response = self.buffered_response
        state = self.state
        if buffered_response is None or not buffered_response.has_stored_bytes:
            self._drop_buffered_response()
            return False

        def end() -> None:
            self._drop_buffered_response()
            on_end()

        state.enter(AWAITING_DOWNLOAD)
        state.free_body()
        # The client's idle time-out counts from this time.
        state.forwarded_at = self.context.reactor.now
        buffered_response.detach_backend(end)
        if self.connection.uploading:
            self.connection.discard_body()
        return True

    def _drop_buffered_response(self) -> None:
        """Free the buffered response, and finish the request if it has waited only for that."""
        buffered_response = self.buffered_response
        self.buffered_response = None
        if buffered_response is not None:
            buffered_response.close()
            if self.state.phase is AWAITING_DOWNLOAD:
                self.state.enter(IDLE)
                reporting.finish(self.state, buffered_response.backend)

    # In any phase: a task waits

    def wait_in_task(self, phase: RequestPhase, work: Callable[[], Awaitable[None]]) -> None:
        """Enter `phase`, and run `work` in a trio task. Pause reading from the client meanwhile."""
        self.state.enter_waiting(phase)
        self.connection.watch_reading(False)
        self.context.nursery.start_soon(run_or_abort, self, self._run_cancellable, work)

    async def _run_cancellable(self, work: Callable[[], Awaitable[None]]) -> None:
        scope = self._cancel_scope = trio.CancelScope()
        with scope:
            await work()
        if self._cancel_scope is scope:  # The next request may have its own scope by now.
            self._cancel_scope = None

    def _stop_waiting(self) -> None:
        """Cancel the request's task or connection attempt, and leave the queue of its backend."""
        if self._cancel_scope is not None:
            self._cancel_scope.cancel()
        if self.state.queue_entry is not None:
            self.state.queue_entry.leave()
            self.state.queue_entry = None

    # In any phase: the request ends early

    @property
    def _is_unsafe_to_repeat(self) -> bool:
        """Whether the request is not idempotent, and a backend may have carried it out."""
        return self.state.may_have_been_processed and self.method not in REPEATABLE_METHODS

    def refuse(self, status: int, *, failed: Backend | None = None, location: bytes = b"") -> None:
        """Answer in place of a backend, usually with an error, and end the connection.

        A 503 becomes 502 if the request is not idempotent and a backend may have seen it.

        Args:
            failed: the backend at fault.
            location: the URL to which the client is redirected.
        """
        if status == 503 and self._is_unsafe_to_repeat:
            status = 502  # A 503 tells the client that it can safely send the request again.
        retry_after_s = RETRY_AFTER_S if status == 503 else None
        own_response = LocalResponse(
            status, location, retry_after_s=retry_after_s, keep_alive=False
        )
        send_own_response(self.context, self.connection, self.state, own_response, failed=failed)

    def reject(self, error: DownstreamError) -> None:
        """Answer a malformed request, and treat nothing that follows it as another request."""
        self.context.listener_counters.malformed += 1
        reporting.log_failure(self.state, error)
        self.refuse_or_abort(error.status)

    def reject_head(self, error: DownstreamError) -> None:
        """Answer a request whose head could not be parsed; see `reject`."""
        self.method = b""
        self.state.reset_for_invalid_head()
        self.reject(error)

    def refuse_or_abort(self, status: int, location: bytes = b"") -> None:
        """Drop the backend, and answer with `status`; if a response has begun, abort the client."""
        response_started = self.is_response_in_progress()
        self.drop_upstream()
        if response_started:
            self.connection.abort()
        else:
            if self.state.phase is AWAITING_BODY:
                self.state.enter(IDLE)
            self.refuse(status, location=location)

    def cut_unanswered(self, *, resets_unseen: bool) -> None:
        """Cut a request that has no response yet, in the way that least invites an unsafe retry.

        If a backend may have seen the request, it is logged and counted with 502. Its client gets
        `CUT_STATUS`, or a reset if the request is idempotent. Any other request gets 503.

        Args:
            resets_unseen: send a reset in place of that 503.
        """
        state = self.state
        self.drop_upstream()
        state.outcome = Reason.NODE_STOPPED
        is_seen = state.may_have_been_processed
        if is_seen:
            state.note_early_end(Cause.ABORTED)
            state.message = "the node cut the request, which a backend may have carried out"

        if self._is_unsafe_to_repeat:
            own_response = LocalResponse(502, keep_alive=False, sent_status=CUT_STATUS)
            send_own_response(self.context, self.connection, state, own_response)
        elif is_seen or resets_unseen:
            # A browser reopens its event stream after a reset, but not after an error status.
            reporting.finish_without_body(state, 502 if is_seen else 503)
            self.connection.abort()
        else:
            self.refuse(503)
        # The connection may linger, but a task that waits for a backend must not send the request.
        self.close()

    def is_response_in_progress(self) -> bool:
        """Return whether a backend's response has begun and is not complete."""
        upstream = self.upstream
        return (
            self.state.phase is AWAITING_DOWNLOAD if upstream is None else upstream.response_started
        )

    def may_backend_await_body(self) -> bool:
        """Return whether the backend has taken all that it was sent, and lacks some of the body."""
        if self.upstream is None or self.upstream.backlog:
            return False
        expectation = self._expect_continue
        return self.connection.uploading or (expectation is not None and expectation.holds_body)

    def drop_upstream(self, outcome: BackendOutcome | None = None) -> None:
        """Close the backend connection of the current request, and free its buffered response.

        `outcome` is reported to the backend's health check and statistics. By default it follows
        from the response so far, or is `UNUSED` if no response has begun.
        """
        upstream = self.upstream
        if self.buffered_response is not None:
            self.state.note_early_end(Cause.ABORTED)
            self._drop_buffered_response()
        if upstream is not None:
            self._detach_upstream()
            if upstream.response_started:
                self.state.note_early_end(Cause.ABORTED)
            elif not upstream.connect_s:  # Until it is connected, the backend has got nothing.
                self.state.note_maybe_processed()
            default_outcome = (
                reporting.finish(self.state, upstream.backend)
                if upstream.response_started
                else UNUSED
            )
            self._release(upstream, outcome or default_outcome, reusable=False)

    def _release(self, upstream: Upstream, outcome: BackendOutcome, *, reusable: bool) -> None:
        """Report `outcome` to the backend and give `upstream` away, unless that has been done."""
        # A failed write to the client may have called `close`.
        if self.unreleased_upstream is upstream:
            self.unreleased_upstream = None
            release(upstream, outcome, reusable=reusable)

    def _detach_upstream(self) -> None:
        """Take the request off its backend connection, which the caller still has to release."""
        self.state.enter(IDLE)
        if self._expect_continue is not None:
            self._expect_continue.close()
        self.upstream = self._expect_continue = None
        if self.is_in_room:
            unregister_from_room(self)
        if self.state.buffered_body is not None:
            self.state.buffered_body.stop_sending()

    def abort(self) -> None:
        """Abort the client's connection, and the exchange with it. This is the last resort."""
        self.connection.abort()

    def close(self) -> None:
        """Release everything that the exchange holds, because it will serve no more requests."""
        self.closed = True
        self.state.dispatch = None  # It refers to the state, which would be a reference cycle.
        try:
            self.drop_upstream()
        except Exception:  # The client's connection is closed, so `abort` would not clean up.
            report_bug("connections")
        if self.unreleased_upstream is not None:
            self._release(self.unreleased_upstream, UNUSED, reusable=False)
        self.state.free_body()
        if self.private_connection is not None:
            self.private_connection.upstream.close()
            self.private_connection = None
        self._stop_waiting()


def _has_issued_id(route: Route, request: RequestHead) -> bool:
    """Return whether `request` has a session id that a backend of `route` has issued."""
    if not may_carry_id(request):  # Few requests have a parameter or a field for such an id.
        return False
    return any(pool.connector.learner.has_issued_id(request) for pool in route.pools)


def _end_response(connection: ClientConnection, trailers: bytes) -> None:
    if trailers:
        connection.write_trailers(trailers)
    connection.end_response()


def _disconnect_truncated(
    connection: ClientConnection, error: UpstreamError, client_sees_truncation: bool
) -> None:
    """End the client's connection so that it sees that the response is incomplete."""
    if client_sees_truncation:
        connection.linger()
    elif not (error.code and connection.reset(error.code)):
        connection.abort()  # Only a reset shows this client that something is missing.
