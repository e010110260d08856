"""Reads the IP addresses of this machine's network interfaces, and adds and removes floating ones.

A floating address is a virtual IP that moves between nodes. This module speaks rtnetlink
(rtnetlink(7)) with the kernel. An address can be added for a limited time, after which the kernel
removes it automatically.

An IPv4 address is added as a /32, so that nothing else on the machine depends on it. With a network
prefix it would bring routes with it, and its removal would also remove the machine's own address if
that was set later.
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
"""`struct nlmsghdr`: the length, type, flags, sequence number and port of a message."""
_ADDRESS: Final = struct.Struct("=BBBBI")
"""`struct ifaddrmsg`: the family, prefix length, flags, scope and interface of an address."""
_ATTRIBUTE: Final = struct.Struct("=HH")
"""`struct rtattr`: the length and type of an attribute."""
_LINK: Final = struct.Struct("=BxHiII")
"""`struct ifinfomsg`: the family, type, index, flags and change mask of an interface."""
_LIFETIMES: Final = struct.Struct("=IIII")
"""`struct ifa_cacheinfo`: for how many seconds an address is preferred and valid, and when it was
created and changed."""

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
"""`struct rtmsg`: the family, the prefix length of the destination, and the flags of a route."""
_RTA_DESTINATION, _RTA_SOURCE, _RTA_INTERFACE, _RTA_GATEWAY = 1, 2, 4, 5
_DEFAULT_ROUTE_TARGETS: Final = (ip_address("203.0.113.254"), ip_address("2001:db8:ffff:ffff::1"))
"""An IPv4 and an IPv6 documentation address, which only a default route is expected to cover. Their
routes are looked up to find the default routes; nothing is sent there.
"""
_NO_ROUTE_ERRNOS: Final = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL)
"""The errors for a missing route, and for `unreachable`, `prohibit` and `blackhole` routes."""

_NEIGHBOUR: Final = struct.Struct("=BxxxIHBB")
"""`struct ndmsg`: the family, interface, state, flags and type of a neighbour."""
_NDA_DESTINATION, _NDA_HARDWARE_ADDRESS, _NDA_VLAN, _NDA_INTERFACE, _NDA_MASTER = 1, 2, 5, 8, 9
_RESOLVED_STATES: Final = 0x02 | 0x04 | 0x08 | 0x10 | 0x80
"""States of neighbours whose hardware address is known (`NUD_REACHABLE` to `NUD_PERMANENT`)."""

_STACKED_KINDS: Final = {"vlan", "macvlan", "ipvlan"}
"""Kinds of interfaces that send through another interface of the same machine."""
_VIRTUAL_KINDS: Final = {"tun", "veth"}
"""Kinds of interfaces that lead to virtual machines and containers."""

_IFA_ADDRESS: Final = 1
_IFA_LOCAL: Final = 2
_IFA_CACHEINFO: Final = 6
_IFA_FLAGS: Final = 8
_SECONDARY: Final = 0x01
"""The flag of an IPv4 address that was added after another one with the same network, or of a
temporary IPv6 address. The kernel may remove either together with the address that it depends on.
"""
_DAD_FAILED: Final = 0x08
_NODAD: Final = 0x02
"""IPv6 only: the address can be used at once, without a second of duplicate address detection."""
_NOPREFIXROUTE: Final = 0x200
"""IPv6 only: add no route to the address's network. The interface has such a route already, which
must outlive this address.
"""

LEASED_S_MAX: Final = 1
"""The longest lifetime that a node gives to a floating address. Addresses from DHCP or from a
router's advertisement have a lifetime too, but are renewed long before it gets this short."""

ANSWER_BYTES_MAX: Final = 1 << 18
"""The largest datagram from the kernel, which splits long lists into several."""

NET_ADMIN: Final = 12
NET_RAW: Final = 13
"""The numbers of CAP_NET_ADMIN and CAP_NET_RAW (capabilities(7))."""


class InterfaceError(Exception):
    """The kernel refuses to change an address; the message says why."""


class InterfaceAddress(NamedTuple):
    """An address on one of this machine's interfaces."""

    interface: int
    """The index of the interface."""
    address: IpInterface
    is_connected: bool = True
    """Whether other machines can be reached through it: the interface is up and has a link."""
    is_leased: bool = False
    """Whether a node has added it as a floating address, as its short lifetime shows. The kernel
    removes it unless it is renewed.
    """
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
        """Whether it is usable, and does not vanish when another address is removed."""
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
    """The index of the port's interface."""
    is_virtual: bool
    """Whether that machine may be a virtual machine or container of this one."""


def permanent_among(
    floating: Sequence[IpInterface], present: Sequence[InterfaceAddress]
) -> list[str]:
    """Return those of the `floating` addresses that are permanent, which a node must not manage.

    An address is permanent if this machine would drop out of a network without it. A node must
    neither remove it nor hold it as a floating address. With 10.0.0.2/24 and then 10.0.0.9/24 on an
    interface, 10.0.0.2 is permanent. 10.0.0.9 is not, because the machine stays in that network
    without it. Nor is an address that a node has added, even if it is the last one.

    `present` are all addresses that the machine has now.
    """
    floating_ips = {address.ip for address in floating}
    unleased = [entry for entry in present if not entry.is_leased]
    primaries = [entry for entry in unleased if entry.has_network and entry.is_dependable]

    def stays_without(other: InterfaceAddress, candidate: InterfaceAddress) -> bool:
        """Return whether `other` remains on the machine if `candidate` is allowed to float."""
        if other.address.ip not in floating_ips:
            return True
        # If both are configured to float, keep the address that looks more like the machine's own.
        is_wider = other.address.network.prefixlen < candidate.address.network.prefixlen
        return other.address.ip != candidate.address.ip and (
            is_wider or not candidate.is_dependable
        )

    # An address is permanent unless another one can replace it, and remains.
    permanent = (
        str(entry.address.ip)
        for entry in unleased
        if entry.address.ip in floating_ips
        and not any(
            _can_replace(other, entry, unleased) and stays_without(other, entry)
            for other in primaries
        )
    )
    return list(dict.fromkeys(permanent))


def _can_replace(
    other: InterfaceAddress, candidate: InterfaceAddress, unleased: Sequence[InterfaceAddress]
) -> bool:
    """Return whether `other` keeps the machine in the network of `candidate`, if that goes.

    `candidate` is configured as a floating address. Both are among `unleased`, the addresses of
    this machine that no node has added.
    """
    if candidate.address.ip not in other.address.network:
        return False

    if other.interface == candidate.interface:
        # The kernel lists an interface's primary IPv4 addresses oldest first. An address with a
        # wider network that was there first is the machine's own. If it came later, it is a copy
        # of the floating address that was added with the wrong prefix.
        is_ipv4 = candidate.address.version == 4
        is_older = is_ipv4 and unleased.index(candidate) < unleased.index(other)
        is_wider = candidate.address.network.prefixlen < other.address.network.prefixlen
        return not (is_older and is_wider)

    # The addresses are on different interfaces, as keepalived may set them up. An interface loses
    # its routes with its last address, so that address has to stay if the default route is there.
    if not candidate.has_network:
        # The state of the links is ignored here: a copy of the address on `lo` must not become
        # permanent just because a link is down.
        return not candidate.has_default_route or any(
            sibling.interface == candidate.interface
            and sibling.address.version == candidate.address.version
            and sibling.address.ip != candidate.address.ip
            and not sibling.address.ip.is_link_local
            for sibling in unleased
        )

    would_lose_link = candidate.is_connected and not other.is_connected
    return other.address.ip in candidate.address.network and not (
        candidate.has_default_route or would_lose_link
    )


def _without_permanent(
    floating: Sequence[IpInterface], present: Sequence[InterfaceAddress]
) -> list[IpInterface]:
    """Return the `floating` addresses that are not permanent; see `permanent_among`."""
    permanent = permanent_among(floating, present)
    return [address for address in floating if str(address.ip) not in permanent]


def interfaces_for(
    floating: Sequence[IpInterface], present: Sequence[InterfaceAddress]
) -> dict[str, int]:
    """Map each floating address to the index of the interface in its subnet: `{"10.0.0.9": 2}`.

    Leave out addresses that are in no network of this machine, and those whose interface has lost
    its link, as nobody would reach them here. Also leave out the machine's own addresses (see
    `permanent_among`). `present` are all addresses that the machine has now.
    """
    floating = _without_permanent(floating, present)
    floating_ips = {address.ip for address in floating}
    own_addresses = [
        entry
        for entry in present
        if entry.is_connected
        and entry.address.ip not in floating_ips
        and not entry.address.is_loopback
    ]

    interface_by_ip = {}
    for floating_address in floating:
        matches = [
            (entry.address.network.prefixlen, -entry.interface)
            for entry in own_addresses
            if floating_address.ip in entry.address.network
        ]
        if matches:
            # The longest prefix wins, and among equal ones the lowest interface index.
            interface_by_ip[str(floating_address.ip)] = -max(matches)[1]
    return interface_by_ip


def networks_of(
    floating: Sequence[IpInterface], present: Sequence[InterfaceAddress]
) -> dict[str, InterfaceAddress]:
    """Map each subnet with a floating address to this machine's own address there, even if down."""
    floating_ips = {address.ip for address in _without_permanent(floating, present)}
    # Later entries overwrite earlier ones, so an interface with a link wins, and then the lowest
    # index.
    return {
        str(entry.address.network): entry
        for entry in sorted(present, key=lambda entry: (entry.is_connected, -entry.interface))
        if entry.address.ip not in floating_ips
        and any(ip in entry.address.network for ip in floating_ips)
    }


def why_no_interface(address: IpInterface, present: Iterable[InterfaceAddress]) -> str:
    """Return the reason why `interfaces_for` leaves an address out."""
    for entry in present:
        if address.ip in entry.address.network and address.ip != entry.address.ip:
            with contextlib.suppress(OSError):  # The interface has been removed since.
                return f"{socket.if_indextoname(entry.interface)} has no link"
    return f"no interface of this machine has a network with {address.ip}"


class Interfaces:
    """The interfaces in the network namespace of this process, and their addresses."""

    def __init__(self) -> None:
        """Open the netlink socket only when it is needed, since a sandbox may forbid it.

        Methods take an interface by its `index`, the kernel's number for it.
        """
        self._socket: socket.socket | None = None
        self._sequence = 0
        """The netlink sequence number of the latest request."""

    def close(self) -> None:
        """Close the netlink socket; the interfaces keep their addresses."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def addresses(self) -> list[InterfaceAddress]:
        """Return all addresses of all interfaces."""
        connected_interfaces = self._connected_interfaces()
        default_interfaces = self._default_route_interfaces()
        body = _ADDRESS.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        found = [_parse_address(answer) for answer in self._request(_RTM_GETADDR, _DUMP, body)]
        return [
            entry._replace(
                is_connected=entry.interface in connected_interfaces,
                has_default_route=default_interfaces.get(entry.address.version) == entry.interface,
            )
            for entry in found
        ]

    def _default_route_interfaces(self) -> dict[int, int]:
        """Return the interface of the default route, for each IP version that has such a route."""
        found: dict[int, int] = {}
        for destination in _DEFAULT_ROUTE_TARGETS:
            with contextlib.suppress(OSError):  # There is no route.
                found[destination.version] = self._route(destination, b"").interface
        return found

    def _connected_interfaces(self) -> set[int]:
        """Return the interfaces that are up and have a link."""
        body = _LINK.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        body += _pack_attribute(_IFLA_EXT_MASK, struct.pack("=I", _SKIP_STATISTICS))
        links = [_LINK.unpack_from(answer) for answer in self._request(_RTM_GETLINK, _DUMP, body)]
        return {index for _, _, index, flags, _ in links if flags & _RUNNING}

    def gateways(self, index: int) -> list[str]:
        """Return the default gateways of an interface: at most one for IPv4 and one for IPv6."""
        found = []
        for destination in _DEFAULT_ROUTE_TARGETS:
            with contextlib.suppress(OSError):  # There is no route.
                interface_filter = _pack_attribute(_RTA_INTERFACE, struct.pack("=I", index))
                found.append(self._route(destination, interface_filter).gateway)
        return [*filter(None, found)]

    def default_route(self, source: IPv4Address | IPv6Address) -> DefaultRoute | None:
        """Return the default route for packets from `source`, in any table; None without one."""
        try:
            destination = _DEFAULT_ROUTE_TARGETS[1 if source.version == 6 else 0]
            return self._route(destination, _pack_attribute(_RTA_SOURCE, source.packed))
        except OSError as error:
            # Without a socket, the error is from opening it, and says nothing about routes.
            if self._socket is None or error.errno not in _NO_ROUTE_ERRNOS:
                raise
            return None

    def _route(self, destination: IPv4Address | IPv6Address, restriction: bytes) -> DefaultRoute:
        """Ask the kernel for its route to `destination`; raise `OSError` if there is none.

        `restriction` is a packed netlink attribute that restricts the look-up, or empty.
        """
        family = socket.AF_INET if destination.version == 4 else socket.AF_INET6
        body = _ROUTE.pack(family, destination.max_prefixlen, 0) + _pack_attribute(
            _RTA_DESTINATION, destination.packed
        )
        (answer,) = self._request(_RTM_GETROUTE, 0, body + restriction, answers=1)
        route = _parse_attributes(answer, _ROUTE.size)
        gateway = str(ip_address(route[_RTA_GATEWAY])) if _RTA_GATEWAY in route else ""
        return DefaultRoute(int.from_bytes(route.get(_RTA_INTERFACE, b""), sys.byteorder), gateway)

    def neighbours(self, index: int) -> list[str]:
        """Return the IP addresses in an interface's neighbour table whose MAC address is known."""
        body = _NEIGHBOUR.pack(socket.AF_UNSPEC, index, 0, 0, 0)
        body += _pack_attribute(_NDA_INTERFACE, struct.pack("=I", index))
        found = []
        for answer in self._request(_RTM_GETNEIGH, _DUMP, body):
            _, interface, state, _, _ = _NEIGHBOUR.unpack_from(answer)
            address = _parse_attributes(answer, _NEIGHBOUR.size).get(_NDA_DESTINATION)
            if interface == index and state & _RESOLVED_STATES and address is not None:
                found.append(ip_address(address))
        return [str(ip) for ip in found if not ip.is_multicast]

    def bridge_port(self, index: int, hardware_address: str) -> BridgePort | None:
        """Return the port at which the bridge under an interface has seen a MAC address.

        Return None if there is no bridge, if it has not seen that address, or if the kernel does
        not answer such a query (before Linux 5.0).
        """
        vlans = [0, 1]  # 0 stands for no VLAN. Ports without a configured VLAN are in VLAN 1.
        # Descend from a VLAN or similar interface to the one that carries its traffic.
        link = self._link(index)
        while link.kind in _STACKED_KINDS and link.parent_index:
            vlans = [link.vlan, *vlans] if link.vlan else vlans
            index = link.parent_index
            link = self._link(link.parent_index)
        if link.kind != "bridge":
            return None

        # Look the address up in the bridge's forwarding database.
        body = _NEIGHBOUR.pack(socket.AF_BRIDGE, 0, 0, 0, 0)
        body += _pack_attribute(
            _NDA_HARDWARE_ADDRESS, bytes.fromhex(hardware_address.replace(":", ""))
        )
        body += _pack_attribute(_NDA_MASTER, struct.pack("=I", index))
        for vlan in vlans:
            tag = _pack_attribute(_NDA_VLAN, struct.pack("=H", vlan)) if vlan else b""
            with contextlib.suppress(OSError):  # The machine was not seen in this VLAN.
                for answer in self._request(_RTM_GETNEIGH, 0, body + tag, answers=1):
                    port = _NEIGHBOUR.unpack_from(answer)[1]
                    return BridgePort(port, self._link(port).kind in _VIRTUAL_KINDS)
        return None

    def _link(self, index: int) -> _Link:
        """Return the kind, the parent interface and the VLAN id of an interface."""
        body = _LINK.pack(socket.AF_UNSPEC, 0, index, 0, 0)
        body += _pack_attribute(_IFLA_EXT_MASK, struct.pack("=I", _SKIP_STATISTICS))
        (answer,) = self._request(_RTM_GETLINK, 0, body, answers=1)
        attributes = _parse_attributes(answer, _LINK.size)
        link_info = _parse_attributes(attributes.get(_IFLA_LINKINFO, b""), 0)
        kind = link_info.get(_IFLA_INFO_KIND, b"").rstrip(b"\0").decode()
        # Each kind numbers its own attributes: for a macvlan, that of the VLAN id is the mode.
        vlan_info = link_info.get(_IFLA_INFO_DATA, b"") if kind == "vlan" else b""
        vlan = _parse_attributes(vlan_info, 0).get(_IFLA_VLAN_ID, bytes(2))
        return _Link(
            kind,
            int.from_bytes(attributes.get(_IFLA_LINK, b""), sys.byteorder),
            int.from_bytes(vlan[:2], sys.byteorder),
        )

    def add(self, address: IpInterface, index: int, *, valid_s: int) -> None:
        """Add an address to an interface for `valid_s` seconds, or renew it if it is there.

        Connections that this machine opens do not use it as their source (it is "deprecated"), as
        it may be removed at any time.
        """
        flags = _NODAD | _NOPREFIXROUTE if address.version == 6 else 0
        # A preferred lifetime of 0 makes the address deprecated.
        attributes = _pack_attribute(_IFA_CACHEINFO, _LIFETIMES.pack(0, valid_s, 0, 0))
        attributes += _pack_attribute(_IFA_FLAGS, struct.pack("=I", flags))
        self._change(_RTM_NEWADDR, _REPLACE | _CREATE, _pack_address(address, index) + attributes)

    def remove(self, address: IpInterface, index: int) -> None:
        """Remove an address; do nothing if it is gone."""
        # An earlier process may have added it with another prefix length, even in addition to this
        # process's copy. So remove each copy as the kernel lists it.
        for entry in self.addresses():
            if entry.interface == index and entry.address.ip == address.ip:
                self._change(_RTM_DELADDR, 0, _pack_address(entry.address, index))

    def remove_copies(self, address: IpInterface, index: int) -> None:
        """Remove the copies of an IPv4 address that have a network prefix; keep `add`'s /32."""
        if address.version == 6:
            return  # An interface has an IPv6 address only once, so `add` has replaced it.
        for entry in self.addresses():
            if entry.interface == index and entry.address.ip == address.ip and entry.has_network:
                # The kernel compares the prefix length only if IFA_ADDRESS is given.
                body = _ADDRESS.pack(socket.AF_INET, entry.address.network.prefixlen, 0, 0, index)
                body += _pack_attribute(_IFA_LOCAL, address.packed)
                self._change(_RTM_DELADDR, 0, body + _pack_attribute(_IFA_ADDRESS, address.packed))

    def _change(self, request_type: int, flags: int, body: bytes) -> None:
        """Send a request that changes an address; raise `InterfaceError` if it is refused."""
        try:
            for _ in self._request(request_type, _ACK | flags, body):
                pass
        except OSError as error:
            if request_type == _RTM_DELADDR and error.errno == errno.EADDRNOTAVAIL:
                return  # The address is gone already.
            reason = describe(error)
            if error.errno == errno.EPERM:
                reason += "; this needs CAP_NET_ADMIN"
            raise InterfaceError(reason) from error

    def _request(
        self, request_type: int, flags: int, body: bytes, *, answers: int = 0
    ) -> Iterator[bytes]:
        """Send one netlink request, and yield the body of each message of the kernel's reply.

        Args:
            answers: how many messages the reply has; 0 if the kernel marks its end.

        Raises:
            OSError: the kernel refuses the request, or the socket cannot be opened.
        """
        if self._socket is None:
            self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        self._sequence += 1
        size = _HEADER.size + len(body)
        self._socket.send(
            _HEADER.pack(size, request_type, _REQUEST | flags, self._sequence, 0) + body
        )

        while True:
            datagram = self._socket.recv(ANSWER_BYTES_MAX)
            # A datagram may hold several messages, each padded to a multiple of 4 bytes.
            while datagram:
                size, reply_type, _, sequence, _ = _HEADER.unpack_from(datagram)
                content = datagram[_HEADER.size : size]
                datagram = datagram[(size + 3) & ~3 :]
                if sequence != self._sequence:
                    continue  # It belongs to an earlier request that was aborted.
                # An "error" has a negative errno, or 0 as an acknowledgement.
                if reply_type == _NLMSG_ERROR and (code := struct.unpack_from("=i", content)[0]):
                    raise OSError(-code, os.strerror(-code))
                if reply_type in (_NLMSG_DONE, _NLMSG_ERROR):
                    return
                yield content
                answers -= 1
                if answers == 0:
                    return


class _Link(NamedTuple):
    kind: str
    """The kind of a virtual interface; empty for hardware."""
    parent_index: int
    """The index of the interface that this one sends through; 0 if there is none."""
    vlan: int
    """The VLAN id, if this is a VLAN interface."""


def local_ips() -> set[IPv4Address | IPv6Address]:
    """Return the IP addresses that this machine has now; none if a sandbox hides them."""
    try:
        with contextlib.closing(Interfaces()) as interfaces:
            return {entry.address.ip for entry in interfaces.addresses()}
    except OSError:
        return set()


def removal_request(address: IpInterface, index: int) -> bytes:
    """Return a netlink message with which another process can remove an address."""
    body = _pack_address(address, index)
    return _HEADER.pack(_HEADER.size + len(body), _RTM_DELADDR, _REQUEST | _ACK, 0, 0) + body


def _pack_address(address: IpInterface, index: int) -> bytes:
    """Return the body of a netlink request about an address on an interface.

    An IPv4 address is given as a /32. To remove it, the kernel does not need its real prefix.
    """
    local = _pack_attribute(_IFA_LOCAL, address.packed)
    if address.version == 4:
        return _ADDRESS.pack(socket.AF_INET, address.max_prefixlen, 0, 0, index) + local
    head = _ADDRESS.pack(socket.AF_INET6, address.network.prefixlen, 0, 0, index)
    return head + local + _pack_attribute(_IFA_ADDRESS, address.packed)


def _pack_attribute(kind: int, value: bytes) -> bytes:
    """Pack a netlink attribute, padded to a multiple of 4 bytes."""
    size = _ATTRIBUTE.size + len(value)
    return _ATTRIBUTE.pack(size, kind) + value + bytes(-size % 4)


def _parse_address(answer: bytes) -> InterfaceAddress:
    """Parse the kernel's message about one address; `Interfaces.addresses` adds the rest."""
    _, prefix_length, flags, _, index = _ADDRESS.unpack_from(answer)
    values = _parse_attributes(answer, _ADDRESS.size)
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


def _parse_attributes(message: bytes, offset: int) -> dict[int, bytes]:
    """Return the netlink attributes that begin at `offset`, by their type."""
    values: dict[int, bytes] = {}
    while offset + _ATTRIBUTE.size <= len(message):
        size, kind = _ATTRIBUTE.unpack_from(message, offset)
        values[kind] = message[offset + _ATTRIBUTE.size : offset + size]
        offset += (size + 3) & ~3  # Attributes are padded to a multiple of 4 bytes.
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
