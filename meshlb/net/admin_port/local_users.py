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

PROC_TCP_TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
"""The kernel's lists of the sockets in this network namespace (proc(5)), for machines without
sock_diag."""

OVERFLOW_UID: Final = 65_534
"""The user id that stands for all unmapped users in a container with a user namespace
(user_namespaces(7))."""

HostPort = tuple[str, int]
"""The IP address and the port of one end of a connection."""


def is_root_or_own_user(connection: socket | SocketType) -> bool:
    """Return whether root or this process's own user is at the other end; False if unknown."""
    if connection.family == AF_UNIX:
        return True
    try:
        client = connection.getpeername()[:2]
        server = connection.getsockname()[:2]
        uid = user_of(client, server)
        # This raises if the connection was lost meanwhile, in which case another user could have
        # got its port.
        connection.getpeername()
    except OSError:
        return False
    # In a user namespace, the id `OVERFLOW_UID` may stand for any unmapped user, so it proves
    # nothing.
    return uid == 0 or (uid == os.geteuid() and (uid != OVERFLOW_UID or _maps_all_users()))


def user_of(client: HostPort, server: HostPort) -> int | None:
    """Return the user id of the client connected from `client`; None if it is not local."""
    with suppress(OSError):
        return owner_of(client, server)

    # sock_diag has failed, so search /proc. An IPv6 socket lists IPv4 addresses in mapped form.
    wanted = {
        (_kernel_format(client, is_mapped), _kernel_format(server, is_mapped))
        for is_mapped in (False, True)
    }
    for table in PROC_TCP_TABLES:
        with suppress(FileNotFoundError), table.open() as lines:
            next(lines)  # Skip the heading.
            for line in lines:
                _, local, remote, state, _, _, _, uid, _, inode, *_ = line.split()
                if (local, remote) in wanted:
                    # Inode 0 means that no process has the socket any more. `HELD` are the states
                    # of a connection that both ends still know.
                    return int(uid) if inode != "0" and int(state, 16) in HELD else None
    return None


def _kernel_format(address: HostPort, is_mapped: bool) -> str:
    """Format an address as /proc/net/tcp does: 32-bit words in the byte order of x86 and ARM.

    With `is_mapped`, an IPv4 address is written as an IPv4-mapped IPv6 address.
    """
    host, port = address
    packed = ipaddress.ip_address(host.partition("%")[0]).packed
    if is_mapped and len(packed) == 4:
        packed = bytes(10) + b"\xff\xff" + packed
    words = (packed[offset : offset + 4][::-1].hex() for offset in range(0, len(packed), 4))
    return f"{''.join(words).upper()}:{port:04X}"


def _maps_all_users() -> bool:
    """Return whether each user of the machine has a distinct id here."""
    return Path("/proc/self/uid_map").read_text().split() == ["0", "0", "4294967295"]
