"""Turns this node's own responses into templates that the C fast path can send repeatedly.

Python renders a response once a second, with random markers in place of per-request values such as
the client's address. It then splits the text at the markers, and C fills in the real values. So a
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
"""Maps a random marker for each field of `RequestVariables` to the template that replaces it.

A marker has the form of a request id. So no configured text contains it, no page escapes it, and it
is as long as a real request id.
"""

_ADDRESS, _HOST, _REQUEST_ID, _USER = _MARKS
_VARIABLES: Final = RequestVariables(_ADDRESS, _HOST, _REQUEST_ID, _USER)
"""The variables with which a response is rendered: each has its marker as its value."""
_LOCATION: Final = new_request_id()
"""The marker for the `Location` of a redirect."""

_split_at_marks = re.compile(b"(%b)" % b"|".join([*_MARKS, _LOCATION])).split


class Tally:
    """Counts how often the C code has sent the responses of one kind.

    Attributes:
        refusal: the response, if a limit such as a rate limit caused it; otherwise None.
        client: the last client whose refusal was logged.
        logged: how many of the counted refusals have been logged already.
        times: an array with a single counter, which the C code increments.
    """

    def __init__(self, route: Route, refusal: OwnAnswer | None) -> None:
        self.route = route
        self.refusal = refusal
        self.client = b""
        self.logged = 0
        self.times = memoryview(array("Q", [0]))


class RepeatedAnswer(NamedTuple):
    """A complete HTTP/1.1 response as a template. The C code reads the fields in this order."""

    text: Template
    status: int
    body_bytes: int
    times: memoryview
    """The counter that the C code increments each time that it sends this; see `Tally`."""


def render(
    route: Route, request: RequestHead, response: OwnAnswer, location: Template
) -> tuple[Template, bytes]:
    """Return the template for a response of this node on `route`, and its body with the markers.

    `location` is the template for the `Location` of a redirect; empty for other responses.
    """
    render_response = route.render(
        replace(response, location=_LOCATION) if location else response, request, lambda: _VARIABLES
    )
    rendered = render_response(close=False)
    templates_by_marker = {**_MARKS, _LOCATION: location}
    parts = [
        piece
        for part in _split_at_marks(rendered)
        for piece in templates_by_marker.get(part, (part,))
    ]
    return template(*parts), rendered.partition(b"\r\n\r\n")[2]


def shows_request_id(body: bytes) -> bool:
    """Return whether a body from `render` contains the request id.

    The length of such a body is right only for an id that this node has generated.
    """
    return _VARIABLES.request_id in body
