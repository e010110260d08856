"""Chooses the nodes that a DNS name leads to: those that serve clients best at the moment.

Nodes are ranked by how well this node reaches them (`ObservedNode`), and then by the state that
they report (`NodeStanding`). Only the best rank is named. Suppose A is ready, B is unfit and C is
draining: the answer has only A. If A dies, it has B, so it is never empty while any node serves.
"""

import enum
from collections.abc import Iterable
from typing import NamedTuple


class NodeStanding(enum.IntEnum):
    """The state that a node reports about itself."""

    CLOSED = 0
    """The node accepts no clients, because it is starting or draining."""
    SERVES = 1
    """The node serves, but others do better: it is unfit, in a minority, or lacks something."""
    READY = 2


class ObservedNode(enum.IntEnum):
    """The state of a node as another node sees it."""

    LOST = 0
    """The node is considered dead."""
    DOUBTFUL = 1
    """The node is suspected, or there is no stream to it."""
    WELL = 2


class NodeAddresses(NamedTuple):
    """The addresses at which clients reach a node, with its state."""

    addresses: tuple[str, ...]
    standing: NodeStanding
    sight: ObservedNode


def best(
    places: Iterable[NodeAddresses], version: int, *, names_lost: bool = False
) -> tuple[str, ...]:
    """Return the IPv4 or IPv6 addresses to send clients to; none if no node serves there.

    Args:
        names_lost: whether to name all nodes, including lost ones, as plain DNS would. This is for
            a node that may not start any sessions, while the nodes that it has lost perhaps can.
    """
    found: dict[tuple[ObservedNode, NodeStanding], list[str]] = {}
    for place in places:
        if place.standing is NodeStanding.CLOSED or (
            place.sight is ObservedNode.LOST and not names_lost
        ):
            continue
        kind = (
            (ObservedNode.LOST, NodeStanding.SERVES)
            if names_lost
            else (place.sight, place.standing)
        )
        found.setdefault(kind, []).extend(of_version(place.addresses, version))
    return next(
        (tuple(dict.fromkeys(found[kind])) for kind in sorted(found)[::-1] if found[kind]), ()
    )


def of_version(addresses: Iterable[str], version: int) -> list[str]:
    """Return the addresses of one IP version, 4 or 6."""
    return [address for address in addresses if (":" in address) == (version == 6)]
