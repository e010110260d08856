"""Tracks the running listeners of a process, and replaces them in a reload.

A removed listener is kept until its clients have left. A replaced socket stays open briefly, for
clients that were in the middle of their TCP handshake (`Latecomers`).
"""

import socket
from collections.abc import Callable, Iterator, Mapping, Sequence

from meshlb.config.schema import ListenerSettings
from meshlb.counters import ProxyCounters
from meshlb.net.containment import Contained
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_of
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.sockets_in_reload import Latecomers, ListenerSockets, RunningSocket
from meshlb.proxy.listeners.udp import UdpListener

Listener = StreamListener | UdpListener


class ListenerSet:
    """All listeners that have, or may get, clients.

    Attributes:
        current: the listeners of the settings in force, in their order.
        unbound: the bind error of each listener for a Kubernetes Gateway that is missing from
            `current`, by name.
    """

    def __init__(self, reactor: Reactor, counters: ProxyCounters, *, accepts: bool) -> None:
        """Start without listeners. `accepts`: False if other processes accept the clients."""
        self._reactor = reactor
        self._counters = counters
        self._accepts = accepts
        self.current: list[Listener] = []
        self.unbound: Mapping[str, str] = {}
        self._retired: list[Listener] = []
        """The listeners that a reload has removed, and that may still have clients."""
        self._replaced: list[Latecomers] = []

    def __iter__(self) -> Iterator[Listener]:
        return iter([*self.current, *self._retired])

    @property
    def held_sockets(self) -> list[RunningSocket]:
        """The sockets of the current listeners."""
        return [
            RunningSocket(listener.acceptor.sock, listener.acceptor.address, listener.settings)
            for listener in self.current
            if listener.acceptor.sock is not None
        ]

    @property
    def replaced_sockets(self) -> list[socket.socket]:
        """The sockets that an earlier reload has replaced, and that are still open."""
        return [replaced.sock for replaced in self._replaced if not replaced.is_closed]

    @property
    def udp_listeners(self) -> list[UdpListener]:
        """The current UDP listeners."""
        return [listener for listener in self.current if isinstance(listener, UdpListener)]

    def transparency_faults(self) -> Iterator[tuple[str, str]]:
        """Yield the name of each UDP pool in which `transparent` cannot work, and the reason.

        With that option, backends see the client's address as the source of its datagrams.
        """
        for listener in self.udp_listeners:
            yield from listener.transparent.faults(listener.pools.by_name.values())

    def begin_reload(self, wanted: Sequence[ListenerSettings], sockets: ListenerSockets) -> None:
        """Begin a reload: drain the listeners that are not wanted, and give up replaced sockets.

        `wanted` is the listeners of the new configuration, and `sockets` is the sockets found for
        them.
        """
        wanted_by_name = {listener.name: listener for listener in wanted}
        # These sockets stay open: a listener gets them, or they wait for late clients.
        kept_open = {*sockets.by_name.values(), *sockets.replaced}
        self._replaced = [replaced for replaced in self._replaced if not replaced.is_closed]

        for listener in [*self.current]:
            name = listener.name
            stays = name in wanted_by_name and _is_same_protocol(
                wanted_by_name[name], listener.settings
            )
            sock = listener.acceptor.sock
            if not stays or sock is not sockets.by_name[name]:
                listener.acceptor.release_socket(close=sock not in kept_open)
            if sock is not None and sock in sockets.replaced:
                on_accepted = self._on_late_client if self._accepts else None
                self._replaced.append(Latecomers(sock, self._reactor, on_accepted))
            if not stays:
                # Remove it now, because a drain is not undone even if the reload fails later.
                self.current.remove(listener)
                self._retired.append(listener)
                listener.drain()

    def finish_reload(
        self,
        wanted: Sequence[ListenerSettings],
        set_up: Callable[[ListenerSettings, Listener | None], Listener],
    ) -> None:
        """Complete a reload: make `wanted` the current listeners.

        `set_up` gets each listener's settings, and the running listener of that name, which it
        updates. If it gets None instead, it creates a listener.
        """
        not_updated = {listener.name: listener for listener in self.current}
        self.current = []
        try:
            for settings in wanted:
                self.current.append(set_up(settings, not_updated.get(settings.name)))
                not_updated.pop(settings.name, None)
        finally:
            # If `set_up` has raised, the remaining listeners go on with their old settings.
            self.current += not_updated.values()
        with Contained("reloads"):  # This reports an exception as a bug, and swallows it.
            self._forget_retired()

    def _forget_retired(self) -> None:
        """Drop removed listeners without clients, and their counters."""
        self._retired = [listener for listener in self._retired if listener.clients]
        for name in self._counters.listeners.keys() - {listener.name for listener in self}:
            del self._counters.listeners[name]

    def _on_late_client(self, sock: socket.socket, peer: str) -> None:
        """Pass a client of a replaced socket to the listener that now has its local address."""
        local_address = address_of(sock)
        for listener in self:
            if (
                isinstance(listener, StreamListener)
                and listener.acceptor.sock is not None
                and listener.acceptor.address.meets(local_address)
            ):
                listener.protocol_choice.on_accepted(sock, peer)
                return
        sock.close()

    def close_replaced_sockets(self) -> None:
        """Accept the clients that have connected to replaced sockets, and close these sockets."""
        for replaced in self._replaced:
            replaced.close()


def _is_same_protocol(settings: ListenerSettings, other: ListenerSettings) -> bool:
    """Return whether both have the same protocol and use of TLS, so that clients may stay."""
    return settings.protocol == other.protocol and (settings.tls is None) == (other.tls is None)
