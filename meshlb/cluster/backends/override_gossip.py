"""Brings operators' overrides to every member, and finds out which members cannot store one.

An override is a state or setting that an operator has set at run time, such as a drained backend. A
new override is sent to all members, each member that did not know it forwards it, and each new
stream starts with the known overrides. So an override also reaches members that were away, and
those that its origin cannot reach. The module `overrides` decides which override wins, and when it
expires.

Spec: protocol/spec/replication.md, "Overrides"; protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from meshlb.cluster.backends.overrides import Overrides, is_reset, target_of
from meshlb.cluster.transport.broadcasts import Broadcasts, Receipt
from meshlb.cluster.transport.link import Link
from meshlb.model import NodeName
from meshlb.wire.codec import decode, encode
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Message, Override, Payload
from meshlb.wire.topics import Topic

# `in_lockdown`: these messages pass even while stolen secrets are being replaced.
NEW_OVERRIDE_TOPIC: Final = Topic("backend-state", Payload, in_lockdown=True)
"""The topic of a new override from an operator, whether of a state or of a setting."""
IN_USE_TOPIC: Final = Topic("overrides-in-use", Payload, in_lockdown=True)
"""The topic on which members say that they have the backends, pools or splits of overrides."""
REFUSED_TOPIC: Final = Topic("override-refused", Payload, in_lockdown=True)
"""The topic on which a member says that its table is too full for a new override."""

DISK_WAIT_S: Final = 3.0
"""How much longer to wait for the acknowledgement of a live member, which may only be waiting for
its disk.
"""


class OverrideGossip:
    """Brings overrides to every member of the cluster."""

    def __init__(
        self,
        overrides: Overrides,
        *,
        broadcasts: Broadcasts,
        on_new_override: Callable[[Override], None],
        send_to_all: Callable[[Sequence[Message], NodeName], None],
    ) -> None:
        """Start to listen on `broadcasts`.

        Args:
            overrides: the overrides of this node.
            broadcasts: carries overrides for which an operator awaits acknowledgements.
            on_new_override: called with each new override from another node.
            send_to_all: sends messages on all streams except the one to the given member.
        """
        self._overrides = overrides
        self._broadcasts = broadcasts
        self._on_new_override = on_new_override
        self._send_to_all = send_to_all
        self._refused_by: dict[Payload, set[NodeName]] = {}
        """For each broadcast under way, the members that have refused its override."""
        broadcasts.handle(
            NEW_OVERRIDE_TOPIC,
            self._receive_override,
            # Acknowledge an override only once it is on disk.
            defer_ack=overrides.disk.call_when_done,
        )
        broadcasts.handle(IN_USE_TOPIC, self._receive_in_use)
        broadcasts.handle(REFUSED_TOPIC, self._receive_refusal)

    def send_all(self, link: Link) -> None:
        """Send the known overrides on a new stream."""
        link.send(*self._overrides.known_in_use())

    def receive(
        self, sender: NodeName, messages: Iterable[Message], *, is_in_use: bool = False
    ) -> None:
        """Apply the overrides among `messages`, and forward those that are new.

        `is_in_use` says that the sender has their targets: the backends, pools or splits.
        """
        overrides = [message for message in messages if isinstance(message, Override)]
        if not overrides:
            return
        new_overrides = self._overrides.merge(overrides, is_in_use=is_in_use)
        for override in new_overrides:
            self._on_new_override(override)
        if new_overrides:  # They travel together, so that the others apply them in one step too.
            self._send_to_all(new_overrides, sender)
        self._overrides.save()

    def _receive_in_use(self, sender: NodeName, payload: Payload) -> None:
        self.receive(sender, decode(payload), is_in_use=True)

    def _receive_override(self, sender: NodeName, payload: Payload) -> None:
        """Apply an operator's new override, and report it if this node could not store it."""
        table = self._overrides
        received = [message for message in decode(payload) if isinstance(message, Override)]
        self.receive(sender, received, is_in_use=True)

        # A dropped override only matters if this node has its target.
        is_refused = any(
            table.of(target_of(override)) is None
            and table.targets.get().locate(override) is not None
            for override in received
        )
        if is_refused:
            self._broadcasts.send_once(REFUSED_TOPIC, payload)

    def _receive_refusal(self, sender: NodeName, payload: Payload) -> None:
        self._refused_by.get(payload, set()).add(sender)

    def refresh(self, overrides: Sequence[Override]) -> None:
        """Tell all members that this node has these overrides' targets, so that none expires."""
        if not overrides:
            return
        payload = Payload(encode(overrides))
        if len(payload) <= PAYLOAD_BYTES_MAX:
            self._broadcasts.send_once(IN_USE_TOPIC, payload)
        else:  # Halve the list until each part fits into a message.
            self.refresh(overrides[: len(overrides) // 2])
            self.refresh(overrides[len(overrides) // 2 :])

    async def broadcast(
        self, override: Override, alive: Callable[[], Collection[NodeName]] = tuple
    ) -> tuple[Receipt, set[NodeName]]:
        """Send an override to all members, and wait for their acknowledgements.

        `alive` returns the members for which it is worth waiting `DISK_WAIT_S` longer.

        Returns:
            Which members have acknowledged it, and the members whose table was too full for it.
        """
        payload = Payload(encode([override]))
        full_members = self._refused_by.setdefault(payload, set())
        try:
            receipt = await self._broadcasts.broadcast(
                NEW_OVERRIDE_TOPIC,
                payload,
                extra_s=lambda silent: DISK_WAIT_S if {*silent} & {*alive()} else 0,
            )
        finally:
            self._refused_by.pop(payload, None)
        # A reset only undoes earlier overrides. A member that could not store it has none to undo,
        # so that is no error.
        return receipt, set() if is_reset(override) else full_members
