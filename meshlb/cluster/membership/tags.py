"""Tags: short texts about itself that each member sends to the others, and to new members.

`PROGRAM` is its release: during a rolling upgrade it shows which members are still to be upgraded.
`ZONE` is its location, and empty if none is configured: votes are spread over zones.

Spec: protocol/spec/broadcast.md, B12 and B24.
"""

import re
from collections.abc import Callable
from typing import Final

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.model import BootId, NodeName
from meshlb.net import alarms
from meshlb.wire.messages import Payload
from meshlb.wire.topics import Topic

PROGRAM: Final = Topic("program", Payload, in_lockdown=True), re.compile(rb"[0-9A-Za-z.+-]{1,64}")
ZONE: Final = Topic("zone", Payload, in_lockdown=True), re.compile(rb"[A-Za-z0-9._-]{0,63}")

POLL_S: Final = 1.0
"""How often this node looks for members that have not got its tag yet."""


class Tag:
    """One tag of this node, and the same tag of the other members."""

    def __init__(
        self,
        mesh: Mesh,
        kind: tuple[Topic[Payload], re.Pattern[bytes]],
        mine: str,
        *,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Send `mine` to the others in `mesh`; call `on_change` when a member has sent its own."""
        self._mesh = mesh
        self.mine = mine
        self._on_change = on_change
        self._topic, self._allowed = kind
        self._told: dict[NodeName, BootId] = {}
        """The members that have acknowledged `mine`, with their boot ids."""
        self._tags = Reports[str](mesh, self._topic, self._receive, Until.GONE, greet=self._repeat)

    def _repeat(self, member: NodeName) -> None:
        """Send the tag again: a member that considered this one dead has forgotten it."""
        self._told.pop(member, None)

    def of(self, member: NodeName) -> str | None:
        """Return the tag of a member; None if it has not sent one."""
        return self.mine if member == self._mesh.name else self._tags.latest().get(member)

    def _receive(self, sender: NodeName, payload: Payload) -> None:
        """Store the tag of a member; malformed ones are ignored."""
        if self._allowed.fullmatch(payload) and self.of(sender) != (said := payload.decode()):
            self._tags.keep(sender, said)
            self._on_change()

    async def run(self) -> None:
        """Send the tag to members that have not got it yet, until cancelled."""
        payload = Payload(self.mine.encode())
        while True:
            live = self._mesh.others()
            if live.items() - self._told.items():
                heard = (await self._mesh.broadcasts.broadcast(self._topic, payload)).acknowledged
                self._told = {name: boot for name, boot in live.items() if name in heard}
            await alarms.until(lambda: self._mesh.others().items() - self._told.items(), POLL_S)
