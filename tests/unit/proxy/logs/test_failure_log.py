"""What the log says of requests that came to nothing, and how often."""

from structlog.testing import capture_logs

from meshlb.proxy.logs.failure_log import LOG_EVERY_S, FailureLog


def test_a_reason_is_logged_at_once_and_then_periodically_with_a_count():
    failure_log = FailureLog("web")
    with capture_logs() as logged:
        for now in (0.0, 1.0, 2.0, LOG_EVERY_S, LOG_EVERY_S + 1):
            failure_log.log_backend_failure("s1", "it spoke nonsense", status=502, now=now)
    assert [(line["backend"], line["status"], line["times"]) for line in logged] == [
        ("s1", 502, 1),
        ("s1", 502, 3),
    ]
    assert {line["reason"] for line in logged} == {"it spoke nonsense"}


def test_each_reason_and_backend_is_throttled_separately():
    failure_log = FailureLog("web")
    with capture_logs() as logged:
        failure_log.log_backend_failure("s1", "a", status=502, now=0)
        failure_log.log_backend_failure("s2", "a", status=502, now=0)
        failure_log.log_backend_failure("s1", "b", status=504, now=0)
        failure_log.log_refused_request("192.0.2.1", "a", status=400, now=0)
        failure_log.log_refused_request("192.0.2.2", "a", status=400, now=0)
    assert [line.get("backend") or line["client"] for line in logged] == [
        "s1",
        "s2",
        "s1",
        "192.0.2.1",
    ]


def test_reasons_that_differ_only_in_the_field_name_are_logged_once():
    failure_log = FailureLog("web")
    with capture_logs() as logged:
        for name in ("X-1", "X-2"):
            failure_log.log_backend_failure("s1", f"`{name}` is folded", status=502, now=0)
    assert [line["reason"] for line in logged] == ["`X-1` is folded"]


def test_bad_proxy_headers_neither_flood_the_log_nor_hide_a_failed_handshake():
    failure_log = FailureLog("web")
    with capture_logs() as logged:
        for reason in "abc":
            failure_log.log_bad_proxy_header(reason, now=0)
        failure_log.log_failed_handshake("d", now=0)
    assert [line["reason"] for line in logged] == ["a", "d"]
