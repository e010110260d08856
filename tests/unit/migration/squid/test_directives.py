"""Directives of Squid that are left out."""

import pytest

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, PORT


def test_notes_name_other_directives_and_no_password():
    found = imported(
        f"{PORT}cachemgr_passwd sesame all\ncache_peer a parent 1 0 login=a:sesame\nnovelty on\n"
        f"auth_param basic program /ldap -w sesame\nurl_rewrite_program /guard{ALLOW}"
    )
    assert {place.line for place, _ in found.notes.each()} == {2, 3, 4, 5, 6}
    assert "sesame" not in found.text + "".join(found.notes.lines())
    assert "CLOSED NOW: url_rewrite_program" in found.text


@pytest.mark.parametrize(
    ("line", "closes"),
    [
        ("novelty on", True),
        ("include missing.conf", True),
        ("ssl_bump terminate all", True),
        ("ssl_bump splice all", False),
        ("visible_hostname a", False),
        ("client_ip_max_connections 9", False),
    ],
)
def test_only_a_line_that_may_refuse_closes_the_port(line, closes):
    assert ("not_from" in listener_of(imported(PORT + line + ALLOW))) == closes
