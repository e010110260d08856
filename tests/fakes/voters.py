"""Members that agree on values in one thread; each message arrives at once."""

import random
from collections import defaultdict, deque
from collections.abc import Mapping
from itertools import permutations
from typing import Any, Literal

from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    Effect,
    Event,
    MembersChanged,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    Send,
    VotersChanged,
    WallClock,
)
from meshlb.core.consensus.list_planner import CHECK_EVERY_S
from meshlb.core.consensus.majority_watch import MINORITY_AFTER_S
from meshlb.core.consensus.value import Change, Value
from meshlb.model import NodeName
from meshlb.wire.values import ValuesMessage
from tests.sim.values.disk import Disk

START_MS = 1_800_000_000_000
"""The wall clock when `Cluster.now` is 0."""

PENDING = "no answer yet"


class Cluster:
    """A new cluster of members whose names are letters, after it has chosen its voters.

    Attributes:
        deaf: members whose incoming messages are lost, although their streams stay open.
        effects: all effects other than messages, with the member of each.
        lists: each list of voters that member a has adopted, as the letters of their names.
    """

    def __init__(
        self,
        names: str,
        *,
        zones: Mapping[str, str] = {},
        witnesses: str = "",
        mode: Literal["available", "strict"] = "available",
    ) -> None:
        self.disks: dict[NodeName, Disk] = {}
        self.members: dict[NodeName, Agreement] = {}
        self.sent: list[ValuesMessage] = []
        self.effects: list[tuple[NodeName, Effect]] = []
        self._peers_awaiting_state = defaultdict[NodeName, deque[Effect]](deque)
        self.deaf = ""
        self.now = 0.0
        self.zones, self._witnesses, self._founders = zones, witnesses, len(names)
        self._mode, self._minority, self._token = mode, "", 1_000
        self.start(names)
        self.run(10.0)
        self.sent.clear()

    # What happens to members

    def start(self, names: str) -> None:
        """Start members, with the disks that they had before, and connect them to all others."""
        for name in map(NodeName, names):
            disk, rng = self.disks.setdefault(name, Disk()), random.Random(f"{name} {self.now}")
            self.members[name] = Agreement(name, disk, disk, rng, mode=self._mode)
            self.tell(name, WallClock(self.wall_ms, self.now))
        self._connect([pair for pair in permutations(self.members, 2) if {*pair} & {*names}])

    def stop(self, name: str) -> None:
        self.disks[NodeName(name)].commit()
        del self.members[NodeName(name)]
        for other in self.members:
            self.tell(other, PeerLost(NodeName(name)))
        self._tell_who_lives()

    def cut_off(self, minority: str) -> None:
        """Separate some members from the majority, and wait until they know that they are alone."""
        self._minority = minority
        for name, peer in self._across_the_cut():
            self.tell(name, PeerLost(peer))
        self._tell_who_lives()
        self.run(MINORITY_AFTER_S + CHECK_EVERY_S)

    def heal(self) -> None:
        pairs, self._minority = self._across_the_cut(), ""
        self._connect(pairs)

    def _across_the_cut(self) -> list[tuple[NodeName, NodeName]]:
        return [pair for pair in permutations(self.members, 2) if not self._are_together(*pair)]

    def _are_together(self, name: str, peer: str) -> bool:
        return (name in self._minority) == (peer in self._minority)

    def _connect(self, pairs: list[tuple[NodeName, NodeName]]) -> None:
        self._tell_who_lives()
        for name, peer in pairs:  # Both ends know of a stream before a message arrives.
            if self._are_together(name, peer):
                self._peers_awaiting_state[name] += self.members[name].receive(
                    PeerConnected(peer), self.now
                )
        for name, _ in pairs:
            self.carry(name, [])

    def _tell_who_lives(self) -> None:
        for me in self.members:
            live = frozenset(name for name in self.members if self._are_together(me, name))
            zones = {NodeName(name): zone for name, zone in self.zones.items() if name in live}
            witnesses, is_most = live.intersection(self._witnesses), me not in self._minority
            self.tell(me, MembersChanged(live, self._founders, True, is_most, zones, witnesses))

    # What clients do

    def begin(self, name: str, key: bytes, change: Change[Any], **options: Any) -> int:
        """Ask a member for a change; return the token for `answer`."""
        token = self._token = self._token + 1
        self.tell(NodeName(name), ChangeRequested(token, key, change, **options))
        return token

    def answer(self, token: int) -> Any:
        """The answer to a change, the text of its error, or `PENDING`."""
        for _, effect in self.effects:
            if isinstance(effect, ChangeDone | ChangeFailed) and effect.token == token:
                return effect.answer if isinstance(effect, ChangeDone) else str(effect.error)
        return PENDING

    def put(self, name: str, key: bytes, value: Value | None) -> Any:
        """Replace a value, without any time passing; the answer is the value before."""
        return self.answer(self.begin(name, key, lambda old: (value, old)))

    def read(self, name: str, key: bytes) -> Any:
        """Read a value, without any time passing."""
        return self.answer(self.begin(name, key, lambda old: (old, old)))

    # What has happened

    def all[T](self, kind: type[T]) -> list[T]:
        """All effects or messages of a kind."""
        seen = [*self.sent, *(effect for _, effect in self.effects)]
        return [each for each in seen if isinstance(each, kind)]

    @property
    def lists(self) -> list[str]:
        return [
            "".join(voter.name for voter in effect.voters)
            for name, effect in self.effects
            if name == "a" and isinstance(effect, VotersChanged)
        ]

    def stored(self, key: bytes) -> dict[str, Value | None]:
        """The value in each record of `key` on a disk; None is a deletion."""
        records = {name: disk.get(key) for name, disk in self.disks.items()}
        return {name: record.value for name, record in records.items() if record is not None}

    # Time and messages

    @property
    def wall_ms(self) -> int:
        return START_MS + round(1_000 * self.now)

    def run(self, seconds: float, *, step_s: float = 0.5) -> None:
        """Let time pass, in which disks write and timers fire."""
        for _ in range(round(seconds / step_s)):
            self.now += step_s
            for name, member in self.members.items():
                self.disks[name].commit()
                if member.next_deadline() <= self.now:
                    self.carry(name, member.handle_timer(self.now))

    def tell(self, name: NodeName, event: Event) -> None:
        self.carry(name, self.members[name].receive(event, self.now))

    def carry(self, name: NodeName, effects: list[Effect]) -> None:
        """Carry out a member's effects, after its earlier ones: a stream keeps its order."""
        untold = self._peers_awaiting_state[name]
        untold += effects
        while untold:
            effect = untold.popleft()
            if isinstance(effect, OwnVote):
                self.tell(name, effect)
            elif not isinstance(effect, Send):
                self.effects.append((name, effect))
            elif effect.peer in self.members and self._are_together(name, effect.peer):
                self.sent.append(effect.message)
                if effect.peer not in self.deaf:
                    self.tell(effect.peer, PeerMessages(name, (effect.message,)))
