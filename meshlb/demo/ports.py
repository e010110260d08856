"""Allocates free ports on loopback, for demos and for proxies that have no configuration file.

Two demos or proxies on one machine never choose the same port.
"""

import errno
import socket
from collections.abc import Collection
from contextlib import ExitStack
from typing import Final, Self

from meshlb.errors import ListenError

PORTS_TRIED_MAX: Final = 2_000
"""The number of consecutive ports that are tried in the search for a free one."""
LOOPBACK: Final = "127.0.0.1"


class Ports:
    """Hands out free ports on loopback, and avoids those that another meshlb process has reserved.

    A port looks free until its process has bound it, and again while that process is restarted. So
    each port is reserved until the end of the `with` block, by binding an abstract Unix socket that
    is named after it. All processes of the machine see such names, and the kernel releases them
    when their process exits.
    """

    def __init__(self) -> None:
        self._reservations = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._reservations.close()

    def allocate(self, first: int, *, avoided: Collection[int] = ()) -> int:
        """Return the first free port from `first` upwards that is not in `avoided`.

        Raises:
            ListenError: there is none among the next `PORTS_TRIED_MAX`.
        """
        for port in range(first, min(first + PORTS_TRIED_MAX, 65_536)):
            if port not in avoided and self._reserve(port):
                return port
        raise ListenError(f"no free port on {LOOPBACK} from {first} upwards")

    def _reserve(self, port: int) -> bool:
        """Reserve `port`, and return whether it is available.

        The reservation comes before the test, because the test binds the port, and could so make
        its owner's bind fail.
        """
        reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            reservation.bind(f"\0meshlb-demo-port-{port}")
        except OSError:
            reservation.close()
            return False
        if not is_free(port):
            reservation.close()
            return False
        self._reservations.enter_context(reservation)
        return True


def is_free(port: int) -> bool:
    """Return whether nothing uses `port` on loopback, by TCP or UDP.

    IPv6 is checked too: a browser tries `localhost` at ::1 first, so a server there would get the
    clients of this port.
    """
    for family, host in ((socket.AF_INET, LOOPBACK), (socket.AF_INET6, "::1")):
        for socket_type in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            try:
                with socket.socket(family, socket_type) as probe:
                    if socket_type is socket.SOCK_STREAM:
                        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind((host, port))
                    if socket_type is socket.SOCK_STREAM:
                        probe.listen(1)
            except OSError as error:
                # Many machines and containers have no IPv6, so on ::1 only a port in use counts.
                if family is socket.AF_INET or error.errno == errno.EADDRINUSE:
                    return False
    return True
