"""Sends a query to all members, and collects their answers (scatter-gather).

There are two ways to do that:

* `Survey` suits answers that a member can give immediately, from its handler of the query.
* `Inquiry` suits answers that take time, such as the result of probing a backend. Each member
  computes its answer in a task, and the query is repeated until that answer arrives.
"""

import math
import random
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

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

ERRORS_BYTES_MAX: Final = 12_000
ERROR_CHARACTERS_MAX: Final = 1_000
"""The size limits of all error messages about a configuration file, and of each, in a payload."""

NO_ANSWER_REASON: Final = "it does not answer"
"""The reason that operators are shown for a node that has not answered."""

QUERIES_MAX: Final = 64
"""How many queries of an `Inquiry` a node works on at a time; it ignores others."""

REPEAT_S: Final = 0.25
"""How often a query is repeated, as a node that is starting or reconnecting may miss it."""

POLL_S: Final = 0.01
"""How often `Inquiry.ask` checks whether all answers have arrived."""


def new_query_id() -> int:
    """Return an id for a new query.

    It is random, so that a late answer to a query of this node's previous process is ignored.
    """
    return random.getrandbits(62)


def truncate_errors(
    faults: Iterable[str], more: str = "… and more; `meshlb check` on that node lists all errors"
) -> tuple[str, ...]:
    """Return as many of the error messages as fit into a message's payload.

    If some are left out, the text `more` is appended in their place.
    """
    fitting: list[str] = []
    free_bytes = ERRORS_BYTES_MAX
    for fault in (message[:ERROR_CHARACTERS_MAX] for message in faults):
        size_bytes = len(fault.encode(errors="replace")) + 8
        if size_bytes > free_bytes:
            return (*fitting, more)
        fitting.append(fault)
        free_bytes -= size_bytes
    return tuple(fitting)


class Survey[A]:
    """Collects the answers to this node's pending queries of one kind."""

    def __init__(self) -> None:
        self.pending: dict[Hashable, dict[NodeName, A]] = {}
        """The answers so far to each pending query, by query id and then by node."""

    @contextmanager
    def collecting(self, key: Hashable) -> Iterator[dict[NodeName, A]]:
        """Register a pending query with the id `key`; yield the dict in which answers arrive."""
        try:
            yield self.pending.setdefault(key, {})
        finally:
            del self.pending[key]

    def answers_to(self, key: Hashable) -> dict[NodeName, A]:
        """Return the dict in which to store an answer to the query with the id `key`.

        If the query has ended, this is a throwaway dict, so a late answer is dropped.
        """
        return self.pending.get(key, {})

    async def ask[Q](
        self, mesh: Mesh, topic: Topic[Q], make_query: Callable[[int], Q]
    ) -> dict[NodeName, A]:
        """Broadcast a query, and return the answers by node; `make_query` builds it from its id.

        The other nodes answer before they acknowledge the broadcast, so waiting for the
        acknowledgements also waits for the answers.
        """
        with self.collecting(query_id := new_query_id()) as answers:
            await mesh.broadcasts.broadcast(topic, make_query(query_id), timeout_s=ANSWER_S_MAX)
        return answers


class Waiter:
    """Lets tasks wait, as on a condition variable, for something that depends on other members."""

    def __init__(self) -> None:
        self._woken = trio.Event()

    def wake(self) -> None:
        """Make the waiting tasks check their conditions."""
        self._woken.set()
        self._woken = trio.Event()

    async def until(
        self, is_done: Callable[[], bool], *, timeout_s: float = math.inf, poll_s: float = math.inf
    ) -> bool:
        """Wait until `is_done()` is true; return False if `timeout_s` passes first.

        The condition is checked after each `wake`, and every `poll_s`. Time in which this process
        itself is stalled does not count towards `timeout_s`.
        """
        with ExitStack[bool]() as stack:  # `bool` says that it may swallow the cancellation.
            # While any time-out of `own_time` runs, each other one costs a wake-up after its end.
            if timeout_s < math.inf:
                stack.enter_context(own_time.move_on_after(timeout_s))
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
    unseen = dict.fromkeys(mesh.membership.voters - known, "it has not been seen since the start")
    reasons = {MemberState.SUSPECT: NO_ANSWER_REASON, MemberState.DEAD: "it is dead"}
    # `proxies` are the members that serve clients.
    return unseen | {m.name: reasons[m.state] for m in mesh.proxies() if m.state in reasons}


class InquiryResult[A](NamedTuple):
    """The outcome of `Inquiry.ask`."""

    answers: dict[NodeName, A]
    missing: dict[NodeName, str]
    """The nodes that have not answered or are out of contact, with the reasons."""


class Inquiry[Q, A]:
    """One kind of query, which each node answers by running an async check when it is asked."""

    def __init__(
        self,
        mesh: Mesh,
        name: str,
        query: type[Q],
        answer: type[A],
        check: Callable[[Q], Awaitable[A]],
        *,
        feature: Feature | None = None,
        with_witnesses: bool = False,
        in_lockdown: bool = False,
        refusal: Callable[[], A] | None = None,
    ) -> None:
        """Queue the queries of other members; `run` answers them.

        Args:
            name: the prefix of the names of the two topics on the wire.
            query, answer: the types of the two messages.
            check: computes this node's answer to a query.
            feature: what a member's release must have to be asked, if not every release answers.
            with_witnesses: whether to also ask members that only vote, and serve no clients.
            in_lockdown: whether the inquiry is allowed while stolen secrets are being replaced.
            refusal: builds this node's answer during such a lockdown, in which it also asks
                nobody. Required unless `in_lockdown` is set.
        """
        assert in_lockdown == (refusal is None), f"{name}: give either `in_lockdown` or `refusal`"
        self._refusal = refusal
        self._feature = feature
        self._with_witnesses = with_witnesses
        self._mesh = mesh
        self._check = check
        self._survey = Survey[A]()
        self._query_codec = PayloadCodec(query)
        self._answer_codec = PayloadCodec(answer)
        # The topics themselves pass during a lockdown, so that a refusal can be sent.
        self._query_topic = Topic(f"{name}-survey", tuple[int, Payload], in_lockdown=True)
        self._answer_topic = Topic(f"{name}-report", tuple[int, Payload], in_lockdown=True)
        self._in_progress: set[tuple[NodeName, int]] = set()
        """The sender and the id of each query that is queued or being checked."""
        self._query_sender, self._query_receiver = trio.open_memory_channel[
            tuple[NodeName, int, Q]
        ](QUERIES_MAX)
        mesh.broadcasts.handle(self._query_topic, self._receive_query)
        mesh.broadcasts.handle(self._answer_topic, self._receive_answer)

    async def run(self) -> None:
        """Answer the queries of other members, each in a task of its own, until cancelled."""

        async def answer(sender: NodeName, query_id: int, query: Q) -> None:
            # `Contained` reports an exception as a bug, and suppresses it.
            with Contained("messages between members"):
                packed_answer = self._answer_codec.pack(await self._own_answer(query))
                self._mesh.best_effort.post(
                    self._answer_topic, (query_id, packed_answer), to=sender
                )
            self._in_progress.remove((sender, query_id))

        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(answer, *await self._query_receiver.receive())

    async def ask(
        self, query: Q, *, timeout_s: float, ignored: Collection[str] = ()
    ) -> InquiryResult[A]:
        """Ask all nodes, including this one, and wait up to `timeout_s` for their answers.

        A node is not asked if it is suspect or dead, lacks the feature, or is in `ignored`.

        Raises:
            UnsendableError: the query is too large, and no node was asked.
        """
        query_id = new_query_id()
        message = query_id, self._query_codec.pack(query)
        self._query_topic.pack_checked(message)
        mesh = self._mesh
        too_old = () if self._feature is None else tuple(mesh.members_lacking(self._feature))

        def unanswered() -> set[NodeName]:
            candidates = mesh.members() if self._with_witnesses else mesh.proxies()
            alive = {m.name for m in candidates if m.state is MemberState.ALIVE}
            return alive.difference(answers, too_old)

        async def send_repeatedly() -> None:
            while self._lockdown_answer() is None:
                for name in unanswered().difference(ignored):
                    mesh.best_effort.post(self._query_topic, message, to=name)
                await trio.sleep(REPEAT_S)

        with self._survey.collecting(query_id) as answers, own_time.move_on_after(timeout_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_repeatedly)
                answers[mesh.name] = await self._own_answer(query)
                await Waiter().until(lambda: unanswered().issubset(ignored), poll_s=POLL_S)
                nursery.cancel_scope.cancel()

        missing = dict.fromkeys(unanswered(), NO_ANSWER_REASON) | unreachable_nodes(mesh)
        return InquiryResult(
            {name: answers[name] for name in sorted(answers)},
            {name: missing[name] for name in sorted(missing) if name not in answers},
        )

    def _lockdown_answer(self) -> A | None:
        """Return the refusal if a lockdown forbids this inquiry now; otherwise None."""
        if self._refusal and self._mesh.keys and self._mesh.keys.is_locked_down:
            return self._refusal()
        return None

    async def _own_answer(self, query: Q) -> A:
        if (refusal := self._lockdown_answer()) is not None:
            return refusal
        answer = await self._check(query)
        # A lockdown may have begun during the check.
        return answer if (refusal := self._lockdown_answer()) is None else refusal

    def _receive_query(self, sender: NodeName, message: tuple[int, Payload]) -> None:
        query_id = message[0]
        query = self._query_codec.unpack(message[1])
        # The sender repeats its query until the answer arrives, so duplicates are dropped.
        if (sender, query_id) not in self._in_progress and len(self._in_progress) < QUERIES_MAX:
            self._in_progress.add((sender, query_id))
            self._query_sender.send_nowait((sender, query_id, query))

    def _receive_answer(self, sender: NodeName, message: tuple[int, Payload]) -> None:
        self._survey.answers_to(message[0])[sender] = self._answer_codec.unpack(message[1])
