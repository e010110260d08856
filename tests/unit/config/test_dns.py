"""The table `[dns]`: how names are read, and what is said of those that cannot be."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.changes import differences
from meshlb.config.schema import Settings
from meshlb.config.schema.dns import DnsSettings
from meshlb.config.values.kinds import CLIENT_ADDRESS, DELEGATED_NAME, NAME_CHARACTERS_MAX
from meshlb.model import Address
from tests.unit.config.samples import DNS, FULL_FILE, MINIMAL, faults_of


def settings(text: str) -> Settings:
    return parse(text, directory=Path("/"))


def test_names_are_kept_as_dns_has_them() -> None:
    written = '["WWW.Shop.Example.", "Büro.example", "straße.example"]'
    dns = settings(FULL_FILE + DNS.replace('["www.shop.example"]', written)).dns
    assert isinstance(dns, DnsSettings)
    assert dns.names == ("www.shop.example", "xn--bro-hoa.example", "xn--strae-oqa.example")
    assert dns.bind == (Address("203.0.113.1", 53),)
    assert dns.ttl_s == 5.0


def test_client_addresses_default_to_the_cluster_address() -> None:
    assert settings(FULL_FILE).dns_answer_addresses == ()
    assert settings(FULL_FILE + DNS).dns_answer_addresses == ("10.0.0.1",)
    without = FULL_FILE.replace('advertise = "10.0.0.1:7946"\n', "")
    assert settings(without + DNS).dns_answer_addresses == ("127.0.0.1",)
    said = 'addresses = ["203.0.113.1", "2001:DB8::1"]\n'
    assert settings(FULL_FILE + DNS + said).dns_answer_addresses == ("203.0.113.1", "2001:db8::1")


@pytest.mark.parametrize(
    ("change", "fault"),
    [
        (('["www.shop.example"]', "[]"), "dns.names: is empty; expected at least one name"),
        (
            ('"www.shop.example"', '"www..example"'),
            f'dns.names[0] = "www..example": expected {DELEGATED_NAME.allowed}',
        ),
        (
            ('"www.shop.example"', '"10.0.0.1"'),
            f'dns.names[0] = "10.0.0.1": expected {DELEGATED_NAME.allowed}',
        ),
        (
            ('"lb-1.shop.example"', '"lb-1.www.shop.example"'),
            'dns.nameservers[0] = "lb-1.www.shop.example": expected a name outside of'
            ' "www.shop.example", because the parent zone must hold the name server\'s address',
        ),
        (
            ("nameservers", 'addresses = ["0.0.0.0"]\nnameservers'),
            f'dns.addresses[0] = "0.0.0.0": expected {CLIENT_ADDRESS.allowed}',
        ),
        (
            ("203.0.113.1:53", "127.0.0.1:8080"),
            'listener[0].bind = "127.0.0.1:8080": dns.bind[0] is already bound to "127.0.0.1:8080"',
        ),
        (("nameservers", "name_servers"), "dns.name_servers: unknown key"),
    ],
)
def test_a_fault_says_what_is_expected(change: tuple[str, str], fault: str) -> None:
    found = faults_of(FULL_FILE + DNS.replace(*change))
    assert any(line.startswith(fault) for line in found), found


def test_a_delegated_name_has_a_maximum_length() -> None:
    longest = ".".join(["x" * 59] * 4) + "x"
    assert len(longest) == NAME_CHARACTERS_MAX
    assert DELEGATED_NAME.read(longest, Path()) == longest
    with pytest.raises(ValueError, match="not a DNS name"):
        DELEGATED_NAME.read(f"{longest}x", Path())


def test_a_standalone_node_must_set_dns_addresses() -> None:
    assert faults_of(MINIMAL + DNS) == [
        "dns.addresses: required without [cluster]: this node's addresses for clients"
    ]


def test_a_reload_changes_all_but_the_ports() -> None:
    old = settings(FULL_FILE + DNS)
    new = settings(FULL_FILE + DNS.replace("www", "shop").replace("lb-1", "ns") + 'ttl = "9s"')
    assert [each.needs_restart for each in differences(old, new)] == [False] * 3
    for other in (DNS.replace(":53", ":5353"), ""):
        (difference,) = differences(old, settings(FULL_FILE + other))
        assert difference.needs_restart
        assert not difference.changes_identity


def test_an_address_for_clients_loses_its_ipv6_zone() -> None:
    assert CLIENT_ADDRESS.read("2001:db8::1%eth0", Path()) == "2001:db8::1"
