"""Networks as routes write them."""

from meshlb.migration.routing.criteria import common_networks, parse_network


def test_bits_behind_the_mask_are_left_out_and_names_are_no_networks() -> None:
    assert parse_network("10.1.2.3/8") == "10.0.0.0/8"
    assert parse_network("10.1.2.3") == "10.1.2.3"
    for text in ("office.example", "10.0.0.0/33", "::ffff:10.0.0.0/104", "unix:", "", "10/8"):
        assert parse_network(text) is None


def test_common_networks_keep_their_order() -> None:
    addresses = tuple(f"10.0.0.{last}" for last in range(20))
    assert (
        common_networks(addresses, ["10.0.0.0/8"])
        == common_networks(["10.0.0.0/8"], addresses)
        == addresses
    )
