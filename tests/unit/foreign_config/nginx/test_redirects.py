"""Redirects of nginx, as routes."""

import pytest

from tests.unit.migration.importing import http_answer, imported, served


@pytest.mark.parametrize("names", ["", "server_name _;", "server_name a.test;"])
@pytest.mark.parametrize("target", ["/closed", "http://b.test/closed"])
def test_a_server_redirects_also_a_request_that_is_at_the_target(names: str, target: str) -> None:
    found = imported(
        f"server {{ listen 80; {names} return 302 {target};"
        " location / { proxy_pass http://10.0.0.1; } }"
    )
    assert "redirect_always = true" in found.text
    assert http_answer(served(found), "b.test", "/closed") == target


def test_a_redirect_keeps_the_headers_that_nginx_added() -> None:
    found = imported("server { add_header X-Site a; return 301 https://b.test$request_uri; }")
    assert "X-Site" in found.text


@pytest.mark.parametrize("port", [80, 8080])
def test_a_redirect_that_loses_an_unusual_port_gets_a_note(port: int) -> None:
    found = imported(f"server {{ listen {port}; return 301 http://$http_host/new; }}")
    assert ("has no port" in "".join(found.notes.lines())) == (port == 8080)
