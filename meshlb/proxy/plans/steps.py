"""The instruction set of the C fast path. A *plan* is one route, compiled into these steps.

For example, `max_body` becomes `Step(Do.LIMIT_BODY, 1_000_000)`. To *leave* is to hand the exchange
over to Python; to *ask* is to call Python for one result and continue in C. The C code has the same
lists in `native/plan/steps.h`, and is not imported if they differ.
"""

from collections.abc import Callable
from enum import IntEnum, auto
from typing import Any, NamedTuple

from meshlb.native import c_struct
from meshlb.proxy.plans.facts import Template
from meshlb.records import dataclass


class Do(IntEnum):
    """What a step does. The names in parentheses are its arguments."""

    # Admit a request.
    LEAVE = 0
    """Leave the exchange to Python (`Count`). It is also a step for a response."""
    TRACE = auto()
    """Continue or begin the trace, and sample it (`Sampling`). `SEND` writes `traceparent`."""
    LIMIT_BODY = auto()
    """Leave once the body may be too large (bytes)."""
    LEAVE_UNLESS_WHOLE = auto()
    """Leave unless all of the body has arrived, with a stated length."""
    LOG_IN = auto()
    """Find out the user, and leave if there is none (question)."""
    LEAVE_UNLESS = auto()
    """Leave unless the answer is True (question, `Count`)."""
    LOOK_FOR_FILE = auto()
    """Leave unless it is certain that the route has no file for the request."""
    LEAVE_IF_LINE_HAS = auto()
    """Leave if the request line contains one of the texts. A WebSocket handshake stays, since
    Python sees every response to it except a 101 anyway (texts, `Count`).
    """
    READ_SOAP = auto()
    """Read `Fact.SOAP_ELEMENTS`, or leave if the SOAP Header is incomplete. If the first sticky
    rule reads SOAP, wait for the start of the body (element names, whether to wait).
    """

    # Change the head of a request or a response.
    SET_TARGET = auto()
    """Replace the target, or ask if its path lacks the first slash or has `/..` (template)."""
    REMOVE = auto()
    """Remove fields (lower-case names)."""
    PREPEND = auto()
    """Put lines in front of all others (template)."""
    ADD = auto()
    """Put lines behind all others (template)."""
    ADD_IF_MISSING = auto()
    """Add a line unless there is a field with its name (template, its one name)."""
    ADD_IF_CERTIFICATE = auto()
    """Do as `ADD` if the client has a certificate (template)."""
    CUT_COOKIE_PREFIX = auto()
    """Remove the start of a cookie's value, up to its first `~` (name)."""
    BY_STATUS = auto()
    """Carry out the steps for the status of the response (steps by status)."""

    # Ask Python for the whole head, in place of those changes.
    ASK = auto()
    ASK_IF_FIELD = auto()
    """Ask if the head has one of some fields (lower-case names)."""
    ASK_IF_COOKIES_REPEAT = auto()
    """Ask if two cookies of the request may have the same name."""
    ASK_IF_COOKIE_SET = auto()
    """Ask if a Set-Cookie field contains a name (lower-case name)."""
    ASK_IF_LOGIN = auto()
    """Ask if the response may begin a login, from `KnownSession.check_logins_from` on."""
    COMPRESS = auto()
    """Compress the response (`ResponseCodings`; the names of the fields on which that depends, and
    of those that it removes). If another step asks, leave unless the body is complete."""
    WATCH_EVENTS = auto()
    """For an event stream that answers a GET, leave if its first event may issue a session id.
    Leave at once unless the stream is chunked, uncompressed and has the given status (status).
    """
    LEAVE_IF_STREAM = auto()
    """Leave if the response is incomplete and may be a live stream, other than Server-Sent Events:
    Python would buffer the rest for a slow client (media type prefixes, lower-case field names).
    """

    # Let Python pin the session that a response may begin; the response waits for that.
    LEARN_IF_FIELD = auto()
    """Ask if it has a field, unless that repeats the request's key (lower-case name)."""
    LEARN_IF_COOKIE_SET = auto()
    """Ask if a Set-Cookie field contains a name (lower-case name)."""
    LEARN_IF_TARGET_HAS = auto()
    """Ask if the request may be for a new id (`hint` and `continues` of a `SessionProtocol`)."""
    LEARN_IF_CREATED = auto()
    """Ask if the status is 201 or 202, and there is a Location field."""
    LEARN_IF_POST = auto()
    """Ask after 200 to 202 to a POST, unless that has followed a pin of a rule (its label)."""
    LEARN_IF_SOAP = auto()
    """Ask if its SOAP Header may have an element that does not repeat the request's key (names)."""

    # Send a request.
    LIMIT_RATE = auto()
    """Count the request, or refuse it (question for its key, `Limit` and question for `ANSWER`)."""
    LOOK_FOR_ID = auto()
    """Let `SEND` use another template if the request has an issued id (template, `IdPlaces`)."""
    CHECK_WITHIN = auto()
    """Bring the connection's next check forward, for a short time-out or `ttl` (seconds)."""
    SPLIT = auto()
    """Let the request continue on the route of the pool that `SEND` finds (routes by connector)."""
    SEND = auto()
    """Send the request to its session's backend, or to the next one (template, `PreparedPicks`)."""
    ANSWER = auto()
    """Send the client a response of this node's own (question for a `RepeatedAnswer`, the only
    method that gets it or None)."""


class Count(IntEnum):
    """What the C code counts. All from `OPTION` on are reasons for leaving a request to Python."""

    UNPINNED = 0
    PINS_HIT = auto()
    PINS_NEW = auto()
    PINS_CLAIMED = auto()
    """Marks a session whose request has claimed its pin; the stick table counts those."""
    OPTION = auto()
    OWN_ANSWER = auto()
    LOGIN = auto()
    FILE = auto()
    LIMIT = auto()
    BUFFER = auto()
    ISSUED_ID = auto()
    NEW_PIN = auto()
    BACKEND = auto()
    RESPONSE = auto()


class Step(NamedTuple):
    """One step. The C code reads the fields in this order."""

    do: Do
    first: Any = None
    second: Any = None


class IdPlaces(NamedTuple):
    """Where a request may have an issued id. The C code reads the fields in this order."""

    fields: tuple[bytes, ...]
    parameters: tuple[bytes, ...]
    """The names of the query parameters, each with its equals sign, such as `b"sid="`."""
    is_in_line: Callable[[bytes], bool]
    """Returns whether such a parameter of a request line may really be an issued id."""


class Question(NamedTuple):
    """A decision that Python makes. The C code reads the fields in this order."""

    key: Template | None
    """All facts that the decision depends on; None: it is made again for each request."""
    decide: Any
    """The function that decides on a `PlanRequest`."""


@c_struct
@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What happens to the requests of one route.

    Attributes:
        conditions: checks the route's conditions other than host and path; None: it has none.
        request: the steps for a request. The last one is `SEND`, `ANSWER` or `LEAVE`.
        response: the steps for the head of its response.
        learning: the steps that find out whether that response may begin a session.
        switching: the steps for a 101; if a step asks, Python forwards the response.
        response_s, idle_s: the pool's `response_timeout`, and the listener's `timeouts.idle`.
        limit_s: the age at which Python takes an exchange over, for the route's `timeout`.
        recheck_s: how often an exchange that lasts is checked.
        log: the line for the access log; None: there is no log.
        obstacle: the option because of which Python carries all requests; empty: there is none.
    """

    conditions: Question | None = None
    request: tuple[Step, ...]
    response: tuple[Step, ...] = ()
    learning: tuple[Step, ...] = ()
    switching: tuple[Step, ...] = ()
    response_s: float = 0.0
    idle_s: float = 0.0
    limit_s: float = float("inf")
    recheck_s: float = 0.0
    log: Template | None = None
    obstacle: str = ""

    def leaves(self, request_line: bytes) -> Count | None:
        """Return the reason if the request line alone is enough to leave a request to Python."""
        for do, first, second in self.request:
            if do is Do.LEAVE:
                return Count(first)
            if do is Do.LEAVE_IF_LINE_HAS and any(text in request_line for text in first):
                return Count(second)
        return None
