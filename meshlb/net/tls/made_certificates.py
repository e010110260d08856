"""Generates self-signed certificates, and gives certificates in memory a path for `ssl` to load.

Listeners present a self-signed certificate until an ACME CA has issued theirs. Another kind answers
a TLS-ALPN challenge (RFC 8737). This module is imported only if a listener needs it.
"""

import functools
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from meshlb.config.certificates.loading import issuer_of
from meshlb.core.configuration.acme_schedule import CertificatePair
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.files.memory_files import file_with

LIFETIME: Final = timedelta(days=90)
"""The lifetime of a self-signed certificate: longer than any CA should take to issue one."""

_SUBJECT: Final = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "meshlb")])
_ACME_IDENTIFIER: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
_OCTET_STRING: Final = 4  # The tag in DER.


def new_key() -> bytes:
    """Return a new private key for a certificate, in PEM."""
    return _to_pem(ec.generate_private_key(ec.SECP256R1()))


def _to_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def alternative_names(names: Iterable[str]) -> x509.SubjectAlternativeName:
    """Return the subjectAltName extension for `names`, which may include IP addresses."""
    names_and_ips = ((name, as_ip(name)) for name in names)
    return x509.SubjectAlternativeName(
        [x509.DNSName(name) if ip is None else x509.IPAddress(ip) for name, ip in names_and_ips]
    )


def self_signed(names: Sequence[str]) -> CertificatePair:
    """Return a self-signed certificate for `names`, which no client trusts."""
    return _make_self_signed(names, None)


def is_made_here(certificate: x509.Certificate) -> bool:
    """Return whether `certificate` has the issuer that `self_signed` gives its certificates."""
    return issuer_of(certificate) == _SUBJECT


@functools.cache
def placeholder() -> CertificatePair:
    """Return the self-signed certificate of this process for clients that ask for unknown names."""
    return self_signed(["meshlb.invalid"])


def proof(name: str, digest: bytes) -> CertificatePair:
    """Return the certificate that answers an ACME TLS-ALPN challenge for `name`.

    `digest` is the SHA-256 digest of the challenge's key authorization.
    """
    value = bytes([_OCTET_STRING, len(digest)]) + digest
    return _make_self_signed([name], x509.UnrecognizedExtension(_ACME_IDENTIFIER, value))


def _make_self_signed(
    names: Sequence[str], acme_extension: x509.ExtensionType | None
) -> CertificatePair:
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(_SUBJECT)
        .issuer_name(_SUBJECT)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + LIFETIME)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(alternative_names(names), critical=False)
    )
    if acme_extension is not None:
        builder = builder.add_extension(acme_extension, critical=True)
    certificate = builder.sign(key, hashes.SHA256())
    return CertificatePair(certificate.public_bytes(Encoding.PEM), _to_pem(key))


def as_file(pair: CertificatePair) -> AbstractContextManager[Path]:
    """Return a file in memory with the chain and the key, for a `with` block."""
    return file_with(pair.chain.rstrip() + b"\n" + pair.key)
