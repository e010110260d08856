"""Leads a new connection through its first steps, to the object that serves it.

The order is: a PROXY header, the listener's admission checks (`NewClientGate`), a TLS handshake or
reading the SNI name, and then HTTP/1, HTTP/2 or a tunnel, which may first wait for its session key.
`handshakes` and `first_bytes` perform the steps; a reload may happen during any of them.

Throughout, `client` is the client's IP address, as the PROXY header gives it if there is one.
`address_pair` is the source and destination in that header; None means those of the socket. The
listener's `target` is the pool, or the weighted split of pools, to which its tunnels go.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.affinity.keys.rule_order import first_bytes_readers
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.first_bytes import FoundKey, KeyReader
from meshlb.core.protocols.proxy_protocol import AddressPair, ProxyTlv
from meshlb.errors import DownstreamError
from meshlb.net.containment import abort_after_bug
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel, direct_openssl
from meshlb.net.tls.to_clients import ServerTls
from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import credentials_of
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http2.connection import Http2Connection
from meshlb.proxy.listeners.acceptor import ClientSetup
from meshlb.proxy.listeners.first_bytes import FirstBytes, FirstBytesHandshake
from meshlb.proxy.listeners.forward_proxy import ForwardConnection
from meshlb.proxy.listeners.handshakes import (
    FastPathHandshake,
    ListenerHandshakes,
    ProxyHandshake,
    ServerNameResult,
    SniHandshake,
    TlsHandshake,
    TlsResult,
    drop_client_after_bug,
)
from meshlb.proxy.listeners.http_opening import HttpOpening
from meshlb.proxy.listeners.tcp import TcpClient
from meshlb.proxy.listeners.tcp_plan import FailedAttempt, TcpPlan
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.pool import Pool

NO_HELLO: Final = ServerNameResult(None, b"")
"""The ClientHello of a client whose TLS is not passed through: no SNI name, no bytes read."""


def _key_readers_of(target: Pool | Split[Pool]) -> tuple[KeyReader, ...]:
    # The pools of a split have the same sticky rules.
    return first_bytes_readers((target if isinstance(target, Pool) else target.pools[0]).rules)


class ProtocolChoice(ClientSetup):
    """Sets up the new connections of one listener, and hands them to the C fast path if it can.

    C can serve a connection if it has a plan for the listener, that is, an object with the settings
    and callbacks that it needs: a `TcpPlan` for plain TCP, an `HttpOpening` for HTTP or TLS.
    """

    def __init__(self, context: ListenerContext) -> None:
        """Start without handshakes. Call `apply` next."""
        self._context = context
        self._reactor = context.reactor
        self._handshakes = ListenerHandshakes()

    def apply(
        self, settings: ListenerSettings, pools: ListenerPools, *, tls: ServerTls | None
    ) -> None:
        """Use other settings from now on."""
        self._pools = pools
        self._tls = tls
        if (
            tls is not None
            and settings.protocol == "tcp"
            and any(
                ProxyTlv.AUTHORITY in pool.settings.proxy_tlvs for pool in pools.by_name.values()
            )
        ):
            tls.keep_server_names()
        self._handshakes.passes_through = (
            pools.passthrough_target if pools.has_tls_passthrough else None
        )
        self._starts_http1_directly = settings.protocol == "http" and not (
            settings.proxy_protocol or settings.sni or tls or self._context.gate.checks_address
        )
        """Whether a new connection speaks HTTP/1 at once, without any handshake or check."""
        self._key_readers = _key_readers_of(pools.target) if settings.protocol == "tcp" else ()
        """The readers for a TCP client's first bytes; empty if no sticky rule needs those."""

        context = self._context
        self._tcp_plan = tcp_plan = TcpPlan(
            context, self._on_connect_failed_in_c, self._find_target
        )
        self._can_use_tcp_plan = (
            self._reactor.fast_path is not None
            and settings.protocol == "tcp"
            and not (settings.sni or tls or self._key_readers)
            and isinstance(pools.target, Pool)
            and tcp_plan.use_pool(pools.target)
        )
        self._http_plan = HttpOpening(context, tls, self) if self._can_use_http_plan() else None
        self.follow_address_rules()

    def follow_address_rules(self) -> None:
        """Decide whether C gets new connections at once, or only after checks in Python."""
        context = self._context
        settings = context.settings
        # If a PROXY header or the client's address has to be checked, Python does that first, and
        # `_admit` passes the connection to C. Otherwise C gets it directly, by `opening_plan`.
        needs_python_check = settings.proxy_protocol or context.gate.checks_address
        if self._can_use_tcp_plan:
            # The plan looks for blocks itself, so that they slow no other client.
            self._tcp_plan.follow_blocks()
            needs_python_check = bool(
                settings.proxy_protocol or settings.has_address_lists or settings.limit
            )
        self._uses_tcp_plan_after_checks = self._can_use_tcp_plan and needs_python_check
        plan = self._tcp_plan if self._can_use_tcp_plan else self._http_plan
        context.clients.opening_plan = None if needs_python_check else plan
        context.clients.accept_credit = 0  # C accepts no client until the limits are rechecked.

    def forget_plans(self) -> None:
        """Drop the cached plans for single backends; each is made again when it is needed."""
        self._tcp_plan.forget_plans()
        if self._http_plan is not None:
            self._http_plan.forget_plans()

    def _can_use_http_plan(self) -> bool:
        """Return whether C can set up this listener's HTTP or TLS connections."""
        if self._reactor.fast_path is None:
            return False
        if self._tls is not None:
            return not self._pools.has_tls_passthrough and direct_openssl() is not None
        return self._context.settings.protocol == "http" and not self._context.settings.sni

    def evict_stalled_handshakes(self, waiting_clients: int) -> None:
        """Close stalled handshakes, because that many clients wait at the full listener."""
        handshakes_in_c = 0 if self._http_plan is None else self._http_plan.handshakes
        self._handshakes.evict_stalled(
            waiting_clients, self._context.clients.total, handshakes_in_c
        )

    def on_accepted(self, sock: socket.socket, peer: str) -> None:
        """Take ownership of `sock`, the connection of a new client from the IP address `peer`.

        The C fast path gets the connection if it can serve it.
        """
        clients = self._context.clients
        # This client was not counted in the number of clients that C may still accept.
        clients.accept_credit = 0
        if (plan := clients.opening_plan) is not None:
            fast_path = self._reactor.fast_path
            if fast_path is not None and not (clients.draining or clients.parking):
                self._reactor.unregister(fd := sock.fileno())  # It may have waited in a queue.
                if fast_path.begin(plan, fd, peer.encode()):
                    sock.detach()  # C owns the descriptor now.
                    clients.accepted += 1
                    return
        self.set_up_in_python(sock, peer)

    def set_up_in_python(self, sock: socket.socket, peer: str) -> None:
        """Set up a new connection in Python: read its PROXY header, if any, and admit it."""
        self._context.listener_counters.accepted += 1
        # This shortcut saves a third of the calls for a connection.
        if self._starts_http1_directly:
            self._start_stream(sock, partial(Http1Connection, self._context, sock, peer, None))
            return
        if not self._context.settings.proxy_protocol:
            self._admit(sock, peer, None)
            return

        def on_done(address_pair: AddressPair | None) -> None:
            client = peer if address_pair is None else address_pair.source.host
            self._admit(sock, client, address_pair)

        self._start_stream(sock, lambda: ProxyHandshake(self._context, sock, peer, on_done))

    def _admit(self, sock: socket.socket, client: str, address_pair: AddressPair | None) -> None:
        """Apply the address rules and the rate limit to `client`, and start its next step."""
        if not self._context.gate.admit(client):
            self._close(sock)
            return

        tls = self._tls
        fast_path = self._reactor.fast_path
        # C may not take a client during a drain or an upgrade, or a recheck of the access rules.
        uses_tcp_plan = self._uses_tcp_plan_after_checks and self._context.may_leave_to_c(
            self._reactor.now
        )
        plan = self._tcp_plan if uses_tcp_plan else self._http_plan
        if (
            plan
            and fast_path
            and fast_path.begin(plan, sock.fileno(), client.encode(), address_pair)
        ):
            sock.detach()  # C owns the descriptor now.
        elif tls is not None:
            self._start_stream(sock, lambda: self.handshake(sock, client, address_pair, tls))
        elif self._context.settings.sni:
            self._read_server_name(sock, client, address_pair)
        else:
            self.serve(sock, client, address_pair)

    def _close(self, sock: SocketChannel) -> None:
        self._reactor.unregister(sock.fileno())
        sock.close()

    def _is_still_admitted(
        self, sock: SocketChannel, client: str, began_at: float, server_name: str = ""
    ) -> bool:
        """Return whether a client may still be served after a handshake that began at `began_at`.

        The access rules may have changed since then. A client that they refuse is disconnected.
        `server_name` is the SNI name, if the client's TLS is passed through.
        """
        if began_at > self._context.gate.rules_rechecked_at:  # The rules have not changed since.
            return True
        credentials = credentials_of(
            self._context, client.encode(), sock, secure=self._tls is not None
        )
        if not self._context.gate.access_policy.admit_connection(
            credentials._replace(target=server_name)
        ):
            self._context.gate.count_refused(client, Reason.DENIED)
            self._close(sock)
            return False
        return True

    def handshake(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        tls: ServerTls,
        handoff: FastPathHandshake | None = None,
    ) -> TlsHandshake:
        """Return a TLS handshake for the client, which goes on to serve it when it succeeds.

        `handoff` is the state so far, if the C code has begun the handshake.
        """
        began_at = self._reactor.now

        def on_done(result: TlsResult) -> None:
            if isinstance(result, DownstreamError):
                self._reject_plain_http(sock, client, address_pair, result)
            elif isinstance(result, ServerNameResult):
                self._pass_through(sock, client, address_pair, result, began_at)
            elif self._is_still_admitted(result, client, began_at):
                self.serve(result, client, address_pair)

        return TlsHandshake(
            self._context,
            sock,
            on_done,
            client=client,
            tls=tls,
            listener_handshakes=self._handshakes,
            handoff=handoff,
        )

    def _read_server_name(
        self, sock: socket.socket, client: str, address_pair: AddressPair | None
    ) -> None:
        on_done = partial(
            self._pass_through, sock, client, address_pair, began_at=self._reactor.now
        )
        self._start_stream(
            sock,
            lambda: SniHandshake(
                self._context, sock, on_done, client=client, listener_handshakes=self._handshakes
            ),
        )

    def _pass_through(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        hello: ServerNameResult,
        began_at: float,
    ) -> None:
        """Tunnel a client's TLS, without decrypting it, to the pool for its SNI name."""
        name = hello.name or ""
        gate = self._context.gate
        # An HTTP listener has not checked the address yet, because it expected requests.
        if not gate.access_policy.allows_address(client.encode()):
            gate.count_refused(client, gate.access_policy.reason_to_refuse(client.encode()))
            self._close(sock)
        elif self._is_still_admitted(sock, client, began_at, name):
            pool = self._pools.passthrough_target(name) or self._pools.target
            self._start_tunnel(sock, client, address_pair, pool, hello)

    def serve(self, sock: SocketChannel, client: str, address_pair: AddressPair | None) -> None:
        """Serve a client after its handshakes, with HTTP/2, HTTP/1 or a TCP tunnel."""
        if isinstance(sock, TlsChannel) and sock.tls.selected_alpn_protocol() == "h2":
            self._start_stream(
                sock, lambda: Http2Connection(self._context, sock, client, address_pair)
            )
        elif self._context.settings.speaks_http:
            self._start_stream(
                sock, partial(self._make_http1_connection, sock, client, address_pair)
            )
        elif self._key_readers:
            self._await_key(sock, client, address_pair)
        else:
            self._start_tunnel(sock, client, address_pair, self._pools.target, NO_HELLO)

    def _await_key(
        self, sock: SocketChannel, client: str, address_pair: AddressPair | None
    ) -> None:
        """Read the session key from a TCP client's first bytes, and then start its tunnel."""
        assert isinstance(sock, socket.socket)
        began_at = self._reactor.now

        def on_done(first_bytes: FirstBytes) -> None:
            if self._is_still_admitted(sock, client, began_at):
                target = self._pools.target
                if first_bytes.protocol is not None:
                    for pool in target.pools if isinstance(target, Split) else (target,):
                        pool.connector.meter.count_protocol(first_bytes.protocol)
                sent = ServerNameResult(None, first_bytes.received)
                self._start_tunnel(sock, client, address_pair, target, sent, key=first_bytes.key)

        self._start_stream(
            sock,
            lambda: FirstBytesHandshake(
                self._context,
                sock,
                on_done,
                client=client,
                readers=self._key_readers,
                listener_handshakes=self._handshakes,
            ),
        )

    def _make_http1_connection(
        self, sock: SocketChannel, client: str, address_pair: AddressPair | None
    ) -> Http1Connection:
        if self._context.settings.protocol == "forward":
            return ForwardConnection(self._context, sock, client, address_pair)
        return Http1Connection(self._context, sock, client, address_pair)

    def _start_tunnel(
        self,
        sock: SocketChannel,
        client: str,
        address_pair: AddressPair | None,
        pool: Pool | Split[Pool],
        hello: ServerNameResult,
        failed_attempt: FailedAttempt | None = None,
        *,
        key: FoundKey | None = None,
    ) -> None:
        """Start a tunnel to `pool` for a client that has already sent `hello`.

        `failed_attempt` is the attempt to connect that the C code has already made, if any.
        `key` is the session key in the client's first bytes, if one was found.
        """
        self._start_stream(
            sock,
            lambda: TcpClient(
                self._tcp_plan, sock, client, address_pair, pool, hello, failed_attempt, key
            ),
        )

    def _on_connect_failed_in_c(
        self, sock: SocketChannel, client: str, failed_attempt: FailedAttempt
    ) -> None:
        """Take over a TCP client for which the C code could not connect to a backend."""
        self._start_tunnel(sock, client, None, failed_attempt.pool, NO_HELLO, failed_attempt)

    def _find_target(self, server_name: str) -> Pool | Split[Pool] | None:
        """Return where the current settings send a client's tunnel; None if they allow none."""
        if server_name and (passthrough_pool := self._pools.passthrough_target(server_name)):
            return passthrough_pool
        return None if self._context.settings.speaks_http else self._pools.target

    def _reject_plain_http(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        error: DownstreamError,
    ) -> None:
        """Answer a client that has sent plain HTTP to a TLS port with `error`, in plain HTTP."""

        def make() -> Http1Connection:
            refused = self._make_http1_connection(sock, client, address_pair)
            refused.reject(error)
            return refused

        self._start_stream(sock, make)

    def adopt(
        self, sock: socket.socket, client: str, address_pair: AddressPair | None, received: bytes
    ) -> None:
        """Take over an idle HTTP/1 client without TLS from another process, as in an upgrade.

        `received` is what that process has read of the next request. That process may have had
        other settings, so the client is disconnected if this listener requires TLS, or if its
        access rules refuse the client.
        """
        # This client was not counted in the number of clients that C may still accept.
        self._context.clients.accept_credit = 0
        credentials = credentials_of(self._context, client.encode(), sock, secure=False)
        if self._tls is not None or not self._context.gate.access_policy.admit_connection(
            credentials
        ):
            sock.close()
            return

        def make() -> Http1Connection:
            adopted = self._make_http1_connection(sock, client, address_pair)
            adopted.resume_after_handover(received)
            return adopted

        self._start_stream(sock, make)

    def _start_stream(self, sock: SocketChannel, make: Callable[[], ReactorStream]) -> None:
        """Create the object that owns `sock` with `make`, and add it to the listener's clients."""
        try:
            stream = make()
        except Exception:
            drop_client_after_bug(self._context, sock)
            return
        if stream.closed:  # It has already ended, or handed the socket on.
            return
        clients = self._context.clients
        try:
            clients.register(stream)
            # A drain or an upgrade may have begun while the client was in an earlier step.
            if clients.draining and not clients.allows_first_request:
                stream.drain()
            elif clients.parking:
                stream.park()  # If it can move to the new process, it reads no further request.
        except Exception:
            abort_after_bug(stream)
