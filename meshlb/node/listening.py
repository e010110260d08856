"""The listening sockets of a node, which stay open during an upgrade and pass to the next process.

These are the cluster's UDP and TCP socket, the sockets of the name server, the admin API and the
Redis port, and the listeners' sockets inherited from the previous process. If the configuration has
changed the address of a socket, the socket is closed and a new one is bound. Where the two
addresses overlap, the new socket shares the port with that of the previous process, which resumes
if the upgrade fails.

A machine may get addresses late: by DHCP, from a VPN, when an interface gets its link, or after
IPv6 duplicate address detection. Such an absent address is bound anyway, like a floating address,
so the kernel serves it once it appears. An upgrade refuses an absent address only if it is new, as
it is then probably mistyped.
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
from meshlb.config.schema.listener import SCOPE_SEPARATOR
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

ABSENT_CACHE_S: Final = 1.0
"""How long the list of absent addresses is cached, because each DNS query needs it."""

log = structlog.get_logger()


def check_bindable(settings: Settings) -> None:
    """Bind every address that a node would, and release them again.

    Raises:
        ListenError: an address cannot be bound, perhaps because two parts of the node use it.
    """
    with ExitStack() as bound:
        for address, kind in binds_of(settings):
            bind = bind_tcp if kind is SOCK_STREAM else bind_udp
            sock = bound.enter_context(bind(address, may_be_absent=settings.is_floating(address)))
            if kind is SOCK_STREAM:
                try:
                    sock.listen()
                except OSError as error:
                    message = f"cannot listen on {address}: {describe(error)}"
                    raise ListenError(message) from error


def unusable_new_ports(old: Settings, new: Settings) -> Iterator[str]:
    """Yield an error message for each port that only `new` has, and that cannot be bound.

    The ports of listeners are left out, because a reload tries those.
    """
    skipped_ports = {address.port for address, _ in binds_of(old)}
    skipped_ports = skipped_ports | {listener.bind.port for listener in new.listeners}
    for address, kind in binds_of(new):
        if address.port not in skipped_ports:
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
    hosts = {host: address for host, address in hosts.items() if not settings.is_floating(address)}
    return [
        host for host, address in hosts.items() if not (address.is_wildcard or can_bind(address))
    ]


class AbsentAddresses:
    """Tracks the `bind` addresses that the machine lacks; tells the log and systemd of changes."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        """Check the addresses for the first time; `settings` returns the settings in force."""
        self._settings = settings
        self._stale_at = -math.inf
        self._hosts: tuple[str, ...] = ()
        self._always_absent = frozenset[str]()  # `hosts` reads this, so it is set twice.
        self._always_absent = frozenset(self.hosts())
        """The addresses that were absent at every check so far."""

    def hosts(self) -> tuple[str, ...]:
        """Return the absent addresses, without floating ones."""
        if (now := trio.current_time()) >= self._stale_at:
            self._stale_at = now + ABSENT_CACHE_S
            before = self._hosts
            self._hosts = tuple(missing_addresses(self._settings()))
            if self._hosts != before:
                self._always_absent = self._always_absent.intersection(self._hosts)
                self._report()
        return self._hosts

    def why_unreachable(self) -> str:
        """Return why no listener can get clients; empty if at least one listener can.

        An address that the machine has had before is not a reason, because keepalived may bring it
        back only to a node that is ready.
        """
        if self._always_absent and self.hosts():
            listener_hosts = {listener.bind.host for listener in self._settings().listeners}
            if listener_hosts and listener_hosts.issubset(self._always_absent):
                return (
                    f"this machine lacks the listeners' address {', '.join(sorted(listener_hosts))}"
                )
        return ""

    def close(self) -> None:
        """Clear the status at the supervisor, as the next process may bind other addresses."""
        if self._hosts:
            sd_notify.notify_status("")

    def _report(self) -> None:
        hosts = ", ".join(self._hosts)
        # Without absent addresses the text is empty, which clears the status.
        sd_notify.notify_status(hosts and f"waiting until this machine has the address {hosts}")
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
            name. A socket may still have the listener's old address, since clients connect there
            until the previous process ends.
    """

    def __init__(self, settings: Settings, inherited: FdMessage | None = None) -> None:
        """Bind the sockets that are not inherited.

        Args:
            inherited: in an upgrade, the message with the sockets of the previous process.

        Raises:
            ListenError: an address cannot be bound; no socket is left open.
        """
        old_sockets = _InheritedSockets(inherited)
        self.listeners = old_sockets.take_listeners(settings)
        self.cluster: Sequence[socket] = ()
        self.dns: list[socket] = []
        self.redis: socket | None = None
        try:
            if inherited is not None:
                old_sockets.refuse_new_absent_addresses(settings)
            if settings.cluster is not None:
                address = settings.cluster.bind
                self.cluster = old_sockets.take_cluster(address) or _bind_cluster_ports(
                    address, old_sockets
                )
            for address in () if settings.dns is None else settings.dns.bind:
                self.dns.append(
                    old_sockets.take_dns(address, SOCK_DGRAM)
                    or old_sockets.bind(address, SOCK_DGRAM)
                )
                self.dns.append(
                    old_sockets.take_dns(address, SOCK_STREAM)
                    or old_sockets.bind(address, SOCK_STREAM)
                )
            if settings.redis is not None:
                address = settings.redis.bind
                self.redis = old_sockets.take_if_bound_to(
                    address, old_sockets.redis
                ) or old_sockets.bind(address, SOCK_STREAM)
            admin_address = settings.admin.bind
            admin_sock = old_sockets.take_if_bound_to(admin_address, old_sockets.admin)
            # `AdminSocket` binds its own socket if it gets none. But if the port has to be shared
            # with an inherited socket, it is bound here.
            if (
                admin_sock is None
                and isinstance(admin_address, Address)
                and old_sockets.overlapping(admin_address)
            ):
                admin_sock = old_sockets.bind(admin_address, SOCK_STREAM)
            self.admin = AdminSocket(admin_address, admin_sock)
        except BaseException:
            self._close_all_but_admin()
            raise
        finally:
            old_sockets.close()

    def close(self) -> None:
        """Close all sockets, as the node stops."""
        self.admin.close()
        self._close_all_but_admin()

    def hand_over(self) -> None:
        """Close this process's copies of the sockets, which another process has taken over."""
        self.admin.hand_over()
        self._close_all_but_admin()

    def _close_all_but_admin(self) -> None:
        for sock in (*self.cluster, *self.dns, *self.listeners.values(), self.redis):
            if sock is not None:
                sock.close()


def _bind_cluster_ports(address: Address, old_sockets: _InheritedSockets) -> Sequence[socket]:
    """Bind the cluster's UDP and TCP socket, sharing the port with old sockets that overlap."""
    if old_sockets.overlapping(address):
        return [old_sockets.bind(address, kind) for kind in (SOCK_DGRAM, SOCK_STREAM)]
    return bind_ports(address)


class _InheritedSockets:
    """The sockets inherited from the previous process; those that are not taken get closed."""

    def __init__(self, inherited: FdMessage | None) -> None:
        # The message has the sockets in this order: listeners, cluster, DNS, Redis, admin API. Its
        # payload has the names of the listeners, and the numbers of the next three kinds.
        sockets = [] if inherited is None else list(inherited.sockets)
        listener_names: list[str] = [] if inherited is None else inherited.payload["listeners"]
        cluster_count: int = 0 if inherited is None else inherited.payload["cluster"]
        self._listeners = dict(zip(listener_names, sockets, strict=False))
        self._cluster_sockets = sockets[len(listener_names) : len(listener_names) + cluster_count]
        dns_count: int = 0 if inherited is None else inherited.payload.get("dns", 0)
        self._dns = sockets[len(listener_names) + cluster_count :][:dns_count]
        # The payload calls the Redis port "pubsub".
        self.redis = (
            sockets[-2] if inherited is not None and inherited.payload.get("pubsub") else None
        )
        self.admin = sockets[-1] if sockets else None
        self._sockets = sockets
        self._untaken = set(sockets)

    def refuse_new_absent_addresses(self, settings: Settings) -> None:
        """Raise `ListenError` for an absent address that the previous process has not bound."""
        bound_hosts = {
            address_of(sock).host for sock in self._sockets if sock.family is not AF_UNIX
        }
        new_absent_hosts = {*missing_addresses(settings)} - bound_hosts
        for address, _ in binds_of(settings):
            # A tentative IPv6 address is not a typo: it awaits duplicate address detection.
            if address.host in new_absent_hosts and not is_tentative(address.host):
                raise ListenError(f"cannot listen on {address}: {NO_SUCH_ADDRESS}")

    def overlapping(self, address: Address) -> list[socket]:
        """Return the sockets of the previous process whose address overlaps with this one."""
        ip_sockets = [sock for sock in self._sockets if sock.family is not AF_UNIX]
        return [sock for sock in ip_sockets if address.meets(address_of(sock))]

    def bind(self, address: Address, kind: SocketKind) -> socket:
        """Bind a new socket; if it shares its port with an inherited one, listen at once.

        `listen` would fail once the port is no longer shared.

        Raises:
            ListenError: the address cannot be bound.
        """
        bind_socket = bind_tcp if kind is SOCK_STREAM else bind_udp
        overlapping = self.overlapping(address)
        with port_shared(overlapping) as bound:
            sock = bind_socket(address, may_be_absent=True, shares_port=bool(overlapping))
            bound.append(sock)
            if overlapping and kind is SOCK_STREAM:
                sock.listen(BACKLOG_CONNECTIONS)
        return sock

    def take_listeners(self, settings: Settings) -> dict[str, socket]:
        """Return a socket, by listener name, for each listener whose address is inherited.

        A listener whose address has changed gets the inherited socket at an overlapping address, if
        there is one, for as long as clients connect there. If another listener has taken that
        socket, it gets a new one that shares the port.
        """
        by_address = {(address_of(sock), sock.type): sock for sock in self._listeners.values()}
        by_name: dict[str, socket] = {}

        # First, the listeners whose address has not changed.
        for listener in settings.listeners:
            if listener.bind.port:
                kind = SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM
                sock = by_address.get((listener.bind, kind))
            else:  # With port 0 the kernel has chosen the port, so match by name and host.
                sock = self._listeners.get(listener.name)
                if sock is not None and address_of(sock).host != listener.bind.host:
                    sock = None
            if sock in self._untaken and sock is not None:
                by_name[listener.name] = self._take(sock)

        # Then the listeners whose address overlaps with an old one, as 0.0.0.0:80 and 10.0.0.1:80.
        for listener in settings.listeners:
            kind = SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM
            if listener.name not in by_name and (overlapping := self.overlapping(listener.bind)):
                available = (
                    sock for sock in overlapping if sock.type is kind and sock in self._untaken
                )
                sock = next(available, None)
                if sock is not None:
                    by_name[listener.name] = self._take(sock)
                elif any(old_sock.type is kind for old_sock in overlapping):
                    by_name[listener.name] = self.bind(listener.bind, kind)

        # Last, the listeners of Kubernetes Gateways. They do not come from the configuration file,
        # where no name can contain `SCOPE_SEPARATOR`.
        for name, sock in self._listeners.items():
            if SCOPE_SEPARATOR in name and sock in self._untaken:
                by_name[name] = self._take(sock)
        return by_name

    def take_cluster(self, bind: Address) -> Sequence[socket]:
        """Take the cluster's UDP and TCP socket if they are bound to `bind`; else return none."""
        if not self._cluster_sockets or (
            bind.port and address_of(self._cluster_sockets[0]) != bind
        ):
            return ()
        return [self._take(sock) for sock in self._cluster_sockets]

    def take_dns(self, bind: Address, kind: SocketKind) -> socket | None:
        """Take the name server's socket of this address and kind; return None if there is none."""
        found = (sock for sock in self._dns if (address_of(sock), sock.type) == (bind, kind))
        sock = next(found, None)
        return None if sock is None else self._take(sock)

    def take_if_bound_to(self, bind: Address | UnixPath, sock: socket | None) -> socket | None:
        """Take `sock`, which is `redis` or `admin`, if it is bound to `bind`; else return None."""
        return None if sock is None or not _is_bound_to(sock, bind) else self._take(sock)

    def _take(self, sock: socket) -> socket:
        self._untaken.discard(sock)
        return sock

    def close(self) -> None:
        """Close the sockets that were not taken."""
        for sock in self._untaken:
            sock.close()


def _is_bound_to(sock: socket, bind: Address | UnixPath) -> bool:
    """Return whether `sock` is bound to `bind`, in which port 0 matches any port."""
    sockname = sock.getsockname()
    if isinstance(bind, UnixPath):
        return bool(sockname == str(bind.path))
    return (
        isinstance(sockname, tuple) and sockname[0] == bind.host and bind.port in (0, sockname[1])
    )
