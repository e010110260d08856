"""The notes on HAProxy's edits of a request that an import loses, or applies too late."""

import pytest

from tests.unit.migration.importing import HAPROXY, http_answer, imported, served

DELETE = "http-request del-header X-Role"


@pytest.mark.parametrize(
    ("in_frontend", "in_backend", "fate"),
    [
        ("", f"{DELETE} unless {{ src 10.0.0.0/8 }}", "removed"),
        ("", "http-request set-header X-Role guest unless { src 10.0.0.0/8 }", "removed"),
        (f"{DELETE} unless {{ dst 10.0.0.1 }}", "", "removed"),
        ("http-request set-header X-Role %[var(txn.role)] if { path_beg /a }", "", "removed"),
        (f"{DELETE} -m beg if {{ path_beg /a }}", "", "closed"),
        (f"{DELETE} -m beg", "", "closed"),
        ("", f"{DELETE} -m reg", "closed"),
        (f"{DELETE}\nhttp-request set-header X-Admin 1 if {{ hdr(X-Role) a }}", "", "closed"),
        ("", "http-request set-header Accept text/html if { path_beg /a }", "passed"),
        ("", "http-request set-header X-Forwarded-Ssl on if { path_beg /a }", "passed"),
        ("", "http-response set-header X-Role a if { src 10.0.0.0/8 }", "passed"),
    ],
)
def test_a_lost_edit_lets_no_client_set_a_header_that_haproxy_overwrote(
    in_frontend: str, in_backend: str, fate: str
) -> None:
    found = imported(HAPROXY % in_frontend + in_backend)
    assert found.notes.has_losses
    if http_answer(served(found), "x", "/") == "403":
        assert fate == "closed"
    else:
        assert fate == ("removed" if 'remove_request = ["X-Role"]' in found.text else "passed")


def test_a_redirect_to_https_by_a_forwarded_scheme_is_kept() -> None:
    found = imported(HAPROXY % "redirect scheme https if !{ hdr(X-Forwarded-Proto) https }")
    assert http_answer(served(found), "x", "/a") == "https://x/a"
    assert "`trusted_proxies`" in "".join(found.notes.lines())


LISTEN = """
defaults
    mode http
listen a
    bind :80
    %s
    server s1 10.0.0.1:80
backend other
    server s2 10.0.0.2:80
"""
REWRITE = "http-request set-path /app%[path]"


@pytest.mark.parametrize(("condition", "is_noted"), [("", True), ("unless METH_POST", False)])
def test_a_rewrite_of_a_listen_that_another_backend_misses_is_noted(
    condition: str, is_noted: bool
) -> None:
    notes = imported(LISTEN % f"{REWRITE} {condition}\nuse_backend other if METH_POST").notes
    assert any("left out for backend other" in note for note in notes.lines()) == is_noted


SET_HOST = "http-request set-header Host b.example"
COPY_HOST = "http-request set-header X-Host %[hdr(host)]"


@pytest.mark.parametrize(
    ("first", "second", "is_noted"),
    [
        (REWRITE, "http-request redirect prefix https://b.example", True),
        ("redirect scheme https", REWRITE, True),
        (SET_HOST, "http-request redirect scheme https", True),
        (SET_HOST, COPY_HOST, True),
        (COPY_HOST, SET_HOST, False),
        ("http-request redirect scheme https", REWRITE, False),
        (REWRITE, "http-request redirect location https://b.example/new", False),
        (REWRITE, "redirect scheme https if { ssl_fc }", False),
    ],
)
def test_a_copy_of_a_changed_host_or_path_is_noted(first: str, second: str, is_noted: bool) -> None:
    notes = imported(LISTEN % f"{first}\n{second}").notes
    assert any("after an earlier change" in note for note in notes.lines()) == is_noted
