"""Spreads floating addresses evenly over the members that are able to hold them.

Each member computes this on its own, from what the others report about themselves. Different
results do no harm, because the voters lease an address to only one member.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from meshlb.model import NodeName

AbleByMember = Mapping[NodeName, Collection[str]]
"""The addresses that each member is able to hold."""

HeldByMember = Mapping[NodeName, Collection[str]]
"""The addresses that each member holds."""


def prefer_fit_members(able: AbleByMember, unfit: Collection[NodeName]) -> AbleByMember:
    """Return `able`, with `unfit` (sick) members left only what no fit one can hold."""
    covered = {address for name in able if name not in unfit for address in able[name]}
    return {name: {*own} - covered if name in unfit else own for name, own in able.items()}


def assign_free_addresses(
    free: Iterable[str], able: AbleByMember, held: HeldByMember
) -> dict[str, NodeName]:
    """Assign each free address to the member that can hold it, and holds the fewest."""
    held_counts = Counter({name: len(held.get(name, ())) for name in able})
    chosen: dict[str, NodeName] = {}
    for address in sorted(free):
        candidates = [name for name in able if address in able[name]]
        if candidates:
            taker = min(
                candidates, key=lambda name: (held_counts[name], _tie_breaker(address, name))
            )
            chosen[address] = taker
            held_counts[taker] += 1
    return chosen


def surplus_addresses(me: NodeName, able: AbleByMember, held: HeldByMember) -> tuple[str, ...]:
    """Return the addresses of which `me` should hand one over to a member with at least two fewer.

    Of the members that have such addresses, only the one that holds the most gets any result, so
    that one address moves at a time.
    """
    for giver in sorted(able, key=lambda name: (-len(held.get(name, ())), name)):
        own = held.get(giver, ())
        receivers = [name for name in able if len(held.get(name, ())) <= len(own) - 2]
        acceptable = {address for name in receivers for address in able[name]}
        if surplus := acceptable.intersection(own):
            return tuple(sorted(surplus)) if giver == me else ()
    return ()


def _tie_breaker(address: str, name: NodeName) -> bytes:
    """Return a pseudo-random sort key that is the same on all members."""
    return hashlib.blake2b(f"{address}\0{name}".encode(), digest_size=8).digest()
