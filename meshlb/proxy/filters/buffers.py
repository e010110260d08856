"""Keeps slow clients from occupying backends: `buffer_requests` and `buffer_responses`.

This filter decides which bodies are buffered; `proxy.buffers` stores them.
"""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.model import PoolName
from meshlb.proxy.buffers.never_buffered import (
    BUFFERING_FIELD,
    STREAM_TYPES,
    is_full_duplex,
    is_stream,
)
from meshlb.proxy.filters.filter import Filter, FilteredRequest, Responder
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool


@dataclass(frozen=True, slots=True, kw_only=True)
class Buffers(Filter):
    """Buffers bodies according to the route's options, or else those of its pools.

    Attributes:
        buffers_requests: whether requests are buffered. On a route with several pools (a split),
            one pool that buffers is enough, because the body is read before a pool is chosen.
        response_pools: the pools whose responses are buffered.
        max_body_bytes: the route's limit for request bodies; 0 if it has none.
    """

    buffers_requests: bool
    response_pools: frozenset[PoolName]
    max_body_bytes: int

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        pool_settings = {name: source.pools[name].settings for name in settings.pools}
        buffers_requests = settings.buffer_requests
        buffers_responses = settings.buffer_responses
        # An option that the route leaves unset (None) is taken from its pools.
        if buffers_requests is None:
            buffers_requests = any(pool.buffer_requests for pool in pool_settings.values())
        response_pools = [
            name
            for name, pool in pool_settings.items()
            if (pool.buffer_responses if buffers_responses is None else buffers_responses)
        ]
        if not (buffers_requests or response_pools):
            return None
        limit_bytes = settings.max_body_bytes or 0
        return cls(
            buffers_requests=buffers_requests,
            response_pools=frozenset(response_pools),
            max_body_bytes=limit_bytes,
        )

    def for_responder(self, responder: Responder) -> None:
        """Return None, to skip responses such as static files: only backends need protection."""

    def collect_body(self, state: FilteredRequest, request: RequestHead) -> int | None:
        """Return the size limit if the body is buffered (0: the node's own limit), or else None."""
        # In an upgrade or an RPC stream, the client may wait for the response before it ends its
        # request, so neither direction is buffered.
        return (
            self.max_body_bytes if self.buffers_requests and not is_full_duplex(request) else None
        )

    def reads_ahead(
        self, state: FilteredRequest, request: RequestHead, response: ResponseHead | None
    ) -> bool:
        """Return whether to buffer the body; `response` is None if C has already sent its head."""
        if not self._buffers_responses_of(state.destination) or is_full_duplex(request):
            return False
        # The backend of a live stream has to notice that its client reads slowly.
        return response is None or not is_stream(response)

    def _buffers_responses_of(self, destination: Pool | Split[Pool] | None) -> bool:
        return isinstance(destination, Pool) and destination.name in self.response_pools

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code, which does not buffer, hand an exchange over to Python if it has to.

        That applies to a request whose body is incomplete or chunked, and to a response whose
        client reads slowly or that may be a live stream.
        """
        if self.buffers_requests:
            draft.admission_steps.append(Step(Do.LEAVE_UNLESS_WHOLE))
        if self._buffers_responses_of(draft.destination):
            draft.inspection_steps.append(
                Step(Do.LEAVE_IF_STREAM, STREAM_TYPES, (BUFFERING_FIELD,))
            )

    def explain(self) -> str:
        if self.buffers_requests and self.response_pools:
            return "buffers requests and responses"
        return "buffers requests" if self.buffers_requests else "buffers responses"
