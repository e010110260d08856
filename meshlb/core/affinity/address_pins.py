"""Stores a whole IP address in the stick table, as a chain of pins.

Suppose a forward proxy pins a client to one address of a destination, and the client's next request
reaches a node to which DNS gives other addresses. That node needs the address itself. But a pin
holds only a backend name, and a store has room for only 65,535 names. So the pin of a forward
proxy's client has the address's short *code*, such as `@0201` for 192.0.2.1, and further pins have
the other bits, in pieces: two for IPv4, and ten for IPv6. Nodes that do not know of pieces store
and spread them too.

The key of each piece is a hash of the key and the name before it. So even if several nodes claim at
the same time, a complete chain spells an address that one of them has proposed, and never a
mixture. All keys of a chain have the same slot.
"""

import hashlib
import re
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import GRACE_S_MAX, Pin
from meshlb.model import SESSION_KEY_BYTES, BackendName, PoolName, SessionKey

FORWARD: Final = PoolName("@forward")
"""The pool of the pins of all clients of forward proxies.

No pool in a configuration can have this name, so nodes without forward proxies keep these pins, but
never route by them.
"""

ADDRESSES: Final = PoolName("@addresses")
"""The pool of the pins that describe addresses, which operators never see."""

PIECE_TTL_S: Final = 7_200.0
"""The ttl of a piece, which has to outlast the client's pin and its grace period."""

CODES: Final = 1 << 14
"""How many different codes there are for each address family.

If two addresses of a backend's name have the same code, the second one is not used; this cannot
happen within a network of up to this many IPv4 addresses.
"""

_PIECES: Final = {4: (2, 9), 6: (10, 13)}
"""(number of pieces, bits in each), by IP version. A piece is written like a code: `@01ff`."""

_is_code = re.compile("@[0-7][0-9a-f]{3}").fullmatch

LookUp = Callable[[SessionKey], Pin | None]


def code_of(ip: str) -> BackendName:
    """Return the short name of an address in pins.

    IPv4 addresses differ in their last bits; IPv6 addresses of several subnets may not, so those
    are hashed.
    """
    address = ip_address(ip.partition("%")[0])
    if address.version == 4:
        return _name(int(address) % CODES)
    digest = hashlib.blake2b(address.packed, digest_size=2).digest()
    return _name(CODES + int.from_bytes(digest) % CODES)


def chain_for(key: SessionKey, ip: str) -> dict[SessionKey, BackendName]:
    """Return the keys and names of the pins that bind `key` to `ip`, beginning with `key`."""
    address = ip_address(ip.partition("%")[0])
    count, bits = _PIECES[address.version]
    rest = int(address) // CODES if address.version == 4 else int(address)
    chain = {key: code_of(ip)}
    for place in range(count):
        key = _next_key(key, chain[key])
        chain[key] = _name((rest >> place * bits) % (1 << bits))
    return chain


def pinned_address(key: SessionKey, pin: Pin, look_up: LookUp) -> str:
    """Return the address that `pin`, the pin of `key`, stands for; empty if a piece is missing."""
    pieces = [_number(piece) for _, piece in _pieces(key, pin, look_up)]
    if not pieces:
        return ""
    count, bits = _PIECES[_version(pin)]
    if len(pieces) < count:
        return ""
    rest = sum(piece << place * bits for place, piece in enumerate(pieces))
    try:
        if _version(pin) == 4:
            return str(IPv4Address(rest * CODES + _number(pin)))
        return str(IPv6Address(rest))
    except ValueError:
        return ""


def renew_address(table: StickTable, key: SessionKey, pin: Pin, now: float) -> None:
    """Keep the pieces that belong to `pin` alive, if it has any."""
    for piece_key, piece in _pieces(key, pin, lambda each: table.look_up(each, now)):
        if piece.expires_at < now + PIECE_TTL_S - GRACE_S_MAX:
            table.touch(piece_key, piece, PIECE_TTL_S)


def _pieces(key: SessionKey, pin: Pin, look_up: LookUp) -> Iterator[tuple[SessionKey, Pin]]:
    if pin.pool != FORWARD or not _is_code(pin.backend):
        return
    for _ in range(_PIECES[_version(pin)][0]):
        key = _next_key(key, pin.backend)
        piece = look_up(key)
        if piece is None or not _is_code(piece.backend):
            return
        yield key, piece
        pin = piece


def _next_key(key: SessionKey, name: BackendName) -> SessionKey:
    digest = hashlib.blake2b(key + name.encode(), digest_size=SESSION_KEY_BYTES - 2).digest()
    return SessionKey(key[:2] + digest)


def _name(number: int) -> BackendName:
    return BackendName(f"@{number:04x}")


def _number(pin: Pin) -> int:
    return int(pin.backend[1:], 16)


def _version(pin: Pin) -> int:
    return 4 if _number(pin) < CODES else 6
