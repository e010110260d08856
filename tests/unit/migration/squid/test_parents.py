"""The parents in a `squid.conf`."""

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, CLOSED, OFFICE, PORT


def test_parents_keep_their_order_their_destinations_and_their_login(tmp_path):
    more = "cache_peer b.example parent 80 0 name=b\ncache_peer_access b allow blocked"
    found = imported(OFFICE.read_text() + more, tmp_path, has_files=True)
    assert listener_of(found)["parents"] == [
        {"url": "http://parent.example:8118", "credentials_file": "parent.example-8118.login"},
        {"url": "http://b.example:80", "to": [".blocked.example:*"]},
    ]
    assert listener_of(found)["direct"] == [".control.example:*", "updates.example:*"]
    assert found.files["parent.example-8118.login"] == "office:secret\n"


def test_requests_do_not_go_direct_because_their_parent_was_left_out():
    found = imported(f"{PORT}cache_peer a.example parent 443 0 tls\nnever_direct allow all{ALLOW}")
    assert listener_of(found)["access"][0] == CLOSED
