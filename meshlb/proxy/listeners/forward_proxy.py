"""Serves a forward proxy: clients name their destination, in CONNECT or in an absolute target.

This module adds the following checks to an ordinary `Exchange`, and builds the request head for the
next hop, which is the destination itself or a parent proxy. `upstream.destinations` chooses the
address.

    user known?      otherwise 407, or a task checks the password first
    within limit?    otherwise 429; a limit by address comes before the password
    allowed?         otherwise 403, see `forward_rights`
    name looked up   in a task, for a new connection only: 403 if no allowed address results
    connected        CONNECT: 200, and a tunnel; otherwise the request is forwarded

In `ForwardExchange`, `serve` leads to `_authenticate`, `_authorise` applies the access rules, and
`_connect_to_first_hop` picks the hops and connects. If a parent fails, `_try_next_parent` continues
with the next hop.

An `Exchange` proxies the requests of one client connection; `upstream` is its connection to the
hop. Here a pin keeps a client at one of the hop's addresses or backends.

Redirects are passed to the client, which sends a new request.
"""

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.access.destinations import parse_authority
from meshlb.core.access.forward_access import AllowedAddresses
from meshlb.core.affinity.decision import Decision
from meshlb.core.protocols.http.connect_repair import with_crlf
from meshlb.core.protocols.http.forwarded import forwarding_lines
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import SERVER_NAME, ResponseHead, date_line
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import Cause, ConfigError, DownstreamError, UpstreamError
from meshlb.model import Address, PoolName
from meshlb.net.connection_rate import key_of_address, limit_id_of
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.net.stream import SocketChannel
from meshlb.outcomes import Blame, Reason
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import timeouts
from meshlb.proxy.exchange.backends.connection_search import ConnectionSearch, find_connection
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.own_answers import send_own_response
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import (
    AWAITING_CONNECTION,
    AWAITING_LOGIN,
    AWAITING_RESPONSE,
    RequestState,
)
from meshlb.proxy.filters.rate_limit import too_many_requests
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.listeners.forward_rights import ForwardAccessRules, check_addresses
from meshlb.proxy.logins.password_check import ANONYMOUS, PasswordCheck, Users, users_in
from meshlb.proxy.logins.route_login import LoginProof
from meshlb.proxy.logs.access_line import AccessLine
from meshlb.proxy.routing.route import NOT_FOUND_ROUTE, Route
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

CONNECT_RESPONSE: Final = b"HTTP/1.1 200 Connection established\r\n\r\n"

VIA: Final = b"Via: 1.%d " + SERVER_NAME + b"\r\n"
"""The `Via` field, with the minor version of the received message (RFC 9110 7.6.3)."""


LOGIN_REQUIRED_MESSAGE: Final = "the user name or password for this proxy is missing or wrong"

CHAINED_PROXIES_MAX: Final = 8
"""The most meshlb proxies in a row; a request that would pass more is taken for a loop."""


class ForwardRoutes(RouteTable):
    """The routes of a forward proxy: one to each destination that its access rules permit.

    Attributes:
        hops: finds the next hop (the destination or a parent proxy) for each destination.
        access_rules: decides which destinations each client may reach.
        route_to: returns the route to the pool of a hop. Each hop has a pool, so that the reverse
            proxy's code can connect to it.
        users: the users who may use the proxy; None if the proxy has no login.
    """

    __slots__ = ("access_rules", "hops", "route_to", "users")

    def __init__(self, hops: Hops, access_rules: ForwardAccessRules, users: Users | None) -> None:
        super().__init__(())
        self.hops = hops
        self.access_rules = access_rules
        self.route_to = lru_cache(DESTINATIONS_MAX)(lambda pool: Route(action=ToPool(pool)))
        self.users = users

    def use_pools(self, pools: Mapping[PoolName, Pool]) -> None:
        """Set the pools that serve as parent proxies."""
        self.hops.pools = pools

    def still_admits(
        self, request: RequestHead, *, client: bytes, secure: bool, target: str, login: LoginProof
    ) -> bool | PasswordCheck:
        """Return whether the current rules still allow a request that was admitted earlier.

        If that depends on a password that has to be hashed first, return the `PasswordCheck` for
        it. `target` is the IP address that a tunnel goes to, and `login` is the user's name and
        password hash from the time of admission.
        """
        destination = _destination(request)
        if destination is None:
            return False
        user = self._user_of(request, login)
        if isinstance(user, PasswordCheck):
            return user
        try:
            allowed = self.access_rules.authorise(request, destination, client, user)
        except DownstreamError:
            return False
        return self.hops.may_keep_tunnel(destination, allowed, target)

    def _user_of(self, request: RequestHead, login: LoginProof) -> str | PasswordCheck:
        """Return the user name of an already admitted client, checked against the current users.

        The result is `ANONYMOUS` if its login is no longer valid, and a `PasswordCheck` if its
        password has to be verified again.
        """
        if self.users is None:
            return ANONYMOUS
        credentials = request.field(b"proxy-authorization")
        accepted = self.users.recheck(login, credentials)
        if accepted is not True:  # It is False, or a `PasswordCheck`.
            return accepted or ANONYMOUS
        # If the credentials are not cached, use the proof of the login: (name, password hash).
        return self.users.cached_user(credentials) or str(login[0])


def _destination(request: RequestHead) -> Address | None:
    """Return the host and port that `request` is for; None if it names no valid ones."""
    is_connect = request.method == CONNECT
    return parse_authority(request.host, default_port=None if is_connect else HTTP_PORT)


def forward_routes(
    settings: ListenerSettings, context: PoolContext, previous: ForwardRoutes | None
) -> ForwardRoutes:
    """Build the routes of a forward proxy from its settings.

    In a reload, `previous` is the routes so far. Their cache of verified passwords is reused if no
    user has changed.

    Raises:
        ConfigError: a file of users or credentials cannot be used.
    """
    users = None
    try:
        if settings.users_file is not None:
            users = users_in(settings.users_file, None if previous is None else previous.users)
        hops = Hops(settings, context)
    except ValueError as error:
        raise ConfigError([f"listener {settings.name}: {error}"]) from error
    return ForwardRoutes(hops, ForwardAccessRules(settings), users)


class ForwardedRequest(RequestState):
    """A client's request to a forward proxy.

    Attributes:
        allowed_addresses: the addresses to which the request may be sent; None until the access
            rules have allowed it.
        login_proof: the user's name and password hash, for checking the login again after a
            reload; empty without a login.
        reusable_log_line: the request's access-log line, kept in case the request becomes a tunnel.
        parent: the parent proxy that gets the request; None if it goes directly to its destination.
        user: the name of the authenticated user; `ANONYMOUS`, which is empty, if there is none.
    """

    __slots__ = ("allowed_addresses", "login_proof", "parent", "reusable_log_line", "user")

    login_proof: LoginProof

    def reset(self, request: RequestHead | None, asked_at: float) -> None:
        """Clear the state for the connection's next request, which has arrived at `asked_at`."""
        super().reset(request, asked_at)
        self.user = ANONYMOUS
        self.reusable_log_line = None
        self.login_proof = ()
        self.parent: Parent | None = None
        self.allowed_addresses: AllowedAddresses | None = None

    def find_route(self, request: RequestHead) -> Route:
        """Return the route to the hop that has been chosen for `request`, if any."""
        return self.route if request is self.request else NOT_FOUND_ROUTE

    def counted_as(self, outcome: Reason) -> Reason:
        """Return the outcome under which the metrics count the request.

        A reverse proxy counts a backend's failure against the service. Here the client has chosen
        the destination, so its failures, and those of parent proxies, get outcomes of their own.
        """
        has_parent = self.parent is not None
        is_fault_of_node = outcome in (
            Reason.OVERLOADED,
            Reason.LOGIN_UNAVAILABLE,
            Reason.NODE_STOPPED,
        )
        if outcome is Reason.DENIED:
            return Reason.NOT_ALLOWED
        if outcome.blame is Blame.SERVICE and not is_fault_of_node:
            if not has_parent:
                return Reason.DESTINATION_FAILED
            # The parent was reachable: it has sent an error, stayed silent or hung up.
            if self.cause in (None, Cause.BACKEND_TIMEOUT) or outcome is Reason.BACKEND_CLOSED:
                return Reason.PARENT_REFUSED
            return Reason.PARENT_FAILED
        if has_parent and outcome is Reason.STATUS_403:
            return Reason.PARENT_REFUSED
        return outcome

    def amend_log_line(self, line: AccessLine, backend: Backend | None) -> None:
        """Add the full URL, the next hop's address and the user to the access-log `line`."""
        request = self.request
        if request is not None and request.method != CONNECT:
            line.target = b"http://%b%b" % (request.host, line.target)
        if backend is not None:
            address = backend.address
            ip = address.ip if isinstance(address, ResolvedAddress) else address.host
            line.backend = str(Address(ip, address.port))
        line.user = self.user
        # Show the session key and its pin only if the parent is a configured pool. In other cases
        # `meshlb explain` could not look the key up.
        if self.parent is None or self.parent.settings.pool is None:
            line.key, line.pin, line.moved_from = None, None, ""
        self.reusable_log_line = line  # A tunnel's log line is derived from it.


class ForwardExchange(Exchange):
    """The current request of one client of a forward proxy."""

    __slots__ = ("_hops", "_pinned_endpoint", "_routes_used", "_timed_out_parents")

    state: ForwardedRequest

    def __init__(self, context: ListenerContext, connection: ForwardConnection) -> None:
        """Serve the requests of `connection`, one after the other."""
        super().__init__(context, connection, ForwardedRequest)
        self._hops: list[Hop] = []
        """The request's current hop, followed by the parent proxies to try if that one fails."""
        self._routes_used: RouteTable | None = None
        """The routes with which `_hops` were chosen; a reload replaces the listener's routes."""
        self._pinned_endpoint: Endpoint | None = None
        """The hop's IP address to which this client was pinned before any attempt to connect."""
        self._timed_out_parents: tuple[Parent, ...] = ()
        """The parents that have timed out. They count as down only if another parent answers."""

    @property
    def _routes(self) -> ForwardRoutes:
        routes = self.context.routes
        assert isinstance(routes, ForwardRoutes)
        return routes

    def serve(self, request: RequestHead) -> None:
        """Handle a complete request head: apply the limit per client, then authenticate."""
        self.state.reset(request, self.context.reactor.now)
        self.method = request.method
        self.accepts_chunked = request.minor == 1  # HTTP/1.0 has no chunked encoding.
        if self._is_within_limit("client"):
            self._authenticate(request)

    def _is_within_limit(self, counted_by: str) -> bool:
        """Apply the option `request_limit`, if it counts by `counted_by` ("client" or "user").

        Return False if the request exceeds the limit. It has then been answered with 429.
        """
        limit_settings = self.context.settings.request_limit
        limit = self._routes.request_limit
        if limit_settings is None or limit is None or limit_settings.by != counted_by:
            return True

        user = self.state.user
        now = self.context.reactor.now
        key = limit_id_of(user) if user else key_of_address(self.connection.client)
        if limit.admit(key, now):
            return True

        reason = "a client exceeded the `request_limit` of the forward proxy"
        refusal = replace(too_many_requests("", limit.wait_s(key, now)), reason=reason)
        if self.method == CONNECT:  # Close the connection: the next bytes are not a request.
            refusal = replace(refusal, keep_alive=False)
        self.context.recorder.record_limited_request(
            refusal, self.state.route, self.connection.client
        )
        send_own_response(self.context, self.connection, self.state, refusal)
        return False

    def _authenticate(self, request: RequestHead) -> None:
        """Find out the user from `Proxy-Authorization`, and continue with the access rules."""
        users = self._routes.users
        if users is None:
            self._authorise(request)
            return
        credentials = request.field(b"proxy-authorization")
        user = users.cached_user(credentials)
        if user is None:  # These credentials are not cached, and hashing a password is slow.
            check = partial(self._check_password, users, credentials or b"", request)
            self.wait_in_task(AWAITING_LOGIN, check)
        else:
            self._on_authenticated(request, user, users)

    async def _check_password(self, users: Users, credentials: bytes, request: RequestHead) -> None:
        """Verify the password in a task, and then continue with the request."""
        try:
            user = await users.check(credentials, self.context.reactor.scheduler)
        except UpstreamError as error:
            self._deny_from_task(error)
            return
        self.context.reactor.update_time()
        if self.closed:
            return
        routes = self.context.routes
        if not isinstance(routes, ForwardRoutes):  # A reload has changed the listener's protocol.
            self.refuse(503)
        elif routes.users is users:
            self._on_authenticated(request, user, users)
        else:  # A reload has changed the users meanwhile.
            self._authenticate(request)

    def _on_authenticated(self, request: RequestHead, user: str, users: Users) -> None:
        """Record the request's `user`; answer 407 if that is anonymous and a login is required."""
        self.state.user = user
        self.state.login_proof = users.proof_of(user)
        if user == ANONYMOUS and self._routes.access_rules.needs_login:
            self._deny(DownstreamError(407, LOGIN_REQUIRED_MESSAGE))
        else:
            self._authorise(request)

    def _authorise(self, request: RequestHead) -> None:
        """Apply the access rules to an authenticated request, and connect if they allow it."""
        if request.is_final_recipient:  # With `Max-Forwards: 0`, this proxy answers itself.
            self.refuse(200)
            return
        destination = _destination(request)
        if destination is None:
            self._deny(DownstreamError(400, "the request names no host and port"))
            return
        meshlb_proxies_passed = (request.field(b"via") or b"").count(b" " + SERVER_NAME)
        if meshlb_proxies_passed >= CHAINED_PROXIES_MAX:
            self._deny(
                DownstreamError(508, "proxy loop: the request has come back to this forward proxy")
            )
            return

        routes = self._routes
        client = self.connection.client
        try:
            allowed = routes.access_rules.authorise(request, destination, client, self.state.user)
        except DownstreamError as error:
            self._deny(error)
            return
        if allowed.needs_addresses:  # The answer depends on what the host name resolves to.
            check = partial(self._check_addresses, request, destination, allowed, routes)
            self.wait_in_task(AWAITING_LOGIN, check)
        else:
            self._connect_to_first_hop(request, destination, allowed)

    async def _check_addresses(
        self,
        request: RequestHead,
        destination: Address,
        allowed: AllowedAddresses,
        routes: ForwardRoutes,
    ) -> None:
        """Resolve the destination in a task, and apply the access rules to its IP addresses.

        If a reload has replaced `routes` meanwhile, start again with the authentication.
        """
        is_direct = not routes.hops.parents_for(destination)
        try:
            await check_addresses(allowed, destination, is_direct=is_direct)
        except (DownstreamError, UpstreamError) as error:
            self._deny_from_task(error)
            return
        self.context.reactor.update_time()
        if self.closed:
            return
        if self.context.routes is routes:
            self._connect_to_first_hop(request, destination, allowed)
        elif isinstance(self.context.routes, ForwardRoutes):
            self._authenticate(request)
        else:  # After a reload, the listener is not a forward proxy any more.
            self.refuse(503)

    def _connect_to_first_hop(
        self, request: RequestHead, destination: Address, allowed: AllowedAddresses
    ) -> None:
        """Choose the hops for a request that is allowed, and get a connection to the first one."""
        # A request comes here again if a reload restarts it, but counts against the limit once.
        is_first_pass = self.state.allowed_addresses is None
        if is_first_pass and not self._is_within_limit("user"):
            return
        self.state.allowed_addresses = allowed
        self._routes_used = self._routes
        self._timed_out_parents = ()
        is_tunnel = request.method == CONNECT
        self._hops = self._routes.hops.find(destination, allowed, is_tunnel=is_tunnel)
        # Parents that have failed come later in the list. A probe finds out if they are back.
        for hop in self._hops[1:]:
            if hop.parent is not None:
                hop.parent.probe_if_due(self.context.nursery)
        decision = self._route_to_current_hop(destination)
        if is_tunnel:
            self._connect_for_tunnel(decision)
        else:
            find_connection(self, decision, request)

    def _connect_for_tunnel(self, decision: Decision[Backend]) -> None:
        """Open the upstream connection for a CONNECT.

        The first attempt needs no task if it goes directly to a known IP address. A DNS look-up, a
        parent proxy or a second attempt runs in a task.
        """
        state = self.state
        backend = decision.backend
        upstream = None
        if state.parent is None and backend is not None:
            upstream = state.connector.open_for_upgrade(backend, self.connection)
        if upstream is None:
            ConnectionSearch(self).connect_in_task(fresh=True)
            return
        # This calls `_on_connect_done` later. It stands in for a cancel scope, so that the end of
        # the exchange cancels the attempt.
        state.enter_waiting(AWAITING_CONNECTION)
        self._cancel_scope = PendingConnection(
            self.context.reactor, upstream, self._on_connect_done, self
        )

    def _on_connect_done(self, upstream: Upstream | None, waited_s: float) -> None:
        """Handle the end of the first attempt to connect; `upstream` is None if it has failed."""
        self._cancel_scope = None
        if upstream is None:
            ConnectionSearch(self).connect_in_task(fresh=True, waited_s=waited_s)
        else:
            assert self.state.request is not None
            self.await_response(upstream, self.state.request)

    def _route_to_current_hop(self, destination: Address) -> Decision[Backend]:
        """Route the request to the first of `_hops`, and return that hop's choice of backend."""
        state = self.state
        hop = self._hops[0]
        state.route = self._routes.route_to(hop.pool)
        state.connector = hop.pool.connector
        state.parent = hop.parent
        self._pinned_endpoint = None
        if hop.parent is not None:
            hop.parent.note_attempt()
        decision = hop.decide(self.connection.client, state.user, destination)
        state.note_decision(decision)
        return decision

    def _deny(self, error: DownstreamError | UpstreamError) -> None:
        """Refuse the request and log why. A 403 becomes a 407 if the client could still log in."""
        if error.status == 403 and self._routes.users is not None and not self.state.user:
            error = DownstreamError(407, LOGIN_REQUIRED_MESSAGE)
        reporting.log_failure(self.state, error)
        self.refuse(error.status)

    def _deny_from_task(self, error: DownstreamError | UpstreamError) -> None:
        """Call `_deny` from a task, unless the client has disconnected in the meantime."""
        self.context.reactor.update_time()
        if not self.closed:
            self._deny(error)

    async def may_connect(self) -> bool:
        """Resolve the next hop's host name, and return whether to go on and connect.

        After False, the client has disconnected, or the failure has been handled.
        """
        hop = self._hops[0]
        decision = self.state.decision
        request = self.state.request
        # A parent proxy that is a configured pool needs no look-up here.
        if not isinstance(hop, HostHop) or decision is None or request is None:
            return not self.closed
        try:
            self._pinned_endpoint = await hop.look_up(decision)
        except DownstreamError as error:
            self._deny_from_task(error)
            return False
        except UpstreamError as error:
            self.context.reactor.update_time()
            if not self.closed:
                self.refuse_without_backend(error, request)
            return False
        return not self.closed

    # A hop fails

    def refuse_without_backend(self, error: UpstreamError, request: RequestHead) -> None:
        """Handle an unreachable hop: retry with reloaded settings or the next parent, or refuse."""
        hop = self._hops[0]
        decision = self.state.decision
        routes = self.context.routes
        # The attempts may have moved the client's pin to other addresses, but those have failed
        # too.
        if isinstance(hop, HostHop) and self._pinned_endpoint is not None and decision is not None:
            hop.addresses.move_back(decision, self._pinned_endpoint)
        has_reloaded = routes is not self._routes_used
        if has_reloaded and isinstance(routes, ForwardRoutes):
            self._authenticate(request)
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
        """Handle a failed upstream connection, by trying the next parent proxy if possible.

        That requires that the current parent has not begun its response, and that the request is
        safe to repeat. `unanswered` says that the connection ended without any response.
        """
        parent = self.state.parent
        request = self.state.request
        # The parent is not to blame if it closed an idle connection just as that was reused, or
        # says that it has not processed the request. The base class handles those cases.
        is_parent_blameless = (unanswered and upstream.reused) or error.is_unprocessed
        if (
            parent
            and request
            and not (is_parent_blameless or upstream.response_started or self.closed)
        ):
            if error.status == 504:  # A time-out may be the destination's fault instead.
                self._timed_out_parents += (parent,)
            else:
                parent.note_failure(str(error))
            if len(self._hops) > 1 and (request.method == CONNECT or request.is_repeatable):
                reporting.count_retry(self.state, upstream.backend)
                self.drop_upstream(FAILED)
                self._try_next_parent()
                return
        super().upstream_failed(upstream, error, unanswered=unanswered)

    def _try_next_parent(self) -> None:
        """Drop the current hop, and connect to the next one."""
        assert self.state.request is not None
        destination = _destination(self.state.request)
        assert destination is not None
        del self._hops[0]
        self._route_to_current_hop(destination)
        ConnectionSearch(self).connect_in_task(fresh=True)

    # Sending the request

    def await_response(self, upstream: Upstream, request: RequestHead) -> None:
        """Forward the request to a connected upstream, or begin the tunnel there."""
        # A destination gets no CONNECT request, so there is no response to wait for.
        if request.method == CONNECT and self.state.parent is None:
            self.state.enter(AWAITING_RESPONSE)
            self.upstream = self.unreleased_upstream = upstream
            self._begin_tunnel(upstream, b"")
            return
        super().await_response(upstream, request)
        # `learn_from_head` has to see every response head before the client does.
        self.learns_sessions = True
        # A parent that has a fallback may have a shorter time-out than the regular check notices.
        if len(self._hops) > 1 and self.upstream is not None:
            timeouts.schedule_early_check(self, self.context.reactor.now)

    def _render_head(self, request: RequestHead) -> None:
        """Build the request head anew each time, because it depends on the next hop."""
        self._rendered_head = self._build_head(request, self.state.parent)

    def _build_head(self, request: RequestHead, parent: Parent | None) -> bytes:
        """Return the head for the next hop, which reveals neither the client nor its password."""
        authorization = b"" if parent is None else parent.authorization
        if request.method == CONNECT:
            first_lines = b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n" % (request.host, request.host)
            earlier_hops = request.field(b"via")
            earlier_via = b"" if earlier_hops is None else b"Via: %b\r\n" % earlier_hops
            return b"".join((first_lines, earlier_via, VIA % 1, authorization, b"\r\n"))
        first_lines = request.line
        if parent is not None:  # A proxy needs the target in absolute form.
            path = b"" if request.target == b"*" else request.target
            first_lines = b"%b http://%b%b HTTP/1.1\r\n" % (request.method, request.host, path)
        # The client's own `Forwarded` and `X-Forwarded-*` fields are passed on, without additions.
        forwarded_fields = forwarding_lines(request.forwarding_headers)
        return b"".join(
            (
                first_lines,
                request.lines_to_forward,  # The other header lines that are forwarded.
                forwarded_fields,
                VIA % request.minor,
                authorization,
                request.upgrade_lines,
                b"\r\n",
            )
        )

    def _begin_tunnel(self, upstream: Upstream, received: bytes) -> None:
        """Begin the tunnel of a successful CONNECT; the destination has sent `received`."""
        connection = self.connection
        decision = self.state.decision
        assert isinstance(connection, ForwardConnection)
        assert decision is not None
        # The request is complete with its 200. From here on, the bytes belong to the tunnel.
        reporting.finish_without_body(self.state, 200, upgraded_backend=upstream.backend)
        self.state.sent_bytes = len(received)
        self._detach_upstream()
        self._become_tunnel(
            upstream, decision, connection.confirm_connect(received), is_websocket=False
        )

    # Receiving the response

    def learn_from_head(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Inspect a response head before the client gets it, and update the parents' health.

        Returns:
            True if the response is discarded, because it is a parent's 5xx to a CONNECT and
            another parent may be able to connect.

        Raises:
            UpstreamError: the status is 407, which is meant for this proxy and not for its client.
        """
        if response.status == 407:
            raise UpstreamError(502, "the parent proxy rejected the user name or password")
        if self.state.parent is None:
            return False
        self.state.parent.note_response()
        if response.status < 500:
            # This parent can serve the request, so those that timed out were at fault.
            for parent in self._timed_out_parents:
                parent.note_failure("it does not answer")
        elif self.method == CONNECT and len(self._hops) > 1:
            reporting.count_discarded(self.state, upstream.backend, response.status)
            self.drop_upstream(UNUSED)  # This does not count against the parent's health.
            self._try_next_parent()
            return True
        return False

    def on_response_head(self, response: ResponseHead, body: bytes) -> bool:
        """Send the client the head and the start of the body. Return False to pause the backend."""
        self.state.note_response_started(response.status, len(body))
        date_field = b"" if response.has_date else date_line(int(time.time()))
        return self.connection.write_head(response, date_field + VIA % response.minor, body)

    def on_upgrade(self, upstream: Upstream, response: ResponseHead, after_head: bytes) -> None:
        """Begin a tunnel: the parent proxy has connected, or the destination accepts an upgrade."""
        if self.method == CONNECT:
            self._begin_tunnel(upstream, after_head)
        else:
            super().on_upgrade(upstream, response, after_head)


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
        """Take ownership of `sock`, a new connection from `client`, and begin to read from it."""
        super().__init__(context, sock, client, address_pair)
        self.exchange = ForwardExchange(context, self)
        self._has_exchange = True

    def _collect_head(self, chunk: bytes) -> None:
        """Buffer a part of a request head; in a CONNECT, turn each bare LF into CRLF first."""
        super()._collect_head(with_crlf(self._buffer, chunk))

    def _switch_to_http2(self, received: bytes) -> bool:
        """Return False: only HTTP/1.1 clients can authenticate to a forward proxy."""
        return False

    def confirm_connect(self, received: bytes) -> bytes:
        """Answer the CONNECT with 200, followed by the destination's first bytes (`received`).

        Returns:
            The bytes that the client has already sent to the destination.
        """
        early_bytes = self._buffer
        self._buffer = b""
        self.send(CONNECT_RESPONSE + received)
        return early_bytes
