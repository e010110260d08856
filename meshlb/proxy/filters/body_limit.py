"""Limits the size of request bodies: the option `max_body`."""

from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import AdmissionResult, Filter, FilteredRequest
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.host_path import route_name_of
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

CHUNK_OVERHEAD_DIVISOR: Final = 64
"""A chunked body may exceed the limit by the limit divided by this, for its chunk headers."""


@dataclass(frozen=True, slots=True, eq=False)
class BodyLimit(Filter):
    """Refuses a body by its `Content-Length`, or else as soon as it has grown too large."""

    max_body_bytes: int
    route_name: str

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        return (
            cls(settings.max_body_bytes, route_name_of(settings))
            if settings.max_body_bytes
            else None
        )

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        return self._too_large() if request.body.length > self.max_body_bytes else None

    def readmit(
        self, state: FilteredRequest, request: RequestHead, previous: Filter | None
    ) -> AdmissionResult:
        """Apply a new or lower limit, also to the part of the body that has already been read.

        A reload has moved the request to this route; `previous` is its former route's limit, if
        any.
        """
        if isinstance(previous, BodyLimit) and previous.max_body_bytes <= self.max_body_bytes:
            # The request has passed a limit that was at least as strict. Another check could refuse
            # a buffered body that has used the allowance for chunk headers.
            return None
        return self.admit(state, request) or self.admit_body(state.received_bytes)

    def admit_body(self, size_bytes: int) -> LocalResponse | None:
        limit_bytes = self.max_body_bytes
        return (
            self._too_large()
            if size_bytes > limit_bytes + limit_bytes // CHUNK_OVERHEAD_DIVISOR
            else None
        )

    def _too_large(self) -> LocalResponse:
        reason = f"a body is larger than `max_body` of the route {self.route_name or 'for all'}"
        return LocalResponse(413, keep_alive=False, limit="body", reason=reason)

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code hand a request over to Python once its body may be too large."""
        draft.admission_steps.append(Step(Do.LIMIT_BODY, self.max_body_bytes))

    def explain(self) -> str:
        return f"limits request bodies to {self.max_body_bytes:,} bytes"
