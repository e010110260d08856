"""Collects the answers of members to this node's queries, and waits for them.

A `Survey` suits answers that are at hand, and an `Inquiry` those that need a check, such as a probe
of a backend.
"""

import math
import random
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, Generic, NamedTuple, TypeVar

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.model import MemberState, NodeName
from meshlb.net import own_time
from meshlb.net.containment import Contained
from meshlb.wire.messages import Payload
from meshlb.wire.topics import PayloadCodec, Topic
from meshlb.wire.versions import Feature

ANSWER_S_MAX: Final = 1.0
"""How long a node may take to answer a broadcast; then it is missing from the result."""

FAULTS_BYTES_MAX: Final = 12_000
FAULT_CHARACTERS_MAX: Final = 1_000
"""Limits for the error messages about a configuration file, so that they fit a payload."""

SILENT: Final = "it does not answer"

QUERIES_MAX: Final = 64
"""How many queries of an `Inquiry` a node works on at a time; it ignores others."""

REPEAT_S: Final = 0.25
"""How often a query is repeated: a node that is starting, or has lost its stream, misses it."""

POLL_S: Final = 0.01

Q = TypeVar("Q")
A = TypeVar("A")


def query_number() -> int:
    """Return a random number, so that a late answer to this node's previous process is ignored."""
    return random.getrandbits(62)


def shortened(
    faults: Iterable[str], more: str = "… and more; `meshlb check` on that node lists all errors"
) -> tuple[str, ...]:
    """Return as many of the faults as fit a payload, and `more` in place of the rest."""
    kept: list[str] = []
    room = FAULTS_BYTES_MAX
    for fault in (each[:FAULT_CHARACTERS_MAX] for each in faults):
        size = len(fault.encode(errors="replace")) + 8
        if size > room:
            return (*kept, more)
        kept.append(fault)
        room -= size
    return tuple(kept)


class Survey(Generic[A]):
    """Collects answers: `open` maps the id of each pending query to its answers by node."""

    def __init__(self) -> None:
        self.open: dict[Hashable, dict[NodeName, A]] = {}

    @contextmanager
    def collecting(self, key: Hashable) -> Iterator[dict[NodeName, A]]:
        """Open a query, and yield the map in which its answers arrive."""
        try:
            yield self.open.setdefault(key, {})
        finally:
            del self.open[key]

    def answers_to(self, key: Hashable) -> dict[NodeName, A]:
        """Return the map for the answers to a query; nobody reads it if they are late."""
        return self.open.get(key, {})

    async def ask(
        self, mesh: Mesh, topic: Topic[Q], numbered: Callable[[int], Q]
    ) -> dict[NodeName, A]:
        """Broadcast a query that the other nodes answer before they acknowledge it."""
        with self.collecting(number := query_number()) as answers:
            await mesh.broadcasts.broadcast(topic, numbered(number), timeout_s=ANSWER_S_MAX)
        return answers


class Waiter:
    """Waits for a condition that depends on other members."""

    def __init__(self) -> None:
        self._woken = trio.Event()

    def wake(self) -> None:
        """Make the waiting tasks check their conditions."""
        self._woken.set()
        self._woken = trio.Event()

    async def until(
        self, is_done: Callable[[], bool], *, timeout_s: float = math.inf, poll_s: float = math.inf
    ) -> bool:
        """Check `is_done` after each `wake` and each `poll_s`; return whether it held in time.

        This node's own delays do not use up `timeout_s`.
        """
        with own_time.move_on_after(timeout_s):
            while True:
                woken = self._woken  # `is_done` itself may cause a `wake`.
                if is_done():
                    return True
                with trio.move_on_after(poll_s):
                    await woken.wait()
        return is_done()


def unreachable_nodes(mesh: Mesh) -> dict[NodeName, str]:
    """Return the nodes that are out of contact, with the reasons.

    A dead member is among them, because it may be serving clients behind a partition.
    """
    known = {member.name for member in mesh.members()}
    found = dict.fromkeys(mesh.membership.voters - known, "it has not been seen since the start")
    reasons = {MemberState.SUSPECT: SILENT, MemberState.DEAD: "it is dead"}
    return found | {m.name: reasons[m.state] for m in mesh.proxies() if m.state in reasons}


class InquiryResult(NamedTuple, Generic[A]):
    """The nodes that answered, the `missing` ones with the reasons, and those too old to ask."""

    answers: dict[NodeName, A]
    missing: dict[NodeName, str]
    older: tuple[NodeName, ...]


class Inquiry(Generic[Q, A]):
    """One kind of query, which each node answers by a check that begins when it is asked."""

    def __init__(
        self,
        mesh: Mesh,
        name: str,
        query: type[Q],
        answer: type[A],
        check: Callable[[Q], Awaitable[A]],
        *,
        feature: Feature = Feature.CONFIRM,
        with_witnesses: bool = False,
        in_lockdown: bool = False,
        refusal: Callable[[], A] | None = None,
    ) -> None:
        """Collect the queries of other members; `run` answers them with `check`.

        Only members with `feature` are asked. While stolen secrets are being replaced (lockdown),
        this node asks nobody and answers with `refusal()`, unless `in_lockdown` is set.
        """
        assert in_lockdown == (refusal is None), f"{name}: give either `in_lockdown` or `refusal`"
        self._refusal = refusal
        self._feature = feature
        self._with_witnesses = with_witnesses
        self._mesh = mesh
        self._check = check
        self._survey = Survey[A]()
        self._query = PayloadCodec(query)
        self._answer = PayloadCodec(answer)
        self._query_topic = Topic(f"{name}-survey", tuple[int, Payload], in_lockdown=True)
        self._answer_topic = Topic(f"{name}-report", tuple[int, Payload], in_lockdown=True)
        self._checking: set[tuple[NodeName, int]] = set()
        self._queue, self._queued = trio.open_memory_channel[tuple[NodeName, int, Q]](QUERIES_MAX)
        mesh.broadcasts.handle(self._query_topic, self._receive_query)
        mesh.broadcasts.handle(self._answer_topic, self._receive_answer)

    async def run(self) -> None:
        """Answer until cancelled."""

        async def answer(sender: NodeName, number: int, query: Q) -> None:
            with Contained("messages between members"):
                found = self._answer.pack(await self._own_answer(query))
                self._mesh.best_effort.post(self._answer_topic, (number, found), to=sender)
            self._checking.remove((sender, number))

        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(answer, *await self._queued.receive())

    async def ask(
        self, query: Q, *, timeout_s: float, ignored: Collection[str] = ()
    ) -> InquiryResult[A]:
        """Ask all nodes. Suspect, dead, older and `ignored` ones are left out."""
        mesh = self._mesh
        older = tuple(self._mesh.lacking(self._feature))

        def silent() -> set[NodeName]:
            asked = mesh.proxies()
            if self._with_witnesses:
                asked = tuple(m for m in mesh.members() if self._feature in m.versions.features)
            alive = {m.name for m in asked if m.state is MemberState.ALIVE}
            return alive.difference(answers, older)

        async def send() -> None:
            message = number, self._query.pack(query)
            while self._refused() is None:
                for name in silent().difference(ignored):
                    mesh.best_effort.post(self._query_topic, message, to=name)
                await trio.sleep(REPEAT_S)

        number = query_number()
        with self._survey.collecting(number) as answers, own_time.move_on_after(timeout_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send)
                answers[mesh.name] = await self._own_answer(query)
                await Waiter().until(lambda: silent().issubset(ignored), poll_s=POLL_S)
                nursery.cancel_scope.cancel()
        missing = dict.fromkeys(silent(), SILENT) | unreachable_nodes(mesh)
        return InquiryResult(
            {name: answers[name] for name in sorted(answers)},
            {name: missing[name] for name in sorted(missing) if name not in answers},
            older,
        )

    def _refused(self) -> A | None:
        """Return the refusal, if a lockdown forbids this inquiry now."""
        if self._refusal and self._mesh.keys and self._mesh.keys.is_locked_down:
            return self._refusal()
        return None

    async def _own_answer(self, query: Q) -> A:
        if (refusal := self._refused()) is not None:
            return refusal
        answer = await self._check(query)
        return answer if (refusal := self._refused()) is None else refusal

    def _receive_query(self, sender: NodeName, message: tuple[int, Payload]) -> None:
        number = message[0]
        query = self._query.unpack(message[1])
        if (sender, number) not in self._checking and len(self._checking) < QUERIES_MAX:
            self._checking.add((sender, number))
            self._queue.send_nowait((sender, number, query))

    def _receive_answer(self, sender: NodeName, message: tuple[int, Payload]) -> None:
        self._survey.answers_to(message[0])[sender] = self._answer.unpack(message[1])
