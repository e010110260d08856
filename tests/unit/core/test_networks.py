"""Lists of networks, compared with the standard library."""

from ipaddress import collapse_addresses, ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.config.schema import RouteSettings
from meshlb.core.networks import Networks, network_text

_NEAR = ("0.0.0.0", "10.0.0.0", "255.255.255.240", "::", "::a00:0", "2001:db8::", "2001:db8:1::")
addresses = st.builds(lambda at, n: ip_address(at) + n, st.sampled_from(_NEAR), st.integers(0, 15))
networks = st.builds(
    lambda address, free: ip_network((address, max(0, address.max_prefixlen - free)), strict=False),
    addresses,
    st.sampled_from([0, 1, 2, 3, 80, 128]),
)


@given(st.lists(networks, max_size=6), addresses)
def test_an_address_is_found_if_one_of_the_networks_has_it(listed, address):
    assert Networks.of(listed).has(address) == any(address in each for each in listed)


@pytest.mark.parametrize("text", ["10.0.0.1", "10.0.0.0/08", "10.0.0.0/255.0.0.0", "2001:DB8:0::1"])
def test_a_network_is_written_as_the_standard_library_writes_it(text):
    assert network_text(text) == str(ip_network(text))


@pytest.mark.parametrize(
    "text", ["10.0.0.1/8", "10.0.0.256", "010.0.0.1", "10.0.0.0/33", "2001:db8::/16", "1.2.3.٤"]
)
def test_a_wrong_network_is_refused(text):
    with pytest.raises(ValueError, match=r"host bits|does not appear"):
        network_text(text)


def test_routes_with_the_same_networks_share_one_list():
    texts = [f"10.0.{n}.0/24" for n in range(100)]
    one, other = (RouteSettings.model_validate({"from": [*texts]}) for _ in range(2))
    assert one.from_ is other.from_ is Networks.of(one.from_)


@pytest.mark.parametrize("text", ["10.20.30.40/32", "192.168.4.0/24", "2001:db8::/32", "fc00::/7"])
def test_a_network_reaches_exactly_from_its_first_address_to_its_last(text):
    first, last = ip_network(text)[0], ip_network(text)[-1]
    found = [Networks([text]).has(address) for address in (first - 1, first, last, last + 1)]
    assert found == [False, True, True, False]


@pytest.mark.parametrize(
    ("text", "is_found"),
    [("::ffff:192.0.2.1", True), ("::ffff:192.0.2.0/120", True), ("::ffff:0:0/96", False)],
)
def test_a_mapped_network_means_ipv4_addresses_unless_it_is_the_whole_range(text, is_found):
    assert Networks([network_text(text)]).has(ip_address("192.0.2.1")) is is_found


@given(st.lists(networks, max_size=5), st.lists(networks, max_size=5))
def test_two_lists_cover_and_overlap_as_their_networks_do(ones, others):
    def merged(listed, version):
        return [*collapse_addresses(each for each in listed if each.version == version)]

    one, other = Networks.of(ones), Networks.of(others)
    assert one.covers(other) == all(merged(ones, v) == merged(ones + others, v) for v in (4, 6))
    pairs = [(a, b) for a in ones for b in others if a.version == b.version]
    assert one.overlaps(other) == any(a.overlaps(b) for a, b in pairs)
