"""Changes the headers of responses: `headers.set_response` and the options next to it.

The rules apply to backends, static files and this node's own responses. See `rewriting.headers`.
"""

from collections.abc import Callable, Sequence
from typing import Final, Self

from meshlb.config.schema import HeaderSettings, RouteSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.compression import compresses, replaces_vary
from meshlb.proxy.filters.filter import (
    Filter,
    FilteredRequest,
    FilteredResponse,
    GetVariables,
    Responder,
)
from meshlb.proxy.rewriting.headers import (
    HeaderEdits,
    NamePredicate,
    edits_for_clients,
    protected_in_backend_response,
    protected_in_configured_response,
    protected_in_error_response,
    protected_in_file_response,
)
from meshlb.proxy.route_parts.header_steps import header_steps
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_VARY_BY_CODING: Final = HeaderSettings.model_validate(
    {"add_response": {"Vary": "Accept-Encoding"}}
)
"""The rule that keeps caches from giving a compressed body to a client that cannot decode it."""


@dataclass(frozen=True, slots=True, eq=False)
class ResponseHeaders(Filter):
    """Applies the header rules to all responses.

    Some fields are protected from the rules, depending on the source of the response. For example,
    the rules cannot make this node's errors cacheable. So each source has its own edits.

    Attributes:
        edits: the changes to the responses of the route's pool.
        file_edits: the changes to static files that are tried before the pool.
        own_response_edits: the changes to this node's own responses.
    """

    edits: HeaderEdits
    file_edits: HeaderEdits
    own_response_edits: HeaderEdits

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        levels = [source.listener.headers, settings.headers]
        restores_vary = compresses(settings, source) and replaces_vary(*levels)
        if restores_vary:
            levels.append(_VARY_BY_CODING)
        # A route with only files serves them through an internal pool, so they count as proxied.
        protected_in_proxied = (
            protected_in_file_response
            if settings.files and not settings.pools
            else protected_in_backend_response
        )
        protected_in_own = (
            protected_in_configured_response
            if settings.redirect or settings.answer
            else protected_in_error_response
        )
        if settings.headers.model_fields_set:
            return cls._make(levels, protected_in_proxied, protected_in_own)
        # Routes with no header rules of their own share one instance.
        shared_filter = source.shared(
            (cls, protected_in_proxied, protected_in_own, restores_vary),
            cls._make,
            levels,
            protected_in_proxied,
            protected_in_own,
        )
        return shared_filter

    @classmethod
    def _make(
        cls,
        levels: Sequence[HeaderSettings],
        protected_in_proxied: Callable[[int], NamePredicate],
        protected_in_own: Callable[[int], NamePredicate],
    ) -> Self | None:
        """Return the filter, or None if `levels` has no rules for responses.

        `protected_in_proxied` and `protected_in_own` take a status, and return which fields are
        protected from the rules: in the responses of the route's pool, and in this node's own.
        """
        edits = edits_for_clients(*levels, protected=protected_in_proxied)
        file_edits = edits and edits_for_clients(*levels, protected=protected_in_file_response)
        own_response_edits = edits and edits_for_clients(*levels, protected=protected_in_own)
        return (
            cls(edits, file_edits, own_response_edits)
            if edits and file_edits and own_response_edits
            else None
        )

    def for_responder(self, responder: Responder) -> Filter | None:
        """Return a copy whose `edits` are those for the responses of `responder`."""
        edits = self.file_edits if responder is Responder.FILES else self.own_response_edits
        return ResponseHeaders(edits, self.file_edits, self.own_response_edits)

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        edits = self.edits.for_status(response.head.status)
        response.head, added_lines = edits.edit_for_client(response.head, state.variables())
        response.added_lines += added_lines

    def edit_own_response(
        self, status: int, request: RequestHead | None, variables: GetVariables, lines: bytes
    ) -> bytes:
        return self.own_response_edits.for_status(status).edit_local_response(lines, variables())

    def plan(self, draft: PlanDraft) -> None:
        draft.response_steps.extend(header_steps(self.edits, is_request=False))

    def explain(self) -> str:
        return "changes header fields of responses"
