"""A mesh as those see it who tell the other members something: what they tell is kept."""

from collections.abc import Callable
from typing import Any

from meshlb.cluster.transport.broadcasts import Broadcasts, Receipt
from meshlb.core.fitness.checks import NO_DUTY, Check, Duty
from meshlb.core.membership.members import Member
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, Payload
from meshlb.wire.topics import Topic


def a_member(name: str, state: MemberState = MemberState.ALIVE, boot_id: int = 1) -> Member:
    place = Address("10.0.0.9", 7946)
    return Member(NodeName(name), place, BootId(boot_id), 1, state, True, NodeName(name), 0.0)


class FakeFitness:
    """The duties that members have given up, and what fails there, as a test says."""

    def __init__(self) -> None:
        self.duties: dict[str, Duty] = {}
        self.failures_elsewhere: dict[Check, list[str]] = {}
        self.offers: dict[Duty, Callable[[], bool]] = {}
        self.offer = self.offers.__setitem__

    def strained_members(self) -> set[str]:
        return set()

    def given_up(self, member: str) -> Duty:
        return self.duties.get(member, NO_DUTY)

    def failing_elsewhere(self, check: Check) -> list[str]:
        return self.failures_elsewhere.get(check, [])


class FakeMesh:
    """That of the first of some members; the others hear it when a test says so."""

    def __init__(self, *names: str) -> None:
        self.name = NodeName(names[0])
        self.view = [a_member(name) for name in names]
        self.deaf: set[NodeName] = set()
        self.told: list[tuple[Topic[Any], Payload, NodeName | None]] = []
        self.best_effort, self.fitness = self, FakeFitness()
        self._broadcasts = Broadcasts(
            lambda peer, message: None, lambda: (), is_refused=lambda topic: False
        )
        self.broadcasts, self.handle = self, self._broadcasts.handle

    def members(self) -> list[Member]:
        return self.view

    def proxies(self) -> list[Member]:
        return [member for member in self.view if member.is_live and not member.is_witness]

    def live_peers(self) -> dict[NodeName, BootId]:
        return {member.name: member.boot_id for member in self.view[1:] if member.is_live}

    def watch(
        self,
        *,
        opened: Callable[[NodeName], None],
        closed: Callable[[NodeName], None] = lambda peer: None,
    ) -> None:
        self.opened, self.closed = opened, closed

    def post[T](self, topic: Topic[T], *said: T, to: NodeName | None = None) -> None:
        self.told += [(topic, topic.pack(each), to) for each in said]

    def send_once[T](self, topic: Topic[T], said: T) -> None:
        self.post(topic, said)

    async def broadcast[T](self, topic: Topic[T], said: T, *, timeout_s: float = 2.0) -> Receipt:
        self.post(topic, said)
        heard = self.live_peers().keys() - self.deaf
        return Receipt(tuple(sorted(heard)), tuple(sorted(self.deaf)), ())

    def lose(self, *names: str) -> None:
        """Members die."""
        self.view = [member for member in self.view if member.name not in names]
        for name in names:
            self._broadcasts.on_member_gone(NodeName(name))

    def hear(self, sender: str, topic: Topic[Any], payload: bytes) -> None:
        """A member tells something, in whatever form."""
        said = Broadcast(BEST_EFFORT_NUMBER, topic.name, Payload(payload))
        self._broadcasts.receive(NodeName(sender), BootId(1), said)
