"""Certificates made in the test: an authority, and what it signs."""

import ssl
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    KeySerializationEncryption,
    NoEncryption,
    PrivateFormat,
)
from cryptography.x509.oid import AuthorityInformationAccessOID, ExtendedKeyUsageOID, NameOID

DAY = timedelta(days=1)

NOT_YET_VALID = "certificate is not yet valid" + (
    " or the system clock is incorrect" if ssl.OPENSSL_VERSION_INFO >= (3, 6) else ""
)
"""OpenSSL's words for a certificate whose time has not begun."""

SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


@dataclass(frozen=True)
class Files:
    """Where a certificate and its key are."""

    cert: Path
    key: Path

    def server_context(self) -> ssl.SSLContext:
        """Return the context of a TLS server that presents this certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, self.key)
        return context


class Authority:
    """Signs certificates, and writes them to a directory of its own."""

    def __init__(
        self,
        directory: Path,
        name: str = "authority",
        *,
        key: ec.EllipticCurvePrivateKey | None = None,
        issuer: Authority | None = None,
        ends: timedelta = 1_000 * DAY,
        has_key_usage: bool = True,
    ) -> None:
        self.directory = directory
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.subject = _name(name)
        issuer = issuer or self
        builder = _builder(self.subject, issuer.subject, self.key, -DAY, ends)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), True)
        if has_key_usage:  # Python's default context asks for all that RFC 5280 does.
            builder = builder.add_extension(SIGNS_CERTIFICATES, True)
        own_id = x509.SubjectKeyIdentifier.from_public_key(self.key.public_key())
        builder = builder.add_extension(own_id, False)
        self._key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own_id)
        builder = builder.add_extension(issuer._key_id, False)
        self.certificate = builder.sign(issuer.key, hashes.SHA256())
        self.ca = directory / f"{name}.pem"
        self.ca.write_bytes(self.certificate.public_bytes(Encoding.PEM))

    def sign(
        self,
        name: str,
        *,
        names: tuple[str, ...] | None = None,
        begins: timedelta = -DAY,
        ends: timedelta = 9 * DAY,
        roles: tuple[x509.ObjectIdentifier, ...] = (),
        issuer_url: str = "",
        subject: x509.Name | None = None,
        passphrase: bytes | None = None,
        private_key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | None = None,
    ) -> Files:
        """A certificate of node `name`, with its own name or `names` as alternative ones."""
        key = private_key or ec.generate_private_key(ec.SECP256R1())
        builder = _builder(subject or _name(name), self.subject, key, begins, ends)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), True)
        builder = builder.add_extension(self._key_id, False)
        if alternatives := [
            (x509.UniformResourceIdentifier if "://" in each else x509.DNSName)(each)
            for each in ((name,) if names is None else names)
        ]:
            builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), False)
        if roles:
            builder = builder.add_extension(x509.ExtendedKeyUsage(roles), False)
        if issuer_url:
            place = x509.UniformResourceIdentifier(issuer_url)
            access = x509.AccessDescription(AuthorityInformationAccessOID.CA_ISSUERS, place)
            builder = builder.add_extension(x509.AuthorityInformationAccess([access]), False)
        certificate = builder.sign(self.key, hashes.SHA256())
        files = Files(self.directory / f"{name}.pem", self.directory / f"{name}.key")
        files.cert.write_bytes(certificate.public_bytes(Encoding.PEM))
        encryption: KeySerializationEncryption = NoEncryption()
        if passphrase is not None:
            encryption = BestAvailableEncryption(passphrase)
        files.key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
        return files

    def alter(self, files: Files, old: bytes, new: bytes) -> bytes:
        """Put bytes into a certificate that `cryptography` would not write, and return its DER."""
        signed = x509.load_pem_x509_certificate(files.cert.read_bytes()).tbs_certificate_bytes
        assert (signed.count(old), len(old)) == (1, len(new))
        signed = signed.replace(old, new)
        signature = b"\0" + self.key.sign(signed, ec.ECDSA(hashes.SHA256()))
        ecdsa_with_sha256 = bytes.fromhex("300a06082a8648ce3d040302")
        content = b"%b%b\x03%c%b" % (signed, ecdsa_with_sha256, len(signature), signature)
        der = b"\x30\x82" + len(content).to_bytes(2) + content
        files.cert.write_text(ssl.DER_cert_to_PEM_cert(der))
        return der

    def revoking(
        self,
        *revoked: Files | Authority,
        begins: timedelta = -DAY,
        ends: timedelta = DAY,
        critical: x509.ExtensionType | None = None,
        reason: x509.ReasonFlags | None = None,
    ) -> bytes:
        """A revocation list with these certificates, as PEM."""
        now = datetime.now(UTC)
        builder = x509.CertificateRevocationListBuilder(
            self.subject, last_update=now + begins, next_update=now + ends
        )
        if critical is not None:
            builder = builder.add_extension(critical, True)
        for each in revoked:
            path = each.cert if isinstance(each, Files) else each.ca
            serial = x509.load_pem_x509_certificate(path.read_bytes()).serial_number
            entry = x509.RevokedCertificateBuilder(serial, now - DAY)
            if reason is not None:
                entry = entry.add_extension(x509.CRLReason(reason), False)
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.PEM)


BOTH_ROLES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


def with_fast_curve(client: ssl.SSLContext) -> ssl.SSLContext:
    """Let a client offer P-256: some systems prefer P-384, which costs many times as much.

    OpenSSL 3.5 keeps its default, so that nodes also get its long post-quantum ClientHello.
    """
    if ssl.OPENSSL_VERSION_INFO < (3, 5):
        client.set_ecdh_curve("prime256v1")
    return client


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey,
    begins: timedelta,
    ends: timedelta,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now + begins)
        .not_valid_after(now + ends)
    )


def unverified() -> ssl.SSLContext:
    """Return the context of a client that accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
