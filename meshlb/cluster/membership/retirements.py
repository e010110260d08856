"""Members that leave permanently, and ask the others to forget them afterwards.

Spec: protocol/spec/broadcast.md, B130.
"""

from collections.abc import Callable
from typing import Final

from meshlb.cluster.transport.broadcasts import Broadcasts
from meshlb.core.membership.membership import Membership
from meshlb.model import MemberState, NodeName
from meshlb.wire.topics import Topic

RETIRING: Final = Topic("retiring", bytes, in_lockdown=True)


class Retirements:
    """Runs the equivalent of `meshlb forget` once a member that has asked for it has left."""

    def __init__(
        self, membership: Membership, broadcasts: Broadcasts, forget: Callable[[NodeName], object]
    ) -> None:
        self._membership = membership
        self._forget = forget
        self._boots: dict[NodeName, int] = {}
        broadcasts.handle(RETIRING, self._receive)

    def _receive(self, sender: NodeName, _: bytes) -> None:
        """Note the request; it is void if the sender restarts."""
        self._boots |= {m.name: m.boot_id for m in self._membership.members() if m.name == sender}

    def review(self) -> None:
        """Forget retiring voters that have left; repeat that until their votes have ended.

        One that is merely silent may still be running.
        """
        if not self._boots:
            return
        voters = (m for m in self._membership.members() if m.name in self._membership.voters)
        retiring = [each for each in voters if self._boots.get(each.name) == each.boot_id]
        self._boots = {each.name: each.boot_id for each in retiring}
        for member in retiring:
            if member.state is MemberState.LEFT:
                self._forget(member.name)
