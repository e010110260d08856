"""Which host a login service judges behind proxies, and which one the backend is told."""

import pytest

from meshlb.core.protocols.http.forwarded import ClientFacts
from meshlb.core.protocols.http.judged_host import judged_host, with_only_host, with_safe_scheme

CLIENT = b"203.0.113.7"


def behind(proxies: int, hosts: bytes) -> ClientFacts:
    hops = b", ".join([CLIENT, *[b"10.0.0.5"] * proxies])
    lines = b"X-Forwarded-For: %b\r\nX-Forwarded-Host: %b\r\n" % (hops, hosts)
    return ClientFacts(CLIENT, secure=False, lines=lines, is_via_trusted_proxy=True)


@pytest.mark.parametrize("hosts", [b"www.test", b"www.test, a.test", b"a.test, www.test", b"a/?"])
def test_host_is_judged_whatever_is_forwarded(hosts):
    assert judged_host(behind(2, hosts), b"a.test", "host") == b"a.test"


@pytest.mark.parametrize(
    ("proxies", "hosts"),
    [
        (1, b"a.test"),
        (2, b"a.test"),
        (1, b"forged.test, a.test"),
        (2, b"a.test, inner.test"),
        (2, b"forged.test, a.test, inner.test"),
    ],
)
def test_the_forwarded_host_is_that_of_the_outermost_proxy(proxies, hosts):
    assert judged_host(behind(proxies, hosts), b"inner.test", "forwarded") == b"a.test"


@pytest.mark.parametrize("same", [b"a.test", b"A.test.", b"a.test:443", b"forged.test, a.test"])
def test_without_the_option_host_is_judged_if_the_proxy_forwards_the_same_name(same):
    assert judged_host(behind(1, same), b"a.test", None) == b"a.test"


@pytest.mark.parametrize("other", [b"www.test", b"a.test.www", b"a.test:1@www", b"www, a.test"])
def test_without_the_option_no_host_is_judged_if_the_two_differ(other):
    assert judged_host(behind(2, other), b"a.test", None) is None


@pytest.mark.parametrize(
    "forged",
    [b"www.test/?", b"a@www.test", b"www%2etest", b"www.test;a", b"www.test a", b"a" * 300],
)
def test_a_forwarded_host_that_a_service_could_read_as_another_one_is_not_judged(forged):
    assert judged_host(behind(1, forged), b"admin.test", "forwarded") is None


@pytest.mark.parametrize(
    ("stated", "told"),
    [(b"wss", b"wss"), (b"https, http", b"https, http"), (b"http://www.test/?", b"https")],
)
def test_a_forwarded_scheme_is_replaced_only_if_it_could_name_a_host(stated, told):
    line = b"X-Forwarded-Proto: %b\r\n"
    assert with_safe_scheme(line % stated, secure=True) == line % told


@pytest.mark.parametrize("host", [b"a.test", b"A.test", b'"a.test:8443"'])
def test_forwarded_keeps_its_spelling_and_port_of_the_judged_host(host):
    lines = (
        b"Host: a.test\r\nX-Forwarded-Host: a.test\r\nForwarded: for=a;host=%b;proto=https\r\n"
        % host
    )
    assert with_only_host(lines, b"a.test") == lines


@pytest.mark.parametrize("host", [b'"a.test:443;@forged"', b'"a.test:443,forged"', b'"a.test:9"'])
def test_a_host_in_forwarded_that_only_begins_like_the_judged_one_is_replaced(host):
    told = with_only_host(b"Forwarded: host=%b\r\n" % host, b"a.test:443")
    assert b'Forwarded: host="a.test:443"' in told


@pytest.mark.parametrize(("count", "is_kept"), [(16, True), (17, False)])
def test_forwarded_is_dropped_if_replacing_its_hosts_would_inflate_the_request(count, is_kept):
    lines = b"Forwarded: %b\r\n" % (b"host=;" * count)
    assert (b"\nForwarded:" in with_only_host(lines, b"a" * 256)) == is_kept
