"""Names in a ClientHello, names of certificates, and the keys of session tickets.

Vectors are made by OpenSSL here and now; what it never sends is built by hand.
"""

import contextlib
import re
import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.affinity.cookies.cookie import cookie_key_of, replaced_secret
from meshlb.core.protocols.tls.names_and_tickets import (
    DNS_NAME_BYTES_MAX,
    DNS_PATTERN,
    HELLO_BYTES_MAX,
    PERIODS_AHEAD,
    PERIODS_BEHIND,
    RECORDS_MAX,
    TICKET_LIFETIME_S,
    TICKET_PERIOD_S,
    ClientHelloError,
    ClientHelloReader,
    ServerNames,
    TicketKeys,
    is_dns_name,
    offers_ticket,
)
from tests.fakes.certificates import Authority, unverified
from tests.fakes.client_hellos import hello, hello_of, record, vector

HELLO = hello_of("www.example.com")


def name_in(*chunks: bytes) -> str | None:
    reader = ClientHelloReader()
    complete = [reader.feed(chunk) for chunk in chunks]
    assert complete == [False] * (len(chunks) - 1) + [True]
    assert reader.received == b"".join(chunks)
    return reader.name


def server_names(*names: tuple[int, bytes]) -> bytes:
    content = b"".join(bytes([kind]) + vector(2, name) for kind, name in names)
    return b"\0\0" + vector(2, vector(2, content))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_the_name_that_openssl_sends_is_read(version: ssl.TLSVersion) -> None:
    assert name_in(hello_of("a.example", version)) == "a.example"
    assert name_in(hello_of(None, version)) is None


def test_the_bytes_may_come_in_any_pieces() -> None:
    assert name_in(*(HELLO[i : i + 1] for i in range(len(HELLO)))) == "www.example.com"
    for split in range(1, len(HELLO)):
        assert name_in(HELLO[:split], HELLO[split:]) == "www.example.com"


def test_the_message_may_be_split_over_records_anywhere() -> None:
    message = HELLO[5:]
    for split in range(1, len(message)):
        assert name_in(record(message[:split]) + record(message[split:])) == "www.example.com"


@pytest.mark.parametrize(
    ("extensions", "read"),
    [
        (None, None),
        (b"", None),
        (server_names((0, b"WWW.Example.COM")), "www.example.com"),
        (server_names((0, b"a.b.")), "a.b"),
        (server_names((7, b"?"), (0, b"a.b")), "a.b"),  # One of another kind is passed over.
        # What is no name is left for the server to judge.
        *((server_names((0, said)), None) for said in (b"a b", b"", b"::1", b"a\0")),
    ],
)
def test_the_name_is_read_from_the_extensions(extensions: bytes | None, read: str | None) -> None:
    assert name_in(hello(extensions=extensions)) == read


def test_bytes_after_the_hello_are_kept_for_forwarding() -> None:
    reader = ClientHelloReader()
    assert reader.feed(HELLO + b"early data")
    assert reader.received == HELLO + b"early data"


@pytest.mark.parametrize(
    "said",
    [
        b"G",
        b"\x16\x02",
        b"\x15\x03\x01\x00\x02\x01\x00",
        b"\x16\x03\x01\x00\x00",
        b"\x16\x03\x01\x40\x01",
        record(b"\x02" + vector(3, b"server")),
        record(b"\x01" + (HELLO_BYTES_MAX + 1).to_bytes(3, "big")),
        record(b"\x01" + vector(3, b"short")),
        hello(tail=b"!"),
        hello(extensions=b"\0"),
        hello(extensions=b"\0\0\0\x09"),
        hello(extensions=b"\0\0" + vector(2, b"")),
        hello(extensions=b"\0\0" + vector(2, vector(2, b""))),
        hello(extensions=server_names((0, b"a.b"), (0, b"c.d"))),
        hello(extensions=server_names((0, b"a.b")) + server_names((0, b"a.b"))),
        record(HELLO[5:] + b"!"),
    ],
)
def test_anything_but_a_client_hello_is_refused(said: bytes) -> None:
    with pytest.raises(ClientHelloError):
        ClientHelloReader().feed(said)


def test_a_message_in_too_many_records_is_refused() -> None:
    message = HELLO[5:]
    records = b"".join(record(bytes([byte])) for byte in message[: RECORDS_MAX + 1])
    with pytest.raises(ClientHelloError, match="too many records"):
        ClientHelloReader().feed(records)


@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_read_or_refused_and_nothing_else(said: bytes) -> None:
    with contextlib.suppress(ClientHelloError):
        ClientHelloReader().feed(said)


@given(st.data())
def test_a_damaged_hello_is_read_or_refused_the_same_in_any_pieces(data: st.DataObject) -> None:
    damaged = bytearray(HELLO)
    for _ in range(data.draw(st.integers(1, 4))):
        damaged[data.draw(st.integers(0, len(damaged) - 1))] = data.draw(st.integers(0, 255))
    split = data.draw(st.integers(0, len(damaged)))

    def outcome(*chunks: bytes) -> object:
        reader = ClientHelloReader()
        try:
            return any(reader.feed(chunk) for chunk in chunks), reader.name
        except ClientHelloError:
            return "refused"

    assert outcome(bytes(damaged)) == outcome(bytes(damaged[:split]), bytes(damaged[split:]))


NAMES = ServerNames(
    {"example.com": "apex", "*.example.com": "any", "WWW.example.com": "www", "*.a.b": "deep"}
)


def is_pattern(pattern: str) -> bool:
    return re.fullmatch(DNS_PATTERN, pattern) is not None


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("example.com", "apex"),
        ("www.example.com", "www"),
        ("Www.Example.Com", "www"),
        ("www.example.com.", "www"),
        ("other.example.com", "any"),
        ("x.a.b", "deep"),
        ("x.y.example.com", None),
        ("a.b", None),
        ("com", None),
        ("", None),
        ("*.example.com", "any"),
    ],
)
def test_an_exact_name_wins_and_a_star_stands_for_one_label(name: str, found: str | None) -> None:
    assert NAMES.find(name) == found


@pytest.mark.parametrize("name", ["a", "a.example", "xn--mnchen-3ya.de", "_srv.example", "1.2"])
def test_valid_dns_names_are_accepted(name: str) -> None:
    assert is_dns_name(name)
    assert is_pattern(name)


@pytest.mark.parametrize(
    "name",
    ["", ".", "a.", ".a", "a..b", "-a.b", "a-.b", "a b", "ä.de", "a\n", "x" * 64, "a." * 127],
)
def test_invalid_dns_names_are_refused(name: str) -> None:
    assert not is_dns_name(name)


def test_a_star_is_a_whole_first_label_before_at_least_two_others() -> None:
    assert is_pattern("*.example.com")
    assert not is_dns_name("*.example.com")
    for pattern in ("*", "*.com", "a*.example.com", "a.*.example.com", "*.*.example.com"):
        assert not is_pattern(pattern), pattern


OLD, NEW = b"o" * 32, b"n" * 32
NOW = 1_000_000.0


def keys(*secrets: bytes, purpose: bytes = b"web") -> TicketKeys:
    return TicketKeys(secrets, purpose=purpose)


def test_two_nodes_of_one_secret_make_the_same_keys_and_do_not_show_them() -> None:
    key = keys(NEW).encryption_key(NOW)
    assert key == keys(NEW).encryption_key(NOW)
    assert repr(key.cipher) not in repr(key)
    assert repr(key.mac) not in repr(key)


def test_each_secret_period_and_purpose_has_keys_of_its_own() -> None:
    made = [
        keys(NEW).encryption_key(NOW),
        keys(OLD).encryption_key(NOW),
        keys(NEW).encryption_key(NOW + TICKET_PERIOD_S),
        keys(NEW, purpose=b"other").encryption_key(NOW),
    ]
    parts = [part for key in made for part in (key.name, key.cipher, key.mac)]
    assert len(set(parts)) == len(parts)


def test_a_key_opens_tickets_for_their_lifetime_despite_clock_skew() -> None:
    sealed = keys(NEW).encryption_key(NOW)
    for age_s in (-PERIODS_AHEAD * TICKET_PERIOD_S, *range(0, TICKET_LIFETIME_S + 1, 60)):
        assert keys(NEW).decryption_key(sealed.name, NOW + age_s) == sealed
    assert (
        keys(NEW).decryption_key(sealed.name, NOW + (PERIODS_BEHIND + 1) * TICKET_PERIOD_S) is None
    )


def test_the_first_secret_seals_an_older_one_opens_and_a_removed_one_does_not() -> None:
    ring = keys(OLD)
    sealed = ring.encryption_key(NOW)
    ring.replace_secrets((NEW, OLD))
    assert ring.encryption_key(NOW) == keys(NEW).encryption_key(NOW)
    assert ring.decryption_key(sealed.name, NOW) == sealed
    ring.replace_secrets((NEW,))
    assert ring.decryption_key(sealed.name, NOW) is None


def test_the_cookie_key_of_a_retired_secret_opens_no_ticket() -> None:
    retired = replaced_secret(cookie_key_of(OLD), int(NOW))
    for secret in (OLD, retired):
        sealed = keys(secret).encryption_key(NOW)
        assert keys(NEW, retired).decryption_key(sealed.name, NOW) is None


def test_another_first_message_is_refused_at_its_first_byte() -> None:
    with pytest.raises(ClientHelloError, match="not a ClientHello"):
        ClientHelloReader().feed(record(b"\x02"))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_only_the_hello_of_a_returning_client_offers_a_ticket(tmp_path, version) -> None:
    serving = Authority(tmp_path).sign("app").server_context()
    asking = unverified()
    asking.maximum_version, session, offered = version, None, []
    for _ in range(2):
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = asking.wrap_bio(down, up, session=session)
        server = serving.wrap_bio(up, down, server_side=True)
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        up.write(first := up.read())
        offered.append(offers_ticket(first))
        for side in (server, client) * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.read()
        session = client.session
    assert offered == [False, True]


@given(st.binary(max_size=300))
def test_any_bytes_may_be_searched_for_a_ticket(tail: bytes) -> None:
    assert offers_ticket(bytes(43) + tail) in (True, False)


def test_a_name_of_valid_labels_can_still_be_too_long() -> None:
    longest = "a." * (DNS_NAME_BYTES_MAX // 2) + "a"
    assert is_dns_name(longest)
    assert not is_dns_name(longest + "a")


def test_a_ticket_is_not_looked_for_behind_hundreds_of_extensions() -> None:
    padding, ticket = b"\0\x15\0\0", b"\0\x23" + vector(2, b"ticket")
    assert offers_ticket(hello(extensions=padding * 30 + ticket))
    assert not offers_ticket(hello(extensions=padding * 300 + ticket))
