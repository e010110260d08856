"""Makes new clients of some local addresses wait, without refusing them.

This is for a floating address that is about to move. A filter on the listening socket drops the
first segment (SYN) of new clients, as if the network had lost it. A client sends it again after a
second (RFC 6298, 2.1), and by then another machine may have the address. Existing connections and
other addresses are not affected. This needs no privileges.

The filter is a classic BPF program (socket(7), SO_ATTACH_FILTER). For a TCP socket it sees packets
from their TCP header on, and reaches the IP header at offset `_IP_HEADER_OFFSET`.
"""

import ctypes
import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from typing import Final

_ATTACH_FILTER: Final = 26
_DETACH_FILTER: Final = 27
"""Options of <asm-generic/socket.h>."""

_INSTRUCTION: Final = struct.Struct("=HBBI")
"""Opcode, how many instructions to skip if a comparison is true and if it is false, and an
operand."""

# Opcodes of classic BPF.
_LOAD_BYTE, _LOAD_WORD, _AND = 0x30, 0x20, 0x54
_JUMP, _JUMP_EQUAL, _RETURN = 0x05, 0x15, 0x06
_IP_HEADER_OFFSET: Final = 0xFFF0_0000
"""SKF_NET_OFF: loads from this offset on read the IP header."""

_TCP_FLAGS_OFFSET: Final = 13
_SYN, _ACK = 0x02, 0x10
_VERSION_4: Final = 0x40
_DESTINATION_OFFSET: Final = {4: 16, 6: 24}
"""The offset of the destination address in the IP header, by IP version."""

# The filter's result is how many bytes of the packet to keep.
_DROP, _KEEP = 0, 0xFFFF_FFFF

ADDRESSES_MAX: Final = 256
"""Further addresses are ignored: their new clients are accepted.

A program has at most 4,096 instructions, and an IPv6 address takes nine.
"""


@contextmanager
def new_clients_delayed(sockets: Iterable[socket.socket], hosts: Collection[str]) -> Iterator[None]:
    """Make clients that connect to `hosts` wait for the duration of the block.

    Args:
        sockets: listening sockets; any that are not TCP are left alone.
    """
    tcp_sockets = [sock for sock in sockets if sock.type == socket.SOCK_STREAM]
    program = _program([*hosts][:ADDRESSES_MAX])
    code = ctypes.create_string_buffer(program, len(program))
    instruction_count = len(program) // _INSTRUCTION.size
    # This is a `struct sock_fprog`.
    sock_fprog = struct.pack("@HP", instruction_count, ctypes.addressof(code))
    for sock in tcp_sockets:
        sock.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, sock_fprog)
    try:
        yield
    finally:
        for sock in tcp_sockets:
            with suppress(OSError):  # It may have been closed.
                sock.setsockopt(socket.SOL_SOCKET, _DETACH_FILTER, 0)


def _program(hosts: Iterable[str]) -> bytes:
    """Return a BPF program that drops the SYNs to `hosts`, and keeps all other packets."""
    addresses = [ip_address(host) for host in hosts]
    match_ipv4 = b"".join(
        [_drop_if_sent_to(ip.packed, _DESTINATION_OFFSET[4]) for ip in addresses if ip.version == 4]
    )
    match_ipv6 = b"".join(
        [_drop_if_sent_to(ip.packed, _DESTINATION_OFFSET[6]) for ip in addresses if ip.version == 6]
    )
    keep = _instruction(_RETURN, _KEEP)
    return b"".join(
        [
            # Keep the packet, unless it is a SYN without an ACK.
            _instruction(_LOAD_BYTE, _TCP_FLAGS_OFFSET),
            _instruction(_AND, _SYN | _ACK),
            _instruction(_JUMP_EQUAL, _SYN, 1, 0),
            keep,
            # Load the IP version, and jump over the IPv4 addresses if it is not 4. That takes an
            # unconditional jump, because a conditional one skips at most 255 instructions.
            _instruction(_LOAD_BYTE, _IP_HEADER_OFFSET),
            _instruction(_AND, 0xF0),
            _instruction(_JUMP_EQUAL, _VERSION_4, 1, 0),
            _instruction(_JUMP, (len(match_ipv4) + len(keep)) // _INSTRUCTION.size),
            match_ipv4,
            keep,
            match_ipv6,
            keep,
        ]
    )


def _drop_if_sent_to(packed_address: bytes, offset: int) -> bytes:
    """Return code that drops packets to this address, and continues with all others."""
    words = struct.unpack(f"!{len(packed_address) // 4}I", packed_address)
    code = b""
    for index, word in enumerate(words):
        # On a mismatch, skip two instructions for each further word, and the final drop.
        skip_count = 2 * (len(words) - index - 1) + 1
        code += _instruction(_LOAD_WORD, _IP_HEADER_OFFSET + offset + 4 * index)
        code += _instruction(_JUMP_EQUAL, word, 0, skip_count)
    return code + _instruction(_RETURN, _DROP)


def _instruction(opcode: int, operand: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return _INSTRUCTION.pack(opcode, skip_if_true, skip_if_false, operand)
