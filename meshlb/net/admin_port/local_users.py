"""Asks the kernel which user of this machine is at the other end of a local connection.

A Unix socket needs no check, as its file mode decides who may open it.
"""

import ipaddress
import os
from contextlib import suppress
from pathlib import Path
from socket import AF_UNIX, socket
from typing import Final

from trio.socket import SocketType

from meshlb.net.sockets.tcp_connections import HELD, owner_of

TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
"""The kernel's lists of the sockets in this network namespace (proc(5)), for machines without
sock_diag."""

UNNAMED: Final = 65_534
"""The user id that stands for all unmapped users in a container with a user namespace
(user_namespaces(7))."""

Ends = tuple[str, int]


def is_owners(connection: socket | SocketType) -> bool:
    """Return whether root or this process's own user is at the other end; False if unknown."""
    if connection.family == AF_UNIX:
        return True
    try:
        client, server = connection.getpeername()[:2], connection.getsockname()[:2]
        user = user_of(client, server)
        # If the connection had been lost meanwhile, another user could have got its port.
        connection.getpeername()
    except OSError:
        return False
    return user == 0 or (user == os.geteuid() and (user != UNNAMED or _maps_all_users()))


def user_of(client: Ends, server: Ends) -> int | None:
    """Return the user id of the client connected from `client`; None if it is not local."""
    with suppress(OSError):
        return owner_of(client, server)
    wanted = {
        (_kernel_format(client, each), _kernel_format(server, each)) for each in (False, True)
    }
    for table in TABLES:
        with suppress(FileNotFoundError), table.open() as lines:
            next(lines)
            for line in lines:
                _, local, remote, state, _, _, _, user, _, inode, *_ = line.split()
                if (local, remote) in wanted:
                    return int(user) if inode != "0" and int(state, 16) in HELD else None
    return None


def _kernel_format(end: Ends, is_mapped: bool) -> str:
    """Format an address as the kernel does: 32-bit words in the byte order of x86 and ARM."""
    host, port = end
    packed = ipaddress.ip_address(host.partition("%")[0]).packed
    if is_mapped and len(packed) == 4:
        packed = bytes(10) + b"\xff\xff" + packed
    words = (packed[at : at + 4][::-1].hex() for at in range(0, len(packed), 4))
    return f"{''.join(words).upper()}:{port:04X}"


def _maps_all_users() -> bool:
    """Return whether each user of the machine has a distinct id here."""
    return Path("/proc/self/uid_map").read_text().split() == ["0", "0", "4294967295"]
