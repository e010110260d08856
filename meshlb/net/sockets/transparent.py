"""Sends UDP datagrams from a client's address and port, for a pool with the option `transparent`.

A UDP socket cannot be bound to a client's port while a wildcard socket has that port, and many
devices send from the port that they send to, such as 514. So one raw socket sends for all clients.
This module writes the UDP header; the kernel adds the IP header, and fragments the packet. This
needs CAP_NET_RAW.
"""

import ipaddress
import socket
import struct
from contextlib import suppress
from typing import Final, NamedTuple

from meshlb.model import Address
from meshlb.net.sockets.tcp import family_of
from meshlb.net.sockets.udp import QUEUE_BYTES_MAX, Ancillary, Source, is_mapped, sending_from

_SO_SNDBUFFORCE: Final = 32
_IP_MTU_DISCOVER: Final = 10
_IP_PMTUDISC_DONT: Final = 0
_IPV6_TRANSPARENT: Final = 75
"""Constants of Linux that Python does not define."""

_UNUSED_GROUPS: Final = {socket.AF_INET: "224.0.0.0", socket.AF_INET6: "ff0e::"}
"""Reserved multicast addresses, to which the raw socket is bound. Unbound, it would get a copy of
all incoming UDP.
"""

_HEADER: Final = struct.Struct("!4H")
"""The UDP header: source port, destination port, length and checksum."""


class TransparentHeaders(NamedTuple):
    """The parts of the headers that are the same for all datagrams of a client to its backend."""

    backend: Source
    """The backend's address with port 0, as a raw socket expects it."""
    client: Ancillary
    """The ancillary data that makes the client's IP address the source."""
    client_port: int
    backend_port: int
    partial_sum: int
    """The part of the checksum that covers addresses, ports and protocol (RFC 768)."""


def transparent_headers_for(client: Source, backend: Source) -> TransparentHeaders | None:
    """Return the headers for the datagrams from `client` to `backend`, both socket addresses.

    The result is None if no packet with the client's address can reach the backend.
    """
    # The IP versions have to match. An IPv4 address is a tuple of two, an IPv6 address of four.
    if len(client) != len(backend) or is_mapped(backend[0]):
        return None
    if _is_loopback(client[0]) and not _is_loopback(backend[0]):
        return None
    family = socket.AF_INET if len(client) == 2 else socket.AF_INET6
    # Linux drops an IPv4 packet that arrives from the network with one of the machine's own
    # addresses as its source (`fib_validate_source`). It has no such rule for IPv6.
    if family == socket.AF_INET and client[0] == backend[0] and not _is_local(backend):
        return None
    source = socket.inet_pton(family, client[0])
    # An unspecified or link-local address is of no use as a source.
    if not any(source) or client[0].startswith(("fe80:", "169.254.")):
        return None

    addresses = int.from_bytes(source + socket.inet_pton(family, backend[0]))
    # Modulo 0xFFFF, a number equals the sum of its 16-bit words.
    partial_sum = (addresses + client[1] + backend[1] + socket.IPPROTO_UDP) % 0xFFFF
    target: Source = (backend[0], 0) if len(backend) == 2 else (backend[0], 0, 0, backend[3])
    return TransparentHeaders(target, sending_from(source), client[1], backend[1], partial_sum)


def _is_loopback(host: str) -> bool:
    return host == "::1" or host.startswith("127.")


def is_listener_itself(listener: Address, backend: Source) -> bool:
    """Return whether a datagram to `backend` would arrive at the socket bound to `listener`."""
    host, port = backend[:2]
    if port != listener.port:
        return False
    if not listener.is_wildcard:
        return ipaddress.ip_address(host) == ipaddress.ip_address(listener.host)
    return _is_local(backend)


def _is_local(backend: Source) -> bool:
    """Return whether `backend` is on this machine."""
    host = backend[0]
    family = family_of(host)
    # An address is local if the kernel uses it as the source for packets to itself. Connecting
    # sends nothing. A `bind` alone would succeed for any address under ip_nonlocal_bind.
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        if family == socket.AF_INET:  # IPv6 prefers the destination as its source anyway.
            sock.bind((host, 0))
        sock.connect(backend)
        is_local = sock.getsockname()[0] == sock.getpeername()[0]
        return is_local and not ipaddress.ip_address(host).is_multicast
    return False


def open_raw(family: socket.AddressFamily) -> socket.socket:
    """Return a non-blocking socket for `send_transparently`, or raise `OSError`."""
    sock = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP)
    try:
        sock.bind((_UNUSED_GROUPS[family], 0))
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_TRANSPARENT, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
            # Routers have to fragment, because their "too big" would go to the client.
            sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)
        # Packets that wait for a dead backend's ARP reply must leave room for other backends.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, QUEUE_BYTES_MAX)
        with suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, QUEUE_BYTES_MAX)
    except OSError:
        sock.close()
        raise
    return sock


def send_transparently(
    sock: socket.socket, headers: TransparentHeaders, datagram: bytearray
) -> None:
    """Send `datagram` through a socket of `open_raw`, or raise `OSError`."""
    length = _HEADER.size + len(datagram)
    # Modulo 0xFFFF, a number equals the sum of its 16-bit words.
    words = int.from_bytes(datagram)
    if length % 2:
        words <<= 8  # Pad the datagram to a whole number of words.
    # The length counts twice: in the UDP header, and in the pseudo-header of RFC 768.
    checksum = 0xFFFF - (headers.partial_sum + 2 * length + words) % 0xFFFF
    header = _HEADER.pack(headers.client_port, headers.backend_port, length, checksum)
    sock.sendmsg([header, datagram], headers.client, 0, headers.backend)
