"""The last known addresses of the other members, so that a node finds them at its next start.

`cluster.join` is not enough: all machines that it lists may have been replaced by then.

The saved names also show which addresses were those of members that have been forgotten. Anything
may run there by now, so a refusal from there does not mean that this node is shut out of its
cluster. That is why an address stays saved for as long as `join` leads to it.

Spec: protocol/spec/replication.md, R13.
"""

from collections.abc import Collection, Iterable, Mapping

import structlog

from meshlb.core.consensus.electorate import VOTERS_MAX
from meshlb.core.membership.members import Member
from meshlb.errors import StoreError
from meshlb.model import Address, NodeName
from meshlb.store.disk_queue import DiskQueue
from meshlb.store.files import ClusterFile
from meshlb.wire.messages import MemberUpdate

_log = structlog.get_logger("meshlb.cluster")


def forgotten_addresses(
    names: Mapping[Address, NodeName], voters: Collection[NodeName]
) -> set[Address]:
    """Return the addresses in `names` whose members no longer belong to the cluster of `voters`."""
    # Without voters nothing is known, and a large cluster has members without a vote.
    if not 0 < len(voters) < VOTERS_MAX:
        return set()
    return {address for address, name in names.items() if name not in voters}


class KnownMembers:
    """Saves and loads the addresses of the members that were last live.

    Attributes:
        addresses: the addresses that the previous run of this node has saved.
        names: the members that were at those addresses.
    """

    def __init__(
        self, file: ClusterFile[Iterable[MemberUpdate]], disk: DiskQueue | None = None
    ) -> None:
        """Read `file`; if it is unreadable, this node finds only members to which `join` leads."""
        self._file = file
        self._disk = disk or DiskQueue()
        self._members: dict[Address, MemberUpdate] = {}
        """The members that the file is to have."""
        try:
            self._members = {member.address: member for member in file.load() or ()}
        except StoreError as error:
            _log.warning("cannot read the saved addresses of members", reason=str(error))
        self.addresses = tuple(self._members)
        self.names = {address: member.name for address, member in self._members.items()}
        self._saved: dict[Address, NodeName] | None = self.names
        """The names in the file; None if the last attempt to save it has failed."""

    def is_up_to_date(self, others: Iterable[Member]) -> bool:
        """Return whether the file has just the live members, so that nothing else needs a look."""
        return self._saved == {member.address: member.name for member in others if member.is_live}

    def save_if_changed(
        self,
        others: Iterable[Member],
        *,
        voters: Collection[NodeName] = (),
        seeds: Collection[Address] = (),
        has_unresolved_seeds: bool = False,
    ) -> None:
        """Save the live members, and earlier ones whose addresses are `seeds`, after any change.

        While no member is live, the last ones stay too, unless they have been forgotten.
        """
        live = {member.address: member for member in others if member.is_live}
        if has_unresolved_seeds and not live:
            return  # Once DNS answers, `join` may lead to any of the saved addresses.
        last_names = {address: member.name for address, member in self._members.items()}
        gone = last_names if live else forgotten_addresses(last_names, voters)
        names = {
            address: name
            for address, name in last_names.items()
            if address not in gone or address in seeds
        }
        names |= {address: member.name for address, member in live.items()}
        if names == self._saved:
            return

        self._saved = names
        self._members = {
            address: live[address].to_update() if address in live else self._members[address]
            for address in names
        }
        updates = list(self._members.values())
        failure_message = "cannot save the addresses of members"
        self._disk.submit(
            "members",
            lambda: self._file.try_to_save(updates, _log.warning, failure_message),
            self._on_save_finished,
        )

    def _on_save_finished(self, is_saved: bool) -> None:
        if not is_saved:
            self._saved = None  # This makes the next call of `save_if_changed` try again.
