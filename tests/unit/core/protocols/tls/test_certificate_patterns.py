"""A value of `certificate` matches as people write it, or `check` says what to write."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.config import advice, parse
from meshlb.core.protocols.tls.certificate_patterns import (
    pattern_correction,
    regex_correction,
)
from meshlb.core.protocols.tls.client_identity import TlsClient
from meshlb.proxy.routing.conditions import FieldConditions
from tests.fakes.certificates import Authority


@pytest.mark.parametrize(
    ("name", "written", "text"),
    [
        ("fingerprint", "sha256 Fingerprint=" + "AB:" * 31 + "01", "ab" * 31 + "01"),
        ("fingerprint", "sha256:AB:CD*", "abcd*"),
        ("sha1", "ab " * 20, "ab" * 20),
        ("serial", "00:9f:01", "9F01"),
        ("serial", "0x101", "0101"),
        ("serial", "-01", "-01"),
        ("serial", "0", "00"),
        ("sha1", "00" + "ab" * 19, "00" + "ab" * 19),
        ("verify", "success", "SUCCESS"),
        ("verify", "S*", "S*"),
        ("subject", "CN=ann", "CN=ann"),
        ("common_name", "Jörg*", r"J\C3\B6rg*"),
        ("common_name", r"J\C3\B6rg\5C", r"J\C3\B6rg\5C"),
        ("common_name", r"CORP\dave", r"CORP\5Cdave"),
        ("common_name", r"J*\B6rg \D0*", r"J*\B6rg \D0*"),
        ("issuer", r"O=Bär\, Inc.,C=DE", r"O=B\C3\A4r\, Inc.,C=DE"),
        ("names", "*email:jö@a.test*", "*email:j%C3%B6@a.test*"),
        ("names", "email:o'brien@a.test", "email:o%27brien@a.test"),
        ("names", "IP:2001:DB8:0:0:0:0:0:1,*", "IP:2001:db8::1,*"),
    ],
)
def test_other_spellings_match(name, written, text):
    ((_, pieces),) = FieldConditions(certificate=([(name, written)], ())).certificate
    assert pieces == text.lower().encode().split(b"*")
    assert not pattern_correction(name, written)


@pytest.mark.parametrize(
    "condition",
    [
        f"certificate.fingerprint = '{'ab' * 20}'",
        "certificate.serial = '4096 (0x1000)'",
        "certificate.verify = 'FAILED'",
        "certificate.sha1 = 'xy*'",
        "certificate.common_name = ''",
        "certificate.subject = '/O=Shop/CN=ann'",
        "certificate.subject = 'CN=ann, O=Shop'",
        "certificate.issuer = 'CN = Devices'",
        "certificate.issuer = 'Devices'",
        "certificate.subject = 'commonName=ann'",
        "certificate.common_name = 'CN=ann'",
        "certificate.names = 'a.test'",
        "certificate.names = 'DNS:bücher.test'",
        "unless = [{ certificate.names = '*IP Address:10.0.0.1' }]",
        "certificate_regex.common_name = '^Jörg'",
        "certificate_regex.fingerprint = '^AB12'",
        "certificate_regex.serial = '^12:34'",
    ],
)
def test_a_value_that_cannot_match_causes_a_warning(tmp_path, condition):
    Authority(tmp_path, "ca").sign("a")
    settings = parse(
        '[node]\nname = "a"\n[[listener]]\nname = "web"\nbind = "127.0.0.1:8443"\npool = "app"\n'
        'tls = { cert = "a.pem", key = "a.key", client_ca = "ca.pem" }\n'
        f'routes = [{{ path = "/", refuse = 403, {condition} }}]\n'
        '[pool.app]\nbackend = [{ name = "s", address = "127.0.0.1:8080" }]',
        directory=tmp_path,
    )
    assert any("matches no certificate" in line for line in advice.warnings(settings))


@pytest.mark.parametrize(
    ("name", "text"), [("sha1", "^ab"), ("sha1", "(?i)^AB"), ("serial", r"^AB\d")]
)
def test_an_expression_that_can_match_causes_no_warning(name, text):
    assert regex_correction(name, text) == ""


@pytest.mark.parametrize(
    ("subject", "pattern", "matches"),
    [
        ("CN=ann+UID=42,O=Shop", "UID=42+CN=ann,O=Shop", True),
        ("CN=ann+UID=42,O=Shop", "CN=ann+UID=42,O=Shop", True),
        ("CN=ann+UID=42,O=Shop", "UID=*+CN=ann,O=Shop", True),
        ("CN=ann+UID=42,O=Shop", "UID=4+CN=ann,O=Shop", False),
        ("CN=ann+UID=42,O=Shop,C=DE", "UID=42+CN=ann,O=Shop", False),
        (r"CN=ann\+UID=42", "UID=42+CN=ann", False),
        ("2.5.4.41=EasyRSA,CN=bob", "name=EasyRSA,CN=bob", True),
        ("2.5.4.41=EasyRSA,CN=bob", "2.5.4.41=EasyRSA,CN=bob", True),
        ("2.5.4.41=EasyRSA,CN=bob", "*name=easyrsa,*", True),
        ("2.5.4.41=EasyRSA,CN=bob", "name=Easy.SA,CN=bob", False),
        ("CN=hostname=a", "*name=a", True),
        ("1.2.840.113549.1.9.2=r1.test", "unstructuredName=r1.test", True),
        (r"1.2.3.4=a\,b,CN=bob", "1.2.3.4=#0C03612C62,CN=bob", True),
        ("1.2.3.4=ab", "1.2.3.4=#0C012A", False),
        (r"CN=ann,O=Shöp\ ", r"CN=ann,O=Sh\C3\B6p\ ", True),
    ],
)
def test_a_subject_matches_also_as_openssl_prints_it(tmp_path, subject, pattern, matches):
    files = Authority(tmp_path, "ca").sign("a", subject=x509.Name.from_rfc4514_string(subject))
    der = x509.load_pem_x509_certificate(files.cert.read_bytes()).public_bytes(Encoding.DER)
    conditions = FieldConditions(certificate=([("subject", pattern)], ()))
    assert conditions.are_met_by(None, TlsClient.of(b"10.0.0.1", der, b"")) is matches
    assert not pattern_correction("subject", pattern)


def test_a_subject_that_is_too_long_for_an_expression_is_accepted():
    assert FieldConditions(certificate=([("subject", "name=" + "a" * 4000)], ()))
