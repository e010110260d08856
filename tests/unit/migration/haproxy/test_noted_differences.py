"""Lines whose result differs from HAProxy's fail `--strict`, and their exact twins do not."""

from pathlib import Path

import pytest

from tests.unit.migration.importing import HAPROXY, imported, listener_of

CHECK = "option httpchk\n http-check send meth GET uri /a%%C3 hdr X %s\n server a 10.0.0.1:1 check"


@pytest.mark.parametrize(
    ("lines", "exact", "advice"),
    [
        (
            "http-response allow if { status 200 }\n http-response set-header X a",
            "http-response allow if { status 200 }\n http-after-response set-header X a",
            "an earlier `allow`",
        ),
        (
            "http-after-response del-header X\n http-response set-header X a",
            "http-after-response set-header X a\n http-response del-header X",
            "no longer overrides",
        ),
        (
            "http-request redirect location https://a.example%[path]",
            "http-request redirect location https://a.example%[pathq]",
            "the query now stays",
        ),
        (
            "redirect prefix https://%[hdr(host)]",
            "http-request redirect prefix https://%[hdr(host)]",
            "as plain text",
        ),
        (
            "http-request set-uri %[path,regsub(^/a/,/)]",
            "http-request set-path %[path,regsub(^/a/,/)]",
            "the query now stays",
        ),
        (
            "http-request set-path %[pathq,regsub(^/a/,/)]",
            "http-request set-pathq %[pathq,regsub(^/a/,/)]",
            "the query now stays",
        ),
        (
            "server a 10.0.0.1:1 ssl verify none alpn h2,http/1.1",
            "server a 10.0.0.1:1 ssl verify none alpn h2",
            "backends now get HTTP/1.1",
        ),
        (
            "server a 10.0.0.1:1 check check-ssl verify none crt client.pem",
            "server a 10.0.0.1:1 check check-ssl verify none",
            "the probe only connects",
        ),
        (CHECK % "%s", CHECK % "s", "the probe only connects"),
    ],
)
def test_a_difference_has_a_note(lines: str, exact: str, advice: str) -> None:
    def notes_of(text: str) -> str:
        server = "" if "server" in text else "server a 10.0.0.1:1"
        found = imported(f"listen a\n mode http\n bind :80\n {text}\n {server}\n")
        return "\n".join(found.notes.lines())

    assert advice in notes_of(lines)
    assert not notes_of(exact)


def test_a_rule_after_the_response_wins_wherever_it_stands() -> None:
    lines = "http-after-response set-header X late\n http-response set-header X early"
    assert listener_of(imported(HAPROXY % lines))["headers"] == {"set_response": {"X": "late"}}


def test_accepting_the_content_of_a_response_does_not_skip_its_denial() -> None:
    lines = "tcp-response content accept\n http-response deny if { res.hdr(x-secret) -m found }"
    assert [*imported(HAPROXY % lines).notes.warnings()]


@pytest.mark.parametrize("limits", [(5, 7, 9), (9, 5, 7), (7, 9, 5)])
def test_the_lowest_limit_of_connections_applies(limits: tuple[int, int, int]) -> None:
    text = "global\n maxconn %d\nlisten a\n maxconn %d\n bind :80 maxconn %d\n server a 10.0.0.1:1"
    assert listener_of(imported(text % limits))["max_connections"] == min(limits)


@pytest.mark.parametrize("options", ["", "[verify none]", "[alpn h2 ciphers AES256-SHA]"])
def test_options_in_a_list_of_certificates_have_a_note(options: str, tmp_path: Path) -> None:
    (tmp_path / "list").write_text(f"a.pem {options} a.example\n")
    found = imported(HAPROXY % f"bind :443 ssl crt-list {tmp_path}/list")
    assert ("the options of the `bind`" in "".join(found.notes.lines())) == bool(options)
