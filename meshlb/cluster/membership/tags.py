"""Tags: short texts that each member sends about itself to all others, including new ones.

* `PROGRAM` is the member's release. During a rolling upgrade it shows which members are still to be
  upgraded.
* `ZONE` is its location, and empty if none is configured. Voters are spread over zones.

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

# Each kind of tag is a topic, and the pattern that a valid text matches. `in_lockdown` lets it pass
# even while stolen secrets are being replaced.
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
        own_value: str,
        *,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare to send `own_value`; call `on_change` when another member's tag changes."""
        self._mesh = mesh
        self.own_value = own_value
        self._on_change = on_change
        self._topic, self._valid_pattern = kind
        self._acknowledged_by: dict[NodeName, BootId] = {}
        """The members that have acknowledged `own_value`, with their boot ids."""
        self._tags = Reports[str](
            mesh, self._topic, self._receive, Until.GONE, on_reconnected=self._mark_unsent
        )

    def _mark_unsent(self, member: NodeName) -> None:
        """Have `run` send the tag again: a member that considered this node dead has dropped it."""
        self._acknowledged_by.pop(member, None)

    def of(self, member: NodeName) -> str | None:
        """Return the tag of a member; None if it has not sent one."""
        return self.own_value if member == self._mesh.name else self._tags.latest().get(member)

    def _receive(self, sender: NodeName, payload: Payload) -> None:
        """Store the tag of a member; malformed ones are ignored."""
        if self._valid_pattern.fullmatch(payload) and self.of(sender) != (text := payload.decode()):
            self._tags.store(sender, text)
            self._on_change()

    async def run(self) -> None:
        """Send the tag to members that have not got it yet, until cancelled."""
        payload = Payload(self.own_value.encode())
        while True:
            live = self._mesh.live_peers()
            # The boot ids are compared too, so that a restarted member gets the tag again.
            if live.items() - self._acknowledged_by.items():
                acknowledged = (
                    await self._mesh.broadcasts.broadcast(self._topic, payload)
                ).acknowledged
                self._acknowledged_by = {
                    name: boot_id for name, boot_id in live.items() if name in acknowledged
                }
            await alarms.until(
                lambda: self._mesh.live_peers().items() - self._acknowledged_by.items(), POLL_S
            )
