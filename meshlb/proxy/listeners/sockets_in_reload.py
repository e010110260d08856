"""Finds the sockets of the listeners in a reload: which ones are kept, new or replaced.

A listener may move from one address of a port to the wildcard address, or back. The old socket and
the new one are then both open for a while, and no client is refused:

    prepare   the new one is bound; clients still reach the old one
    commit    new clients reach the new one
    then      clients in a TCP handshake with the old one can complete it (`Latecomers`)
"""

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from meshlb.config.schema import ListenerSettings
from meshlb.errors import ConfigError, ListenError
from meshlb.model import Address
from meshlb.net.containment import Contained
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.shared_ports import (
    block_clients,
    divert_new_clients,
    port_shared,
    unblock_clients,
)
from meshlb.net.sockets.tcp import (
    BACKLOG_CONNECTIONS,
    OUT_OF_RESOURCES,
    accept,
    address_of,
    describe,
)
from meshlb.records import dataclass

Bind = Callable[[ListenerSettings, bool], socket.socket]
"""A function that returns a new socket, bound to a listener's address.

The bool says whether the socket has to share its port with old sockets that it replaces.
"""


class RunningSocket(NamedTuple):
    """The socket that a running listener has."""

    sock: socket.socket
    address: Address
    settings: ListenerSettings


@dataclass(frozen=True, slots=True)
class ListenerSockets:
    """The sockets of all listeners after a reload, ready to be applied, or dropped with `close`."""

    by_name: Mapping[str, socket.socket]
    """The sockets by the names of the listeners that get them."""
    newly_opened: frozenset[socket.socket]
    """The new sockets, which no listener owns yet."""
    held_back: Mapping[socket.socket, Sequence[socket.socket]]
    """The new sockets that get no clients before `commit`, each with the old ones that it replaces.

    Without this delay, they would take clients from the old sockets before the reload is committed.
    """
    replaced: frozenset[socket.socket]
    """The old TCP sockets that stay open for late clients, as new ones overlap their addresses."""
    unbound: Mapping[str, str]
    """The bind errors of listeners for Kubernetes Gateways, by name.

    They are not raised, because one Gateway must not make the whole reload fail.
    """

    def commit(self) -> None:
        """Direct clients to the new sockets. The old ones are still open."""
        for sock, old_sockets in self.held_back.items():
            # After an error, the listener tries again, once the old sockets are closed.
            with suppress(OSError):
                unblock_clients(sock, beside=old_sockets)

    def close(self) -> None:
        """Drop the change: close the sockets that were opened for it."""
        for sock in self.newly_opened:
            sock.close()


def find_sockets(
    wanted: Sequence[ListenerSettings],
    current: Iterable[RunningSocket],
    *,
    bind: Bind,
    listening: bool,
    is_first: bool,
    already_replaced: Iterable[socket.socket],
) -> ListenerSockets:
    """Return a socket for each of the `wanted` listeners.

    A socket that is already bound as the configuration says is kept, whatever its listener's old
    name.

    Args:
        current: the sockets that listeners have now.
        bind: returns a new socket.
        listening: whether new sockets listen at once, so that they cannot fail later.
        is_first: whether this process is the first to bind the new sockets. If False, another
            process has bound them, and they already listen.
        already_replaced: sockets that earlier reloads have replaced, and that are still open.

    Raises:
        ConfigError: lists each address that cannot be bound; nothing is left open.
    """
    available = _ReusableSockets(current)
    # Listeners with port 0 (any port) go last: another listener may ask for the port that their
    # socket happens to have.
    ordered = sorted(wanted, key=lambda settings: settings.bind.port == 0)
    reused = {
        listener.name: sock
        for listener in ordered
        if (sock := available.take(listener)) is not None
    }
    unneeded = available.unneeded(reused.values())

    need_new_socket = [listener for listener in ordered if listener.name not in reused]
    # Only the first process to bind has to share ports with the old sockets.
    old_sockets = [*unneeded, *already_replaced] if is_first else []
    unbound: dict[str, str] = {}
    new_sockets, held_back = _open_all(
        need_new_socket, bind, old_sockets, unbound, listening=listening
    )

    replaced = frozenset(
        sock
        for sock in unneeded
        if listening
        and sock.type is socket.SOCK_STREAM
        and any(_overlaps(settings, sock) for settings in need_new_socket)
    )
    return ListenerSockets(
        {**reused, **new_sockets}, frozenset(new_sockets.values()), held_back, replaced, unbound
    )


def _open_all(
    wanted: Iterable[ListenerSettings],
    bind: Bind,
    old_sockets: Sequence[socket.socket],
    unbound: dict[str, str],
    *,
    listening: bool,
) -> tuple[dict[str, socket.socket], dict[socket.socket, Sequence[socket.socket]]]:
    """Open a socket for each of the `wanted` listeners, while `old_sockets` are still open.

    Return the sockets by listener name, and the value for `ListenerSockets.held_back`. Bind errors
    of Gateway listeners are added to `unbound`; any other raises a `ConfigError`.
    """
    new_sockets: dict[str, socket.socket] = {}
    held_back: dict[socket.socket, Sequence[socket.socket]] = {}
    faults: list[str] = []
    for settings in wanted:
        overlapping = [sock for sock in old_sockets if _overlaps(settings, sock)]
        try:
            sock, is_held_back = _open(settings, bind, overlapping, listening=listening)
        except ListenError as error:
            if settings.scope:  # Only a listener for a Kubernetes Gateway has a scope.
                unbound[settings.name] = str(error)
            else:
                faults.append(f"listener.{settings.name}.bind: {error}")
            continue
        new_sockets[settings.name] = sock
        if is_held_back:
            held_back[sock] = overlapping
    if faults:
        for sock in new_sockets.values():
            sock.close()
        raise ConfigError(faults)
    return new_sockets, held_back


class _ReusableSockets:
    """The sockets of the running listeners; a reload can give each of them to one listener."""

    def __init__(self, current: Iterable[RunningSocket]) -> None:
        self._by_address: dict[tuple[Address, bool], socket.socket] = {}
        """The sockets by their actual address, and by whether they are for UDP."""
        self._by_name: dict[tuple[str, Address, bool], socket.socket] = {}
        """The same sockets by listener name and configured address, for listeners with port 0."""
        for sock, address, settings in current:
            is_udp = settings.protocol == "udp"
            self._by_address[address, is_udp] = sock
            self._by_name[settings.name, settings.bind, is_udp] = sock

    def take(self, settings: ListenerSettings) -> socket.socket | None:
        """Return the socket that is bound as `settings` say; None if no such socket is left."""
        is_udp = settings.protocol == "udp"
        if settings.bind.port:
            sock = self._by_address.pop((settings.bind, is_udp), None)
        else:  # With port 0, the listener keeps the port that it has got before.
            sock = self._by_name.pop((settings.name, settings.bind, is_udp), None)
            if sock not in self._by_address.values():  # A listener with a fixed port may have it.
                return None
        return sock

    def unneeded(self, taken: Iterable[socket.socket]) -> list[socket.socket]:
        """Return the sockets that no listener has taken."""
        in_use = set(taken)
        return [sock for sock in self._by_address.values() if sock not in in_use]


def is_bound(address: Address, settings: ListenerSettings) -> bool:
    """Return whether `address` matches the `bind` of `settings`, where port 0 matches any port."""
    bind = settings.bind
    return address.host == bind.host and bind.port in (0, address.port)


def _overlaps(settings: ListenerSettings, sock: socket.socket) -> bool:
    """Return whether `sock` gets clients that are meant for a listener with these settings."""
    kind = socket.SOCK_DGRAM if settings.protocol == "udp" else socket.SOCK_STREAM
    return sock.type is kind and settings.bind.meets(address_of(sock))


def _open(
    settings: ListenerSettings, bind: Bind, overlapping: Sequence[socket.socket], *, listening: bool
) -> tuple[socket.socket, bool]:
    """Bind a new socket while the old sockets in `overlapping` are still open, and return it.

    Also return whether the socket is held back: it then gets no clients until `unblock_clients` is
    called.
    """
    # The kernel prefers a specific address to a wildcard, so such a socket would take clients from
    # the old one before the reload is committed.
    replaces_wildcard = not settings.bind.is_wildcard and any(
        address_of(sock).is_wildcard for sock in overlapping
    )
    with port_shared(overlapping) as bound:
        sock = bind(settings, bool(overlapping))
        bound.append(sock)
        if sock.type is socket.SOCK_DGRAM:
            if replaces_wildcard:
                block_clients(sock)
            return sock, replaces_wildcard
        if not listening or replaces_wildcard:
            # With `listening`, the socket is held back. That is safe, because no other process can
            # listen at its address while the wildcard socket does.
            return sock, listening
        try:
            sock.listen(BACKLOG_CONNECTIONS)
        except OSError as error:
            sock.close()
            raise ListenError(f"cannot listen on {settings.bind}: {describe(error)}") from error
    return sock, False


TCP_HANDSHAKE_S_MAX: Final = 3.0
"""How long a client may take to answer the kernel's SYN-ACK.

The network may lose one of the packets, which is sent again after a second.
"""


class Latecomers:
    """A replaced listening socket, kept open for the clients that were in their TCP handshake.

    Each process that listens at the socket has such an object. A process that accepts no clients
    only keeps the socket open, and does so for longer than the others. That is because a process
    that has closed the socket could not bind its address while another process still has it open.
    """

    def __init__(
        self,
        sock: socket.socket,
        reactor: Reactor,
        on_accepted: Callable[[socket.socket, str], None] | None,
    ) -> None:
        """Own `sock`, which listens, until `close` or until no more clients can arrive.

        `on_accepted` is called with each client and its IP address; None: other processes accept.
        """
        self.sock = sock
        self._reactor = reactor
        self._on_accepted = on_accepted
        self._closes_at = reactor.now + TCP_HANDSHAKE_S_MAX * (1 if on_accepted else 2)
        divert_new_clients(sock)  # Clients that begin to connect from now on reach the new socket.
        if on_accepted is not None:
            with suppress(OSError):  # Without the reactor, `close` still accepts the clients.
                reactor.register(sock.fileno(), self._accept)
        reactor.schedule(self, self._closes_at)

    @property
    def is_closed(self) -> bool:
        """Whether the socket has been closed."""
        return self.sock.fileno() < 0

    def _accept(self, event: int) -> None:
        assert self._on_accepted is not None
        for _ in range(BACKLOG_CONNECTIONS):
            try:
                sock, peer = accept(self.sock)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in OUT_OF_RESOURCES:
                    # Stop watching the socket, which would stay readable. `close` tries once more.
                    self._reactor.unregister(self.sock.fileno())
                    return
                continue
            with Contained("connections"):  # This reports an exception as a bug, and swallows it.
                self._on_accepted(sock, peer)

    def check_deadline(self, now: float) -> None:
        """Close the socket, because no more clients can arrive."""
        self.close()

    def abort(self) -> None:
        """Close the socket immediately, without accepting the clients in its queue."""
        self._reactor.unregister(self.sock.fileno())
        self.sock.close()

    def close(self) -> None:
        """Accept the clients that have connected, and close the socket."""
        if not self.is_closed:
            if self._on_accepted is not None:
                self._accept(0)
            self.abort()
