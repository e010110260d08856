"""Connects to backends, and turns failures into an `UpstreamError` with status 502, 503 or 504."""

import errno
import math
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from meshlb.errors import UpstreamError
from meshlb.model import Address, UnixAddress
from meshlb.net import own_time
from meshlb.net.dns.host_names import ResolvedAddress, SocketAddress, UnixSocketAddress
from meshlb.net.sockets.local_ports import connect_from_free_port
from meshlb.net.sockets.tcp import (
    OUT_OF_RESOURCES,
    RESET_ON_CLOSE,
    describe,
    family_of,
    has_just_held_ack,
    is_ip,
    keep_alive,
    no_delay,
    send_all,
)
from meshlb.outcomes import Reason

Preamble = bytes | Callable[[Address, Address], bytes]
"""The bytes to send first on a new connection, or a function that makes them from the local and the
peer's address.
"""

ACK_HELD_S_MAX: Final = 0.1
"""How long after the SYN-ACK `connect_unseen` may still reset its connection.

Linux sends a delayed ACK after 200 ms, and the server then accepts the connection. A reset after
that ends a Node.js server that has no error handler.
"""


async def connect_tcp(
    address: Address, *, timeout_s: float, preamble: Preamble = b""
) -> socket.socket:
    """Return a connected, non-blocking stream socket to a backend; the caller owns it.

    A host name is looked up each time; of several addresses the first one that answers is used.

    Args:
        timeout_s: the limit for the look-up and the connection together. Time in which this process
            itself is stalled does not count.
        preamble: sent before anything else, such as a PROXY header.

    Raises:
        UpstreamError: status 504 after `timeout_s`, 503 if this machine has run out of a resource
            and the backend is not to blame, 502 for every other failure.
    """
    began_at = own_time.current_time()
    try:
        if timeout_s == math.inf:
            return await _connect(address, preamble)
        with own_time.fail_after(timeout_s):
            return await _connect(address, preamble)
    except trio.TooSlowError:
        raise UpstreamError(
            504,
            f"{describe_address(address)} did not answer within {timeout_s:g} s",
            outcome=Reason.CONNECT_TIMEOUT,
        ) from None
    except OSError as error:
        failure = connect_failure(address, error)
        failure.took_s = own_time.current_time() - began_at
        raise failure from error


async def connect_unseen(address: Address) -> socket.socket | None:
    """Find out whether `address` accepts connections, if possible without its server noticing.

    A reset takes the place of the handshake's last ACK, as in HAProxy's checks. So the server's
    kernel answers, but its `accept` returns nothing. The caller sets the time-out.

    Returns:
        None if the server has noticed nothing. Otherwise an ordinary connection, which the caller
        closes: this process was late, the kernel did not hold back the ACK, or `address` is a Unix
        socket or a name that has to be looked up.

    Raises:
        UpstreamError: as from `connect_tcp`.
    """
    sockaddr = known_sockaddr(address)
    if sockaddr is None or isinstance(address, UnixAddress):
        return await connect_tcp(address, timeout_s=math.inf)
    try:
        sock = await _connect_to_sockaddr(sockaddr, holds_ack=True)
    except OSError as error:
        raise connect_failure(address, error) from error

    with suppress(OSError):  # If the kernel refuses an option, the caller closes normally.
        # A stall between the check and `close` would reset an accepted connection. No system call
        # does both, so nothing else may come between them.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        if has_just_held_ack(sock, ACK_HELD_S_MAX):
            sock.close()
            return None
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes(len(RESET_ON_CLOSE)))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)  # This sends the ACK now.
    return sock


def status_of(error: OSError) -> int:
    """Return the status for a connection error: 503 if this machine is to blame, else 502."""
    return 503 if error.errno in OUT_OF_RESOURCES else 502


_RESTART_ERRNOS: Final = frozenset(
    (
        errno.ECONNREFUSED,
        errno.ECONNRESET,
        errno.ECONNABORTED,
        errno.EPIPE,
        errno.ENOENT,  # The file of a Unix socket is missing.
        errno.EHOSTUNREACH,  # The address belongs to a container that is being replaced.
    )
)
"""The errors of a connection to a program that is restarting."""


def connect_failure(address: Address, error: OSError) -> UpstreamError:
    """Return the error for a connection to `address` that has failed with `error`."""
    outcome = Reason.CONNECT_REFUSED if error.errno == errno.ECONNREFUSED else Reason.CONNECT_FAILED
    # The codes of a failed DNS look-up (`gaierror`) are not errno values.
    may_be_restart = error.errno in _RESTART_ERRNOS and not isinstance(error, socket.gaierror)
    return UpstreamError(
        status_of(error),
        f"{describe_address(address)}: {describe(error)}",
        may_be_restart=may_be_restart,
        outcome=Reason.OVERLOADED if error.errno in OUT_OF_RESOURCES else outcome,
    )


def describe_address(address: Address) -> str:
    """Return an address for log messages; a host name comes with the IP address found for it."""
    return f"{address} at {address.ip}" if isinstance(address, ResolvedAddress) else str(address)


def known_sockaddr(address: Address) -> SocketAddress | UnixSocketAddress | None:
    """Return the address family and the socket address; None if a name has to be looked up."""
    if isinstance(address, ResolvedAddress):
        return family_of(address.ip), (address.ip, address.port)
    if isinstance(address, UnixAddress):
        return socket.AF_UNIX, address.path
    if is_ip(address.host):
        return family_of(address.host), (address.host, address.port)
    return None


def lacks_source_address(address: Address) -> bool:
    """Return whether this machine has no source address for `address`, as with IPv6 turned off.

    A TCP connect fails with the same error then as when no local port is left. A UDP connect tells
    the two apart.
    """
    return _local_errno(address) == errno.EADDRNOTAVAIL


NO_ROUTE_ERRNOS: Final = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL)
"""The errors for a missing route, and for the route types unreachable, prohibit and blackhole."""


def lacks_route(address: Address) -> bool:
    """Return whether this machine has no route or no source address for `address`."""
    return _local_errno(address) in (*NO_ROUTE_ERRNOS, errno.EADDRNOTAVAIL)


def _local_errno(address: Address) -> int | None:
    """Return the error of a UDP connect to `address`, which sends nothing; None without one."""
    if (sockaddr := known_sockaddr(address)) is None:
        return None
    family, target = sockaddr
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.connect(target)
    except OSError as error:
        return error.errno
    return None


def pack_sockaddr(sockaddr: SocketAddress | UnixSocketAddress) -> bytes:
    """Return `sockaddr` as a `struct sockaddr`; empty if it has an IPv6 zone, such as `%eth0`."""
    family, target = sockaddr
    packed_family = struct.pack("H", family)
    if isinstance(target, str):
        return packed_family + os.fsencode(target)
    host, port = target
    if "%" in host:
        return b""
    # The rest of a `sockaddr_in` or a `sockaddr_in6`: the port and the address, with zeros.
    layout = "!H4s8x" if family == socket.AF_INET else "!H4x16s4x"
    return packed_family + struct.pack(layout, port, socket.inet_pton(family, host))


def begin_connecting(
    sockaddr: SocketAddress | UnixSocketAddress, holds_ack: bool = False
) -> socket.socket:
    """Return a non-blocking stream socket that is being connected; for TCP, from a free local port.

    The first write shows the outcome: it raises `BlockingIOError` while the connection is pending.
    For `holds_ack`, see `connect_unseen`.

    Raises:
        BlockingIOError: the accept queue of a Unix socket is full.
        OSError: the connection cannot even be attempted.
    """
    family, target = sockaddr
    return connect_from_free_port(family, _with_numeric_zone(target, family), holds_ack)


async def _connect(address: Address, preamble: Preamble) -> socket.socket:
    sockaddr = known_sockaddr(address)
    sock = await (_connect_to_name(address) if sockaddr is None else _connect_to_sockaddr(sockaddr))
    try:
        if not isinstance(preamble, bytes):
            address_pair = sock.getsockname(), sock.getpeername()
            if isinstance(address, UnixAddress):
                address_pair = _UNIX_SOCKET_PLACEHOLDER, _UNIX_SOCKET_PLACEHOLDER
            preamble = preamble(*(Address(host, port) for host, port, *_ in address_pair))
        if preamble:
            await send_all(sock, preamble)
        no_delay(sock)
        keep_alive(sock)
    except BaseException:
        sock.close()
        raise
    return sock


_UNIX_SOCKET_PLACEHOLDER: Final = ("127.0.0.1", 0)
"""The address that a PROXY header gives for both ends of a Unix socket."""

BACKLOG_PAUSE_S: Final = 0.01
"""The pause before the next attempt while the accept queue of a Unix socket is full."""


async def _connect_to_sockaddr(
    sockaddr: SocketAddress | UnixSocketAddress, holds_ack: bool = False
) -> socket.socket:
    """Connect to a resolved address. Trio's own sockets would take a third more time."""
    while True:
        try:
            sock = begin_connecting(sockaddr, holds_ack)
            break
        except BlockingIOError:
            await trio.sleep(BACKLOG_PAUSE_S)
    try:
        await trio.lowlevel.wait_writable(sock)
        error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            raise OSError(error, os.strerror(error))
    except BaseException:
        sock.close()
        raise
    return sock


async def _connect_to_name(address: Address) -> socket.socket:
    """Connect to the first address of a host name that answers (RFC 8305, section 5)."""
    try:
        stream = await trio.open_tcp_stream(address.host, address.port)
    except (UnicodeError, RuntimeError) as error:  # An invalid name, or no thread for the look-up.
        raise OSError(str(error)) from error
    except OSError as error:
        if isinstance(error.__cause__, ExceptionGroup):  # Each address has a reason of its own.
            # With IPv6 turned off, the error of an IPv6 address says nothing about the server.
            causes = error.__cause__.exceptions
            telling = [each for each in causes if getattr(each, "errno", 0) != errno.EADDRNOTAVAIL]
            raise (telling or causes)[-1] from error
        raise
    sock = socket.socket(fileno=stream.socket.detach())
    sock.setblocking(False)
    return sock


def _with_numeric_zone(
    target: tuple[str, int] | str, family: socket.AddressFamily
) -> tuple[object, ...] | str:
    """Return `target` as the kernel expects it: an IPv6 zone, such as `%eth0`, becomes a number."""
    if isinstance(target, str) or "%" not in target[0]:
        return target
    return socket.getaddrinfo(*target, family, flags=socket.AI_NUMERICHOST)[0][4]
