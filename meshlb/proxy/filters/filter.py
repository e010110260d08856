"""Defines a filter: a route's middleware, such as a rate limit, a login or compression.

The methods of `Filter` are the phases of a request. A filter overrides only the phases that it
needs, and `FilterChain` calls it for those. One instance serves all requests of its route, and
often several routes, so it keeps no per-request state.

After the filters have admitted a request, the route's action handles it: the action forwards the
request to a pool, for example, or redirects the client. A reload of the configuration can move a
request that still waits to another route; see `readmit`.

These methods run for requests that Python serves. For requests on the C fast path, each filter
describes the same work as a list of steps; see `plan`.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import ClassVar, NamedTuple, Protocol, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.affinity.split import Split
from meshlb.core.protocols.http.forwarded import ClientFacts
from meshlb.core.protocols.http.placeholders import RequestVariables
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.http.trace_context import TraceParent
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.model import Address
from meshlb.net.reactor import Reactor
from meshlb.outcomes import Reason
from meshlb.proxy.logs.failure_log import FailureLog
from meshlb.proxy.rewriting.body_changes import BodyEditor
from meshlb.proxy.route_parts.local_response import LocalResponse, Page
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.proxy.traces.tracers import Tracer
from meshlb.records import dataclass
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.pool import Pool

GetVariables = Callable[[], RequestVariables]
"""Returns the request's values for placeholders, which are computed only if they are needed."""


class FilteredRequest(Protocol):
    """The part of a request's state that filters use."""

    known_variables: RequestVariables
    """The values for placeholders as far as they are computed, and the fields that a login adds."""
    peer: bytes
    """The address from which the connection comes, which may be that of a proxy in front."""
    received_bytes: int
    """How much of the request's body has arrived."""
    trace: TraceParent | None
    """The `traceparent` for the backend; None if the request is not traced."""

    @property
    def now(self) -> float:
        """The time on the event loop's clock."""

    @property
    def table_now(self) -> float:
        """The time on the clock of the stick table, which maps sessions to their backends."""

    @property
    def tracer(self) -> Tracer | None:
        """The listener's tracer; None if the listener does not trace."""

    @property
    def failure_log(self) -> FailureLog:
        """The listener's rate-limited log of failures."""

    @property
    def destination(self) -> Pool | Split[Pool] | None:
        """The route's pool, or its weighted split of pools; None if this node responds itself."""

    def client_of(self, request: RequestHead) -> ClientFacts:
        """Return the client's address and scheme, as far as trusted proxies state them."""

    def has_stricter_route(self, request: RequestHead) -> bool:
        """Return whether `request` would be refused, or need a login that this one has not."""

    def may_keep_original_url(self, request: RequestHead) -> bool:
        """Return whether `X-Original-URL` opens nothing, even if the backend serves its path."""

    def variables(self) -> RequestVariables:
        """Return `known_variables`, after computing them if that has not been done yet."""

    def note_failure(self, outcome: Reason) -> None:
        """Record that the request has failed with `outcome`, unless it has failed before."""

    def note_error(self, error: DownstreamError | UpstreamError) -> None:
        """Record `error` for the request's line in the access log."""


class WaitingClient(NamedTuple):
    """A client whose request waits while a filter decides on it in a task.

    Attributes:
        reactor: the event loop that serves the client.
        fd: the descriptor of the client's socket.
        address_pair: the source and destination in the client's PROXY header, if any.
        receiver: forwards a response, such as that of a login service, to the client.
        hand_over: gives `receiver` the connection on which that response arrives, and its pool.
    """

    reactor: Reactor
    fd: int
    address_pair: AddressPair | None
    receiver: ResponseReceiver
    hand_over: Callable[[Upstream, Pool], None]


DeferredAdmission = Callable[[WaitingClient], Awaitable[LocalResponse | bool]]
"""A coroutine function that decides whether a request is admitted.

It returns a response for this node to send, True if the request may continue, or False if the
client already has a response or has disconnected.
"""

AdmissionResult = LocalResponse | DeferredAdmission | None
"""The result of `Filter.admit`: a response to send, a decision to await, or None to admit."""


class Responder(Enum):
    """The source of a response that does not come from the route's action, such as its pool."""

    FILES = auto()
    """The route's static files, which are tried before its pool."""
    LOGIN_SERVICE = auto()
    """The route's login service, whose refusal is forwarded to the client."""
    ROUTE_TABLE = auto()
    """Route matching, which may refuse the client before any filter runs."""


class Filter(ABC):
    """One thing that a route does to its requests or responses.

    Attributes:
        own_response_inputs: the lower-case names of the request's fields that `error_page` and
            `edit_own_response` read. The C code caches this node's own responses by their values.
        survives_rerouting: whether the filter still applies to a request that a reload moves to a
            route without such a filter.
    """

    __slots__ = ()

    own_response_inputs: ClassVar[tuple[bytes, ...]] = ()
    survives_rerouting: ClassVar[bool] = False

    @classmethod
    @abstractmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        """Return the filter for a route, or None if the route does not need it.

        `source` has what the listener's routes have in common, such as its settings and the pools.
        """

    @abstractmethod
    def plan(self, draft: PlanDraft) -> None:
        """Add steps to `draft`, the route's program for the C fast path.

        The steps either do the filter's work in C, or hand the affected requests over to Python.
        """

    @abstractmethod
    def explain(self) -> str:
        """Return what the filter does, for `meshlb explain`."""

    def for_responder(self, responder: Responder) -> Filter | None:
        """Return the variant of this filter for a response from `responder`, or None to skip it.

        By default, a filter applies to all responses except the refusals of route matching.
        """
        return None if responder is Responder.ROUTE_TABLE else self

    # 1. The request arrives

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        """Decide whether `request` continues to the next filter, and finally to the action."""
        return None

    def readmit(
        self, state: FilteredRequest, request: RequestHead, previous: Filter | None
    ) -> AdmissionResult:
        """Decide again on an admitted request that a reload has moved to this filter's route.

        `previous` is the filter of the same class on the request's previous route, if it had one.
        """
        return None

    def revoke(self, state: FilteredRequest) -> None:
        """Undo `admit`, because a reload has moved the request to a route without such a filter."""
        return

    @property
    def may_admit_again(self) -> bool:
        """Whether `admit` may run again after a hot upgrade hands the request to a new process."""
        return True

    def admit_body(self, size_bytes: int) -> LocalResponse | None:
        """Return the refusal of a request whose body has grown to this size, or None."""
        return None

    def collect_body(self, state: FilteredRequest, request: RequestHead) -> int | None:
        """Return a size limit in bytes if the whole body is to be buffered before forwarding.

        A backend is then chosen once the body is complete. 0 stands for the node's own limit. None
        leaves the decision to the next filter; if all filters return None, the body is streamed.
        """
        return None

    # 2. The request goes to a backend. `lines` are header lines, each of which ends with CRLF.

    def edit_target(self, target: bytes) -> bytes | None:
        """Return the request target for the backend, or None to leave it to the next filter."""
        return None

    def edit_client_fields(
        self, state: FilteredRequest, request: RequestHead, lines: bytes
    ) -> bytes:
        """Edit the client's header `lines` and `X-Forwarded-*`, before any filter adds its own."""
        return lines

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        """Edit the header `lines` for the backend, after all filters have edited the client's."""
        return lines

    def finish_request(self, state: FilteredRequest, request: RequestHead, head: bytes) -> bytes:
        """Edit the complete `head` for the backend, after all header rules have been applied."""
        return head

    def withholds(self, name: bytes) -> bool:
        """Return whether a client's field with the lower-case `name` is kept from the backend."""
        return False

    # 3. The backend responds. `origin` is its address.

    def wants_retry(self, response: ResponseHead, retries: int) -> bool:
        """Return whether to discard `response` and retry; `retries` counts earlier retries.

        Only requests that are safe to repeat get here. The filter has to limit their retries.
        """
        return False

    def retry_delay_s(self) -> float:
        """Return how long to wait before the retry that `wants_retry` has asked for."""
        return 0.0

    def change_body(
        self, request: RequestHead, origin: Address, then: BodyEditor | None
    ) -> BodyEditor | None:
        """Return a transformer for the response's body, which passes its output on to `then`.

        `then` is the transformer of the later filters, if they have one. A filter that leaves the
        body alone returns `then` itself.
        """
        return then

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        """Edit the head of `response`."""
        return

    def reads_ahead(
        self, state: FilteredRequest, request: RequestHead, response: ResponseHead | None
    ) -> bool:
        """Return whether to buffer the body, so that a slow client does not hold up the backend.

        `response` is None if the C code has already sent the head, after running the steps of
        `plan`.
        """
        return False

    def edit_upgrade_response(
        self, request: RequestHead, response: ResponseHead, origin: Address
    ) -> ResponseHead:
        """Edit a 101 (Switching Protocols) `response`, and return the result."""
        return response

    # 4. Or this node responds itself; `request` is None if its head could not be parsed.

    def error_page(
        self, status: int, request: RequestHead | None, variables: GetVariables, pool: Pool | None
    ) -> Page | None:
        """Return the body for this node's own response, or None to leave it to the next filter."""
        return None

    def edit_own_response(
        self, status: int, request: RequestHead | None, variables: GetVariables, lines: bytes
    ) -> bytes:
        """Edit the header `lines` of this node's own response."""
        return lines


@dataclass(slots=True)
class FilteredResponse:
    """A backend's response on its way through the filters.

    Attributes:
        head: may be shared with other requests, so a filter replaces it instead of changing it.
        body: the first part of the body.
        origin: the address of the backend.
        added_lines: header lines that are added to `head` for this client only.
    """

    head: ResponseHead
    body: bytes
    origin: Address
    added_lines: bytes = b""
