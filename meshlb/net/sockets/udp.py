"""UDP sockets: the address that a datagram was sent to, and connections to backends.

A reply must leave from the address to which the client has sent, even on a wildcard socket. An
unreachable backend raises `UpstreamError`, as for TCP.
"""

import contextlib
import errno
import socket
import struct

from meshlb.errors import UpstreamError
from meshlb.model import Address
from meshlb.net.dns.host_names import look_up
from meshlb.net.sockets.connecting import connect_failure, known_sockaddr
from meshlb.net.sockets.tcp import family_of

DATAGRAM_BYTES_MAX = 65_535
"""The largest datagram of UDP."""

QUEUE_BYTES_MAX = 4 << 20
"""The size of a listening socket's receive queue: it holds a burst of 5,000 log lines while the
process is busy. Without CAP_NET_ADMIN the kernel caps this at net.core.rmem_max."""

DROPS_MODULUS = 1 << 32
"""The result of `dropped_by_kernel` wraps around at this number."""

_IP_PKTINFO = 8
_SO_RCVBUFFORCE = 33
_SO_MEMINFO = 55
"""Constants of Linux that Python does not define."""

_MEMINFO = struct.Struct("=9I")
"""The kernel's counters for a socket; the last one counts dropped datagrams."""

_IN_PKTINFO = struct.Struct("=i4s4s")
"""A `struct in_pktinfo`: the interface index, the local address, and the header's destination."""
_SOCKADDR_IN = struct.Struct("=HH4s8x")
_SOCKADDR_IN6 = struct.Struct("=HH4x16sI")
_ANCILLARY_BYTES = socket.CMSG_SPACE(20)

Ancillary = list[tuple[int, int, bytes]]
"""Ancillary data, as `recvmsg` returns and `sendmsg` takes it."""

Source = tuple[str, int] | tuple[str, int, int, int]
"""An address as the socket module returns it: a tuple of two for IPv4, and of four for IPv6."""


class NoLocalPortError(UpstreamError):
    """All local ports for UDP are in use."""


def is_mapped(host: str) -> bool:
    """Return whether `host`, as the socket module writes it, is an IPv4-mapped IPv6 address."""
    return host.startswith("::ffff:") and "." in host


def enlarge_queue(sock: socket.socket) -> None:
    """Set the receive queue to `QUEUE_BYTES_MAX`, or to as much as the kernel allows."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, QUEUE_BYTES_MAX)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, QUEUE_BYTES_MAX)


def has_large_queue(sock: socket.socket) -> bool:
    """Return whether the kernel has granted a receive queue of `QUEUE_BYTES_MAX`."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) >= QUEUE_BYTES_MAX


def dropped_by_kernel(sock: socket.socket) -> int:
    """Return how many datagrams the kernel has dropped because this socket's queue was full."""
    with contextlib.suppress(OSError):  # An old kernel does not count them.
        meminfo = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size)
        return int(_MEMINFO.unpack(meminfo)[-1])
    return 0


def receive_destinations(sock: socket.socket) -> None:
    """Make `receive` learn the destination address of each datagram on a wildcard socket."""
    if sock.family is socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def receive(sock: socket.socket, buffer: bytearray) -> tuple[int, Source, Ancillary]:
    """Read a datagram into `buffer`.

    Returns:
        Its size, its source address, and ancillary data that makes a reply leave from the address
        to which the datagram was sent.

    Raises:
        BlockingIOError: there is no datagram.
        OSError: the kernel reports another error.
    """
    size, ancillary, _, source = sock.recvmsg_into([buffer], _ANCILLARY_BYTES)
    return size, source, [_pktinfo_for_reply(*message) for message in ancillary]


def _pktinfo_for_reply(level: int, kind: int, value: bytes) -> tuple[int, int, bytes]:
    """Turn the ancillary data of a received datagram into the one that sets the reply's source."""
    if level == socket.IPPROTO_IP:
        _, local, _ = _IN_PKTINFO.unpack(value)
        value = _IN_PKTINFO.pack(0, local, bytes(4))
    return level, kind, value


def sending_from(packed_host: bytes) -> Ancillary:
    """Return the ancillary data that gives a datagram this source address."""
    if len(packed_host) == 4:
        return [(socket.IPPROTO_IP, _IP_PKTINFO, _IN_PKTINFO.pack(0, packed_host, bytes(4)))]
    return [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, packed_host + bytes(4))]


def reply_source_host(reply_ancillary: Ancillary) -> str:
    """Return the IP address from which replies leave, given the ancillary data from `receive`.

    The result is empty if there is no such data, because the socket is bound to one address.
    """
    if not reply_ancillary:
        return ""
    level, _, value = reply_ancillary[0]
    if level == socket.IPPROTO_IP:
        return socket.inet_ntoa(_IN_PKTINFO.unpack(value)[1])
    return socket.inet_ntop(socket.AF_INET6, value[:16])


def pack_address_pair(source: Source, reply_ancillary: Ancillary) -> bytes:
    """Return the addresses from `receive` in the kernel's form: a sockaddr, then a pktinfo."""
    family = socket.AF_INET if len(source) == 2 else socket.AF_INET6
    layout = _SOCKADDR_IN if len(source) == 2 else _SOCKADDR_IN6
    host = socket.inet_pton(family, source[0])
    packed = layout.pack(family, socket.htons(source[1]), host, *source[3:])
    return packed + reply_ancillary[0][2] if reply_ancillary else packed


def unpack_address_pair(address_pair: bytes) -> tuple[Source, Ancillary]:
    """Undo `pack_address_pair`."""
    family, port, host = _SOCKADDR_IN.unpack_from(address_pair)
    if family == socket.AF_INET:
        source: Source = socket.inet_ntoa(host), socket.ntohs(port)
        pktinfo = socket.IPPROTO_IP, _IP_PKTINFO, address_pair[_SOCKADDR_IN.size :]
    else:
        _, _, host, scope = _SOCKADDR_IN6.unpack_from(address_pair)
        source = socket.inet_ntop(family, host), socket.ntohs(port), 0, scope
        pktinfo = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, address_pair[_SOCKADDR_IN6.size :]
    # The pktinfo is empty for a socket that is bound to one address.
    return source, [pktinfo] if pktinfo[2] else []


def open_udp(address: Address) -> socket.socket:
    """Return a non-blocking UDP socket, connected to `address`, whose host is an IP address.

    Raises:
        UpstreamError: status 503 if this machine has run out of a resource, else 502.
    """
    try:
        sock = socket.socket(family_of(address.host), socket.SOCK_DGRAM)
    except OSError as error:
        raise connect_failure(address, error) from error
    try:
        sock.setblocking(False)
        sock.connect((address.host, address.port))
    except OSError as error:
        sock.close()
        if error.errno == errno.EAGAIN:
            raise NoLocalPortError(
                503, f"{address}: this machine has no local port left"
            ) from error
        raise connect_failure(address, error) from error
    return sock


async def connect_udp(address: Address) -> socket.socket:
    """Do the same as `open_udp`, but accept a host name too, and use the first of its addresses."""
    return open_udp(await first_address(address))


async def first_address(address: Address) -> Address:
    """Return the first IP address of a backend, or raise `UpstreamError`."""
    try:
        _, target = known_sockaddr(address) or (await look_up(address))[0]
    except OSError as error:
        raise connect_failure(address, error) from error
    assert not isinstance(target, str), "the configuration has none for datagrams"
    return Address(*target)
