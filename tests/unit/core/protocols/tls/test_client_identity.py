"""The texts of a certificate, whatever bytes it has."""

import random
import re
import ssl
from pathlib import Path
from urllib.parse import unquote

import pytest
from cryptography import x509

from meshlb.core.protocols.tls.certificate_names import OID_BYTES_MAX
from meshlb.core.protocols.tls.client_identity import (
    IDENTITIES_MAX,
    TlsClient,
    first_certificate,
    has_certificate,
    has_readable_names,
    identity_of,
    read_identity,
)
from tests.fakes.certificates import Authority


def test_every_text_of_a_damaged_certificate_is_one_printable_value(tmp_path: Path) -> None:
    files = Authority(tmp_path).sign("an agent", names=("a.test", "b.test"))
    der, dice = ssl.PEM_cert_to_DER_cert(files.cert.read_text()), random.Random(1)
    for at in range(len(der)):
        for byte in (*b"\n ", dice.randrange(256)):
            damaged = der[:at] + bytes([byte]) + der[at + 1 :]
            identity = identity_of(TlsClient.of(b"::1", damaged, b""))
            assert identity.fingerprint
            assert all(re.fullmatch(rb"(?! )[ -~]*(?<! )", text) for text in identity), identity


def test_the_clients_own_certificate_is_the_first_of_its_chain(tmp_path: Path) -> None:
    der = ssl.PEM_cert_to_DER_cert(Authority(tmp_path).ca.read_text())
    assert (first_certificate(der + b"0\x01a"), first_certificate(b"")) == (der, b"")


def test_a_name_with_a_huge_identifier_is_not_read() -> None:
    def element(tag: int, *parts: bytes) -> bytes:
        return b"%c\x82%b%b" % (tag, sum(map(len, parts)).to_bytes(2), b"".join(parts))

    for size_bytes in (OID_BYTES_MAX, OID_BYTES_MAX + 1):
        attribute, empty = element(0x30, element(6, bytes(size_bytes)), element(12)), element(0x30)
        signed = element(0x30, empty * 4, element(0x30, element(0x31, attribute)))
        assert has_readable_names(element(0x30, signed, empty * 2)) == (size_bytes == OID_BYTES_MAX)


def test_the_oldest_of_too_many_identities_is_forgotten() -> None:
    first = read_identity(b"first")
    assert read_identity(b"first") is first
    for number in range(IDENTITIES_MAX):
        read_identity(b"%d" % number)
    assert read_identity(b"first") is not first


@pytest.mark.parametrize(("header", "size_bytes"), [(b"0\x7f", 127), (b"0\x81\xf0", 240)])
def test_a_short_certificate_is_cut_from_its_chain_too(header: bytes, size_bytes: int) -> None:
    first = header + bytes(size_bytes)
    assert first_certificate(first + b"0\x01a") == first


@pytest.mark.parametrize(("serial", "digits"), [(0, b"00"), (0xABC, b"0ABC"), (-1, b"-01")])
def test_the_texts_have_the_formats_of_nginx(tmp_path, monkeypatch, serial, digits) -> None:
    monkeypatch.setattr(x509, "random_serial_number", lambda: 0x7777)
    root = Authority(tmp_path)
    files = root.sign("ann", subject=x509.Name.from_rfc4514_string(r"CN=ann,O=Shop\ "))
    der = root.alter(files, b"\2\2\x77\x77", b"\2\2" + serial.to_bytes(2, signed=True))
    identity = read_identity(der)
    assert identity.serial == digits
    assert (identity.subject, identity.issuer) == (rb"CN=ann,O=Shop\20", b"CN=authority")
    assert unquote(identity.pem) == ssl.DER_cert_to_PEM_cert(der)


def test_a_client_that_was_asked_in_vain_has_no_certificate() -> None:
    clients = b"::1", TlsClient.of(b"::1", b"", b""), TlsClient.of(b"::1", b"der", b"")
    assert [has_certificate(client) for client in clients] == [False, False, True]
