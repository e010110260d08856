"""The instruction set of the C fast path. A plan is one route, compiled into these steps.

For example, `max_body` becomes `Step(Do.LIMIT_BODY, 1_000_000)`. The C code can involve Python in
two ways. A `LEAVE…` step falls back: it hands the exchange over to Python. An `ASK…` or `LEARN…`
step calls Python for one result, and the exchange continues in C.

A template is text into which the C code fills facts (properties of the exchange). A split divides
sessions between several pools.

The C code has the same enums in `native/plan/steps.h`, and is not imported if they differ.
"""

from collections.abc import Callable
from enum import IntEnum, auto
from typing import Any, NamedTuple

from meshlb.native import c_struct
from meshlb.proxy.plans.facts import Template
from meshlb.records import dataclass


class Do(IntEnum):
    """The opcode of a step. `first` and `second` are the operands in its `Step`.

    To fall back is to hand the exchange over to Python. Names of header fields are in lower case.
    """

    # Steps that decide whether the C code may serve a request.
    LEAVE = 0
    """Fall back, with the `Count` in `first` as the reason. It is also a step for responses."""
    TRACE = auto()
    """Continue or begin a trace, with the `Sampling` in `first`. `SEND` writes `traceparent`."""
    LIMIT_BODY = auto()
    """Fall back once the request body may exceed `first` bytes."""
    LEAVE_UNLESS_WHOLE = auto()
    """Fall back unless the complete request body has arrived, and is not chunked."""
    LOG_IN = auto()
    """Get the logged-in user from the `PlanCallback` in `first`, and fall back if there is none."""
    LEAVE_UNLESS = auto()
    """Fall back unless the `PlanCallback` in `first` returns True; `second` is the `Count`."""
    LOOK_FOR_FILE = auto()
    """Fall back unless it is certain that the route has no static file for the request."""
    LEAVE_IF_LINE_HAS = auto()
    """Fall back if the request line contains a text in `first`; `second` is the `Count`.

    A WebSocket handshake stays in C, since Python sees every response to it except a 101 anyway.
    """
    LEAVE_IF_FIELD = auto()
    """Fall back if the request has a field in `first`, or a lookalike; `second` is the `Count`."""
    READ_SOAP = auto()
    """Read `Fact.SOAP_ELEMENTS`, or fall back if the SOAP Header is incomplete.

    `first` has the names of the elements. `second` says whether to wait for the start of the body,
    which is the case if the first sticky rule reads SOAP.
    """

    # Steps that edit the head (the start line and header fields) of a request or a response.
    SET_TARGET = auto()
    """Replace the request target by the template `first`.

    If the new path lacks its leading slash or contains `/..`, Python writes the head, as with
    `ASK`.
    """
    REMOVE = auto()
    """Remove the header fields whose names are in `first`, or begin with a text in `second`."""
    PREPEND = auto()
    """Insert the header lines of the template `first` before all others."""
    ADD = auto()
    """Append the header lines of the template `first`."""
    ADD_IF_MISSING = auto()
    """Append the header line `first`, unless the one field that `second` names is present."""
    ADD_IF_CERTIFICATE = auto()
    """Append the header lines of the template `first` if the client has a certificate."""
    CUT_COOKIE_PREFIX = auto()
    """Remove the start of the value of the cookie named `first`, up to its first `~`."""
    BY_STATUS = auto()
    """Run the steps `first[status]`, where `status` is that of the response."""

    # Steps that may have Python write the entire head, in place of the edits above.
    ASK = auto()
    """Have Python write the head."""
    ASK_IF_FIELD = auto()
    """Have Python write the head if it has one of the fields that `first` names."""
    ASK_IF_COOKIES_REPEAT = auto()
    """Have Python write the head if two cookies of the request may have the same name."""
    ASK_IF_COOKIE_SET = auto()
    """Have Python write the head if a Set-Cookie field contains the lower-case name `first`."""
    ASK_IF_LOGIN = auto()
    """Have Python write the head if the response may begin a login, which renews our cookie.

    This applies once the load-balancer cookie is no longer fresh, which is from the time
    `KnownSession.check_logins_from` on.
    """
    COMPRESS = auto()
    """Compress the response, with the `ResponseCodings` in `first`.

    `second` is a pair: the names of the fields that decide on compression, and of those that it
    removes. If another step has Python write the head, fall back unless the body is complete.
    """
    WATCH_EVENTS = auto()
    """Fall back if the first Server-Sent Event in the response to a GET may issue a session id.

    An event stream falls back at once unless it is chunked, is uncompressed and has the status
    `first`.
    """
    LEAVE_IF_STREAM = auto()
    """Fall back if an incomplete response may be a live stream, other than Server-Sent Events.

    The C code would treat it as a download, whose rest Python buffers for a slow client. Such a
    stream has one of the media type prefixes in `first`, or a field that `second` names.
    """

    # Steps that find the responses in which a backend may issue a session id. They call Python to
    # learn the id, that is, to pin it to that backend. The response waits meanwhile.
    LEARN_IF_FIELD = auto()
    """Learn if the response has the field `first`, unless that repeats the request's key."""
    LEARN_IF_COOKIE_SET = auto()
    """Learn if a Set-Cookie field contains the lower-case name `first`."""
    LEARN_IF_HANDSHAKE = auto()
    """Learn if `EXPECT_ID` has found that the request may be a handshake, such as Socket.IO's."""
    LEARN_IF_CREATED = auto()
    """Learn if the status is 201 or 202, and there is a Location field."""
    LEARN_IF_POST = auto()
    """Learn if a POST gets a status from 200 to 202.

    A request that has followed a pin of the sticky rule with the label `first` is exempt.
    """
    LEARN_IF_SOAP = auto()
    """Learn if the response's SOAP Header may have one of the elements that `first` names.

    An element that only repeats the request's session key is ignored.
    """

    # Steps that send a request to its backend, or respond to it.
    LIMIT_RATE = auto()
    """Count the request against a rate limit, or refuse it.

    `first` is the `PlanCallback` that returns the request's key in the limit. `second` is a pair:
    the `Limit`, and a `PlanCallback` that returns the refusal, as for `ANSWER`.
    """
    LOOK_FOR_ID = auto()
    """Look for a backend-issued session id where the `IssuedIdLocations` in `second` say.

    If the request has one, `SEND` builds its cache key from the template `first`.
    """
    EXPECT_ID = auto()
    """Check whether the request may ask for a new session id, by the `IdRequests` in `first`.

    If so, and if it accepts a coding that is not among those in `second`, Python writes the head.
    A request for a WebSocket skips this step.
    """
    CHECK_WITHIN = auto()
    """Check the connection again within `first` seconds, for a short time-out or `ttl`."""
    SPLIT = auto()
    """Switch to the route's copy for the pool that `SEND` chooses among those of a split.

    `first` maps the connector of each pool to that copy; see `Route.split_routes`.
    """
    SEND = auto()
    """Send the request to its session's backend, which is cached under the key template `first`.

    A request without a session key gets the next of the backends that Python has picked in advance,
    the `PreparedPicks` in `second`.
    """
    ANSWER = auto()
    """Send the client the `PrerenderedResponse` that the `PlanCallback` in `first` returns.

    If `second` is not None, only requests with that method get the response.
    """


class Count(IntEnum):
    """The index of a counter that the C code increments.

    The first four say how a request got its backend. All from `OPTION` on are reasons for falling
    back to Python, which `meshlb_python_requests_total` reports; see docs/performance.md.
    """

    UNPINNED = 0
    """The request has no session key, and begins no session."""
    PINS_HIT = auto()
    """The request has followed its session's pin."""
    PINS_NEW = auto()
    """The request begins a session, with a new load-balancer cookie."""
    PINS_CLAIMED = auto()
    """The cluster has to agree on a pin for the request's new key.

    This value only marks such a session; the stick table does the counting.
    """
    OPTION = auto()
    """The route has an option that only Python implements."""
    OWN_ANSWER = auto()
    """This node responds itself, and the C code cannot send that response."""
    LOGIN = auto()
    FILE = auto()
    LIMIT = auto()
    BUFFER = auto()
    ISSUED_ID = auto()
    """The request has a backend-issued session id whose pin this node has to fetch."""
    NEW_PIN = auto()
    """The session needs a pin that only Python can arrange, for example because it has to move."""
    BACKEND = auto()
    """The C code cannot get a connection to the chosen backend."""
    RESPONSE = auto()
    """The response needs handling that only Python has."""


class Step(NamedTuple):
    """One instruction of a plan, with its operands. The C code reads the fields in this order."""

    do: Do
    first: Any = None
    second: Any = None


class IssuedIdLocations(NamedTuple):
    """Where a request may carry a session id that a backend has issued.

    The C code reads the fields in this order.
    """

    fields: tuple[bytes, ...]
    """The names of the header fields."""
    parameters: tuple[bytes, ...]
    """The names of the query parameters, each with its equals sign, such as `b"sid="`."""
    may_have_id: Callable[[bytes], bool]
    """Takes a request line with such a parameter; returns whether it may really be an issued id."""


class IdRequests(NamedTuple):
    """The requests whose response may have a new session id in its body.

    The C code reads the fields in this order.
    """

    handshakes: tuple[tuple[bytes, bytes], ...]
    """The `target_hint` and `continuation_parameter` of each `SessionProtocol`. The target of a
    handshake contains the former, and has no value for the latter. If there are any, a request for
    an event stream counts too; see `may_open_mcp_stream`."""
    includes_posts: bool
    """Whether any POST may be such a request, because a sticky rule has `learn`."""


class PlanCallback(NamedTuple):
    """A Python function that the C code calls for a decision, and the cache key for its result.

    The C code reads the fields in this order.
    """

    cache_key: Template | None
    """The cache key, with all facts that the decision depends on; None: it is not cached."""
    decide: Any
    """The function, which takes a `PlanRequest` and returns `(expiry time, decision)`."""


@c_struct
@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A route, compiled into the steps by which the C code serves its requests.

    Attributes:
        conditions: checks the route's conditions other than host and path; None: it has none.
        request: the steps for a request. The last one is `SEND`, `ANSWER` or `LEAVE`.
        response: the steps for the head of its response.
        learning: the steps that find out whether that response may begin a session.
        switching: the steps for a 101 (Switching Protocols). If one of them calls for Python,
            Python forwards the response.
        response_timeout_s: the pool's `response_timeout`.
        idle_timeout_s: the listener's `timeouts.idle`, or the pool's `stream_timeout` if that is
            shorter.
        handoff_after_s: the age at which Python takes an exchange over, for the route's `timeout`.
        recheck_s: how often a long-running exchange is checked.
        log: the template for the line in the access log; None: there is no log.
        python_only_option: the option because of which Python serves all requests; empty: there is
            none.
    """

    conditions: PlanCallback | None = None
    request: tuple[Step, ...]
    response: tuple[Step, ...] = ()
    learning: tuple[Step, ...] = ()
    switching: tuple[Step, ...] = ()
    response_timeout_s: float = 0.0
    idle_timeout_s: float = 0.0
    handoff_after_s: float = float("inf")
    recheck_s: float = 0.0
    log: Template | None = None
    python_only_option: str = ""

    def fallback_reason(self, request_line: bytes) -> Count | None:
        """Return why a request falls back to Python, if its request line alone shows that.

        None means that the C code may be able to serve it.
        """
        for do, first, second in self.request:
            if do is Do.LEAVE:
                return Count(first)
            if do is Do.LEAVE_IF_LINE_HAS and any(text in request_line for text in first):
                return Count(second)
        return None
