"""Conditions of HAProxy on the status of a response."""

import pytest

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.haproxy.conditions import ConditionContext, condition_of, statuses_in
from meshlb.migration.haproxy.syntax import Line
from tests.unit.migration.importing import HAPROXY, ends, imported, whole_listener

ACLS = {
    "gone": [Line(SourceLine("a", 1), ("acl", "gone", "status", "404", "410"))],
    "office": [Line(SourceLine("a", 2), ("acl", "office", "src", "10.0.0.0/8"))],
}


@pytest.mark.parametrize(
    ("condition", "statuses"),
    [
        ("if { status 404 }", "404"),
        ("if { status 400:599 }", "4xx 5xx"),
        ("if { status ge 500 }", "5xx"),
        ("if { status lt 400 }", "2xx 3xx"),
        ("if gone || { status 500:502 }", "404 410 500 501 502"),
        ("if { status 400:480 }", ""),
        ("if office", ""),
        ("if gone office", ""),
        ("if !gone", ""),
        ("if { status -f a }", ""),
        ("if", ""),
        ("unless gone", ""),
        ("", ""),
    ],
)
def test_some_statuses_can_be_named(condition: str, statuses: str) -> None:
    client = ConditionContext(has_tls=False, port=80)
    assert statuses_in(condition_of(condition.split(), ACLS, client)) == statuses


def test_a_field_for_errors_is_carried_over() -> None:
    text = """
listen www
    mode http
    bind :80
    acl failed status ge 500
    http-response set-header Cache-Control no-store if failed
    http-response add-header Vary Origin if { status 200 }
    server s1 10.0.0.1:80
"""
    listener = whole_listener(imported(text))
    assert listener["headers"] == {
        "set_on_status": {"5xx": {"Cache-Control": "no-store"}},
        "add_on_status": {"200": {"Vary": "Origin"}},
    }


@pytest.mark.parametrize(
    ("networks", "answers"),
    [("0.0.0.0/0", ["403", "app"]), ("2000::/3", ["app", "403"]), ("::/0", ["403", "403"])],
)
def test_only_an_ipv6_network_around_the_mapped_addresses_has_both_families(
    networks: str, answers: list[str]
) -> None:
    found = imported(HAPROXY % f"http-request deny if {{ src {networks} }}")
    assert [ends(found, "/", client=each)[0] for each in (b"192.0.2.1", b"2001:db8::1")] == answers


@pytest.mark.parametrize(
    "test",
    ["urlp(debug) -m bool", "req.hdr(x-a) -m bool", "req.cook(a) -m bool", "path -m found"],
)
def test_a_denial_by_a_method_without_patterns_fails_closed(test: str) -> None:
    found = imported(HAPROXY % f"http-request deny if {{ {test} }}")
    assert "CLOSED NOW" in "".join(found.notes.lines())


def test_a_test_for_the_presence_of_host_is_carried_over() -> None:
    found = imported(HAPROXY % "http-request deny if { hdr(host) -m found }")
    assert ends(found, "/") == ["403"]


def test_a_test_for_the_presence_of_a_server_name_gets_a_note() -> None:
    text = HAPROXY.replace("http", "tcp") % "use_backend b if { req.ssl_sni -m found }"
    found = imported(text + "backend b\n server s 10.0.0.2:80")
    assert "ROUTE LOST" in "".join(found.notes.lines())


def test_a_listener_without_tls_never_finds_a_server_name() -> None:
    found = imported(HAPROXY % "redirect scheme https unless { ssl_fc_sni -m found }")
    assert "redirect" in whole_listener(found)["routes"][0]


@pytest.mark.parametrize(
    ("host", "pool"),
    [("dev.test", "b"), ("a.b.dev.test", "b"), ("shop-dev.test", "b"), ("dev.tests", "app")],
)
def test_the_end_of_a_host_need_not_begin_at_a_dot(host: str, pool: str) -> None:
    text = HAPROXY % "use_backend b if { hdr_end(host) -i dev.test }"
    assert ends(imported(text + "backend b\n server s 10.0.0.2:80"), "/", host=host) == [pool]


@pytest.mark.parametrize(
    ("first", "second", "is_lost"),
    [
        ("a.test:81 }", "a.test:82 }", True),
        ("a.test }", "a.test:82 }", True),
        ("a.test a.test:82 } { path /a }", "a.test:82 }", False),
        ("a.test:81 } { dst_port 81 }", "a.test }", False),
        ("a.test:81 }", "b.test:82 }", False),
    ],
)
def test_a_choice_by_the_port_in_host_gets_a_note(first: str, second: str, is_lost: bool) -> None:
    rules = f"use_backend app if {{ hdr(host) {first}\nuse_backend b if {{ hdr(host) {second}"
    found = imported(HAPROXY % rules + "backend b\n server s 10.0.0.2:80")
    assert ("ROUTE LOST" in "".join(found.notes.lines())) == is_lost


@pytest.mark.parametrize(
    ("condition", "pool"),
    [
        ("if { ssl_fc_sni a.test }", "app"),
        ("if { ssl_c_verify 0 }", "app"),
        ("if { req.ssl_sni a.test }", "app"),
        ("unless { ssl_fc_sni_end .test }", "b"),
        ("unless { ssl_c_verify 0 }", "b"),
    ],
)
def test_a_client_without_tls_passes_no_test_of_tls(condition: str, pool: str) -> None:
    text = HAPROXY % f"use_backend b {condition}" + "backend b\n server s 10.0.0.2:80"
    assert ends(imported(text), "/", host="a.test") == [pool]


@pytest.mark.parametrize("bind", ["", "bind :8080 accept-proxy"])
def test_a_test_of_the_port_in_a_proxy_header_gets_a_note(bind: str) -> None:
    found = imported(HAPROXY % f"{bind}\nredirect scheme https if {{ dst_port 80 }}")
    assert ("PROXY header" in "".join(found.notes.lines())) == bool(bind)


def test_a_choice_by_a_header_in_tcp_mode_gets_a_note() -> None:
    rules = "tcp-request inspect-delay 5s\nuse_backend b if { hdr(host) a.test }"
    text = HAPROXY.replace("http", "tcp") % rules
    found = imported(text + "backend b\n server s 10.0.0.2:80")
    assert "ROUTE LOST" in "".join(found.notes.lines())


def test_an_acl_does_not_admit_the_clients_of_its_namesake_in_defaults() -> None:
    text = HAPROXY.replace("defaults", "defaults web\nacl office src 10.0.0.0/8")
    found = imported(text % "acl office src 192.0.2.1\nhttp-request deny unless office")
    assert "CLOSED NOW" in "".join(found.notes.lines())


def test_a_method_that_is_compared_as_a_string_may_ignore_case() -> None:
    found = imported(HAPROXY % "http-request deny if { method -m str -i delete }")
    assert ends(found, "/", method="DELETE") == ["403"]


@pytest.mark.parametrize(
    ("test", "header", "pool"),
    [
        ("hdr(accept) application/json", "Accept: application/json, text/plain, */*", "b"),
        ("hdr(accept) -i application/json", "Accept: text/plain,Application/JSON", "b"),
        ("hdr(accept) application/json", "Accept: application/json-seq, text/plain", "app"),
        ("hdr_beg(accept-language) de", "Accept-Language: en, de-CH", "b"),
        ("hdr_reg(accept-encoding) ^br$", "Accept-Encoding: gzip, br", "b"),
        ("hdr(x-tier,-1) gold", "X-Tier: free, gold", "b"),
        ("hdr(x-tier,-1) gold", "X-Tier: gold, free", "app"),
        ("fhdr(accept) application/json", "Accept: application/json, text/plain", "app"),
    ],
)
def test_a_backend_is_chosen_by_any_element_of_a_list(test: str, header: str, pool: str) -> None:
    found = imported(
        HAPROXY % f"use_backend b if {{ {test} }}" + "backend b\n server s 10.0.0.2:80"
    )
    assert ends(found, "/", host=f"a.test\r\n{header}") == [pool]


@pytest.mark.parametrize("value", ["a+b", "a%20b"])
def test_a_choice_by_an_encoded_parameter_gets_a_note(value: str) -> None:
    rule = f"use_backend b if {{ url_param(x) {value} }}"
    found = imported(HAPROXY % rule + "backend b\n server s 10.0.0.2:80")
    assert "ROUTE LOST" in "".join(found.notes.lines())
