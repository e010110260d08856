"""The events that the membership state machine receives, and the effects that it returns.

`Membership` does no I/O. Its caller passes in events such as `DatagramReceived`, and performs
effects such as `SendDatagram`. A stream is the TCP connection between two members, and a boot id
identifies one start of a member's process.

Spec: protocol/spec/membership.md.
"""

import hashlib
from collections.abc import Collection
from typing import Final

from meshlb.core.majorities import majority_of
from meshlb.core.membership.members import Member
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.records import dataclass
from meshlb.wire.messages import Message
from meshlb.wire.refusal import Refusal

VIEW_ID_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class DatagramReceived:
    """A datagram has arrived; its `sender` and `boot_id` are authenticated.

    The caller also reports datagrams without messages about membership, because any packet from a
    member is a sign of life.
    """

    sender: NodeName
    source: Address
    messages: tuple[Message, ...]
    boot_id: BootId


@dataclass(frozen=True, slots=True)
class StreamReceived:
    """Messages from an authenticated stream; `messages` is empty if none is about membership."""

    sender: NodeName
    messages: tuple[Message, ...]


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """A stream to `peer` has opened; both ends get this event, whichever has dialled.

    A second event without a `StreamClosed` in between means that the stream was replaced.
    """

    peer: NodeName


@dataclass(frozen=True, slots=True)
class StreamClosed:
    """The stream to `peer` has closed: a reason to probe `peer`, but no proof of its death."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class Lagged:
    """The event loop has run `lag_s` late, so messages from peers may still be in a queue."""

    lag_s: float


Event = DatagramReceived | StreamReceived | StreamOpened | StreamClosed | Lagged


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Messages to encrypt for `peer` and to send to the address `to`; they may get lost."""

    to: Address
    peer: NodeName
    messages: tuple[Message, ...]


@dataclass(frozen=True, slots=True)
class SendStream:
    """Messages to send on the open stream to `peer`; drop them if it has closed meanwhile."""

    peer: NodeName
    messages: tuple[Message, ...]


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """A member has changed in the view; `previous_state` is None if it was never seen before.

    `reason` is the value of a `ReportOutcome`: joined, restarted, returned, updated, suspected,
    refuted, died or left. The caller keeps a stream to every ALIVE and SUSPECT member.
    """

    member: Member
    previous_state: MemberState | None
    reason: str


@dataclass(frozen=True, slots=True)
class ViewChanged:
    """The members that own slots (ranges of session keys), and whether this node has a quorum.

    The state machine that agrees on pins gets this effect as well.
    """

    owners: tuple[NodeName, ...]
    """The members that are ALIVE or SUSPECT, have the whole stick table (are synced) and are not
    `excused`, sorted by name."""
    view_id: int
    """A 64-bit hash of the names and boot ids of the owners and of the excused member."""
    quorate: bool
    """Whether this node's side of the cluster has the majority."""
    excused: NodeName | None = None
    """The member that is not an owner because it is sick and has resigned from its slots.

    There is at most one, so that a key's primary and backup (the two owners that agree on its pin)
    before and after the change have a member in common.
    """
    resigned_owner: NodeName | None = None
    """The owner that has resigned, if there are only two owners.

    It stays an owner, because agreeing on a pin takes both a primary and a backup.
    """
    other_side: frozenset[NodeName] = frozenset()
    """The members on the other side of a partial partition, which own no slots in this view.

    In such a partition, the members that lose a tie-break stand aside: they leave the majority.
    They are one side, and all others are the other side.
    """

    @classmethod
    def from_members(
        cls,
        members: Collection[Member],
        *,
        quorate: bool,
        voters: Collection[NodeName] = (),
        stands_aside: bool = False,
    ) -> ViewChanged:
        """Compute the owners and the view id from all known `members`.

        Args:
            voters: the members that count towards the quorum; empty until the cluster has any.
            stands_aside: whether this node has left the majority after a partial partition.
        """
        other_side = frozenset(
            m.name for m in members if m.stands_aside != stands_aside and m.is_live and m.synced
        )
        members = [m for m in members if m.name not in other_side]
        synced = sorted((m for m in members if m.is_live and m.synced), key=lambda m: m.name)

        # A member's term is odd while it has resigned.
        uses_terms = any(m.term for m in synced)
        resigned = [m.name for m in synced if m.has_resigned]
        # Two owners have to remain, as the primary and the backup of each key.
        excusable = (
            name
            for name in resigned
            if len(synced) > 2 and _is_majority_without(name, members, voters)
        )
        excused = next(excusable, None)

        digest = hashlib.blake2b(digest_size=VIEW_ID_BYTES)
        for member in synced:
            digest.update(member.name.encode() + b"\0" + member.boot_id.to_bytes(8, "big"))
            # The term is hashed so that a message which names the view id from before a
            # resignation (a `ViewMarker`) is not valid after it.
            term = member.term
            if member.name != excused and member.has_resigned:
                term -= 1  # The member is still an owner, so its resignation has no effect.
            if uses_terms and term:
                digest.update(b"\0" + term.to_bytes(2, "big"))

        owners = tuple(m.name for m in synced if m.name != excused)
        resigned_owner = resigned[0] if len(synced) == 2 and len(resigned) == 1 else None
        view_id = int.from_bytes(digest.digest(), "big")
        return cls(owners, view_id, quorate, excused, resigned_owner, other_side)


def _is_majority_without(
    name: NodeName, members: Collection[Member], voters: Collection[NodeName]
) -> bool:
    """Return whether the synced members and the witnesses are a majority even without `name`.

    Witnesses are members that only vote. If these are no majority, excusing `name` could make both
    sides of a partition quorate. Until there are voters, all members that have not left count.
    """
    electorate = voters or [m.name for m in members if m.state is not MemberState.LEFT]
    present = {m.name for m in members if m.is_live and (m.synced or m.is_witness)} - {name}
    return len(present.intersection(electorate)) >= majority_of(len(electorate))


@dataclass(frozen=True, slots=True)
class DialAddress:
    """A request to dial a seed or a member; it is repeated with backoff until a stream opens."""

    address: Address


@dataclass(frozen=True, slots=True)
class PeerRefused:
    """This node has refused `peer`, or `peer` this node, with NAME_TAKEN or CLUSTER_FULL."""

    peer: NodeName
    reason: Refusal


Effect = SendDatagram | SendStream | MemberChanged | ViewChanged | DialAddress | PeerRefused
