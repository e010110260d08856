"""Resets the clients of another machine once this one has taken over its floating IP address.

The client gets an ACK with sequence numbers that cannot be right, which Samba's CTDB calls a
"tickle ACK". It answers with the right ones (RFC 9293, 3.10.7.4). This machine's kernel knows no
such connection and resets it, and the client accepts the reset, because its number is exactly right
(RFC 5961, 3.2). This needs CAP_NET_RAW.
"""

import socket
import struct
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address
from typing import Final, Self

_IPV4: Final = struct.Struct("!BBHHHBBH")
_IPV6: Final = struct.Struct("!IHBB")
"""The IP headers without their two addresses."""
_TCP: Final = struct.Struct("!2s2sIIBBHHH")
"""Ports, sequence, acknowledgement, header length, flags, window, checksum, urgent pointer."""

_HOP_LIMIT: Final = 64
_ACK: Final = 0x10


class Tickler:
    """Sends tickle ACKs from one address; a context manager."""

    def __init__(self, address: IPv4Address | IPv6Address) -> None:
        """Open a socket that only sends.

        Raises:
            OSError: this machine does not have the address, or this process lacks the privilege.
        """
        self._is_ipv4 = address.version == 4
        self._address = address.packed
        family = socket.AF_INET if self._is_ipv4 else socket.AF_INET6
        self._socket = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
        try:
            self._socket.setblocking(False)
            self._socket.bind((str(address), 0))
        except OSError:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def tickle(self, connections: Iterable[bytes], *, sequence: int) -> None:
        """Send one ACK for each connection; those that the kernel does not take are lost.

        Args:
            connections: for each one the local port, the client's IP address and the client's port,
                concatenated in network byte order.
            sequence: the sequence number of the segments. About one connection in ten thousand
                finds it plausible and does not answer, so the next call should use a very different
                one.
        """
        family = socket.AF_INET if self._is_ipv4 else socket.AF_INET6
        for connection in connections:
            client_ip = connection[2:-2]
            packet = self.packet(connection, sequence)
            try:
                self._socket.sendto(packet, (socket.inet_ntop(family, client_ip), 0))
            except OSError:
                continue  # No route to this client, a full queue, or a firewall.

    def packet(self, connection: bytes, sequence: int) -> bytes:
        """Return one segment with its IP header, whose checksum the kernel fills in."""
        local_port = connection[:2]
        client_ip = connection[2:-2]
        client_port = connection[-2:]
        address_pair = self._address + client_ip
        data_offset = _TCP.size // 4 << 4  # The header's length in words, in the upper four bits.

        # The TCP checksum covers a pseudo-header, and the segment with a checksum of 0.
        pseudo_header = address_pair + struct.pack("!HH", socket.IPPROTO_TCP, _TCP.size)
        blank_segment = _TCP.pack(local_port, client_port, sequence, 0, data_offset, _ACK, 0, 0, 0)
        segment = _TCP.pack(
            local_port,
            client_port,
            sequence,
            0,
            data_offset,
            _ACK,
            0,
            checksum(pseudo_header + blank_segment),
            0,
        )

        if self._is_ipv4:
            # 0x45 is version 4, and a header of five words.
            header = _IPV4.pack(0x45, 0, 0, 0, 0, _HOP_LIMIT, socket.IPPROTO_TCP, 0)
        else:
            header = _IPV6.pack(6 << 28, _TCP.size, socket.IPPROTO_TCP, _HOP_LIMIT)
        return header + address_pair + segment


def checksum(content: bytes) -> int:
    """Return the checksum of RFC 1071 for an even number of bytes: the words' sum modulo 65,535."""
    return 0xFFFF - int.from_bytes(content, "big") % 0xFFFF
