"""Turns this node's own responses into templates that the C fast path can send repeatedly.

Python renders a response once a second, with random marks in place of per-request values such as
the client's address. It then splits the text at the marks, and C fills in the real values. So a
redirect, or a 429 during a flood, costs less than a forwarded request.
"""

import re
from array import array
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from meshlb.core.protocols.http.placeholders import RequestVariables
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.plans.facts import Fact, Piece, Template, template
from meshlb.proxy.rewriting.headers import new_request_id
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.routing.route import Route

_MARKS: Final[Mapping[bytes, Template]] = {
    new_request_id(): (Piece(fact),)
    for fact in (Fact.ADDRESS, Fact.HOST, Fact.REQUEST_ID, Fact.USER)
}
"""Maps a random mark for each field of `RequestVariables` to the template that replaces it. No
configured text contains a mark, no page escapes it, and it is as long as a request id.
"""

_ADDRESS, _HOST, _REQUEST_ID, _USER = _MARKS
_VARIABLES: Final = RequestVariables(_ADDRESS, _HOST, _REQUEST_ID, _USER)
_LOCATION: Final = new_request_id()

_split_at_marks = re.compile(b"(%b)" % b"|".join([*_MARKS, _LOCATION])).split


class Tally:
    """Counts how often the C code has sent the responses of one kind.

    Attributes:
        refusal: the response, if a limit such as a rate limit caused it; otherwise None.
        client, logged: the last client whose refusal was logged, and how many were logged already.
        times: one number, which the C code increments.
    """

    def __init__(self, route: Route, refusal: OwnAnswer | None) -> None:
        self.route = route
        self.refusal = refusal
        self.client = b""
        self.logged = 0
        self.times = memoryview(array("Q", [0]))


class RepeatedAnswer(NamedTuple):
    """A whole response of HTTP/1.1. The C code reads the fields in this order."""

    text: Template
    status: int
    body_bytes: int
    times: memoryview
    """See `Tally`."""


def render(
    route: Route, request: RequestHead, own: OwnAnswer, location: Template
) -> tuple[Template, bytes]:
    """Return the template for this node's `own` response on `route`, and its marked body."""
    say = route.render(
        replace(own, location=_LOCATION) if location else own, request, lambda: _VARIABLES
    )
    rendered = say(close=False)
    marks = {**_MARKS, _LOCATION: location}
    parts = [piece for part in _split_at_marks(rendered) for piece in marks.get(part, (part,))]
    return template(*parts), rendered.partition(b"\r\n\r\n")[2]


def shows_request_id(body: bytes) -> bool:
    """Return whether a body from `render` shows the request id, and so assumes a generated one."""
    return _VARIABLES.request_id in body
