"""An nginx location that cannot be converted lets nobody past its access rules."""

import pytest

from tests.unit.migration.importing import http_answer, imported, served


@pytest.mark.parametrize(
    ("place", "is_known"),
    [
        ("location ~ ^/a/(?=[a-z]) { %s proxy_pass http://a; }", False),
        ("location /a { %s fastcgi_pass 10.0.0.1:9000; }", True),
        ("location /a { %s proxy_pass http://$arg_a; }", True),
        ("location /a { %s try_files $uri =404; }", True),
    ],
)
@pytest.mark.parametrize(
    ("server", "location", "is_door"),
    [
        ("", "auth_request /login;", True),
        ("", "auth_basic staff;", True),
        ("", "allow 10.0.0.0/8; deny all;", True),
        ("auth_request /login;", "auth_request off;", False),
        ("", "", False),
    ],
)
def test_an_untranslatable_restricted_location_is_refused_or_closed(
    place: str, is_known: bool, server: str, location: str, is_door: bool
) -> None:
    text = f"{server} {place % location}"
    text += "location / { proxy_pass http://b; } location = /login { proxy_pass http://login; }"
    found = imported(f"server {{ {text} }}")
    assert bool(list(found.notes.warnings())) == (is_door and not is_known)
    is_closed = http_answer(served(found), "x", "/a/b") in ("403", "404")
    assert is_closed == (is_known or is_door)
