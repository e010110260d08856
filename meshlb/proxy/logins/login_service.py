"""Implements forward authentication: the operator's service admits each request or answers it.

The service gets the head of the request without a body, and with the fields that nginx's
`auth_request`, Traefik's ForwardAuth and the services behind them agree on. A 2xx admits the
request; any other response is forwarded to the client as it arrives, by the client's own exchange.
If anything goes wrong, the request is refused.

The node itself sets the client's address, in each field in which services look for it, and sends
the path as the backend gets it. If backends may read that path in several ways, such as `/a;b` and
`/a`, the service is asked about each, and has to admit all of them.

The service is reached like any backend: `upstream` has its connections, health and TLS.

`ServiceLogin.decide` builds a head for each *reading* (interpretation) of the path, and `_ask`
sends it, with retries. An `AuthRequest` receives the response. It either keeps it for the decision,
or streams it to `login.asker`, the client's exchange. A field is *withheld* if clients may not send
it, because the backend could take it for the service's statement about the user.
"""

import re
from typing import Final

import trio

from meshlb.bounded import empty_if_over
from meshlb.config.schema import AuthSettings
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.dispatch import (
    LOGIN_CHECK,
    Dispatch,
)
from meshlb.core.protocols.http.body_scanner import BodyScanner
from meshlb.core.protocols.http.fields import filter_fields, hyphenated, without_fields
from meshlb.core.protocols.http.forwarded import with_client_address
from meshlb.core.protocols.http.paths import readings
from meshlb.core.protocols.http.placeholders import ReturnAddress, login_url
from meshlb.core.protocols.http.public_host import with_plain_scheme
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.errors import UpstreamError
from meshlb.net import own_time
from meshlb.proxy.logins.route_login import LoginDecision, LoginRequest, Proof, RouteLogin
from meshlb.proxy.rewriting.headers import HeaderEdits
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.connections.reuse import release, take_idle, take_named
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

_is_body_field = re.compile(
    rb"(?i)(?:connection|content-(?:encoding|length|type)|expect|if-[a-z-]+|range|te|trailer"
    rb"|transfer-encoding)"
).fullmatch
"""Matches fields that describe the body, or a page that the client already has."""

_is_identity = re.compile(rb"(?:remote|x-(?:auth-request|authentik|pomerium|vouch))-.+").fullmatch
"""Matches the fields by which Authelia, oauth2-proxy and others tell applications who a user is.

This includes fields that they leave out, for example for a user without groups.
"""

_is_clients_own = re.compile(
    rb"accept(?:-.+)?|authorization|cache-control|connection|content-.+|cookie|date|expect|host"
    rb"|if-.+|keep-alive|origin|pragma|priority|range|referer|sec-.+|te|trace(?:parent|state)"
    rb"|trailer|transfer-encoding|upgrade(?:-.+)?|user-agent|via"
    rb"|x-(?:correlation-id|csrf-token|request-id|requested-with|xsrf-token)"
).fullmatch
"""Matches ordinary fields that clients may send even if the service's response has them too.

They neither name the client nor prove its identity.
"""

WITHHELD_MAX: Final = 256
"""How many field names from the service are remembered; beyond that, the set starts over."""

BEGINNING_BYTES: Final = 64
"""How much of a response's body is examined: enough to recognise a page."""

_is_page = re.compile(rb"(?:[0-9A-Fa-f]+[^\r\n]*\r\n)?(?:\xef\xbb\xbf)?\s*<").match
"""Matches the beginning of HTML, perhaps in the first of several chunks."""

_is_cookie = re.compile(rb"(?i)set-cookie:").match


class ServiceLogin:
    """The login of one route, whose service is a `pool`."""

    judges_paths = True

    def __init__(self, settings: AuthSettings, pool: Pool, edits: HeaderEdits | None) -> None:
        """`edits` are the listener's header rules, which also apply to requests to the service."""
        self.key: tuple[str | None, ...] = settings.pool, settings.path, settings.host
        if settings.method != "GET":
            self.key += (settings.method,)
        self._settings = settings
        self._pool = pool
        self._edits = edits
        self._withheld: set[bytes] = set()

    def withholds(self, name: bytes) -> bool:
        """Return whether the service has ever set `name`, whether `fields` lists it or not."""
        folded = hyphenated(name)
        return folded in self._withheld or _is_identity(folded) is not None

    def proof_of(self, user: str) -> Proof:
        """Return the proof that this service has admitted the client; see `RouteLogin`."""
        return ("service", *self.key)

    def accept(self, proof: Proof, request: RequestHead) -> bool:
        """Return whether `proof` is from this service; another one would have to be asked."""
        return proof == ("service", *self.key)

    def adopt(self, earlier: RouteLogin | None) -> bool:
        """Take over from `earlier` in a reload; return whether the service and fields match."""
        if not isinstance(earlier, ServiceLogin) or earlier.key != self.key:
            return False
        self._withheld |= earlier._withheld  # The client must not send these fields either.
        return earlier._settings.fields == self._settings.fields

    def recall(self, request: RequestHead) -> None:
        """Return None, because the service decides on each request."""

    async def decide(self, login: LoginRequest) -> LoginDecision | None:
        """Ask the service; see `RouteLogin`."""
        path, mark, query = login.request.target.partition(b"?")
        login_decision: LoginDecision | None = None
        for reading in readings(path):
            login_decision = await self._decide(login, reading + mark + query)
            if login_decision is None or login_decision.status:
                break
        return login_decision

    async def _decide(self, login: LoginRequest, target: bytes) -> LoginDecision | None:
        """Do as `decide`, for one reading of the requested path."""
        pool = self._pool
        settings = self._settings
        decision = pool.chooser.route(login.request, login.client, login.table_now())
        head = login.traced(self.head(login, target))
        subrequest = AuthRequest(login, pool, decision, passes_401=settings.sign_in is None)
        reason = "did not answer in time"
        with own_time.move_on_after(settings.timeout_s) as timeout:
            try:
                await _ask(subrequest, login, decision, head)
            except UpstreamError as error:
                reason = str(error)
        if timeout.cancelled_caught and subrequest.backend is not None:
            subrequest.backend.record(HealthSignal.FAILED)
        if subrequest.is_forwarded:
            return None
        response = subrequest.response
        if response is not None and response.status < 300 and self._is_login_page(subrequest):
            reason = "answered with a web page, which does not count as approval; see `auth.path`"
            response = None
        if response is None:
            closed = UpstreamError(503, f"the login service, pool `{pool.name}`: {reason}")
            return LoginDecision(status=503, error=closed)
        lines = [line + b"\r\n" for line in response.forward.split(b"\r\n") if _is_cookie(line)]
        response_lines = subrequest.cookie_lines() + b"".join(lines)
        # With `sign_in`, a 401 is not forwarded, but becomes a redirect to the login page.
        if response.status >= 300:
            return LoginDecision(
                status=302, location=self._sign_in(login), response_lines=response_lines
            )
        self._remember_fields(response)
        granted = [(name, response.field(key.lower().encode())) for name, key in settings.granted]
        return LoginDecision(
            request_lines=b"".join(
                b"%b: %b\r\n" % (n.encode(), value) for n, value in granted if value
            ),
            response_lines=response_lines,
            adds_to_errors=settings.cookies_on_errors,
        )

    def _remember_fields(self, response: ResponseHead) -> None:
        """Remember the fields of this response, which no client may set."""
        lines = response.forward.split(b"\r\n")[:-1]
        names = {hyphenated(line.partition(b":")[0]) for line in lines}
        empty_if_over(self._withheld, WITHHELD_MAX)
        self._withheld |= {name for name in names if _is_clients_own(name) is None}

    def _is_login_page(self, subrequest: "AuthRequest") -> bool:
        """Return whether a response looks like a login page.

        Such a page does not count as approval. The check is skipped if `auth.path` is set, because
        the page there may be one that only logged-in users see.
        """
        assert subrequest.response is not None
        is_encoded = subrequest.response.field(b"content-encoding") is not None
        return not self._settings.path and (
            is_encoded or _is_page(subrequest.body_start) is not None
        )

    def head(self, login: LoginRequest, target: bytes) -> bytes:
        """Return the head of the request to the service, for a client that requests `target`."""
        request = login.request
        settings = self._settings

        def is_dropped(name: bytes) -> bool:
            folded = hyphenated(name)
            is_reserved = folded in _RESERVED_FIELDS or _is_identity(folded)
            return bool(
                is_reserved or _is_body_field(name) or (settings.host and folded == b"host")
            )

        fields = filter_fields(request.forward, is_dropped)
        fields += with_plain_scheme(login.lines, secure=login.secure)
        fields = with_client_address(without_fields(fields, _RESERVED_FIELDS), login.client)
        if self._edits is not None:
            fields = self._edits.edit(fields, login.variables)
        site = _site(login)
        path = (settings.path or "/").encode()
        if b"{" in path:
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

    def _sign_in(self, login: LoginRequest) -> bytes:
        """Return the URL to which a client without a login is redirected."""
        back = ReturnAddress(_site(login), login.request.target, login.request.method)
        return login_url((self._settings.sign_in or "").encode(), back)


def _site(login: LoginRequest) -> bytes:
    """Return the scheme and host that the client has requested, perhaps at a proxy in front."""
    scheme = b"https" if login.secure else b"http"
    return b"%b://%b" % (scheme, login.host)


async def _ask(
    subrequest: "AuthRequest", login: LoginRequest, decision: Decision[Backend], head: bytes
) -> None:
    """Ask the service, and return once `subrequest` has its response.

    Raises:
        UpstreamError: the service has not responded.
    """
    connector = subrequest.pool.connector
    for attempt in range(1, TRIES_MAX + 1):
        backend = decision.backend
        upstream = None
        # Try an idle connection first, unless the connector has to choose a backend or an address,
        # queue the request, or send a PROXY header.
        if attempt == 1 and not (
            backend is None or backend.endpoints or backend.is_full or backend.proxy_protocol
        ):
            now = trio.current_time()
            upstream = (
                take_named(backend, "", now, is_repeatable=True)
                if connector.names_hosts
                else take_idle(backend, now, is_repeatable=True, has_waited=True)
            )
        if upstream is None:
            upstream = await _connect(subrequest.pool, login, decision, fresh=attempt > 1)
        try:
            subrequest.ask(upstream, head)
            await subrequest.done.wait()
        finally:
            subrequest.give_up()
        if subrequest.error is None:
            return
        if not subrequest.may_ask_again or attempt == TRIES_MAX:
            raise subrequest.error


async def _connect(
    pool: Pool, login: LoginRequest, decision: Decision[Backend], *, fresh: bool
) -> Upstream:
    """Connect to the service, or raise `UpstreamError`."""
    dispatch: Dispatch[Pool, Backend] = Dispatch(LOGIN_CHECK)
    dispatch.follow(pool, decision)
    address_pair = pool.connector.address_pair_of(login.fd, login.address_pair)
    if (
        upstream := await pool.connector.obtain(dispatch, fresh=fresh, address_pair=address_pair)
    ) is None:
        raise dispatch.error
    return upstream


class AuthRequest(ResponseReceiver):
    """One request to the service, and its response.

    If the response is meant for the client, the client's exchange forwards it; only the
    service's connection still refers to this object.

    Attributes:
        pool: the service's pool.
        backend: the backend of the pool that was asked last; None: none was reached.
        done: set when the service has given, or begun, its response, or never will.
        error: why there is no response.
        may_ask_again: the service has not begun to process the request.
        is_forwarded: the response goes to the client.
        response: a response that is meant for this node; None: there is none.
        body_start: the first bytes of its body.
    """

    __slots__ = (
        "_asked_at",
        "_decision",
        "_login",
        "_upstream",
        "backend",
        "body_start",
        "done",
        "error",
        "is_forwarded",
        "may_ask_again",
        "passes_401",
        "pool",
        "response",
    )

    def __init__(
        self, login: LoginRequest, pool: Pool, decision: Decision[Backend], *, passes_401: bool
    ) -> None:
        """Prepare a request. `passes_401`: forward a 401 to the client, rather than redirect it."""
        self.closed = False
        self.learns = pool.connector.learner.is_active
        self.method = b"GET"
        self.wants_plain_body = login.request.minor != 1
        self.pool = pool
        self.passes_401 = passes_401
        self.backend: Backend | None = None
        self.error: UpstreamError | None = None
        self.is_forwarded = self.may_ask_again = False
        self.done = trio.Event()
        self.response: ResponseHead | None = None
        self.body_start = b""
        self._login = login
        self._decision = decision
        self._upstream: Upstream | None = None
        self._asked_at = 0.0

    def ask(self, upstream: Upstream, head: bytes) -> None:
        """Send the request on `upstream`, which is released afterwards."""
        self.done = trio.Event()
        self.error = None
        self.may_ask_again = False
        self._upstream = upstream
        self.backend = upstream.backend
        self._asked_at = trio.current_time()
        if not upstream.send_request(self, head) and not upstream.backlog:
            error = UpstreamError(502, "the backend has closed the connection")
            self.upstream_failed(upstream, error, unanswered=True)

    def give_up(self) -> None:
        """Stop waiting for a response; one that goes to the client continues."""
        upstream = self._upstream
        self._upstream = None
        if upstream is not None and not self.is_forwarded:
            self.response = None
            release(upstream, UNUSED, reusable=False)

    def cookie_lines(self) -> bytes:
        """Return the service's load-balancer cookie, if the client needs a new one."""
        login = self._login
        return self.pool.chooser.cookies.lines(
            self._decision, login.request, secure=login.secure, beside_others=True
        )

    # The service's response

    def on_response_head(self, response: ResponseHead, body: bytes) -> bool:
        """Keep a response that admits the request; forward any other one to the client."""
        upstream = self._upstream
        exchange = self._login.asker
        is_for_node = response.status < 300 or (response.status == 401 and not self.passes_401)
        if is_for_node or exchange.closed:
            self.response, self.body_start = response, body[:BEGINNING_BYTES]
            return True
        assert upstream is not None
        self.is_forwarded = True
        self.done.set()
        if cookie := self.cookie_lines():
            response = response.carrying(cookie + response.forward)
        self._login.hand_over(upstream, self.pool)
        is_flowing = exchange.on_response_head(
            response, b"" if exchange.method == b"HEAD" else body
        )
        self.closed = exchange.closed
        return is_flowing

    def on_response_body(self, chunk: bytes) -> bool:
        """Forward a piece of the body, unless the client (unlike this request) used HEAD."""
        exchange = self._login.asker
        if not self.is_forwarded:
            if len(self.body_start) < BEGINNING_BYTES:
                self.body_start += chunk[:BEGINNING_BYTES]
            return True
        if exchange.method == b"HEAD":
            return True
        is_flowing = exchange.on_response_body(chunk)
        self.closed = exchange.closed
        return is_flowing

    def on_response_end(self, upstream: Upstream, *, reusable: bool) -> None:
        """Finish the response, which is complete."""
        if self.is_forwarded:
            exchange = self._login.asker
            exchange.on_response_end(upstream, reusable=reusable and not upstream.logs_in)
            return
        assert self.response is not None
        self._upstream = None
        status = self.response.status
        now = trio.current_time()
        outcome = BackendOutcome(status, self._asked_at, now, now)
        release(upstream, outcome, reusable=reusable)
        self.done.set()

    def upstream_failed(
        self, upstream: Upstream, error: UpstreamError, *, unanswered: bool = False
    ) -> None:
        """Record that there is no response, or tell the client's exchange that it broke off."""
        if self.is_forwarded:
            self._login.asker.upstream_failed(upstream, error)
            return
        self._upstream = self.response = None
        self.error = error
        self.may_ask_again = error.is_unprocessed or (unanswered and upstream.reused)
        release(upstream, UNUSED if self.may_ask_again else FAILED, reusable=False)
        self.done.set()

    def learn(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Return whether to hold the response until the session that it begins is pinned."""
        return self.pool.connector.learner.learn(response.forward, upstream.backend, upstream)

    def learn_from(self, response: ResponseHead, scanner: BodyScanner, upstream: Upstream) -> bool:
        """Return False, because no response is held for its body."""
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
            self._login.asker.abort()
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
