"""Stores a full IP address in the stick table, as a chain of pins.

Suppose a forward proxy pins a client to one address of a destination, and the client's next request
reaches a node to which DNS gives other addresses. That node needs the address itself. But a pin
holds only a backend name, and the table's store can hold only 65,535 different names.

So the client's pin names a short code for the address, such as `@0201` for 192.0.2.1. Further pins
each hold a piece of the remaining bits: two pieces for IPv4, and ten for IPv6. To nodes that do not
know this scheme they are ordinary pins, so those store and replicate them too.

The key of each piece is a hash of the key and the backend name of the previous pin. So even if
several nodes pin the client at the same time, a complete chain spells an address that one of them
has proposed, and never a mixture. All keys of a chain are in the same slot (range of keys), so the
same nodes decide on them.
"""

import hashlib
import re
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import GRACE_S_MAX, Pin
from meshlb.model import SESSION_KEY_BYTES, BackendName, PoolName, SessionKey

FORWARD_POOL: Final = PoolName("@forward")
"""The pool of the pins of all clients of forward proxies.

No pool in a configuration can have this name, so nodes without forward proxies keep these pins, but
never route by them.
"""

ADDRESSES_POOL: Final = PoolName("@addresses")
"""The pool of the pins that describe addresses, which operators never see."""

PIECE_TTL_S: Final = 7_200.0
"""The ttl of the pin that holds a piece. It has to outlast the client's pin and its grace period,
in which that pin has expired but can still be renewed.
"""

CODES_PER_FAMILY: Final = 1 << 14
"""How many different codes there are for each address family.

If a backend's host name resolves to two addresses with the same code, the second address is not
used. This cannot happen within a network of up to this many IPv4 addresses.
"""

_PIECE_LAYOUTS: Final = {4: (2, 9), 6: (10, 13)}
"""(number of pieces, bits in each), by IP version. A piece is written like a code: `@01ff`."""

_is_code = re.compile("@[0-7][0-9a-f]{3}").fullmatch

LookUp = Callable[[SessionKey], Pin | None]


def code_of(ip: str) -> BackendName:
    """Return the short code that stands for the address `ip` as the backend name of a pin.

    The code of an IPv4 address is its last bits. IPv6 addresses of several subnets may have the
    same last bits, so they are hashed instead, and their codes follow those of IPv4.
    """
    address = ip_address(ip.partition("%")[0])
    if address.version == 4:
        return _encode_number(int(address) % CODES_PER_FAMILY)
    digest = hashlib.blake2b(address.packed, digest_size=2).digest()
    return _encode_number(CODES_PER_FAMILY + int.from_bytes(digest) % CODES_PER_FAMILY)


def chain_for(key: SessionKey, ip: str) -> dict[SessionKey, BackendName]:
    """Return the keys and backend names of the pins that bind `key` to `ip`; `key` comes first."""
    address = ip_address(ip.partition("%")[0])
    piece_count, bits_per_piece = _PIECE_LAYOUTS[address.version]
    # The code already holds the last bits of an IPv4 address, but only a hash of an IPv6 address.
    remaining_bits = int(address) // CODES_PER_FAMILY if address.version == 4 else int(address)
    chain = {key: code_of(ip)}
    for index in range(piece_count):
        key = _next_key(key, chain[key])
        chain[key] = _encode_number(
            (remaining_bits >> index * bits_per_piece) % (1 << bits_per_piece)
        )
    return chain


def pinned_address(key: SessionKey, pin: Pin, look_up: LookUp) -> str:
    """Return the address that `pin`, the pin of `key`, stands for; empty if a piece is missing."""
    pieces = [_decode_number(piece) for _, piece in _pieces(key, pin, look_up)]
    if not pieces:
        return ""
    piece_count, bits_per_piece = _PIECE_LAYOUTS[_ip_version(pin)]
    if len(pieces) < piece_count:
        return ""
    remaining_bits = sum(piece << index * bits_per_piece for index, piece in enumerate(pieces))
    try:
        if _ip_version(pin) == 4:
            return str(IPv4Address(remaining_bits * CODES_PER_FAMILY + _decode_number(pin)))
        return str(IPv6Address(remaining_bits))
    # The pieces have more bits than an address.
    except ValueError:
        return ""


def renew_address(table: StickTable, key: SessionKey, pin: Pin, now: float) -> None:
    """Keep the pieces that belong to `pin` alive, if it has any."""
    for piece_key, piece in _pieces(key, pin, lambda next_key: table.look_up(next_key, now)):
        if piece.expires_at < now + PIECE_TTL_S - GRACE_S_MAX:
            table.touch(piece_key, piece, PIECE_TTL_S)


def _pieces(key: SessionKey, pin: Pin, look_up: LookUp) -> Iterator[tuple[SessionKey, Pin]]:
    """Yield the keys and pins of the pieces that follow `pin`, up to the first missing piece.

    Only the pin of a forward proxy's client has pieces.
    """
    if pin.pool != FORWARD_POOL or not _is_code(pin.backend):
        return
    for _ in range(_PIECE_LAYOUTS[_ip_version(pin)][0]):
        key = _next_key(key, pin.backend)
        piece = look_up(key)
        if piece is None or not _is_code(piece.backend):
            return
        yield key, piece
        pin = piece


def _next_key(key: SessionKey, name: BackendName) -> SessionKey:
    digest = hashlib.blake2b(key + name.encode(), digest_size=SESSION_KEY_BYTES - 2).digest()
    # The start of a key determines its slot, so keeping it keeps the chain in one slot.
    return SessionKey(key[:2] + digest)


def _encode_number(number: int) -> BackendName:
    return BackendName(f"@{number:04x}")


def _decode_number(pin: Pin) -> int:
    return int(pin.backend[1:], 16)


def _ip_version(pin: Pin) -> int:
    return 4 if _decode_number(pin) < CODES_PER_FAMILY else 6
