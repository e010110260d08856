"""Traces the requests of a route: its option `trace`, and the listener's `tracing`.

This filter sets the `traceparent` for backends; `proxy.traces` exports the spans.
"""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.trace_context import TraceParent, with_parent
from meshlb.proxy.filters.filter import AdmissionResult, Filter, FilteredRequest
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class Tracing(Filter):
    """Continues the trace of the caller, or begins one."""

    # The filter stays with a request that a reload moves to an untraced route: once its span has
    # begun, the backend's spans belong below it.
    survives_rerouting = True

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        tracing = source.listener.tracing
        if tracing is None:
            return None
        is_traced = tracing.by_default if settings.trace is None else settings.trace
        if not is_traced:
            return None
        # The filter has no settings, so all routes of the listener share one instance.
        return source.shared(cls, cls)

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        """Begin the request's span. No request is refused."""
        if (tracer := state.tracer) is not None:
            is_from_trusted_proxy = state.client_of(request).is_via_trusted_proxy
            state.trace = tracer.begin(
                client_traceparent(request), is_relayed=is_from_trusted_proxy
            )
        return None

    def finish_request(self, state: FilteredRequest, request: RequestHead, head: bytes) -> bytes:
        return with_trace(state, request, head)

    def plan(self, draft: PlanDraft) -> None:
        """Have the C fast path begin the span, with the listener's settings for sampling."""
        if draft.sampling is not None:
            draft.admission_steps.append(Step(Do.TRACE, draft.sampling))

    def explain(self) -> str:
        return "traces requests"


def client_traceparent(request: RequestHead) -> TraceParent | None:
    """Return the `traceparent` that the client has sent, if it is valid."""
    return TraceParent.parse(request.field(b"traceparent"))


def with_trace(state: FilteredRequest, request: RequestHead, head: bytes) -> bytes:
    """Add the request's `traceparent`, if any, to a `head` for a backend or login service."""
    if state.trace is None:
        return head
    return with_parent(head, state.trace, is_continued=client_traceparent(request) is not None)
