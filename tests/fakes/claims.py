"""One claim machine in a cluster of names, for transcripts: what it is told, what it answers."""

from collections.abc import Iterable

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.claim_machine import ClaimMachine
from meshlb.core.pins.events import (
    AppendToLog,
    ClaimDone,
    ClaimStarted,
    Effect,
    Event,
    PeerCaughtUp,
    PeerConnected,
    PeerMessages,
    PinMessage,
    Send,
)
from meshlb.core.pins.pin import Pin, Proposal, claim_from_proposal, record_from_pin
from meshlb.core.pins.slots import SLOTS, SlotMap
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.wire.messages import (
    ClaimAnswer,
    PinRecord,
    Replicate,
    ReplicateAnswer,
    Verdict,
    ViewMarker,
)
from tests.failures import the_only
from tests.fakes.collaborators import FixedTies
from tests.fakes.pins import NOW, DictStore, a_key

ME, B, C = NodeName("me"), NodeName("node-b"), NodeName("node-c")
OWNERS = (ME, B, C)
VIEW_ID = 1


def key_held_by(
    primary: NodeName,
    backup: NodeName | None,
    *,
    owners: tuple[NodeName, ...] = OWNERS,
    nth: int = 0,
) -> SessionKey:
    """A key with these holders."""
    slots = SlotMap(owners)
    slots = [
        slot for slot in range(SLOTS) if slots.primary_and_backup_of_slot(slot) == (primary, backup)
    ]
    return a_key(slot=slots[nth])


class Stage:
    """The machine of `ME`; each method tells it something and gives what it does then."""

    def __init__(
        self,
        *,
        name: NodeName = ME,
        peers: Iterable[NodeName] = (B, C),
        owners: Iterable[NodeName] = OWNERS,
        has_markers: bool = True,
        is_strict: bool = False,
    ) -> None:
        self.now = NOW
        self.store = DictStore()
        self.machine = ClaimMachine(name, self.store, is_strict=is_strict)
        self.machine.ties.bind(FixedTies(may_lose=False))
        for peer in peers:
            self.connect(peer)
        self.enter(owners, has_markers=has_markers)

    def connect(self, peer: NodeName, *, has_diverged: bool = False) -> list[Effect]:
        effects = self.tell(PeerConnected(peer, BootId(1), has_diverged))
        return effects + self.tell(PeerCaughtUp(peer))

    def tell(self, event: Event) -> list[Effect]:
        return self.machine.receive(event, self.now)

    def enter(
        self,
        owners: Iterable[NodeName],
        *,
        view_id: int = VIEW_ID,
        is_quorate: bool = True,
        has_markers: bool = True,
    ) -> list[Effect]:
        owners = tuple(owners)
        effects = self.tell(ViewChanged(owners, view_id, quorate=is_quorate))
        for peer in owners if has_markers else ():
            if peer != ME:
                effects += self.hear(peer, ViewMarker(view_id))
        return effects

    def hear(self, peer: NodeName, message: PinMessage) -> list[Effect]:
        return self.tell(PeerMessages(peer, (message,)))

    def start(self, proposal: Proposal, *, token: int = 1) -> list[Effect]:
        return self.tell(ClaimStarted(token, proposal))

    def claimed_by(
        self, peer: NodeName, proposal: Proposal, *, request: int = 9, is_hedged: bool = False
    ) -> list[Effect]:
        return self.hear(peer, claim_from_proposal(proposal, request=request, is_hedged=is_hedged))

    def asked_to_hold(self, primary: NodeName, key: SessionKey, pin: Pin) -> list[Effect]:
        return self.hear(primary, Replicate(5, VIEW_ID, record_from_pin(key, pin, now=self.now)))

    def wait(self, seconds: float) -> list[Effect]:
        """Time passes; every timer rings when it is due."""
        until, effects = self.now + seconds, list[Effect]()
        # The sum of a time and a delay is not always what adding up in milliseconds gives.
        while (deadline := self.machine.next_deadline()) is not None and deadline <= until + 1e-6:
            self.now = max(self.now, deadline)
            effects += self.machine.handle_timer(self.now)
        self.now = max(self.now, until)
        return effects


def sent(effects: list[Effect]) -> list[tuple[NodeName, PinMessage]]:
    """Who was sent what."""
    return [(effect.peer, effect.message) for effect in effects if isinstance(effect, Send)]


def the_answer(effects: list[Effect]) -> tuple[NodeName, Verdict, PinRecord | None]:
    """The only answer to a claim or a replication among `effects`."""
    answers = [
        (peer, message.verdict, message.pin)
        for peer, message in sent(effects)
        if isinstance(message, ClaimAnswer | ReplicateAnswer)
    ]
    return the_only("answer", answers)


def the_done(effects: list[Effect]) -> ClaimDone:
    """The only claim that has ended."""
    return the_only("ended claim", (each for each in effects if isinstance(each, ClaimDone)))


def the_replicate(effects: list[Effect]) -> tuple[NodeName, Replicate]:
    """The only pin that a backup is asked to hold."""
    requests = [
        (peer, message) for peer, message in sent(effects) if isinstance(message, Replicate)
    ]
    return the_only("request to a backup", requests)


def announced(effects: list[Effect]) -> list[tuple[SessionKey, str, int]]:
    """Key, backend and rank of what everybody is told."""
    return [
        (effect.key, effect.pin.backend, effect.pin.rank)
        for effect in effects
        if isinstance(effect, AppendToLog)
    ]
