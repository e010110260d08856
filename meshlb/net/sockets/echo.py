"""Pings one machine by ICMP echo (RFC 792, RFC 4443), and probes its TCP ports.

Pings are sent in rounds. The replies are read only when the round ends, with the kernel's timestamp
of their arrival. So they wake no process, and a busy process adds no delay at either end. This
needs CAP_NET_RAW, or membership of a group in net.ipv4.ping_group_range.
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

_ICMP_HEADER: Final = struct.Struct("!BxHHH")
"""The ICMP header: type, checksum, identifier and sequence number. The code is always 0."""
_TOKEN_BYTES: Final = 8
_TIMEVAL: Final = struct.Struct("@ll")
"""A `struct timeval`: seconds and microseconds."""
_SO_TIMESTAMP: Final = 29

LARGE_BYTES: Final = 1_500
"""The size of a large ping with its IP header: the MTU of Ethernet."""

READS_PER_ROUND_MAX: Final = 256
"""How many packets are read in a round; a raw socket also gets the other machine's own pings."""

UNANSWERED_MAX: Final = 160
"""How many unanswered pings are remembered: ten bursts of 16. A saturated uplink can delay replies
for seconds, and must not look like a dead one.
"""


class EchoSocket:
    """A socket that pings one IP address."""

    def __init__(self, ip: str) -> None:
        """Open a socket; raise `OSError` without the privilege, or without a free descriptor."""
        host, _, zone = ip.partition("%")
        self._destination = (host, 0, 0, int(zone)) if zone.isdecimal() else (ip, 0)
        self._is_ipv6 = ":" in ip
        self._pings_per_size = 0
        family = family_of(ip)
        protocol = socket.IPPROTO_ICMPV6 if self._is_ipv6 else socket.IPPROTO_ICMP
        try:
            self._socket = socket.socket(family, socket.SOCK_DGRAM, protocol)
        except OSError:  # Unprivileged ping sockets may not be allowed.
            self._socket = socket.socket(family, socket.SOCK_RAW, protocol)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
        self._identifier = int.from_bytes(os.urandom(2))
        self._unanswered: dict[bytes, tuple[bool, float]] = {}
        """Whether each unanswered ping is large, and when it left, by its random token."""

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def send(self, count: int) -> None:
        """Send `count` small and `count` large pings; one that the kernel refuses is lost."""
        echo_request_type = 128 if self._is_ipv6 else 8
        ip_header_bytes = 40 if self._is_ipv6 else 20
        with suppress(OSError):  # Once connected, the socket gets no packets of other machines.
            self._socket.connect(self._destination)

        for sequence, is_large in enumerate((False, True) * count):
            token = os.urandom(_TOKEN_BYTES)
            padded_bytes = LARGE_BYTES - ip_header_bytes - _ICMP_HEADER.size if is_large else 0
            body = token.ljust(padded_bytes, b"\0")
            # The padding consists of zeros, which do not change the checksum.
            icmp_sum = checksum(
                _ICMP_HEADER.pack(echo_request_type, 0, self._identifier, sequence) + token
            )
            with suppress(OSError):
                self._socket.send(
                    _ICMP_HEADER.pack(echo_request_type, icmp_sum, self._identifier, sequence)
                    + body
                )
            keep_newest(self._unanswered, token, (is_large, time.time()), UNANSWERED_MAX)
        self._pings_per_size = count

    def collect(self) -> EchoRound:
        """Read the replies to the pings of the last `send`, and return their round-trip times.

        Late replies from earlier rounds count for this one.
        """
        unanswered = self._unanswered
        count = self._pings_per_size
        small_s = list[float]()
        large_s = list[float]()
        for _ in range(READS_PER_ROUND_MAX):
            try:
                packet, ancillary, _, _ = self._socket.recvmsg(
                    128, socket.CMSG_SPACE(_TIMEVAL.size)
                )
            except BlockingIOError:
                break
            except OSError:
                continue  # The kernel reports each ICMP error once, so the next read can succeed.

            if self._socket.type == socket.SOCK_RAW and not self._is_ipv6:
                packet = packet[4 * (packet[0] & 0xF) :]  # Skip the IPv4 header.
            token = packet[_ICMP_HEADER.size :][:_TOKEN_BYTES]
            echo_reply_type = 129 if self._is_ipv6 else 0
            if ancillary and token in unanswered and packet[0] == echo_reply_type:
                is_large, sent_at = unanswered.pop(token)
                seconds, micros = _TIMEVAL.unpack(ancillary[0][2])  # The time of arrival.
                round_trips_s = large_s if is_large else small_s
                round_trips_s.append(seconds + micros / 1e6 - sent_at)
        return EchoRound(count, small_s[-count:], large_s[-count:])


async def is_port_open(
    ip: str, port: int, *, timeout_s: float, if_refused: bool = False
) -> bool | None:
    """Return whether a TCP port answers; None if this machine lacks the resources to ask.

    A reset is sent instead of the handshake's last segment, so the listener sees no client.

    Args:
        if_refused: the result if the machine answers, but refuses the connection.
    """
    try:
        # This time-out leaves out stalls of this process, which are not the peer's fault.
        with trio.socket.socket(family_of(ip)) as sock, own_time.move_on_after(timeout_s):
            # The first option holds back the handshake's ACK, and the second makes `close` reset.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await sock.connect((ip, port))
            return True
    except ConnectionRefusedError:
        return if_refused
    except OSError as error:
        return None if error.errno in OUT_OF_RESOURCES else False
    return False
