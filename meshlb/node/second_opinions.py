"""Asks the other members before a session leaves a backend that this node cannot reach.

If one of them reaches it, the fault is here, and the pin stays: the fault may pass, or this node's
clients may be led to another node. This only holds claims back, and has no part in the agreement.

Spec: protocol/spec/addresses.md, A19.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import field
from typing import Final, NamedTuple

import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.asking import Survey, Waiter, question_number
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Duty
from meshlb.model import BackendId, BackendName, BackendState, MemberState, NodeName, PoolName
from meshlb.net.sockets.connecting import describe_address
from meshlb.node.sensors.pools import is_shared
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend, is_endpoint
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.pool import Pool
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

ASKED_MAX: Final = 3
"""How many members are asked."""

ANSWER_S_MAX: Final = 0.5
"""How long sessions wait for them; then they move."""

VALID_S: Final = 1.0
"""How long an answer is used for further sessions."""

KEPT_S_MAX: Final = 60.0
"""How long pins are held back. Clients that come here after that cannot be led elsewhere, so they
need a backend that all nodes reach."""

FORGET_S: Final = 600.0
"""After this long without a session that wants to leave a backend, `KEPT_S_MAX` begins again."""

OPINIONS_MAX: Final = 1_024
"""How many backends are remembered, and how many are probed for other members at a time."""


class ReachQuestion(NamedTuple):
    """A request to probe a backend, or one address of it, now."""

    number: int
    pool: PoolName
    backend: BackendName
    address: str


QUESTION: Final = Topic("reach-question", ReachQuestion)
ANSWER: Final = Topic("reach-answer", tuple[int, bool])


@dataclass(slots=True)
class _Opinion:
    at: float = -math.inf
    kept_until: float | None = None
    """Until when pins stay; None if the backend is at fault."""
    waiting: list[Callable[[bool], None]] = field(default_factory=list)

    @property
    def may_move(self) -> bool:
        return self.kept_until is None or self.at >= self.kept_until


class SecondOpinions:
    """This node's questions about backends, and its answers to those of others."""

    def __init__(
        self, mesh: Mesh, pools: Callable[[], Mapping[PoolName, Pool]], watch: BackendWatch
    ) -> None:
        self._mesh, self._pools, self._watch = mesh, pools, watch
        self._opinions: dict[BackendId, _Opinion] = {}
        self._answers, self._waiter = Survey[bool](), Waiter()
        self._nursery: trio.Nursery | None = None
        mesh.broadcasts.handle(QUESTION, self._receive_question)
        mesh.broadcasts.handle(ANSWER, self._receive_answer)

    async def run(self) -> None:
        """Ask and answer until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def _find(self, pool: PoolName, name: BackendName) -> Backend | None:
        """Return what a pin names, unless it is out of service on purpose."""
        backends = self._pools()[pool].backends if pool in self._pools() else {}
        found = backends.get(name)
        if is_endpoint(name):
            found = next(
                (e for b in backends.values() for e in b.endpoints if e.code == name), None
            )
        if found is None or found.admin_state is not BackendState.UP or not is_shared(found.whole):
            return None
        return found

    def check_move(self, pool: PoolName, name: BackendName, then: Callable[[bool], None]) -> None:
        """Call `then`, perhaps at once, with whether sessions may leave a backend."""
        backend, opinion = self._find(pool, name), self._opinions.get((pool, name)) or _Opinion()
        if backend is None or self._nursery is None:
            then(True)
        elif trio.current_time() < opinion.at + VALID_S:
            then(opinion.may_move)
        elif opinion.waiting:
            opinion.waiting.append(then)
        elif asked := self._to_ask():
            keep_newest(self._opinions, (pool, name), opinion, OPINIONS_MAX)
            opinion.waiting.append(then)
            question = ReachQuestion(
                question_number(), pool, name, describe_address(backend.address)
            )
            self._nursery.start_soon(self._ask, asked, question, opinion)
        else:
            then(True)

    def _to_ask(self) -> list[NodeName]:
        return [
            each.name
            for each in self._mesh.proxies()
            if each.name != self._mesh.name
            and each.state is MemberState.ALIVE
            and Feature.FITNESS in each.versions.features
            and Duty.AWAITED not in self._mesh.fitness.given_up(each.name)
        ][:ASKED_MAX]

    async def _ask(self, asked: list[NodeName], question: ReachQuestion, opinion: _Opinion) -> None:
        with self._answers.collecting(question.number) as answers:
            for member in asked:
                self._mesh.best_effort.post(QUESTION, question, to=member)
            await self._waiter.until(
                lambda: any(answers.values()) or len(answers) >= len(asked), timeout_s=ANSWER_S_MAX
            )
        # If probes pass here too, they do not show what is wrong with the backend.
        if not any(answers.values()) or await self._passes(question):
            opinion.kept_until = None
        elif opinion.kept_until is None or trio.current_time() > opinion.at + FORGET_S:
            opinion.kept_until = trio.current_time() + KEPT_S_MAX
        opinion.at = trio.current_time()
        waiting, opinion.waiting = opinion.waiting, []
        for then in waiting:
            then(opinion.may_move)

    async def _passes(self, question: ReachQuestion) -> bool:
        """Return whether a backend has passed its recent probes here, and passes one more."""
        backend = self._find(question.pool, question.backend)
        if backend is None or describe_address(backend.address) != question.address:
            return False
        if not self._watch.prober.has_failed_lately(backend):
            with trio.move_on_after(ANSWER_S_MAX):
                return not await self._watch.probe_now(backend, self._pools()[question.pool])
        return False

    def _receive_question(self, sender: NodeName, question: ReachQuestion) -> None:
        if self._nursery is not None and len(self._nursery.child_tasks) < OPINIONS_MAX:
            self._nursery.start_soon(self._answer, sender, question)

    async def _answer(self, sender: NodeName, question: ReachQuestion) -> None:
        answer = question.number, await self._passes(question)
        self._mesh.best_effort.post(ANSWER, answer, to=sender)

    def _receive_answer(self, sender: NodeName, answer: tuple[int, bool]) -> None:
        number, passes = answer
        self._answers.answers_to(number)[sender] = passes
        self._waiter.wake()
