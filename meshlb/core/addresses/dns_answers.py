"""Chooses the nodes that a DNS name leads to: those that serve clients best at the moment.

Nodes are ranked by how well this node reaches them (`Reachability`), and then by the state that
they report (`NodeStanding`). Only the nodes of the best rank are in the answer. Suppose A is ready,
B is sick and C is draining: the answer has only A. If A dies, the answer has B, so it is never
empty while any node serves.
"""

import enum
from collections.abc import Iterable
from typing import NamedTuple


class NodeStanding(enum.IntEnum):
    """The state that a node reports about itself."""

    CLOSED = 0
    """The node accepts no clients, because it is starting or draining."""
    DEGRADED = 1
    """The node serves, but others do better: it is sick, in a minority, or otherwise not ready."""
    READY = 2


class Reachability(enum.IntEnum):
    """The state of a node as another node sees it."""

    DEAD = 0
    """The node is considered dead."""
    SUSPECT = 1
    """The node is suspected, or there is no stream to it."""
    REACHABLE = 2


class NodeAddresses(NamedTuple):
    """The addresses at which clients reach a node, with its state."""

    addresses: tuple[str, ...]
    standing: NodeStanding
    reachability: Reachability


def best_addresses(
    nodes: Iterable[NodeAddresses], version: int, *, include_unreachable: bool = False
) -> tuple[str, ...]:
    """Return the addresses of the best nodes in one IP version; empty if no node serves there.

    Args:
        version: the IP version, 4 or 6.
        include_unreachable: whether to list all nodes, even those considered dead, as plain DNS
            would. This is for a node that may not start any sessions, while the nodes that it
            cannot reach perhaps can.
    """
    by_rank: dict[tuple[Reachability, NodeStanding], list[str]] = {}
    for node in nodes:
        if node.standing is NodeStanding.CLOSED or (
            node.reachability is Reachability.DEAD and not include_unreachable
        ):
            continue
        if include_unreachable:
            rank = (Reachability.DEAD, NodeStanding.DEGRADED)  # All nodes get the same rank.
        else:
            rank = (node.reachability, node.standing)
        by_rank.setdefault(rank, []).extend(of_version(node.addresses, version))

    # Take the highest rank that has an address of this version, and drop duplicates.
    return next(
        (tuple(dict.fromkeys(by_rank[rank])) for rank in sorted(by_rank)[::-1] if by_rank[rank]), ()
    )


def of_version(addresses: Iterable[str], version: int) -> list[str]:
    """Return the addresses of one IP version, 4 or 6."""
    return [address for address in addresses if (":" in address) == (version == 6)]
