"""Which page a client gets for an error of the node, and what is filled in."""

import json

import pytest

from meshlb.config.values.error_pages import MEDIA_TYPES
from meshlb.core.protocols.http.error_pages import (
    ESCAPES,
    HTML,
    JSON,
    TEXT,
    ErrorPage,
    ErrorPages,
    find_page,
)


def page(name: str, kind: bytes = HTML, text: bytes = b"") -> ErrorPage:
    return ErrorPage(name, kind, text)


def pages(**by_key: str) -> ErrorPages:
    return ErrorPages((key.lstrip("_"), (page(name),)) for key, name in by_key.items())


OWN = pages(_404="own 404", _5xx="own 5xx")
COMMON = pages(_503="common 503", maintenance="common maintenance", _4xx="common 4xx")


@pytest.mark.parametrize(
    ("status", "in_maintenance", "found"),
    [
        (404, False, "own 404"),
        (403, False, "common 4xx"),
        (503, False, "own 5xx"),
        (503, True, "common maintenance"),
        (301, False, None),
    ],
)
def test_the_most_specific_error_page_is_used(status, in_maintenance, found) -> None:
    known = find_page((OWN, COMMON), status, None, in_maintenance=in_maintenance)
    assert (known and known.path) == found


@pytest.mark.parametrize(
    ("accept", "found"),
    [
        (None, "first"),
        (b"text/html,application/xhtml+xml,*/*;q=0.8", "html"),
        (b"application/json", "json"),
        (b"APPLICATION/*;q=0.5, text/html ; q=0.4", "json"),
        (b"*/*", "first"),
        (b"application/json, */*", "json"),
        (b"image/png", "first"),
        (b"text/html;q=0, */*", "first"),
        (b"text/html;q=x, application/json;q=0.1", "json"),
        (b";;,,", "first"),
        (b"a/b," * 40 + b"text/html", "first"),
    ],
)
def test_of_several_pages_a_client_gets_the_one_that_it_asks_for(accept, found) -> None:
    several = (page("first", TEXT), page("html"), page("json", JSON))
    known = find_page((ErrorPages([("5xx", several)]),), 500, accept, in_maintenance=False)
    assert known is not None
    assert known.path == found


def test_placeholder_values_are_escaped_for_the_content_type() -> None:
    text = b'{"id": "{request_id}", "status": {status}, "reason": "{reason}", "other": "{id}"}'
    strange = b'"<b>&{status}\\'
    told = json.loads(page("a", JSON, text).render(503, strange))
    assert told["id"] == strange.decode()
    assert (told["status"], told["reason"], told["other"]) == (503, "Service Unavailable", "{id}")
    shown = page("a", HTML, b"{status} {request_id}").render(404, strange)
    assert shown == b"404 &quot;&lt;b&gt;&amp;{status}\\"
    assert page("a", TEXT, b"{request_id}").render(404, strange) == strange


def test_each_media_type_of_a_page_has_its_own_way_to_escape_values() -> None:
    assert set(MEDIA_TYPES.values()) == set(ESCAPES)
