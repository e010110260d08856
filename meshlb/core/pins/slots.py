"""Assigns each session key a primary and a backup, and makes a change of the two safe.

Suppose node D joins and becomes the primary of a key that A has just pinned. If that pin is still
in flight, D would take the key for new, and might choose another backend. The barrier prevents
that. Claimer, primary and backup share it, and all other common state, through `LocalNode`.

*Slots.* The first ten bits of a key are the number of its slot. The *owners* are the live members
that are in sync and not excused (see below). Rendezvous hashing ranks them for each slot: the first
is its primary, the second its backup. Every node computes the same result. When an owner goes, only
its own slots change, and the backup becomes the primary. When an owner joins and becomes the
primary of a slot, the former primary becomes its backup.

*The barrier.* A primary may decide that a key is new only once every other owner has announced all
pins that it confirmed. After each change of the ownership view, every member sends
`ViewMarker(view_id)` to each peer, after the log entries of all pins that it has confirmed, and
confirms nothing more under the older view. So a member that has every other owner's marker of a
view has every pin that any of them confirmed under an older view. The pins that a departed owner
confirmed are announced by its backup and by the peers that it still reached, before they send their
own markers (see `backup`).

Only a peer's latest marker is valid: an owner that moved to another view and came back has to send
another one. For the same reason, a new stream voids the marker that came on the old one.

*The handover.* An excused member is alive, but was allowed to give up its slots because it is
sick. The barrier does not wait for it: each pin that it has agreed on is known to a second owner,
which announces it. But if an owner goes before that barrier is complete, the excused member may be
the only one with a pin. Then its marker is awaited once.

Spec: protocol/spec/pins.md, "Slots" and "Barrier".
"""

import hashlib
import math
from collections.abc import Callable, Iterable
from dataclasses import field
from typing import NamedTuple

from meshlb.core.pins.events import Effect, PinMessage, Send, Stored
from meshlb.core.pins.pin import Pin, StampClock
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Rank

SLOT_BITS = 10

SLOTS = 1 << SLOT_BITS

Holders = tuple[NodeName | None, NodeName | None]
"""The primary and the backup. The backup is None if there is only one owner, and both are if there
is none."""

_SLOT_SHIFT = 16 - SLOT_BITS

_EMPTY = hashlib.blake2b(digest_size=8, person=b"meshlb-slot")


def slot_of(key: SessionKey) -> int:
    """Return the slot of a key, from 0 to 1,023."""
    return (key[0] << 8 | key[1]) >> _SLOT_SHIFT


def weight(slot: int, owner: NodeName) -> bytes:
    """Return the weight of `owner` for `slot`: eight bytes that compare as a big-endian number."""
    state = _EMPTY.copy()  # takes half as long as a new one
    state.update(slot.to_bytes(2) + owner.encode())
    return state.digest()


class SlotMap:
    """The holders of every slot for one set of owners, computed when first needed."""

    def __init__(self, owners: Iterable[NodeName]) -> None:
        self.owners = frozenset(owners)
        self._by_slot: list[Holders | None] = [None] * SLOTS

    def holders(self, key: SessionKey) -> Holders:
        holders = self._by_slot[(key[0] << 8 | key[1]) >> _SLOT_SHIFT]  # `slot_of`, inlined
        return holders or self.slot_holders(slot_of(key))

    def slot_holders(self, slot: int) -> Holders:
        holders = self._by_slot[slot]
        if holders is None:
            holders = self._by_slot[slot] = self._rank(slot)
        return holders

    def _rank(self, slot: int) -> Holders:
        # Break ties by name, so that all nodes agree even if two weights are equal.
        ranked = sorted([(weight(slot, owner), owner) for owner in self.owners])
        return ranked[-1][1] if ranked else None, ranked[-2][1] if len(ranked) > 1 else None


MARKERS_MAX = 1_024
"""The maximum number of peers whose marker is remembered. Beyond that, the markers of peers that
own no slots are forgotten first."""

HANDOVER_S_MAX = 10.0
"""How long the marker of an excused member is awaited; a stream that is silent for so long ends."""


class Barrier:
    """The latest marker of each peer, and the owners whose marker of this view is missing."""

    def __init__(self) -> None:
        self._view_id = 0
        self._owners: frozenset[NodeName] = frozenset()
        self._markers: dict[NodeName, int] = {}
        self._missing: set[NodeName] = set()
        self._excused: NodeName | None = None
        self._former: frozenset[NodeName] = frozenset()
        """The members that have been owners since the barrier was last complete."""
        self._exposed: frozenset[NodeName] = frozenset()
        """The members of `_former` that may have agreed on pins with an owner that has gone."""
        self.handover_ends_at = math.inf
        """When to stop waiting for the excused member; infinity if it is not awaited."""

    @property
    def awaits_handover(self) -> bool:
        """Whether the excused member may have pins that no owner knows."""
        return self._excused in self._missing

    @property
    def is_complete(self) -> bool:
        """Whether every other owner has sent a marker of the current view."""
        return not self._missing

    @property
    def missing(self) -> frozenset[NodeName]:
        """The owners that have not sent a marker of the current view."""
        return frozenset(self._missing)

    def enter(
        self,
        view_id: int,
        owners: frozenset[NodeName],
        excused: NodeName | None = None,
        now: float = 0.0,
    ) -> None:
        """Start to wait for the markers of a new view; those that arrived early are valid.

        Args:
            owners: all owners except this node.
            excused: the member that is excused, unless it is this node.
        """
        present = owners if excused is None else owners | {excused}
        if self._former - present:
            self._exposed |= self._former
        self._former = self._former & present | owners
        self._exposed = self._exposed & present
        self._view_id = view_id
        self._excused = excused
        self._owners = owners
        self._missing = {owner for owner in owners if self._markers.get(owner) != view_id}
        if (
            excused is not None
            and excused in self._exposed
            and self._markers.get(excused) != view_id
        ):
            self._missing.add(excused)
            self.handover_ends_at = min(self.handover_ends_at, now + HANDOVER_S_MAX)
        else:
            self.end_handover()
        if len(self._markers) > MARKERS_MAX:
            self._markers = {name: sent for name, sent in self._markers.items() if name in owners}

    def receive(self, peer: NodeName, view_id: int) -> None:
        is_new = peer not in self._markers and peer not in self._owners
        if is_new and len(self._markers) >= MARKERS_MAX:
            return
        self._markers[peer] = view_id
        if view_id != self._view_id:
            if peer in self._owners:
                self._missing.add(peer)
        elif peer == self._excused:
            self.end_handover()
        else:
            self._stop_awaiting(peer)

    def end_handover(self) -> None:
        """Stop waiting for the excused member."""
        self.handover_ends_at = math.inf
        self._stop_awaiting(self._excused)

    def _stop_awaiting(self, peer: NodeName | None) -> None:
        self._missing -= {peer}
        if not self._missing:
            self._former, self._exposed = self._owners, frozenset()

    def void(self, peer: NodeName) -> None:
        """Wait for another marker of `peer`, because its stream is a new one."""
        self._markers.pop(peer, None)
        if peer in self._owners:
            self._missing.add(peer)


SILENT_TIMEOUT_S = 0.1
"""How long a peer may be silent before a claim continues without it."""

BUSY_TIMEOUT_S = 0.2
"""How long a claim waits for a peer that does not answer it but sends other messages. Such a peer
is busy, and asking the next one as well would only add to the load."""

SUSPECTED_TIMEOUT_S = 0.02
"""How long a claim waits for a peer that has no stream, which is enough to replace the stream, or
for a suspected peer, which is enough for an answer if the suspicion is wrong."""

RETRY_S = 0.02
"""How long to wait before asking a peer again that answered FENCED or NOT_READY: views need a
moment to converge."""


class PeerBoot(NamedTuple):
    """One start of a peer's process; a peer that restarts forgets the pins that it held."""

    name: NodeName
    boot_id: BootId


@dataclass(slots=True)
class ClaimCounters:
    """Counters of the claim machine, for the metrics."""

    conflicts: int = 0
    """Keys for which two backends were agreed on in the same epoch; 0 unless there was a double
    fault."""
    hedged: int = 0
    """Claims that were also sent to the backup because the primary was silent."""
    overflowed: int = 0
    """Claims that were answered without agreement because a table was full."""
    fenced: int = 0
    """Claims and replications refused because the views disagreed."""
    announced: int = 0
    """Pins that the backup announced in place of the primary."""
    refused: int = 0
    """Records that were refused because no honest member sends them."""


@dataclass(slots=True)
class LocalNode:
    """The state of this node that all parts of the claim machine share.

    It consists of the slot owners that this node knows, the peers that it can reach, its clock, its
    counters, and the effects of the current step.
    """

    name: NodeName
    is_strict: bool = False
    """Whether `mode = "strict"` forbids this node to agree on pins in a minority."""
    barrier: Barrier = field(default_factory=Barrier)
    slots: SlotMap = field(default_factory=lambda: SlotMap(()))
    view_id: int = 0
    quorate: bool = False
    may_lose_tie: Callable[[], bool] = lambda: False
    excused: NodeName | None = None
    resigned_owner: NodeName | None = None
    """`excused` and `resigned_owner` are copied from the latest `ViewChanged`."""
    connected_peers: dict[NodeName, PeerBoot] = field(default_factory=dict)
    """The peers to which this node has a stream."""
    heard_at: dict[NodeName, float] = field(default_factory=dict)
    """When each of these peers last sent a message about pins."""
    suspects: frozenset[NodeName] = frozenset()
    """Members that may be dead."""
    last_request: int = 0
    stamps: StampClock = field(default_factory=StampClock)
    counters: ClaimCounters = field(default_factory=ClaimCounters)
    effects: list[Effect] = field(default_factory=list)

    @property
    def rank(self) -> Rank:
        """The rank of pins that are agreed on in the current view."""
        return Rank.QUORATE if self.quorate else Rank.MINORITY

    @property
    def may_agree(self) -> bool:
        """Whether a primary may agree with its backup on pins in the current view."""
        return not self.is_strict or (self.quorate and not self.may_lose_tie())

    def silence_timeout_s(self, peer: NodeName) -> float:
        is_suspected = peer in self.suspects or not self.is_linked(peer)
        return SUSPECTED_TIMEOUT_S if is_suspected else SILENT_TIMEOUT_S

    def is_linked(self, peer: NodeName) -> bool:
        """Return whether a message to `peer` can arrive."""
        return peer in self.connected_peers or peer == self.name

    def next_request(self) -> int:
        """Return a request number that this node has not used since it started."""
        self.last_request += 1
        return self.last_request

    def send(self, peer: NodeName, message: PinMessage) -> None:
        """Queue `message` for `peer`, which may be this node."""
        self.effects.append(Send(peer, message))

    def replicate(self, key: SessionKey, pin: Pin) -> None:
        """Announce `pin`, which is already in the store, to every peer."""
        self.effects.append(Stored(key, pin))
