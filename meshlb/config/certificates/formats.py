"""Finds certificates and private keys in the formats in which people have them.

It reads PEM in any layout and encoding, DER, PKCS#7, PKCS#12 without a password, and all of these
in base64. For other content, such as a Java key store, the error says what to do. No message shows
a key.
"""

import base64
import binascii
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

_CERTIFICATE: Final = "CERTIFICATE"
_TRUSTED: Final = "TRUSTED CERTIFICATE"
_KEY: Final = "PRIVATE KEY"
_LOCKED_KEY: Final = "ENCRYPTED PRIVATE KEY"

_pem_blocks = re.compile(
    # Any other text in front of a block, such as `#`, comments it out.
    r"""(?:^|(?<=-----))[ \t"']*-----BEGIN (?P<label>[A-Z0-9 #]{1,40})-----"""
    r"(?P<body>.*?)(?=-----|\Z)(?P<end>-----END )?",
    re.MULTILINE | re.DOTALL,
).finditer

_SEQUENCE: Final = b"\x30"
_JAVA_KEY_STORES: Final = (b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce")
_is_pkcs12 = re.compile(rb"\x30[\x80-\x83].{0,3}\x02\x01\x03\x30", re.DOTALL).match
_RC2: Final = bytes.fromhex("060a2a864886f70d010c0106")
"""The identifier of the cipher in old PKCS#12 files, for which OpenSSL 3 needs `-legacy`."""

_UNREADABLE: Final = (ValueError, UnsupportedAlgorithm, InternalError, x509.InvalidVersion)


class FoundCertificate(NamedTuple):
    """A certificate of a file."""

    parsed: x509.Certificate
    pem: bytes
    """The form that OpenSSL reads, with the trust settings that the file may have."""


class FoundKey(NamedTuple):
    """A private key of a file."""

    parsed: Any
    pem: bytes
    """The form that OpenSSL reads."""


class _Block(NamedTuple):
    """One object of a file, with the label that it has in PEM."""

    label: str
    der: bytes
    damage: str = ""
    """Why `der` is missing, to complete a sentence about the object."""

    @property
    def pem(self) -> bytes:
        label = self.label.encode()
        body = base64.encodebytes(self.der)
        return b"-----BEGIN %b-----\n%b-----END %b-----\n" % (label, body, label)


@contextmanager
def _quietly() -> Iterator[None]:
    """Silence warnings about flaws that OpenSSL accepts, which even public CAs have."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        yield


@_quietly()
def certificates_in(path: Path, content: bytes) -> list[FoundCertificate]:
    """Return the certificates in `content`, which was read from `path`, in their order.

    Raises:
        ValueError: there is none, or one is damaged; the message says what to do.
    """
    blocks = _blocks(path, content)
    found: list[FoundCertificate] = []
    for block in blocks:
        try:
            found += _certificates(block)
        except _UNREADABLE:
            damage = block.damage or "is damaged"
            raise ValueError(
                f"{path}: certificate {len(found) + 1} {damage}; copy the file again"
            ) from None
    if not found:
        raise ValueError(f"{path}: expected a certificate, but {_instead(content, blocks)}")
    return found


@_quietly()
def key_in(path: Path, content: bytes, *, validate: bool) -> FoundKey:
    """Return the first private key in `content`, which was read from `path`.

    Args:
        validate: whether to test the numbers of an RSA key, which takes up to half a second.

    Raises:
        ValueError: there is none that can be used; the message says what to do.
    """
    blocks = _blocks(path, content)
    block = next((each for each in blocks if each.label.endswith(_KEY)), None)
    if block is None:
        raise ValueError(f"{path}: expected a private key, but {_instead(content, blocks)}")
    old = _quoted(path)
    new = _quoted(path, "-plain.pem")
    if block.label == _LOCKED_KEY:
        raise ValueError(
            f"{path}: expected a key without a passphrase, but it has one; run"
            f" `openssl pkey -in {old} -out {new}`, and use that file"
        )
    if block.label == f"OPENSSH {_KEY}":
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
    except (*_UNREADABLE, TypeError):
        damage = block.damage or "is damaged"
        raise ValueError(f"{path}: the key {damage}; copy the file again") from None
    return FoundKey(parsed, block.pem)


def keys_in(path: Path, content: bytes) -> Iterator[FoundKey]:
    """Yield all readable private keys in `content`, without the slow validation."""
    with suppress(ValueError):
        for block in _blocks(path, content):
            with suppress(ValueError):
                yield key_in(path, block.pem, validate=False)


def _certificates(block: _Block) -> list[FoundCertificate]:
    """Return the certificates in a block; none if it is of another kind."""
    if block.label in (_CERTIFICATE, "X509 CERTIFICATE", "PKCS7", "PKCS #7 SIGNED DATA"):
        try:
            parsed = [x509.load_der_x509_certificate(block.der)]
        except ValueError:
            parsed = _pkcs7(block.der)  # Windows labels these as a certificate too.
        return [FoundCertificate(each, each.public_bytes(Encoding.PEM)) for each in parsed]
    if block.label == _TRUSTED:  # Trust settings follow the certificate.
        certificate = x509.load_der_x509_certificate(_first_element(block.der))
        return [FoundCertificate(certificate, block.pem)]
    return []


def _first_element(der: bytes) -> bytes:
    """Return the first element of `der`, which is longer than 127 bytes (X.690 8.1.3.5)."""
    header_bytes = 2 + (int.from_bytes(der[1:2]) & 0x7F)
    return der[: header_bytes + int.from_bytes(der[2:header_bytes])]


def _pkcs7(der: bytes) -> list[x509.Certificate]:
    from cryptography.hazmat.primitives.serialization import pkcs7  # It imports `email`.

    return pkcs7.load_der_pkcs7_certificates(der)


# Containers --------------------------------------------------------------------------------


def _blocks(path: Path, content: bytes) -> list[_Block]:
    """Return the objects of a file; vaults and Kubernetes hand whole files out in base64."""
    return _unwrapped(path, content) or _unwrapped(path, _from_base64(_ascii(content)))


def _unwrapped(path: Path, content: bytes) -> list[_Block]:
    if content.startswith(_JAVA_KEY_STORES):
        between = _quoted(path, "-converted.p12")
        raise ValueError(
            f"{path}: expected PEM, DER or PKCS#12, but found a Java key store; run `keytool"
            f" -importkeystore -srckeystore {_quoted(path)} -destkeystore {between} -deststoretype"
            f" PKCS12 && openssl pkcs12 -in {between} -nodes -out {_quoted(path, '-plain.pem')}`,"
            " and use that file"
        )
    if _is_pkcs12(content):
        return _pkcs12(path, content)
    return list(_pem(_ascii(content))) or _der(content)


def _ascii(content: bytes) -> str:
    """Return the ASCII characters of a text in any encoding, or in several, with LF as line end."""
    text = content.replace(b"\0", b"").decode("ascii", errors="ignore").replace("\r", "\n")
    if "\n" not in text.strip():  # It was copied from a string in JSON.
        text = text.replace("\\r", "").replace("\\n", "\n")
    return text


def _from_base64(text: str) -> bytes:
    """Return what `text` encodes; nothing if it is not base64."""
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except binascii.Error:
        return b""


def _pem(text: str) -> Iterator[_Block]:
    for match in _pem_blocks(text):
        if "Proc-Type: 4,ENCRYPTED" in match["body"]:
            yield _Block(_LOCKED_KEY, b"")
        elif match["end"] is None:
            yield _Block(match["label"], b"", "is cut short: it has no END line")
        else:
            yield _Block(match["label"], _from_base64(match["body"]))


def _der(content: bytes) -> list[_Block]:
    """Return the object in a binary file; nothing if it is of no known kind."""
    if not content.startswith(_SEQUENCE):
        return []
    with suppress(*_UNREADABLE):
        try:
            key = serialization.load_der_private_key(
                content, password=None, unsafe_skip_rsa_key_validation=True
            )
        except TypeError:
            return [_Block(_LOCKED_KEY, b"")]
        return [_key_block(key)]
    readers: dict[str, Callable[[bytes], object]] = {
        _CERTIFICATE: x509.load_der_x509_certificate,
        "CERTIFICATE REQUEST": x509.load_der_x509_csr,
        "PKCS7": _pkcs7,
    }
    for label, read in readers.items():
        with suppress(*_UNREADABLE):
            read(content)
            return [_Block(label, content)]
    return []


def _pkcs12(path: Path, content: bytes) -> list[_Block]:
    from cryptography.hazmat.primitives.serialization import pkcs12

    try:
        key, own, others = pkcs12.load_key_and_certificates(content, password=None)
    except (*_UNREADABLE, TypeError):
        legacy = " -legacy" if _RC2 in content else ""
        raise ValueError(
            f"{path}: expected PKCS#12 without a password, but it has one or is damaged; run"
            f" `openssl pkcs12{legacy} -in {_quoted(path)} -nodes -out"
            f" {_quoted(path, '-plain.pem')}`, and use that file"
        ) from None
    certificates = others if own is None else [own, *others]
    blocks = [_Block(_CERTIFICATE, each.public_bytes(Encoding.DER)) for each in certificates]
    return blocks if key is None else [*blocks, _key_block(key)]


def _key_block(key: Any) -> _Block:
    return _Block(_KEY, key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()))


# Explanations ------------------------------------------------------------------------------


def _instead(content: bytes, blocks: list[_Block]) -> str:
    """Say what a file has in place of what was expected, and what to do."""
    if not content.strip():
        return "the file is empty"
    if not blocks:
        return "found no PEM (a line that begins with -----BEGIN), DER, PKCS#7 or PKCS#12"
    labels = {block.label for block in blocks}
    if any(label.endswith("REQUEST") for label in labels):
        return "found a signing request (CSR); use the certificate that the CA has issued for it"
    if any(label.endswith(_KEY) for label in labels):
        return "found only a private key, which belongs in `key`"
    if _CERTIFICATE in labels:
        return "found only certificates; use the key with which the certificate was requested"
    return f"found only {', '.join(sorted(labels))}"


def _quoted(path: Path, ending: str = "") -> str:
    """Quote `path` + `ending` for a shell command in an error message.

    A pushed file (see `drafts`) is shown as `./NAME`: once refused, only the operator has it.
    """
    is_pushed = os.fspath(path) != str(path)
    return shlex.quote(f"./{path.name}{ending}" if is_pushed else f"{path}{ending}")
