"""The `Electorate` of one member, whose peers and clock the test plays.

Members have names of one letter, and the code of that letter is the number of their store.
"""

import random
from dataclasses import replace
from typing import Any, NamedTuple

import msgpack

from meshlb.core.consensus.acceptor import NEXT_LIST_KEY, Acceptor
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.events import MembersChanged, Send
from meshlb.core.consensus.list_planner import ListPlanner
from meshlb.core.consensus.majority_watch import MajorityWatch
from meshlb.core.consensus.restores import RestoreCheck
from meshlb.core.consensus.state import OUTDATED, LocalMember, VoteState
from meshlb.model import NodeName
from meshlb.wire.values import Voter, VotersState
from tests.sim.values.disk import Disk

NUMBER, ORIGIN, ANCESTOR = 5, 70, 60
"""The list with which an `Elector` starts."""

STEP_S = 0.25


def voters_of(names: str) -> tuple[Voter, ...]:
    """Return a list of voters, in which a capital letter stands for an outdated voter."""
    return tuple(
        Voter(NodeName(name.lower()), ord(name.lower()) | (OUTDATED if name.isupper() else 0))
        for name in names
    )


class Proposal(NamedTuple):
    """A proposed list; the defaults are those of an ordinary next list."""

    voters: tuple[Voter, ...]
    number: int = NUMBER + 1
    origin: int = ORIGIN
    marks: int = 0
    register: bytes = NEXT_LIST_KEY

    def packed(self) -> bytes:
        return msgpack.packb((self.number, self.origin, self.voters, self.marks))


class Elector:
    """The member `a`. It is in the majority, and it and its `peers` are whole."""

    def __init__(self, voters: str = "abc", peers: str = "bc", **state: Any) -> None:
        self.now = 100.0
        self.disk = Disk()
        self.member = LocalMember(self.disk, random.Random(1), NodeName("a"))
        usual = VoteState(ord("a"))
        if voters:
            usual = VoteState(ord("a"), NUMBER, ORIGIN, voters_of(voters), is_whole=True)
            usual.ancestors = (ANCESTOR,)
        self.state = self.member.state = replace(usual, **state)
        self.acceptor = Acceptor(self.disk, self.member)
        restores = RestoreCheck(self.member, is_flushed_late=False)
        self.majority = MajorityWatch(
            self.member, self.acceptor, on_paused=lambda: self.planner.forget_unresponsive()
        )
        self.electorate = Electorate(
            self.member,
            self.acceptor,
            restores,
            self.majority,
            on_adopted=lambda: self.planner.forget_plan(),
        )
        self.planner: ListPlanner = ListPlanner(self.member, self.electorate, self.majority)
        self._members = MembersChanged(frozenset("a"), 3, may_found=False, has_majority=True)
        self.see()
        self.meet(peers)

    def see(self, **changes: Any) -> None:
        """Change what membership reports."""
        self._members = replace(self._members, **changes)
        self.electorate.on_members_changed(self._members)
        self.planner.check_soon(self.now)

    def state_of(self, peer: str, **changes: Any) -> VotersState:
        """Return the state of a whole peer with this member's list, apart from `changes`."""
        mine = self.state
        usual = VotersState(mine.number, mine.origin, mine.voters, ord(peer), is_whole=True)
        return replace(usual, **changes)

    def hear(self, peer: str, **changes: Any) -> bool:
        """Receive the state of `peer`; return whether its list was adopted."""
        return self.electorate.on_peer_state(NodeName(peer), self.state_of(peer, **changes))

    def meet(self, peers: str, **changes: Any) -> None:
        """Connect live peers, receive their states, and drop the effects."""
        for peer in peers:
            self.see(live=self._members.live | {peer})
            self.electorate.on_peer_connected(NodeName(peer))
            self.hear(peer, **changes)
        self.member.effects.clear()

    def told(self) -> str:
        """Return the peers that were sent this member's state since the last call."""
        effects, self.member.effects = self.member.effects, []
        return "".join(effect.peer for effect in effects if isinstance(effect, Send))

    def proven(self) -> str:
        return "".join(sorted(self.electorate.proven.proven))

    def is_alone(self, after_s: float = 0.0) -> bool:
        """Let time pass without a pause of the process."""
        for _ in range(round(after_s / STEP_S)):
            self.majority.is_in_minority(self.now)
            self.now += STEP_S
        return self.majority.is_in_minority(self.now)

    def lose_majority(self, for_s: float) -> None:
        self.see(has_majority=False)
        self.is_alone(for_s)

    def is_short(self, after_s: float = 0.0) -> bool:
        self.now += after_s
        return self.majority.is_short_of_votes(len(self.electorate.voting_peers), self.now)

    def proposal(self, after_s: float = 0.0) -> Proposal | None:
        self.now += after_s
        wanted = self.planner.list_to_propose(self.now)
        if wanted is None:
            return None
        number, origin, voters, marks = msgpack.unpackb(wanted.encoded_list.data, use_list=False)
        return Proposal(voters, number, origin, marks, wanted.key)
