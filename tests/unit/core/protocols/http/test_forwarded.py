"""For whom a request is made: said by whom, and believed of whom."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http import forwarded as forwarding
from meshlb.core.protocols.http.forwarded import (
    UNKNOWN_CLIENT,
    Forwarding,
    forwarded_elements_reversed,
    parse_address,
    with_client_address,
)
from meshlb.core.protocols.http.forwarded_guard import ForwardedGuard
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.tls.client_identity import TlsClient

PROXY = b"10.0.0.9"
STRANGER = b"203.0.113.7"


def request(*lines: str, host: str = "shop.example:8080") -> RequestHead:
    every = ("GET / HTTP/1.1", f"Host: {host}", *lines, "", "")
    return RequestParser().parse("\r\n".join(every).encode())


def listener(*trusted: str, header: str | None = None) -> Forwarding:
    return Forwarding(trusted, header, ForwardedGuard(lambda: 0.0, lambda: None), "web")


def trusting(header: str | None = None) -> Forwarding:
    return listener("10.0.0.0/8", "fd00::/8", header=header)


def origin_at(writer: Forwarding, peer: bytes, head: RequestHead) -> bytes:
    return writer.facts(peer, head).address


OWN = (
    b"X-Forwarded-For: 203.0.113.7\r\n"
    b"X-Forwarded-Proto: http\r\n"
    b"X-Forwarded-Host: shop.example:8080\r\n"
)


def test_tls_is_https():
    writer = listener()
    for _ in range(2):  # Neither is told for the other.
        assert (
            b"X-Forwarded-Proto: https\r\n" in writer.facts(STRANGER, request(), secure=True).lines
        )
        assert writer.facts(STRANGER, request()).lines == OWN


def test_a_host_is_not_taken_from_another_request():
    writer = listener()
    assert b"Host: a\r\n" in writer.facts(STRANGER, request(host="a")).lines
    assert b"Host: b\r\n" in writer.facts(STRANGER, request(host="b")).lines


@pytest.mark.parametrize("writer", [listener(), trusting()])
def test_forwarding_headers_from_an_untrusted_client_are_ignored(writer):
    claims = request("X-Forwarded-For: 1.1.1.1", "X-Forwarded-Proto: https", "Forwarded: for=x")
    assert writer.facts(STRANGER, claims).lines == OWN
    assert origin_at(writer, STRANGER, claims) == STRANGER


def test_lookalike_spellings_of_forwarding_headers_are_dropped():
    names = "X_Forwarded_For", "X.Forwarded-For", "x-forwarded_proto", "X-Forwarded-Client_Cert"
    claims = [f"{name}: 1.1.1.1" for name in names]
    assert request(*claims).lines_to_forward == request().lines_to_forward
    said = trusting().facts(PROXY, request("X-Forwarded-Client-Cert: of-ann", *claims)).lines
    assert b"1.1.1.1" not in said
    assert b"of-ann" in said


@pytest.mark.parametrize(
    "name",
    [
        "X-Forwarded-Client_Cert",
        "X-Forwarded-Client.Cert",
        "X-Forwarded-Tls_Client-Cert",
        "X-Forwarded-Tls-Client-Cert_Info",
        "X-Forwarded-Preferred_Username",
        "X-Forwarded-Access_Token",
        "X-Forwarded_User",
    ],
)
def test_a_disguised_identity_is_dropped_also_if_a_trusted_proxy_states_none(name):
    forged = request(f"{name}: of-ann")
    assert b"of-ann" not in forged.lines_to_forward + trusting().facts(PROXY, forged).lines


@pytest.mark.parametrize(
    ("proxy", "said", "lines"),
    [
        (PROXY, [], [b"X-Forwarded-For: 10.0.0.9"]),  # Then it is the client.
        (
            PROXY,
            ["X-Forwarded-For: 203.0.113.7", "X-Forwarded-Proto: https", "X-Forwarded-Port: 443"],
            [
                b"X-Forwarded-For: 203.0.113.7, 10.0.0.9",
                b"X-Forwarded-Proto: https",
                b"X-Forwarded-Port: 443",
                b"X-Forwarded-Host: shop.example:8080",
            ],
        ),
        (
            b"fd00::1",
            ["Forwarded: for=203.0.113.7;proto=https"],
            [
                b'Forwarded: for=203.0.113.7;proto=https, for="[fd00::1]"',
                b"X-Forwarded-For: 203.0.113.7, fd00::1",
                b"X-Forwarded-Proto: https",
            ],
        ),
    ],
)
def test_a_trusted_proxy_is_appended_to(proxy, said, lines):
    header = "Forwarded" if b":" in proxy else None
    written = trusting(header).facts(proxy, request(*said)).lines.split(b"\r\n")
    assert [line for line in lines if line not in written] == []


@pytest.mark.parametrize(
    ("client", "is_trusted"),
    [
        (b"::ffff:10.0.0.9", True),  # An IPv4 client on an IPv6 socket.
        (b"::ffff:203.0.113.7", False),
        *((other, False) for other in (b"", b"unix", b"\xff")),
    ],
)
def test_a_proxy_is_trusted_by_its_address(client, is_trusted):
    assert trusting().is_trusted(client) == is_trusted


@pytest.mark.parametrize(
    ("stated", "origin"),
    [
        ("1.1.1.1, 203.0.113.7, 10.1.1.1", b"203.0.113.7"),
        ("203.0.113.7", b"203.0.113.7"),
        ("10.1.1.1, 10.2.2.2", b"10.1.1.1"),
        ("203.0.113.7, unknown, 10.1.1.1", UNKNOWN_CLIENT),
        ("203.0.113.7:51234, 10.1.1.1:80", b"203.0.113.7"),
        ("[2001:db8::7]:51234", b"2001:db8::7"),
        ("[2001:db8::7]", b"2001:db8::7"),
        ("203.0.113.7:", UNKNOWN_CLIENT),
        ("203.0.113.7, , 10.1.1.1,", b"203.0.113.7"),
        ("", PROXY),
    ],
)
def test_the_origin_is_the_last_that_a_trusted_proxy_vouches_for(stated, origin):
    assert origin_at(trusting(), PROXY, request(f"X-Forwarded-For: {stated}")) == origin


@pytest.mark.parametrize(
    ("stated", "origin"),
    [
        ("for=203.0.113.7;proto=https;by=10.0.0.9", b"203.0.113.7"),
        ("for=1.1.1.1, For=203.0.113.7, FOR=10.1.1.1", b"203.0.113.7"),
        ('for="[2001:db8::1]:4711"', b"2001:db8::1"),
        ("for=[2001:db8::1]", b"2001:db8::1"),
        ("for=2001:DB8::1", b"2001:db8::1"),
        ("for=203.0.113.7:4711", b"203.0.113.7"),
        ('for="203.0.113.7:_p-1"', b"203.0.113.7"),
        ('for="[2001:db8::1]:_port"', b"2001:db8::1"),
        ("for=203.0.113.7, for=unknown, for=10.1.1.1", UNKNOWN_CLIENT),
        ("for=203.0.113.7, for=_hidden", UNKNOWN_CLIENT),
        ('for=1.1.1.1, for="1.1.1.1, for=203.0.113.7', b"203.0.113.7"),
        ("proto=https", PROXY),
        ('for="1.1.1.1', UNKNOWN_CLIENT),
        ("", PROXY),
    ],
)
def test_the_client_address_is_also_read_from_forwarded(stated, origin):
    assert origin_at(trusting("Forwarded"), PROXY, request(f"Forwarded: {stated}")) == origin


def test_several_fields_are_one_list():
    said = request(
        "Forwarded: for=1.1.1.1", "FORWARDED: for=203.0.113.7", "forwarded: for=10.1.1.1"
    )
    assert origin_at(trusting("Forwarded"), PROXY, said) == b"203.0.113.7"
    lines = trusting("Forwarded").facts(PROXY, said).lines
    assert lines.startswith(b"X-Forwarded-For: 203.0.113.7, 10.1.1.1, 10.0.0.9\r\n")


LIST, ELEMENTS = "X-Forwarded-For: 203.0.113.7", "Forwarded: for=203.0.113.7"


@pytest.mark.parametrize(
    ("header", "true", "forged"),
    [
        *product(
            (None, "X-Forwarded-For"),
            [LIST],
            [
                "Forwarded: for=1.1.1.1;host=evil",
                "Forwarded: for=1.1.1.1, for=203.0.113.7",
                "Forwarded: for=1.1.1.1, for=10.1.1.1",
                "Forwarded: for=1.1.1.1;b",
                "Forwarded: for=1.1.1.1;for=2.2.2.2",
                "Forwarded: host=evil",
            ],
        ),
        ("Forwarded", ELEMENTS, "X-Forwarded-For: 1.1.1.1"),
        ("Forwarded", ELEMENTS, "X-Forwarded-For: 1.1.1.1, 203.0.113.7"),
        ("Forwarded", ELEMENTS + ";host=a.test", "X-Forwarded-Host: evil"),
        ("Forwarded", ELEMENTS + ";proto=http", "X-Forwarded-Proto: evil"),
    ],
)
def test_a_clients_copy_of_the_other_header_has_no_effect_and_reaches_no_backend(
    header, true, forged
):
    writer = trusting(header)
    facts = writer.facts(PROXY, request(forged, true))
    assert facts.address == STRANGER
    assert facts.lines.startswith(b"X-Forwarded-For: 203.0.113.7, 10.0.0.9\r\nForwarded: for=203.")
    assert b"1.1.1.1" not in facts.lines
    assert b"evil" not in facts.lines
    assert origin_at(writer, PROXY, request(true)) == STRANGER


@pytest.mark.parametrize(("header", "line"), [("Forwarded", LIST), ("X-Forwarded-For", ELEMENTS)])
def test_a_client_that_only_the_other_header_names_does_not_pass_for_its_proxy(header, line):
    assert origin_at(trusting(header), PROXY, request(line)) == UNKNOWN_CLIENT


def test_a_proxy_that_writes_both_headers_may_state_the_scheme_only_in_forwarded():
    lines = trusting().facts(PROXY, request(LIST, ELEMENTS + ";proto=https")).lines
    assert b'Forwarded: for=203.0.113.7;host="shop.example:8080";proto=https, for=10.0' in lines
    assert b"X-Forwarded-Proto: https\r\n" in lines


@pytest.mark.parametrize("alone", [ELEMENTS, "Forwarded: for=_hidden", "Forwarded: for=a;b"])
@pytest.mark.parametrize("forged", ["192.168.0.1", "10.1.1.1", "192.168.0.1, 10.1.1.1", ""])
def test_a_proxy_that_has_sent_forwarded_alone_has_only_unknown_clients(alone, forged):
    writer = trusting()
    for lines in ([alone], [ELEMENTS, f"X-Forwarded-For: {forged}"], [LIST]):
        facts = writer.facts(PROXY, request(*lines))
        assert (facts.address, b"192.168" in facts.lines) == (UNKNOWN_CLIENT, False)
    assert origin_at(writer, PROXY, request()) == PROXY
    assert origin_at(writer, b"10.0.0.8", request(LIST)) == STRANGER


def test_an_outer_proxy_that_writes_forwarded_is_guarded_behind_one_that_does_not():
    writer = trusting()
    for listed in ("10.1.1.1", "192.168.0.1, 10.1.1.1"):
        said = request(f"X-Forwarded-For: {listed}", ELEMENTS)
        assert origin_at(writer, PROXY, said) == UNKNOWN_CLIENT
    assert origin_at(writer, PROXY, request(LIST)) == STRANGER


@pytest.mark.parametrize(
    ("line", "client"),
    [("Forwarded: for=10.1.1.1", b"10.1.1.1"), ("Forwarded: proto=https", PROXY)],
)
def test_a_health_check_does_not_trip_the_guard(line, client):
    writer = trusting()
    assert origin_at(writer, PROXY, request(line)) == client
    assert origin_at(writer, PROXY, request(LIST)) == STRANGER


def test_the_recheck_of_an_open_connection_does_not_trip_the_guard():
    writer = trusting()
    assert writer.facts(PROXY, request(ELEMENTS), is_new=False).address == UNKNOWN_CLIENT
    assert origin_at(writer, PROXY, request(LIST)) == STRANGER


@pytest.mark.parametrize(
    ("line", "secure"),
    [
        ("X-Forwarded-Proto: https", True),
        ("X-Forwarded-Proto: HTTPS , http", True),
        ("X-Forwarded-Proto: http, https", False),
        ("X-Forwarded-Ssl: on", True),
        ("X-Forwarded-Ssl: off", False),
        ("X-Forwarded-Scheme: https", True),
        ("X-Forwarded-Protocol: ssl", True),
        ("X-Forwarded-Protocol: http", False),
        ("X-Url-Scheme: https", True),
        ("Front-End-Https: On", True),
        ("Forwarded: for=203.0.113.7;proto=https", True),
        ('Forwarded: for=203.0.113.7;Proto="http"', False),
        ("Forwarded: for=203.0.113.7;proto=https, for=10.1.1.1;proto=http", True),
    ],
)
def test_a_trusted_proxy_says_whether_its_client_speaks_tls(line, secure):
    writer, said = trusting(), request(line)
    for ours in (True, False):
        assert writer.facts(PROXY, said, secure=ours).secure == secure
        assert writer.facts(STRANGER, said, secure=ours).secure == ours
        if "Proto:" not in line:
            proto = b"X-Forwarded-Proto: https\r\n" if secure else b"X-Forwarded-Proto: http\r\n"
            assert proto in writer.facts(PROXY, said, secure=ours).lines


def test_the_per_client_caches_are_bounded(monkeypatch):
    monkeypatch.setattr(forwarding, "CLIENTS_MAX", 3)
    writer = trusting()
    said = request("X-Forwarded-For: 1.1.1.1")
    plain = request()
    for n in range(20):
        client = b"203.0.113.%d" % n
        assert writer.facts(client, said).lines == writer.facts(client, plain).lines
        assert client in writer.facts(client, plain).lines
    assert len(writer._direct_clients) <= 3
    assert len(writer._trust_cache) <= 3


@pytest.mark.parametrize(
    "name",
    [
        *("X-Real-IP", "X_Real.IP", "True-Client-IP", "CF-Connecting-IP", "CF-Pseudo-IPv4"),
        *("X-ProxyUser-IP", "X-Envoy-External-Address", "X-Azure-ClientIP", "X-Client-IP"),
        *("X-Original-Forwarded-For", "Fastly-Client-IP", "X-Appengine-Remote-Addr", "X-Forwarded"),
    ],
)
def test_spoofed_client_address_headers_are_replaced_by_the_real_address(name):
    lines = f"{name}: 10.0.0.1\r\nX-Forwarded-For: 10.0.0.1, 192.0.2.7\r\n".encode()
    told = with_client_address(lines, b"192.0.2.7")
    assert b"10.0.0.1" not in told
    assert b"X-Real-IP: 192.0.2.7\r\n" in told


def test_other_fields_stay_as_they_are():
    lines = b"Host: a\r\nX-Forwarded-Proto: https\r\nX-Membership: 1\r\nX-Zip: 2\r\n"
    assert with_client_address(lines, b"::1") == b"X-Real-IP: ::1\r\n" + lines


@pytest.mark.parametrize(
    ("value", "elements"),
    [
        (b"for=a;proto=x, For=b;BY=c", [{b"for": b"b", b"by": b"c"},
                                        {b"for": b"a", b"proto": b"x"}]),
        (b' for = "a,\\"b" ; ;proto=x;, ,', [{b"for": b'a,"b', b"proto": b"x"}]),
        (b'for="a, for=b', [{b"for": b"b"}, None]),
        (b"for=a, b, for=c", [{b"for": b"c"}, None]),
        (b'for="' + b"," * 9 + b'"', [None]),
        (b"for=a b", [None]),
        (b'for=",,,,"', [{b"for": b",,,,"}]),
        (b'for=",,,,,"', [None]),
        (b"", []),
    ],
)  # fmt: skip
def test_elements_are_read_from_the_last(
    value: bytes, elements: list[dict[bytes, bytes] | None]
) -> None:
    assert list(forwarded_elements_reversed(value)) == elements


@given(st.binary(), st.sampled_from([b"for=b", b'for="[::1]:8";by=x', b'by="_a,b";for=c']))
def test_whatever_stands_in_front_does_not_change_the_last_element(
    front: bytes, last: bytes
) -> None:
    """It comes from the client, the last one from the proxy."""
    [alone] = forwarded_elements_reversed(last)
    assert next(forwarded_elements_reversed(front + b", " + last)) == alone


@pytest.mark.parametrize(
    ("written", "text"),
    [
        (b"192.0.2.1", "192.0.2.1"),
        (b"::ffff:192.0.2.1", "192.0.2.1"),
        (b"::FFFF:c000:0201", "192.0.2.1"),
        (b"2001:DB8:0:0::1", "2001:db8::1"),
        *((other, "None") for other in (b"", b"alice", b"192.0.2", b"192.0.2.1:80", b"\xff")),
    ],
)
def test_one_client_has_one_text_however_its_address_is_written(written: bytes, text: str) -> None:
    assert str(parse_address(written)) == text


def test_only_the_requests_of_a_trusted_proxy_are_relayed():
    assert [
        trusting().facts(peer, request()).is_via_trusted_proxy for peer in (PROXY, STRANGER)
    ] == [1, 0]


def test_a_service_that_relies_on_the_client_address_finds_it_in_forwarded_too():
    lines = OWN + b"Forwarded: for=192.0.2.66\r\n"
    told = forwarding.with_client_address(lines, STRANGER)
    assert b'Forwarded: for=203.0.113.7;host="shop.example:8080";proto=http\r\n' in told
    assert b"192.0.2.66" not in told


def test_a_stranger_cannot_name_another_origin():
    forged = request("X-Forwarded-For: 192.0.2.1")
    assert [origin_at(each, STRANGER, forged) for each in (listener(), trusting())] == [
        STRANGER
    ] * 2


def test_a_service_that_relies_on_the_client_address_finds_it_once_in_each_field():
    lines = b"X-Real-IP: 192.0.2.66\r\nX-Forwarded-For: 192.0.2.66\r\n"
    told = forwarding.with_client_address(lines, STRANGER)
    assert told == b"X-Real-IP: 203.0.113.7\r\nX-Forwarded-For: 203.0.113.7\r\n"


@pytest.mark.parametrize("peer", [PROXY, STRANGER])
def test_clients_at_one_address_keep_their_own_certificates(peer):
    writer = trusting()
    for certificate in (b"of ann", b"of bob"):
        facts = writer.facts(TlsClient.of(peer, certificate, b""), request(LIST))
        assert (facts.address, facts.address.certificate) == (STRANGER, certificate)
        assert facts.is_via_trusted_proxy == (peer == PROXY)


@pytest.mark.parametrize(
    ("said", "line"),
    [
        ([ELEMENTS + ";host=a.test"], b"X-Forwarded-Host: a.test"),
        ([ELEMENTS + ';host="a.test/b"'], b"X-Forwarded-Host: shop.example:8080"),
        ([ELEMENTS + ";proto=http", "X-Forwarded-Ssl: on"], b"X-Forwarded-Proto: http"),
        ([ELEMENTS + ";proto=http", "X-Forwarded-Ssl: on", LIST], b"X-Forwarded-Proto: https"),
    ],
)
def test_host_and_scheme_come_from_the_kind_of_field_that_names_the_client(said, line):
    assert line in trusting().facts(PROXY, request(*said)).lines.split(b"\r\n")


@pytest.mark.parametrize(
    ("listed", "elements", "origin"),
    [
        ("10.1.1.1", "for=10.2.2.2", b"10.1.1.1"),
        ("203.0.113.7, 10.1.1.1", "for=203.0.113.7, for=10.2.2.2", STRANGER),
    ],
)
def test_the_list_decides_if_both_fields_differ_only_in_trusted_hops(listed, elements, origin):
    both = request(f"X-Forwarded-For: {listed}", f"Forwarded: {elements}")
    assert origin_at(trusting(), PROXY, both) == origin


def test_forwarded_is_also_rewritten_for_a_request_without_a_host():
    told = with_client_address(b"Forwarded: for=a\r\nX-Forwarded-Proto: http\r\n", STRANGER)
    assert b'Forwarded: for=203.0.113.7;host="";proto=http\r\n' in told


@pytest.mark.parametrize(
    "line",
    [
        b"X-Forwarded-Proto: https;host=forged.test",
        b"X-Forwarded-Proto: https, for=forged",
        b'X-Forwarded-Host: a";for=forged;b="',
        b"X-Forwarded-Host: a,for=forged",
    ],
)
def test_no_other_field_adds_a_parameter_to_the_element_for_a_login_service(line):
    told = with_client_address(b"Forwarded: for=a\r\n%b\r\n" % line, STRANGER)
    assert b"forged" not in told.replace(line, b"")


@pytest.mark.parametrize(
    ("said", "listed", "elements"),
    [
        (["X-Forwarded-For: 1.1.1.1, unknown, 10.1.1.1"], b"0.0.0.0, 10.1.1.1, 10.0.0.9", None),
        (
            ["X-Forwarded-For: unknown", "Forwarded: for=1.1.1.1;host=evil"],
            b"0.0.0.0, 10.0.0.9",
            b'for=0.0.0.0;host="shop.example:8080";proto=http, for=10.0.0.9',
        ),
        (
            ["Forwarded: for=_hidden;proto=https;host=a.test"],
            b"0.0.0.0, 10.0.0.9",
            b'for=0.0.0.0;host="a.test";proto=https, for=10.0.0.9',
        ),
    ],
)
def test_a_backend_is_told_in_each_header_that_the_client_is_not_known(said, listed, elements):
    lines = trusting().facts(PROXY, request(*said)).lines
    told = dict(line.split(b": ") for line in lines.splitlines())
    assert (told[b"X-Forwarded-For"], told.get(b"Forwarded")) == (listed, elements)


@pytest.mark.parametrize("host", ["a;for=192.168.0.1", "a;FOR=10.1.1.1", "a;b"])
@pytest.mark.parametrize("inner_element", ["", ", for=10.1.1.1"])
@pytest.mark.parametrize("forged", [(), ("X-Forwarded-For: 192.168.0.1",)])
def test_a_client_gains_no_address_by_a_host_that_its_proxy_does_not_quote(
    host, inner_element, forged
):
    writer = trusting("Forwarded")
    line = "Forwarded: for=203.0.113.7;host={};proto=http" + inner_element
    assert origin_at(writer, PROXY, request(line.format("a"))) == STRANGER
    assert origin_at(writer, PROXY, request(line.format(host), *forged)) == UNKNOWN_CLIENT


@pytest.mark.parametrize(
    ("line", "is_kept"),
    [
        (b"X-Wallet-Address: 0x71C7656EC7ab88b098defB751B7401B5f6d8976F", True),
        (b"X-Email-Address: ann@example.org", True),
        (b"X-Mac-Address: 00:1a:2b:3c:4d:5e", True),
        (b"X-Street-Address: 221 Baker Street", True),
        (b"X-User-Address: account-7", True),
        (b"X-User-Address: 10.0.0.1", False),
        (b"X-Gateway-Addr: a, [::1]:80", False),
        (b"X-Gateway-Addr: 0:0:0:0:0:0:0:1", False),
        (b"X-Gateway-Addr: 2130706433", False),
        (b"X-Gateway-Addr: 0x7f.1", False),
        (b"X-Gateway-Addr: localhost", False),
        (b"X-Envoy-External-Address: unknown", False),
        (b"X-Remote-Addr: intranet", False),
    ],
)
def test_a_login_service_gets_other_kinds_of_address_as_they_were_sent(line, is_kept):
    told = with_client_address(line + b"\r\n", STRANGER).split(b"\r\n")[1]
    assert told == (line if is_kept else line.partition(b":")[0] + b": " + STRANGER)
