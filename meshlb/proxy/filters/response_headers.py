"""Changes the headers of responses: `headers.set_response` and the options next to it.

The rules apply to backends, static files and this node's own responses. See `rewriting.headers`.
"""

from collections.abc import Callable, Sequence
from typing import Self

from meshlb.config.schema import HeaderSettings, RouteSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import (
    Filter,
    FilteredRequest,
    FilteredResponse,
    Responder,
    Variables,
)
from meshlb.proxy.rewriting.headers import (
    HeaderEdits,
    Matches,
    edits_for_clients,
    from_backends,
    from_files,
    from_node,
    from_redirection,
)
from meshlb.proxy.route_parts.header_steps import header_steps
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class ResponseHeaders(Filter):
    """Applies the header rules to all responses; each kind of response exempts some fields.

    Attributes:
        edits: the changes to the responses of the route's pool.
        file_edits: the changes to those of a folder in front of the pool.
        answer_edits: the changes to this node's own responses.
    """

    edits: HeaderEdits
    file_edits: HeaderEdits
    answer_edits: HeaderEdits

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        levels = source.listener.headers, settings.headers
        of_pool = from_files if settings.files and not settings.pools else from_backends
        of_node = from_redirection if settings.redirect or settings.answer else from_node
        if settings.headers.model_fields_set:
            return cls._make(levels, of_pool, of_node)
        of_listener = source.shared((cls, of_pool, of_node), cls._make, levels, of_pool, of_node)
        return of_listener

    @classmethod
    def _make(
        cls,
        levels: Sequence[HeaderSettings],
        of_pool: Callable[[int], Matches],
        of_node: Callable[[int], Matches],
    ) -> Self | None:
        """`of_pool` and `of_node` match the exempt fields of proxied and of local responses."""
        edits = edits_for_clients(*levels, protected=of_pool)
        file_edits = edits and edits_for_clients(*levels, protected=from_files)
        answer_edits = edits and edits_for_clients(*levels, protected=of_node)
        return (
            cls(edits, file_edits, answer_edits) if edits and file_edits and answer_edits else None
        )

    def for_responder(self, responder: Responder) -> Filter | None:
        edits = self.file_edits if responder is Responder.FILES else self.answer_edits
        return ResponseHeaders(edits, self.file_edits, self.answer_edits)

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        edits = self.edits.at(response.head.status)
        response.head, added = edits.edit_for_client(response.head, state.variables())
        response.added += added

    def edit_answer(
        self, status: int, request: RequestHead | None, variables: Variables, lines: bytes
    ) -> bytes:
        return self.answer_edits.at(status).edit_answer(lines, variables())

    def plan(self, draft: PlanDraft) -> None:
        draft.response.extend(header_steps(self.edits, is_request=False))

    def explain(self) -> str:
        return "changes header fields of responses"
