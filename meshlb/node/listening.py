"""The listening sockets of a node: they outlive a membership, and pass to the next process.

These are the sockets of the cluster's two ports, the name server, the admin API and the Redis port,
and the listeners' sockets inherited from an earlier process. If the configuration has changed the
address of a socket, the socket is closed and a new one is bound. Where the two addresses overlap,
the new socket shares the port with that of the earlier process, which may yet resume.

A machine may get addresses late: by DHCP, from a VPN, when a port gets its link, or after IPv6
duplicate address detection. Their sockets are bound like those at floating addresses, so the kernel
serves them once they appear. An upgrade refuses an absent address only if it is new, as it is then
probably mistyped.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from socket import AF_UNIX, SOCK_DGRAM, SOCK_STREAM, SocketKind, socket
from typing import Final

import structlog
import trio

from meshlb.cluster.transport.datagrams import bind_ports
from meshlb.config import Settings, UnixPath
from meshlb.config.changes import may_be_absent
from meshlb.config.schema import binds_of
from meshlb.config.schema.listener import SCOPE_MARK
from meshlb.errors import ListenError
from meshlb.model import Address
from meshlb.net.admin_port.listening import AdminSocket
from meshlb.net.fd_passing import FdMessage
from meshlb.net.sockets.shared_ports import port_shared
from meshlb.net.sockets.tcp import (
    BACKLOG_CONNECTIONS,
    NO_SUCH_ADDRESS,
    address_of,
    bind_tcp,
    bind_udp,
    can_bind,
    describe,
    is_tentative,
)
from meshlb.node.supervision import sd_notify

FRESH_S: Final = 1.0
"""How long the list of absent addresses is cached, because each DNS query needs it."""

log = structlog.get_logger()


def try_out(settings: Settings) -> None:
    """Bind every address that a node would, and release them again.

    Raises:
        ListenError: an address cannot be bound, perhaps because two parts of the node use it.
    """
    with ExitStack() as bound:
        for address, kind in binds_of(settings):
            bind = bind_tcp if kind is SOCK_STREAM else bind_udp
            sock = bound.enter_context(bind(address, may_be_absent=settings.floats(address)))
            if kind is SOCK_STREAM:
                try:
                    sock.listen()
                except OSError as error:
                    message = f"cannot listen on {address}: {describe(error)}"
                    raise ListenError(message) from error


def unusable_new_ports(old: Settings, new: Settings) -> Iterator[str]:
    """Yield why a port that only `new` has cannot be bound; a reload tries those of listeners."""
    known = {address.port for address, _ in binds_of(old)} | {it.bind.port for it in new.listeners}
    for address, kind in binds_of(new):
        if address.port not in known:
            bind = bind_tcp if kind is SOCK_STREAM else bind_udp
            try:
                bind(address, may_be_absent=may_be_absent(address, old, new)).close()
            except ListenError as error:
                yield str(error)


def missing_addresses(settings: Settings) -> list[str]:
    """Return the addresses that this machine does not have, or may not use yet.

    Floating addresses are left out: they arrive once the node runs, and its listeners can be bound
    to them before.
    """
    hosts = {address.host: address for address, _ in binds_of(settings)}
    hosts = {host: address for host, address in hosts.items() if not settings.floats(address)}
    return [host for host, at in hosts.items() if not (at.is_wildcard or can_bind(at))]


class AbsentAddresses:
    """Finds the `bind` addresses that the machine lacks; reports changes to log and supervisor."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        """Check the addresses for the first time; `settings` returns the settings in force."""
        self._settings = settings
        self._stale_at = -math.inf
        self._hosts: tuple[str, ...] = ()
        self._never_seen = frozenset[str]()
        self._never_seen = frozenset(self.hosts())

    def hosts(self) -> tuple[str, ...]:
        """Return the absent addresses, without floating ones."""
        if (now := trio.current_time()) >= self._stale_at:
            self._stale_at = now + FRESH_S
            before = self._hosts
            self._hosts = tuple(missing_addresses(self._settings()))
            if self._hosts != before:
                self._never_seen = self._never_seen.intersection(self._hosts)
                self._report()
        return self._hosts

    def why_unreachable(self) -> str:
        """Return why no listener can get clients; empty if one can.

        An address that it once had is ignored: keepalived may bring it back only to a ready node.
        """
        if self._never_seen and self.hosts():
            hosts = {each.bind.host for each in self._settings().listeners}
            if hosts and hosts.issubset(self._never_seen):
                return f"this machine lacks the listeners' address {', '.join(sorted(hosts))}"
        return ""

    def close(self) -> None:
        """Withdraw the report from the supervisor, as the next process may bind other addresses."""
        if self._hosts:
            sd_notify.tell_status("")

    def _report(self) -> None:
        hosts = ", ".join(self._hosts)
        sd_notify.tell_status(hosts and f"waiting until this machine has the address {hosts}")
        if not self._hosts:
            log.info("this machine has all addresses to listen on")
            return
        log.warning(
            "waiting until this machine has the addresses to listen on",
            missing=[*self._hosts],
            reason=f"{NO_SUCH_ADDRESS}; if it is mistyped, correct `bind`",
        )


class ListeningSockets:
    """The listening sockets of one process; `close` or `hand_over` ends their use.

    Attributes:
        cluster: the UDP and the TCP socket of the cluster port; empty for a node without a cluster.
        dns: the sockets of the name server, UDP and TCP for each of its addresses.
        admin: the socket of the admin API.
        redis: the socket for Redis clients; None if the node does not serve it.
        listeners: sockets that the data plane can take instead of binding its own, by listener
            name. Some may have the address of the earlier process, whose clients are there until it
            ends.
    """

    def __init__(self, settings: Settings, inherited: FdMessage | None = None) -> None:
        """Bind the sockets that are not inherited.

        Raises:
            ListenError: an address cannot be bound; no socket is left open.
        """
        left = _InheritedSockets(inherited)
        self.listeners = left.listeners(settings)
        self.cluster: Sequence[socket] = ()
        self.dns: list[socket] = []
        self.redis: socket | None = None
        try:
            if inherited is not None:
                left.refuse_new_absent_addresses(settings)
            if settings.cluster is not None:
                bind = settings.cluster.bind
                self.cluster = left.cluster(bind) or _bind_ports(bind, left)
            for bind in () if settings.dns is None else settings.dns.bind:
                self.dns.append(left.dns(bind, SOCK_DGRAM) or left.bind(bind, SOCK_DGRAM))
                self.dns.append(left.dns(bind, SOCK_STREAM) or left.bind(bind, SOCK_STREAM))
            if settings.redis_clients is not None:
                bind = settings.redis_clients.bind
                self.redis = left.at(bind, left.redis) or left.bind(bind, SOCK_STREAM)
            door = settings.admin.bind
            admin = left.at(door, left.admin)
            if admin is None and isinstance(door, Address) and left.beside(door):
                admin = left.bind(door, SOCK_STREAM)
            self.admin = AdminSocket(door, admin)
        except BaseException:
            self._close_others()
            raise
        finally:
            left.close()

    def close(self) -> None:
        """Close all sockets, as the node stops."""
        self.admin.close()
        self._close_others()

    def hand_over(self) -> None:
        """Close this process's copies of the sockets, which another process has taken over."""
        self.admin.hand_over()
        self._close_others()

    def _close_others(self) -> None:
        for sock in (*self.cluster, *self.dns, *self.listeners.values(), self.redis):
            if sock is not None:
                sock.close()


def _bind_ports(bind: Address, left: "_InheritedSockets") -> Sequence[socket]:
    if left.beside(bind):
        return [left.bind(bind, kind) for kind in (SOCK_DGRAM, SOCK_STREAM)]
    return bind_ports(bind)


class _InheritedSockets:
    """The sockets inherited from an earlier process; those that are not taken get closed."""

    def __init__(self, inherited: FdMessage | None) -> None:
        sockets = [] if inherited is None else list(inherited.sockets)
        names: list[str] = [] if inherited is None else inherited.payload["listeners"]
        ports: int = 0 if inherited is None else inherited.payload["cluster"]
        self._listeners = dict(zip(names, sockets, strict=False))
        self._ports = sockets[len(names) : len(names) + ports]
        dns: int = 0 if inherited is None else inherited.payload.get("dns", 0)
        self._dns = sockets[len(names) + ports :][:dns]
        self.redis = (
            sockets[-2] if inherited is not None and inherited.payload.get("pubsub") else None
        )
        self.admin = sockets[-1] if sockets else None
        self._sockets = sockets
        self._untaken = set(sockets)

    def refuse_new_absent_addresses(self, settings: Settings) -> None:
        """Raise `ListenError` for an absent address that the earlier process has not bound."""
        known = {address_of(sock).host for sock in self._sockets if sock.family is not AF_UNIX}
        new = {*missing_addresses(settings)} - known
        for address, _ in binds_of(settings):
            if address.host in new and not is_tentative(address.host):
                raise ListenError(f"cannot listen on {address}: {NO_SUCH_ADDRESS}")

    def beside(self, bind: Address) -> list[socket]:
        """Return the sockets of the earlier process whose address overlaps with `bind`."""
        internet = [sock for sock in self._sockets if sock.family is not AF_UNIX]
        return [sock for sock in internet if bind.meets(address_of(sock))]

    def bind(self, bind: Address, kind: SocketKind) -> socket:
        """Bind a new socket; if it shares its port with an inherited one, listen at once.

        `listen` would fail once the port is no longer shared.

        Raises:
            ListenError: the address cannot be bound.
        """
        make = bind_tcp if kind is SOCK_STREAM else bind_udp
        former = self.beside(bind)
        with port_shared(former) as bound:
            sock = make(bind, may_be_absent=True, shares_port=bool(former))
            bound.append(sock)
            if former and kind is SOCK_STREAM:
                sock.listen(BACKLOG_CONNECTIONS)
        return sock

    def listeners(self, settings: Settings) -> dict[str, socket]:
        """Return the inherited socket for each listener whose address has not changed.

        A listener whose address has changed gets a socket at an overlapping address, if there is
        one, as long as clients connect there.
        """
        places = {(address_of(sock), sock.type): sock for sock in self._listeners.values()}
        found: dict[str, socket] = {}
        for listener in settings.listeners:
            if listener.bind.port:
                kind = SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM
                sock = places.get((listener.bind, kind))
            else:
                sock = self._listeners.get(listener.name)
                if sock is not None and address_of(sock).host != listener.bind.host:
                    sock = None
            if sock in self._untaken and sock is not None:
                found[listener.name] = self._take(sock)
        for listener in settings.listeners:
            kind = SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM
            if listener.name not in found and (former := self.beside(listener.bind)):
                mine = (sock for sock in former if sock.type is kind and sock in self._untaken)
                sock = next(mine, None)
                if sock is not None:
                    found[listener.name] = self._take(sock)
                elif any(each.type is kind for each in former):
                    found[listener.name] = self.bind(listener.bind, kind)
        for name, sock in self._listeners.items():
            if SCOPE_MARK in name and sock in self._untaken:  # For the listener of a Gateway.
                found[name] = self._take(sock)
        return found

    def cluster(self, bind: Address) -> Sequence[socket]:
        """Return the sockets of the cluster's two ports, if they are bound to `bind`."""
        if not self._ports or (bind.port and address_of(self._ports[0]) != bind):
            return ()
        return [self._take(sock) for sock in self._ports]

    def dns(self, bind: Address, kind: SocketKind) -> socket | None:
        """Return the socket of the name server at an address, or None."""
        found = (sock for sock in self._dns if (address_of(sock), sock.type) == (bind, kind))
        sock = next(found, None)
        return None if sock is None else self._take(sock)

    def at(self, bind: Address | UnixPath, sock: socket | None) -> socket | None:
        """Return `sock`, which is `redis` or `admin`, if it exists and is bound to `bind`."""
        return None if sock is None or not _is_at(sock, bind) else self._take(sock)

    def _take(self, sock: socket) -> socket:
        self._untaken.discard(sock)
        return sock

    def close(self) -> None:
        """Close the sockets that were not taken."""
        for sock in self._untaken:
            sock.close()


def _is_at(sock: socket, bind: Address | UnixPath) -> bool:
    place = sock.getsockname()
    if isinstance(bind, UnixPath):
        return bool(place == str(bind.path))
    return isinstance(place, tuple) and place[0] == bind.host and bind.port in (0, place[1])
