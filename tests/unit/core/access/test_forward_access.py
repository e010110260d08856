"""Which addresses the rules of a forward proxy leave to a request."""

from ipaddress import ip_address

import pytest

from meshlb.core.access.destinations import AllowedDestination, AllowList
from meshlb.core.access.forward_access import (
    AccessCondition,
    AccessRequest,
    AccessRule,
    clearance_of,
)
from meshlb.core.access.networks import Networks
from meshlb.errors import DownstreamError
from meshlb.model import Address

ASKED = AccessRequest(None, "", "CONNECT", Address("a.example", 443))
ALLOW = AccessRule(AllowList([AllowedDestination.parse("*:400-443")], private=True))


def test_private_opens_neither_loopback_nor_link_local_nor_a_denied_network():
    denied = AccessCondition(to=AllowList([AllowedDestination.parse("10.1.0.0/16:*")]))
    allowed = clearance_of([AccessRule(None, [denied]), ALLOW], ASKED)
    addresses = "10.0.0.1", "10.1.0.1", "::ffff:10.1.0.1", "127.0.0.1", "fe80::1", "0.0.0.0"
    assert [ip for ip in addresses if allowed.takes_address(ip_address(ip), 443)] == ["10.0.0.1"]


def test_a_client_without_an_address_does_not_pass_a_rule_about_addresses():
    denied = AccessCondition(among=Networks(["10.0.0.0/8"]))
    with pytest.raises(DownstreamError, match="unknown"):
        clearance_of([AccessRule(None, [denied]), ALLOW], ASKED)
