"""Access logs and traces of nginx are carried over, or named."""

from typing import Any

import pytest

from tests.unit.migration.importing import imported, listener_of, log_options_and_notes
from tests.unit.migration.samples import SYSLOG

NGINX = "http { %s server { listen 80; location / { proxy_pass http://10.0.0.1; } %s } }"
ERRORS = "map $status $bad { %s } access_log /dev/stdout combined if=$bad;"
COMBINED = {"access_log": "stdout", "access_log_format": "combined"}
INGRESS = """
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: app, annotations: {nginx.ingress.kubernetes.io/enable-opentelemetry: "%s"}}
spec:
  rules:
  - http:
      paths:
      - {path: /a, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
"""


@pytest.mark.parametrize("listen", ["53", "53 udp"])
def test_a_server_of_stream_inherits_the_log_unless_it_turns_it_off(listen: str) -> None:
    text = "stream { access_log %s short; server { listen %s; proxy_pass 10.0.0.1:53; %s } }"
    assert log_options_and_notes(text % (SYSLOG, listen, ""))[0] == {"access_log": SYSLOG}
    assert log_options_and_notes(text % (SYSLOG, listen, "access_log off;"))[0] == {}


@pytest.mark.parametrize(
    ("lines", "expected", "noted"),
    [
        ("access_log off;", {}, ""),
        (f"access_log {SYSLOG};", {**COMBINED, "access_log": SYSLOG}, ""),
        ("access_log /var/log/nginx/a.log;", COMBINED, "the lines go to stdout"),
        ("access_log /dev/stdout main;", {"access_log": "stdout"}, "JSON"),
        ("access_log /dev/stdout; access_log b.log;", COMBINED, "one `access_log`"),
        (
            ERRORS % "~^[23] 0; default 1;",
            {**COMBINED, "access_log_only": {"status_from": 400}},
            "",
        ),
        (ERRORS % "~^5 1;", {**COMBINED, "access_log_only": {}}, ""),
        (ERRORS % "404 0; default 1;", COMBINED, "all requests are logged"),
        (ERRORS % "~[9-1] 1;", COMBINED, "all requests are logged"),
        (
            "otel_exporter { endpoint otel:4317; } otel_service_name shop; otel_trace on;",
            {"tracing": {"endpoint": "http://otel:4318", "service": "shop"}},
            "by HTTP",
        ),
        (
            "split_clients $otel_trace_id $some { 10% on; * off; } otel_trace $some;",
            {"tracing": {"sample": "10%"}},
            "",
        ),
        ("otel_trace $otel_parent_sampled;", {"tracing": {"sample": "0%", "follow": "all"}}, ""),
        ("otel_trace $other;", {"tracing": {}}, "all requests get a span"),
    ],
)
def test_a_log_or_a_switch_is_carried_over_or_named(
    lines: str, expected: dict[str, Any], noted: str
) -> None:
    options, notes = log_options_and_notes(NGINX % (lines, ""))
    assert options == expected
    assert noted in notes if noted else not notes


@pytest.mark.parametrize(("around", "within"), [("on", "off"), ("off", "on")])
def test_a_location_of_nginx_has_its_own_switch_for_traces(around: str, within: str) -> None:
    location = f"location /a/ {{ otel_trace {within}; proxy_pass http://10.0.0.1; }}"
    listener = listener_of(imported(NGINX % (f"otel_trace {around};", location)))
    assert listener["tracing"].get("by_default", True) is (around == "on")
    assert [each["trace"] for each in listener["routes"] if "trace" in each] == [within == "on"]


@pytest.mark.parametrize(("value", "tracing"), [("true", {"by_default": False}), ("false", None)])
def test_an_ingress_has_its_own_switch_for_traces(value: str, tracing: object) -> None:
    listener = listener_of(imported(INGRESS % value))
    assert listener.get("tracing") == tracing
    assert listener["routes"][0]["trace"] is (value == "true")
