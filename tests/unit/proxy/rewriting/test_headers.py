"""Header fields that a route sets and removes."""

import pytest

from meshlb.config.schema import HeaderSettings
from meshlb.core.protocols.http.framing import CLOSE, NONE
from meshlb.core.protocols.http.placeholders import RequestVariables
from meshlb.core.protocols.http.response import ResponseParser
from meshlb.proxy.rewriting.headers import (
    HeaderEdits,
    edits_for_backends,
    edits_for_clients,
    edits_of,
    protected_in_configured_response,
    protected_in_error_response,
)

VARIABLES = RequestVariables(client=b"192.0.2.7", host=b"shop", request_id=b"4711")


@pytest.mark.parametrize(
    ("edits", "came", "goes_on"),
    [
        (
            HeaderEdits([("X-A", "1"), ("X-Who", "{client} at {host}")], ["x-gone"]),
            b"Host: shop\r\nx-a: 0\r\nX-GONE: 1\r\nX-A: 2\r\nB: {client}\r\n",
            b"Host: shop\r\nB: {client}\r\nX-A: 1\r\nX-Who: 192.0.2.7 at shop\r\n",
        ),
        # Of two with one name the last one counts.
        (HeaderEdits([("X-A", "1"), ("x-a", "2")], []), b"", b"x-a: 2\r\n"),
        # An added one stands beside the one that came.
        (
            edits_of([], [], [("Vary", "Origin"), ("Vary", "Cookie")]),
            b"vary: A\r\n",
            b"vary: A\r\nVary: Origin\r\nVary: Cookie\r\n",
        ),
        # Nobody removes the framing.
        (
            HeaderEdits([], ["Content-Length", "transfer-encoding", "b"]),
            b"B: 1\r\nContent-Length: 5\r\n",
            b"Content-Length: 5\r\n",
        ),
    ],
)
def test_a_set_header_replaces_the_incoming_one_and_others_stay(edits, came, goes_on):
    assert edits.edit_request(came, VARIABLES) == goes_on


def test_lookalike_spellings_of_an_edited_header_are_removed():
    edits = edits_for_backends(
        HeaderSettings.model_validate(
            {
                "set_request": {"X-User": "ann", "SM_USER": "ann"},
                "remove_request": ["X-Gone", "x_old"],
            }
        )
    )
    came = (b"X_User", b"x.user", b"X~USER", b"SM-User", b"sm_user", b"X_Gone", b"X_Old")
    others = b"X-Old: 1\r\nX_User_Agent: 2\r\nXUser: 3\r\nX1User: 4\r\n"
    lines = b"".join(name + b": eve\r\n" for name in came) + others
    assert edits.edit_request(lines, VARIABLES) == others + b"X-User: ann\r\nSM_USER: ann\r\n"
    assert all(edits.removes_field(name.lower()) for name in came)
    assert not edits.removes_field(b"x-old")


def test_the_framing_of_a_response_stays_at_its_end():
    raw = b"HTTP/1.1 200 OK\r\nServer: x\r\nA: b\r\nContent-Length: 5\r\n\r\n"
    response = ResponseParser().parse(raw, method=b"GET")
    edits = HeaderEdits([("A", "c"), ("X-Id", "{request_id}")], ["server"])
    for _ in range(2):
        edited = edits.edit_response(response)
        assert edited.keep_alive_head == b"HTTP/1.1 200 OK\r\nA: c\r\nContent-Length: 5\r\n\r\n"
        assert edits.render_varying_lines(VARIABLES) == b"X-Id: 4711\r\n"
    assert response.keep_alive_head == raw


def test_an_empty_edit_list_builds_no_editor():
    assert edits_of([], []) is None
    assert edits_of([], ["a"]) is not None


def test_cached_edits_keep_head_and_get_responses_apart():
    raw = b"HTTP/1.1 200 OK\r\nA: b\r\n\r\n"
    parser, edits = ResponseParser(), HeaderEdits([("A", "c")], [])
    for method, kind in ((b"HEAD", NONE), (b"GET", CLOSE), (b"HEAD", NONE)):
        assert edits.edit_response(parser.parse(raw, method=method)).body.kind is kind


def test_the_cache_guard_is_computed_from_the_edited_response():
    raw = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n%b\r\n"
    guard = b'Cache-Control: no-cache="Set-Cookie"\r\n'
    for came, edits, added in (
        (b"", HeaderEdits([("Cache-Control", "max-age=60")], []), guard),
        (b"Last-Modified: x\r\n", HeaderEdits([], ["last-modified"]), b""),
        (b"Cache-Control: max-age=60\r\n", HeaderEdits([("cache-control", "private")], []), b""),
    ):
        response = ResponseParser().parse(raw % came, method=b"GET")
        assert response.cache_control_for_cookie() != added
        assert edits.edit_response(response).cache_control_for_cookie() == added


def test_local_responses_get_header_edits_except_for_content_and_caching_headers():
    own = b"Server: meshlb\r\nContent-Type: text/plain\r\nCache-Control: no-store\r\n"
    table = {
        "set_response": {
            "X-Id": "{request_id}",
            "Content-Type": "a/b",
            "Cache-Control": "max-age=9",
        },
        "add_response": {"CDN-Cache-Control": "max-age=9"},
        "default_response": {"Expires": "never", "X-A": "1"},
        "remove_response": ["server", "date"],
    }
    settings = HeaderSettings.model_validate(table)
    for says, status, is_kept in (
        (protected_in_error_response, 503, False),
        (protected_in_error_response, 302, False),  # Such as the way to a login.
        (protected_in_configured_response, 308, True),
        (protected_in_configured_response, 404, False),
    ):
        edits = edits_for_clients(settings, protected=says)
        lines = edits.for_status(status).edit_local_response(own, VARIABLES).split(b"\r\n")
        assert {b"Content-Type: text/plain", b"X-Id: 4711", b"X-A: 1"} <= set(lines)
        assert b"Server: meshlb" not in lines
        assert (b"Cache-Control: max-age=9" in lines) == is_kept
        assert (b"Cache-Control: no-store" in lines) != is_kept
        assert (b"CDN-Cache-Control: max-age=9" in lines) == is_kept
        assert (b"Expires: never" in lines) == is_kept


def test_a_local_error_gets_cache_control_only_if_its_status_is_listed_explicitly():
    table = {"set_on_status": {"3xx 404": {"Cache-Control": "max-age=9", "Content-Type": "a/b"}}}
    edits = edits_for_clients(
        HeaderSettings.model_validate(table), protected=protected_in_error_response
    )
    for status, said in ((404, b"Cache-Control: max-age=9\r\n"), (302, b""), (403, b"")):
        assert edits.for_status(status).edit_local_response(b"", VARIABLES) == said


def test_a_default_header_is_added_only_if_it_is_absent():
    edits = edits_for_backends(
        HeaderSettings.model_validate(
            {
                "add_request": {"Via": "1.1 lb"},
                "default_request": {"X-Tier": "free", "X-By": "{client}"},
            }
        )
    )
    assert edits.edit_request(b"x_tier: gold\r\nVia: a\r\n", VARIABLES) == (
        b"x_tier: gold\r\nVia: a\r\nVia: 1.1 lb\r\nX-By: 192.0.2.7\r\n"
    )
    assert edits.edit_request(b"", VARIABLES).endswith(b"X-Tier: free\r\nX-By: 192.0.2.7\r\n")
    response = edits_of([], [], [], [("X-A", "1"), ("X-B", "{request_id}")])
    for came, added in ((b"x-a: 0\r\n", b"X-B: 4711\r\n"), (b"X-B: 0\r\n", b"X-A: 1\r\n")):
        head = ResponseParser().parse(b"HTTP/1.1 200 OK\r\n%b\r\n" % came, method=b"HEAD")
        assert response.edit_for_client(head, VARIABLES) == (head, added)


def test_status_specific_edits_apply_only_to_matching_statuses():
    table = {
        "set_response": {"X-A": "any"},
        "set_on_status": {"404 5xx": {"X-A": "error"}},
        "add_on_status": {"2xx": {"Vary": "{host}"}},
    }
    edits = edits_for_clients(HeaderSettings(), HeaderSettings.model_validate(table))
    for status, said in (
        (200, b"X-A: any\r\nVary: shop\r\n"),
        (404, b"X-A: error\r\n"),
        (403, b"X-A: any\r\n"),
        (503, b"X-A: error\r\n"),
    ):
        assert edits.for_status(status).edit_local_response(b"", VARIABLES) == said
        head = ResponseParser().parse(b"HTTP/1.1 %d \r\nx-a: 0\r\n\r\n" % status, method=b"HEAD")
        response, added = edits.for_status(status).edit_for_client(head, VARIABLES)
        assert response.lines_to_forward + added == said
