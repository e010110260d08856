"""Collects a route's *plan*: the steps by which the C fast path serves its requests.

`fast_path.plan` passes a `PlanDraft` to each filter and to the action, which append their steps. A
step may have a `question`: a Python callback whose result is cached under the request properties
(*facts*) that it depends on. For example, a login caches the user under `Authorization`.
"""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from typing import Any, Final, Protocol, TypeVar

from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.forwarded import ClientFacts
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.plans.facts import Piece, Template, key_template, template
from meshlb.proxy.plans.steps import Do, Question, Step
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.traces.tracers import Sampling
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool

Decided = tuple[float, Any]
"""A decision's expiry in the cache (a reactor time, `ALWAYS` or `ONCE`), and its value."""

ALWAYS: Final = math.inf
ONCE: Final = -math.inf

_numbers = itertools.count()


class PlanRequest(Protocol):
    """A request about which the C code asks."""

    request: RequestHead
    client: ClientFacts

    @property
    def now(self) -> float:
        """The time on the reactor's clock."""

    @property
    def table_now(self) -> float:
        """The time of the stick table."""

    @property
    def has_session_key(self) -> bool:
        """Whether a sticky rule of the route's pools finds a key in the request."""

    def repeated(self, answer: OwnAnswer, location: Template = ()) -> Decided:
        """Return the decision that lets the C code send `answer`, with `location` filled in."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanDraft:
    """A plan in the making. The C code carries out its sections in the order given here.

    Attributes:
        destination: where the route sends requests; None: this node answers them.
        sampling: how the listener samples traces; None: it does not trace.
        session_facts: the facts that decide on a request's session; None: it has no destination.
        answer_facts: the facts on which this node's own responses depend.
        admit: the steps that find the requests which Python has to carry.
        request: the steps that change the head for the backend.
        count: the steps with an effect, which is undone if the request is not sent after all.
        inspect: the steps that find the responses which Python has to see, by the unchanged head.
        response: the steps that change the head for the client.
        switch: the steps that do as `inspect` for a 101.
    """

    destination: Pool | Split[Pool] | None
    sampling: Sampling | None
    session_facts: Sequence[Piece] | None
    answer_facts: Sequence[Piece]
    admit: list[Step] = field(default_factory=list)
    request: list[Step] = field(default_factory=list)
    count: list[Step] = field(default_factory=list)
    inspect: list[Step] = field(default_factory=list)
    response: list[Step] = field(default_factory=list)
    switch: list[Step] = field(default_factory=list)

    def answer_with(self, answer: OwnAnswer, location: Template = ()) -> None:
        """End the plan with a response of this node's own."""
        asking = question(self.answer_facts, lambda asked: asked.repeated(answer, location))
        self.admit.append(Step(Do.ANSWER, asking))


Asked = TypeVar("Asked", bound=PlanRequest)


def question(facts: Sequence[Piece] | None, decide: Callable[[Asked], Decided]) -> Question:
    """Return a question whose result is cached under `facts`; with None, it is not cached."""
    key = None if facts is None else key_template(b"%d" % next(_numbers), facts)
    return Question(key, decide)


def filled(parts: Sequence[str], facts: Mapping[str, Piece]) -> Template | None:
    """Build a template from alternating text and placeholders; None if `facts` lacks one."""
    if not facts.keys() >= set(parts[1::2]):
        return None
    return template(*(facts[part] if at % 2 else part.encode() for at, part in enumerate(parts)))
