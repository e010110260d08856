"""Asks every node for its current use of a backend, and has the backend's tunnels closed.

The numbers of `loads` arrive unasked, and may be a second old. A script that is about to stop a
backend needs fresh ones, and has to know which nodes have not answered. `BackendSurvey` gets both.
`Inquiry` does the same for any question whose answer takes time.

Spec: protocol/spec/broadcast.md, B41 to B44.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Final, Generic, NamedTuple, TypeVar

import trio

from meshlb.cluster.asking import Survey, Waiter, question_number
from meshlb.cluster.mesh import Mesh
from meshlb.model import POSITIONS, BackendId, BackendName, MemberState, NodeName, PoolName
from meshlb.net import own_time
from meshlb.wire.messages import Payload
from meshlb.wire.topics import PayloadCodec, Topic
from meshlb.wire.versions import Feature

SILENT: Final = "it does not answer"

QUESTIONS_MAX: Final = 64
"""How many questions of an `Inquiry` a node works on at a time; it ignores others."""

REPEAT_S: Final = 0.25
"""How often a question is repeated: a node that is starting, or has lost its stream, misses it."""

POLL_S: Final = 0.01

Q = TypeVar("Q")
A = TypeVar("A")


class BackendQuestion(NamedTuple):
    """A request for a `BackendReport`."""

    number: int
    pool: PoolName
    backend: BackendName


class BackendUse(NamedTuple):
    """What all processes of one node have of a backend."""

    state: str = ""
    """The state that the node shows; empty if it does not have the backend."""
    is_drained: bool = True
    """Whether the node has been told to give it no new sessions."""
    in_flight: int = 0
    tunnels: int = 0
    waiting: int = 0
    pins: int = 0
    doubt: str = ""
    """Why the node may have more than these numbers say; empty if it does not."""


class BackendReport(NamedTuple):
    """The answer to the question with this number."""

    number: int
    use: BackendUse


class TunnelOrder(NamedTuple):
    """An order to close the tunnels of a backend whose sessions have a position below `upto`."""

    pool: PoolName
    backend: BackendName
    upto: int


QUESTION: Final = Topic("backend-survey", BackendQuestion, in_lockdown=True)
REPORT: Final = Topic("backend-report", BackendReport, in_lockdown=True)
CLOSE: Final = Topic("backend-close", TunnelOrder, in_lockdown=True)


class ClusterUse(NamedTuple):
    """The result of a survey: each node that may have clients is in one of the two maps."""

    answers: dict[NodeName, BackendUse]
    missing: dict[NodeName, str]
    """The nodes whose numbers are unknown, with the reasons."""
    older: tuple[NodeName, ...]
    """The nodes in `missing` whose release cannot answer."""


def unreachable_nodes(mesh: Mesh) -> dict[NodeName, str]:
    """Return the nodes that are out of contact, with the reasons.

    A dead member is among them, because it may be serving clients behind a partition.
    """
    known = {member.name for member in mesh.members()}
    found = dict.fromkeys(mesh.membership.voters - known, "it has not been seen since the start")
    reasons = {MemberState.SUSPECT: SILENT, MemberState.DEAD: "it is dead"}
    return found | {m.name: reasons[m.state] for m in mesh.proxies() if m.state in reasons}


class BackendSurvey:
    """This node's part in surveys, during one membership."""

    def __init__(
        self,
        mesh: Mesh,
        *,
        here: Callable[[BackendId], BackendUse],
        close: Callable[[BackendId, int], None],
    ) -> None:
        """Answer the other members in `mesh` from now on.

        Args:
            here: returns this node's requests, tunnels and pins at a backend.
            close: carries out a `TunnelOrder` at this node.
        """
        self._mesh, self._survey = mesh, Survey[BackendUse]()
        self._here, self._close = here, close
        mesh.broadcasts.handle(QUESTION, self._answer)
        mesh.broadcasts.handle(REPORT, self._receive_report)
        mesh.broadcasts.handle(CLOSE, self._receive_order)

    async def ask(self, backend: BackendId) -> ClusterUse:
        """Return each node's requests, tunnels and pins at `backend`."""
        reports = await self._survey.ask(
            self._mesh, QUESTION, lambda n: BackendQuestion(n, *backend)
        )
        reports[self._mesh.name] = self._here(backend)
        live = [member.name for member in self._mesh.proxies() if member.is_live]
        older = tuple(self._mesh.lacking(Feature.DRAIN))
        missing = dict.fromkeys(live, SILENT) | unreachable_nodes(self._mesh)
        missing |= dict.fromkeys(older, "its release is too old to report this")
        missing |= {name: use.doubt for name, use in reports.items() if name in live}
        answers = {name: reports[name] for name in sorted(missing) if not missing[name]}
        return ClusterUse(answers, {name: why for name, why in missing.items() if why}, older)

    def close_tunnels(self, backend: BackendId, upto: int) -> None:
        """Send a `TunnelOrder` to all nodes; the next one makes up for one that is lost."""
        self._mesh.best_effort.post(CLOSE, TunnelOrder(*backend, upto))
        self._close(backend, upto)

    def _answer(self, sender: NodeName, question: BackendQuestion) -> None:
        """Send the report, which arrives before the acknowledgement of the question."""
        use = self._here((question.pool, question.backend))
        self._mesh.best_effort.post(REPORT, BackendReport(question.number, use), to=sender)

    def _receive_report(self, sender: NodeName, report: BackendReport) -> None:
        use = report.use
        if min(use.in_flight, use.tunnels, use.waiting, use.pins) < 0:
            raise ValueError("a number in the report of a backend is negative")
        self._survey.answers_to(report.number)[sender] = use

    def _receive_order(self, sender: NodeName, order: TunnelOrder) -> None:
        if not 0 <= order.upto <= POSITIONS:
            raise ValueError("the position in an order to close tunnels is out of range")
        self._close((order.pool, order.backend), order.upto)


class InquiryResult(NamedTuple, Generic[A]):
    """The result of an `Inquiry`: each node that may have clients is in one of the three."""

    answers: dict[NodeName, A]
    missing: dict[NodeName, str]
    older: tuple[NodeName, ...]


class Inquiry(Generic[Q, A]):
    """One kind of question, which each node answers by a check that begins when it is asked."""

    def __init__(
        self,
        mesh: Mesh,
        name: str,
        question: type[Q],
        answer: type[A],
        check: Callable[[Q], Awaitable[A]],
        *,
        feature: Feature = Feature.CONFIRM,
        with_witnesses: bool = False,
        in_lockdown: bool = False,
        refusal: Callable[[], A] | None = None,
    ) -> None:
        """Collect the questions of other members; `run` answers them with `check`.

        Only members with `feature` are asked. Without `in_lockdown`, a node that is locked down
        after a theft asks nobody, and answers with `refusal`.
        """
        assert in_lockdown == (refusal is None), f"{name}: give either `in_lockdown` or `refusal`"
        self._refusal = refusal
        self._feature, self._with_witnesses = feature, with_witnesses
        self._mesh, self._check, self._survey = mesh, check, Survey[A]()
        self._question, self._answer = PayloadCodec(question), PayloadCodec(answer)
        self._question_topic = Topic(f"{name}-survey", tuple[int, Payload], in_lockdown=True)
        self._answer_topic = Topic(f"{name}-report", tuple[int, Payload], in_lockdown=True)
        self._checking: set[tuple[NodeName, int]] = set()
        self._queue, self._queued = trio.open_memory_channel[tuple[NodeName, int, Q]](QUESTIONS_MAX)
        mesh.broadcasts.handle(self._question_topic, self._receive_question)
        mesh.broadcasts.handle(self._answer_topic, self._receive_answer)

    async def run(self) -> None:
        """Answer until cancelled."""

        async def answer(sender: NodeName, number: int, question: Q) -> None:
            found = self._answer.pack(await self._own_answer(question))
            self._mesh.best_effort.post(self._answer_topic, (number, found), to=sender)
            self._checking.remove((sender, number))

        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(answer, *await self._queued.receive())

    async def ask(
        self, question: Q, *, timeout_s: float, ignored: Collection[str] = ()
    ) -> InquiryResult[A]:
        """Ask all nodes. Suspect, dead, older and `ignored` ones are left out."""
        mesh, older = self._mesh, tuple(self._mesh.lacking(self._feature))

        def silent() -> set[NodeName]:
            asked = mesh.proxies()
            if self._with_witnesses:
                asked = tuple(m for m in mesh.members() if self._feature in m.versions.features)
            alive = {m.name for m in asked if m.state is MemberState.ALIVE}
            return alive.difference(answers, older)

        async def send() -> None:
            said = number, self._question.pack(question)
            while self._refused() is None:
                for name in silent().difference(ignored):
                    mesh.best_effort.post(self._question_topic, said, to=name)
                await trio.sleep(REPEAT_S)

        number = question_number()
        with self._survey.collecting(number) as answers, own_time.move_on_after(timeout_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send)
                answers[mesh.name] = await self._own_answer(question)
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

    async def _own_answer(self, question: Q) -> A:
        if (refusal := self._refused()) is not None:
            return refusal
        answer = await self._check(question)
        return answer if (refusal := self._refused()) is None else refusal

    def _receive_question(self, sender: NodeName, said: tuple[int, Payload]) -> None:
        number, question = said[0], self._question.unpack(said[1])
        if (sender, number) not in self._checking and len(self._checking) < QUESTIONS_MAX:
            self._checking.add((sender, number))
            self._queue.send_nowait((sender, number, question))

    def _receive_answer(self, sender: NodeName, said: tuple[int, Payload]) -> None:
        self._survey.answers_to(said[0])[sender] = self._answer.unpack(said[1])
