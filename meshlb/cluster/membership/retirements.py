"""Handles members that leave permanently, and ask the others to forget them afterwards.

A voter that has merely left still counts towards the quorum. One that is being removed for good
first broadcasts `RETIRING`, so that no operator has to run `meshlb forget` for it.

Spec: protocol/spec/broadcast.md, B130.
"""

from collections.abc import Callable
from typing import Final

from meshlb.cluster.transport.broadcasts import Broadcasts
from meshlb.core.membership.membership import Membership
from meshlb.model import MemberState, NodeName
from meshlb.wire.topics import Topic

RETIRING: Final = Topic("retiring", bytes, in_lockdown=True)
"""The request to be forgotten; it passes even while stolen secrets are being replaced."""


class Retirements:
    """Runs the equivalent of `meshlb forget` once a member that has asked for it has left."""

    def __init__(
        self, membership: Membership, broadcasts: Broadcasts, forget: Callable[[NodeName], object]
    ) -> None:
        self._membership = membership
        self._forget = forget
        self._retiring_boot_ids: dict[NodeName, int] = {}
        """The boot id with which each retiring member has made its request."""
        broadcasts.handle(RETIRING, self._receive)

    def _receive(self, sender: NodeName, _: bytes) -> None:
        """Note the request; it is void if the sender restarts."""
        self._retiring_boot_ids |= {
            m.name: m.boot_id for m in self._membership.members() if m.name == sender
        }

    def review(self) -> None:
        """Forget retiring voters that have left, and repeat that until they are no longer voters.

        A member that is only silent or dead may still be running, so it is not forgotten.
        """
        if not self._retiring_boot_ids:
            return
        voters = (m for m in self._membership.members() if m.name in self._membership.voters)
        retiring = [
            voter for voter in voters if self._retiring_boot_ids.get(voter.name) == voter.boot_id
        ]
        self._retiring_boot_ids = {voter.name: voter.boot_id for voter in retiring}
        for member in retiring:
            if member.state is MemberState.LEFT:
                self._forget(member.name)
