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
