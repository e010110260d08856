"""The kernel's list of TCP connections on this machine: those of clients, and their owners.

Speaks sock_diag(7) with the kernel, which filters out all other connections (`inet_diag_bc_run` in
net/ipv4/inet_diag.c). If the kernel or a sandbox refuses, that is an `OSError`.
"""

import os
import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import chain
from typing import Final, NamedTuple

_HEADER: Final = struct.Struct("=IHHII")
"""Length, type, flags, number and port of a message."""
_REQUEST: Final = struct.Struct("=BBBxI48x")
"""Family, protocol, extensions and states of a request for any connection."""
_ATTRIBUTE: Final = struct.Struct("=HH")
_ONE: Final = struct.Struct("=BBBxIHH16s16sIII")
"""A request for the connection with these two ends."""
_OWNER: Final = struct.Struct("=II")
"""The user and the inode of a socket."""
_STEP: Final = struct.Struct("=BBH")
"""A step of the kernel's filter: its operation, and how many bytes to skip if it is true and if it
is false. A connection is listed if the filter ends exactly behind its last byte."""
_END: Final = struct.Struct("=BBxxi")
"""The operand for the local end: the family and how many bits of its address to compare, and the
port, or -1 for any. The address follows."""
_TCP_INFO: Final = struct.Struct("=2xBB48xII92xI")
"""Of `struct tcp_info`: retransmits, probes, last_data_recv, last_ack_recv and data_segs_in."""

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_REQUEST_ONE, _REQUEST_DUMP = 0x1, 0x301
_ESTABLISHED: Final = 1 << 1
_ENDING: Final = 1 << 4 | 1 << 9 | 1 << 11
"""FIN_WAIT1, LAST_ACK and CLOSING, by their numbers in include/net/tcp_states.h."""
_ACCEPTED: Final = _ESTABLISHED | _ENDING | 1 << 5 | 1 << 6 | 1 << 8
"""Also FIN_WAIT2, TIME_WAIT and CLOSE_WAIT: all states after the handshake."""
HELD: Final = frozenset({1, 4, 5, 8})
"""States of a connection that both ends know: established, FIN_WAIT1, FIN_WAIT2 and CLOSE_WAIT."""
_ANY_COOKIE: Final = 0xFFFFFFFF
_BYTECODE: Final = 1
_INET_DIAG_INFO: Final = 2
_JUMP, _LOCAL_IS, _REMOTE_IS = 1, 7, 8

_LOCAL_PORT, _REMOTE_PORT, _LOCAL, _REMOTE = 20, 22, 24, 40
"""The offsets of the two ends in a message; an IPv4 address is in the first four bytes of
sixteen."""
_STATE, _USER = 17, 80
"""The offsets of the state and the owner."""
_ATTRIBUTES: Final = 88
"""The offset of a message's first attribute."""

PORTS_MAX: Final = 2_048
"""The most ports for which connections are listed: the kernel accepts a filter of 64 KiB."""

ANSWER_BYTES_MAX: Final = 1 << 16
"""The largest message of the kernel, which splits its list into pieces of 32 KiB."""

Address = IPv4Address | IPv6Address


class TcpActivity(NamedTuple):
    """What the kernel has heard from the client of an established connection."""

    client: Address
    is_unanswered: bool
    """Whether a retransmission or a keepalive probe waits for its acknowledgement."""
    silent_s: float
    idle_s: float
    """The times since the client's last segment of any kind, and since its last data."""
    segments: int
    """The number of segments with data that the client has sent."""


def activity_at(addresses: Collection[Address], ports: Collection[int]) -> Iterator[TcpActivity]:
    """Yield the activity of each connection to these addresses and ports of this machine."""
    for family, length, program in _queries(addresses, ports):
        for answer in _ask(family, _ESTABLISHED, program, extensions=1 << _INET_DIAG_INFO - 1):
            start = 0
            while start < len(answer):
                size, *_ = _HEADER.unpack_from(answer, start)
                message = answer[start : start + size]
                start += size
                tcp_info = _attribute(message, _INET_DIAG_INFO)
                if len(tcp_info) < _TCP_INFO.size:
                    continue
                retransmits, probes, data_ms, ack_ms, segments = _TCP_INFO.unpack_from(tcp_info)
                yield TcpActivity(
                    client=ip_address(message[_REMOTE : _REMOTE + length]),
                    is_unanswered=bool(retransmits or probes),
                    silent_s=min(data_ms, ack_ms) / 1_000,
                    idle_s=data_ms / 1_000,
                    segments=segments,
                )


def _attribute(message: bytes, wanted: int) -> bytes:
    """Return the value of an attribute of a message; empty if it has none of that type."""
    start = _ATTRIBUTES
    while start < len(message):
        size, kind = _ATTRIBUTE.unpack_from(message, start)
        if kind == wanted:
            return message[start + _ATTRIBUTE.size : start + size]
        start += size + -size % 4  # Attributes are padded to four bytes.
    return b""


def is_ending_at(addresses: Collection[Address], ports: Collection[int]) -> bool:
    """Return whether a client of these addresses and ports has yet to acknowledge our FIN."""
    return any(connections_to(addresses, ports, states=_ENDING))


def recent_clients(addresses: Collection[Address], port: int) -> set[Address]:
    """Return some clients of a port at these addresses of this machine, open or in TIME_WAIT.

    Only the end that closes first stays in TIME_WAIT. So a remote client may leave no trace, but a
    local one does, as both of its ends are listed.
    """
    sample = next(connections_to(addresses, [port], states=_ACCEPTED), frozenset[bytes]())
    clients = {ip_address(each[len(each) // 2 : -2]) for each in sample}
    for family, length, program in _queries(addresses, [port], at_remote_end=True):
        answer = next(_ask(family, _ACCEPTED, program), b"")
        clients.update(map(ip_address, _read(answer, range(_LOCAL, _LOCAL + length))))
    return clients


def connections_to(
    addresses: Collection[Address], ports: Collection[int], *, states: int = _ESTABLISHED
) -> Iterator[frozenset[bytes]]:
    """Yield the connections to these addresses and ports of this machine, in portions.

    Each is the local address and port, and those of the client, as a packet has them: 12 bytes for
    IPv4, 36 for IPv6. A portion has some 250, for which the kernel takes a fraction of a
    millisecond. Connections that open or close meanwhile may be listed or not. `states` has a bit
    for each TCP state to include.
    """
    for family, length, program in _queries(addresses, ports):
        places = (
            *range(_LOCAL, _LOCAL + length),
            *(_LOCAL_PORT, _LOCAL_PORT + 1),
            *range(_REMOTE, _REMOTE + length),
            *(_REMOTE_PORT, _REMOTE_PORT + 1),
        )
        for answer in _ask(family, states, program):
            yield _read(answer, places)


def _queries(
    addresses: Collection[Address], ports: Collection[int], *, at_remote_end: bool = False
) -> Iterator[tuple[int, int, bytes]]:
    """Yield each family to ask for, with the length of its addresses and the kernel's filter."""
    test = _REMOTE_IS if at_remote_end else _LOCAL_IS
    # One family at a time: `bind_tcp` accepts no IPv4 client at an IPv6 address.
    for family, version, length in ((socket.AF_INET, 4, 4), (socket.AF_INET6, 6, 16)):
        there = [each for each in addresses if each.version == version]
        if there and ports:
            yield family, length, _filter(there, sorted(ports)[:PORTS_MAX], test)


def owner_of(local: tuple[str, int], remote: tuple[str, int]) -> int | None:
    """Return the user of the socket at `local` connected to `remote`; None if no process has it.

    For a socket that its process has closed, some kernels report user 0, but also inode 0.

    Raises:
        OSError: there is no such socket, or the kernel or a sandbox refuses to tell.
    """
    source, destination = (ip_address(host.partition("%")[0]) for host, _ in (local, remote))
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    ends = *map(socket.htons, (local[1], remote[1])), source.packed, destination.packed
    request = _ONE.pack(family, socket.IPPROTO_TCP, 0, 0, *ends, 0, _ANY_COOKIE, _ANY_COOKIE)
    answer = next(_answers(_REQUEST_ONE, request))
    user, inode = _OWNER.unpack_from(answer, _USER)
    return int(user) if inode and answer[_STATE] in HELD else None


def _filter(addresses: Collection[Address], ports: Collection[int], test: int) -> bytes:
    """Return the kernel's filter for connections to one of the addresses and one of the ports."""
    at_port = _any([_END.pack(socket.AF_UNSPEC, 0, port) for port in ports], test, before=b"")
    return _any(
        [
            _END.pack(
                socket.AF_INET if each.version == 4 else socket.AF_INET6, each.max_prefixlen, -1
            )
            + each.packed
            for each in addresses
        ],
        test,
        before=at_port,
    )


def _any(ends: Sequence[bytes], test: int, *, before: bytes) -> bytes:
    """Return filter code that requires `test` to hold for one of `ends`, and then `before`."""
    steps = b""
    for end in reversed(ends):
        size = _STEP.size + len(end)
        if steps:
            found = _STEP.pack(_JUMP, _STEP.size, _STEP.size + len(steps))
            steps = _STEP.pack(test, size, size + len(found)) + end + found + steps
        else:
            steps = _STEP.pack(test, size, size + len(before) + 4) + end
    return steps + before


def _ask(family: int, states: int, program: bytes, *, extensions: int = 0) -> Iterator[bytes]:
    """Yield the kernel's lists of connections for which its `program` is true."""
    body = _REQUEST.pack(family, socket.IPPROTO_TCP, extensions, states)
    body += _ATTRIBUTE.pack(_ATTRIBUTE.size + len(program), _BYTECODE) + program
    return _answers(_REQUEST_DUMP, body)


def _answers(flags: int, body: bytes) -> Iterator[bytes]:
    """Yield the kernel's messages, several at a time; it prepares more while these are read."""
    size = _HEADER.size + len(body)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, flags, 1, 0) + body)
        while True:
            answer = kernel.recv(ANSWER_BYTES_MAX)
            _, kind, *_ = _HEADER.unpack_from(answer)
            if kind == _NLMSG_ERROR:
                code = -struct.unpack_from("=i", answer, _HEADER.size)[0]
                raise OSError(code, os.strerror(code))
            if kind == _NLMSG_DONE:
                return
            yield answer


def _read(answer: bytes, places: Sequence[int]) -> frozenset[bytes]:
    """Return the bytes at these offsets of each message, joined."""
    found: list[Iterator[tuple[bytes]]] = []
    while answer:
        size, kind, *_ = _HEADER.unpack_from(answer)
        count = len(answer) // size
        # All messages usually have the same length and type, and then are read by column, not one
        # by one.
        if any(answer[at::size] != answer[at : at + 1] * count for at in range(6)):
            count = 1
        if kind == _SOCK_DIAG_BY_FAMILY:
            columns = bytearray(count * len(places))
            for number, at in enumerate(places):
                columns[number :: len(places)] = answer[at : count * size : size]
            found.append(struct.iter_unpack(f"{len(places)}s", columns))
        answer = answer[count * size :]
    return frozenset(chain.from_iterable(chain.from_iterable(found)))
