"""Groups the filters of one route by phase, so that a request visits only those that act in it."""

from functools import cache
from typing import Final

from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.model import Address
from meshlb.proxy.filters.filter import Filter, FilteredRequest, Responder
from meshlb.proxy.rewriting.body_changes import BodyEditor

_PHASES: Final = (
    "admit",
    "admit_body",
    "collect_body",
    "edit_target",
    "edit_client_fields",
    "edit_request",
    "finish_request",
    "wants_retry",
    "change_body",
    "edit_response",
    "reads_ahead",
)
"""The methods of `Filter` that run for each forwarded request.

The chain keeps a list of filters for each of them. Rarer methods are called on all filters.
"""


class FilterChain:
    """The filters of a route.

    Each of `_PHASES` has an attribute of the same name. For example, `admit` holds the filters that
    override `Filter.admit`.

    Attributes:
        all: all filters, in their order.
        edits_requests: whether any filter edits the head of a request.
    """

    __slots__ = ("all", "edits_requests", *_PHASES)

    admit: tuple[Filter, ...]
    admit_body: tuple[Filter, ...]
    collect_body: tuple[Filter, ...]
    edit_target: tuple[Filter, ...]
    edit_client_fields: tuple[Filter, ...]
    edit_request: tuple[Filter, ...]
    finish_request: tuple[Filter, ...]
    wants_retry: tuple[Filter, ...]
    change_body: tuple[Filter, ...]
    edit_response: tuple[Filter, ...]
    reads_ahead: tuple[Filter, ...]

    def __init__(self, *filters: Filter) -> None:
        self.all = filters
        for positions, phases in _phases_by_filter_positions(*map(type, filters)).items():
            # Phases with the same filters share one tuple.
            includes_all = len(positions) == len(filters)
            phase_filters = (
                filters if includes_all else tuple([filters[index] for index in positions])
            )
            for phase in phases:
                setattr(self, phase, phase_filters)
        self.edits_requests = bool(
            self.edit_target or self.edit_client_fields or self.edit_request or self.finish_request
        )

    def find[F: Filter](self, kind: type[F]) -> F | None:
        """Return the filter of the class `kind`, or None if the route has none."""
        for route_filter in self.all:
            if type(route_filter) is kind:
                return route_filter
        return None

    def replacing(self, new: Filter) -> FilterChain:
        """Return a copy of this chain in which `new` replaces the filter of the same class."""
        return FilterChain(
            *[new if type(route_filter) is type(new) else route_filter for route_filter in self.all]
        )

    def for_responder(self, responder: Responder) -> FilterChain:
        """Return the filters that apply if `responder`, such as a login service, responds."""
        applying = tuple(
            filter(None, [route_filter.for_responder(responder) for route_filter in self.all])
        )
        return self if applying == self.all else FilterChain(*applying)

    def backend_target(self, target: bytes) -> bytes:
        """Return `target` as the backend gets it, or the same object if no filter changes it."""
        for route_filter in self.edit_target:
            if (edited := route_filter.edit_target(target)) is not None:
                return edited
        return target

    def backend_head(self, state: FilteredRequest, request: RequestHead) -> bytes:
        """Return the request's head for the backend, with the edits of all filters."""
        request_line = request.line
        lines = request.lines_to_forward
        # `state.client_of` also takes account of what trusted proxies state about the client.
        client_lines = state.client_of(request).lines  # `X-Forwarded-For` and the like.
        if not self.edits_requests:
            return b"%b%b%b%b\r\n" % (request_line, lines, client_lines, request.upgrade_lines)

        if (target := self.backend_target(request.target)) is not request.target:
            request_line = b"%b %b HTTP/1.1\r\n" % (request.method, target)
        # A trusted proxy may have passed on `X-Forwarded-*` fields that its client has written.
        lines += client_lines
        for route_filter in self.edit_client_fields:
            lines = route_filter.edit_client_fields(state, request, lines)
        for route_filter in self.edit_request:
            lines = route_filter.edit_request(state, request, lines)
        head = b"%b%b%b\r\n" % (request_line, lines, request.upgrade_lines)
        for route_filter in self.finish_request:
            head = route_filter.finish_request(state, request, head)
        return head

    def withholds(self, name: bytes) -> bool:
        """Return whether a client's field with the lower-case `name` is kept from the backend."""
        return any(route_filter.withholds(name) for route_filter in self.all)

    def body_transformer(self, request: RequestHead, origin: Address) -> BodyEditor | None:
        """Return the transformer for the body from the backend at `origin`, or None if none."""
        transformer = None
        # Each transformer feeds that of the next filter, so they are built from last to first.
        for route_filter in reversed(self.change_body):
            transformer = route_filter.change_body(request, origin, transformer)
        return transformer

    def upgrade_response_head(
        self, request: RequestHead, response: ResponseHead, origin: Address
    ) -> ResponseHead:
        """Return the 101 `response` of the backend at `origin` as the client gets it."""
        for route_filter in self.all:
            response = route_filter.edit_upgrade_response(request, response, origin)
        return response


@cache
def _phases_by_filter_positions(*kinds: type[Filter]) -> dict[tuple[int, ...], list[str]]:
    """Return which of the filter classes override which phases.

    A key holds indexes into `kinds`. For example, `{(0, 2): ["admit"]}` means that the first and
    the third class override `admit`.
    """
    layout: dict[tuple[int, ...], list[str]] = {}
    for phase in _PHASES:
        default_method = getattr(Filter, phase)
        positions = tuple(
            index for index, kind in enumerate(kinds) if getattr(kind, phase) is not default_method
        )
        layout.setdefault(positions, []).append(phase)
    return layout


NO_FILTERS: Final = FilterChain()
