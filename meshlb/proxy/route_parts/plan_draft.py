"""Collects a route's plan: the steps by which the C fast path serves its requests.

`fast_path.plan` passes a `PlanDraft` to each filter and to the action, which append their steps. A
step may have a `Question`: a Python function whose result is cached under the facts (request
properties) that it depends on. For example, a login caches the user under `Authorization`.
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
"""A callback's result: when it expires in the cache (on the reactor's clock), and its value."""

ALWAYS: Final = math.inf
"""The expiry time of a result that does not become invalid with time."""
ONCE: Final = -math.inf
"""The expiry time of a result that is valid for one request, and so is not cached."""

_numbers = itertools.count()


class PlanRequest(Protocol):
    """The request that a callback gets when the C code calls it for a decision."""

    request: RequestHead
    client: ClientFacts

    @property
    def now(self) -> float:
        """The time on the reactor's clock."""

    @property
    def table_now(self) -> float:
        """The time on the stick table's clock."""

    @property
    def has_session_key(self) -> bool:
        """Whether a sticky rule of the route's pools finds a key in the request."""

    def repeated(self, response: OwnAnswer, location: Template = ()) -> Decided:
        """Return a callback result with which the C code sends `response` to the client.

        `location` is the template for the `Location` of a redirect.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanDraft:
    """The steps of a plan, while the filters and the action of a route add them.

    The C code runs the lists of steps in the order given here.

    Attributes:
        destination: where the route sends requests; None: this node answers them.
        sampling: how the listener samples traces; None: it does not trace.
        session_facts: the facts that identify a request's session; None without a `destination`.
        answer_facts: the facts on which this node's own responses depend.
        admit: the steps that decide whether C may serve a request, or falls back to Python.
        request: the steps that edit the head for the backend.
        count: the steps with a side effect, such as counting towards a rate limit. The effect is
            undone if the C code does not send the request after all.
        inspect: the steps that find the responses which Python has to see, by the unedited head.
        response: the steps that edit the head for the client.
        switch: the steps that do as `inspect` for a 101 (Switching Protocols).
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
        """End the plan with a response of this node; `location` is the template of a redirect."""
        callback = question(self.answer_facts, lambda request: request.repeated(answer, location))
        self.admit.append(Step(Do.ANSWER, callback))


Asked = TypeVar("Asked", bound=PlanRequest)


def question(facts: Sequence[Piece] | None, decide: Callable[[Asked], Decided]) -> Question:
    """Return a callback to `decide` whose result is cached under `facts`; None: not cached."""
    # The serial number keeps the cache keys of different callbacks apart.
    key = None if facts is None else key_template(b"%d" % next(_numbers), facts)
    return Question(key, decide)


def filled(parts: Sequence[str], facts: Mapping[str, Piece]) -> Template | None:
    """Build a template from `parts`, which are literal text and placeholders in alternation.

    `facts` has the piece for each placeholder. Return None if it lacks one of them.
    """
    if not facts.keys() >= set(parts[1::2]):
        return None
    return template(
        *(facts[part] if index % 2 else part.encode() for index, part in enumerate(parts))
    )
