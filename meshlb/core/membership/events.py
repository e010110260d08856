"""The events that membership receives, and the effects that it asks for.

`Membership` does no I/O. Its caller (the *carrier*) passes in events such as `DatagramReceived`,
and performs effects such as `SendDatagram`. A *stream* is the TCP connection between two members.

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
from meshlb.wire.versions import Feature

VIEW_ID_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class DatagramReceived:
    """An authenticated datagram; its seal vouches for `sender` and `boot_id`.

    The carrier also reports datagrams without messages about membership, because any packet of a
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
    """A new stream to `peer`, whichever side has dialled; both ends get this event.

    A second event without a `StreamClosed` in between means that the stream was replaced.
    """

    peer: NodeName


@dataclass(frozen=True, slots=True)
class StreamClosed:
    """The end of the stream to `peer`: a reason to probe `peer`, but no proof of its death."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class Lagged:
    """A delay of the event loop by `lag_s`; messages of others may still be in a queue."""

    lag_s: float


Event = DatagramReceived | StreamReceived | StreamOpened | StreamClosed | Lagged


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Messages to seal for `peer` and to send to `to`; they may get lost."""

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
    """A change of `member` in the view; `previous_state` is None if it was never seen before.

    `reason` is the value of a `ReportOutcome`: joined, restarted, returned, updated, suspected,
    refuted, died or left. The carrier keeps a stream to every ALIVE and SUSPECT member.
    """

    member: Member
    previous_state: MemberState | None
    reason: str


@dataclass(frozen=True, slots=True)
class ViewChanged:
    """The members that own slots: ALIVE or SUSPECT, synced and not excused, sorted by name.

    `view_id` is a 64-bit hash of their names and boot ids; `quorate` says whether this side has the
    majority. The agreement on pins gets this effect as well.
    """

    owners: tuple[NodeName, ...]
    view_id: int
    quorate: bool
    excused: NodeName | None = None
    """The member that is not an owner because it is sick and has *resigned* its slots. There is at
    most one, so that a key's primary and backup before and after the change have a member in
    common."""
    resigned_owner: NodeName | None = None
    """The owner that has resigned, if there are only two. It stays, as an agreed pin needs both."""
    other_side: frozenset[NodeName] = frozenset()
    """The members on the other side of a broken tie, which own no slots in this view."""

    @classmethod
    def to(
        cls,
        members: Collection[Member],
        *,
        quorate: bool,
        voters: Collection[NodeName] = (),
        stands_aside: bool = False,
    ) -> "ViewChanged":
        """Return the effect that reports these members; `stands_aside` is about this node."""
        other_side = frozenset(
            m.name for m in members if m.stands_aside != stands_aside and m.is_live and m.synced
        )
        members = [m for m in members if m.name not in other_side]
        synced = sorted((m for m in members if m.is_live and m.synced), key=lambda m: m.name)
        has_terms = any(m.term for m in synced) and all(
            Feature.RESIGNING in m.versions.features for m in synced
        )
        sick = [m.name for m in synced if has_terms and m.has_resigned]
        spared = (name for name in sick if len(synced) > 2 and _is_spare(name, members, voters))
        excused = next(spared, None)
        digest = hashlib.blake2b(digest_size=VIEW_ID_BYTES)
        for member in synced:
            digest.update(member.name.encode() + b"\0" + member.boot_id.to_bytes(8, "big"))
            # With the term, markers from before a resignation are not valid after it.
            term = member.term if member.name == excused else member.term - member.has_resigned
            if has_terms and term:
                digest.update(b"\0" + term.to_bytes(2, "big"))
        owners = tuple(m.name for m in synced if m.name != excused)
        resigned_owner = sick[0] if len(synced) == 2 and len(sick) == 1 else None
        view_id = int.from_bytes(digest.digest(), "big")
        return cls(owners, view_id, quorate, excused, resigned_owner, other_side)


def _is_spare(name: NodeName, members: Collection[Member], voters: Collection[NodeName]) -> bool:
    """Return whether the others are a majority; if not, `name` could make two sides quorate."""
    counted = voters or [m.name for m in members if m.state is not MemberState.LEFT]
    present = {m.name for m in members if m.is_live and (m.synced or m.is_witness)} - {name}
    return len(present.intersection(counted)) >= majority_of(len(counted))


@dataclass(frozen=True, slots=True)
class Contact:
    """An address to dial, of a seed or a dead member; it is repeated forever with backoff."""

    address: Address


@dataclass(frozen=True, slots=True)
class PeerRefused:
    """A refusal by this node or by `peer`: NAME_TAKEN or CLUSTER_FULL."""

    peer: NodeName
    reason: Refusal


Effect = SendDatagram | SendStream | MemberChanged | ViewChanged | Contact | PeerRefused
