"""Groups the filters of one route by phase, so that a request visits only those that act in it."""

from functools import cache
from typing import Final, TypeVar

from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.model import Address
from meshlb.proxy.filters.filter import Filter, FilteredRequest, Responder
from meshlb.proxy.rewriting.body_changes import ChangedBody

F = TypeVar("F", bound=Filter)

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
"""The phases that each forwarded request passes. The rarer ones visit all filters."""


class FilterChain:
    """The filters of a route. Each phase has an attribute, such as `admit`, with its filters.

    Attributes:
        all: all filters, in their order.
        edits_requests: backends may get another head than the client has sent.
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
        for positions, phases in _layout(*map(type, filters)).items():
            is_all = len(positions) == len(filters)
            acting = filters if is_all else tuple([filters[at] for at in positions])
            for phase in phases:
                setattr(self, phase, acting)
        self.edits_requests = bool(
            self.edit_target or self.edit_client_fields or self.edit_request or self.finish_request
        )

    def find(self, kind: type[F]) -> F | None:
        """Return the filter of a `kind`, or None if the route has none."""
        for each in self.all:
            if type(each) is kind:
                return each
        return None

    def replacing(self, new: Filter) -> "FilterChain":
        """Return these filters with `new` in place of the one of its kind."""
        return FilterChain(*[new if type(each) is type(new) else each for each in self.all])

    def for_responder(self, responder: Responder) -> "FilterChain":
        """Return the filters that apply if `responder` responds."""
        applying = tuple(filter(None, [each.for_responder(responder) for each in self.all]))
        return self if applying == self.all else FilterChain(*applying)

    def backend_target(self, target: bytes) -> bytes:
        """Return `target` as the backend gets it, or the same object if no filter changes it."""
        for each in self.edit_target:
            if (edited := each.edit_target(target)) is not None:
                return edited
        return target

    def backend_head(self, state: FilteredRequest, request: RequestHead) -> bytes:
        """Return the head for the backend."""
        line = request.line
        lines = request.forward
        of_client = state.client_of(request).lines
        if not self.edits_requests:
            return b"%b%b%b%b\r\n" % (line, lines, of_client, request.upgrade_forward)
        if (target := self.backend_target(request.target)) is not request.target:
            line = b"%b %b HTTP/1.1\r\n" % (request.method, target)
        for each in self.edit_client_fields:
            lines = each.edit_client_fields(request, lines)
        lines += of_client
        for each in self.edit_request:
            lines = each.edit_request(state, request, lines)
        head = b"%b%b%b\r\n" % (line, lines, request.upgrade_forward)
        for each in self.finish_request:
            head = each.finish_request(state, request, head)
        return head

    def withholds(self, name: bytes) -> bool:
        """Return whether a client's field with the lower-case `name` is kept from the backend."""
        return any(each.withholds(name) for each in self.all)

    def changed_body(self, request: RequestHead, origin: Address) -> ChangedBody | None:
        """Return the change to the body that the backend at `origin` sends, or None if it stays."""
        changed = None
        for each in reversed(self.change_body):
            changed = each.change_body(request, origin, changed)
        return changed

    def switching_head(
        self, request: RequestHead, response: ResponseHead, origin: Address
    ) -> ResponseHead:
        """Return the 101 of the backend at `origin` as the client gets it."""
        for each in self.all:
            response = each.edit_switch(request, response, origin)
        return response


@cache
def _layout(*kinds: type[Filter]) -> dict[tuple[int, ...], list[str]]:
    """Return which filter positions act in which phases, such as `{(0, 2): ["admit"]}`."""
    layout: dict[tuple[int, ...], list[str]] = {}
    for phase in _PHASES:
        idle = getattr(Filter, phase)
        positions = tuple(at for at, kind in enumerate(kinds) if getattr(kind, phase) is not idle)
        layout.setdefault(positions, []).append(phase)
    return layout


NO_FILTERS: Final = FilterChain()
