"""Lets a listener move between overlapping addresses, such as `0.0.0.0:80` and `10.0.0.1:80`.

Linux does not bind a socket if another one listens at an address that overlaps with the new one's,
unless both have SO_REUSEPORT and belong to one user (socket(7)). So both get that option, but only
while the new one is bound (`port_shared`). From then on, the socket with the more specific address
gets new clients.

`block_clients` keeps clients away from the new socket until `unblock_clients` is called.
`divert_new_clients` keeps new clients away from an old socket that still listens.
"""

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from meshlb.net.sockets.tcp import BACKLOG_CONNECTIONS, address_of, disconnect

_BIND_TO_INDEX: Final = 62
"""SO_BINDTOIFINDEX of <asm-generic/socket.h>, which Python does not define."""

_NO_INTERFACE: Final = 0x7FFF_FFFF
"""An interface number that no machine uses."""


@contextmanager
def port_shared(sockets: Sequence[socket.socket]) -> Iterator[list[socket.socket]]:
    """Allow sockets of this user to be bound, and to listen, next to `sockets` during the block.

    Yields:
        A list to which the caller adds the sockets that it binds: they also stop sharing the port
        afterwards.
    """
    bound: list[socket.socket] = []
    _set_shared(sockets, True)
    try:
        yield bound
    finally:
        if sockets:
            _set_shared([*sockets, *bound], False)
            for sock in bound:
                _end_sharing(sock)


def _set_shared(sockets: Sequence[socket.socket], is_shared: bool) -> None:
    for sock in sockets:
        with suppress(OSError):  # It may have been closed.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)


def _end_sharing(sock: socket.socket) -> None:
    """Make the kernel check the options of `sock` again when another socket is bound to its port.

    For TCP the kernel remembers that a port is shared, until a socket is bound there that does not
    share it. Meanwhile another program of the same user would get the port, and its clients,
    instead of the error that the port is in use. So this binds such a socket for a moment. That
    socket is of the other IP version, so that it does not conflict with `sock`.
    """
    if sock.type != socket.SOCK_STREAM or sock.fileno() < 0:
        return
    is_ipv4 = sock.family is socket.AF_INET
    family, host = (socket.AF_INET6, "::1") if is_ipv4 else (socket.AF_INET, "127.0.0.1")
    with suppress(OSError), socket.socket(family, socket.SOCK_STREAM) as temporary:
        temporary.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if is_ipv4:
            temporary.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        temporary.bind((host, address_of(sock).port))


def block_clients(sock: socket.socket) -> None:
    """Make a bound socket that does not listen yet receive nothing before `unblock_clients`.

    A datagram socket would receive datagrams at once. Connected to itself, it receives none from
    others.
    """
    if sock.type == socket.SOCK_DGRAM:
        with suppress(OSError):  # The machine does not have the address now, so nothing arrives.
            sock.connect(sock.getsockname())


def unblock_clients(sock: socket.socket, *, beside: Sequence[socket.socket]) -> None:
    """Undo `block_clients`: new clients come to `sock`, and no longer to the sockets in `beside`.

    Args:
        beside: the sockets that listen at overlapping addresses.

    Raises:
        OSError: the machine has no memory for the accept queue.
    """
    if sock.type == socket.SOCK_DGRAM:
        disconnect(sock.fileno())
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    with port_shared(beside) as bound:
        bound.append(sock)
        sock.listen(BACKLOG_CONNECTIONS)


def divert_new_clients(sock: socket.socket) -> None:
    """Make a listening socket accept only the clients that have already begun to connect.

    The socket is bound to an interface that does not exist, so all other clients reach any other
    socket that listens at the address. This cannot be undone: a socket can only leave the interface
    that it is bound to with CAP_NET_RAW.
    """
    with suppress(OSError):  # Before Linux 5.7, or called twice: clients come until it closes.
        sock.setsockopt(socket.SOL_SOCKET, _BIND_TO_INDEX, _NO_INTERFACE)
