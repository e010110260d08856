"""Disconnects clients that lose their access through a reload, a pushed file or an upgrade.

Suppose alice has a WebSocket open, and a reload removes her from the `users_file`. Her password was
checked only at the handshake, so she could stay for days. Hence the rule: **a connection stays only
as long as its client would be admitted now.** That also holds once its certificate expires.

An `AccessPolicy` has a listener's current access rules: addresses, client certificates and logins.
`ClientCredentials` record what a client presented: its address, its certificates, and the head
(start line and fields) of its request. They are checked by the same code that admits new clients,
so a rule that is merely reworded refuses nobody.

A refused client loses its tunnels at once, and its connection after the response in progress, which
may take `GRACE_S` (see `Http1Connection.review`). If only the request would be refused, the
connection stays, because the next request is checked by the new rules anyway.
"""

import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import trio

from meshlb.config.schema import ListenerSettings
from meshlb.core.access.destinations import parse_authority
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.forwarded import ClientFacts, Forwarding
from meshlb.core.protocols.http.request import ForwardRequestParser, RequestHead, RequestParser
from meshlb.core.protocols.tls.client_identity import first_certificate
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.net.containment import Contained, keep_running
from meshlb.net.reactor import Reactor
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.recheck_at_expiry import RecheckAtExpiry
from meshlb.net.tls.to_clients import ServerTls, TlsProof, tls_proof_of
from meshlb.net.tls.verification import Verification
from meshlb.outcomes import Reason
from meshlb.proxy.logins.password_check import PasswordCheck
from meshlb.proxy.logins.route_login import LoginProof
from meshlb.proxy.logs.failure_log import FailureLog
from meshlb.proxy.routing.address_rules import AdmittedAddresses
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route_matching import RouteTable
from meshlb.tunnel.room_register import is_shared_label
from meshlb.tunnel.tunnel import Tunnel
from meshlb.upstream.pool import Pool

GRACE_S: Final = 5.0
"""How long the response to a client that is no longer admitted may still take.

Most responses are complete by then; an endless one, such as an event stream, is cut off.
"""

PASSWORD_RETRY_S: Final = 1.0
"""The delay before rechecking a connected client's password if too many checks are queued."""


class PolicyContext(Protocol):
    """The part of a `ListenerContext` that `AccessPolicy` uses."""

    settings: ListenerSettings
    reactor: Reactor
    nursery: trio.Nursery
    forwarding: Forwarding
    routes: RouteTable
    admitted_addresses: AdmittedAddresses | None
    certificate_expiries: RecheckAtExpiry
    failure_log: FailureLog


class RequestInProgress(Protocol):
    """The part of a `RequestState` that `AccessPolicy` uses."""

    request: RequestHead | None
    started_at: float

    @property
    def is_over(self) -> bool:
        """Whether the client has its response."""

    @property
    def pool_name(self) -> str:
        """The name of the pool that has the request; empty if none has it."""

    @property
    def login_proof(self) -> LoginProof:
        """The proof of the client's login."""


class ClientCredentials(NamedTuple):
    """What a client has presented, as far as access rules depend on it."""

    client: bytes
    """The client's address, which a PROXY header may have given."""
    expects_proxy_header: bool
    """Whether the listener expected a PROXY header, which names the client."""
    secure: bool
    """Whether the client speaks TLS, with this node or with the proxy in front of it."""
    tls: TlsProof | None
    """What the client proved in its TLS handshake with this node; None if there was none."""
    head: bytes = b""
    """The head of the request in progress, or of the request that began the tunnel; empty if there
    is none.
    """
    target: str = ""
    """Where the client's traffic goes.

    With a `head`, this is the pool that has the request, or for a forward proxy the IP address of
    the destination. Without one, it is the SNI name of a TLS passthrough, if any.
    """
    login: LoginProof = ()
    """What allows a recheck of the login, such as (name, password hash); empty without a login."""
    sender: bytes = b""
    """The address of the proxy that has sent the PROXY header; empty if none is recorded."""

    def pack(self) -> list[Any]:
        """Serialize the credentials for another process, except for `sender`."""
        proof = self.tls
        # The slices are the remaining fields of these named tuples, in their order.
        tls = None if proof is None else [proof.version, sorted(proof.authorities), *proof[2:]]
        return [bytes(self.client), *self[1:3], tls, self.head, self.target, self.login]

    @classmethod
    def unpack(cls, packed: Sequence[Any]) -> ClientCredentials:
        """Return the credentials that another process has packed."""
        client, expects_proxy_header, secure, tls, head, target, login = packed
        proof = None if tls is None else TlsProof(tls[0], frozenset(tls[1]), *tls[2:4])
        return cls(client, expects_proxy_header, secure, proof, head, target, tuple(login))


def credentials_of(
    context: PolicyContext,
    client: bytes,
    channel: SocketChannel | None,
    *,
    secure: bool,
    state: RequestInProgress | None = None,
) -> ClientCredentials:
    """Return what a client of a listener has presented.

    Args:
        context: the listener's context.
        client: the address for which the connection is served.
        channel: the client's connection; None if the client has no connection of its own.
        secure: whether the client speaks TLS, with this node or with the proxy in front of it.
        state: the state of the current request; None if there is none.
    """
    proof = None if channel is None else tls_proof_of(channel)
    expects_proxy_header = context.settings.proxy_protocol
    sender = _peer_of(channel) if expects_proxy_header else b""
    if state is None or state.request is None:
        return ClientCredentials(client, expects_proxy_header, secure, proof, sender=sender)
    is_forward_proxy = context.settings.protocol == "forward"
    return ClientCredentials(
        client,
        expects_proxy_header,
        secure,
        proof,
        _head_to_record(state.request, is_forward_proxy=is_forward_proxy),
        "" if is_forward_proxy else state.pool_name,
        state.login_proof,
        sender,
    )


def _peer_of(channel: SocketChannel | None) -> bytes:
    """Return the address at the other end of a connection; empty if it has gone."""
    with suppress(OSError):
        if isinstance(channel, socket.socket) and channel.family != socket.AF_UNIX:
            return str(channel.getpeername()[0]).encode()
    return b""


def _head_to_record(request: RequestHead, *, is_forward_proxy: bool) -> bytes:
    """Return the head of `request`; for a forward proxy, only its method, URL and login."""
    if not is_forward_proxy:
        return request.as_sent()
    destination = str(parse_authority(request.host, default_port=80) or "").encode()
    authorization = request.field(b"proxy-authorization") or b""
    target = destination
    if request.method != b"CONNECT":
        target = b"http://%b%b" % (destination, request.target.removeprefix(b"*"))
    fields = b"Host: %b\r\nProxy-Authorization: %b\r\n" % (destination, authorization)
    return b"%b %b HTTP/1.1\r\n%b\r\n" % (request.method, target, fields)


class AccessPolicy:
    """The current access rules of one listener."""

    def __init__(
        self,
        context: PolicyContext,
        tls: ServerTls | None,
        passthrough_target: Callable[[str], Pool | Split[Pool] | None] = lambda name: None,
    ) -> None:
        """Take the rules from the listener's settings, and from its `tls` requirements.

        `passthrough_target` maps an SNI name to the pool or split to which its TLS is passed
        through, or to None if this node terminates it.
        """
        settings = context.settings
        self._context = context
        self._tls = tls
        self._passthrough_target = passthrough_target
        self._proxy_header_senders = RouteConditions(allowed_networks=settings.proxy_protocol_from)
        parser_class = ForwardRequestParser if settings.protocol == "forward" else RequestParser
        self._parser = parser_class(head_bytes_max=sys.maxsize)  # `max_head` is not an access rule.
        self._pending_password_checks: dict[tuple[ClientCredentials, Callable[[], None]], None] = {}
        """An ordered set of the credentials that await a password check, with refusal callbacks."""

    @property
    def refuses_connections_by_address(self) -> bool:
        """Whether `from`, `not_from` or blocks are checked when a client connects.

        An HTTP listener judges each request instead; see `routing.address_rules`.
        """
        context = self._context
        return context.admitted_addresses is not None and context.settings.protocol != "http"

    def allows_address(self, client: bytes) -> bool:
        """Return whether the blocks and the listener's `from` and `not_from` admit this address."""
        admitted = self._context.admitted_addresses
        return admitted is None or admitted[client]

    def reason_to_refuse(self, client: bytes) -> Reason:
        """Return the outcome of a client whose address is not allowed."""
        admitted = self._context.admitted_addresses
        is_blocked = admitted is not None and admitted.is_blocked(client)
        return Reason.BLOCKED if is_blocked else Reason.ADDRESS_DENIED

    def refuses_address(self, peer: bytes, head: bytes) -> bool:
        """Return whether the address rules refuse `peer`, or the client that it names in `head`."""
        if not (head and self._context.forwarding.is_trusted(peer)):
            return not self.allows_address(peer)
        parsed = self._parse_request(ClientCredentials(peer, False, False, None, head))
        return parsed is None or not self.allows_address(parsed[1].address)

    def allows_proxy_header(self, sender: bytes) -> bool:
        """Return whether `proxy_protocol_from` has this address."""
        return self._proxy_header_senders.allows_client(sender)

    def may_connect(self, client: bytes) -> bool:
        """Return whether clients with this address may connect."""
        return not self.refuses_connections_by_address or self.allows_address(client)

    def refuses_all_requests(self, credentials: ClientCredentials) -> bool:
        """Return whether the connection's address is refused, and is not a trusted proxy's."""
        client = credentials.client
        return not (self.allows_address(client) or self._context.forwarding.is_trusted(client))

    def review_tunnel(self, tunnel: Tunnel) -> None:
        """Close `tunnel` if the current rules refuse its client.

        If the tunnel is in a room whose route now leads to another pool, make its client reconnect.
        """
        credentials = tunnel.credentials
        if not isinstance(credentials, ClientCredentials):
            return
        if credentials.expects_proxy_header and not credentials.sender and not tunnel.closed:
            # The tunnel has begun in the C code, or in another process.
            credentials = credentials._replace(sender=_peer_of(tunnel.downstream.sock))
        if not (
            self.admit_connection(credentials)
            and self.admit_request(credentials, tunnel.cut)
            # An HTTP listener judges addresses by request, and this tunnel may have had none.
            and (credentials.head or self.allows_address(credentials.client))
        ):
            tunnel.cut()
        elif is_shared_label(tunnel.params.rule_label):
            # Its sticky rule is `shared`, so the tunnel is in a room.
            pools = self.pools_for(credentials)
            # `target` is the tunnel's pool only if there is a `head`.
            recorded_pool = credentials.head and credentials.target
            current_pool = recorded_pool or tunnel.params.backend.configured_backend.pool
            if pools and current_pool not in pools:
                tunnel.reroute()

    def pools_for(self, credentials: ClientCredentials) -> Sequence[str]:
        """Return the names of the pools that the client would be sent to now."""
        settings = self._context.settings
        if credentials.head:
            if settings.protocol != "http":
                return ()
            parsed = self._parse_request(credentials)
            if parsed is None:
                return ()
            request, client = parsed
            routes = self._context.routes
            route = routes.select_route(request, client=client.address, secure=client.secure)
            return [pool.name for pool in route.pools]

        # Without a request, `target` is the SNI name of a TLS passthrough.
        if credentials.target and (destination := self._passthrough_target(credentials.target)):
            if isinstance(destination, Split):
                return list(destination.configured_weights)
            return [destination.name]
        if settings.split is not None:
            return list(settings.split.pools)
        return [settings.pool] if settings.pool else ()

    def review_request(
        self,
        credentials: ClientCredentials,
        state: RequestInProgress,
        end_request: Callable[[], None],
    ) -> None:
        """Call `end_request` if the rules now refuse the request, and it outlasts `GRACE_S`."""
        started_at = state.started_at

        def refuse() -> None:
            if state.started_at == started_at:  # `state` is reused for the client's next request.
                Farewell(self._context.reactor, end_request, state)

        if not self.admit_request(credentials, refuse):
            refuse()

    def admit_connection(self, credentials: ClientCredentials) -> bool:
        """Return whether the current rules let the client connect, whatever it requests."""
        settings = self._context.settings
        if credentials.expects_proxy_header != settings.proxy_protocol:
            return False  # `proxy_protocol` has changed, so the recorded address may be wrong.
        if credentials.sender and not self.allows_proxy_header(credentials.sender):
            return False
        is_passed_through = credentials.target and not credentials.head
        is_allowed = self.allows_address if is_passed_through else self.may_connect
        if not is_allowed(credentials.client):
            return False
        if self._tls is not None and is_passed_through:
            # A TLS passthrough client stays only if its server name is still passed through.
            return bool(self._passthrough_target(credentials.target))
        return self._tls is None or self._tls.accepts(
            credentials.tls, partial(self._on_certificate_verified, credentials)
        )

    def _on_certificate_verified(
        self, credentials: ClientCredentials, verification: Verification
    ) -> None:
        """Plan the next check of a client's certificate, or log why it is refused."""
        assert credentials.tls is not None
        context = self._context
        if verification.error:
            client = credentials.client.decode()
            certificate = first_certificate(credentials.tls.chain)
            context.failure_log.log_invalid_certificate(
                verification.reason, client, certificate, now=context.reactor.now
            )
        else:
            context.certificate_expiries.add_expiry_after_recheck(verification.valid_until)

    def admit_request(
        self, credentials: ClientCredentials, refuse_later: Callable[[], None]
    ) -> bool:
        """Return whether the current rules admit the request in progress, if there is one.

        A password whose hash has changed takes a while to check. Its request is admitted meanwhile,
        and `refuse_later` is called if the password is wrong.
        """
        decision = self._check_request(credentials)
        if isinstance(decision, bool):
            return decision
        # The task ends when no checks are left, so the first check has to start it.
        if not self._pending_password_checks:
            self._context.nursery.start_soon(keep_running, "access rules", self._check_passwords)
        self._pending_password_checks[credentials, refuse_later] = None
        return True

    async def _check_passwords(self) -> None:
        """Check one password at a time, so that new clients can log in meanwhile."""
        while self._pending_password_checks:
            credentials, refuse = next(iter(self._pending_password_checks))
            await trio.lowlevel.checkpoint()
            with Contained("access rules") as check:  # Reports a bug, and sets `has_failed`.
                # Once the password has been checked, the same call returns a bool.
                while isinstance(decision := self._check_request(credentials), PasswordCheck):
                    try:
                        await decision.users.check(
                            decision.credentials, self._context.reactor.scheduler
                        )
                    except UpstreamError:  # For example, too many checks are queued.
                        await trio.sleep(PASSWORD_RETRY_S)

            self._context.reactor.update_time()
            if check.has_failed or not decision:
                with Contained("access rules") as refusal:
                    refuse()
                if refusal.has_failed:
                    # Move this client to the end of the queue, and try the others first.
                    entry = credentials, refuse
                    self._pending_password_checks[entry] = self._pending_password_checks.pop(entry)
                    await trio.sleep(PASSWORD_RETRY_S)
                    continue
            del self._pending_password_checks[credentials, refuse]

    def _parse_request(
        self, credentials: ClientCredentials
    ) -> tuple[RequestHead, ClientFacts] | None:
        """Return the recorded request with its client's address and scheme; None if invalid."""
        try:
            request = self._parser.parse(credentials.head)
        except DownstreamError:
            return None  # The listener has become a forward proxy, or is no longer one.
        # With TLS, the address also carries the client's certificate and SNI name, for the routes.
        peer = (
            credentials.client
            if credentials.tls is None
            else credentials.tls.identify_client(credentials.client)
        )
        forwarding = self._context.forwarding
        return request, forwarding.facts(peer, request, secure=credentials.secure, is_new=False)

    def _check_request(self, credentials: ClientCredentials) -> bool | PasswordCheck:
        """Return whether the request is admitted, or the password check that has to come first."""
        context = self._context
        if not (context.settings.speaks_http and credentials.head):
            return True
        if (parsed := self._parse_request(credentials)) is None:
            return False
        request, client = parsed
        return context.routes.still_admits(
            request,
            client=client.address,
            secure=client.secure,
            target=credentials.target,
            login=credentials.login,
        )


class DenyAllPolicy(AccessPolicy):
    """A policy that refuses every connection."""

    def admit_connection(self, credentials: ClientCredentials) -> bool:
        return False


class Farewell:
    """Gives a refused client `GRACE_S` to finish its request, and then disconnects it."""

    def __init__(
        self,
        reactor: Reactor,
        disconnect: Callable[[], None],
        state: RequestInProgress | None = None,
    ) -> None:
        """Start the grace period, after which `disconnect` is called.

        If the `state` of a request is given, `disconnect` is called only if that request is still
        in progress. The reactor keeps this object alive until then.
        """
        self._state = state
        self._request_started_at = 0.0 if state is None else state.started_at
        self._deadline = reactor.now + GRACE_S
        self._disconnect = disconnect
        reactor.schedule(self, self._deadline)

    def check_deadline(self, now: float) -> float | None:
        """End the client if the grace period has passed; otherwise return when to check again."""
        if now < self._deadline:
            return self._deadline
        state = self._state
        # `state` is reused for the client's next request, which has another start time.
        if state is None or (state.started_at == self._request_started_at and not state.is_over):
            self._disconnect()
        return None

    def abort(self) -> None:
        """End the client at once, so that an internal error lets no refused client stay."""
        self._disconnect()
