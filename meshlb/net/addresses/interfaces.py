"""Reads the IP addresses of this machine's network interfaces, and adds and removes floating ones.

Speaks rtnetlink (rtnetlink(7)) with the kernel. An address can be added for a limited time, after
which the kernel removes it automatically. It is added without a network, so that nothing else on
the machine depends on it: an IPv4 address with a network would bring routes with it, and its
removal would also remove the machine's own address if that was set later.
"""

import contextlib
import errno
import hashlib
import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config.values.kinds import IpInterface
from meshlb.net.sockets.tcp import describe

_HEADER: Final = struct.Struct("=IHHII")
"""Length, type, flags, number and port of a message."""
_ADDRESS: Final = struct.Struct("=BBBBI")
"""Family, prefix length, flags, scope and interface."""
_ATTRIBUTE: Final = struct.Struct("=HH")
_LINK: Final = struct.Struct("=BxHiII")
"""Family, type, number, flags and changes of an interface."""
_LIFETIMES: Final = struct.Struct("=IIII")
"""How long the address is preferred and valid, in seconds, and when it was made and changed."""

_NLMSG_ERROR: Final = 2
_NLMSG_DONE: Final = 3
_RTM_GETLINK: Final = 18
_RTM_NEWADDR: Final = 20
_RTM_DELADDR: Final = 21
_RTM_GETADDR: Final = 22
_RTM_GETROUTE: Final = 26
_RTM_GETNEIGH: Final = 30
_REQUEST, _ACK, _DUMP, _REPLACE, _CREATE = 0x1, 0x4, 0x300, 0x100, 0x400

_RUNNING: Final = 0x40
"""The interface is up and has a link (netdevice(7))."""
_IFLA_LINK: Final = 5
_IFLA_LINKINFO: Final = 18
_IFLA_INFO_KIND: Final = 1
_IFLA_INFO_DATA: Final = 2
_IFLA_VLAN_ID: Final = 1
_IFLA_EXT_MASK: Final = 29
_SKIP_STATISTICS: Final = 0x8

_ROUTE: Final = struct.Struct("=BBxxxxxxI")
"""Family and length of the destination, and flags of a route."""
_RTA_DESTINATION, _RTA_SOURCE, _RTA_INTERFACE, _RTA_GATEWAY = 1, 2, 4, 5
_FAR_AWAY: Final = (ip_address("203.0.113.254"), ip_address("2001:db8:ffff:ffff::1"))
"""Addresses that only a default route covers. Nothing is ever sent there."""
_NO_ROUTE: Final = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL)
"""The answers for a missing route, and for the types `unreachable`, `prohibit` and `blackhole`."""

_NEIGHBOUR: Final = struct.Struct("=BxxxIHBB")
"""Family, interface, state, flags and type of a neighbour."""
_NDA_DESTINATION, _NDA_HARDWARE_ADDRESS, _NDA_VLAN, _NDA_INTERFACE, _NDA_MASTER = 1, 2, 5, 8, 9
_ANSWERED: Final = 0x02 | 0x04 | 0x08 | 0x10 | 0x80
"""States of neighbours whose hardware address is known (`NUD_REACHABLE` to `NUD_PERMANENT`)."""

_ON_TOP: Final = {"vlan", "macvlan", "ipvlan"}
"""Kinds of interfaces that send through another interface of the same machine."""
_VIRTUAL: Final = {"tun", "veth"}
"""Kinds of interfaces that lead to virtual machines and containers."""

_IFA_ADDRESS: Final = 1
_IFA_LOCAL: Final = 2
_IFA_CACHEINFO: Final = 6
_IFA_FLAGS: Final = 8
_SECONDARY: Final = 0x01
"""An IPv4 address that was added after another one with the same network, or a temporary IPv6
address. The kernel may remove either together with the address that it follows."""
_DAD_FAILED: Final = 0x08
_NODAD: Final = 0x02
"""IPv6 only: the address can be used at once, without a second of duplicate address detection."""
_NOPREFIXROUTE: Final = 0x200
"""The address adds no route to its network: the interface has one already, which must outlive this
address."""

LEASED_S_MAX: Final = 1
"""The longest lifetime that a node gives to a floating address. Addresses from DHCP or from a
router's advertisement have a lifetime too, but are renewed long before it gets this short."""

ANSWER_BYTES_MAX: Final = 1 << 18
"""The largest message of the kernel, which splits long lists into several."""

NET_ADMIN: Final = 12
NET_RAW: Final = 13
"""Capabilities by number (capabilities(7))."""


class InterfaceError(Exception):
    """The kernel refuses to change an address; the message says why."""


class InterfaceAddress(NamedTuple):
    """An address on one of this machine's interfaces."""

    interface: int
    """The number of the interface."""
    address: IpInterface
    is_connected: bool = True
    """Whether other machines can be reached through it: the interface is up and has a link."""
    is_leased: bool = False
    """Whether a node has added it, as its lifetime shows; the kernel is about to remove it."""
    is_secondary: bool = False
    """Whether it may vanish with another address of its network."""
    is_duplicate: bool = False
    """Whether it cannot be used, because IPv6 duplicate address detection has failed."""
    has_default_route: bool = False
    """Whether the default route of its IP version uses this interface."""

    @property
    def has_network(self) -> bool:
        """Whether its prefix covers other addresses too."""
        return self.address.network.prefixlen < self.address.max_prefixlen

    @property
    def is_dependable(self) -> bool:
        """Whether it can be used, and stays if another address is removed."""
        return not (self.is_secondary or self.is_duplicate)


class DefaultRoute(NamedTuple):
    """The interface and gateway of a default route."""

    interface: int
    gateway: str
    """The address of the router; empty if the route names none, as in a tunnel."""

    @property
    def scoped_gateway(self) -> str:
        """The gateway, with a zone if it is link-local, such as `fe80::1%2`."""
        is_scoped = self.gateway.startswith("fe80:")
        return f"{self.gateway}%{self.interface}" if is_scoped else self.gateway


class BridgePort(NamedTuple):
    """The port at which a bridge has seen a machine."""

    interface: int
    """The number of the port's interface."""
    is_virtual: bool
    """Whether that machine may be a virtual machine or container of this one."""


def permanent_among(
    floating: Sequence[IpInterface], there: Sequence[InterfaceAddress]
) -> list[str]:
    """Return the floating addresses without which this machine would drop out of a network.

    A node must neither remove nor hold such a *permanent* address. With 10.0.0.2/24 and then
    10.0.0.9/24 on an interface, 10.0.0.2 is permanent. 10.0.0.9 is not, because the machine stays
    in that network without it. Nor is an address that a node has added, even if it is the last one.
    `there` are all addresses that the machine has now.
    """
    hosts = {address.ip for address in floating}
    unleased = [each for each in there if not each.is_leased]
    primaries = [each for each in unleased if each.has_network and each.is_dependable]

    def stays_without(other: InterfaceAddress, listed: InterfaceAddress) -> bool:
        if other.address.ip not in hosts:
            return True
        # If both are listed, keep the address that looks more like the machine's own.
        is_wider = other.address.network.prefixlen < listed.address.network.prefixlen
        return other.address.ip != listed.address.ip and (is_wider or not listed.is_dependable)

    permanent = (
        str(each.address.ip)
        for each in unleased
        if each.address.ip in hosts
        and not any(
            _replaces(other, each, unleased) and stays_without(other, each) for other in primaries
        )
    )
    return list(dict.fromkeys(permanent))


def _replaces(
    other: InterfaceAddress, listed: InterfaceAddress, unleased: Sequence[InterfaceAddress]
) -> bool:
    """Return whether `other` keeps the machine in the network of `listed`; both are `unleased`."""
    if listed.address.ip not in other.address.network:
        return False
    if other.interface == listed.interface:
        # The kernel lists an interface's primary IPv4 addresses oldest first. A wider network that
        # was there first is the machine's own; a later one is a slip in a copy's prefix.
        is_older = listed.address.version == 4 and unleased.index(listed) < unleased.index(other)
        is_wider = listed.address.network.prefixlen < other.address.network.prefixlen
        return not (is_older and is_wider)
    # keepalived may use a separate interface. But an interface's routes go with its last address.
    if not listed.has_network:
        # Links do not matter here: a copy on `lo` must not become permanent while one is down.
        return not listed.has_default_route or any(
            each.interface == listed.interface
            and each.address.version == listed.address.version
            and each.address.ip != listed.address.ip
            and not each.address.ip.is_link_local
            for each in unleased
        )
    is_stale = listed.is_connected and not other.is_connected
    return other.address.ip in listed.address.network and not (listed.has_default_route or is_stale)


def _movable(
    floating: Sequence[IpInterface], there: Sequence[InterfaceAddress]
) -> list[IpInterface]:
    permanent = permanent_among(floating, there)
    return [address for address in floating if str(address.ip) not in permanent]


def interfaces_for(
    floating: Sequence[IpInterface], there: Sequence[InterfaceAddress]
) -> dict[str, int]:
    """Map each floating address to the index of the interface in its subnet: `{"10.0.0.9": 2}`.

    Leaves out addresses that are in no network of this machine, and those whose interface has lost
    its link, as nobody would reach them here. A permanent address is the machine's own.
    `there` are all addresses that the machine has now.
    """
    floating = _movable(floating, there)
    hosts = {address.ip for address in floating}
    own = [
        each
        for each in there
        if each.is_connected and each.address.ip not in hosts and not each.address.is_loopback
    ]
    places = {}
    for wanted in floating:
        networks = [
            (each.address.network.prefixlen, -each.interface)
            for each in own
            if wanted.ip in each.address.network
        ]
        if networks:
            places[str(wanted.ip)] = -max(networks)[1]
    return places


def networks_of(
    floating: Sequence[IpInterface], there: Sequence[InterfaceAddress]
) -> dict[str, InterfaceAddress]:
    """Map each subnet with a floating address to this machine's own address there, even if down."""
    hosts = {address.ip for address in _movable(floating, there)}
    return {
        str(each.address.network): each
        for each in sorted(there, key=lambda each: (each.is_connected, -each.interface))
        if each.address.ip not in hosts and any(ip in each.address.network for ip in hosts)
    }


def why_no_interface(address: IpInterface, there: Iterable[InterfaceAddress]) -> str:
    """Return the reason why `interfaces_for` leaves an address out."""
    for each in there:
        if address.ip in each.address.network and address.ip != each.address.ip:
            with contextlib.suppress(OSError):  # The interface has been removed since.
                return f"{socket.if_indextoname(each.interface)} has no link"
    return f"no interface of this machine has a network with {address.ip}"


class Interfaces:
    """The interfaces in the network namespace of this process, and their addresses."""

    def __init__(self) -> None:
        """Open nothing before it is needed: a sandbox may forbid such a socket."""
        self._socket: socket.socket | None = None
        self._number = 0

    def close(self) -> None:
        """Close the netlink socket; the interfaces keep their addresses."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def addresses(self) -> list[InterfaceAddress]:
        """Return all addresses of all interfaces."""
        connected = self._connected()
        routed = self._with_default_route()
        body = _ADDRESS.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        found = [_read(answer) for answer in self._ask(_RTM_GETADDR, _DUMP, body)]
        return [
            each._replace(
                is_connected=each.interface in connected,
                has_default_route=routed.get(each.address.version) == each.interface,
            )
            for each in found
        ]

    def _with_default_route(self) -> dict[int, int]:
        """Return the interface of the default route, for each IP version that has such a route."""
        found: dict[int, int] = {}
        for far_away in _FAR_AWAY:
            with contextlib.suppress(OSError):  # There is no route.
                found[far_away.version] = self._route(far_away, b"").interface
        return found

    def _connected(self) -> set[int]:
        """Return the interfaces that are up and have a link."""
        body = _LINK.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        body += _attribute(_IFLA_EXT_MASK, struct.pack("=I", _SKIP_STATISTICS))
        links = [_LINK.unpack_from(answer) for answer in self._ask(_RTM_GETLINK, _DUMP, body)]
        return {index for _, _, index, flags, _ in links if flags & _RUNNING}

    def gateways(self, index: int) -> list[str]:
        """Return the default gateways of an interface: at most one for IPv4 and one for IPv6."""
        found = []
        for far_away in _FAR_AWAY:
            with contextlib.suppress(OSError):  # There is no route.
                only_there = _attribute(_RTA_INTERFACE, struct.pack("=I", index))
                found.append(self._route(far_away, only_there).gateway)
        return [*filter(None, found)]

    def default_route(self, source: IPv4Address | IPv6Address) -> DefaultRoute | None:
        """Return the default route for packets from `source`, in any table; None without one."""
        try:
            far_away = _FAR_AWAY[source.version == 6]
            return self._route(far_away, _attribute(_RTA_SOURCE, source.packed))
        except OSError as error:
            if self._socket is None or error.errno not in _NO_ROUTE:
                raise
            return None

    def _route(self, to: IPv4Address | IPv6Address, condition: bytes) -> DefaultRoute:
        family = socket.AF_INET if to.version == 4 else socket.AF_INET6
        body = _ROUTE.pack(family, to.max_prefixlen, 0) + _attribute(_RTA_DESTINATION, to.packed)
        (answer,) = self._ask(_RTM_GETROUTE, 0, body + condition, answers=1)
        route = _attributes(answer, _ROUTE.size)
        gateway = str(ip_address(route[_RTA_GATEWAY])) if _RTA_GATEWAY in route else ""
        return DefaultRoute(int.from_bytes(route.get(_RTA_INTERFACE, b""), sys.byteorder), gateway)

    def neighbours(self, index: int) -> list[str]:
        """Return the machines that this one has exchanged packets with on an interface."""
        body = _NEIGHBOUR.pack(socket.AF_UNSPEC, index, 0, 0, 0)
        body += _attribute(_NDA_INTERFACE, struct.pack("=I", index))
        found = []
        for answer in self._ask(_RTM_GETNEIGH, _DUMP, body):
            _, interface, state, _, _ = _NEIGHBOUR.unpack_from(answer)
            address = _attributes(answer, _NEIGHBOUR.size).get(_NDA_DESTINATION)
            if interface == index and state & _ANSWERED and address is not None:
                found.append(ip_address(address))
        return [str(ip) for ip in found if not ip.is_multicast]

    def bridge_port(self, index: int, hardware_address: str) -> BridgePort | None:
        """Return the port at which the bridge under an interface has seen a machine.

        Return None if there is no bridge, if it has not seen that machine, or if the kernel does
        not tell (before Linux 5.0).
        """
        vlans = [0, 1]  # Ports without a configured VLAN are in VLAN 1.
        link = self._link(index)
        while link.kind in _ON_TOP and link.below:
            vlans = [link.vlan, *vlans] if link.vlan else vlans
            index = link.below
            link = self._link(link.below)
        if link.kind != "bridge":
            return None
        body = _NEIGHBOUR.pack(socket.AF_BRIDGE, 0, 0, 0, 0)
        body += _attribute(_NDA_HARDWARE_ADDRESS, bytes.fromhex(hardware_address.replace(":", "")))
        body += _attribute(_NDA_MASTER, struct.pack("=I", index))
        for vlan in vlans:
            tag = _attribute(_NDA_VLAN, struct.pack("=H", vlan)) if vlan else b""
            with contextlib.suppress(OSError):  # The machine was not seen in this VLAN.
                for answer in self._ask(_RTM_GETNEIGH, 0, body + tag, answers=1):
                    port = _NEIGHBOUR.unpack_from(answer)[1]
                    return BridgePort(port, self._link(port).kind in _VIRTUAL)
        return None

    def _link(self, index: int) -> "_Link":
        body = _LINK.pack(socket.AF_UNSPEC, 0, index, 0, 0)
        body += _attribute(_IFLA_EXT_MASK, struct.pack("=I", _SKIP_STATISTICS))
        (answer,) = self._ask(_RTM_GETLINK, 0, body, answers=1)
        about = _attributes(answer, _LINK.size)
        kind = _attributes(about.get(_IFLA_LINKINFO, b""), 0)
        vlan = _attributes(kind.get(_IFLA_INFO_DATA, b""), 0).get(_IFLA_VLAN_ID, bytes(2))
        return _Link(
            kind.get(_IFLA_INFO_KIND, b"").rstrip(b"\0").decode(),
            int.from_bytes(about.get(_IFLA_LINK, b""), sys.byteorder),
            int.from_bytes(vlan[:2], sys.byteorder),
        )

    def add(self, address: IpInterface, index: int, *, valid_s: int) -> None:
        """Add an address to an interface for `valid_s` seconds; if it has it, this renews the time.

        Connections that this machine opens do not use it as their source (it is "deprecated"), as
        it may be removed at any time.
        """
        flags = _NODAD | _NOPREFIXROUTE if address.version == 6 else 0
        more = _attribute(_IFA_CACHEINFO, _LIFETIMES.pack(0, valid_s, 0, 0))
        more += _attribute(_IFA_FLAGS, struct.pack("=I", flags))
        self._change(_RTM_NEWADDR, _REPLACE | _CREATE, _about(address, index) + more)

    def remove(self, address: IpInterface, index: int) -> None:
        """Remove an address; do nothing if it is gone."""
        # An earlier process may have added it with another network, even in addition to this one's.
        for there in self.addresses():
            if there.interface == index and there.address.ip == address.ip:
                self._change(_RTM_DELADDR, 0, _about(there.address, index))

    def remove_copies(self, address: IpInterface, index: int) -> None:
        """Remove the copies of an IPv4 address that have a network, and so outlast `add`'s own."""
        if address.version == 6:
            return  # An interface has an IPv6 address only once, so `add` has replaced it.
        for there in self.addresses():
            if there.interface == index and there.address.ip == address.ip and there.has_network:
                # The kernel compares the prefix length only if IFA_ADDRESS is given.
                body = _ADDRESS.pack(socket.AF_INET, there.address.network.prefixlen, 0, 0, index)
                body += _attribute(_IFA_LOCAL, address.packed)
                self._change(_RTM_DELADDR, 0, body + _attribute(_IFA_ADDRESS, address.packed))

    def _change(self, kind: int, flags: int, body: bytes) -> None:
        try:
            for _ in self._ask(kind, _ACK | flags, body):
                pass
        except OSError as error:
            if kind == _RTM_DELADDR and error.errno == errno.EADDRNOTAVAIL:
                return
            reason = describe(error)
            if error.errno == errno.EPERM:
                reason += "; this needs CAP_NET_ADMIN"
            raise InterfaceError(reason) from error

    def _ask(self, kind: int, flags: int, body: bytes, *, answers: int = 0) -> Iterator[bytes]:
        """Yield the bodies of the kernel's answers to one request.

        Args:
            answers: how many answers there are; 0 if the kernel marks the last one.
        """
        if self._socket is None:
            self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        self._number += 1
        size = _HEADER.size + len(body)
        self._socket.send(_HEADER.pack(size, kind, _REQUEST | flags, self._number, 0) + body)
        while True:
            answer = self._socket.recv(ANSWER_BYTES_MAX)
            while answer:
                size, said, _, number, _ = _HEADER.unpack_from(answer)
                content, answer = answer[_HEADER.size : size], answer[(size + 3) & ~3 :]
                if number != self._number:
                    continue  # It belongs to an earlier request that was aborted.
                if said == _NLMSG_ERROR and (code := struct.unpack_from("=i", content)[0]):
                    raise OSError(-code, os.strerror(-code))
                if said in (_NLMSG_DONE, _NLMSG_ERROR):
                    return
                yield content
                answers -= 1
                if answers == 0:
                    return


class _Link(NamedTuple):
    kind: str
    """The kind of a virtual interface; empty for hardware."""
    below: int
    """The interface that this one sends through."""
    vlan: int


def local_ips() -> set[IPv4Address | IPv6Address]:
    """Return the IP addresses that this machine has now; none if a sandbox hides them."""
    try:
        with contextlib.closing(Interfaces()) as interfaces:
            return {each.address.ip for each in interfaces.addresses()}
    except OSError:
        return set()


def removal(address: IpInterface, index: int) -> bytes:
    """Return the request with which another process can do the same as `Interfaces.remove`."""
    body = _about(address, index)
    return _HEADER.pack(_HEADER.size + len(body), _RTM_DELADDR, _REQUEST | _ACK, 0, 0) + body


def _about(address: IpInterface, index: int) -> bytes:
    """Describe an address on an interface; to remove an IPv4 one the kernel needs no network."""
    local = _attribute(_IFA_LOCAL, address.packed)
    if address.version == 4:
        return _ADDRESS.pack(socket.AF_INET, address.max_prefixlen, 0, 0, index) + local
    head = _ADDRESS.pack(socket.AF_INET6, address.network.prefixlen, 0, 0, index)
    return head + local + _attribute(_IFA_ADDRESS, address.packed)


def _attribute(kind: int, value: bytes) -> bytes:
    size = _ATTRIBUTE.size + len(value)
    return _ATTRIBUTE.pack(size, kind) + value + bytes(-size % 4)


def _read(answer: bytes) -> InterfaceAddress:
    _, prefix_length, flags, _, index = _ADDRESS.unpack_from(answer)
    values = _attributes(answer, _ADDRESS.size)
    # On a point-to-point link, IFA_ADDRESS is the address of the other end.
    packed = values.get(_IFA_LOCAL, values.get(_IFA_ADDRESS, b""))
    lifetimes = values.get(_IFA_CACHEINFO)
    return InterfaceAddress(
        index,
        ip_interface((packed, prefix_length)),
        is_leased=lifetimes is not None and _LIFETIMES.unpack(lifetimes)[1] <= LEASED_S_MAX,
        is_secondary=bool(flags & _SECONDARY),
        is_duplicate=bool(flags & _DAD_FAILED),
    )


def _attributes(answer: bytes, at: int) -> dict[int, bytes]:
    """Return the attributes that follow the header of an answer, by their kind."""
    values: dict[int, bytes] = {}
    while at + _ATTRIBUTE.size <= len(answer):
        size, kind = _ATTRIBUTE.unpack_from(answer, at)
        values[kind] = answer[at + _ATTRIBUTE.size : at + size]
        at += (size + 3) & ~3
    return values


def has_capability(number: int) -> bool:
    """Return whether this process has the capability with this number in capabilities(7)."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/status").read_text().splitlines():
            if line.startswith("CapEff:"):
                return bool(int(line.split()[1], 16) >> number & 1)
    return False


def namespace_id() -> int:
    """Return a number that identifies the network namespace of this process until the next reboot.

    If a sandbox hides it, the number is random, so that each process seems to be in a namespace of
    its own.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        namespace = os.stat("/proc/thread-self/ns/net").st_ino
    except OSError:
        return int.from_bytes(os.urandom(8), "big")
    digest = hashlib.blake2b(b"%s %d" % (boot.strip(), namespace), digest_size=8).digest()
    return int.from_bytes(digest, "big")
