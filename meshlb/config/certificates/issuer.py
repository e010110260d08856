"""Creates and reads the CA in `issuer_file`, with which nodes sign their own certificates.

These certificates are for the admin API and the Redis port. Neither the CA nor its certificates
expire in practice. A certificate's key exists only in the memory of a node that also has the CA's
key, so a short lifetime would protect nothing. It would only lock operators out of a machine whose
clock is wrong.
"""

import hashlib
import secrets
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.backends.openssl.backend import backend
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from meshlb.config.certificates.formats import certificates_in
from meshlb.config.certificates.loading import (
    are_a_pair,
    extension,
    is_authority,
    read_certificates,
    read_key,
)
from meshlb.core.configuration.acme_schedule import CertificatePair

CA_NAME: Final = "meshlb CA"

NOT_BEFORE: Final = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER: Final = datetime(2999, 12, 31, tzinfo=UTC)


def new_authority(seed: bytes | None = None) -> CertificatePair:
    """Return the certificate and the key of a new CA.

    Its name is unique, so that a client can trust several such CAs. The same `seed` gives the same
    bytes on every machine; without a seed the CA is random.
    """
    # Of these 64 bytes, 44 make the private key, 4 the suffix of the name, and 16 the serial
    # number. The key and the serial number must not be 0, hence each `+ 1`.
    material = hashlib.sha512(seed or secrets.token_bytes()).digest()
    curve = ec.SECP256R1()
    key = ec.derive_private_key(int.from_bytes(material[:44]) % (curve.group_order - 1) + 1, curve)
    name = _x509_name(f"{CA_NAME} {material[44:48].hex()}")
    serial = int.from_bytes(material[48:]) + 1
    builder = _certificate_builder(name, name, key, is_ca=True).serial_number(serial)

    # Only OpenSSL 3.2 and later sign deterministically; the wheels of `cryptography` have it.
    is_deterministic = seed is not None and backend.ecdsa_deterministic_supported()
    return _pem_pair(key, builder.sign(key, hashes.SHA256(), ecdsa_deterministic=is_deterministic))


def meshlb_cas_in(path: Path, content: bytes) -> list[bytes]:
    """Return the certificates in a file as PEM if `new_authority` made them all; otherwise []."""
    try:
        certificates = [ca.parsed for ca in certificates_in(path, content)]
        all_are_ours = all(
            ca.subject.rfc4514_string().startswith(f"CN={CA_NAME} ") for ca in certificates
        )
    except ValueError:
        return []
    return [ca.public_bytes(Encoding.PEM) for ca in certificates if all_are_ours]


class Issuer:
    """A CA with its private key, which issues server certificates for this node."""

    def __init__(self, path: Path) -> None:
        """Read the file; raise `ValueError` if it cannot sign certificates."""
        self._chain = read_certificates(path)
        self._key = read_key(path)
        has_usable_key = isinstance(self._key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
        cas_of_key = [ca for ca in self._chain if are_a_pair(ca, self._key) and is_authority(ca)]
        if not (cas_of_key and has_usable_key):
            raise ValueError(
                f"{path}: expected a CA certificate with its RSA or ECDSA key; `meshlb make-ca`"
                " writes such a file"
            )
        self._ca_certificate = cas_of_key[0]

    def issue(self, names: x509.SubjectAlternativeName) -> CertificatePair:
        """Return a new certificate for a server, with its chain and its key."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = (
            _certificate_builder(
                _x509_name("meshlb node"), self._ca_certificate.subject, key, is_ca=False
            )
            .serial_number(x509.random_serial_number())
            .add_extension(names, critical=False)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        )
        if (ca_key_id := extension(self._ca_certificate, x509.SubjectKeyIdentifier)) is not None:
            authority_key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(
                ca_key_id
            )
            builder = builder.add_extension(authority_key_id, critical=False)
        return _pem_pair(key, builder.sign(self._key, hashes.SHA256()), *self._chain)


def _x509_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Return a builder with the extensions that strict clients, such as Python 3.13, demand."""
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        # A path length of 0 lets the CA sign only leaf certificates.
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _pem_pair(key: ec.EllipticCurvePrivateKey, *chain: x509.Certificate) -> CertificatePair:
    return CertificatePair(
        b"".join(certificate.public_bytes(Encoding.PEM) for certificate in chain),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )
