"""Reads certificates, private keys and CAs from files, and loads them into TLS contexts.

Every part of meshlb reads such files here, so `meshlb check` and a node cannot disagree. Each chain
is converted to PEM, ordered leaf first and checked against its key before OpenSSL gets it. `dates`
checks the validity period. No message shows a key.
"""

import hashlib
import re
import ssl
from collections.abc import Sequence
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
"""The largest file of certificates; those of all public authorities take a quarter of it."""

LISTS_BYTES_MAX: Final = 64 << 20
"""The largest file of revocation lists, with over a million certificates. It loads in seconds."""

CHAIN_MAX: Final = 10
"""The longest chain of certificates between a server's own and its CA that is followed; two are
usual."""

SITE_KEY_BITS_MAX: Final = 8_192
"""The longest RSA key of a site, and the longest that Go's clients accept. All other clients wait
while a handshake is signed, and twice that length takes eight times as long."""

_TOO_WEAK: Final = {
    "EE_KEY_TOO_SMALL": "expected a key of at least 2048 bits (RSA) or 224 bits (ECDSA), but the"
    " certificate has a shorter one; get a certificate for a new key",
    "CA_KEY_TOO_SMALL": "expected CAs with keys of at least 2048 bits (RSA), but one in the chain"
    " has a shorter one; get a certificate from another CA",
    "CA_MD_TOO_WEAK": "expected signatures with SHA-256 or better, but found SHA-1 or MD5; have the"
    " certificate issued again",
}
"""Explanations of OpenSSL's refusals, by their reasons."""

MALFORMED: Final = (
    ValueError,
    TypeError,
    KeyError,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""What `cryptography` raises for a faulty part of a certificate, which it parses on first use."""

_lists_in = re.compile(rb"-----BEGIN X509 CRL-----[^-]*(?:-----END X509 CRL-----)?").findall

Certificates = Sequence[x509.Certificate]


def read_certificates(path: Path) -> Certificates:
    """Return the certificates in a file as a chain: the holder's own first, then its issuers.

    Raises:
        ValueError: the file cannot be read, or has no certificate; the message names the path.
    """
    return _chain([each.parsed for each in certificates_in(path, _read(path))])


def read_key(path: Path) -> Any:
    """Return the private key in a file.

    Raises:
        ValueError: the file cannot be read, has no key, or the key has a passphrase; the message
            names the path.
    """
    return key_in(path, _read(path), validate=True).parsed


def load_certificate(context: ssl.SSLContext, cert: Path, key: Path | None) -> Certificates:
    """Make `context` present the chain in `cert`, and return it; its key is in `key` or `cert`.

    Raises:
        ValueError: one of the files cannot be read or used; the message names it.
    """
    return _load(context, cert, *_read_pair(cert, key or cert))


def read_site_certificate(path: Path, context: ssl.SSLContext | None = None) -> Certificates:
    """Load a chain and its key from one untrusted file, such as a Kubernetes Secret.

    Without a `context` the file is only checked. OpenSSL is slow, so that check uses it only for
    chains that may be too weak. Errors are those of `load_certificate`.
    """
    try:
        chain, private = _read_pair(path, path)
        bits = getattr(private.parsed, "key_size", 0)
        is_usual = all(map(_is_surely_strong, chain))
    except (x509.InvalidVersion, UnsupportedAlgorithm, TypeError, KeyError):
        raise ValueError(f"{path}: a certificate is damaged; get a new one") from None
    if bits > SITE_KEY_BITS_MAX:
        raise ValueError(
            f"{path}: expected a key of at most {SITE_KEY_BITS_MAX} bits, but it has {bits}; get a"
            " certificate for a new key"
        )
    if context is None and is_usual:
        return chain
    return _load(context or trial_context(), path, chain, private)


def _is_surely_strong(certificate: x509.Certificate) -> bool:
    """Return whether a certificate has a usual key and a usual signature."""
    try:
        key = certificate.public_key()
        digest = certificate.signature_hash_algorithm
    except (ValueError, UnsupportedAlgorithm):
        return False
    if isinstance(key, rsa.RSAPublicKey):
        is_long = key.key_size >= 2_048
    else:
        is_long = isinstance(key, ec.EllipticCurvePublicKey) and key.key_size >= 256
    return is_long and isinstance(digest, hashes.SHA256 | hashes.SHA384 | hashes.SHA512)


def _read_pair(cert: Path, key: Path) -> tuple[Certificates, FoundKey]:
    private = key_in(key, _read(key), validate=False)
    found = [each.parsed for each in certificates_in(cert, _read(cert))]
    chain = _chain(found, private.parsed)
    if not are_a_pair(chain[0], private.parsed):
        raise ValueError(f"{key}: is not the key of the certificate in {cert}")
    return chain, private


def _load(
    context: ssl.SSLContext, cert: Path, chain: Certificates, private: FoundKey
) -> Certificates:
    pem = b"".join(each.public_bytes(Encoding.PEM) for each in chain)
    try:
        with file_with(pem + private.pem) as path:
            context.load_cert_chain(path)
    except ssl.SSLError as error:
        raise _refusal(cert, error) from None
    return chain


class Authorities:
    """The CA certificates of a file, against which peers are verified.

    Attributes:
        certificates: all of them, in the order of the file.
        digests: the SHA-256 of each of them.
        names: their subjects in DER, each once.
        has_root: whether one of them is self-signed.
    """

    def __init__(self, path: Path, *, revoked: Path | None = None) -> None:
        """Read the file, and the revocation lists in `revoked`.

        Raises:
            ValueError: it cannot be read, or has no certificate; the message names the path.
        """
        found = certificates_in(path, _read(path))
        self._path = path
        self._pem = b"".join(each.pem for each in found)
        self._lists = b"" if revoked is None else read_revocation_lists(revoked)
        self.certificates: Certificates = [each.parsed for each in found]
        self.digests = frozenset(
            hashlib.sha256(each.public_bytes(Encoding.DER)).digest() for each in self.certificates
        )
        self.names = [*dict.fromkeys(subject_of(each).public_bytes() for each in self.certificates)]
        self.has_root = any(map(is_root, self.certificates))

    def load(self, context: ssl.SSLContext) -> None:
        """Make `context` trust these CAs.

        Raises:
            ValueError: OpenSSL refuses one of them; the message names the path.
        """
        try:
            with file_with(self._pem + self._lists) as path:
                context.load_verify_locations(path)
        except ssl.SSLError as error:
            raise _refusal(self._path, error) from None
        if not self.has_root:  # Otherwise OpenSSL would accept no peer at all.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self._lists:  # Without a root, `net.tls.verification` checks the CAs of a chain.
            is_whole = self.has_root
            context.verify_flags |= (
                ssl.VERIFY_CRL_CHECK_CHAIN if is_whole else ssl.VERIFY_CRL_CHECK_LEAF
            )


def read_revocation_lists(path: Path) -> bytes:
    """Return the revocation lists in a file as PEM, without anything else that it has.

    Raises:
        ValueError: the file cannot be read, or has no list; the message names the path.
    """
    return b"".join(each.public_bytes(Encoding.PEM) for each in revocation_lists_in(path))


def revocation_lists_in(path: Path) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in a file; raises the same as `read_revocation_lists`."""
    content = _read(path, LISTS_BYTES_MAX)
    try:
        lists = [x509.load_pem_x509_crl(each) for each in _lists_in(content)]
        lists = lists or [x509.load_der_x509_crl(content)]
    except (ValueError, x509.InvalidVersion):
        raise ValueError(
            f"{path}: expected revocation lists in PEM or DER, but found something else; get the"
            " current list from the CA"
        ) from None
    return lists


def intact_lists_in(content: bytes) -> list[x509.CertificateRevocationList]:
    """Return the revocation lists in `content`, and skip those that are damaged."""
    lists = []
    for each in _lists_in(content) or [content]:
        load = x509.load_pem_x509_crl if each.startswith(b"-") else x509.load_der_x509_crl
        try:
            lists.append(load(each))
        except (ValueError, x509.InvalidVersion):
            continue
    return lists


def trusting(ca_file: Path | None) -> ssl.SSLContext:
    """Return a context for a client that trusts the CAs in `ca_file`, or else the system's.

    Raises:
        ValueError: the file cannot be used, or the machine allows no cipher.
    """
    context = restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Python's default since 3.13.
    if ca_file is None:
        context.load_default_certs()
    else:
        Authorities(ca_file).load(context)
    return context


def _refusal(path: Path, error: ssl.SSLError) -> ValueError:
    reason = getattr(error, "reason", None) or "DAMAGED"
    unknown = f"OpenSSL cannot use it ({reason.lower().replace('_', ' ')}); get a new certificate"
    return ValueError(f"{path}: {_TOO_WEAK.get(reason, unknown)}")


def _read(path: Path, bytes_max: int = PEM_BYTES_MAX) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror or error}") from None
    if len(content) > bytes_max:
        raise ValueError(f"{path}: larger than {bytes_max >> 20} MiB")
    return content


# Chains ------------------------------------------------------------------------------------


def _chain(found: Certificates, key: Any = None) -> Certificates:
    """Sort `found` into a chain: the leaf (which matches `key`), its issuers, then the rest."""
    rest = list(dict.fromkeys(found))
    issuers = {issuer_of(each) for each in rest if not is_root(each)}

    def rank(certificate: x509.Certificate) -> tuple[bool, ...]:
        has_another_key = key is not None and not are_a_pair(certificate, key)
        return has_another_key, is_authority(certificate), subject_of(certificate) in issuers

    chain: list[x509.Certificate] = []
    following: x509.Certificate | None = min(rest, key=rank)
    while following is not None and len(chain) < CHAIN_MAX:
        chain.append(following)
        rest.remove(following)
        following = next((each for each in rest if subject_of(each) == issuer_of(chain[-1])), None)
    return chain + rest


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether `issuer` has signed `certificate`; by name alone for a rare algorithm."""
    if issuer_of(certificate) != subject_of(issuer):
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except (ValueError, TypeError, UnsupportedAlgorithm):
        pass
    return True


def leads_to(chain: Certificates, authorities: Certificates) -> bool:
    """Return whether `chain` connects its first certificate to one of `authorities`."""
    current = chain[0]
    for _ in range(CHAIN_MAX):
        if any(is_issued_by(current, authority) for authority in authorities):
            return True
        issuers = [each for each in chain[1:] if each != current and is_issued_by(current, each)]
        if not issuers:
            return False
        current = issuers[0]
    return False


def usable_until(chain: Certificates) -> datetime:
    """Return when the leaf or its issuing intermediate expires, whichever comes first.

    Higher CAs do not matter: clients skip an expired cross-signature if they have a root.
    """
    own, *others = chain
    issuers = [each for each in others if subject_of(each) == issuer_of(own) and not is_root(each)]
    ends = own.not_valid_after_utc
    return min(ends, max((each.not_valid_after_utc for each in issuers), default=ends))


# Single certificates -----------------------------------------------------------------------


def subject_of(certificate: x509.Certificate) -> x509.Name:
    """Return the name of the holder; an empty one if it is malformed."""
    return _name(certificate, "subject")


def issuer_of(certificate: x509.Certificate) -> x509.Name:
    """Return the name of the issuer; an empty one if it is malformed."""
    return _name(certificate, "issuer")


def _name(certificate: x509.Certificate, field: str) -> x509.Name:
    try:
        name: x509.Name = getattr(certificate, field)
    except MALFORMED:
        return x509.Name([])
    return name


def is_root(certificate: x509.Certificate) -> bool:
    """Return whether a certificate names itself as its issuer."""
    return subject_of(certificate) == issuer_of(certificate)


def is_authority(certificate: x509.Certificate) -> bool:
    """Return whether a certificate may issue others."""
    constraints = extension(certificate, x509.BasicConstraints)
    return constraints is not None and bool(constraints.ca)


def is_for_servers(certificate: x509.Certificate) -> bool:
    """Return whether the extended key usage of a certificate lets a server present it."""
    usage = extension(certificate, x509.ExtendedKeyUsage)
    return usage is None or ExtendedKeyUsageOID.SERVER_AUTH in usage


def key_type_of(certificate: x509.Certificate) -> str:
    """Return the type of a certificate's key, or its curve; see `certificate_choice.KEY_TYPES`."""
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
    """Return whether `key` is the private key of `certificate`."""
    try:
        return _public(certificate) == _public(key)
    except (ValueError, UnsupportedAlgorithm):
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
    found = subject_of(certificate).get_attributes_for_oid(NameOID.COMMON_NAME)
    return [str(each.value) for each in found]


def names_in(content: bytes) -> frozenset[str]:
    """Return the names that the certificate in a file is valid for; none if there is none."""
    try:
        found = certificates_in(Path(), content)
    except ValueError:
        return frozenset()
    return frozenset(served_names(_chain([each.parsed for each in found])[0]))


def _public(holder: Any) -> bytes:
    encoded: bytes = holder.public_key().public_bytes(
        Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    )
    return encoded


def extension(
    certificate: x509.Certificate | x509.CertificateRevocationList, kind: type[Any]
) -> Any:
    """Return the extension of this kind, or None if the certificate or list has none."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except (x509.ExtensionNotFound, *MALFORMED):
        return None
