"""Lists the TCP connections of this machine, to learn about clients and the owners of sockets.

This module queries the kernel by netlink, see sock_diag(7). Each query includes a filter in the
kernel's bytecode, so that unrelated connections are left out (`inet_diag_bc_run` in
net/ipv4/inet_diag.c). If the kernel or a sandbox refuses a query, an `OSError` is raised.
"""

import os
import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import chain
from typing import Final, NamedTuple

_HEADER: Final = struct.Struct("=IHHII")
"""The header of a netlink message: length, type, flags, sequence number and port id."""
_DUMP_REQUEST: Final = struct.Struct("=BBBxI48x")
"""An `inet_diag_req_v2` for all connections: family, protocol, extensions and states."""
_ATTRIBUTE: Final = struct.Struct("=HH")
"""The header of a netlink attribute: length and type."""
_SINGLE_REQUEST: Final = struct.Struct("=BBBxIHH16s16sIII")
"""An `inet_diag_req_v2` for the one connection with the given ports and addresses."""
_OWNER: Final = struct.Struct("=II")
"""The user and the inode of a socket."""
_INSTRUCTION: Final = struct.Struct("=BBH")
"""An instruction of the kernel's filter: its operation, and how many bytes to skip if it is true
and if it is false. A connection is listed if the filter ends exactly behind its last byte.
"""
_HOST_CONDITION: Final = struct.Struct("=BBxxi")
"""The operand of a comparison with one end of a connection (`inet_diag_hostcond`): the family, how
many bits of the address to compare, and the port, or -1 for any. The address follows.
"""
_TCP_INFO: Final = struct.Struct("=2xBB48xII92xI")
"""Five fields of `struct tcp_info`: retransmits, probes, last_data_recv, last_ack_recv and
data_segs_in.
"""

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_SINGLE_FLAGS, _DUMP_FLAGS = 0x1, 0x301
# A set of TCP states is a mask, with one bit for each state's number.
_ESTABLISHED: Final = 1 << 1
_FIN_UNACKED: Final = 1 << 4 | 1 << 9 | 1 << 11
"""FIN_WAIT1, LAST_ACK and CLOSING, by their numbers in include/net/tcp_states.h."""
_AFTER_HANDSHAKE: Final = _ESTABLISHED | _FIN_UNACKED | 1 << 5 | 1 << 6 | 1 << 8
"""Also FIN_WAIT2, TIME_WAIT and CLOSE_WAIT: all states after the handshake."""
HELD: Final = frozenset({1, 4, 5, 8})
"""The numbers of the states ESTABLISHED, FIN_WAIT1, FIN_WAIT2 and CLOSE_WAIT, in which both ends
know the connection.
"""
_ANY_COOKIE: Final = 0xFFFFFFFF
_BYTECODE: Final = 1
_INET_DIAG_INFO: Final = 2
_JUMP, _LOCAL_IS, _REMOTE_IS = 1, 7, 8

_LOCAL_PORT_OFFSET, _REMOTE_PORT_OFFSET = 20, 22
_LOCAL_ADDRESS_OFFSET, _REMOTE_ADDRESS_OFFSET = 24, 40
"""The offsets of the ports and the addresses in a message. An IPv4 address is in the first four
bytes of sixteen.
"""
_STATE_OFFSET, _USER_OFFSET = 17, 80
"""The offsets of the state and the owner."""
_ATTRIBUTES_OFFSET: Final = 88
"""The offset of a message's first attribute."""

PORTS_MAX: Final = 2_048
"""The most ports for which connections are listed: the kernel accepts a filter of 64 KiB."""

REPLY_BYTES_MAX: Final = 1 << 16
"""The largest message of the kernel, which splits its list into pieces of 32 KiB."""

Address = IPv4Address | IPv6Address


class TcpActivity(NamedTuple):
    """The recent activity of the client of an established connection, as the kernel sees it."""

    client: Address
    is_unanswered: bool
    """Whether a retransmission or a keepalive probe waits for its acknowledgement."""
    silent_s: float
    """The time since the client's last segment of any kind."""
    idle_s: float
    """The time since the client's last segment with data."""
    segments: int
    """The number of segments with data that the client has sent."""


def activity_at(addresses: Collection[Address], ports: Collection[int]) -> Iterator[TcpActivity]:
    """Yield the activity of each connection to these addresses and ports of this machine."""
    for family, address_bytes, program in _queries(addresses, ports):
        # Bit n - 1 of `extensions` requests the attribute of type n, which here is `tcp_info`.
        for reply in _dump_connections(
            family, _ESTABLISHED, program, extensions=1 << (_INET_DIAG_INFO - 1)
        ):
            start = 0
            while start < len(reply):
                size, *_ = _HEADER.unpack_from(reply, start)
                message = reply[start : start + size]
                start += size
                tcp_info = _attribute(message, _INET_DIAG_INFO)
                if len(tcp_info) < _TCP_INFO.size:
                    continue
                retransmits, probes, data_ms, ack_ms, segments = _TCP_INFO.unpack_from(tcp_info)
                yield TcpActivity(
                    client=ip_address(
                        message[_REMOTE_ADDRESS_OFFSET : _REMOTE_ADDRESS_OFFSET + address_bytes]
                    ),
                    is_unanswered=bool(retransmits or probes),
                    silent_s=min(data_ms, ack_ms) / 1_000,
                    idle_s=data_ms / 1_000,
                    segments=segments,
                )


def _attribute(message: bytes, wanted: int) -> bytes:
    """Return the value of an attribute of a message; empty if it has none of that type."""
    start = _ATTRIBUTES_OFFSET
    while start < len(message):
        size, kind = _ATTRIBUTE.unpack_from(message, start)
        if kind == wanted:
            return message[start + _ATTRIBUTE.size : start + size]
        start += size + -size % 4  # Attributes are padded to four bytes.
    return b""


def has_unacked_fin(addresses: Collection[Address], ports: Collection[int]) -> bool:
    """Return whether a client of these addresses and ports has yet to acknowledge our FIN."""
    return any(connections_to(addresses, ports, states=_FIN_UNACKED))


def recent_clients(addresses: Collection[Address], port: int) -> set[Address]:
    """Return some clients of a port at these addresses of this machine, open or in TIME_WAIT.

    Only the end that closes first stays in TIME_WAIT. So a remote client may leave no trace, but a
    local one does, as both of its ends are listed.
    """
    sample = next(connections_to(addresses, [port], states=_AFTER_HANDSHAKE), frozenset[bytes]())
    # The second half of a connection is the client's address, followed by two bytes of port.
    clients = {ip_address(connection[len(connection) // 2 : -2]) for connection in sample}

    # Add the clients on this machine, for whose sockets our port is the remote end.
    for family, address_bytes, program in _queries(addresses, [port], at_remote_end=True):
        reply = next(_dump_connections(family, _AFTER_HANDSHAKE, program), b"")
        clients.update(
            map(
                ip_address,
                _extract_fields(
                    reply, range(_LOCAL_ADDRESS_OFFSET, _LOCAL_ADDRESS_OFFSET + address_bytes)
                ),
            )
        )
    return clients


def connections_to(
    addresses: Collection[Address], ports: Collection[int], *, states: int = _ESTABLISHED
) -> Iterator[frozenset[bytes]]:
    """Yield the connections to these addresses and ports of this machine, in batches.

    Each connection is the local address and port, then those of the client, in network byte order:
    12 bytes for IPv4, 36 for IPv6. A batch has some 250 connections, for which the kernel takes a
    fraction of a millisecond. Connections that open or close meanwhile may be listed or not.
    `states` has a bit for each TCP state to include.
    """
    for family, address_bytes, program in _queries(addresses, ports):
        offsets = (
            *range(_LOCAL_ADDRESS_OFFSET, _LOCAL_ADDRESS_OFFSET + address_bytes),
            *(_LOCAL_PORT_OFFSET, _LOCAL_PORT_OFFSET + 1),
            *range(_REMOTE_ADDRESS_OFFSET, _REMOTE_ADDRESS_OFFSET + address_bytes),
            *(_REMOTE_PORT_OFFSET, _REMOTE_PORT_OFFSET + 1),
        )
        for reply in _dump_connections(family, states, program):
            yield _extract_fields(reply, offsets)


def _queries(
    addresses: Collection[Address], ports: Collection[int], *, at_remote_end: bool = False
) -> Iterator[tuple[int, int, bytes]]:
    """Yield each family to ask for, with the length of its addresses and the kernel's filter."""
    comparison = _REMOTE_IS if at_remote_end else _LOCAL_IS
    # One family at a time: `bind_tcp` accepts no IPv4 client at an IPv6 address.
    for family, version, address_bytes in ((socket.AF_INET, 4, 4), (socket.AF_INET6, 6, 16)):
        family_addresses = [address for address in addresses if address.version == version]
        if family_addresses and ports:
            yield (
                family,
                address_bytes,
                _filter(family_addresses, sorted(ports)[:PORTS_MAX], comparison),
            )


def owner_of(local: tuple[str, int], remote: tuple[str, int]) -> int | None:
    """Return the user of the socket at `local` connected to `remote`; None if no process has it.

    For a socket that its process has closed, some kernels report user 0, but also inode 0.

    Raises:
        OSError: there is no such socket, or the kernel or a sandbox refuses to tell.
    """
    source, destination = (ip_address(host.partition("%")[0]) for host, _ in (local, remote))
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    endpoints = *map(socket.htons, (local[1], remote[1])), source.packed, destination.packed
    # The zeros stand for: no extensions, no states, and any interface.
    request = _SINGLE_REQUEST.pack(
        family, socket.IPPROTO_TCP, 0, 0, *endpoints, 0, _ANY_COOKIE, _ANY_COOKIE
    )
    reply = next(_send_request(_SINGLE_FLAGS, request))
    user, inode = _OWNER.unpack_from(reply, _USER_OFFSET)
    return int(user) if inode and reply[_STATE_OFFSET] in HELD else None


def _filter(addresses: Collection[Address], ports: Collection[int], comparison: int) -> bytes:
    """Return the kernel's filter for connections to one of the addresses and one of the ports."""
    port_operands = [_HOST_CONDITION.pack(socket.AF_UNSPEC, 0, port) for port in ports]
    port_filter = _match_any(port_operands, comparison, followed_by=b"")
    address_operands = [
        _HOST_CONDITION.pack(
            socket.AF_INET if address.version == 4 else socket.AF_INET6, address.max_prefixlen, -1
        )
        + address.packed
        for address in addresses
    ]
    return _match_any(address_operands, comparison, followed_by=port_filter)


def _match_any(operands: Sequence[bytes], comparison: int, *, followed_by: bytes) -> bytes:
    """Return filter code that requires `comparison` to hold for one of `operands`.

    If it does, the filter continues with the code in `followed_by`.
    """
    code = b""
    # The code is built backwards, because each jump needs the length of what follows.
    for operand in reversed(operands):
        size = _INSTRUCTION.size + len(operand)
        if code:
            # A match jumps over the remaining comparisons; a mismatch goes on to the next one.
            jump_on_match = _INSTRUCTION.pack(
                _JUMP, _INSTRUCTION.size, _INSTRUCTION.size + len(code)
            )
            code = (
                _INSTRUCTION.pack(comparison, size, size + len(jump_on_match))
                + operand
                + jump_on_match
                + code
            )
        else:
            # If the last comparison fails too, jump 4 bytes past the end, which rejects.
            code = _INSTRUCTION.pack(comparison, size, size + len(followed_by) + 4) + operand
    return code + followed_by


def _dump_connections(
    family: int, states: int, program: bytes, *, extensions: int = 0
) -> Iterator[bytes]:
    """Request the connections that pass the filter `program`, and yield the kernel's replies."""
    body = _DUMP_REQUEST.pack(family, socket.IPPROTO_TCP, extensions, states)
    body += _ATTRIBUTE.pack(_ATTRIBUTE.size + len(program), _BYTECODE) + program
    return _send_request(_DUMP_FLAGS, body)


def _send_request(flags: int, body: bytes) -> Iterator[bytes]:
    """Send a request, and yield the kernel's replies, each of which may hold several messages.

    The kernel prepares more replies while these are read.
    """
    size = _HEADER.size + len(body)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, flags, 1, 0) + body)
        while True:
            reply = kernel.recv(REPLY_BYTES_MAX)
            _, kind, *_ = _HEADER.unpack_from(reply)
            if kind == _NLMSG_ERROR:
                code = -struct.unpack_from("=i", reply, _HEADER.size)[0]
                raise OSError(code, os.strerror(code))
            if kind == _NLMSG_DONE:
                return
            yield reply


def _extract_fields(reply: bytes, offsets: Sequence[int]) -> frozenset[bytes]:
    """Return for each message in `reply` its bytes at `offsets`, joined."""
    records: list[Iterator[tuple[bytes]]] = []
    while reply:
        size, kind, *_ = _HEADER.unpack_from(reply)
        count = len(reply) // size
        # Usually all messages have the same length and type, which are their first six bytes. They
        # are then read by column, with one slice for each offset. Otherwise take only the first
        # message.
        if any(reply[offset::size] != reply[offset : offset + 1] * count for offset in range(6)):
            count = 1
        if kind == _SOCK_DIAG_BY_FAMILY:
            columns = bytearray(count * len(offsets))
            for column, offset in enumerate(offsets):
                columns[column :: len(offsets)] = reply[offset : count * size : size]
            records.append(struct.iter_unpack(f"{len(offsets)}s", columns))
        reply = reply[count * size :]
    return frozenset(chain.from_iterable(chain.from_iterable(records)))
