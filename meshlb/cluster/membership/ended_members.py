"""Distinguishes a member whose process has exited from one that is only unreachable.

A silent member may still be running behind a partition, and serve clients there. If its process has
exited, its machine closes the TCP connection, and refuses the next one.
"""

from collections.abc import Iterable
from typing import Final

from meshlb.bounded import keep_newest
from meshlb.cluster.transport.link import CloseReason
from meshlb.core.membership.members import MEMBERS_MAX, Member
from meshlb.model import Address, BootId, NodeName

CLOSED_BY_PEER = frozenset[CloseReason | None]({"hung-up", "broken"})
"""The reasons for which a link closes when the peer's machine has closed or reset it."""

LAST_PACKETS_S: Final = 0.5
"""For how long after the end of a link the last packets of an exited process may still be read."""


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
        self._unlinked: dict[NodeName, tuple[BootId, float]] = {}
        """The process of each member that has lost its link, and from when its news is fresh."""
        self._heard: set[NodeName] = set()

    def on_link_opened(self, name: NodeName) -> None:
        """Note that a link to a member has opened, so its process is running."""
        self.names.discard(name)
        self.refusing.discard(name)
        self._unlinked.pop(name, None)
        self._heard.discard(name)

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

    def watch_process(self, name: NodeName, boot_id: BootId, now: float) -> None:
        """Look out for signs that the process whose link has just closed is still running."""
        keep_newest(self._unlinked, name, (boot_id, now + LAST_PACKETS_S), MEMBERS_MAX)

    def on_datagram(self, name: NodeName, boot_id: BootId, now: float) -> None:
        """Note that a process has sent a datagram."""
        if self._is_fresh(name, boot_id, now):
            self._heard.add(name)

    def take_survivors(self, members: Iterable[Member]) -> set[NodeName]:
        """Return the members whose process has shown since the last call that it outlives its link.

        A firewall that rejects packets also resets a link and refuses the next one.
        """
        survivors = self._heard
        self._heard = set()
        for member in members:
            is_own_report = member.reporter == member.name
            if is_own_report and self._is_fresh(member.name, member.boot_id, member.since):
                self._unlinked[member.name] = member.boot_id, member.since
                survivors.add(member.name)
        return survivors

    def _is_fresh(self, name: NodeName, boot_id: BootId, at: float) -> bool:
        watched = self._unlinked.get(name)
        return watched is not None and watched[0] == boot_id and at > watched[1]
