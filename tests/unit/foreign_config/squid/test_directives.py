"""Directives of Squid that are left out."""

from tests.unit.foreign_config.squid.test_ports import ALLOW, PORT
from tests.unit.migration.importing import imported


def test_notes_name_other_directives_and_no_password():
    found = imported(
        f"{PORT}cachemgr_passwd sesame all\ncache_peer a parent 1 0 login=a:sesame\nnovelty on\n"
        f"auth_param basic program /ldap -w sesame\nurl_rewrite_program /guard{ALLOW}"
    )
    assert {place.line for place, _, _ in found.notes.each()} == {2, 3, 4, 5, 6}
    assert "sesame" not in found.text + "".join(found.notes.lines())
    assert "OPEN NOW: url_rewrite_program" in found.text
