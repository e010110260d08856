"""Tells a member whose process has ended from one that is only unreachable.

A silent member may still be running behind a partition, and serve clients there. If its process has
ended, it does not: its machine closes the stream, and refuses the next connection.
"""

from collections.abc import Iterable

from meshlb.cluster.transport.link import CloseReason
from meshlb.core.membership.members import Member
from meshlb.model import Address, NodeName

_BY_THE_PEER = frozenset[CloseReason | None]({"hung-up", "broken"})


class EndedMembers:
    """Keeps track of members whose process has ended.

    Attributes:
        names: members whose machines have reported this since there was last a stream to them.
    """

    def __init__(self) -> None:
        self.names: set[NodeName] = set()

    def opened(self, name: NodeName) -> None:
        """Note that there is a stream to a member."""
        self.names.discard(name)

    def closed(self, name: NodeName, reason: CloseReason | None, members: Iterable[Member]) -> None:
        """Note that the stream to one of `members` has closed."""
        if reason in _BY_THE_PEER:
            self.names &= {member.name for member in members}
            self.names.add(name)

    def vacant(self, address: Address, members: Iterable[Member]) -> None:
        """Note that a machine has refused a connection, as nothing listens at `address`."""
        self.names |= {member.name for member in members if member.address == address}
