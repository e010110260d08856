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
from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import AccessPolicy, DenyAllPolicy
from meshlb.proxy.admission.client_register import Client
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http2.connection import Http2Connection
from meshlb.proxy.listeners.acceptor import AcceptBalancer, Acceptor
from meshlb.proxy.listeners.handshakes import Handshake
from meshlb.proxy.listeners.http_opening import is_same_protocol
from meshlb.proxy.listeners.protocol_choice import ProtocolChoice
from meshlb.proxy.listeners.tcp import TcpClient
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.tunnel.registry import as_python_tunnel
from meshlb.tunnel.tunnel import Tunnel

DRAIN_GRACE_S = 0.5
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
        accept_balancer: AcceptBalancer | None,
        process_share_of: Callable[[int], int],
    ) -> None:
        """Set the listener up; its `Acceptor` takes ownership of `sock`.

        Args:
            accepts_max: clients accepted per event; 0 if only other processes accept here.
            accept_balancer: decides when to leave new clients to other processes; None if the
                socket is not shared.
            process_share_of: returns this process's share of a number of connections.
        """
        self.name = settings.name
        self.context = context
        self.clients = context.clients
        self._reactor = context.reactor
        self.protocol_choice = ProtocolChoice(context)
        self.acceptor = Acceptor(
            sock,
            context,
            self.protocol_choice,
            accepts_max=accepts_max,
            accept_balancer=accept_balancer,
            process_share_of=process_share_of,
        )
        self._admitted_proxy_protocol = settings.proxy_protocol
        """The value of `proxy_protocol` under which the connected clients were admitted."""
        self.apply(settings, pools, tls=tls)

    def apply(
        self, settings: ListenerSettings, pools: ListenerPools, *, tls: ServerTls | None
    ) -> None:
        """Use other settings from now on; exchanges that have a backend keep the old ones."""
        # Clients that exist only as C structs depend on the listener's protocol and use of TLS.
        if self.clients.native and not is_same_protocol(self.settings, settings):
            take_from_c(self.clients.native)
        self.tls = tls
        self.pools = pools
        self.context.apply(settings, pools, address=self.acceptor.address, has_tls=tls is not None)
        access_policy = AccessPolicy(self.context, tls, pools.passthrough_target)
        # The gate applies the access rules and the limits to each new client.
        self.context.gate.apply(
            access_policy, pools.connection_limit, max_connections=settings.max_connections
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

    def follow_blocks(self) -> None:
        """Judge new clients and requests by the present blocks."""
        self.context.renew_address_rules()
        self.context.gate.follow_address_rules()
        self.protocol_choice.follow_address_rules()

    def recheck_access(
        self, clients: Sequence[Client | NativeClient], tunnels: Sequence[Tunnel | NativeClient]
    ) -> None:
        """Check clients and tunnels against the current access rules; disconnect refused ones.

        They belong to this listener, or to an earlier one of the same name. If there are many, some
        checks may run after this method has returned.
        """
        self._reactor.update_time()
        # The gate counts the clients that await this check; `_recheck_client` counts down.
        self.context.gate.add_unchecked(len(clients))
        if self._admitted_proxy_protocol == self.settings.proxy_protocol:
            self._reactor.for_each_in_batches(clients, partial(self._recheck_client, None))
        else:
            # Connections do not record the `proxy_protocol` setting that admitted them, so refuse
            # all of them. Do it at once: a connection that first became a tunnel would record the
            # new setting.
            self._admitted_proxy_protocol = self.settings.proxy_protocol
            access_policy = DenyAllPolicy(self.context, self.tls)
            for client in clients:
                try:
                    self._recheck_client(access_policy, client)
                except Exception:
                    abort_after_bug(client)
        self._reactor.for_each_in_batches(tunnels, self._recheck_tunnel)

    def _recheck_client(
        self, access_policy: AccessPolicy | None, handle: Client | NativeClient
    ) -> None:
        """Check one client against `access_policy`; None stands for the current rules."""
        self.context.gate.add_unchecked(-1)
        # A client that exists only as a C struct gets its Python object for this.
        client = handle.to_python() if hasattr(handle, "to_python") else handle
        if isinstance(client, (Http1Connection, Http2Connection, TcpClient)):
            client.review(access_policy or self.access_policy)
        elif isinstance(client, Handshake) and isinstance(access_policy, DenyAllPolicy):
            # `ProtocolChoice` applies other rules after the handshake, but it cannot tell by then
            # that the client's address may be wrong.
            self.context.listener_counters.count(Reason.DENIED)
            client.close()

    def _recheck_tunnel(self, handle: Tunnel | NativeClient) -> None:
        if (tunnel := as_python_tunnel(handle)) is not None:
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
        self.clients.cancel_upgrade()
        self.acceptor.listen()
        self.clients.unpark()

    def drain(self, *, grace_s: float = 0.0) -> None:
        """Stop accepting, and end each connection as soon as it has nothing in progress.

        Clients that have already connected, and perhaps sent a request, are accepted first. For
        `grace_s`, idle keep-alive clients may send one more request.
        """
        self._reactor.update_time()
        self.clients.close_after_response()
        self.acceptor.accept_waiting()
        self.acceptor.stop_accepting()
        self.clients.drain(grace_s=grace_s)
