"""Which addresses the rules of a forward proxy leave to a request."""

from ipaddress import ip_address

import pytest

from meshlb.core.access.destinations import AllowedDestination, AllowList
from meshlb.core.access.forward_access import (
    AccessCondition,
    AccessRequest,
    AccessRule,
    allowed_addresses_of,
)
from meshlb.core.expressions import expression_of
from meshlb.core.networks import Networks
from meshlb.errors import DownstreamError
from meshlb.model import Address

ASKED = AccessRequest(None, "", "CONNECT", Address("a.example", 443))
ALLOW = AccessRule(AllowList([AllowedDestination.parse("*:400-443")], private=True))


def test_private_opens_neither_loopback_nor_link_local_nor_a_denied_network():
    denied = AccessCondition(to=AllowList([AllowedDestination.parse("10.1.0.0/16:*")]))
    allowed = allowed_addresses_of([AccessRule(None, [denied]), ALLOW], ASKED)
    addresses = "10.0.0.1", "10.1.0.1", "::ffff:10.1.0.1", "127.0.0.1", "fe80::1", "0.0.0.0"
    assert [ip for ip in addresses if allowed.allows_address(ip_address(ip), 443)] == ["10.0.0.1"]


def test_a_client_without_an_address_does_not_pass_a_rule_about_addresses():
    denied = AccessCondition(from_networks=Networks(["10.0.0.0/8"]))
    with pytest.raises(DownstreamError, match="unknown"):
        allowed_addresses_of([AccessRule(None, [denied]), ALLOW], ASKED)


def listed(*entries: str) -> AllowList:
    return AllowList(map(AllowedDestination.parse, entries))


def expressions(*texts: str):
    return [expression_of(text) for text in texts]


REQUESTS = {
    "get": AccessRequest(ip_address("10.0.0.1"), "ann", "GET", Address("a.test", 80), b"/%61?b"),
    "put": AccessRequest(ip_address("10.1.0.1"), "bob", "PUT", Address("b.test", 81), b"/"),
    "connect": AccessRequest(ip_address("192.0.2.1"), "", "CONNECT", Address("10.9.0.1", 443)),
}


@pytest.mark.parametrize(
    ("tests", "passing"),
    [
        ({"from_networks": Networks(["10.0.0.0/8"])}, ["get", "put"]),
        ({"not_from_networks": Networks(["10.0.0.0/16"])}, ["put", "connect"]),
        ({"users": frozenset(["*"])}, ["get", "put"]),
        ({"methods": frozenset(["PUT"])}, ["put"]),
        ({"hosts": expressions("^a", "^b")}, ["get", "put"]),
        ({"paths": expressions(r"^/a\?b$")}, ["get"]),
        ({"paths": expressions(".*")}, ["get", "put"]),
        ({"urls": expressions(r"^http://a.test/a\?b$")}, ["get"]),
        ({"urls": expressions("^http://b.test:81/$", "^10.9.0.1:443$")}, ["put", "connect"]),
        ({"to": listed("a.test:*")}, ["get"]),
        ({"to": listed("10.0.0.0/8:22", "10.0.0.0/8:443")}, ["connect"]),
    ],
)
def test_a_condition_passes_only_its_own_requests(tests, passing):
    results = {name: AccessCondition(**tests).test(asked) for name, asked in REQUESTS.items()}
    assert results == {name: name in passing for name in REQUESTS}


def test_a_name_without_addresses_is_in_no_network():
    inside = [AccessCondition(to=listed("10.0.0.0/8:*"))]
    assert allowed_addresses_of([AccessRule(None, inside), ALLOW], ASKED).allows_name([], 443)
    assert not allowed_addresses_of([AccessRule(None, unless=inside), ALLOW], ASKED).allows_name(
        [], 443
    )


def test_options_for_a_whole_server_has_the_url_of_its_root():
    request = AccessRequest(None, "", "OPTIONS", Address("a.example", 80), b"*")
    assert request.url() == b"http://a.example/"
