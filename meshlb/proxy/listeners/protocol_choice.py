"""Leads a new connection through its first steps, to the object that serves it.

The order is: a PROXY header, the listener's `NewClientGate`, TLS or a server name, and then HTTP/1,
HTTP/2 or a tunnel. `handshakes` performs the steps; a reload may happen during any of them.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import DownstreamError
from meshlb.net.containment import abort_after_bug
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel, openssl_of_python
from meshlb.net.tls.to_clients import ServerTls
from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import credentials_of
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http2.connection import Http2Connection
from meshlb.proxy.listeners.forward_proxy import ForwardConnection
from meshlb.proxy.listeners.handshakes import (
    FastPathHandshake,
    ProxyHandshake,
    ServerNameResult,
    SniHandshake,
    TlsHandshake,
    TlsHandshakes,
    TlsResult,
    drop_failed,
)
from meshlb.proxy.listeners.http_opening import HttpOpening
from meshlb.proxy.listeners.tcp import TcpClient
from meshlb.proxy.listeners.tcp_plan import FailedAttempt, TcpPlan
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.pool import Pool

NO_HELLO: Final = ServerNameResult(None, b"")


class ProtocolChoice:
    """Takes up the new connections of one listener."""

    def __init__(self, context: ListenerContext) -> None:
        """Start without handshakes. Call `apply` next."""
        self._context = context
        self._reactor = context.reactor
        self._handshakes = TlsHandshakes()

    def apply(
        self, settings: ListenerSettings, pools: ListenerPools, *, tls: ServerTls | None
    ) -> None:
        """Use other settings from now on."""
        self._pools = pools
        self._tls = tls
        self._handshakes.passes_through = pools.passed_through if pools.passes_through else None
        self._opens_with_http = settings.protocol == "http" and not (
            settings.proxy_protocol or settings.sni or tls or self._context.gate.checks_address
        )
        context = self._context
        self._tcp_plan = plan = TcpPlan(context, self._retry, self._find_target)
        suits_tcp_plan = (
            self._reactor.fast_path is not None
            and settings.protocol == "tcp"
            and not (settings.sni or tls)
            and isinstance(pools.target, Pool)
            and plan.begins_with(pools.target)
        )
        is_checked = settings.proxy_protocol or context.gate.checks_address
        self._joins_tcp_plan = suits_tcp_plan and is_checked
        context.clients.opening_plan = plan if suits_tcp_plan and not is_checked else None
        context.clients.accept_credit = 0
        self._opening = HttpOpening(context, tls, self) if self._suits_http_opening() else None
        if self._opening and not is_checked:
            context.clients.opening_plan = self._opening

    def _suits_http_opening(self) -> bool:
        if self._reactor.fast_path is None:
            return False
        if self._tls is not None:
            return not self._pools.passes_through and openssl_of_python() is not None
        return self._context.settings.protocol == "http" and not self._context.settings.sni

    def make_room(self, places: int) -> None:
        """Close stalled handshakes, because this many clients wait at the full listener."""
        in_c = 0 if self._opening is None else self._opening.handshakes
        self._handshakes.make_room(places, self._context.clients.total, in_c)

    def on_accepted(self, sock: socket.socket, peer: str) -> None:
        """Own `sock`, the connection of a new client from the IP address `peer`."""
        clients = self._context.clients
        clients.accept_credit = 0
        if (plan := clients.opening_plan) is not None:
            fast_path = self._reactor.fast_path
            if fast_path is not None and not (clients.draining or clients.parking):
                self._reactor.unregister(fd := sock.fileno())  # It may have waited in a queue.
                if fast_path.begin(plan, fd, peer.encode()):
                    sock.detach()
                    clients.accepted += 1
                    return
        self.take_up(sock, peer)

    def take_up(self, sock: socket.socket, peer: str) -> None:
        """Do as `on_accepted`, without offering the connection to the C code."""
        self._context.listener_counters.accepted += 1
        if self._opens_with_http:  # This saves a third of the calls that a connection costs.
            self._start_stream(sock, partial(Http1Connection, self._context, sock, peer, None))
            return
        if not self._context.settings.proxy_protocol:
            self._admit(sock, peer, None)
            return

        def done(address_pair: AddressPair | None) -> None:
            if self._context.settings.proxy_protocol:
                self._admit(
                    sock, peer if address_pair is None else address_pair.source.host, address_pair
                )
            else:  # Since a reload, PROXY headers are not trusted any more.
                self._turn_away(sock, peer)

        self._start_stream(sock, lambda: ProxyHandshake(self._context, sock, done))

    def _admit(self, sock: socket.socket, client: str, address_pair: AddressPair | None) -> None:
        """Continue with a client whose address is known.

        Args:
            client: the address for which the connection is served.
            address_pair: the addresses that a PROXY header gave; None: those of `sock`.
        """
        if not self._context.gate.admit(client):
            self._close(sock)
            return
        tls = self._tls
        fast_path = self._reactor.fast_path
        joins = self._joins_tcp_plan and self._context.may_leave_to_c(self._reactor.now)
        plan = self._tcp_plan if joins else self._opening
        if (
            plan
            and fast_path
            and fast_path.begin(plan, sock.fileno(), client.encode(), address_pair)
        ):
            sock.detach()
        elif tls is not None:
            self._start_stream(sock, lambda: self.handshake(sock, client, address_pair, tls))
        elif self._context.settings.sni:
            self._read_server_name(sock, client, address_pair)
        else:
            self.serve(sock, client, address_pair)

    def _turn_away(self, sock: SocketChannel, client: str) -> None:
        """Close a connection that is no longer admitted after its handshake."""
        self._context.gate.count_refused(client, Reason.DENIED)
        self._close(sock)

    def _close(self, sock: SocketChannel) -> None:
        self._reactor.unregister(sock.fileno())
        sock.close()

    def _may_go_on(self, sock: SocketChannel, client: str, began_at: float, name: str = "") -> bool:
        """Return whether a client may be served whose handshake began at `began_at`.

        The access rules may have changed since then. A client that they refuse is disconnected.
        `name`: the server to which its TLS is passed through.
        """
        if began_at > self._context.gate.judged_at:
            return True
        shown = credentials_of(self._context, client.encode(), sock, secure=self._tls is not None)
        if not self._context.gate.access_policy.admit_connection(shown._replace(target=name)):
            self._turn_away(sock, client)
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
        """Return the TLS handshake of a client, after which it is served; see `_admit`."""
        began_at = self._reactor.now

        def done(result: TlsResult) -> None:
            if isinstance(result, DownstreamError):
                self._refuse(sock, client, address_pair, result)
            elif isinstance(result, ServerNameResult):
                self._pass_through(sock, client, address_pair, result, began_at)
            elif self._may_go_on(result, client, began_at):
                self.serve(result, client, address_pair)

        return TlsHandshake(
            self._context,
            sock,
            done,
            client=client,
            tls=tls,
            others=self._handshakes,
            handoff=handoff,
        )

    def _read_server_name(
        self, sock: socket.socket, client: str, address_pair: AddressPair | None
    ) -> None:
        done = partial(self._pass_through, sock, client, address_pair, began_at=self._reactor.now)
        self._start_stream(sock, lambda: SniHandshake(self._context, sock, done, client=client))

    def _pass_through(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        hello: ServerNameResult,
        began_at: float,
    ) -> None:
        name = hello.name or ""
        if self._may_go_on(sock, client, began_at, name):
            pool = self._pools.passed_through(name) or self._pools.target
            self._start_tunnel(sock, client, address_pair, pool, hello)

    def serve(self, sock: SocketChannel, client: str, address_pair: AddressPair | None) -> None:
        """Serve a client after its handshakes; see `_admit`."""
        if isinstance(sock, TlsChannel) and sock.tls.selected_alpn_protocol() == "h2":
            self._start_stream(
                sock, lambda: Http2Connection(self._context, sock, client, address_pair)
            )
        elif self._context.settings.speaks_http:
            self._start_stream(sock, partial(self._http, sock, client, address_pair))
        else:
            self._start_tunnel(sock, client, address_pair, self._pools.target, NO_HELLO)

    def _http(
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
        failed: FailedAttempt | None = None,
    ) -> None:
        """Start a tunnel to `pool` for a client that has already sent `hello`. See `_admit`."""
        self._start_stream(
            sock, lambda: TcpClient(self._tcp_plan, sock, client, address_pair, pool, hello, failed)
        )

    def _retry(self, sock: SocketChannel, client: str, failed: FailedAttempt) -> None:
        self._start_tunnel(sock, client, None, failed.pool, NO_HELLO, failed)

    def _find_target(self, server_name: str) -> Pool | Split[Pool] | None:
        """Return where the current settings send the tunnel of a client; None: nowhere."""
        if server_name and (passed := self._pools.passed_through(server_name)):
            return passed
        return None if self._context.settings.speaks_http else self._pools.target

    def _refuse(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        error: DownstreamError,
    ) -> None:
        """Tell a client in plain HTTP why it is not served; see `_admit`."""

        def make() -> Http1Connection:
            refused = self._http(sock, client, address_pair)
            refused.reject(error)
            return refused

        self._start_stream(sock, make)

    def adopt(
        self, sock: socket.socket, client: str, address_pair: AddressPair | None, received: bytes
    ) -> None:
        """Take over an idle client from another process, which has read `received` of a request.

        That process may have had other access rules, and the client speaks plain text.
        """
        self._context.clients.accept_credit = 0
        shown = credentials_of(self._context, client.encode(), sock, secure=False)
        if self._tls is not None or not self._context.gate.access_policy.admit_connection(shown):
            sock.close()
            return

        def make() -> Http1Connection:
            adopted = self._http(sock, client, address_pair)
            adopted.resume_after_handover(received)
            return adopted

        self._start_stream(sock, make)

    def _start_stream(self, sock: SocketChannel, make: Callable[[], ReactorStream]) -> None:
        try:
            stream = make()
        except Exception:
            drop_failed(self._context, sock)
            return
        if stream.closed:
            return
        clients = self._context.clients
        try:
            clients.enter(stream)
            if clients.draining and not clients.allows_first_request:
                stream.drain()
            elif clients.parking:
                stream.park()
        except Exception:
            abort_after_bug(stream)
