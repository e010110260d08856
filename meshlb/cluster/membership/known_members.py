"""The last known addresses of the other members, so that a node finds them at its next start.

`cluster.join` is not enough: all machines that it lists may have been replaced by then.
"""

from collections.abc import Iterable

import structlog

from meshlb.core.membership.members import Member
from meshlb.errors import StoreError
from meshlb.model import Address
from meshlb.store.disk_queue import DiskQueue
from meshlb.store.files import ClusterFile
from meshlb.wire.messages import MemberUpdate

_log = structlog.get_logger("meshlb.cluster")


class KnownMembers:
    """Saves and loads the addresses of the members that were last live.

    Attributes:
        addresses: the addresses that the previous run of this node has saved.
    """

    def __init__(
        self, file: ClusterFile[Iterable[MemberUpdate]], disk: DiskQueue | None = None
    ) -> None:
        """Read `file`; if it is unreadable, this node finds only members to which `join` leads."""
        self._file = file
        self._disk = disk or DiskQueue()
        self.addresses: tuple[Address, ...] = ()
        try:
            self.addresses = tuple(member.address for member in file.load() or ())
        except StoreError as error:
            _log.warning("cannot read the saved addresses of members", reason=str(error))
        self._saved = frozenset(self.addresses)

    def save_if_changed(self, others: Iterable[Member]) -> None:
        """Save the addresses of the live members if they have changed, unless none is live."""
        live = [member for member in others if member.is_live]
        addresses = frozenset(member.address for member in live)
        if live and addresses != self._saved:
            failure_message = "cannot save the addresses of members"
            self._saved = addresses
            updates = [each.to_update() for each in live]
            self._disk.submit(
                "members",
                lambda: self._file.try_to_save(updates, _log.warning, failure_message),
                self._on_save_finished,
            )

    def _on_save_finished(self, is_saved: bool) -> None:
        if not is_saved:
            self._saved = frozenset()  # This makes the next call of `save_if_changed` try again.
