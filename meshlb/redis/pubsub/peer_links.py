"""What publish and subscribe needs of the links (TCP connections) to the other members."""

from collections.abc import Collection, Sequence
from typing import Protocol

from meshlb.model import NodeName
from meshlb.wire.topics import Topic


class PeerLinks(Protocol):
    """Sends payloads to other members, in order, and without waiting for any."""

    def post[T](self, topic: Topic[T], *items: T, to: NodeName | None = None) -> None:
        """Send to all members, or only to `to`; a member that reads too slowly misses them."""
        ...

    def offer[T](self, topic: Topic[T], item: T, to: Collection[NodeName]) -> Sequence[NodeName]:
        """Send to those of `to` whose link has space, and return the others.

        What is sent in this way can only be lost together with its link.
        """
        ...
