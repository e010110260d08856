"""Which header fields lines of HAProxy set and remove."""

import tomllib

import pytest

from meshlb.migration.haproxy.conditions import ConditionContext
from meshlb.migration.haproxy.fields import header_edit_of
from tests.unit.migration.haproxy.samples import line
from tests.unit.migration.importing import HAPROXY, imported, listener_of


@pytest.mark.parametrize(
    ("text", "edit"),
    [
        ("http-request set-header X-Client %[src]", ("set_request", "X-Client", "{client}")),
        ("http-request del-header X-Key", ("remove_request", "X-Key", "")),
        ("http-request del-header X-Auth- -m beg", ("remove_request", "X-Auth-*", "")),
        ("http-request del-header -User -m end", ("remove_request", "*-User", "")),
        ("http-response del-header Debug -m sub", ("remove_response", "*Debug*", "")),
        ("http-response add-header Vary Origin", ("add_response", "Vary", "Origin")),
        ("http-after-response set-header X-A b", ("set_response", "X-A", "b")),
        ("http-request add-header X-Role staff", ("add_request", "X-Role", "staff")),
        (r"reqadd X-Role:\ staff", ("add_request", "X-Role", "staff")),
        ("unique-id-header X-Id", ("set_request", "X-Id", "{request_id}")),
        (r"rspadd X-A:\ 100%%", ("add_response", "X-A", "100%")),
        ("option forwardfor header X-C", ("set_request", "X-C", "{client}")),
        ("http-request set-header X-Port %[dst_port]", ("set_request", "X-Port", "443")),
        ("http-request set-header X-Forwarded-Proto https", ()),
        ("http-request del-header Forwarded", ()),
        ("http-request set-header Host %[req.hdr(host)]", ()),
        ("http-request del-header Forwarded-User", ("remove_request", "Forwarded-User", "")),
        ("http-request deny", None),
    ],
)
def test_a_field_has_the_value_that_a_listener_gives_it(
    text: str, edit: tuple[str, str, str] | None
) -> None:
    assert header_edit_of(line(text), ConditionContext(has_tls=True, port=443)) == edit


def test_fields_that_are_added_stand_beside_each_other_and_beside_those_of_http() -> None:
    lines = (
        r"rspadd Vary:\ Origin",
        r"rspadd Vary:\ Cookie",
        "http-request add-header X-Role staff",
        r"reqadd X-Role:\ editor",
        "http-request add-header Accept-Language en",
    )
    text = "\n ".join(("listen web", "mode http", "bind :80", "server s1 10.0.0.1:80", *lines))
    headers = tomllib.loads(imported(text).text)["listener"][0]["headers"]
    assert headers == {
        "set_request": {"X-Role": "staff, editor"},
        "add_request": {"Accept-Language": "en"},
        "add_response": {"Vary": "Origin, Cookie"},
    }


@pytest.mark.parametrize(
    ("lines", "headers"),
    [
        (["replace-header X-Role .* guest"], {"remove_request": ["X-Role"]}),
        (["replace-value X-Role admin guest if { path /a }"], {"remove_request": ["X-Role"]}),
        (["set-header X-Role a", "replace-header X-Role a b"], {"set_request": {"X-Role": "a"}}),
        ([r"replace-header Destination ^https(.*) http\1"], None),
        (["replace-header Cookie a b"], None),
    ],
)
def test_a_lost_replacement_passes_no_value_of_the_client_that_applications_may_trust(
    lines: list[str], headers: dict[str, object] | None
) -> None:
    found = imported(HAPROXY % "\n".join(f"http-request {each}" for each in lines))
    assert listener_of(found).get("headers") == headers
    (note,) = found.notes.lines()
    assert "only set or remove whole headers" in note
