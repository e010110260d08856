"""Defines a filter: a route's middleware, such as a rate limit, a login or compression.

A filter overrides only the phases that it needs, and a request visits only those. One instance
serves all requests of its route, and often several routes, so it keeps no per-request state.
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
from meshlb.proxy.rewriting.body_changes import ChangedBody
from meshlb.proxy.route_parts.own_answer import OwnAnswer, Page
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.proxy.traces.tracers import Tracer
from meshlb.records import dataclass
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.pool import Pool

Variables = Callable[[], RequestVariables]
"""Returns the request's values for placeholders, which are computed only if they are needed."""


class FilteredRequest(Protocol):
    """The part of a `RequestState` that filters use; that class describes the members."""

    known_variables: RequestVariables
    peer: bytes
    received_bytes: int
    trace: TraceParent | None

    @property
    def now(self) -> float: ...

    @property
    def table_now(self) -> float: ...

    @property
    def tracer(self) -> Tracer | None: ...

    @property
    def failure_log(self) -> FailureLog: ...

    @property
    def destination(self) -> Pool | Split[Pool] | None: ...

    def client_of(self, request: RequestHead) -> ClientFacts: ...

    def host_patterns_of(self, authority: bytes) -> set[bytes]: ...

    def variables(self) -> RequestVariables: ...

    def note_failure(self, outcome: Reason) -> None: ...

    def note_error(self, error: DownstreamError | UpstreamError) -> None: ...


class WaitingClient(NamedTuple):
    """A client whose request waits for a filter's task.

    Attributes:
        fd, address_pair: describe its connection; see `ClientConnection`.
        receiver: receives a response on the client's behalf, such as a login service's.
        hand_over: gives `receiver` a backend connection and its pool, to forward the response.
    """

    reactor: Reactor
    fd: int
    address_pair: AddressPair | None
    receiver: ResponseReceiver
    hand_over: Callable[[Upstream, Pool], None]


Deferred = Callable[[WaitingClient], Awaitable[OwnAnswer | bool]]
"""Decides in a task. True: the request goes on; False: the client has a response, or has left."""

Objection = OwnAnswer | Deferred | None
"""The result of `Filter.admit`: a response, a task that will decide, or None to go on."""


class Responder(Enum):
    """What responds to a request in place of the route's action."""

    FILES = auto()
    """The route's static files, which are tried before its pool."""
    LOGIN_SERVICE = auto()
    ROUTE_TABLE = auto()
    """Route matching, which may refuse the client before any filter runs."""


class Filter(ABC):
    """One thing that a route does to its requests or responses.

    Attributes:
        answer_fields: the lower-case names of the fields that `error_page` and `edit_answer` read.
        follows_request: it still applies to a request that a reload moves to a route without it.
    """

    __slots__ = ()

    answer_fields: ClassVar[tuple[bytes, ...]] = ()
    follows_request: ClassVar[bool] = False

    @classmethod
    @abstractmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        """Return the filter for a route, or None if the route does not need it."""

    @abstractmethod
    def plan(self, draft: PlanDraft) -> None:
        """Add the steps by which the C code does the same, or leaves the work to Python."""

    @abstractmethod
    def explain(self) -> str:
        """Return what the filter does, for `meshlb explain`."""

    def for_responder(self, responder: Responder) -> "Filter | None":
        """Return the variant of this filter for a response from `responder`; None: skip it."""
        return None if responder is Responder.ROUTE_TABLE else self

    # 1. The request arrives

    def admit(self, state: FilteredRequest, request: RequestHead) -> Objection:
        """Decide whether `request` goes on to the next filter, and in the end to the action."""
        return None

    def readmit(
        self, state: FilteredRequest, request: RequestHead, earlier: "Filter | None"
    ) -> Objection:
        """Do as `admit` for an admitted request that a reload has moved to this filter's route.

        `earlier` is the filter of the same kind on the route that the request leaves.
        """
        return None

    def revoke(self, state: FilteredRequest) -> None:
        """Undo `admit`, because a reload has moved the request to a route without such a filter."""
        return

    @property
    def may_admit_again(self) -> bool:
        """Whether it is safe to run `admit` again, if an upgrade hands the request over."""
        return True

    def admit_body(self, size_bytes: int) -> OwnAnswer | None:
        """Return the refusal of a request whose body has grown to this size, or None."""
        return None

    def collect_body(self, state: FilteredRequest, request: RequestHead) -> int | None:
        """Return a limit in bytes, to have the whole body collected before a backend is chosen.

        0 means the node's limit. None leaves it to the next filter; if all do, the body streams.
        """
        return None

    # 2. The request goes to a backend. Lines always end with their CRLF.

    def edit_target(self, target: bytes) -> bytes | None:
        """Return the client's `target` as the backend gets it; None: the next filter decides."""
        return None

    def edit_client_fields(self, request: RequestHead, lines: bytes) -> bytes:
        """Edit the field `lines` that the client has sent."""
        return lines

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        """Edit the field `lines` for the backend, including those that describe the client."""
        return lines

    def finish_request(self, state: FilteredRequest, request: RequestHead, head: bytes) -> bytes:
        """Edit the complete `head` for the backend, which no setting changes any more."""
        return head

    def withholds(self, name: bytes) -> bool:
        """Return whether a client's field with the lower-case `name` is kept from the backend."""
        return False

    # 3. The backend at `origin` responds

    def wants_retry(self, response: ResponseHead, retries: int) -> bool:
        """Return whether to discard `response` and retry; `retries` counts earlier retries.

        Only requests that are safe to repeat get here. The filter has to limit their retries.
        """
        return False

    def retry_delay_s(self) -> float:
        """Return how long to wait after `wants_retry`."""
        return 0.0

    def change_body(
        self, request: RequestHead, origin: Address, then: ChangedBody | None
    ) -> ChangedBody | None:
        """Return the change to the response's body, which passes its output on to `then`."""
        return then

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: "FilteredResponse"
    ) -> None:
        """Edit the head of `response`."""
        return

    def reads_ahead(
        self, state: FilteredRequest, request: RequestHead, response: ResponseHead | None
    ) -> bool:
        """Return whether to take the body from the backend faster than the client reads it.

        `response` is None if the C code has sent the head, after the steps of `plan`.
        """
        return False

    def edit_switch(
        self, request: RequestHead, response: ResponseHead, origin: Address
    ) -> ResponseHead:
        """Edit a `response` that switches protocols."""
        return response

    # 4. Or this node responds itself; `request` is None if its head could not be parsed.

    def error_page(
        self, status: int, request: RequestHead | None, variables: Variables, pool: Pool | None
    ) -> Page | None:
        """Return the page for this node's own response; None: the next filter decides."""
        return None

    def edit_answer(
        self, status: int, request: RequestHead | None, variables: Variables, lines: bytes
    ) -> bytes:
        """Edit the field `lines` of the response."""
        return lines


@dataclass(slots=True)
class FilteredResponse:
    """A backend's response on its way through the filters.

    Attributes:
        head: may be shared with other requests, so a filter replaces it instead of changing it.
        body: the first part of the body.
        origin: the address of the backend.
        added: further field lines, for this client only.
    """

    head: ResponseHead
    body: bytes
    origin: Address
    added: bytes = b""
