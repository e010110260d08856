"""Gives clients the operator's pages in place of this node's short errors: `error_pages`."""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.error_pages import ErrorPages, find_page
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import Filter, GetVariables, Responder
from meshlb.proxy.route_parts.local_response import Page
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool


@dataclass(frozen=True, slots=True, eq=False)
class ErrorPage(Filter):
    """Chooses the page for an error. `levels` has the route's pages, and then the listener's."""

    levels: tuple[ErrorPages, ...]

    own_response_inputs = (b"accept",)
    """The request's fields on which this node's own responses depend; C caches those by them."""

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not (levels := source.error_pages_of(settings)):
            return None
        # Routes without pages of their own share one instance.
        return cls(levels) if settings.error_pages else source.shared(cls, cls, levels)

    def for_responder(self, responder: Responder) -> Filter | None:
        """Return this filter, which applies to responses from any source."""
        return self

    def error_page(
        self, status: int, request: RequestHead | None, variables: GetVariables, pool: Pool | None
    ) -> Page | None:
        """Return (content type, body) of the operator's page for `status`, or None without one."""
        page = find_page(
            self.levels,
            status,
            None if request is None else request.field(b"accept"),
            in_maintenance=status == 503 and pool is not None and pool.is_in_maintenance,
        )
        return None if page is None else (page.kind, page.render(status, variables().request_id))

    def plan(self, draft: PlanDraft) -> None:
        """Add no step: the C code reuses the error responses that Python has rendered."""

    def explain(self) -> str:
        return "has its own error pages"
