"""The access lists of a `squid.conf`."""

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, OPEN, PORT


def test_loopback_is_allowed_only_where_an_acl_lists_it():
    found = imported(f"{PORT}acl a dst 127.0.0.1 0.0.0.0/1\nhttp_access allow a")
    assert listener_of(found)["access"][0]["allow"] == ["*:*", "127.0.0.1/32:*"]


def test_a_filter_of_responses_is_a_warning():
    found = imported(f"{PORT}acl a rep_mime_type video\nhttp_reply_access deny a{ALLOW}")
    assert listener_of(found)["access"] == [OPEN]
    assert "CLOSED NOW: http_reply_access" in found.text


def test_a_user_cannot_escape_a_further_list_by_not_logging_in(tmp_path):
    text = f"{PORT}auth_param basic program /ldap\nacl u proxy_auth bob\nadapted_http_access deny u"
    assert "anonymous" not in imported(text + ALLOW, tmp_path, has_files=True).text
