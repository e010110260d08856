"""The users of a `squid.conf`."""

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, CLOSED, OPEN, PORT


def test_a_login_that_is_not_converted_lets_nobody_in(tmp_path):
    text = f"{PORT}auth_param basic program /ldap\nacl u proxy_auth REQUIRED\nhttp_access allow u"
    assert listener_of(imported(text + ALLOW))["access"] == [CLOSED, OPEN]
    found = imported(text + ALLOW, tmp_path, has_files=True)
    assert found.files == {listener_of(found)["users_file"]: "nobody:!\n"}
    assert "anonymous" not in found.text
