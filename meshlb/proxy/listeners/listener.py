"""Runs one listener: applies its settings, and decides how long its clients stay.

Its `Acceptor` has the listening socket, `ProtocolChoice` sets up new connections, and the
`ListenerContext` holds what clients share. After that, the listener only acts on its clients when
its access rules (`AccessPolicy`) change, when it drains, and when the node is upgraded.
"""

import socket
from collections.abc import Callable, Sequence
from functools import partial

from meshlb.config.schema import ListenerSettings
from meshlb.net.containment import abort_after_bug
from meshlb.net.native_clients import NativeClient, take_from_c
from meshlb.net.tls.to_clients import ServerTls
from meshlb.proxy.admission.access_policy import AccessPolicy, ClosedPolicy
from meshlb.proxy.admission.client_register import Client
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http2.connection import Http2Connection
from meshlb.proxy.listeners.acceptor import Acceptor, AcceptTurn
from meshlb.proxy.listeners.http_opening import opens_alike
from meshlb.proxy.listeners.protocol_choice import ProtocolChoice
from meshlb.proxy.listeners.tcp import TcpClient
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.tunnel.registry import tunnel_of
from meshlb.tunnel.tunnel import Tunnel

ASK_S = 0.5
"""How long idle keep-alive clients may send one more request while the listener drains."""


class StreamListener:
    """A running `[[listener]]` that accepts connections, that is, any but a UDP listener."""

    def __init__(
        self,
        settings: ListenerSettings,
        pools: ListenerPools,
        sock: socket.socket,
        context: ListenerContext,
        *,
        tls: ServerTls | None,
        accepts_max: int,
        turn: AcceptTurn | None,
        part_of: Callable[[int], int],
    ) -> None:
        """Set the listener up. See `Acceptor`, which owns `sock`, for the last three arguments."""
        self.name = settings.name
        self.context = context
        self.clients = context.clients
        self._reactor = context.reactor
        self.protocol_choice = ProtocolChoice(context)
        self.acceptor = Acceptor(
            sock,
            context,
            self.protocol_choice.on_accepted,
            on_declined=self.protocol_choice.take_up,
            on_crowded=self.protocol_choice.make_room,
            accepts_max=accepts_max,
            turn=turn,
            part_of=part_of,
        )
        self._reviewed_proxy_protocol = settings.proxy_protocol
        """The value of `proxy_protocol` under which the connected clients were admitted."""
        self.apply(settings, pools, tls=tls)

    def apply(
        self, settings: ListenerSettings, pools: ListenerPools, *, tls: ServerTls | None
    ) -> None:
        """Use other settings from now on; exchanges that have a backend keep the old ones."""
        # Clients that exist only as C structs depend on the listener's protocol and use of TLS.
        if self.clients.native and not opens_alike(self.settings, settings):
            take_from_c(self.clients.native)
        self.tls = tls
        self.pools = pools
        self.context.apply(settings, pools, address=self.acceptor.address, has_tls=tls is not None)
        access_policy = AccessPolicy(self.context, tls, pools.passed_through)
        self.context.gate.apply(
            access_policy, pools.limit, max_connections=settings.max_connections
        )
        self.protocol_choice.apply(settings, pools, tls=tls)

    @property
    def settings(self) -> ListenerSettings:
        """The settings in force."""
        return self.context.settings

    @property
    def access_policy(self) -> AccessPolicy:
        """The access rules in force."""
        return self.context.gate.access_policy

    # Changes of the access rules

    def review(
        self, clients: Sequence[Client | NativeClient], tunnels: Sequence[Tunnel | NativeClient]
    ) -> None:
        """Check clients and tunnels against the current access rules; disconnect refused ones.

        They belong to this listener, or to an earlier one of the same name. Most of the checks run
        in batches, after this method has returned.
        """
        self._reactor.update_time()
        self.context.gate.count_unchecked(len(clients))
        if self._reviewed_proxy_protocol == self.settings.proxy_protocol:
            self._reactor.in_turns(clients, partial(self._review_client, None))
        else:
            # Connections do not record the `proxy_protocol` setting that admitted them, so refuse
            # all of them. Do it at once: a connection that first became a tunnel would record the
            # new setting.
            self._reviewed_proxy_protocol = self.settings.proxy_protocol
            access_policy = ClosedPolicy(self.context, self.tls)
            for client in clients:
                try:
                    self._review_client(access_policy, client)
                except Exception:
                    abort_after_bug(client)
        self._reactor.in_turns(tunnels, self._review_tunnel)

    def _review_client(
        self, access_policy: AccessPolicy | None, handle: Client | NativeClient
    ) -> None:
        """Check one client against `access_policy`; None stands for the current rules."""
        self.context.gate.count_unchecked(-1)
        # A client that exists only as a C struct gets its Python object for this.
        client = handle.to_python() if hasattr(handle, "to_python") else handle
        # Clients of other types are in a handshake, after which `ProtocolChoice` checks them.
        if isinstance(client, (Http1Connection, Http2Connection, TcpClient)):
            client.review(access_policy or self.access_policy)

    def _review_tunnel(self, handle: Tunnel | NativeClient) -> None:
        if (tunnel := tunnel_of(handle)) is not None:
            self.access_policy.review_tunnel(tunnel)

    # Upgrades and drains

    def park(self) -> None:
        """Pause for an upgrade of the process.

        No clients are accepted, and connections that can move to the new process read no further
        request.
        """
        self.acceptor.pause_accepting()
        self.clients.park()

    def unpark(self) -> None:
        """Undo `park`, because the upgrade has failed."""
        self.clients.call_off_upgrade()
        self.acceptor.listen()
        self.clients.unpark()

    def drain(self, *, ask_s: float = 0.0) -> None:
        """Stop accepting, and end each connection as soon as it has nothing in progress.

        Clients that have already connected, and perhaps sent a request, are accepted first. For
        `ask_s`, idle keep-alive clients may send one more request; see `ListenerClients.drain`.
        """
        self._reactor.update_time()
        self.clients.close_after_response()
        self.acceptor.accept_waiting()
        self.acceptor.stop_accepting()
        self.clients.drain(ask_s=ask_s)
