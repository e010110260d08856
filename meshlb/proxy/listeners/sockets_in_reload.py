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
    hold_back,
    leave_newcomers,
    let_in,
    port_shared,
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
"""Returns a new socket. The flag makes it share its port with the sockets that it replaces."""


class HeldSocket(NamedTuple):
    """The socket that a running listener has."""

    sock: socket.socket
    address: Address
    settings: ListenerSettings


@dataclass(frozen=True, slots=True)
class ListenerSockets:
    """The sockets of all listeners after a reload, ready to be applied, or dropped with `close`."""

    by_name: Mapping[str, socket.socket]
    """The sockets by the names of the listeners that get them."""
    fresh: frozenset[socket.socket]
    """The new sockets, which no listener owns yet."""
    held_back: Mapping[socket.socket, Sequence[socket.socket]]
    """Maps each new socket that gets no clients before `begin` to the old ones it replaces."""
    followed: frozenset[socket.socket]
    """The old sockets at whose addresses new ones listen."""
    unbound: Mapping[str, str]
    """The bind errors of Gateway listeners, by name; one Gateway must not fail the reload."""

    def begin(self) -> None:
        """Direct clients to the new sockets. The old ones are still open."""
        for sock, former in self.held_back.items():
            with suppress(OSError):  # Its listener tries again once the others are closed.
                let_in(sock, beside=former)

    def close(self) -> None:
        """Drop the change: close the sockets that were opened for it."""
        for sock in self.fresh:
            sock.close()


def find_sockets(
    wanted: Sequence[ListenerSettings],
    current: Iterable[HeldSocket],
    *,
    bind: Bind,
    listening: bool,
    is_first: bool,
    ending: Iterable[socket.socket],
) -> ListenerSockets:
    """Return a socket for each listener.

    A socket that is already bound as the configuration says is kept, whatever its listener's old
    name.

    Args:
        current: the sockets that listeners have now.
        bind: returns a new socket.
        listening: new sockets listen at once, so that they cannot fail later.
        is_first: False: another process has bound the new sockets, and they listen.
        ending: sockets from earlier reloads that are still open.

    Raises:
        ConfigError: lists each address that cannot be bound; nothing is left open.
    """
    held = _Held(current)
    # Listeners that accept any port go last: another one may want the port of their socket.
    ordered = sorted(wanted, key=lambda settings: settings.bind.port == 0)
    sockets = {each.name: sock for each in ordered if (sock := held.take(each)) is not None}
    leaving = held.left(sockets.values())
    opened = [each for each in ordered if each.name not in sockets]
    former = [*leaving, *ending] if is_first else []
    unbound: dict[str, str] = {}
    fresh, held_back = _open_all(opened, bind, former, unbound, listening=listening)
    followed = frozenset(
        sock
        for sock in leaving
        if listening
        and sock.type is socket.SOCK_STREAM
        and any(_are_rivals(settings, sock) for settings in opened)
    )
    return ListenerSockets(
        {**sockets, **fresh}, frozenset(fresh.values()), held_back, followed, unbound
    )


def _open_all(
    wanted: Iterable[ListenerSettings],
    bind: Bind,
    former: Sequence[socket.socket],
    unbound: dict[str, str],
    *,
    listening: bool,
) -> tuple[dict[str, socket.socket], dict[socket.socket, Sequence[socket.socket]]]:
    """Return new sockets by listener name, and `ListenerSockets.held_back`; fill `unbound`."""
    fresh: dict[str, socket.socket] = {}
    held_back: dict[socket.socket, Sequence[socket.socket]] = {}
    faults: list[str] = []
    for settings in wanted:
        beside = [sock for sock in former if _are_rivals(settings, sock)]
        try:
            sock, is_held_back = _open(settings, bind, beside, listening=listening)
        except ListenError as error:
            if settings.scope:
                unbound[settings.name] = str(error)
            else:
                faults.append(f"listener.{settings.name}.bind: {error}")
            continue
        fresh[settings.name] = sock
        if is_held_back:
            held_back[sock] = beside
    if faults:
        for sock in fresh.values():
            sock.close()
        raise ConfigError(faults)
    return fresh, held_back


class _Held:
    """The sockets that are open now; each can be taken once."""

    def __init__(self, current: Iterable[HeldSocket]) -> None:
        self._by_place: dict[tuple[Address, bool], socket.socket] = {}
        self._by_name: dict[tuple[str, Address, bool], socket.socket] = {}
        for sock, address, settings in current:
            is_udp = settings.protocol == "udp"
            self._by_place[address, is_udp] = sock
            self._by_name[settings.name, settings.bind, is_udp] = sock

    def take(self, settings: ListenerSettings) -> socket.socket | None:
        """Return the socket that is bound as `settings` say; None: none is, or it is taken."""
        is_udp = settings.protocol == "udp"
        if settings.bind.port:
            sock = self._by_place.pop((settings.bind, is_udp), None)
        else:
            sock = self._by_name.pop((settings.name, settings.bind, is_udp), None)
            if sock not in self._by_place.values():
                return None
        return sock

    def left(self, taken: Iterable[socket.socket]) -> list[socket.socket]:
        """Return the sockets that are not needed any more."""
        wanted = set(taken)
        return [sock for sock in self._by_place.values() if sock not in wanted]


def is_bound(address: Address, settings: ListenerSettings) -> bool:
    """Return whether a listener at `address` is where `settings` put it."""
    bind = settings.bind
    return address.host == bind.host and bind.port in (0, address.port)


def _are_rivals(settings: ListenerSettings, sock: socket.socket) -> bool:
    """Return whether `sock` gets clients that are meant for a listener with these settings."""
    kind = socket.SOCK_DGRAM if settings.protocol == "udp" else socket.SOCK_STREAM
    return sock.type is kind and settings.bind.meets(address_of(sock))


def _open(
    settings: ListenerSettings, bind: Bind, beside: Sequence[socket.socket], *, listening: bool
) -> tuple[socket.socket, bool]:
    """Return a new socket, and whether it gets no clients before `let_in`."""
    takes_over = not settings.bind.is_wildcard and any(
        address_of(sock).is_wildcard for sock in beside
    )
    with port_shared(beside) as bound:
        sock = bind(settings, bool(beside))
        bound.append(sock)
        if sock.type is socket.SOCK_DGRAM:
            if takes_over:
                hold_back(sock)
            return sock, takes_over
        if not listening or takes_over:
            # No other process can listen there while the wildcard socket does.
            return sock, listening
        try:
            sock.listen(BACKLOG_CONNECTIONS)
        except OSError as error:
            sock.close()
            raise ListenError(f"cannot listen on {settings.bind}: {describe(error)}") from error
    return sock, False


LATE_S_MAX: Final = 3.0
"""How long a client may take to answer the kernel's SYN-ACK.

The network may lose one of the packets, which is sent again after a second.
"""


class Latecomers:
    """Accepts clients that were connecting to a socket when another one replaced it.

    Each process that listens at the socket has an object for it. A process that accepts no clients
    only keeps the socket open, and for longer than the others: while it is open in any process, a
    process that does not know the socket cannot bind its address.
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
        self._ends_at = reactor.now + LATE_S_MAX * (1 if on_accepted else 2)
        leave_newcomers(sock)
        if on_accepted is not None:
            with suppress(OSError):  # `close` accepts the clients then.
                reactor.register(sock.fileno(), self._accept)
        reactor.schedule(self, self._ends_at)

    @property
    def is_over(self) -> bool:
        """Whether no more clients are expected."""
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
                    # `close` tries once more.
                    self._reactor.unregister(self.sock.fileno())
                    return
                continue
            with Contained("connections"):
                self._on_accepted(sock, peer)

    def check_deadline(self, now: float) -> None:
        """Close the socket, because no more clients can arrive."""
        self.close()

    def abort(self) -> None:
        """Close the socket immediately. This is the reactor's last resort."""
        self._reactor.unregister(self.sock.fileno())
        self.sock.close()

    def close(self) -> None:
        """Accept the clients that have connected, and close the socket."""
        if not self.is_over:
            if self._on_accepted is not None:
                self._accept(0)
            self.abort()
