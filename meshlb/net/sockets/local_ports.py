"""Keeps closed connections from using up the local ports towards a backend.

The side that closes first keeps its port in TIME_WAIT for a minute, and Linux has 28,232 ports for
each destination. There are two remedies:

* `skip_time_wait` is for a connection on which nothing more is expected. HAProxy resets those at
  once, which discards bytes that are still on their way. Here the backend gets all bytes and a FIN,
  and the reset follows only when it has acknowledged them.
* Other connections, such as half-closed tunnels, do enter TIME_WAIT. If the kernel finds no port,
  `connect_from_free_port` chooses one, as HAProxy does with a range of ports in `source`. Linux
  lets a bound socket replace a connection in TIME_WAIT if that had TCP timestamps, which tell its
  late packets apart (RFC 6191).
"""

import errno
import random
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.bounded import cache
from meshlb.net.stream import SocketChannel

Target = tuple[object, ...] | str
"""A destination, as `socket.connect` takes it."""

TRIES_MAX: Final = 64
"""How many ports are tried for one connection, which takes about a millisecond. Then it fails."""

KERNEL_SHARE: Final = 0.25
"""The share of the ephemeral ports that this module never binds. The kernel gives a bound port to
no other connection, whatever its destination, and links to other nodes and other programs need
ports too.
"""

PORTS_DRAWN: Final = 256
"""How many random ports are drawn when the kernel finds none. They are used up before the kernel is
asked again, because its search scans all ports.
"""

TARGETS_MAX: Final = 256
"""For how many destinations drawn ports are kept. Beyond that, the kernel is asked again sooner."""

_SYSCTL_DIR: Final = Path("/proc/sys/net/ipv4")
_NO_WAIT: Final = struct.pack("i", -1)
"""The value for TCP_LINGER2 that makes the kernel reset instead of waiting in FIN_WAIT2."""

_drawn_ports: Final[dict[Target, list[int]]] = {}
"""The random ports that have not been tried yet, for each destination for which the kernel has
found no port.
"""


def skip_time_wait(sock: SocketChannel) -> None:
    """Free the port after `close` as soon as the peer has acknowledged all bytes and the FIN."""
    try:  # noqa: SIM105 - `suppress` would take longer than the system call
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_LINGER2, _NO_WAIT)
    except OSError:
        pass  # A Unix socket has no port.


def connect_from_free_port(
    family: socket.AddressFamily, target: Target, holds_ack: bool = False
) -> socket.socket:
    """Return a non-blocking stream socket that is being connected to `target`.

    With `holds_ack`, the kernel is asked to delay the last ACK of the handshake.

    Raises:
        OSError: the connection cannot be attempted; EADDRNOTAVAIL if all ports are in use.
    """
    if _drawn_ports and (sock := _connect_from_drawn_port(family, target, holds_ack)) is not None:
        return sock
    try:
        return _connect(family, target, 0, holds_ack)
    except OSError as error:
        if error.errno != errno.EADDRNOTAVAIL:
            raise
        # The kernel has found no free port, so draw some here, and keep them for later calls.
        cache(_drawn_ports, target, _draw_ports(), TARGETS_MAX)
        if (sock := _connect_from_drawn_port(family, target, holds_ack)) is None:
            raise
        return sock


def _connect_from_drawn_port(
    family: socket.AddressFamily, target: Target, holds_ack: bool
) -> socket.socket | None:
    """Begin to connect from one of the ports drawn for `target`; return None if none works."""
    ports = _drawn_ports.get(target, [])
    for _ in range(min(TRIES_MAX, len(ports))):
        try:
            return _connect(family, target, ports.pop(), holds_ack)
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES):
                raise
    _drawn_ports.pop(target, None)
    return None


def _draw_ports() -> list[int]:
    """Return random ports among those that the machine allows for outgoing connections."""
    try:
        first, last = map(int, (_SYSCTL_DIR / "ip_local_port_range").read_text().split())
        reserved = (_SYSCTL_DIR / "ip_local_reserved_ports").read_text().replace(",", " ").split()
    except OSError:
        return []
    allowed = range(first + int((last - first) * KERNEL_SHARE), last + 1)
    ports = random.sample(allowed, min(PORTS_DRAWN, len(allowed)))
    for span in reserved:
        bounds = [int(bound) for bound in span.split("-")]  # One port, or a range such as 10-20.
        ports = [port for port in ports if not bounds[0] <= port <= bounds[-1]]
    return ports


def _connect(
    family: socket.AddressFamily, target: Target, port: int, holds_ack: bool
) -> socket.socket:
    """Begin to connect from `port`; with 0 the kernel chooses it."""
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        # Both the connection in TIME_WAIT and the one that replaces it need this option.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if port:
            sock.bind(("", port))
        if holds_ack:
            with suppress(OSError):  # Without the option, this is an ordinary connection.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.connect(target)
    except BlockingIOError as error:
        # EINPROGRESS is the normal result, while EAGAIN means that connecting has not begun.
        if error.errno == errno.EAGAIN:
            sock.close()
            raise
    except BaseException:
        sock.close()
        raise
    return sock
