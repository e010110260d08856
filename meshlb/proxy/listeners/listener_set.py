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
from meshlb.proxy.listeners.sockets_in_reload import HeldSocket, Latecomers, ListenerSockets
from meshlb.proxy.listeners.udp import UdpListener

Listener = StreamListener | UdpListener


class ListenerSet:
    """All listeners that have, or may get, clients.

    Attributes:
        current: the listeners of the settings in force, in their order.
        unbound: the bind error of each Gateway listener that is missing from `current`, by name.
    """

    def __init__(self, reactor: Reactor, counters: ProxyCounters, *, accepts: bool) -> None:
        """Start without listeners. `accepts`: False if other processes accept the clients."""
        self._reactor = reactor
        self._counters = counters
        self._accepts = accepts
        self.current: list[Listener] = []
        self.unbound: Mapping[str, str] = {}
        self._retired: list[Listener] = []
        self._latecomers: list[Latecomers] = []

    def __iter__(self) -> Iterator[Listener]:
        return iter([*self.current, *self._retired])

    @property
    def held_sockets(self) -> list[HeldSocket]:
        """The sockets of the current listeners."""
        return [
            HeldSocket(each.acceptor.sock, each.acceptor.address, each.settings)
            for each in self.current
            if each.acceptor.sock is not None
        ]

    @property
    def ending_sockets(self) -> list[socket.socket]:
        """The sockets that an earlier reload has replaced, and that are still open."""
        return [late.sock for late in self._latecomers if not late.is_over]

    @property
    def for_udp(self) -> list[UdpListener]:
        """The current UDP listeners."""
        return [each for each in self.current if isinstance(each, UdpListener)]

    def transparency_faults(self) -> Iterator[tuple[str, str]]:
        """Yield the `TransparentSender.faults` of all UDP listeners."""
        for listener in self.for_udp:
            yield from listener.transparent.faults(listener.pools.every.values())

    def release(self, wanted: Sequence[ListenerSettings], sockets: ListenerSockets) -> None:
        """Begin a reload: drain the listeners that are not wanted, and give up replaced sockets."""
        by_name = {listener.name: listener for listener in wanted}
        taken = {*sockets.by_name.values(), *sockets.followed}
        self._latecomers = [late for late in self._latecomers if not late.is_over]
        for listener in [*self.current]:
            name = listener.name
            stays = name in by_name and _speaks_alike(by_name[name], listener.settings)
            sock = listener.acceptor.sock
            if not stays or sock is not sockets.by_name[name]:
                listener.acceptor.release_socket(close=sock not in taken)
            if sock is not None and sock in sockets.followed:
                on_accepted = self._accept_late if self._accepts else None
                self._latecomers.append(Latecomers(sock, self._reactor, on_accepted))
            if not stays:
                self.current.remove(listener)  # Undoing a failed reload cannot undo a drain.
                self._retired.append(listener)
                listener.drain()

    def place(
        self,
        wanted: Sequence[ListenerSettings],
        set_up: Callable[[ListenerSettings, Listener | None], Listener],
    ) -> None:
        """Complete a reload. `set_up` updates a kept listener, or creates one if given None."""
        staying = {listener.name: listener for listener in self.current}
        self.current = []
        try:
            for settings in wanted:
                self.current.append(set_up(settings, staying.get(settings.name)))
                staying.pop(settings.name, None)
        finally:
            self.current += staying.values()  # After an internal error, they keep their rules.
        with Contained("reloads"):
            self._forget_retired()

    def _forget_retired(self) -> None:
        """Drop removed listeners without clients, and their counters."""
        self._retired = [listener for listener in self._retired if listener.clients]
        for name in self._counters.listeners.keys() - {listener.name for listener in self}:
            del self._counters.listeners[name]

    def _accept_late(self, sock: socket.socket, peer: str) -> None:
        """Accept a client of a socket that another one has replaced."""
        place = address_of(sock)
        for listener in self:
            if (
                isinstance(listener, StreamListener)
                and listener.acceptor.sock is not None
                and listener.acceptor.address.meets(place)
            ):
                listener.protocol_choice.on_accepted(sock, peer)
                return
        sock.close()

    def end_latecomers(self) -> None:
        """Accept the clients that have connected to replaced sockets, and close these sockets."""
        for late in self._latecomers:
            late.close()


def _speaks_alike(one: ListenerSettings, other: ListenerSettings) -> bool:
    """Return whether both have the same protocol and use of TLS, so that clients may stay."""
    return one.protocol == other.protocol and (one.tls is None) == (other.tls is None)
