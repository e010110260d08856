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
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.routing.route import Route

_TEMPLATES_BY_MARKER: Final[Mapping[bytes, Template]] = {
    new_request_id(): (Piece(fact),)
    for fact in (Fact.ADDRESS, Fact.HOST, Fact.REQUEST_ID, Fact.USER)
}
"""Maps a random marker for each field of `RequestVariables` to the template that replaces it.

A marker is a random request id. So no configured text contains it, no page escapes it, and it is as
long as a real request id.
"""

_ADDRESS_MARKER, _HOST_MARKER, _REQUEST_ID_MARKER, _USER_MARKER = _TEMPLATES_BY_MARKER
_MARKER_VARIABLES: Final = RequestVariables(
    _ADDRESS_MARKER, _HOST_MARKER, _REQUEST_ID_MARKER, _USER_MARKER
)
"""The variables with which a response is rendered: each has its marker as its value."""
_LOCATION_MARKER: Final = new_request_id()
"""The marker for the `Location` of a redirect."""

_split_at_markers = re.compile(b"(%b)" % b"|".join([*_TEMPLATES_BY_MARKER, _LOCATION_MARKER])).split


class Tally:
    """Counts how often the C code has sent the responses of one kind.

    Attributes:
        refusal: the response, if a limit such as a rate limit caused it; otherwise None.
        client: the last client whose refusal was logged.
        logged_count: how many of the counted refusals have been logged already.
        sent_counter: an array with a single counter, which the C code increments.
    """

    def __init__(self, route: Route, refusal: LocalResponse | None) -> None:
        self.route = route
        self.refusal = refusal
        self.client = b""
        self.logged_count = 0
        self.sent_counter = memoryview(array("Q", [0]))


class PrerenderedResponse(NamedTuple):
    """A complete HTTP/1.1 response as a template. The C code reads the fields in this order."""

    text: Template
    status: int
    body_bytes: int
    sent_counter: memoryview
    """The counter that the C code increments each time that it sends this; see `Tally`."""


def render_template(
    route: Route, request: RequestHead, response: LocalResponse, location: Template
) -> tuple[Template, bytes]:
    """Return the template for a response of this node on `route`, and its body with the markers.

    `location` is the template for the `Location` of a redirect; empty for other responses.
    """
    render_response = route.render(
        replace(response, location=_LOCATION_MARKER) if location else response,
        request,
        lambda: _MARKER_VARIABLES,
    )
    rendered = render_response(close=False)
    templates_by_marker = {**_TEMPLATES_BY_MARKER, _LOCATION_MARKER: location}
    parts = [
        piece
        for part in _split_at_markers(rendered)
        for piece in templates_by_marker.get(part, (part,))
    ]
    return template(*parts), rendered.partition(b"\r\n\r\n")[2]


def contains_request_id(body: bytes) -> bool:
    """Return whether a body from `render_template` contains the request id.

    The length of such a body is right only for an id that this node has generated.
    """
    return _MARKER_VARIABLES.request_id in body
