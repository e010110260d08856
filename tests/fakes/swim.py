"""Builders for tests of membership: members a, b, c … at 10.0.0.1, 10.0.0.2, 10.0.0.3 …"""

from random import Random
from typing import Any

from meshlb.core.membership.events import (
    DatagramReceived,
    Effect,
    MemberChanged,
    SendDatagram,
    SendStream,
    StreamOpened,
)
from meshlb.core.membership.members import Member
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.timings import LAN
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.wire.messages import MemberUpdate, Message
from meshlb.wire.versions import OUR_VERSIONS
from tests.fakes.collaborators import Serving

ALIVE, SUSPECT, DEAD, LEFT = MemberState


def address_of(name: str) -> Address:
    return Address(f"10.0.0.{ord(name[0]) - ord('a') + 1}", 7946)


def told(
    name: str, state: MemberState = ALIVE, incarnation: int = 1, /, **fields: Any
) -> MemberUpdate:
    """What somebody says of a member; by default what the member itself says."""
    defaults = {
        "name": NodeName(name),
        "address": address_of(name),
        "boot_id": BootId(ord(name[0])),
        "incarnation": incarnation,
        "state": state,
        "synced": False,
        "reporter": NodeName(name),
        "version_min": OUR_VERSIONS.lowest,
        "version_max": OUR_VERSIONS.highest,
        "features": int(OUR_VERSIONS.features),
    }
    return MemberUpdate(**{**defaults, **fields})


def member(name: str, state: MemberState = ALIVE, incarnation: int = 1, /, **fields: Any) -> Member:
    since = fields.pop("since", 0.0)
    return Member.from_update(told(name, state, incarnation, **fields), since)


def membership(name: str = "a", /, **fields: Any) -> Membership:
    """A machine that knows only itself."""
    defaults = {
        "name": NodeName(name),
        "address": address_of(name),
        "boot_id": BootId(ord(name[0])),
        "incarnation": 1,
        "timings": LAN,
        "rng": Random(1),
        "now": 0.0,
    }
    machine = Membership(**{**defaults, **fields})
    machine.ties.serving.bind(Serving())
    return machine


def open_stream(machine: Membership, peer: str, now: float = 0.0) -> list[Effect]:
    return machine.receive(StreamOpened(NodeName(peer)), now)


def state_of(machine: Membership, name: str) -> MemberState | None:
    return {known.name: known.state for known in machine.members()}.get(NodeName(name))


def sent_to(effects: list[Effect], peer: str) -> list[Message]:
    """All messages to `peer`, by datagram and by stream."""
    return [
        message
        for effect in effects
        if isinstance(effect, SendDatagram | SendStream) and effect.peer == peer
        for message in effect.messages
    ]


def only(kind: type, effects: list[Effect]) -> list[Any]:
    return [effect for effect in effects if isinstance(effect, kind)]


def tell(
    machine: Membership,
    sender: str,
    *messages: Message,
    now: float = 0.0,
    source: Address | None = None,
    boot_id: BootId | None = None,
) -> list[Effect]:
    """A datagram of `sender` with `messages`."""
    own = told(sender)
    event = DatagramReceived(own.name, source or own.address, messages, boot_id or own.boot_id)
    return machine.receive(event, now)


def knowing(*names: str, **fields: Any) -> Membership:
    """A machine `a` that has heard of each member from itself."""
    machine = membership(**fields)
    for name in names:
        tell(machine, name, told(name))
    return machine


def run(machine: Membership, until: float) -> list[Effect]:
    """Fire timers on time up to then; all effects."""
    effects: list[Effect] = []
    while (now := machine.next_deadline()) is not None and now <= until:
        effects += machine.handle_timer(now)
    return effects


def reasons(effects: list[Effect]) -> list[tuple[NodeName, str]]:
    """Whose state has changed, and why."""
    return [(change.member.name, change.reason) for change in only(MemberChanged, effects)]
