"""Limits how long a request may last: the options `timeout` and `try_timeout`.

This filter only holds the limits. `exchange.timeouts` enforces them, also for the fast path.
"""

import math
from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.config.values.kinds import show_duration
from meshlb.proxy.filters.filter import Filter, Responder
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True)
class TimeLimit(Filter):
    """The time for a whole request, and for each try at a backend; either may be infinite."""

    total_s: float
    try_s: float

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if settings.timeout_s is None and settings.try_timeout_s is None:
            return None
        return cls(settings.timeout_s or math.inf, settings.try_timeout_s or math.inf)

    @property
    def shortest_s(self) -> float:
        """The shorter of the two limits; no request times out earlier."""
        return min(self.total_s, self.try_s)

    def for_responder(self, responder: Responder) -> None:
        """Return None: the limits apply only to requests to the route's backends."""

    def plan(self, draft: PlanDraft) -> None:
        """Add no step: `Plan.handoff_after_s` has C hand a request to Python by `shortest_s`."""

    def explain(self) -> str:
        limits = {"a request": self.total_s, "each try": self.try_s}
        phrases = [
            f"{subject} {show_duration(limit_s)}"
            for subject, limit_s in limits.items()
            if limit_s < math.inf
        ]
        return f"gives {' and '.join(phrases) or 'a request unlimited time'}"
