"""What a `squid.conf` becomes; `tests/peers/migration/test_squid_import.py` asks Squid itself."""

from tests.unit.migration.importing import imported, listener_of
from tests.unit.migration.squid.samples import ALLOW, PORT


def test_only_a_port_of_a_forward_proxy_that_allows_something_becomes_a_listener():
    others = "http_port 3129\nhttp_port 80 accel\n"
    found = imported(f"{PORT}{others}acl a myport 3128 80\nhttp_access allow a")
    assert listener_of(found)["bind"] == "0.0.0.0:3128"
    assert {place.line for place, _ in found.notes.each()} == {2, 3}


def test_a_proxy_header_that_anybody_may_send_closes_the_port():
    found = imported(f"http_port 3128 require-proxy-header{ALLOW}proxy_protocol_access deny all")
    assert "CLOSED NOW: require-proxy-header" in found.text


def test_the_senders_of_a_proxy_header_are_those_that_squid_allowed():
    rules = "acl front src 10.0.9.0/24\nproxy_protocol_access allow front"
    found = imported(f"http_port 3128 require-proxy-header{ALLOW}{rules}")
    assert listener_of(found)["proxy_protocol_from"] == ["10.0.9.0/24"]
    assert "CLOSED NOW" not in found.text
