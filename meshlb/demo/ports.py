"""Free ports on loopback, for demos and for proxies that are started without a file.

Makes sure that two demos or proxies on one machine never choose the same port.
"""

import errno
import socket
from collections.abc import Collection
from contextlib import ExitStack
from typing import Final, Self

from meshlb.errors import ListenError

PORTS_TRIED_MAX: Final = 2_000
"""How many ports are tried until enough of them are free."""
LOOPBACK: Final = "127.0.0.1"


class Ports:
    """Hands out free ports on loopback, and none that another process has been given.

    A port looks free until its process has bound it, and again while that process is restarted. So
    each port is reserved until the end of the context, by an abstract Unix socket name: all
    processes of the machine see such names, and the kernel drops them with their process.
    """

    def __init__(self) -> None:
        self._names = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._names.close()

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
        """Reserve the port before testing it, since a test could disturb its owner's bind."""
        name = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            name.bind(f"\0meshlb-demo-port-{port}")
        except OSError:
            name.close()
            return False
        if not is_free(port):
            name.close()
            return False
        self._names.enter_context(name)
        return True


def is_free(port: int) -> bool:
    """Return whether nothing uses `port` on loopback, by TCP or UDP.

    A browser tries `localhost` at ::1 first, so a server there would get the clients of this port.
    """
    for family, host in ((socket.AF_INET, LOOPBACK), (socket.AF_INET6, "::1")):
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            try:
                with socket.socket(family, kind) as trial:
                    if kind is socket.SOCK_STREAM:
                        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    trial.bind((host, port))
                    if kind is socket.SOCK_STREAM:
                        trial.listen(1)
            except OSError as error:
                # Many machines and containers have no IPv6.
                if family is socket.AF_INET or error.errno == errno.EADDRINUSE:
                    return False
    return True
