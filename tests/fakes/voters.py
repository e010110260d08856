"""Members that agree on values in one thread; each message arrives at once."""

import random
from collections.abc import Mapping
from itertools import permutations

from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import (
    ChangeDone,
    Effect,
    Event,
    MembersChanged,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    Send,
    StraysOffered,
    VotersChanged,
)
from meshlb.model import NodeName
from meshlb.wire.values import ValuesMessage
from tests.sim.values.disk import Disk


class Cluster:
    """A new cluster of members whose names are letters, after it has chosen its voters.

    Attributes:
        lists: each list of voters that member a has adopted, as the letters of their names.
    """

    def __init__(self, names: str, *, zones: Mapping[str, str] = {}, witnesses: str = "") -> None:
        self.disks: dict[NodeName, Disk] = {}
        self.members: dict[NodeName, Agreement] = {}
        self.sent: list[ValuesMessage] = []
        self.done: list[ChangeDone] = []
        self.lists: list[str] = []
        self.offers: list[StraysOffered] = []
        self.now = 0.0
        self.zones, self._witnesses, self._founders = zones, witnesses, len(names)
        self.start(names)
        self.run(10.0)
        self.sent.clear()

    def start(self, names: str) -> None:
        """Start members, with the disks that they had before, and connect them to all others."""
        for name in map(NodeName, names):
            disk = self.disks.setdefault(name, Disk())
            self.members[name] = Agreement(name, disk, disk, random.Random(f"{name} {self.now}"))
        self._tell_who_lives()
        greetings = [  # Both ends know of a stream before a message arrives.
            (name, self.members[name].receive(PeerConnected(peer), self.now))
            for name, peer in permutations(self.members, 2)
            if name in names or peer in names
        ]
        for name, effects in greetings:
            self.carry(name, effects)

    def stop(self, name: str) -> None:
        self.disks[NodeName(name)].commit()
        del self.members[NodeName(name)]
        for other in self.members:
            self.tell(other, PeerLost(NodeName(name)))
        self._tell_who_lives()

    def _tell_who_lives(self) -> None:
        live = frozenset(self.members)
        zones = {NodeName(name): zone for name, zone in self.zones.items() if name in live}
        witnesses = live.intersection(self._witnesses)
        for name in self.members:
            self.tell(name, MembersChanged(live, self._founders, True, True, zones, witnesses))

    def run(self, seconds: float, *, step_s: float = 0.5) -> None:
        for _ in range(round(seconds / step_s)):
            self.now += step_s
            for name, member in self.members.items():
                self.carry(name, member.handle_timer(self.now))

    def tell(self, name: NodeName, event: Event) -> None:
        self.carry(name, self.members[name].receive(event, self.now))

    def carry(self, name: NodeName, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send) and effect.peer in self.members:
                self.sent.append(effect.message)
                self.tell(effect.peer, PeerMessages(name, (effect.message,)))
            elif isinstance(effect, OwnVote):
                self.tell(name, effect)
            elif isinstance(effect, ChangeDone):
                self.done.append(effect)
            elif isinstance(effect, StraysOffered):
                self.offers.append(effect)
            elif isinstance(effect, VotersChanged) and name == "a":
                self.lists.append("".join(voter.name for voter in effect.voters))
