"""The member A, whose peers the test plays: nothing is answered unless the test does so."""

import random
from dataclasses import replace
from typing import Any

from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.ballots import COUNT_BITS, ZERO
from meshlb.core.consensus.events import (
    ChangeRequested,
    Effect,
    Event,
    FitnessChanged,
    MembersChanged,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    Send,
    WallClock,
)
from meshlb.core.consensus.list_planner import CHECK_EVERY_S
from meshlb.core.consensus.majority_watch import MINORITY_AT_START_S
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.values import (
    Prepare,
    Progress,
    RecordAnswer,
    Records,
    RecordsPull,
    ValueKey,
    ValuesMessage,
    Vote,
    Voter,
    VotersState,
)
from tests.fakes.voters import START_MS
from tests.sim.values.disk import Disk

A, B, C, D = map(NodeName, "abcd")
STORES = {NodeName(name): store for store, name in enumerate("abcdefgh", start=11)}
ORIGIN = 5
KEY = ValueKey(b"k")
VALUE = Value(b"v")


def voters_of(names: str) -> tuple[Voter, ...]:
    return tuple(Voter(name, STORES[name]) for name in map(NodeName, names))


def ballot_of(name: NodeName, count: int = 5) -> Ballot:
    return Ballot(1 << COUNT_BITS | count, STORES[name])


def progress_of(name: NodeName, changes: int = 0, floor: int = 0) -> Progress:
    return Progress(STORES[name], series=3, changes=changes, number=1, floor=floor)


def state_of(name: NodeName, names: str = "abc", **differences: Any) -> VotersState:
    """Return what a healthy member says under the first list, which has the voters `names`."""
    state = VotersState(1, ORIGIN, voters_of(names), STORES[name], True, progress=progress_of(name))
    return replace(state, **differences)


class ScriptedMember:
    """A member that has met all `voters` of the first list, and compared its records with them.

    Attributes:
        effects: all that it has asked for since then, except for what the test has taken.
    """

    def __init__(self, voters: str = "abc", **options: Any) -> None:
        self.disk = Disk()
        self.now = 0.0
        self.effects: list[Effect] = []
        self._voters = voters
        before = LocalMember(self.disk, random.Random(1), A)
        before.state.store = STORES[A]
        before.state.number = 1
        before.state.origin = ORIGIN
        before.state.voters = voters_of(voters)
        before.save()
        self.agreement = Agreement(A, self.disk, self.disk, random.Random(2), **options)
        self.tell(WallClock(START_MS, self.now))
        self.sees(voters)
        for name in voters.replace(A, ""):
            self.meet(NodeName(name))
        self.compare()
        self.run(1.0)
        self.effects.clear()

    # What happens to the member

    def tell(self, event: Event) -> None:
        self._carry(self.agreement.receive(event, self.now))

    def hear(self, sender: NodeName, *messages: ValuesMessage) -> None:
        self.tell(PeerMessages(sender, messages))

    def sees(self, live: str, *, has_majority: bool = True, witnesses: str = "") -> None:
        self.tell(MembersChanged(_names(live), 3, False, has_majority, {}, _names(witnesses)))

    def unfit(self, names: str) -> None:
        self.tell(FitnessChanged(_names(names)))

    def meet(self, peer: NodeName, **differences: Any) -> None:
        """Open a new stream, on which the peer sends its state."""
        self.tell(PeerConnected(peer))
        self.hear(peer, state_of(peer, self._voters, **differences))

    def isolate(self) -> None:
        """Close all streams, and wait until the member knows that it is alone."""
        for name in self._voters.replace(A, ""):
            self.tell(PeerLost(NodeName(name)))
        self.sees(A, has_majority=False)
        self.run(MINORITY_AT_START_S + CHECK_EVERY_S)

    def abstain(self, reason: str = "no room", *, takes_records: bool = True) -> None:
        self._carry(self.agreement.abstain(reason, self.now, takes_records=takes_records))

    def compare(self) -> str:
        """Answer each request for newer records with none; return the voters that were asked."""
        asked = ""
        while pulls := self.sends(RecordsPull):
            for pull in pulls:
                asked += pull.peer
                self.hear(pull.peer, Records(pull.message.request, None, ()))
        return asked

    def promise(self, voter: NodeName) -> None:
        """Answer the latest Prepare as a voter that knows nothing of the key."""
        request = self.sent(Prepare)[-1].request
        self.hear(voter, RecordAnswer(request, Vote.DONE, ZERO, ZERO, None, ()))

    def read(self) -> None:
        self.tell(ChangeRequested(1, KEY, lambda old: (old, old)))

    def write(self, value: Value | None = VALUE) -> None:
        self.tell(ChangeRequested(2, KEY, lambda old: (value, old)))

    def run(self, seconds: float) -> None:
        """Let time pass, in which the disk writes, and each timer fires at its very deadline."""
        end = self.now + seconds
        while (due_at := self.agreement.next_deadline()) <= end:
            self.now = max(self.now, due_at)
            self._carry(self.agreement.handle_timer(self.now))
            self.disk.commit()
            assert self.agreement.next_deadline() > self.now, "a timer is still due after it fired"
        self.now = end

    def _carry(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, OwnVote):
                self.tell(effect)
            else:
                self.effects.append(effect)

    # What it has done; each call removes its result from `effects`

    def take[T](self, kind: type[T]) -> list[T]:
        taken = [each for each in self.effects if isinstance(each, kind)]
        self.effects = [each for each in self.effects if not isinstance(each, kind)]
        return taken

    def sends(self, kind: type) -> list[Send]:
        sends = self.take(Send)
        self.effects += [each for each in sends if not isinstance(each.message, kind)]
        return [each for each in sends if isinstance(each.message, kind)]

    def sent[T](self, kind: type[T]) -> list[T]:
        return [each.message for each in self.sends(kind)]

    def receivers(self, kind: type) -> str:
        return "".join(each.peer for each in self.sends(kind))


def _names(letters: str) -> frozenset[NodeName]:
    return frozenset(map(NodeName, letters))
