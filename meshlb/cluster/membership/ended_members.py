"""Distinguishes a member whose process has exited from one that is only unreachable.

A silent member may still be running behind a partition, and serve clients there. If its process has
exited, its machine closes the TCP connection, and refuses the next one.
"""

from collections.abc import Iterable

from meshlb.cluster.transport.link import CloseReason
from meshlb.core.membership.members import Member
from meshlb.model import Address, NodeName

CLOSED_BY_PEER = frozenset[CloseReason | None]({"hung-up", "broken"})
"""The reasons for which a link closes when the peer's machine has closed or reset it."""


class ExitedMembers:
    """Keeps track of members whose process has exited.

    Attributes:
        names: the members whose machine has closed or refused a connection since the last link to
            them was opened.
        refusing: those of them whose machine has refused a connection since that link has closed.
            A process that still runs may close a link too, but goes on listening.
    """

    def __init__(self) -> None:
        self.names: set[NodeName] = set()
        self.refusing: set[NodeName] = set()

    def on_link_opened(self, name: NodeName) -> None:
        """Note that a link to a member has opened, so its process is running."""
        self.names.discard(name)
        self.refusing.discard(name)

    def on_link_closed(
        self, name: NodeName, reason: CloseReason | None, members: Iterable[Member]
    ) -> None:
        """Note that the link to the member `name` has closed; `members` are all known members."""
        self.refusing &= self.names - {name}
        if reason in CLOSED_BY_PEER:
            self.names &= {member.name for member in members}  # Drop forgotten members.
            self.names.add(name)

    def on_connection_refused(self, address: Address, members: Iterable[Member]) -> None:
        """Note that a machine has refused a connection, as nothing listens at `address`."""
        refusing = {member.name for member in members if member.address == address}
        self.names |= refusing
        self.refusing |= refusing
