"""Sends a request again after chosen statuses: the options `retry_on` and `retries`.

No request is retried on a connection that is authenticated by NTLM or Negotiate. A request whose
session is not pinned in the stick table goes to a backend that it has not tried yet, but not to a
backup backend.

A discarded response counts in the statistics by which a rollout (a canary release) is judged. It
counts towards the backend's `failures` only if the retry goes to another backend.
"""

from collections import defaultdict
from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.proxy.filters.filter import Filter, Responder
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True)
class Retry(Filter):
    """Discards a response with one of `statuses`, at most `retries_max` times for a request."""

    statuses: frozenset[int]
    retries_max: int
    backoff_s: float = 0.0

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not settings.retry_on:
            return None
        return cls(frozenset(settings.retry_on), settings.retries, settings.retry_backoff_s)

    def for_responder(self, responder: Responder) -> None:
        """Return None, to skip responses such as static files: only backends get retries."""

    def wants_retry(self, response: ResponseHead, retries: int) -> bool:
        return response.status in self.statuses and retries < self.retries_max

    def retry_delay_s(self) -> float:
        return self.backoff_s

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code hand a response with one of `statuses` over to Python."""
        hand_to_python: tuple[Step, ...] = (Step(Do.LEAVE, Count.RESPONSE),)
        steps_by_status = defaultdict(tuple, dict.fromkeys(self.statuses, hand_to_python))
        draft.inspection_steps.append(Step(Do.BY_STATUS, steps_by_status))

    def explain(self) -> str:
        statuses = ", ".join(map(str, sorted(self.statuses)))
        times = "once" if self.retries_max == 1 else f"up to {self.retries_max} times"
        return f"retries safe requests {times} after {statuses}"
