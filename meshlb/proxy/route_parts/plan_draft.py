"""Collects a route's plan: the steps by which the C fast path serves its requests.

`fast_path.plan` passes a `PlanDraft` to each filter and to the action, which append their steps. A
step may have a `PlanCallback`: a Python function whose result is cached under the facts (request
properties) that it depends on. For example, a login caches the user under `Authorization`.
"""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from typing import Any, Final, Protocol

from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.forwarded import ClientFacts
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.plans.facts import Piece, Template, cache_key_template, template
from meshlb.proxy.plans.steps import Do, PlanCallback, Step
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.traces.tracers import Sampling
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool

CallbackResult = tuple[float, Any]
"""A callback's result: when it expires in the cache (on the reactor's clock), and its value."""

ALWAYS_VALID: Final = math.inf
"""The expiry time of a result that does not become invalid with time."""
NOT_CACHED: Final = -math.inf
"""The expiry time of a result that is valid for one request, and so is not cached."""

_callback_serials = itertools.count()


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

    def prerender(self, response: LocalResponse, location: Template = ()) -> CallbackResult:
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
        local_response_facts: the facts on which this node's own responses depend.
        admission_steps: the steps that decide whether C may serve a request, or falls back to
            Python.
        request_steps: the steps that edit the head for the backend.
        counting_steps: the steps with a side effect, such as counting towards a rate limit. The
            effect is undone if the C code does not send the request after all.
        inspection_steps: the steps that find the responses which Python has to see, by the unedited
            head.
        response_steps: the steps that edit the head for the client.
        upgrade_steps: the steps that do as `inspection_steps` for a 101 (Switching Protocols).
    """

    destination: Pool | Split[Pool] | None
    sampling: Sampling | None
    session_facts: Sequence[Piece] | None
    local_response_facts: Sequence[Piece]
    admission_steps: list[Step] = field(default_factory=list)
    request_steps: list[Step] = field(default_factory=list)
    counting_steps: list[Step] = field(default_factory=list)
    inspection_steps: list[Step] = field(default_factory=list)
    response_steps: list[Step] = field(default_factory=list)
    upgrade_steps: list[Step] = field(default_factory=list)

    def respond_with(self, answer: LocalResponse, location: Template = ()) -> None:
        """End the plan with a response of this node; `location` is the template of a redirect."""
        callback = plan_callback(
            self.local_response_facts, lambda request: request.prerender(answer, location)
        )
        self.admission_steps.append(Step(Do.ANSWER, callback))


def plan_callback[RequestT: PlanRequest](
    facts: Sequence[Piece] | None, decide: Callable[[RequestT], CallbackResult]
) -> PlanCallback:
    """Return a callback to `decide` whose result is cached under `facts`; None: not cached."""
    # The serial number keeps the cache keys of different callbacks apart.
    key = None if facts is None else cache_key_template(b"%d" % next(_callback_serials), facts)
    return PlanCallback(key, decide)


def template_from_parts(parts: Sequence[str], facts: Mapping[str, Piece]) -> Template | None:
    """Build a template from `parts`, which are literal text and placeholders in alternation.

    `facts` has the piece for each placeholder. Return None if it lacks one of them.
    """
    if not facts.keys() >= set(parts[1::2]):
        return None
    return template(
        *(facts[part] if index % 2 else part.encode() for index, part in enumerate(parts))
    )
