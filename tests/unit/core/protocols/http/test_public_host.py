"""Which host a login service judges behind proxies, and which one the backend is told."""

import pytest

from meshlb.core.protocols.http.forwarded import ClientFacts
from meshlb.core.protocols.http.public_host import (
    host_for_login,
    with_consistent_forwarded_host,
    with_safe_scheme,
)

CLIENT = b"203.0.113.7"


def behind(proxies: int, hosts: bytes) -> ClientFacts:
    hops = b", ".join([CLIENT, *[b"10.0.0.5"] * proxies])
    lines = b"X-Forwarded-For: %b\r\nX-Forwarded-Host: %b\r\n" % (hops, hosts)
    return ClientFacts(CLIENT, secure=False, lines=lines, is_via_trusted_proxy=True)


def no_routes(_: bytes) -> set[bytes]:
    return set()


def own_routes(host: bytes) -> set[bytes]:
    return {host}


@pytest.mark.parametrize("last", [b"a.test", b"A.test.", b"a.test:443", b"a.test:"])
def test_the_routed_host_is_judged_although_only_one_of_two_proxies_appends(last):
    assert host_for_login(behind(2, b"forged.test, " + last), b"a.test", no_routes) == last


INTERNAL = [b"10.0.0.6:8080", b"[fd00::6]:80", b"apache", b"localhost:8080", b"apache.internal"]


@pytest.mark.parametrize("internal", INTERNAL)
def test_the_first_proxys_host_is_judged_if_the_second_one_has_kept_an_internal_name(internal):
    for hosts in (b"a.test, " + internal, b"forged.test, a.test, " + internal):
        assert host_for_login(behind(2, hosts), internal, no_routes) == b"a.test"


@pytest.mark.parametrize("internal", INTERNAL)
def test_an_internal_name_is_judged_if_it_has_a_route_or_only_one_proxy_has_appended(internal):
    hosts = b"forged.test, " + internal
    assert host_for_login(behind(2, hosts), internal, own_routes) == internal
    assert host_for_login(behind(1, hosts), internal, no_routes) == internal


@pytest.mark.parametrize(
    ("forged", "site"),
    [
        (b"www", b"wiki"),
        (b"www.corp.local", b"wiki"),
        (b"a.test", b"wiki.corp.local"),
        (b"a.internal", b"b.internal"),
        (b"www.corp.local", b"wiki.corp.local"),
    ],
)
def test_sites_of_an_intranet_are_not_taken_for_the_addresses_of_proxies(forged, site):
    assert host_for_login(behind(2, forged + b", " + site), site, no_routes) == site


@pytest.mark.parametrize(
    "forged",
    [b"www.test/?", b"a@www.test", b"www%2etest", b"www.test;a", b"www.test a", b"a" * 300],
)
def test_a_forwarded_host_that_a_service_could_read_as_another_one_is_not_judged(forged):
    assert host_for_login(behind(1, forged), b"admin.test", no_routes) == b"admin.test"


@pytest.mark.parametrize(
    ("stated", "told"),
    [(b"wss", b"wss"), (b"https, http", b"https, http"), (b"http://www.test/?", b"https")],
)
def test_a_forwarded_scheme_is_replaced_only_if_it_could_name_a_host(stated, told):
    line = b"X-Forwarded-Proto: %b\r\n"
    assert with_safe_scheme(line % stated, secure=True) == line % told


@pytest.mark.parametrize("host", [b"a.test", b"A.test", b'"a.test:8443"'])
def test_forwarded_keeps_its_spelling_and_port_of_the_judged_host(host):
    lines = b"X-Forwarded-Host: a.test\r\nForwarded: for=a;host=%b;proto=https\r\n" % host
    assert with_consistent_forwarded_host(lines) == lines


@pytest.mark.parametrize("host", [b'"a.test:443;@forged"', b'"a.test:443,forged"', b'"a.test:9"'])
def test_a_host_in_forwarded_that_only_begins_like_the_judged_one_is_replaced(host):
    told = with_consistent_forwarded_host(
        b"X-Forwarded-Host: a.test:443\r\nForwarded: host=%b\r\n" % host
    )
    assert b'Forwarded: host="a.test:443"' in told


@pytest.mark.parametrize(("count", "is_kept"), [(16, True), (17, False)])
def test_forwarded_is_dropped_if_replacing_its_hosts_would_inflate_the_request(count, is_kept):
    lines = b"X-Forwarded-Host: %b\r\nForwarded: %b\r\n" % (b"a" * 256, b"host=;" * count)
    assert (b"\nForwarded:" in with_consistent_forwarded_host(lines)) == is_kept
