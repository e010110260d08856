"""Implements forward authentication: the operator's service admits each request or answers it.

The service gets the head of the request without a body, and with the fields that nginx's
`auth_request`, Traefik's ForwardAuth and the services behind them agree on. A 2xx admits the
request; any other response is forwarded to the client as it arrives, by the exchange that handles
the client's request. If anything goes wrong, the request is refused.

The node itself sets the client's address, in each field in which services look for it, and sends
the path as the backend gets it. If backends may interpret that path in several ways, such as `/a;b`
and `/a`, the service is asked about each, and has to admit all of them.

The service is reached like any backend: `upstream` has its connections, health and TLS.

`ServiceLogin.decide` builds a subrequest for each interpretation of the path, and
`_send_subrequest` sends it, with retries. An `AuthRequest` receives the response, and either keeps
it for the decision or streams it to the client.

The service reports who the user is in fields such as `Remote-User`. The backend does not get the
client's copy of a field in that response, which it could take for a statement of the service.
"""

import re
from dataclasses import replace
from itertools import product
from typing import Final

import trio

from meshlb.config.schema import AuthSettings
from meshlb.core.affinity.cookies.cookie_writer import may_have_withheld_cookie
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    LOGIN_CHECK,
    Dispatch,
)
from meshlb.core.protocols.http.body_scanner import BodyScanner
from meshlb.core.protocols.http.fields import filter_fields, hyphenated, without_fields
from meshlb.core.protocols.http.forwarded import with_client_address
from meshlb.core.protocols.http.judged_host import with_only_host, with_safe_scheme
from meshlb.core.protocols.http.overrides import USER_PREFIXES, as_overridden, is_ordinary_field
from meshlb.core.protocols.http.path_readings import TooManyReadingsError, readings_for_login
from meshlb.core.protocols.http.placeholders import ReturnAddress, login_url
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.errors import UpstreamError
from meshlb.net import own_time
from meshlb.proxy.logins.route_login import LoginDecision, LoginProof, LoginRequest, RouteLogin
from meshlb.proxy.rewriting.headers import HeaderEdits
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.connections.reuse import release, take_by_server_name, take_idle
from meshlb.upstream.outcome import FAILED, UNUSED, BackendOutcome, HealthSignal
from meshlb.upstream.pool import Pool

TRIES_MAX: Final = 3
"""The most attempts if the service's connections end unanswered; then the request is refused."""

_RESERVED_FIELDS: Final = (
    b"x-forwarded-method",
    b"x-forwarded-uri",
    b"x-original-method",
    b"x-original-uri",
    b"x-original-url",
)
"""The names under which services look for the method and URL. Clients cannot set these fields."""

_is_omitted_field = re.compile(
    rb"(?i)(?:connection|content-(?:encoding|length|type)|expect|if-[a-z-]+|range|te|trailer"
    rb"|transfer-encoding)"
).fullmatch
"""Matches fields that a subrequest omits: those about a body, a cached copy or the connection."""

BODY_START_BYTES: Final = 64
"""How much of a response's body is examined: enough to recognise an HTML page."""

_is_html = re.compile(rb"(?:[0-9A-Fa-f]+[^\r\n]*\r\n)?(?:\xef\xbb\xbf)?\s*<").match
"""Matches the start of HTML, perhaps after a chunk header and a byte order mark."""

_is_set_cookie = re.compile(rb"(?i)set-cookie:").match


class ServiceLogin:
    """The login of a route with `auth`. `pool` has the backends of the login service."""

    checks_paths = True
    """The service may admit a client at one path and refuse it at another."""

    def __init__(self, settings: AuthSettings, pool: Pool, edits: HeaderEdits | None) -> None:
        """`edits` are the listener's header rules, which also apply to requests to the service."""
        self._path = "/" if settings.path == "/?" else settings.path
        self.key: tuple[str | None, ...] = settings.pool, self._path, settings.host
        """The identity of the service; logins with equal keys admit the same requests."""
        if settings.method != "GET":
            self.key += (settings.method,)
        self._settings = settings
        self._pool = pool
        self._edits = edits

    def proof_of(self, user: str) -> LoginProof:
        """Return the proof that this service has admitted the client, for a later `recheck`."""
        return ("service", *self.key)

    def recheck(self, proof: LoginProof, request: RequestHead) -> bool:
        """Return whether `proof` is from this service; another one would have to be asked."""
        return proof == ("service", *self.key)

    def adopt(self, previous: RouteLogin | None) -> bool:
        """Take over a request that `previous` has admitted before a reload.

        Return whether that decision still holds, which requires the same service and the same
        `auth.fields`.
        """
        return (
            isinstance(previous, ServiceLogin)
            and previous.key == self.key
            and previous._settings.fields == self._settings.fields
        )

    def cached_decision(self, request: RequestHead) -> None:
        """Return None: decisions are not cached, because the service decides on each request."""

    async def decide(self, login_request: LoginRequest) -> LoginDecision | None:
        """Ask the service about each reading of the path and the method, until one is refused.

        Return None if the service's response is being forwarded to the client.
        """
        path, question_mark, query = login_request.request.target.partition(b"?")
        try:
            readings = readings_for_login(path)
        except TooManyReadingsError:
            return LoginDecision(status=403)

        # The backend may take the method from a header.
        if (overridden := as_overridden(login_request.request)) is None:
            return LoginDecision(status=403)
        by_method = [login_request]
        if overridden is not login_request.request:
            by_method.insert(0, replace(login_request, request=overridden))

        login_decision = LoginDecision()
        cookie_lines: list[bytes] = []
        service_fields: frozenset[bytes] = frozenset()
        for question, reading in product(by_method, readings):
            decision = await self._decide_on_target(question, reading + question_mark + query)
            if decision is None:
                return None
            login_decision = decision
            service_fields |= decision.service_fields
            # The service may renew the login only once, so keep the cookies of each response.
            lines = decision.response_lines.splitlines(keepends=True)
            cookie_lines = [line for line in cookie_lines if line not in lines] + lines
            # A decision has a status only if it does not admit the request.
            if decision.status:
                break
        return replace(
            login_decision, response_lines=b"".join(cookie_lines), service_fields=service_fields
        )

    async def _decide_on_target(
        self, login_request: LoginRequest, target: bytes
    ) -> LoginDecision | None:
        """Ask the service about one `target`; the result is like that of `decide`."""
        pool = self._pool
        settings = self._settings
        # The choice may follow the client's sticky session, so it needs the stick table's time.
        backend_choice = pool.chooser.route(
            login_request.request, login_request.client, login_request.table_now()
        )
        head = login_request.add_traceparent(self.subrequest_head(login_request, target))
        subrequest = AuthRequest(
            login_request, pool, backend_choice, forwards_401=settings.sign_in is None
        )

        reason = "did not answer in time"
        # Time in which this process itself is stalled does not count towards the timeout.
        with own_time.move_on_after(settings.timeout_s) as timeout:
            try:
                await _send_subrequest(subrequest, login_request, backend_choice, head)
            except UpstreamError as error:
                reason = str(error)
        if timeout.cancelled_caught and subrequest.backend is not None:
            subrequest.backend.record_health_signal(HealthSignal.FAILED)
        if subrequest.is_forwarded:
            return None

        response = subrequest.response
        if response is not None and response.status < 300 and self._is_login_page(subrequest):
            reason = "answered with a web page, which does not count as approval; see `auth.path`"
            response = None
        if response is None:
            unavailable = UpstreamError(503, f"the login service, pool `{pool.name}`: {reason}")
            return LoginDecision(status=503, error=unavailable)

        # The client gets the service's cookies, which may renew its login.
        set_cookie_lines = [
            line + b"\r\n"
            for line in response.lines_to_forward.split(b"\r\n")
            if _is_set_cookie(line)
        ]
        response_lines = subrequest.sticky_cookie_lines(response) + b"".join(set_cookie_lines)
        # With `auth.sign_in`, a 401 is not forwarded, but becomes a redirect to the login page.
        # Other refusals get here only if the client has disconnected.
        if response.status >= 300:
            return LoginDecision(
                status=302, location=self._sign_in_url(login_request), response_lines=response_lines
            )

        # The request is admitted. The backend gets the fields that `auth.fields` lists.
        lines = response.lines_to_forward.split(b"\r\n")[:-1]
        names = (hyphenated(line.partition(b":")[0]) for line in lines)
        copied_fields = [
            (name, response.field(source_name.lower().encode()))
            for name, source_name in settings.copied_headers
        ]
        return LoginDecision(
            request_lines=b"".join(
                b"%b: %b\r\n" % (name.encode(), value) for name, value in copied_fields if value
            ),
            service_fields=frozenset(name for name in names if not is_ordinary_field(name)),
            response_lines=response_lines,
            adds_to_errors=settings.cookies_on_errors,
        )

    def _is_login_page(self, subrequest: AuthRequest) -> bool:
        """Return whether a response looks like a login page.

        Such a page does not count as approval. Only the path `/` is checked, because the page at
        any other one may be a page that only logged-in users see.
        """
        assert subrequest.response is not None
        # A compressed body cannot be examined, so it is treated as a page.
        is_encoded = subrequest.response.field(b"content-encoding") is not None
        return self._settings.path == "/" and (
            is_encoded or _is_html(subrequest.body_start) is not None
        )

    def subrequest_head(self, login_request: LoginRequest, target: bytes) -> bytes:
        """Return the head of the request to the service, for a client that requests `target`."""
        request = login_request.request
        settings = self._settings

        def is_dropped(name: bytes) -> bool:
            normalised = hyphenated(name)
            is_reserved = normalised in _RESERVED_FIELDS or normalised.startswith(USER_PREFIXES)
            # `_is_login_page` cannot examine a compressed body.
            hides_page = normalised == b"accept-encoding" and settings.path == "/"
            return bool(is_reserved or hides_page or _is_omitted_field(name))

        fields = filter_fields(request.lines_to_forward, is_dropped)
        fields += with_safe_scheme(login_request.forwarding_lines, secure=login_request.secure)
        fields = with_only_host(fields, login_request.host)
        fields = with_client_address(without_fields(fields, _RESERVED_FIELDS), login_request.client)
        if self._edits is not None:
            fields = self._edits.edit_request(fields, login_request.variables)
        if settings.host:  # It replaces the client's `Host`, and one that the edits have set.
            fields = without_fields(fields, (b"host",))

        site = _requested_origin(login_request)
        path = self._path.encode()
        if b"{" in path:  # The path has placeholders, such as `{url}`.
            path = login_url(path, ReturnAddress(site, target, request.method))
        return b"".join(
            (
                b"%b %b HTTP/1.1\r\n" % (settings.method.encode(), path),
                b"" if settings.method == "GET" else b"Content-Length: 0\r\n",
                b"" if settings.host is None else b"Host: %b\r\n" % settings.host.encode(),
                fields,
                b"X-Forwarded-Method: %b\r\n" % request.method,
                b"X-Forwarded-Uri: %b\r\n" % target,
                b"X-Original-Method: %b\r\n" % request.method,
                b"X-Original-URI: %b\r\n" % target,
                b"X-Original-URL: %b%b\r\n\r\n" % (site, target),
            )
        )

    def _sign_in_url(self, login_request: LoginRequest) -> bytes:
        """Return the URL to which a client without a login is redirected."""
        return_address = ReturnAddress(
            _requested_origin(login_request),
            login_request.request.target,
            login_request.request.method,
        )
        return login_url((self._settings.sign_in or "").encode(), return_address)


def _requested_origin(login_request: LoginRequest) -> bytes:
    """Return the scheme and host that the client has requested, perhaps at a proxy in front."""
    scheme = b"https" if login_request.secure else b"http"
    return b"%b://%b" % (scheme, login_request.host)


async def _send_subrequest(
    subrequest: AuthRequest,
    login_request: LoginRequest,
    backend_choice: Decision[Backend],
    head: bytes,
) -> None:
    """Send `head` to the service, with retries, and return once `subrequest` has its response.

    `backend_choice` is the load balancer's choice among the service's backends.

    Raises:
        UpstreamError: the service has not responded.
    """
    connector = subrequest.pool.connector
    for attempt in range(1, TRIES_MAX + 1):
        backend = backend_choice.backend
        upstream = None
        # Try an idle connection first, unless the connector has to choose a backend or an address,
        # queue the request, or send a PROXY header.
        if attempt == 1 and not (
            backend is None or backend.endpoints or backend.is_full or backend.proxy_protocol
        ):
            now = trio.current_time()
            # If each host has its own TLS server name, take a connection with the pool's name.
            upstream = (
                take_by_server_name(backend, "", now, is_retryable=True)
                if connector.uses_request_host_as_sni
                else take_idle(backend, now, is_retryable=True, has_waited=True)
            )
        if upstream is None:
            upstream = await _connect(
                subrequest.pool, login_request, backend_choice, fresh=attempt > 1
            )

        try:
            subrequest.send(upstream, head)
            await subrequest.done.wait()
        finally:
            subrequest.give_up()
        if subrequest.error is None:
            return
        if not subrequest.may_retry or attempt == TRIES_MAX:
            raise subrequest.error


async def _connect(
    pool: Pool, login_request: LoginRequest, backend_choice: Decision[Backend], *, fresh: bool
) -> Upstream:
    """Connect to the service, or raise `UpstreamError`; `fresh` rules out idle connections."""
    dispatch: Dispatch[Pool, Backend] = Dispatch(LOGIN_CHECK)
    dispatch.start_in_pool(pool, backend_choice)
    address_pair = pool.connector.address_pair_of(login_request.fd, login_request.address_pair)
    upstream = await pool.connector.obtain(dispatch, fresh=fresh, address_pair=address_pair)
    if upstream is None:
        raise dispatch.error
    return upstream


class AuthRequest(ResponseReceiver):
    """One subrequest to the login service, and its response.

    If the response is meant for the client, the client's exchange forwards it. This object then
    only relays the events of the service's connection to that exchange.

    Attributes:
        pool: the service's pool.
        forwards_401: whether a 401 goes to the client; otherwise this node redirects the client.
        backend: the backend of the pool that was asked last; None if none was reached.
        done: set when the response is complete, has begun to be forwarded, or has failed.
        error: why there is no response.
        may_retry: whether a retry is safe, as the service has not processed the request.
        is_forwarded: whether the response goes to the client.
        response: the response if it is meant for this node, and otherwise None.
        body_start: the first bytes of that response's body.
    """

    __slots__ = (
        "_backend_choice",
        "_login_request",
        "_sent_at",
        "_upstream",
        "backend",
        "body_start",
        "done",
        "error",
        "forwards_401",
        "is_forwarded",
        "may_retry",
        "pool",
        "response",
    )

    def __init__(
        self,
        login_request: LoginRequest,
        pool: Pool,
        backend_choice: Decision[Backend],
        *,
        forwards_401: bool,
    ) -> None:
        """Prepare a subrequest; `backend_choice` is the load balancer's choice within `pool`."""
        self.closed = False
        self.learns_sessions = pool.connector.learner.is_active
        self.method = b"GET"
        # Only HTTP/1.1 clients take chunks.
        self.wants_plain_body = login_request.request.minor != 1
        self.pool = pool
        self.forwards_401 = forwards_401
        self.backend: Backend | None = None
        self.error: UpstreamError | None = None
        self.is_forwarded = self.may_retry = False
        self.done = trio.Event()
        self.response: ResponseHead | None = None
        self.body_start = b""
        self._login_request = login_request
        self._backend_choice = backend_choice
        self._upstream: Upstream | None = None
        self._sent_at = 0.0

    def send(self, upstream: Upstream, head: bytes) -> None:
        """Send the request on `upstream`, which is released afterwards."""
        self.done = trio.Event()
        self.error = None
        self.may_retry = False
        self._upstream = upstream
        self.backend = upstream.backend
        self._sent_at = trio.current_time()
        if self._login_request.request.authenticates_connection:
            # The service may admit all further requests on the connection as this client's.
            upstream.mark_connection_auth()
        # `send_request` also returns False if bytes are merely queued, which is no failure.
        if not upstream.send_request(self, head) and not upstream.backlog:
            error = UpstreamError(502, "the backend has closed the connection")
            self.upstream_failed(upstream, error, unanswered=True)

    def give_up(self) -> None:
        """Stop waiting and close the connection, unless the response is being forwarded."""
        upstream = self._upstream
        self._upstream = None
        if upstream is not None and not self.is_forwarded:
            self.response = None
            # `UNUSED` says nothing about the backend's health.
            release(upstream, UNUSED, reusable=False)

    def sticky_cookie_lines(self, response: ResponseHead) -> bytes:
        """Return the `Set-Cookie` line that keeps the client at its login backend, if needed."""
        login_request = self._login_request
        # The browser keeps a cookie that it has withheld, unless the service begins a session.
        if (
            may_have_withheld_cookie(self._backend_choice, login_request.request)
            and response.field(b"set-cookie") is None
        ):
            return b""
        return self.pool.chooser.cookies.lines(
            self._backend_choice,
            login_request.request,
            secure=login_request.secure,
            with_other_pools=True,
        )

    # The service's response

    def on_response_head(self, response: ResponseHead, body: bytes) -> bool:
        """Keep a response that this node evaluates, and forward any other one to the client.

        Return False to pause reading from the service.
        """
        upstream = self._upstream
        exchange = self._login_request.client_exchange
        is_for_node = response.status < 300 or (response.status == 401 and not self.forwards_401)
        if is_for_node or exchange.closed:
            self.response, self.body_start = response, body[:BODY_START_BYTES]
            return True

        assert upstream is not None
        self.is_forwarded = True
        self.done.set()
        if cookie := self.sticky_cookie_lines(response):
            response = response.with_fields(cookie + response.lines_to_forward)
        # From here on, the client's exchange has the service's connection.
        self._login_request.hand_over(upstream, self.pool)
        client_accepts_more = exchange.on_response_head(
            response, b"" if exchange.method == b"HEAD" else body
        )
        self.closed = exchange.closed
        return client_accepts_more

    def on_response_body(self, chunk: bytes) -> bool:
        """Forward a piece of the body, or keep its start if the response is for this node.

        A client that has used HEAD gets no body, although the subrequest has received one. Return
        False to pause reading from the service.
        """
        exchange = self._login_request.client_exchange
        if not self.is_forwarded:
            if len(self.body_start) < BODY_START_BYTES:
                self.body_start += chunk[:BODY_START_BYTES]
            return True
        if exchange.method == b"HEAD":
            return True
        client_accepts_more = exchange.on_response_body(chunk)
        self.closed = exchange.closed
        return client_accepts_more

    def on_response_end(self, upstream: Upstream, *, reusable: bool) -> None:
        """Release the connection, or let the client's exchange do so for a forwarded response."""
        if self.is_forwarded:
            exchange = self._login_request.client_exchange
            # A connection on which NTLM or Negotiate has begun must not serve other clients.
            exchange.on_response_end(
                upstream, reusable=reusable and not upstream.has_connection_auth
            )
            return
        assert self.response is not None
        self._upstream = None
        status = self.response.status
        now = trio.current_time()
        outcome = BackendOutcome(status, self._sent_at, now, now)
        release(upstream, outcome, reusable=reusable)
        self.done.set()

    def upstream_failed(
        self, upstream: Upstream, error: UpstreamError, *, unanswered: bool = False
    ) -> None:
        """Record that there is no response, or report a truncated one to the client's exchange."""
        if self.is_forwarded:
            self._login_request.client_exchange.upstream_failed(upstream, error)
            return
        self._upstream = self.response = None
        self.error = error
        # A reused connection may have been closed by the service just as the request was sent.
        self.may_retry = error.is_unprocessed or (unanswered and upstream.reused)
        release(upstream, UNUSED if self.may_retry else FAILED, reusable=False)
        self.done.set()

    def learn_from_head(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Return whether to hold the response until a session that it begins is pinned.

        To pin a session is to enter its backend in the cluster's stick table.
        """
        return self.pool.connector.learner.learn(
            response.lines_to_forward, upstream.backend, upstream
        )

    def learn_from_body(
        self, response: ResponseHead, scanner: BodyScanner, upstream: Upstream
    ) -> bool:
        """Return False: the service's bodies are not searched for session ids."""
        return False

    def on_upgrade(self, upstream: Upstream, response: ResponseHead, rest: bytes) -> None:
        """Fail, because no upgrade was requested."""
        raise UpstreamError(502, "it switched to a protocol that was not requested")

    def on_connect_failed(self, upstream: Upstream, waited_s: float) -> None:
        """Fail, because the service has not accepted the connection."""
        self.upstream_failed(upstream, UpstreamError(502, "it did not accept the connection"))

    def on_private_upstream_idle(self, upstream: Upstream) -> None:
        """Close the connection, because no client can log in on a connection to the service."""
        upstream.close()

    def abort(self) -> None:
        """End the request after an internal error."""
        if self.is_forwarded:
            self._login_request.client_exchange.abort()
        elif self._upstream is not None:
            self.upstream_failed(
                self._upstream, UpstreamError(502, "internal error while asking it")
            )

    def on_interim_response(self, response: ResponseHead) -> None:
        """Ignore 1xx responses."""

    def on_auth_challenge(self) -> None:
        """Do nothing: connection-based authentication does not work here."""

    def resume_upload(self) -> None:
        """Do nothing, because the service gets no body."""

    def stop_upload(self) -> None:
        """Do nothing, because the service gets no body."""
