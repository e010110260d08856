"""The set of blocked networks matches an address exactly as `not_from` does."""

import random
from ipaddress import IPv4Network, IPv6Network

import pytest

from meshlb.core.networks import Networks, network_text
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.proxy.routing.conditions import RouteConditions

ODD_CLIENTS = (b"", b"unix", b"\xff", b"1.2.3", b"01.2.3.4", b"1.2.3.4\0", b"fe80::1%eth0", b"::1")


@pytest.mark.parametrize("seed", range(10))
def test_blocks_refuse_the_addresses_that_not_from_refuses(seed):
    rng = random.Random(seed)
    networks = [
        kind((rng.getrandbits(bits), rng.randint(3, bits)), strict=False)
        for kind, bits in [(IPv4Network, 32), (IPv6Network, 128)] * 20
    ]
    addresses = [str(each[end]) for each in networks for end in (0, -1)]
    addresses += [str(each[0] - 1) for each in networks if int(each[0])]
    addresses += [f"::ffff:{each}" for each in addresses if "." in each]
    texts = [*(network_text(str(each)) for each in networks), "fe80::/64"]

    blocked, listed = BlockedAddresses(), set()
    for _ in range(10):
        added, removed = rng.sample(texts, 10), rng.sample(texts, 10)
        blocked.change(added, removed)
        listed = listed - {*removed} | {*added}
        rule = RouteConditions(excluded_networks=Networks(listed))
        for client in (*map(str.encode, addresses), *ODD_CLIENTS):
            assert blocked.has(client) != rule.allows_client(client), client
    blocked.change((), texts)
    assert not blocked
