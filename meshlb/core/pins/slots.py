"""Assigns each session key a primary and a backup, and makes a change of the two safe.

These two members agree on the key's pin. Suppose node D joins and becomes the primary of a key that
A has just pinned. If that pin is still in flight, D would take the key for new, and might choose
another backend. `Barrier` prevents that. A node's three roles (claimer, primary and backup) share
the barrier, and all other common state, through `LocalNode`.

As in Redis Cluster, keys are divided into slots: the first ten bits of a key are the number of its
slot. The slot owners are the live members that are in sync and not excused (see below). Rendezvous
hashing ranks them for each slot: the first is its primary, the second its backup. Every node
computes the same result. When an owner goes, only its own slots change, and the backup becomes the
primary. When an owner joins and becomes the primary of a slot, the former primary becomes its
backup.

A primary may decide that a key is new only once every other owner has announced all pins that it
confirmed. So after each change of the view (the set of owners), every member sends
`ViewMarker(view_id)` to each peer, after the log entries of all pins that it has confirmed, and
confirms nothing more under the older view. The barrier is the wait for these markers. A member that
has every other owner's marker of a view has every pin that any of them confirmed under an older
view. The pins that a departed owner confirmed are announced by its backup and by the peers that it
still reached, before they send their own markers (see `backup`).

Only a peer's latest marker is valid: an owner that moved to another view and came back has to send
another one. For the same reason, a new stream voids the marker that came on the old one.

An excused member is alive, but was allowed to give up its slots because it is sick (degraded). The
barrier does not wait for it: each pin that it has agreed on is known to a second owner, which
announces it. But if an owner goes before that barrier is complete, the excused member may be the
only one with a pin. Then its marker is awaited once.

Spec: protocol/spec/pins.md, "Slots" and "Barrier".
"""

import hashlib
import math
from collections.abc import Iterable
from dataclasses import field
from typing import NamedTuple, Protocol

from meshlb.core.pins.events import AppendToLog, Effect, PinMessage, Send
from meshlb.core.pins.pin import Pin, StampClock
from meshlb.hooks import LateBound
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Rank

SLOT_BITS = 10

SLOTS = 1 << SLOT_BITS

PrimaryAndBackup = tuple[NodeName | None, NodeName | None]
"""The primary and the backup of a slot. The backup is None if there is only one slot owner, and
both are None if there is no owner.
"""

_SLOT_SHIFT = 16 - SLOT_BITS

_BLANK_HASHER = hashlib.blake2b(digest_size=8, person=b"meshlb-slot")


def slot_of(key: SessionKey) -> int:
    """Return the slot of a key, from 0 to 1,023."""
    return (key[0] << 8 | key[1]) >> _SLOT_SHIFT


def weight(slot: int, owner: NodeName) -> bytes:
    """Return the rendezvous hash of `owner` for `slot`; the owner with the highest is primary.

    The eight bytes compare as a big-endian number.
    """
    hasher = _BLANK_HASHER.copy()  # Copying a hasher takes half as long as creating one.
    hasher.update(slot.to_bytes(2) + owner.encode())
    return hasher.digest()


class SlotMap:
    """The primary and backup of every slot for one set of owners, computed when first needed."""

    def __init__(self, owners: Iterable[NodeName]) -> None:
        self.owners = frozenset(owners)
        self._by_slot: list[PrimaryAndBackup | None] = [None] * SLOTS

    def primary_and_backup(self, key: SessionKey) -> PrimaryAndBackup:
        """Return the primary and the backup of `key`."""
        holders = self._by_slot[(key[0] << 8 | key[1]) >> _SLOT_SHIFT]  # `slot_of`, inlined
        return holders or self.primary_and_backup_of_slot(slot_of(key))

    def primary_and_backup_of_slot(self, slot: int) -> PrimaryAndBackup:
        """Return the primary and the backup of `slot`."""
        holders = self._by_slot[slot]
        if holders is None:
            holders = self._by_slot[slot] = self._compute_primary_and_backup(slot)
        return holders

    def _compute_primary_and_backup(self, slot: int) -> PrimaryAndBackup:
        # Break ties by name, so that all nodes agree even if two weights are equal.
        ranked = sorted([(weight(slot, owner), owner) for owner in self.owners])
        primary = ranked[-1][1] if ranked else None
        backup = ranked[-2][1] if len(ranked) > 1 else None
        return primary, backup


MARKERS_MAX = 1_024
"""The maximum number of peers whose marker is remembered. Beyond that, the markers of peers that
own no slots are forgotten first."""

EXCUSED_WAIT_S_MAX = 10.0
"""How long the marker of an excused member is awaited. A stream that is silent for this long is
closed.
"""


class Barrier:
    """The wait, after a change of the view, until all pins of older views have arrived.

    Each other slot owner sends a marker (`ViewMarker`) behind its earlier pins. This class keeps
    the latest marker of each peer, and the owners whose marker of the current view is missing.
    """

    def __init__(self) -> None:
        self._view_id = 0
        self._owners: frozenset[NodeName] = frozenset()
        """The slot owners of the current view, except this node."""
        self._markers: dict[NodeName, int] = {}
        """The view id in the latest marker of each peer."""
        self._missing: set[NodeName] = set()
        self._excused: NodeName | None = None
        """The sick peer that has given up its slots, if any. Normally its marker is not awaited."""
        self._recent_owners: frozenset[NodeName] = frozenset()
        """The members that have been owners since the barrier was last complete."""
        self._may_have_only_copy: frozenset[NodeName] = frozenset()
        """The members of `_recent_owners` that may have agreed on pins with an owner that has gone
        since, and so may have the only copy of these pins.
        """
        self.excused_deadline = math.inf
        """When to stop waiting for the excused member; infinity if it is not awaited."""

    @property
    def awaits_excused(self) -> bool:
        """Whether the excused member's marker is awaited, as it may have pins that no owner has."""
        return self._excused in self._missing

    @property
    def is_complete(self) -> bool:
        """Whether every other owner has sent a marker of the current view."""
        return not self._missing

    @property
    def missing(self) -> frozenset[NodeName]:
        """The owners that have not sent a marker of the current view."""
        return frozenset(self._missing)

    def enter_view(
        self,
        view_id: int,
        owners: frozenset[NodeName],
        excused: NodeName | None = None,
        now: float = 0.0,
    ) -> None:
        """Start to wait for the markers of a new view; those that arrived early are valid.

        Args:
            owners: all slot owners except this node.
            excused: the sick member that has given up its slots, unless it is this node.
        """
        remaining_members = owners if excused is None else owners | {excused}
        if self._recent_owners - remaining_members:
            # A recent owner has gone. Any of the others may have agreed on pins with it.
            self._may_have_only_copy |= self._recent_owners
        self._recent_owners = (self._recent_owners & remaining_members) | owners
        self._may_have_only_copy = self._may_have_only_copy & remaining_members

        self._view_id = view_id
        self._excused = excused
        self._owners = owners
        self._missing = {owner for owner in owners if self._markers.get(owner) != view_id}

        # The excused member is awaited only if it may have the only copy of a pin.
        if (
            excused is not None
            and excused in self._may_have_only_copy
            and self._markers.get(excused) != view_id
        ):
            self._missing.add(excused)
            self.excused_deadline = min(self.excused_deadline, now + EXCUSED_WAIT_S_MAX)
        else:
            self.stop_awaiting_excused()
        if len(self._markers) > MARKERS_MAX:
            self._markers = {
                name: marker for name, marker in self._markers.items() if name in owners
            }

    def on_marker(self, peer: NodeName, view_id: int) -> None:
        """Record that `peer` has sent its marker of the view `view_id`."""
        is_unknown_peer = peer not in self._markers and peer not in self._owners
        if is_unknown_peer and len(self._markers) >= MARKERS_MAX:
            return
        self._markers[peer] = view_id
        if view_id != self._view_id:
            # Only the latest marker is valid, so one of another view revokes an earlier one.
            if peer in self._owners:
                self._missing.add(peer)
        elif peer == self._excused:
            self.stop_awaiting_excused()
        else:
            self._stop_awaiting(peer)

    def stop_awaiting_excused(self) -> None:
        """Stop waiting for the excused member."""
        self.excused_deadline = math.inf
        self._stop_awaiting(self._excused)

    def _stop_awaiting(self, peer: NodeName | None) -> None:
        self._missing -= {peer}
        if not self._missing:
            # The barrier is complete, so no member has the only copy of a pin any more.
            self._recent_owners = self._owners
            self._may_have_only_copy = frozenset()

    def discard_marker(self, peer: NodeName) -> None:
        """Discard the marker of `peer`, and wait for another one if `peer` is an owner."""
        self._markers.pop(peer, None)
        if peer in self._owners:
            self._missing.add(peer)


SILENT_TIMEOUT_S = 0.1
"""How long a claim (a request to agree on a pin) waits for a peer that sends nothing."""

BUSY_TIMEOUT_S = 0.2
"""How long a claim waits for a peer that does not answer it but sends other messages. Such a peer
is busy, and asking the key's backup as well would only add to the load.
"""

SUSPECTED_TIMEOUT_S = 0.02
"""How long a claim waits for a peer that is disconnected or suspected to be dead. This is enough to
replace the stream, or to get an answer if the suspicion is wrong.
"""

RETRY_S = 0.02
"""How long to wait before asking a peer again that has refused with FENCED (wrong member, by its
view) or NOT_READY. Views need a moment to converge.
"""


class PeerBoot(NamedTuple):
    """One process of a peer. A peer that restarts forgets the pins that it held as backup."""

    name: NodeName
    boot_id: BootId


@dataclass(slots=True)
class ClaimCounters:
    """Counters of the claim machine, for the metrics."""

    conflicts: int = 0
    """Keys for which two backends were agreed on for the same version of the pin; 0 unless there
    was a double fault."""
    hedged: int = 0
    """Claims that were also sent to the backup because the primary was silent."""
    overflowed: int = 0
    """Claims that were refused, or answered without agreement, because too many were waiting."""
    fenced: int = 0
    """Claims, and proposals to the backup, that were refused because the views disagreed."""
    announced: int = 0
    """Pins that the backup announced in place of the primary."""
    refused: int = 0
    """Records and claims that were refused as invalid."""


class TieWatch(Protocol):
    """Knows of partial partitions (see `membership.ties`); `cluster.dispatcher` implements it."""

    def may_lose_tie(self) -> bool:
        """Return whether live members out of reach may win a quorum without this node.

        A strict node then agrees on no pin, because the winners would not learn of it.
        """


@dataclass(slots=True)
class LocalNode:
    """The state of this node that all parts of the claim machine share.

    It consists of the slot owners that this node knows, the peers that it can reach, its clock, its
    counters, and the effects (outputs) of the event that is being handled.
    """

    name: NodeName
    is_strict: bool = False
    """Whether `mode = "strict"` forbids this node to agree on pins in a minority."""
    barrier: Barrier = field(default_factory=Barrier)
    slots: SlotMap = field(default_factory=lambda: SlotMap(()))
    view_id: int = 0
    """A hash of the owners and the excused member, by which peers tell that they have the same
    view.
    """
    quorate: bool = False
    """Whether this node is on the side of the majority."""
    ties: LateBound[TieWatch] = field(default_factory=LateBound)
    """Asked only in strict mode."""
    excused: NodeName | None = None
    """The sick member that has given up its slots, if any."""
    resigned_owner: NodeName | None = None
    """The sick one of exactly two owners, if any. It keeps its slots, as agreement needs both."""
    connected_peers: dict[NodeName, PeerBoot] = field(default_factory=dict)
    """The peers to which this node has a stream."""
    last_message_at: dict[NodeName, float] = field(default_factory=dict)
    """When each connected peer last sent a message about pins."""
    suspects: frozenset[NodeName] = frozenset()
    """Members that may be dead."""
    last_request: int = 0
    stamps: StampClock = field(default_factory=StampClock)
    """The clock for the timestamps of pins; of two otherwise equal pins, the earlier one wins."""
    counters: ClaimCounters = field(default_factory=ClaimCounters)
    effects: list[Effect] = field(default_factory=list)

    @property
    def rank(self) -> Rank:
        """The rank of pins that are agreed on in the current view; in a merge, QUORATE wins."""
        return Rank.QUORATE if self.quorate else Rank.MINORITY

    @property
    def may_agree(self) -> bool:
        """Whether a primary may agree with its backup on pins in the current view."""
        return not self.is_strict or (self.quorate and not self.ties.get().may_lose_tie())

    def silence_timeout_s(self, peer: NodeName) -> float:
        """Return how long a claim waits for `peer` if that peer sends nothing."""
        is_suspected = peer in self.suspects or not self.is_connected(peer)
        return SUSPECTED_TIMEOUT_S if is_suspected else SILENT_TIMEOUT_S

    def is_connected(self, peer: NodeName) -> bool:
        """Return whether this node has a stream to `peer`, or is `peer` itself."""
        return peer in self.connected_peers or peer == self.name

    def next_request(self) -> int:
        """Return a request number that this node has not used since it started."""
        self.last_request += 1
        return self.last_request

    def send(self, peer: NodeName, message: PinMessage) -> None:
        """Queue `message` for `peer`, which may be this node."""
        self.effects.append(Send(peer, message))

    def announce(self, key: SessionKey, pin: Pin) -> None:
        """Announce `pin`, which is already in the store, to every peer."""
        self.effects.append(AppendToLog(key, pin))
