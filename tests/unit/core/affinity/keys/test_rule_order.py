"""Which rule makes the key of a request that has none."""

import pytest

from meshlb.core.affinity.keys.rule_order import rule_for_keyless_requests
from tests.unit.core.affinity.chooser import ADDRESS, COOKIE, HEADER


@pytest.mark.parametrize(
    ("rules", "takes_connections", "expected"),
    [
        ((HEADER, COOKIE), False, COOKIE),
        ((HEADER,), False, None),
        ((COOKIE, ADDRESS), False, None),
        ((COOKIE, ADDRESS), True, COOKIE),
        ((ADDRESS, COOKIE), True, None),
    ],
)
def test_a_request_without_keys_uses_the_cookie_rule_unless_the_address_is_a_key(
    rules, takes_connections, expected
):
    assert rule_for_keyless_requests(rules, has_non_http_clients=takes_connections) is expected
