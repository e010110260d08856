"""The floating addresses of a file that has not been validated."""

from meshlb.config.listed_addresses import floating_addresses_in


def test_invalid_addresses_are_left_to_the_loader():
    found = floating_addresses_in({"cluster": {"addresses": ["10.0.0.9/24", 7, "shop", "FD00::9"]}})
    assert [str(each.ip) for each in found] == ["10.0.0.9", "fd00::9"]
    assert floating_addresses_in({"cluster": 7}) == []
