"""Pings one machine by ICMP echo (RFC 792, RFC 4443), and probes its TCP ports.

Echoes are read a round later, with the kernel's time of their arrival. So they wake no process,
and a busy process adds no delay at either end. Takes CAP_NET_RAW, or a group in
net.ipv4.ping_group_range.
"""

import os
import socket
import struct
import time
from contextlib import suppress
from typing import Final

import trio

from meshlb.bounded import keep_newest
from meshlb.core.fitness.echoes import EchoRound
from meshlb.net import own_time
from meshlb.net.addresses.tickles import checksum
from meshlb.net.sockets.tcp import OUT_OF_RESOURCES, family_of

_HEAD: Final = struct.Struct("!BxHHH")
"""Type, checksum, identifier and sequence number."""
_TOKEN_BYTES: Final = 8
_TIME: Final = struct.Struct("@ll")
_SO_TIMESTAMP: Final = 29

LARGE_BYTES: Final = 1_500
"""The size of a large ping with its IP header: the MTU of Ethernet."""

UNREAD_MAX: Final = 256
"""How many packets are read in a round; a raw socket also gets the other machine's own pings."""

UNANSWERED_MAX: Final = 160
"""How many pings may still be answered: ten bursts. A full uplink can delay them for seconds, and
must not look like a dead one."""


class EchoSocket:
    """The pings to one IP address."""

    def __init__(self, ip: str) -> None:
        """Open a socket; raise `OSError` without the privilege, or without a free descriptor."""
        host, _, interface = ip.partition("%")
        self._to = (host, 0, 0, int(interface)) if interface.isdecimal() else (ip, 0)
        self._is_six = ":" in ip
        self._count = 0
        family = family_of(ip)
        protocol = socket.IPPROTO_ICMPV6 if self._is_six else socket.IPPROTO_ICMP
        try:
            self._socket = socket.socket(family, socket.SOCK_DGRAM, protocol)
        except OSError:
            self._socket = socket.socket(family, socket.SOCK_RAW, protocol)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
        self._identifier = int.from_bytes(os.urandom(2))
        self._sent: dict[bytes, tuple[bool, float]] = {}
        """Whether each unanswered ping is large, and when it left, by its random token."""

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def send(self, count: int) -> None:
        """Send `count` small and `count` large pings; one that the kernel refuses is lost."""
        kind, ip_bytes = (128, 40) if self._is_six else (8, 20)
        with suppress(OSError):  # From now on it gets no packets of other machines.
            self._socket.connect(self._to)
        for number, is_large in enumerate((False, True) * count):
            token = os.urandom(_TOKEN_BYTES)
            body = token.ljust(is_large * (LARGE_BYTES - ip_bytes - _HEAD.size), b"\0")
            total = checksum(_HEAD.pack(kind, 0, self._identifier, number) + token)
            with suppress(OSError):
                self._socket.send(_HEAD.pack(kind, total, self._identifier, number) + body)
            keep_newest(self._sent, token, (is_large, time.time()), UNANSWERED_MAX)
        self._count = count

    def collect(self) -> EchoRound:
        """End the round that `send` has begun; late answers of earlier rounds count for it."""
        sent = self._sent
        count = self._count
        small_s = list[float]()
        large_s = list[float]()
        for _ in range(UNREAD_MAX):
            try:
                packet, extras, _, _ = self._socket.recvmsg(128, socket.CMSG_SPACE(_TIME.size))
            except BlockingIOError:
                break
            except OSError:
                continue  # The kernel reports an ICMP error once.
            if self._socket.type == socket.SOCK_RAW and not self._is_six:
                packet = packet[4 * (packet[0] & 0xF) :]
            token = packet[_HEAD.size :][:_TOKEN_BYTES]
            if extras and token in sent and packet[0] == (129 if self._is_six else 0):
                (is_large, at), (seconds, micros) = sent.pop(token), _TIME.unpack(extras[0][2])
                (large_s if is_large else small_s).append(seconds + micros / 1e6 - at)
        return EchoRound(count, small_s[-count:], large_s[-count:])


async def is_port_open(
    ip: str, port: int, *, timeout_s: float, if_refused: bool = False
) -> bool | None:
    """Return whether a TCP port answers; None if this machine lacks the resources to ask.

    A reset takes the place of the handshake's last segment, so the listener sees no client.
    """
    try:
        with trio.socket.socket(family_of(ip)) as sock, own_time.move_on_after(timeout_s):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await sock.connect((ip, port))
            return True
    except ConnectionRefusedError:
        return if_refused
    except OSError as error:
        return None if error.errno in OUT_OF_RESOURCES else False
    return False
