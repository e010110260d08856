"""Reads the ICMP errors of a UDP socket, including those that Linux hides as temporary.

See IP_RECVERR in ip(7).
"""

import errno
import os
import socket
import struct
from typing import Final

_IP_RECVERR: Final = 11
_IPV6_RECVERR: Final = 25
"""Constants of Linux that Python does not define."""

_EXTENDED_ERROR: Final = struct.Struct("=I2xB")
"""The errno and the ICMP code of a `struct sock_extended_err`."""

_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(64)

_TEMPORARY_CODE_MAX: Final = 5
"""Higher codes of "destination unreachable" are deliberate, such as a firewall's "prohibited"."""


class UnreachableError(OSError):
    """A router, or this machine, has no route to the host for now."""


def report_all_errors(sock: socket.socket) -> None:
    """Make the kernel queue each ICMP error for `raise_queued_error`."""
    sock.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)  # An IPv6 address may map an IPv4 one.
    if sock.family is socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)


def raise_queued_error(sock: socket.socket) -> None:
    """Raise the oldest queued error, if any, as an `UnreachableError` or another `OSError`."""
    try:
        _, ancillary, _, _ = sock.recvmsg(1, _ANCILLARY_BYTES, socket.MSG_ERRQUEUE)
    except BlockingIOError:
        return
    error_number, icmp_code = _EXTENDED_ERROR.unpack_from(ancillary[0][2])
    if error_number in (errno.EHOSTUNREACH, errno.ENETUNREACH) and icmp_code <= _TEMPORARY_CODE_MAX:
        raise UnreachableError(error_number, os.strerror(error_number))
    raise OSError(error_number, os.strerror(error_number))
