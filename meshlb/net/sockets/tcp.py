"""TCP sockets: binding, accepting, their options, and the kernel's view of a connection.

The kernel's view is read from `tcp_info` (Linux). This module must not know what is sent on a
connection.
"""

import contextlib
import ctypes
import errno
import fcntl
import math
import os
import select
import socket
import struct
import sys
import termios
from functools import partial
from typing import Final, Protocol

import trio

from meshlb.errors import ListenError
from meshlb.model import Address


class HasFileno(Protocol):
    """A socket, or anything else with a descriptor."""

    def fileno(self) -> int: ...


RESET_ON_CLOSE = struct.pack("ii", 1, 0)
"""For `SO_LINGER`: `close` sends a reset instead of a FIN, so the peer sees a broken transfer."""

BACKLOG_CONNECTIONS = 4096
"""The length of the accept queue; the kernel caps it at net.core.somaxconn."""

KEEPALIVE_IDLE_S = 120
KEEPALIVE_EVERY_S = 5
KEEPALIVE_PROBES = 12
"""After `KEEPALIVE_IDLE_S` of silence the kernel sends a probe every `KEEPALIVE_EVERY_S`, and gives
up after `KEEPALIVE_PROBES` of them. So the loss of a machine's power is noticed after three
minutes, and a firewall in between does not drop the connection from its table. A lost probe is not
retransmitted, so there are many: a few short outages must not end an idle connection."""

OUT_OF_RESOURCES = frozenset(
    (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)
)
"""Errors of a machine that has no descriptors, memory or ports left; the peer is not to blame."""

_poll = select.poll()


def _poll_events(fd: int, interest: int) -> int:
    """Return the events of `interest` that a descriptor has now, and any error or hang-up."""
    _poll.register(fd, interest)
    try:
        found = _poll.poll(0)
    finally:
        _poll.unregister(fd)
    return found[0][1] if found else 0


def is_silent(fd: int) -> bool:
    """Return whether a connection is open and has nothing to read, as far as the kernel knows.

    `recv` would report that by an exception, which costs several times as much.
    """
    return not _poll_events(fd, select.POLLIN)


def has_hung_up(fd: int) -> bool:
    """Return whether the peer has finished sending, even if some of its bytes are still unread."""
    return bool(_poll_events(fd, select.POLLRDHUP))


def is_writable(fd: int) -> bool:
    """Return whether `send` would take some bytes, or the connection is broken."""
    return bool(_poll_events(fd, select.POLLOUT))


def write_some(descriptor: int, content: bytes) -> int:
    """Write `content`, and return how many bytes the kernel took; 0 after any error."""
    try:
        return os.write(descriptor, content)
    except OSError:
        return 0  # If the connection is broken, a later read shows that.


def family_of(host: str) -> socket.AddressFamily:
    """Return the address family of an IP address."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def is_ip(host: str) -> bool:
    """Return whether `host` is an IP address rather than a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError):
            socket.inet_pton(family, host)
            return True
    return False


_FREEBIND: Final = {
    socket.AF_INET: (socket.IPPROTO_IP, 15),
    socket.AF_INET6: (socket.IPPROTO_IPV6, 78),
}
"""IP_FREEBIND (ip(7)) and IPV6_FREEBIND, which Python does not define."""

_TENTATIVE: Final = 0x40
_DAD_FAILED: Final = 0x08
"""Flags of an IPv6 address, from <linux/if_addr.h>."""

NO_SUCH_ADDRESS: Final = "this machine has no such address"


def can_bind(address: Address) -> bool:
    """Return whether the kernel allows binding this address, at any port."""
    try:
        with socket.socket(family_of(address.host), socket.SOCK_DGRAM) as sock:
            sock.bind((address.host, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def is_tentative(host: str) -> bool:
    """Return whether `host` is an IPv6 address that awaits duplicate address detection here."""
    with contextlib.suppress(OSError):
        address_hex = socket.inet_pton(socket.AF_INET6, host).hex().encode()
        with open("/proc/thread-self/net/if_inet6", "rb") as lines:
            flags = (int(line.split()[4], 16) for line in lines if line.startswith(address_hex))
            return any(bits & (_TENTATIVE | _DAD_FAILED) == _TENTATIVE for bits in flags)
    return False


def address_of(sock: socket.socket) -> Address:
    """Return the address that an Internet socket is bound to."""
    host, port = sock.getsockname()[:2]
    return Address(host, port)


def _bind(
    kind: socket.SocketKind,
    address: Address,
    *,
    may_be_absent: bool = False,
    shares_port: bool = False,
) -> socket.socket:
    """Return a non-blocking socket that is bound and does not listen yet; the caller owns it.

    With `may_be_absent` the machine need not have the address yet. With `shares_port` the socket
    may be bound beside one at an overlapping address, such as `0.0.0.0:80` and `10.0.0.1:80`.

    Raises:
        ListenError: the address cannot be bound; the message says why.
    """
    try:
        sock = socket.socket(family_of(address.host), kind)
    except OSError as error:
        raise ListenError(f"cannot listen on {address}: {describe(error)}") from error
    try:
        sock.setblocking(False)
        if kind is socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sock.family is socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if may_be_absent or is_tentative(address.host):
            with contextlib.suppress(OSError):  # Some sandboxes lack the option.
                sock.setsockopt(*_FREEBIND[sock.family], 1)
        if shares_port:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind((address.host, address.port))
    except OSError as error:
        sock.close()
        reason = describe(error)
        if error.errno == errno.EACCES:
            reason += "; a port below 1024 needs CAP_NET_BIND_SERVICE"
        elif error.errno == errno.EADDRNOTAVAIL:
            reason = NO_SUCH_ADDRESS
        raise ListenError(f"cannot listen on {address}: {reason}") from error
    return sock


bind_tcp: Final = partial(_bind, socket.SOCK_STREAM)
"""Binds a TCP socket; it refuses connections until its `listen` is called."""

bind_udp: Final = partial(_bind, socket.SOCK_DGRAM)


def describe(error: OSError) -> str:
    """Return the reason of an `OSError` in a few words, without numbers."""
    if error.errno == errno.EADDRINUSE:
        return "the address is in use"
    if isinstance(error, socket.gaierror):
        return str(error.strerror).lower()  # Its numbers are not those of errno.
    if error.errno is not None:
        return os.strerror(error.errno).lower()
    return str(error)


def address_pair_of(fd: int) -> tuple[Address, Address]:
    """Return the peer's address and the local one of a TCP connection.

    Raises:
        OSError: it is no longer connected.
    """
    with socket.socket(fileno=os.dup(fd)) as sock:
        return Address(*sock.getpeername()[:2]), Address(*sock.getsockname()[:2])


def local_host(fd: int) -> str:
    """Return this machine's IP address to which a client has connected; empty if it has gone."""
    try:
        # The family only sizes the buffer of `getsockname`, and this one fits IPv4 too.
        sock = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, fd)
        try:
            host: str = sock.getsockname()[0]
        finally:
            sock.detach()
    except OSError, ValueError:  # A closed socket has the descriptor -1.
        return ""
    return host.removeprefix("::ffff:")


def accept(listening: socket.socket) -> tuple[socket.socket, str]:
    """Return the next client's connection, non-blocking, and the client's IP address.

    Raises:
        OSError: no client waits, or the client has gone already.
    """
    sock, peer = listening.accept()
    sock.setblocking(False)
    return sock, peer[0]


def no_delay(sock: socket.socket) -> None:
    """Make the kernel send small writes at once; do nothing if the connection is gone.

    Connections inherit this option from their listening socket.
    """
    try:  # noqa: SIM105 - `suppress` would take longer than the system call
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    except OSError:
        pass


def disconnect(fd: int) -> None:
    """Detach a socket from its peer, and keep it open. TCP sends a reset.

    This connects to AF_UNSPEC (see connect(2)), which the module `socket` cannot express.
    """
    nowhere = struct.pack("=H14x", socket.AF_UNSPEC)
    ctypes.CDLL(None).connect(fd, nowhere, len(nowhere))


def ends_with_reset(sock: socket.socket) -> bool:
    """Return whether `close` will send a reset; also True if the socket cannot be asked."""
    size = len(RESET_ON_CLOSE)
    try:
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_LINGER, size) == RESET_ON_CLOSE
    except OSError:
        return True


def keep_alive(sock: socket.socket, *, idle_s: int = KEEPALIVE_IDLE_S) -> None:
    """Make the kernel probe a silent peer, see `KEEPALIVE_IDLE_S`; do nothing if it is gone."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_EVERY_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    except OSError:
        pass


async def send_all(sock: socket.socket, content: bytes) -> None:
    """Send all of `content` on a non-blocking socket, which may be a `TlsChannel`."""
    left = memoryview(content)
    while left:
        try:
            left = left[sock.send(left) :]
        except BlockingIOError:
            await trio.lowlevel.wait_writable(sock)


# The parts of `struct tcp_info` that are read below.
_INFO_BYTES: Final = 128
_TCP_CLOSE: Final = 7  # TCP_CLOSE, a value of `tcpi_state`
_ACCEPT_QUEUE: Final = struct.Struct("=24xI")  # `tcpi_unacked`: a listening socket's accept queue
_MILLISECONDS: Final = struct.Struct("=I")
_LAST_SENT_OFFSET: Final = 44  # `tcpi_last_data_sent`
_LAST_RECEIVED_OFFSET: Final = 52  # `tcpi_last_data_recv`
_LAST_ACK_OFFSET: Final = 56  # `tcpi_last_ack_recv`
_ACKED: Final = struct.Struct("=Q")
_ACKED_OFFSET: Final = 120  # `tcpi_bytes_acked`
_HANDSHAKE: Final = struct.Struct("=52xI44xI32xI")
"""The fields `tcpi_last_data_recv`, `tcpi_total_retrans` and `tcpi_segs_out`."""

_UNACKED: Final = struct.Struct("=i")  # The result of TIOCOUTQ
_SO_MEMINFO: Final = 55
_SEND_MEMORY: Final = struct.Struct("=8xII4xI")
"""Three fields of SO_MEMINFO: the memory of packets on their way, the size of the send buffer, and
the memory of the send queue."""


def connected_pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a TCP connection over loopback, non-blocking.

    Raises:
        OSError: this process is out of descriptors, or the machine out of ports.
    """
    with socket.create_server(("127.0.0.1", 0), backlog=1) as server:
        client_end = socket.create_connection(server.getsockname()[:2])
        try:
            server_end, peer = server.accept()
            while peer != client_end.getsockname():
                server_end.close()  # Another program has found the port.
                server_end, peer = server.accept()
        except BaseException:
            client_end.close()
            raise
    for sock in (client_end, server_end):
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client_end, server_end


def acked_bytes(sock: socket.socket) -> tuple[int, bool]:
    """Return how many bytes the peer has acknowledged, and whether the connection is closed.

    A Unix socket has no such count. Its result is the negated size of the send queue, which also
    changes whenever the peer reads.
    """
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return -unacked_bytes(sock), bool(_poll_events(sock.fileno(), 0) & select.POLLHUP)
    return _ACKED.unpack_from(info, _ACKED_OFFSET)[0], info[0] == _TCP_CLOSE


def queued_clients(sock: socket.socket) -> int:
    """Return how many clients wait to be accepted at a listening socket."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    clients: int = _ACCEPT_QUEUE.unpack_from(info)[0]
    return clients


def unread_bytes(fd: int) -> int:
    """Return how many bytes wait in the receive queue of a socket."""
    return int.from_bytes(fcntl.ioctl(fd, termios.FIONREAD, b"\0\0\0\0"), sys.byteorder)


def is_receive_queue_empty(fd: int) -> bool:
    """Return whether the receive queue of a socket is empty."""
    return not unread_bytes(fd)


def unacked_bytes(sock: HasFileno) -> int:
    """Return how many bytes TCP has taken that the peer has not acknowledged yet.

    If the result is to be added to `acked_bytes`, call that first, so that no byte counts twice.
    """
    answer = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, b"\0\0\0\0")
    unacked: int = _UNACKED.unpack(answer)[0]
    return unacked


def total_written_bytes(sock: socket.socket) -> int:
    """Return how many bytes TCP has taken in total; nothing may be sent during the call.

    The total is acknowledged plus unacknowledged bytes. An ACK between the two reads would make the
    sum too small, so they are repeated until stable.
    """
    acked, _ = acked_bytes(sock)
    while True:
        unacked = unacked_bytes(sock)
        acked_before = acked
        acked, _ = acked_bytes(sock)
        if acked == acked_before:
            return acked + unacked


def has_sent_bytes(sock: socket.socket) -> bool:
    """Return whether any process has written to a TCP connection; False for a Unix socket."""
    return total_written_bytes(sock) > 1  # Some kernels count the SYN.


def send_buffer_free_bytes(sock: socket.socket) -> int:
    """Return how much of the send buffer is free; 0 if the kernel does not say.

    Not all of that is available for data: the kernel's overhead for each packet counts too.
    """
    try:
        info = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _SEND_MEMORY.size)
    except OSError:
        return 0
    in_flight_bytes, buffer_bytes, queued_bytes = _SEND_MEMORY.unpack(info)
    free_bytes: int = buffer_bytes - max(in_flight_bytes, queued_bytes)
    return max(free_bytes, 0)


def stalled_s(sock: socket.socket) -> float:
    """Return the seconds since the kernel last sent data to the peer; 0 for a Unix socket.

    While data is queued, this is how long the peer has had no space for it.
    """
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return 0.0
    stalled_ms: int = _MILLISECONDS.unpack_from(info, _LAST_SENT_OFFSET)[0]
    return stalled_ms / 1_000


def since_last_ack_s(sock: socket.socket) -> float:
    """Return the seconds since the peer's last ACK; infinity for a Unix socket, which has none."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return math.inf
    since_ms: int = _MILLISECONDS.unpack_from(info, _LAST_ACK_OFFSET)[0]
    return since_ms / 1_000


def silent_s(sock: socket.socket) -> float:
    """Return the seconds since the last bytes were received."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    silent_ms: int = _MILLISECONDS.unpack_from(info, _LAST_RECEIVED_OFFSET)[0]
    return silent_ms / 1_000


def has_just_held_ack(sock: socket.socket, held_s_max: float) -> bool:
    """Return whether a new connection has held back its handshake's ACK, for under `held_s_max`.

    The time counts from the arrival of the SYN-ACK, so the peer's distance plays no part. Return
    False if the kernel does not say.
    """
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _HANDSHAKE.size)
        connected_ms, retransmissions, segments = _HANDSHAKE.unpack(info)
    except OSError, struct.error:
        return False
    has_sent_only_syn = segments - retransmissions == 1
    return bool(has_sent_only_syn and connected_ms < held_s_max * 1_000)
