from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.access.destinations import (
    AllowedDestination,
    AllowList,
    is_public,
    parse_authority,
)
from meshlb.model import Address


def allow(*entries: str) -> AllowList:
    return AllowList(map(AllowedDestination.parse, entries))


@pytest.mark.parametrize(
    ("entry", "taken", "others"),
    [
        ("control.example:443", ["control.example:443"], ["control.example:80", "a.example:443"]),
        (
            "*.Control.example:443",
            ["a.control.example:443"],
            ["control.example:443", "a.b.control.example:443", "acontrol.example:443"],
        ),
        (
            ".Control.example:443",
            ["control.example:443", "a.control.example:443", "a.b.control.example:443"],
            ["acontrol.example:443", "example:443", "control.example:80"],
        ),
        ("control.example:*", ["control.example:1", "control.example:65535"], ["example:443"]),
        ("*:443", ["any.example:443", "8.8.8.8:443"], ["10.0.0.7:443", "any.example:80"]),
        ("10.0.0.7:8443", ["10.0.0.7:8443"], ["10.0.0.8:8443", "10.0.0.7:443", "a.example:8443"]),
        ("10.0.0.0/8:443", ["10.9.9.9:443"], ["11.0.0.1:443"]),
        ("[fd00::/8]:443", ["[fd00::1]:443"], ["[fe80::1]:443", "10.0.0.1:443"]),
        ("127.0.0.1:80", ["[::ffff:127.0.0.1]:80"], ["[::1]:80"]),
        ("a.test:80-81", ["a.test:80", "a.test:81"], ["a.test:79", "a.test:82"]),
    ],
)
def test_an_entry_matches_only_its_hosts_and_ports(
    entry: str, taken: list[str], others: list[str]
) -> None:
    def takes(text: str) -> bool:
        destination = parse_authority(text.encode())
        assert destination is not None
        return allow("unrelated.example:1", entry).allows_host(destination)

    assert [text for text in taken if not takes(text)] == []
    assert [text for text in others if takes(text)] == []


@pytest.mark.parametrize(
    "entry",
    [
        "",
        "control.example",
        "control.example:",
        "control.example:0",
        "control.example:65536",
        "control.example:443443443",
        "control.example:00000165979",
        "*control.example:443",
        "a.*.example:443",
        "**:443",
        "*..control.example:443",
        "..control.example:443",
        ".:443",
        "http://control.example:443",
        "10.0.0.7/8:443",
        "10.0.0.300:443",
        "127.1:443",
        "::1:443",
        "[10.0.0.1]:443",
        "[fd00::11:443",
        "fd00::1]:443",
        "a.test:-80",
        "a.test:80-",
        "a.test:81-80",
        ":443",
    ],
)
def test_an_entry_without_a_valid_host_and_port_is_refused(entry: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        AllowedDestination.parse(entry)


NEAR = [
    "0.0.0.0",
    "10.1.1.1",
    "100.64.0.1",
    "100.100.100.200",
    "127.0.0.1",
    "127.255.0.1",
    "169.254.169.254",
    "172.16.0.1",
    "192.168.1.1",
    "192.0.0.192",
    "168.63.129.16",
    "192.0.2.1",
    "198.18.0.1",
    "224.0.0.1",
    "239.1.1.1",
    "240.0.0.1",
    "255.255.255.255",
    "::",
    "::1",
    "::127.0.0.1",
    "::ffff:127.0.0.1",
    "::ffff:10.0.0.1",
    "::ffff:169.254.169.254",
    "fe80::1",
    "fe80::1%eth0",
    "fec0::1",
    "fc00::1",
    "fd00:ec2::254",
    "ff02::1",
    "2001:db8::1",
    "2002:7f00:1::",
    "2002:a00:1::",
    "64:ff9b::10.0.0.1",
    "64:ff9b:1::1",
]

PUBLIC = [
    "8.8.8.8",
    "1.1.1.1",
    "100.128.0.1",
    "2606:4700::1111",
    "::ffff:8.8.8.8",
    "64:ff9b::8.8.8.8",
    "2002:808:808::",
]


def test_a_name_leads_to_public_addresses_alone() -> None:
    assert [text for text in NEAR if is_public(ip_address(text))] == []
    assert [text for text in PUBLIC if not is_public(ip_address(text))] == []
    listed = allow("control.example:443", "*:443")
    assert not any(listed.allows_address(ip_address(text), 443) for text in NEAR)
    assert all(listed.allows_address(ip_address(text), 443) for text in PUBLIC)


def test_a_name_leads_elsewhere_where_the_address_is_allowed_at_this_port() -> None:
    listed = allow("control.example:443", "10.0.0.0/24:443", "127.0.0.1:80")
    assert listed.allows_address(ip_address("10.0.0.9"), 443)
    assert listed.allows_address(ip_address("::ffff:10.0.0.9"), 443)
    assert not listed.allows_address(ip_address("10.0.1.9"), 443)
    assert not listed.allows_address(ip_address("127.0.0.1"), 443)


@pytest.mark.parametrize(
    ("authority", "destination"),
    [
        (b"Control.EXAMPLE.:443", Address("control.example", 443)),
        (b"control.example", Address("control.example", 80)),
        (b"control.example:", Address("control.example", 80)),
        (b"10.0.0.7:8443", Address("10.0.0.7", 8443)),
        (b"[0::1]:443", Address("::1", 443)),
        (b"[::1]", Address("::1", 80)),
        (b"[::ffff:a00:7]:443", Address("10.0.0.7", 443)),
        (b"::1", None),
        (b"[::1", None),
        (b"[::11:443", None),
        (b"[fe80::1%eth0]:443", None),
        (b"[10.0.0.7]x:443", None),
        (b"a..example:443", None),
        (b"-a.example:443", None),
        (b"%31.example:443", None),
        (b"user@control.example:443", None),
        (b"control.example:0", None),
        (b"control.example:65536", None),
        (b"control.example:00000165979", None),
        (b"control.example:0000000443", Address("control.example", 443)),
        pytest.param(b"control.example:000001" + b"0" * 5_000, None, id="5,000 digits"),
        (b":443", None),
        (b"", None),
        # Resolvers take these for 127.0.0.1.
        (b"127.1:443", None),
        (b"2130706433:443", None),
        (b"0x7f000001:443", None),
        (b"0177.0.0.1:443", None),
    ],
)
def test_a_destination_has_one_spelling(authority: bytes, destination: Address | None) -> None:
    assert parse_authority(authority, default_port=80) == destination


def test_without_a_port_there_is_no_destination_for_connect() -> None:
    assert parse_authority(b"control.example", default_port=80) == Address("control.example", 80)
    assert parse_authority(b"control.example") is None


@given(st.binary(max_size=40), st.sampled_from([None, 80]))
def test_any_authority_gives_a_valid_destination_or_none(
    authority: bytes, default_port: int | None
) -> None:
    found = parse_authority(authority, default_port=default_port)
    if found is not None:
        assert 1 <= found.port <= 65_535
        assert parse_authority(str(found).encode()) == found


@given(st.text(alphabet="aZ0.*:/[]-_x9", max_size=20))
def test_any_entry_text_is_parsed_or_refused(text: str) -> None:
    try:
        entry = AllowedDestination.parse(text)
    except ValueError:
        return
    assert str(entry) == text
    assert AllowedDestination.parse(str(entry)) == entry


def test_the_error_for_an_entry_without_a_port_says_so() -> None:
    with pytest.raises(ValueError, match="has no port"):
        AllowedDestination.parse("control.example")


@pytest.mark.parametrize(
    "ip",
    [
        "100.100.100.200",
        "::ffff:100.100.100.200",
        "fd00:100::100:200",
        "fd00:ec2::254",
        "fd20:ce::254",
        "fd00:c1::a9fe:a9fe",
    ],
)
def test_private_networks_do_not_include_the_metadata_services_of_clouds(ip: str) -> None:
    allowed = AllowList([AllowedDestination.parse("*:80")], private=True)
    assert allowed.allows_address(ip_address("100.100.100.1"), 80)
    assert not allowed.allows_address(ip_address(ip), 80)


def test_a_public_address_is_open_to_an_allowed_name_but_cannot_be_named_itself() -> None:
    listed = allow("control.example:443")
    assert listed.allows_address(ip_address(PUBLIC[0]), 443)
    assert not listed.allows_host(Address(PUBLIC[0], 443))


def test_an_entry_with_a_mapped_address_matches_the_ipv4_address():
    listed = AllowList([AllowedDestination.parse("[::ffff:192.0.2.1]:443")])
    assert listed.has_address(ip_address("192.0.2.1"), 443)
