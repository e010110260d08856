"""Defines an action: the part of a route that answers a request once the filters have admitted it.

An action either forwards to a pool (`ToPool`, `ToSplit`) or has its own `answer` (`Redirect`).
"""

from abc import ABC, abstractmethod
from typing import ClassVar

from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.plans.facts import Piece
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.upstream.pool import Pool


class Action(ABC):
    """The base class of the actions; each route has one.

    Attributes:
        pool: the pool that answers the requests; None: this node does, unless there is a `split`.
        split: chooses one of several pools for each request, by their weights.
        status: the status of this node's response if there are no pools.
        refuses: the requests are refused, and `status` is an error.
        never_skips: the action never passes a request on to the next route; see `skip_reason`.
        fallback_reason: why the C fast path cannot serve these requests; None: it can.
    """

    __slots__ = ()

    pool: Pool | None = None
    split: Split[Pool] | None = None
    status: int = 404
    refuses: bool = False
    never_skips: ClassVar[bool] = True
    fallback_reason: ClassVar[Count | None] = None

    def plan(self, draft: PlanDraft) -> None:
        """Add the action's steps for the C fast path; `fast_path.plan` adds those that forward."""
        return

    @abstractmethod
    def explain(self) -> str:
        """Return what the action does, for `meshlb explain`."""

    def skip_reason(self, request: RequestHead, *, secure: bool) -> str:
        """Return why `request` has to skip this route, such as "redirect"; empty if it need not.

        Args:
            secure: the client uses TLS, with this node or with the proxy in front.
        """
        return ""

    def skip_facts(self) -> list[Piece]:
        """Return the request properties that `skip_reason` reads, as a cache key for its result."""
        return []

    def answer(self, request: RequestHead) -> LocalResponse:
        """Return the response of an action without pools."""
        return LocalResponse(self.status)

    def with_pool(self, pool: Pool) -> Action:
        """Return the action for the requests for which `split` has chosen `pool`."""
        return self
