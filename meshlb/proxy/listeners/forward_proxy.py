"""Serves a forward proxy: clients name their destination, in CONNECT or in an absolute target.

This module adds the following checks to an ordinary `Exchange`, and builds the head for the next
*hop*: the destination itself, or a parent proxy. `upstream.destinations` chooses the address.

    user known?      otherwise 407, or a task checks the password first
    within limit?    otherwise 429; a limit by address comes before the password
    allowed?         otherwise 403, see `forward_rights`
    name looked up   in a task, for a new connection only: 403 if no allowed address results
    connected        CONNECT: 200, and a tunnel; otherwise the request is forwarded

In `ForwardExchange`, `serve` leads to `_log_in`, `_lead` applies the access rules, and `_go` picks
the hops and connects. If a parent fails, `_try_next_parent` continues with the next hop.

Redirects are passed to the client, which sends a new request.
"""

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.access.destinations import destination_of
from meshlb.core.access.forward_access import AllowedAddresses
from meshlb.core.affinity.decision import Decision
from meshlb.core.protocols.http.connect_repair import with_crlf
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import VIA_SERVER, ResponseHead, date_line
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import Cause, ConfigError, DownstreamError, UpstreamError
from meshlb.model import Address, PoolName
from meshlb.net.connection_rate import key_of_address, limit_id_of
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.net.stream import SocketChannel
from meshlb.outcomes import Blame, Reason
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import reporting, timeouts
from meshlb.proxy.exchange.connection_search import ConnectionSearch, find_connection
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.own_answers import answer
from meshlb.proxy.exchange.request_state import (
    AWAITING_CONNECTION,
    AWAITING_LOGIN,
    AWAITING_RESPONSE,
    RequestState,
)
from meshlb.proxy.filters.rate_limit import too_many
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.listeners.forward_rights import ForwardRights, check_addresses
from meshlb.proxy.logins.password_check import ANONYMOUS, PasswordCheck, Users, users_in
from meshlb.proxy.logins.route_login import Proof
from meshlb.proxy.logs.access_line import AccessLine
from meshlb.proxy.routing.route import NOWHERE, Route
from meshlb.proxy.routing.route_matching import RouteTable
from meshlb.upstream.backend import Backend, Endpoint
from meshlb.upstream.connections.connector import PoolContext
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.pending import PendingConnection
from meshlb.upstream.destinations import DESTINATIONS_MAX, Hop, Hops, HostHop
from meshlb.upstream.outcome import FAILED, UNUSED
from meshlb.upstream.parent_proxies import Parent
from meshlb.upstream.pool import Pool

CONNECT: Final = b"CONNECT"

HTTP_PORT: Final = 80

ESTABLISHED: Final = b"HTTP/1.1 200 Connection established\r\n\r\n"

VIA: Final = b"Via: 1.%d " + VIA_SERVER + b"\r\n"
"""The `Via` field, with the minor version of the received message (RFC 9110 7.6.3)."""


NO_LOGIN: Final = "the user name or password for this proxy is missing or wrong"

LOOPS_MAX: Final = 8
"""The most meshlb proxies in a row; a request that has passed more is taken for a loop."""


class ForwardRoutes(RouteTable):
    """The routes of a forward proxy: one to each destination that `allow` permits.

    Attributes:
        hops: finds the next hop to each destination.
        rights: decides which destinations each client may reach.
        route_to: returns the route to the pool of a hop.
        users: the users who may use the proxy; None: every client may.
    """

    __slots__ = ("hops", "rights", "route_to", "users")

    def __init__(self, hops: Hops, rights: ForwardRights, users: Users | None) -> None:
        super().__init__(())
        self.hops = hops
        self.rights = rights
        self.route_to = lru_cache(DESTINATIONS_MAX)(lambda pool: Route(action=ToPool(pool)))
        self.users = users

    def use_pools(self, pools: Mapping[PoolName, Pool]) -> None:
        """Set the pools that serve as parent proxies."""
        self.hops.pools = pools

    def admits(
        self, request: RequestHead, *, client: bytes, secure: bool, target: str, login: Proof
    ) -> bool | PasswordCheck:
        """Return whether a request is allowed, as in `RouteTable`.

        `target` is the IP address that a tunnel goes to.
        """
        destination = _destination(request)
        if destination is None:
            return False
        user = self._user_of(request, login)
        if isinstance(user, PasswordCheck):
            return user
        try:
            allowed = self.rights.clear(request, destination, client, user)
        except DownstreamError:
            return False
        return self.hops.allow(destination, allowed, target)

    def _user_of(self, request: RequestHead, login: Proof) -> str | PasswordCheck:
        """Return the user name of an already admitted client, checked against the current users."""
        if self.users is None:
            return ANONYMOUS
        credentials = request.field(b"proxy-authorization")
        accepted = self.users.accept(login, credentials)
        if accepted is not True:
            return accepted or ANONYMOUS
        return self.users.recall(credentials) or str(login[0])


def _destination(request: RequestHead) -> Address | None:
    is_connect = request.method == CONNECT
    return destination_of(request.host, default_port=None if is_connect else HTTP_PORT)


def forward_routes(
    settings: ListenerSettings, context: PoolContext, before: ForwardRoutes | None
) -> ForwardRoutes:
    """Return a forward proxy's routes, reusing `before`'s password cache if no user changed.

    Raises:
        ConfigError: a file of users or credentials cannot be used.
    """
    users = None
    try:
        if settings.users_file is not None:
            users = users_in(settings.users_file, None if before is None else before.users)
        hops = Hops(settings, context)
    except ValueError as error:
        raise ConfigError([f"listener {settings.name}: {error}"]) from error
    return ForwardRoutes(hops, ForwardRights(settings), users)


class ForwardedRequest(RequestState):
    """A client's request to a forward proxy.

    Attributes:
        allowed_addresses: where the request may be sent; None: it has not been allowed.
        login_proof, reusable_line: see `RequestState`.
        parent: the parent proxy that has the request; None: it goes to its destination.
        user: the name of the authenticated user.
    """

    __slots__ = ("allowed_addresses", "login_proof", "parent", "reusable_line", "user")

    login_proof: Proof

    def reset(self, request: RequestHead | None, asked_at: float) -> None:
        """Begin with the next request."""
        super().reset(request, asked_at)
        self.user = ANONYMOUS
        self.reusable_line = None
        self.login_proof = ()
        self.parent: Parent | None = None
        self.allowed_addresses: AllowedAddresses | None = None

    def find_route(self, request: RequestHead) -> Route:
        """Return the route to the hop that has been chosen for `request`, if any."""
        return self.route if request is self.request else NOWHERE

    def counted_as(self, outcome: Reason) -> Reason:
        """Return the label to count; the service is not to blame for a client's destination."""
        has_parent = self.parent is not None
        is_ours = outcome in (Reason.OVERLOADED, Reason.LOGIN_UNAVAILABLE, Reason.NODE_STOPPED)
        if outcome is Reason.DENIED:
            return Reason.NOT_ALLOWED
        if outcome.blame is Blame.SERVICE and not is_ours:
            if not has_parent:
                return Reason.DESTINATION_FAILED
            if self.cause in (None, Cause.BACKEND_TIMEOUT) or outcome is Reason.BACKEND_CLOSED:
                return Reason.PARENT_REFUSED
            return Reason.PARENT_FAILED
        if has_parent and outcome is Reason.STATUS_403:
            return Reason.PARENT_REFUSED
        return outcome

    def amend_line(self, line: AccessLine, backend: Backend | None) -> None:
        """Add what only a forward proxy knows to `line`, and keep the line for a tunnel."""
        request = self.request
        if request is not None and request.method != CONNECT:
            line.target = b"http://%b%b" % (request.host, line.target)
        if backend is not None:
            address = backend.address
            ip = address.ip if isinstance(address, ResolvedAddress) else address.host
            line.backend = str(Address(ip, address.port))
        line.user = self.user
        if self.parent is None or self.parent.settings.pool is None:
            line.key, line.pin, line.moved_from = None, None, ""  # `explain` takes no key.
        self.reusable_line = line


class ForwardExchange(Exchange):
    """The current request of one client of a forward proxy."""

    __slots__ = ("_hops", "_pinned", "_routed_by", "_silent")

    state: ForwardedRequest

    def __init__(self, context: ListenerContext, connection: "ForwardConnection") -> None:
        """Serve the requests of `connection`, one after the other."""
        super().__init__(context, connection, ForwardedRequest)
        self._hops: list[Hop] = []
        """The hop that has the request, and those to try after it."""
        self._routed_by: RouteTable | None = None
        self._pinned: Endpoint | None = None
        """The hop's IP address to which this client was pinned before any connection attempt."""
        self._silent: tuple[Parent, ...] = ()
        """The parents that did not answer. They count as down only if another parent answers."""

    @property
    def _routes(self) -> ForwardRoutes:
        routes = self.context.routes
        assert isinstance(routes, ForwardRoutes)
        return routes

    def serve(self, request: RequestHead) -> None:
        """Handle a complete head: identify the user, and continue at once if the user is known."""
        self.state.reset(request, self.context.reactor.now)
        self.method = request.method
        self.accepts_chunked = request.minor == 1
        if self._is_within_limit("client"):
            self._log_in(request)

    def _is_within_limit(self, by: str) -> bool:
        """Apply `request_limit` if it counts by `by` ("client" or "user"); False: refused."""
        params = self.context.settings.request_limit
        limit = self._routes.request_limit
        if params is None or limit is None or params.by != by:
            return True
        user = self.state.user
        now = self.context.reactor.now
        key = limit_id_of(user) if user else key_of_address(self.connection.client)
        if limit.admit(key, now):
            return True
        reason = "a client exceeded the `request_limit` of the forward proxy"
        refusal = replace(too_many("", limit.wait_s(key, now)), reason=reason)
        if self.method == CONNECT:  # The bytes that follow it are not a request.
            refusal = replace(refusal, goes_on=False)
        self.context.recorder.note_refusal(refusal, self.state.route, self.connection.client)
        answer(self.context, self.connection, self.state, refusal)
        return False

    def _log_in(self, request: RequestHead) -> None:
        users = self._routes.users
        if users is None:
            self._lead(request)
            return
        credentials = request.field(b"proxy-authorization")
        user = users.recall(credentials)
        if user is None:
            check = partial(self._check_password, users, credentials or b"", request)
            self.wait_in_task(AWAITING_LOGIN, check)
        else:
            self._identify(request, user, users)

    async def _check_password(self, users: Users, credentials: bytes, request: RequestHead) -> None:
        try:
            user = await users.check(credentials, self.context.reactor.scheduler)
        except UpstreamError as error:
            self._fail(error)
            return
        self.context.reactor.update_time()
        if self.closed:
            return
        routes = self.context.routes
        if not isinstance(routes, ForwardRoutes):
            self.refuse(503)
        elif routes.users is users:
            self._identify(request, user, users)
        else:  # A reload has changed the users meanwhile.
            self._log_in(request)

    def _identify(self, request: RequestHead, user: str, users: Users) -> None:
        self.state.user = user
        self.state.login_proof = users.proof_of(user)
        if user == ANONYMOUS and self._routes.rights.needs_login:
            self._deny(DownstreamError(407, NO_LOGIN))
        else:
            self._lead(request)

    def _lead(self, request: RequestHead) -> None:
        """Connect a client that may use the proxy with its destination, if that is allowed."""
        if request.is_final_recipient:
            self.refuse(200)
            return
        destination = _destination(request)
        if destination is None:
            self._deny(DownstreamError(400, "the request names no host and port"))
            return
        if (request.field(b"via") or b"").count(b" " + VIA_SERVER) >= LOOPS_MAX:
            self._deny(
                DownstreamError(508, "proxy loop: the request has come back to this forward proxy")
            )
            return
        routes = self._routes
        client = self.connection.client
        try:
            allowed = routes.rights.clear(request, destination, client, self.state.user)
        except DownstreamError as error:
            self._deny(error)
            return
        if allowed.needs_addresses:
            check = partial(self._check_addresses, request, destination, allowed, routes)
            self.wait_in_task(AWAITING_LOGIN, check)
        else:
            self._go(request, destination, allowed)

    async def _check_addresses(
        self,
        request: RequestHead,
        destination: Address,
        allowed: AllowedAddresses,
        routes: ForwardRoutes,
    ) -> None:
        """Apply the rules about addresses. After a reload meanwhile, begin again at the login."""
        is_direct = not routes.hops.parents_for(destination)
        try:
            await check_addresses(allowed, destination, is_direct=is_direct)
        except (DownstreamError, UpstreamError) as error:
            self._fail(error)
            return
        self.context.reactor.update_time()
        if self.closed:
            return
        if self.context.routes is routes:
            self._go(request, destination, allowed)
        elif isinstance(self.context.routes, ForwardRoutes):
            self._log_in(request)
        else:
            self.refuse(503)

    def _go(self, request: RequestHead, destination: Address, allowed: AllowedAddresses) -> None:
        """Find a connection for a request that is allowed."""
        if self.state.allowed_addresses is None and not self._is_within_limit("user"):
            return
        self.state.allowed_addresses = allowed
        self._routed_by = self._routes
        self._silent = ()
        is_tunnel = request.method == CONNECT
        self._hops = self._routes.hops.find(destination, allowed, is_tunnel=is_tunnel)
        for hop in self._hops[1:]:
            if hop.parent is not None:
                hop.parent.probe_if_due(self.context.nursery)
        decision = self._decide(destination)
        if is_tunnel:
            self._connect_for_tunnel(decision)
        else:
            find_connection(self, decision, request)

    def _connect_for_tunnel(self, decision: Decision[Backend]) -> None:
        """Open a connection; a host name, a parent or a second attempt takes a task."""
        state = self.state
        backend = decision.backend
        upstream = None
        if state.parent is None and backend is not None:
            upstream = state.connector.open_for_upgrade(backend, self.connection)
        if upstream is None:
            ConnectionSearch(self).connect_in_task(fresh=True)
            return
        state.enter_waiting(AWAITING_CONNECTION)
        self._scope = PendingConnection(self.context.reactor, upstream, self._connected, self)

    def _connected(self, upstream: Upstream | None, waited_s: float) -> None:
        self._scope = None
        if upstream is None:
            ConnectionSearch(self).connect_in_task(fresh=True, waited_s=waited_s)
        else:
            assert self.state.request is not None
            self.await_response(upstream, self.state.request)

    def _decide(self, destination: Address) -> Decision[Backend]:
        """Direct the request to the first of its hops."""
        state = self.state
        hop = self._hops[0]
        state.route = self._routes.route_to(hop.pool)
        state.connector = hop.pool.connector
        state.parent = hop.parent
        self._pinned = None
        if hop.parent is not None:
            hop.parent.note_attempt()
        decision = hop.decide(self.connection.client, state.user, destination)
        state.note_decision(decision)
        return decision

    def _deny(self, error: DownstreamError | UpstreamError) -> None:
        """Refuse the request and log why. A 403 becomes a 407 if the client could still log in."""
        if error.status == 403 and self._routes.users is not None and not self.state.user:
            error = DownstreamError(407, NO_LOGIN)
        reporting.log_failure(self.state, error)
        self.refuse(error.status)

    def _fail(self, error: DownstreamError | UpstreamError) -> None:
        """Do as `_deny`, but from a task, in which the client may have disconnected."""
        self.context.reactor.update_time()
        if not self.closed:
            self._deny(error)

    async def may_connect(self) -> bool:
        """Resolve the destination's name, and return whether the request goes on."""
        hop = self._hops[0]
        decision = self.state.decision
        request = self.state.request
        if not isinstance(hop, HostHop) or decision is None or request is None:
            return not self.closed
        try:
            self._pinned = await hop.look_up(decision)
        except DownstreamError as error:
            self._fail(error)
            return False
        except UpstreamError as error:
            self.context.reactor.update_time()
            if not self.closed:
                self.fail_unserved(error, request)
            return False
        return not self.closed

    # A hop fails

    def fail_unserved(self, error: UpstreamError, request: RequestHead) -> None:
        """Handle an unreachable hop: retry with reloaded settings or the next parent, or refuse."""
        hop = self._hops[0]
        decision = self.state.decision
        routes = self.context.routes
        if isinstance(hop, HostHop) and self._pinned is not None and decision is not None:
            hop.addresses.move_back(decision, self._pinned)
        if routes is not self._routed_by and isinstance(routes, ForwardRoutes):
            self._log_in(request)
            return
        if hop.parent is not None and error.status != 503:  # A 503 is the fault of this node.
            hop.parent.note_unreachable(str(error))
        if len(self._hops) > 1:
            self._try_next_parent()
        else:
            self._deny(error)

    def upstream_failed(
        self, upstream: Upstream, error: UpstreamError, *, unanswered: bool = False
    ) -> None:
        """Ask the next parent if this one has not responded, and the request may be repeated."""
        parent = self.state.parent
        request = self.state.request
        was_stale = (unanswered and upstream.reused) or error.is_unprocessed
        if parent and request and not (was_stale or upstream.answering or self.closed):
            if error.status == 504:
                self._silent += (parent,)
            else:
                parent.note_failure(str(error))
            if len(self._hops) > 1 and (request.method == CONNECT or request.is_repeatable):
                reporting.count_retry(self.state, upstream.backend)
                self.drop_upstream(FAILED)
                self._try_next_parent()
                return
        super().upstream_failed(upstream, error, unanswered=unanswered)

    def _try_next_parent(self) -> None:
        assert self.state.request is not None
        destination = _destination(self.state.request)
        assert destination is not None
        del self._hops[0]
        self._decide(destination)
        ConnectionSearch(self).connect_in_task(fresh=True)

    # Awaiting the response: the request goes out

    def await_response(self, upstream: Upstream, request: RequestHead) -> None:
        """Forward the request to a connected upstream, or begin the tunnel there."""
        if request.method == CONNECT and self.state.parent is None:
            self.state.enter(AWAITING_RESPONSE)
            self.upstream = self.unreleased = upstream
            self._begin_tunnel(upstream, b"")
            return
        super().await_response(upstream, request)
        self.learns = True  # `learn` has to see every response head before the client does.
        if len(self._hops) > 1 and self.upstream is not None:
            timeouts.plan_check(self, self.context.reactor.now)

    def _write_head(self, request: RequestHead) -> None:
        """Render the head for each request, because its next hop may be another one."""
        self._sent_head = self._head_of(request, self.state.parent)

    def _head_of(self, request: RequestHead, parent: Parent | None) -> bytes:
        """Return the head for the next hop, which reveals neither the client nor its password."""
        authorization = b"" if parent is None else parent.authorization
        if request.method == CONNECT:
            line = b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n" % (request.host, request.host)
            earlier_hops = request.field(b"via")
            before = b"" if earlier_hops is None else b"Via: %b\r\n" % earlier_hops
            return b"".join((line, before, VIA % 1, authorization, b"\r\n"))
        line = request.line
        if parent is not None:
            path = b"" if request.target == b"*" else request.target
            line = b"%b http://%b%b HTTP/1.1\r\n" % (request.method, request.host, path)
        stated = b"".join(
            [b"%b: %b\r\n" % (name.title(), value) for name, value in request.forwarded]
        )
        return b"".join(
            (
                line,
                request.forward,
                stated,
                VIA % request.minor,
                authorization,
                request.upgrade_forward,
                b"\r\n",
            )
        )

    def _begin_tunnel(self, upstream: Upstream, received: bytes) -> None:
        """Begin the tunnel of a successful CONNECT; the destination has sent `received`."""
        connection = self.connection
        decision = self.state.decision
        assert isinstance(connection, ForwardConnection)
        assert decision is not None
        reporting.finish_at_once(self.state, 200, switched=upstream.backend)
        self.state.sent_bytes = len(received)
        self._detach_upstream()
        self._become_tunnel(upstream, decision, connection.establish(received), is_websocket=False)

    # Awaiting the response: it comes in

    def learn(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Return whether `response` is discarded, because another parent may be able to connect.

        Raise an error for a 407, which is meant for this proxy and not for its client.
        """
        if response.status == 407:
            raise UpstreamError(502, "the parent proxy rejected the user name or password")
        if self.state.parent is None:
            return False
        self.state.parent.note_response()
        if response.status < 500:
            for parent in self._silent:
                parent.note_failure("it does not answer")
        elif self.method == CONNECT and len(self._hops) > 1:
            reporting.count_discarded(self.state, upstream.backend, response.status)
            self.drop_upstream(UNUSED)
            self._try_next_parent()
            return True
        return False

    def on_response_head(self, response: ResponseHead, body: bytes) -> bool:
        """Send the client the head and the start of the body. Return False to pause the backend."""
        self.state.answer_begins(response.status, len(body))
        added = b"" if response.is_dated else date_line(int(time.time()))
        return self.connection.write_head(response, added + VIA % response.minor, body)

    def on_upgrade(self, upstream: Upstream, response: ResponseHead, rest: bytes) -> None:
        """Begin a tunnel: the parent proxy has connected, or the destination accepts an upgrade."""
        if self.method == CONNECT:
            self._begin_tunnel(upstream, rest)
        else:
            super().on_upgrade(upstream, response, rest)


class ForwardConnection(Http1Connection):
    """One client of a forward proxy."""

    __slots__ = ()

    def __init__(
        self,
        context: ListenerContext,
        sock: SocketChannel,
        client: str,
        address_pair: AddressPair | None,
    ) -> None:
        """See `Http1Connection`."""
        super().__init__(context, sock, client, address_pair)
        self.exchange = ForwardExchange(context, self)
        self._has_exchange = True

    def _collect_head(self, chunk: bytes) -> None:
        super()._collect_head(with_crlf(self._buffer, chunk))

    def _switch_to_http2(self, received: bytes) -> bool:
        """Return False: only HTTP/1.1 clients can authenticate to a forward proxy."""
        return False

    def establish(self, received: bytes) -> bytes:
        """Answer the CONNECT with 200, followed by the destination's first bytes (`received`).

        Returns:
            The bytes that the client has already sent to the destination.
        """
        begun = self._buffer
        self._buffer = b""
        self.send(ESTABLISHED + received)
        return begun
