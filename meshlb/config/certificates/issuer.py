"""The CA with which nodes sign their own certificates: the content of `issuer_file`.

Neither the CA nor its certificates expire. A certificate's key exists only in the memory of a node
that also has the CA's key, so a short life would protect nothing. It would only lock operators out
of a machine whose clock is wrong.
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

BEGINS: Final = datetime(1970, 1, 1, tzinfo=UTC)
ENDS: Final = datetime(2999, 12, 31, tzinfo=UTC)


def new_authority(seed: bytes | None = None) -> CertificatePair:
    """Return a new CA; its name is unique, so that a client can trust several of them.

    The same `seed` gives the same bytes on every machine.
    """
    drawn = hashlib.sha512(seed or secrets.token_bytes()).digest()
    curve = ec.SECP256R1()
    key = ec.derive_private_key(int.from_bytes(drawn[:44]) % (curve.group_order - 1) + 1, curve)
    name = _name(f"{CA_NAME} {drawn[44:48].hex()}")
    serial = int.from_bytes(drawn[48:]) + 1
    builder = _builder(name, name, key, is_ca=True).serial_number(serial)
    # Only OpenSSL 3.2 and later sign deterministically; the wheels of cryptography have it.
    is_fixed = seed is not None and backend.ecdsa_deterministic_supported()
    return _in_pem(key, builder.sign(key, hashes.SHA256(), ecdsa_deterministic=is_fixed))


def own_authorities(path: Path, content: bytes) -> list[bytes]:
    """Return the certificates in a file as PEM, if all are from `new_authority`; else none."""
    try:
        found = [each.parsed for each in certificates_in(path, content)]
        are_own = all(each.subject.rfc4514_string().startswith(f"CN={CA_NAME} ") for each in found)
    except ValueError:
        return []
    return [each.public_bytes(Encoding.PEM) for each in found if are_own]


class Issuer:
    """A CA with its key."""

    def __init__(self, path: Path) -> None:
        """Read the file; raise `ValueError` if it cannot sign certificates."""
        self._chain = read_certificates(path)
        self._key = read_key(path)
        is_usable = isinstance(self._key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
        own = [each for each in self._chain if are_a_pair(each, self._key) and is_authority(each)]
        if not (own and is_usable):
            raise ValueError(
                f"{path}: expected a CA certificate with its RSA or ECDSA key; `meshlb make-ca`"
                " writes such a file"
            )
        self._own = own[0]

    def issue(self, names: x509.SubjectAlternativeName) -> CertificatePair:
        """Return a new certificate for a server, with its chain and its key."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = (
            _builder(_name("meshlb node"), self._own.subject, key, is_ca=False)
            .serial_number(x509.random_serial_number())
            .add_extension(names, critical=False)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        )
        if (ident := extension(self._own, x509.SubjectKeyIdentifier)) is not None:
            signer = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(ident)
            builder = builder.add_extension(signer, critical=False)
        return _in_pem(key, builder.sign(self._key, hashes.SHA256()), *self._chain)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Begin a certificate with the extensions that strict clients, such as Python 3.13, demand."""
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
        .not_valid_before(BEGINS)
        .not_valid_after(ENDS)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _in_pem(key: ec.EllipticCurvePrivateKey, *chain: x509.Certificate) -> CertificatePair:
    return CertificatePair(
        b"".join(each.public_bytes(Encoding.PEM) for each in chain),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )
