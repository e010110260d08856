"""Turns a client certificate into strings for headers, routes and sticky rules.

A subject becomes `CN=ann,O=Shop`, for example; formats follow nginx where it has one. Each string
is printable ASCII, so nothing in a certificate can end a header field. The strings depend on the
certificate alone, and are therefore the same at every node, and after a TLS session is resumed.
"""

import hashlib
import re
from base64 import b64encode
from functools import cached_property, lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote

from meshlb.core.protocols.tls.certificate_names import DistinguishedName, read_names

IDENTITIES_MAX: Final = 4_096
"""The maximum number of certificates whose `ClientIdentity` is cached, at about 4 KiB each.

Beyond that, the least recently used one is forgotten.
"""

COMMON_NAME_BYTES_MAX: Final = 256
"""The longest name that `sole_common_name` returns: RFC 5280 allows 64 characters, of up to four
bytes each. A backend might cut a longer one short, and take it for another.
"""

_COMMON_NAME: Final = "2.5.4.3"
ATTRIBUTE_NAMES: Final = {
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
    "1.2.840.113549.1.9.1": "emailAddress",
    _COMMON_NAME: "CN",
    "2.5.4.4": "SN",
    "2.5.4.5": "serialNumber",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "street",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "2.5.4.12": "title",
    "2.5.4.13": "description",
    "2.5.4.15": "businessCategory",
    "2.5.4.17": "postalCode",
    "2.5.4.42": "GN",
    "2.5.4.46": "dnQualifier",
    "2.5.4.65": "pseudonym",
    "2.5.4.97": "organizationIdentifier",
}
"""OpenSSL's names for attributes; others are written as numbers."""

SAFE_IN_ALT_NAMES: Final = ":/?#[]@!$&()*+="
"""The characters that are not percent-encoded in subject alternative names."""

_special_in_name = re.compile(r'[\\"+,;<>]|\A[# ]| \Z')
"""Matches the characters of a value that get a backslash (RFC 4514 2.4)."""

_unsafe_in_name = re.compile(rb"[^ -~]| \Z")
_unsafe_in_value = re.compile(rb"[^ -~]|\\|\A | \Z")
"""Both patterns match the bytes that a header field cannot have, or would lose at its ends."""


class ClientIdentity(NamedTuple):
    """The fields of a client certificate, as strings. The C code reads them by index.

    They are the values of placeholders such as `{cert_subject}` in the option `set_request`.

    Attributes:
        verify: `SUCCESS`; `NONE` without a certificate; `FAILED` if its names cannot be read.
        names: the subject alternative names, such as `DNS:a.example,IP:10.0.0.1`.
        fingerprint, sha1: the SHA-256 and SHA-1 hashes of the certificate, in hexadecimal.
        pem, base64: the whole certificate, as percent-encoded PEM and as DER in base64.
    """

    verify: bytes = b"NONE"
    subject: bytes = b""
    issuer: bytes = b""
    common_name: bytes = b""
    serial: bytes = b""
    names: bytes = b""
    fingerprint: bytes = b""
    sha1: bytes = b""
    pem: bytes = b""
    base64: bytes = b""


NO_IDENTITY: Final = ClientIdentity()

MATCHED: Final = ClientIdentity._fields[: ClientIdentity._fields.index("pem")]
"""The names of the fields that routes can match: all but the whole certificate."""


class TlsClient(bytes):
    """The address of a client that was asked for a certificate, along with that certificate.

    It is a subclass of bytes, and is passed wherever the address is, so other clients cost nothing
    more. It compares equal to the bare address, so a cache keyed by address must not return one: it
    might carry another client's certificate.

    Attributes:
        certificate: the client's verified certificate in DER; empty if it has presented none.
        server_name: the SNI name that has selected the CAs for the verification; empty if all names
            have the same CAs.
    """

    certificate: bytes
    server_name: bytes

    @classmethod
    def of(cls, address: bytes, certificate: bytes, server_name: bytes) -> TlsClient:
        """Return the client with these attributes."""
        client = cls(address)
        client.certificate = certificate
        client.server_name = server_name
        return client

    def with_address(self, address: bytes) -> TlsClient:
        """Return a copy with the client `address` that a trusted proxy has reported."""
        return self.of(address, self.certificate, self.server_name)

    @cached_property
    def identity(self) -> ClientIdentity:
        """The fields of the client's certificate."""
        return read_identity(self.certificate) if self.certificate else NO_IDENTITY


def identity_of(client: bytes) -> ClientIdentity:
    """Return the certificate fields of `client`, which is a bare address or a `TlsClient`."""
    return client.identity if type(client) is TlsClient else NO_IDENTITY


def has_certificate(client: bytes) -> bool:
    """Return whether `client` has presented a valid certificate."""
    return type(client) is TlsClient and bool(client.certificate)


def server_name_of(client: bytes) -> bytes:
    """Return `TlsClient.server_name`; empty for any other client."""
    return client.server_name if type(client) is TlsClient else b""


def first_certificate(chain: bytes) -> bytes:
    """Return the first certificate of a chain of concatenated DER certificates."""
    # The byte after the tag is the length, or 0x80 plus the number of bytes that the length has.
    length_bytes = chain[1] - 0x80 if chain[1:] and chain[1] > 0x80 else 0
    length = chain[2 : 2 + length_bytes] if length_bytes else chain[1:2]
    return chain[: 2 + length_bytes + int.from_bytes(length)]


def has_readable_names(der: bytes) -> bool:
    """Return whether routes can match on a certificate. If not, its client must be refused."""
    return read_identity(der).verify == b"SUCCESS"


@lru_cache(IDENTITIES_MAX)
def sole_common_name(der: bytes) -> bytes:
    """Return a certificate's common name in UTF-8, unescaped; empty if it could be misread.

    That is so if there are several, of which programs choose different ones, or if it is too long,
    or has a control character, such as the NUL at which a backend in C would end it.
    """
    try:
        subject = read_names(der).subject
        (name,) = (value for rdn in subject for oid, value in rdn if oid == _COMMON_NAME)
        encoded = name.encode() if isinstance(name, str) else b""
    except ValueError:
        return b""
    is_safe = len(encoded) <= COMMON_NAME_BYTES_MAX and not re.search(rb"[\0-\x1f\x7f]", encoded)
    return encoded if is_safe else b""


@lru_cache(IDENTITIES_MAX)
def read_identity(der: bytes) -> ClientIdentity:
    """Return the fields of a certificate in DER."""
    encoded = b64encode(der)
    lines = b"".join(encoded[offset : offset + 64] + b"\n" for offset in range(0, len(encoded), 64))
    pem = b"-----BEGIN CERTIFICATE-----\n%b-----END CERTIFICATE-----\n" % lines
    try:
        parsed_fields = _parsed_fields(der)
    except ValueError:
        parsed_fields = {"verify": b"FAILED"}
    return ClientIdentity(
        fingerprint=hashlib.sha256(der).hexdigest().encode(),
        sha1=hashlib.sha1(der, usedforsecurity=False).hexdigest().encode(),
        pem=quote(pem, safe="").encode(),
        base64=encoded,
        **parsed_fields,
    )


def _parsed_fields(der: bytes) -> dict[str, bytes]:
    """Return the fields of `ClientIdentity` that need parsing; raise `ValueError` if that fails."""
    serial, issuer, subject, alt_names = read_names(der)
    digits = b"%X" % abs(serial)
    common_name = dict(attribute for rdn in subject for attribute in rdn).get(_COMMON_NAME, "")
    if isinstance(common_name, bytes):
        raise ValueError("the common name is not a text")
    names = (f"{kind}:{quote(name, safe=SAFE_IN_ALT_NAMES)}" for kind, name in alt_names)
    sign = b"-" if serial < 0 else b""
    padding = b"0" if len(digits) % 2 else b""
    return {
        "verify": b"SUCCESS",
        "serial": sign + padding + digits,
        "issuer": _name_text(issuer),
        "subject": _name_text(subject),
        "common_name": _unsafe_in_value.sub(_hex_escape, common_name.encode()),
        "names": ",".join(names).encode(),
    }


def attribute_text(attribute: tuple[str, str | bytes]) -> str:
    """Return an (OID, value) pair as in RFC 4514, such as `CN=ann`."""
    oid, value = attribute
    text = (
        f"#{value.hex()}" if isinstance(value, bytes) else _special_in_name.sub(r"\\\g<0>", value)
    )
    return f"{ATTRIBUTE_NAMES.get(oid, oid)}={text}"


def _name_text(name: DistinguishedName) -> bytes:
    """Return a name by RFC 4514, which lets any byte be written as a backslash and two digits."""
    text = ",".join("+".join(map(attribute_text, rdn)) for rdn in name[::-1] if rdn).encode()
    if text.endswith(b"\\ "):
        # A header field would lose a final space, so write it as `\20` instead, in the next step.
        text = text[:-2] + b" "
    return _unsafe_in_name.sub(_hex_escape, text)


def _hex_escape(match: re.Match[bytes]) -> bytes:
    return b"\\%02X" % match[0][0]
