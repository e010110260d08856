"""Describes who is at the other end of a connection to the admin API, as the kernel knows it."""

import pwd
import socket
import struct
from contextvars import ContextVar
from typing import Final

from trio.socket import SocketType

from meshlb.net.admin_port.local_users import user_of

CONNECTION: Final[ContextVar[SocketType]] = ContextVar("admin connection")
"""The connection whose request the current task handles."""

_UCRED: Final = struct.Struct("iII")
"""Linux's `struct ucred`: the pid, uid and gid of the peer of a Unix socket."""


def caller() -> str:
    """Return "user NAME" for the local sender of the current request, or else "address IP"."""
    try:
        sock = CONNECTION.get()
        if sock.family == socket.AF_UNIX:
            ucred = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
            return _describe_user(_UCRED.unpack(ucred)[1])
        client_address = sock.getpeername()[:2]
        uid = user_of(client_address, sock.getsockname()[:2])
    except LookupError, OSError:  # This task has no connection, or its client has gone.
        return "an unknown caller"
    return f"address {client_address[0]}" if uid is None else _describe_user(uid)


def _describe_user(uid: int) -> str:
    try:
        return f"user {pwd.getpwuid(uid).pw_name}"
    except KeyError:
        return f"user {uid}"
