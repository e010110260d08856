"""The texts of any certificate are printable, and agree with `cryptography` where both read it.

Input: a certificate in DER.
"""

import re
import warnings
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from ipaddress import ip_address
from itertools import product

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from meshlb.config.certificates.loading import MALFORMED, extension
from meshlb.core.protocols.tls.certificate_names import CertificateNames, read_names
from meshlb.core.protocols.tls.client_identity import read_identity

ALTERNATIVES = (
    x509.DNSName("a.test"),
    x509.IPAddress(ip_address("2001:db8::1")),
    x509.RFC822Name("ann@a.test"),
    x509.UniformResourceIdentifier("spiffe://a.test/ann"),
)


def check(given: bytes, ours: Callable[[bytes], CertificateNames] = read_names) -> None:
    """Raises what must not happen."""
    identity = read_identity.__wrapped__(given)
    assert all(re.fullmatch(rb"(?! )[ -~]*(?<! )", text) for text in identity), identity
    if identity.verify != b"SUCCESS":
        return
    with warnings.catch_warnings(action="ignore"):
        try:
            theirs = x509.load_der_x509_certificate(given)
            serial, names = theirs.serial_number, (theirs.issuer, theirs.subject)
        except (x509.InvalidVersion, *MALFORMED):
            return
        alternatives = extension(theirs, x509.SubjectAlternativeName)
    read = ours(given)
    assert read.serial == serial
    for own, other in zip((read.issuer, read.subject), names, strict=True):
        attributes = [each for relative in own for each in relative]
        assert attributes == [(each.oid.dotted_string, each.value) for each in other]
    if alternatives is not None:
        kinds = tuple(map(type, ALTERNATIVES))
        assert len(read.alt_names) == sum(isinstance(each, kinds) for each in alternatives)
        hosts = [name for kind, name in read.alt_names if kind == "DNS"]
        assert hosts == alternatives.get_values_for_type(x509.DNSName)


def seeds() -> Iterator[bytes]:
    key, day = Ed25519PrivateKey.from_private_bytes(bytes(32)), datetime(2026, 1, 1, tzinfo=UTC)
    for text, count in product(("CN=ann", "CN=Jörg+UID=7,C=DE", r"O=\#a\,b\ ,2.999.1=x"), range(5)):
        name = x509.Name.from_rfc4514_string(text)
        builder = x509.CertificateBuilder(name, name, key.public_key(), 200**count, day, day)
        if count:
            builder = builder.add_extension(x509.SubjectAlternativeName(ALTERNATIVES[:count]), True)
        yield builder.sign(key, None).public_bytes(Encoding.DER)
