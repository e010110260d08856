"""Spreads floating addresses evenly over the members that can have them.

Each member computes this on its own, from what the others report about themselves. Different
results do no harm, because the voters lease an address only once.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from meshlb.model import NodeName

Able = Mapping[NodeName, Collection[str]]
"""The addresses that each member could have."""

Held = Mapping[NodeName, Collection[str]]
"""The addresses that each member has."""


def fittest(able: Able, unfit: Collection[NodeName]) -> Able:
    """Leave to `unfit` members only the addresses that no other member could have."""
    covered = {address for name in able if name not in unfit for address in able[name]}
    return {name: {*own} - covered if name in unfit else own for name, own in able.items()}


def takers(free: Iterable[str], able: Able, held: Held) -> dict[str, NodeName]:
    """Assign each free address to a member that could have it, and has the fewest."""
    loads = Counter({name: len(held.get(name, ())) for name in able})
    chosen: dict[str, NodeName] = {}
    for address in sorted(free):
        candidates = [name for name in able if address in able[name]]
        if candidates:
            taker = min(candidates, key=lambda name: (loads[name], _draw(address, name)))
            chosen[address] = taker
            loads[taker] += 1
    return chosen


def surplus(me: NodeName, able: Able, held: Held) -> tuple[str, ...]:
    """Return the addresses that a member with at least two fewer could have; one has to move.

    If several members have too many, only one of them gives, so that one address moves at a time.
    """
    giver = min(able, key=lambda name: (-len(held.get(name, ())), name), default=None)
    if giver != me:
        return ()
    own = held.get(me, ())
    receivers = [name for name in able if len(held.get(name, ())) <= len(own) - 2]
    wanted = {address for name in receivers for address in able[name]}
    return tuple(sorted(wanted.intersection(own)))


def _draw(address: str, name: NodeName) -> bytes:
    return hashlib.blake2b(f"{address}\0{name}".encode(), digest_size=8).digest()
