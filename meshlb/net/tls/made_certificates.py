"""Certificates that a node makes itself, and certificates that are not in a file.

Listeners present a self-signed certificate until an authority has issued theirs. Another kind
answers a TLS-ALPN challenge (RFC 8737). This module is loaded only if a listener needs it.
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

LIFE: Final = timedelta(days=90)
"""The lifetime of a certificate: longer than any authority should take to issue one."""

_SUBJECT: Final = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "meshlb")])
_ACME_IDENTIFIER: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
_OCTET_STRING: Final = 4


def new_key() -> bytes:
    """Return a new private key for a certificate, PEM."""
    return _packed(ec.generate_private_key(ec.SECP256R1()))


def _packed(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def alternative_names(names: Iterable[str]) -> x509.SubjectAlternativeName:
    """Return `names`, which may include IP addresses, as the extension of a certificate."""
    ips = ((name, as_ip(name)) for name in names)
    return x509.SubjectAlternativeName(
        [x509.DNSName(name) if ip is None else x509.IPAddress(ip) for name, ip in ips]
    )


def self_signed(names: Sequence[str]) -> CertificatePair:
    """Return a self-signed certificate for `names`, which no client trusts."""
    return _make_self_signed(names, None)


def is_made_here(certificate: x509.Certificate) -> bool:
    """Return whether `certificate` is one of `self_signed`."""
    return issuer_of(certificate) == _SUBJECT


@functools.cache
def placeholder() -> CertificatePair:
    """Return the self-signed certificate of this process for clients that ask for unknown names."""
    return self_signed(["meshlb.invalid"])


def proof(name: str, digest: bytes) -> CertificatePair:
    """Return the certificate that proves control of `name` to an authority.

    `digest` is that of the key authorization.
    """
    value = bytes([_OCTET_STRING, len(digest)]) + digest
    return _make_self_signed([name], x509.UnrecognizedExtension(_ACME_IDENTIFIER, value))


def _make_self_signed(names: Sequence[str], proof: x509.ExtensionType | None) -> CertificatePair:
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(_SUBJECT)
        .issuer_name(_SUBJECT)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + LIFE)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(alternative_names(names), critical=False)
    )
    if proof is not None:
        builder = builder.add_extension(proof, critical=True)
    certificate = builder.sign(key, hashes.SHA256())
    return CertificatePair(certificate.public_bytes(Encoding.PEM), _packed(key))


def as_file(pair: CertificatePair) -> AbstractContextManager[Path]:
    """Return a file in memory with the chain and the key, for a `with` block."""
    return file_with(pair.chain.rstrip() + b"\n" + pair.key)
