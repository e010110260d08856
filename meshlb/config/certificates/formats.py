"""Finds certificates and private keys in files, in the formats that the manual lists.

It reads PEM, DER, PKCS#7, and PKCS#12 without a password. For other content, the error says what to
do. No error message contains a key.

PEM is split into blocks here, because `x509.load_pem_x509_certificates` silently drops a truncated
last certificate, and accepts one that is commented out.
"""

import base64
import os
import re
import shlex
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

# The labels of PEM blocks, as in `-----BEGIN CERTIFICATE-----`.
_CERTIFICATE: Final = "CERTIFICATE"
_TRUSTED_CERTIFICATE: Final = "TRUSTED CERTIFICATE"
_PRIVATE_KEY: Final = "PRIVATE KEY"
_ENCRYPTED_KEY: Final = "ENCRYPTED PRIVATE KEY"

_find_pem_blocks = re.compile(
    # A block begins at the start of a line or right after the previous block, and may be indented
    # or quoted. Any other text in front of it, such as `#`, comments it out.
    r"""(?:^|(?<=-----))[ \t"']*-----BEGIN (?P<label>[A-Z0-9 #]{1,40})-----"""
    r"(?P<body>.*?)(?=-----|\Z)(?P<end>-----END )?",
    re.MULTILINE | re.DOTALL,
).finditer

_DER_SEQUENCE_TAG: Final = b"\x30"
# PKCS#12 begins with a SEQUENCE, its length, the INTEGER 3 (the version), and another SEQUENCE.
_is_pkcs12 = re.compile(rb"\x30[\x80-\x83].{0,3}\x02\x01\x03\x30", re.DOTALL).match
_RC2_OID: Final = bytes.fromhex("060a2a864886f70d010c0106")
"""The OID of RC2 in DER. Old PKCS#12 files use this cipher, for which OpenSSL 3 needs `-legacy`."""

_PARSE_ERRORS: Final = (ValueError, UnsupportedAlgorithm, InternalError, x509.InvalidVersion)


class FoundCertificate(NamedTuple):
    """A certificate that was found in a file."""

    parsed: x509.Certificate
    pem: bytes
    """The PEM to give to OpenSSL, including any trust settings from the file."""


class FoundKey(NamedTuple):
    """A private key that was found in a file."""

    parsed: Any
    pem: bytes
    """The PEM to give to OpenSSL."""


class _Block(NamedTuple):
    """One object in a file, such as a certificate or a key, with the label that PEM gives it."""

    label: str
    der: bytes
    damage: str = ""
    """Why `der` is empty, as the end of a sentence such as "the key is cut short"."""

    @property
    def pem(self) -> bytes:
        label = self.label.encode()
        body = base64.encodebytes(self.der)
        return b"-----BEGIN %b-----\n%b-----END %b-----\n" % (label, body, label)


@contextmanager
def _warnings_ignored() -> Iterator[None]:
    """Silence `cryptography` about flaws that OpenSSL accepts, and that even public CAs have."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        yield


@_warnings_ignored()
def certificates_in(path: Path, content: bytes) -> list[FoundCertificate]:
    """Return the certificates in `content`, which was read from `path`, in their order.

    Raises:
        ValueError: there is none, or one is damaged; the message says what to do.
    """
    blocks = _blocks_in(path, content)
    found: list[FoundCertificate] = []
    for block in blocks:
        try:
            found += _certificates_in_block(block)
        except _PARSE_ERRORS:
            damage = block.damage or "is damaged"
            raise ValueError(
                f"{path}: certificate {len(found) + 1} {damage}; copy the file again"
            ) from None
    if not found:
        raise ValueError(
            f"{path}: expected a certificate, but {_describe_wrong_content(content, blocks)}"
        )
    return found


@_warnings_ignored()
def key_in(path: Path, content: bytes, *, validate: bool) -> FoundKey:
    """Return the first private key in `content`, which was read from `path`.

    Args:
        validate: whether to check that an RSA key is mathematically consistent, which takes up to
            half a second.

    Raises:
        ValueError: there is no usable key; the message says what to do.
    """
    blocks = _blocks_in(path, content)
    block = next(
        (candidate for candidate in blocks if candidate.label.endswith(_PRIVATE_KEY)), None
    )
    if block is None:
        raise ValueError(
            f"{path}: expected a private key, but {_describe_wrong_content(content, blocks)}"
        )

    source_file = _shell_path(path)
    plain_file = _shell_path(path, "-plain.pem")
    if block.label == _ENCRYPTED_KEY:
        raise ValueError(
            f"{path}: expected a key without a passphrase, but it has one; run"
            f" `openssl pkey -in {source_file} -out {plain_file}`, and use that file"
        )
    if block.label == f"OPENSSH {_PRIVATE_KEY}":
        raise ValueError(f"{path}: expected the key of a certificate, but found a key for SSH")

    try:
        parsed = serialization.load_pem_private_key(
            block.pem, password=None, unsafe_skip_rsa_key_validation=not validate
        )
    except UnsupportedAlgorithm:
        raise ValueError(
            f"{path}: expected an RSA, ECDSA or EdDSA key, but found another type or a rare curve;"
            " get a certificate for a new key"
        ) from None
    except (*_PARSE_ERRORS, TypeError):
        damage = block.damage or "is damaged"
        raise ValueError(f"{path}: the key {damage}; copy the file again") from None
    return FoundKey(parsed, block.pem)


def keys_in(path: Path, content: bytes) -> Iterator[FoundKey]:
    """Yield all readable private keys in `content`, without the slow validation."""
    with suppress(ValueError):
        for block in _blocks_in(path, content):
            with suppress(ValueError):
                yield key_in(path, block.pem, validate=False)


def _certificates_in_block(block: _Block) -> list[FoundCertificate]:
    """Return the certificates in a block; none if it is of another kind."""
    if block.label in (_CERTIFICATE, "X509 CERTIFICATE", "PKCS7", "PKCS #7 SIGNED DATA"):
        try:
            parsed = [x509.load_der_x509_certificate(block.der)]
        except ValueError:
            parsed = _parse_pkcs7(block.der)  # Windows also labels PKCS#7 bundles as CERTIFICATE.
        return [FoundCertificate(cert, cert.public_bytes(Encoding.PEM)) for cert in parsed]
    if block.label == _TRUSTED_CERTIFICATE:
        # In this form, OpenSSL's trust settings follow the certificate.
        certificate = x509.load_der_x509_certificate(_first_element(block.der))
        return [FoundCertificate(certificate, block.pem)]
    return []


def _first_element(der: bytes) -> bytes:
    """Return the first ASN.1 element of `der`, assuming that it is longer than 127 bytes.

    Its length then has the long form (X.690 8.1.3.5): after the tag comes a byte whose low seven
    bits count the bytes of the length.
    """
    header_bytes = 2 + (int.from_bytes(der[1:2]) & 0x7F)
    return der[: header_bytes + int.from_bytes(der[2:header_bytes])]


def _parse_pkcs7(der: bytes) -> list[x509.Certificate]:
    from cryptography.hazmat.primitives.serialization import pkcs7  # Late, as it imports `email`.

    return pkcs7.load_der_pkcs7_certificates(der)


# Containers --------------------------------------------------------------------------------


def _blocks_in(path: Path, content: bytes) -> list[_Block]:
    """Return the objects in PKCS#12, DER or PEM."""
    if _is_pkcs12(content):
        return _parse_pkcs12(path, content)
    return _parse_der(content) or _parse_pem(path, content)


def _parse_pem(path: Path, content: bytes) -> list[_Block]:
    """Return the PEM blocks in `content`; a damaged one has an empty `der`."""
    # PEM is ASCII, but any text may stand around its blocks, and joined files may each have a BOM.
    text = content.decode("ascii", errors="ignore").replace("\r", "\n")
    blocks = [_pem_block(match) for match in _find_pem_blocks(text)]
    if blocks and "\0" in text:  # A part in UTF-16 would be missing from the chain.
        raise ValueError(f"{path}: has a NUL byte, as in UTF-16; save all of it as UTF-8")
    return blocks


def _pem_block(match: re.Match[str]) -> _Block:
    if "Proc-Type: 4,ENCRYPTED" in match["body"]:  # OpenSSL's traditional encrypted key.
        return _Block(_ENCRYPTED_KEY, b"")
    if match["end"] is None:
        return _Block(match["label"], b"", "is cut short: it has no END line")
    try:
        der = base64.b64decode("".join(match["body"].split()), validate=True)
    except ValueError:
        return _Block(match["label"], b"", "is damaged: expected only base64 and real line breaks")
    return _Block(match["label"], der)


def _parse_der(content: bytes) -> list[_Block]:
    """Return the one object in a DER file, or an empty list if it is of no known kind."""
    if not content.startswith(_DER_SEQUENCE_TAG):
        return []

    # DER has no labels, so try each parser in turn.
    with suppress(*_PARSE_ERRORS):
        try:
            key = serialization.load_der_private_key(
                content, password=None, unsafe_skip_rsa_key_validation=True
            )
        except TypeError:  # This is how `cryptography` reports that a password is needed.
            return [_Block(_ENCRYPTED_KEY, b"")]
        return [_key_block(key)]
    readers: dict[str, Callable[[bytes], object]] = {
        _CERTIFICATE: x509.load_der_x509_certificate,
        "CERTIFICATE REQUEST": x509.load_der_x509_csr,
        "PKCS7": _parse_pkcs7,
    }
    for label, read in readers.items():
        with suppress(*_PARSE_ERRORS):
            read(content)
            return [_Block(label, content)]
    return []


def _parse_pkcs12(path: Path, content: bytes) -> list[_Block]:
    """Return the certificates and the key in a PKCS#12 file that has no password."""
    from cryptography.hazmat.primitives.serialization import pkcs12

    try:
        key, leaf, cas = pkcs12.load_key_and_certificates(content, password=None)
    except (*_PARSE_ERRORS, TypeError):
        legacy = " -legacy" if _RC2_OID in content else ""
        raise ValueError(
            f"{path}: expected PKCS#12 without a password, but it has one or is damaged; run"
            f" `openssl pkcs12{legacy} -in {_shell_path(path)} -nodes -out"
            f" {_shell_path(path, '-plain.pem')}`, and use that file"
        ) from None
    certificates = cas if leaf is None else [leaf, *cas]
    blocks = [
        _Block(_CERTIFICATE, certificate.public_bytes(Encoding.DER)) for certificate in certificates
    ]
    return blocks if key is None else [*blocks, _key_block(key)]


def _key_block(key: Any) -> _Block:
    return _Block(
        _PRIVATE_KEY, key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    )


# Explanations ------------------------------------------------------------------------------


def _describe_wrong_content(content: bytes, blocks: list[_Block]) -> str:
    """Return the end of an error message: what the file contains instead, and what to do."""
    if not content.strip():
        return "the file is empty"
    if not blocks:
        return (
            "found no PEM (a line that begins with -----BEGIN), DER, PKCS#7 or PKCS#12; save PEM"
            " as UTF-8, decode base64 with `base64 -d`, or convert a Java key store with `keytool`"
        )
    labels = {block.label for block in blocks}
    if any(label.endswith("REQUEST") for label in labels):
        return "found a signing request (CSR); use the certificate that the CA has issued for it"
    if any(label.endswith(_PRIVATE_KEY) for label in labels):
        return "found only a private key, which belongs in `key`"
    if _CERTIFICATE in labels:
        return "found only certificates; use the key with which the certificate was requested"
    return f"found only {', '.join(sorted(labels))}"


def _shell_path(path: Path, ending: str = "") -> str:
    """Quote `path` + `ending` for a shell command in an error message.

    A file that an operator has pushed, that is, sent to the nodes along with a configuration, is
    shown as `./NAME`. The node does not keep a refused file, so the operator has to run the command
    on their own copy.
    """
    # The path of a pushed file prints as one location, but opens another.
    is_pushed = os.fspath(path) != str(path)
    return shlex.quote(f"./{path.name}{ending}" if is_pushed else f"{path}{ending}")
