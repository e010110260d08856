"""Reads certificates, private keys and CAs from files, and loads them into TLS contexts.

Every part of meshlb reads such files here, so `meshlb check` and a node cannot disagree. Each chain
is converted to PEM, ordered leaf first and checked against its key before OpenSSL gets it. `dates`
checks the validity period. No message shows a key.
"""

import hashlib
import re
import ssl
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from meshlb.config.certificates.formats import FoundKey, certificates_in, key_in
from meshlb.config.certificates.tls_policy import restricted, trial_context
from meshlb.files.memory_files import file_with

PEM_BYTES_MAX: Final = 1 << 20
"""The size limit for a file of certificates; a bundle of all public CAs takes a quarter of it."""

CRL_FILE_BYTES_MAX: Final = 64 << 20
"""The size limit for a CRL file, enough for over a million entries. That loads in seconds."""

CHAIN_LENGTH_MAX: Final = 10
"""The most certificates that are followed from a leaf towards its root; two are usual."""

SITE_KEY_BITS_MAX: Final = 8_192
"""The longest RSA key in a certificate from Kubernetes, which is also the limit of Go's clients.

All other clients wait while a handshake is signed, and a key of twice that length takes eight times
as long.
"""

_TOO_WEAK_MESSAGES: Final = {
    "EE_KEY_TOO_SMALL": "expected a key of at least 2048 bits (RSA) or 224 bits (ECDSA), but the"
    " certificate has a shorter one; get a certificate for a new key",
    "CA_KEY_TOO_SMALL": "expected CAs with keys of at least 2048 bits (RSA), but one in the chain"
    " has a shorter one; get a certificate from another CA",
    "CA_MD_TOO_WEAK": "expected signatures with SHA-256 or better, but found SHA-1 or MD5; have the"
    " certificate issued again",
}
"""Error messages for certificates that OpenSSL finds too weak, by its reason code."""

MALFORMED: Final = (
    ValueError,
    TypeError,
    KeyError,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""The errors that `cryptography` raises for a malformed field, which it parses on first use."""

# The END line is optional, so that a truncated CRL is found too, and then fails to parse.
_find_pem_crls = re.compile(rb"-----BEGIN X509 CRL-----[^-]*(?:-----END X509 CRL-----)?").findall

Certificates = Sequence[x509.Certificate]


def read_certificates(path: Path) -> Certificates:
    """Return the certificates in a file as a chain: the leaf first, then its issuers.

    Raises:
        ValueError: the file cannot be read, or has no certificate; the message names the path.
    """
    return _sorted_chain([found.parsed for found in certificates_in(path, _read(path))])


def read_key(path: Path) -> Any:
    """Return the private key in a file.

    Raises:
        ValueError: the file cannot be read, has no key, or the key has a passphrase; the message
            names the path.
    """
    return key_in(path, _read(path), validate=True).parsed


def load_certificate(context: ssl.SSLContext, cert: Path, key: Path | None) -> Certificates:
    """Make `context` present the chain in the file `cert`, and return that chain.

    The private key is read from `key`, or from `cert` too if `key` is None.

    Raises:
        ValueError: one of the files cannot be read or used; the message names it.
    """
    return _load_into(context, cert, *_read_pair(cert, key or cert))


def read_site_certificate(path: Path, context: ssl.SSLContext | None = None) -> Certificates:
    """Load a chain and its key from one untrusted file, such as a Kubernetes Secret.

    Return the chain. Without a `context` the file is only checked. Loading into OpenSSL is slow, so
    that check does it only for chains that may be too weak.

    Raises:
        ValueError: the file cannot be read or used; the message names it.
    """
    try:
        chain, private_key = _read_pair(path, path)
        key_bits = getattr(private_key.parsed, "key_size", 0)  # EdDSA keys have no `key_size`.
        is_surely_strong = all(map(_is_surely_strong, chain))
    except x509.InvalidVersion, UnsupportedAlgorithm, TypeError, KeyError:
        raise ValueError(f"{path}: a certificate is damaged; get a new one") from None
    if key_bits > SITE_KEY_BITS_MAX:
        raise ValueError(
            f"{path}: expected a key of at most {SITE_KEY_BITS_MAX} bits, but it has {key_bits};"
            " get a certificate for a new key"
        )
    if context is None and is_surely_strong:
        return chain
    return _load_into(context or trial_context(), path, chain, private_key)


def _is_surely_strong(certificate: x509.Certificate) -> bool:
    """Return whether a certificate has a common, strong key and signature; False if in doubt."""
    try:
        key = certificate.public_key()
        signature_hash = certificate.signature_hash_algorithm
    except ValueError, UnsupportedAlgorithm:
        return False
    if isinstance(key, rsa.RSAPublicKey):
        has_strong_key = key.key_size >= 2_048
    else:
        has_strong_key = isinstance(key, ec.EllipticCurvePublicKey) and key.key_size >= 256
    return has_strong_key and isinstance(
        signature_hash, hashes.SHA256 | hashes.SHA384 | hashes.SHA512
    )


def _read_pair(cert: Path, key: Path) -> tuple[Certificates, FoundKey]:
    """Return the chain in the file `cert` and the key in the file `key`, which must match."""
    private_key = key_in(key, _read(key), validate=False)
    certificates = [entry.parsed for entry in certificates_in(cert, _read(cert))]
    chain = _sorted_chain(certificates, private_key.parsed)
    if not are_a_pair(chain[0], private_key.parsed):
        raise ValueError(f"{key}: is not the key of the certificate in {cert}")
    return chain, private_key


def _load_into(
    context: ssl.SSLContext, cert: Path, chain: Certificates, private_key: FoundKey
) -> Certificates:
    pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in chain)
    try:
        # Python's `ssl` loads chains only from a path, so the PEM goes into a file in memory.
        with file_with(pem + private_key.pem) as path:
            context.load_cert_chain(path)
    except ssl.SSLError as error:
        raise _openssl_refusal(cert, error) from None
    return chain


class Authorities:
    """The CA certificates in a file, against which peers are verified, with optional CRLs.

    Attributes:
        certificates: all certificates, in the order of the file.
        digests: the SHA-256 fingerprint of each certificate.
        names: their subjects in DER, without duplicates.
        has_root: whether one of them is self-signed.
    """

    def __init__(self, path: Path, *, revoked: Path | None = None) -> None:
        """Read the CAs in the file `path`, and the CRLs in the file `revoked`, if one is given.

        Raises:
            ValueError: a file cannot be read, or has no certificate or CRL; the message names it.
        """
        entries = certificates_in(path, _read(path))
        self._path = path
        self._pem = b"".join(entry.pem for entry in entries)
        self._crls_pem = b"" if revoked is None else read_revocation_lists(revoked)
        self.certificates: Certificates = [entry.parsed for entry in entries]
        self.digests = frozenset(
            hashlib.sha256(ca.public_bytes(Encoding.DER)).digest() for ca in self.certificates
        )
        self.names = [*dict.fromkeys(subject_of(ca).public_bytes() for ca in self.certificates)]
        self.has_root = any(map(is_root, self.certificates))

    def load(self, context: ssl.SSLContext) -> None:
        """Make `context` trust these CAs.

        Raises:
            ValueError: OpenSSL refuses one of them; the message names the path.
        """
        try:
            with file_with(self._pem + self._crls_pem) as path:
                context.load_verify_locations(path)
        except ssl.SSLError as error:
            raise _openssl_refusal(self._path, error) from None

        if not self.has_root:
            # Let a chain end at an intermediate CA. Otherwise OpenSSL would accept no peer at all.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self._crls_pem:
            # Without a root, OpenSSL checks only the leaf; `net.tls.verification` checks its CAs.
            context.verify_flags |= (
                ssl.VERIFY_CRL_CHECK_CHAIN if self.has_root else ssl.VERIFY_CRL_CHECK_LEAF
            )


def read_revocation_lists(path: Path) -> bytes:
    """Return the CRLs in a file as PEM, without anything else that the file contains.

    Raises:
        ValueError: the file cannot be read, or has no CRL; the message names the path.
    """
    return b"".join(crl.public_bytes(Encoding.PEM) for crl in read_crls(path))


def read_crls(path: Path) -> list[x509.CertificateRevocationList]:
    """Return the parsed CRLs in a file, which has any number of them in PEM, or one in DER.

    Raises:
        ValueError: the file cannot be read, or has no CRL or a damaged one; the message names it.
    """
    content = _read(path, CRL_FILE_BYTES_MAX)
    try:
        crls = [x509.load_pem_x509_crl(pem) for pem in _find_pem_crls(content)]
        crls = crls or [x509.load_der_x509_crl(content)]
    except ValueError, x509.InvalidVersion:
        raise ValueError(
            f"{path}: expected revocation lists in PEM or DER, but found something else; get the"
            " current list from the CA"
        ) from None
    return crls


def intact_crls_in(content: bytes) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in `content`, and skip those that are damaged."""
    crls = []
    # Content without PEM blocks is tried as one CRL in DER.
    for encoded in _find_pem_crls(content) or [content]:
        load = x509.load_pem_x509_crl if encoded.startswith(b"-") else x509.load_der_x509_crl
        try:
            crls.append(load(encoded))
        except ValueError, x509.InvalidVersion:
            continue
    return crls


def trusting(ca_file: Path | None) -> ssl.SSLContext:
    """Return a context for a client that trusts the CAs in `ca_file`, or else the system's.

    Raises:
        ValueError: the file cannot be used, or the machine allows no cipher.
    """
    # `restricted` leaves only the ciphers and versions that meshlb and the machine both allow.
    context = restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # A chain may end at an intermediate CA.
    if ca_file is None:
        context.load_default_certs()
    else:
        Authorities(ca_file).load(context)
    return context


def _openssl_refusal(path: Path, error: ssl.SSLError) -> ValueError:
    """Return the error to raise, with advice, after OpenSSL has refused the file at `path`."""
    reason = getattr(error, "reason", None) or "DAMAGED"
    generic_message = (
        f"OpenSSL cannot use it ({reason.lower().replace('_', ' ')}); get a new certificate"
    )
    return ValueError(f"{path}: {_TOO_WEAK_MESSAGES.get(reason, generic_message)}")


def _read(path: Path, bytes_max: int = PEM_BYTES_MAX) -> bytes:
    """Return a file's content; raise `ValueError` if it is unreadable or above `bytes_max`."""
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror or error}") from None
    if len(content) > bytes_max:
        raise ValueError(f"{path}: larger than {bytes_max >> 20} MiB")
    return content


# Chains ------------------------------------------------------------------------------------


def _sorted_chain(certificates: Certificates, key: Any = None) -> Certificates:
    """Sort certificates into a chain: the leaf, its issuers in order, and then all others.

    Duplicates are dropped. If a private `key` is given, the leaf is the certificate that matches
    it.
    """
    remaining = list(dict.fromkeys(certificates))
    issuers = {issuer_of(certificate) for certificate in remaining if not is_root(certificate)}

    def leaf_rank(certificate: x509.Certificate) -> tuple[bool, ...]:
        """Rank lowest a certificate that matches `key`, is not a CA, and has issued no other."""
        has_another_key = key is not None and not are_a_pair(certificate, key)
        return has_another_key, is_authority(certificate), subject_of(certificate) in issuers

    chain: list[x509.Certificate] = []
    next_link: x509.Certificate | None = min(remaining, key=leaf_rank)
    while next_link is not None and len(chain) < CHAIN_LENGTH_MAX:
        chain.append(next_link)
        remaining.remove(next_link)
        next_link = next((ca for ca in remaining if subject_of(ca) == issuer_of(chain[-1])), None)
    return chain + remaining


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether `issuer` has signed `certificate`; for a rare algorithm, only names count."""
    if issuer_of(certificate) != subject_of(issuer):
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except ValueError, TypeError, UnsupportedAlgorithm:
        pass  # The signature cannot be verified here, so the matching name has to do.
    return True


def leads_to(chain: Certificates, authorities: Certificates) -> bool:
    """Return whether `chain` connects its first certificate to one of `authorities`."""
    current = chain[0]
    for _ in range(CHAIN_LENGTH_MAX):
        if any(is_issued_by(current, authority) for authority in authorities):
            return True
        issuers = [ca for ca in chain[1:] if ca != current and is_issued_by(current, ca)]
        if not issuers:
            return False
        current = issuers[0]
    return False


def usable_until(chain: Certificates) -> datetime:
    """Return when the leaf or the intermediate that issued it expires, whichever comes first.

    If the chain has several certificates for that intermediate, the latest expiry counts. Higher
    CAs do not matter: clients skip an expired cross-signed certificate if they have a root.
    """
    leaf_expiry = chain[0].not_valid_after_utc
    expiries = (ca.not_valid_after_utc for ca in intermediates_of_leaf(chain))
    return min(leaf_expiry, max(expiries, default=leaf_expiry))


def intermediates_of_leaf(chain: Certificates) -> Certificates:
    """Return the certificates in `chain` of the intermediate CA that has issued its leaf."""
    leaf, *cas = chain
    return [ca for ca in cas if not is_root(ca) and is_issued_by(leaf, ca)]


def by_authority(certificates: Iterable[x509.Certificate]) -> list[Certificates]:
    """Group CA certificates with their renewals, which have the same name and the same key.

    A CA with a new key is another CA, even under the old name: it verifies nothing of the old one.
    """
    groups: dict[tuple[x509.Name, object], list[x509.Certificate]] = {}
    for certificate in certificates:
        try:
            key: object = _public_key_der(certificate)
        except ValueError, UnsupportedAlgorithm:
            key = certificate
        groups.setdefault((subject_of(certificate), key), []).append(certificate)
    return [*groups.values()]


# Single certificates -----------------------------------------------------------------------


def subject_of(certificate: x509.Certificate) -> x509.Name:
    """Return the certificate's subject; an empty name if it is malformed."""
    return _name_or_empty(certificate, "subject")


def issuer_of(certificate: x509.Certificate) -> x509.Name:
    """Return the certificate's issuer; an empty name if it is malformed."""
    return _name_or_empty(certificate, "issuer")


def _name_or_empty(certificate: x509.Certificate, field: str) -> x509.Name:
    try:
        name: x509.Name = getattr(certificate, field)
    except MALFORMED:
        return x509.Name([])
    return name


def is_root(certificate: x509.Certificate) -> bool:
    """Return whether a certificate names itself as its issuer."""
    return subject_of(certificate) == issuer_of(certificate)


def is_authority(certificate: x509.Certificate) -> bool:
    """Return whether a certificate belongs to a CA, according to its basic constraints."""
    constraints = extension(certificate, x509.BasicConstraints)
    return constraints is not None and bool(constraints.ca)


def is_for_servers(certificate: x509.Certificate) -> bool:
    """Return whether the extended key usage of a certificate lets a server present it."""
    usage = extension(certificate, x509.ExtendedKeyUsage)
    return usage is None or ExtendedKeyUsageOID.SERVER_AUTH in usage


def key_type_of(certificate: x509.Certificate) -> str:
    """Return the type of a certificate's key, such as `rsa`; for ECDSA, the name of its curve."""
    match certificate.public_key():
        case rsa.RSAPublicKey():
            return "rsa"
        case ec.EllipticCurvePublicKey() as key:
            return key.curve.name
        case ed25519.Ed25519PublicKey():
            return "ed25519"
        case ed448.Ed448PublicKey():
            return "ed448"
        case other:
            return type(other).__name__.removesuffix("PublicKey")


def are_a_pair(certificate: x509.Certificate, key: Any) -> bool:
    """Return whether `key` is the private key of `certificate`.

    It compares their public keys, so `key` may also be another certificate.
    """
    try:
        return _public_key_der(certificate) == _public_key_der(key)
    except ValueError, UnsupportedAlgorithm:
        return False


def server_names(certificate: x509.Certificate) -> list[str]:
    """Return the DNS names among the alternative names (SAN) of a certificate."""
    names = extension(certificate, x509.SubjectAlternativeName)
    return names.get_values_for_type(x509.DNSName) if names is not None else []


def served_names(certificate: x509.Certificate) -> list[str]:
    """Return the DNS names and IP addresses for which a certificate is valid."""
    names = extension(certificate, x509.SubjectAlternativeName)
    ips = names.get_values_for_type(x509.IPAddress) if names is not None else []
    return [*server_names(certificate), *map(str, ips)]


def common_names(certificate: x509.Certificate) -> list[str]:
    """Return the common names (CN), which some clients accept if there are no alternative names."""
    attributes = subject_of(certificate).get_attributes_for_oid(NameOID.COMMON_NAME)
    return [str(attribute.value) for attribute in attributes]


def leaf_in(content: bytes) -> x509.Certificate | None:
    """Return the leaf certificate in the `content` of a file; None if it has none."""
    try:
        entries = certificates_in(Path(), content)
    except ValueError:
        return None
    return _sorted_chain([entry.parsed for entry in entries])[0]


def names_in(content: bytes) -> frozenset[str]:
    """Return the names and addresses in the leaf certificate of `content`; empty without one."""
    leaf = leaf_in(content)
    return frozenset(() if leaf is None else served_names(leaf))


def _public_key_der(certificate_or_key: Any) -> bytes:
    """Return the public key of a certificate or of a private key, in DER."""
    encoded: bytes = certificate_or_key.public_key().public_bytes(
        Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    )
    return encoded


def extension(
    certificate: x509.Certificate | x509.CertificateRevocationList, kind: type[Any]
) -> Any:
    """Return the value of a certificate's or CRL's extension; None if missing or malformed."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except (x509.ExtensionNotFound, *MALFORMED):
        return None
