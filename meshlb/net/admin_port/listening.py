"""The listening socket of the admin API; clients that connect early wait in its backlog.

A node opens the socket early, and loads the HTTP server later.
"""

import contextlib
import errno
import os
import socket
from pathlib import Path
from typing import Final

from meshlb.config import UnixPath
from meshlb.errors import ListenError
from meshlb.model import Address
from meshlb.net.admin_port import own_socket
from meshlb.net.sockets.tcp import bind_tcp, describe, keep_alive

BACKLOG_CONNECTIONS: Final = 64
STALLED_CLIENT_MS: Final = 5_000
"""A client that acknowledges nothing for this long is disconnected, so that it cannot delay the
node's exit."""


class AdminSocket:
    """The listening socket of the admin API, which can outlive the process that opened it."""

    def __init__(self, bind: Address | UnixPath, sock: socket.socket | None = None) -> None:
        """Open the socket, or continue with `sock`, which another process has opened at `bind`.

        Raises:
            ListenError: the address cannot be bound.
        """
        self.sock = sock or (
            _listen_unix(bind) if isinstance(bind, UnixPath) else _listen_tcp(bind)
        )
        self.place = bind
        """The address that the socket listens at, with the real port if `bind` has port 0."""
        self._inode = 0
        """The inode of the Unix socket's file, which `close` removes; 0 if there is none to remove.
        """
        if isinstance(bind, UnixPath):
            with contextlib.suppress(OSError):
                self._inode = bind.path.stat().st_ino
        else:
            self.place = Address(bind.host, self.sock.getsockname()[1])
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STALLED_CLIENT_MS)
            keep_alive(self.sock)

    def hand_over(self) -> None:
        """Close the descriptor but keep the socket's file, as another process continues with it."""
        self._inode = 0
        self.sock.close()

    def close(self) -> None:
        """Close the socket, and remove its file unless another node has replaced that since."""
        self.sock.close()
        if isinstance(self.place, UnixPath):
            with contextlib.suppress(OSError):
                if self.place.path.stat().st_ino == self._inode:
                    self.place.path.unlink()


def open_local_socket(bind: Address | UnixPath) -> AdminSocket | None:
    """Open the additional Unix socket by which root and the node's own user run local commands.

    Return None if the admin API's address `bind` is not the default one, or if none of the socket's
    paths can be used.
    """
    locations = (
        own_socket.candidate_paths() if str(bind) == own_socket.DEFAULT_ADMIN_ADDRESS else ()
    )
    for location in locations:
        path = Path(location)
        with contextlib.suppress(OSError, ListenError):
            path.parent.mkdir(mode=0o755, exist_ok=True)
            return AdminSocket(UnixPath(path))
    return None


def _listen_tcp(bind: Address) -> socket.socket:
    # `may_be_absent` allows an IP address that the machine does not have yet.
    sock = bind_tcp(bind, may_be_absent=True)
    try:
        sock.listen(BACKLOG_CONNECTIONS)
    except OSError as error:
        sock.close()
        raise ListenError(f"cannot listen on {bind}: {describe(error)}") from error
    return sock


def _listen_unix(bind: UnixPath) -> socket.socket:
    """Open a socket that only this user may connect to; replace one that a killed node has left."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.setblocking(False)
    previous_umask = os.umask(0o177)  # So the socket's file is created with mode 0600.
    try:
        if _is_stale(bind.path):
            bind.path.unlink()
        sock.bind(str(bind.path))
        sock.listen(BACKLOG_CONNECTIONS)
    except OSError as error:
        sock.close()
        raise ListenError(f"cannot listen on {bind}: {describe(error)}") from error
    finally:
        os.umask(previous_umask)
    return sock


def _is_stale(path: Path) -> bool:
    """Return whether `path` is a socket that no process listens at any more."""
    if not path.is_socket():
        return False
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        return probe.connect_ex(str(path)) == errno.ECONNREFUSED
