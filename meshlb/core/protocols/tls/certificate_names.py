"""A minimal DER parser for the serial number and the names of a certificate (RFC 5280 4.1).

Old devices have certificates that OpenSSL accepts and `cryptography` refuses, such as those with an
underscore in a PrintableString. So this parser follows only the lengths, and skips every field that
it does not need. It returns all names or raises, and never a part of them. It verifies nothing.
"""

from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

OID_BYTES_MAX: Final = 256
"""The longest object identifier (OID), at five times the longest in use. The time to read one grows
with the square of its length, and certificates of unauthenticated clients are read too, for the
log.
"""

# The DER tags of OCTET STRING and OBJECT IDENTIFIER, and of two optional fields of a certificate.
_OCTET_STRING, _OID, _VERSION, _EXTENSIONS = 0x04, 0x06, 0xA0, 0xA3
_NON_STRING_TAGS: Final = (0x03, 0x30)
"""The tags of a bit string and of a sequence, such as a `postalAddress`."""
_CONSTRUCTED: Final = 0x20
_LONG_TAG: Final = 0x1F
_LONG_LENGTH: Final = 0x80
_WIDE_STRINGS: Final = {0x1C: "utf-32-be", 0x1E: "utf-16-be"}
"""The encodings of UniversalString and BMPString, by tag."""
_SUBJECT_ALT_NAME_OID: Final = "2.5.29.17"
_ALT_NAME_KINDS: Final = {0x81: "email", 0x82: "DNS", 0x86: "URI", 0x87: "IP"}
"""The kinds of subject alternative names that are read, by tag."""

DistinguishedName = list[list[tuple[str, str | bytes]]]
"""The relative distinguished names (RDNs), each a list of (OID, value). A value is bytes if it is
not a string; see `_NON_STRING_TAGS`.
"""


class CertificateNames(NamedTuple):
    """The parts of a certificate that say whose it is."""

    serial: int
    issuer: DistinguishedName
    subject: DistinguishedName
    alt_names: list[tuple[str, str]]
    """The subject alternative names as (kind, text), for the kinds email, DNS, URI and IP."""


def read_names(der: bytes) -> CertificateNames:
    """Return the names in a certificate; raise `ValueError` unless all of them can be read."""
    (certificate,) = _contents(der)
    tbs_certificate, _algorithm, _signature = _contents(certificate)
    fields = _elements(tbs_certificate)
    serial, _, issuer, _validity, subject, *_ = (
        content for tag, content in fields if tag != _VERSION
    )
    return CertificateNames(
        int.from_bytes(serial, signed=True),
        _read_distinguished_name(issuer),
        _read_distinguished_name(subject),
        [
            name
            for tag, content in fields
            if tag == _EXTENSIONS
            for name in _read_alt_names(content)
        ],
    )


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the content of each of the concatenated DER elements (X.690 8.1)."""
    elements = []
    offset = 0
    while offset < len(der):
        tag, size_bytes = der[offset : offset + 2]
        offset += 2
        if tag & _LONG_TAG == _LONG_TAG or size_bytes == _LONG_LENGTH:
            raise ValueError("an element has a long tag or no length")
        if size_bytes > _LONG_LENGTH:
            # In the long form, the low bits say how many bytes the length has.
            begin = offset
            offset = offset + size_bytes - _LONG_LENGTH
            size_bytes = int.from_bytes(der[begin:offset])
        begin = offset
        offset = offset + size_bytes
        if offset > len(der):
            raise ValueError("an element is cut short")
        elements.append((tag, der[begin:offset]))
    return elements


def _contents(der: bytes) -> list[bytes]:
    return [content for _, content in _elements(der)]


def _read_distinguished_name(der: bytes) -> DistinguishedName:
    return [list(map(_read_attribute, _contents(rdn))) for rdn in _contents(der)]


def _read_attribute(der: bytes) -> tuple[str, str | bytes]:
    oid, (tag, value) = _elements(der)
    return _dotted_oid(*oid), value if tag in _NON_STRING_TAGS else _decode_string(tag, value)


def _decode_string(tag: int, value: bytes) -> str:
    """Decode a DER string; bytes that are not valid UTF-8 are read as Latin-1."""
    if tag & _CONSTRUCTED:
        raise ValueError("a name is in pieces")
    if tag in _WIDE_STRINGS:
        return value.decode(_WIDE_STRINGS[tag])
    with suppress(UnicodeDecodeError):
        return value.decode()
    return value.decode("latin-1")


def _dotted_oid(tag: int, oid: bytes) -> str:
    """Return an OID in dotted form, such as `2.5.4.3` (X.690 8.19)."""
    if len(oid) > OID_BYTES_MAX:
        raise ValueError("an identifier is too long")
    numbers = []
    number = 0
    for byte in oid:
        number = number << 7 | byte & 0x7F
        if not byte & 0x80:
            numbers.append(number)
            number = 0
    if tag != _OID or not numbers:
        raise ValueError("an identifier is missing")
    # The first two components are packed into one number, as 40 * first + second.
    first = min(numbers[0] // 40, 2)
    return ".".join(map(str, (first, numbers[0] - 40 * first, *numbers[1:])))


def _read_alt_names(der: bytes) -> list[tuple[str, str]]:
    """Return the subject alternative names in the extensions of a certificate."""
    (extensions,) = _contents(der)
    name_elements = []
    for extension in _contents(extensions):
        oid, *_, (tag, value) = _elements(extension)  # The flag `critical` may be in between.
        if _dotted_oid(*oid) == _SUBJECT_ALT_NAME_OID:
            if tag != _OCTET_STRING:
                raise ValueError("the alternative names are in pieces")
            (names,) = _contents(value)
            # A name in constructed form is included, so that it is refused instead of overlooked.
            name_elements += [
                element
                for element in _elements(names)
                if (element[0] & ~_CONSTRUCTED) in _ALT_NAME_KINDS
            ]
    return [_read_alt_name(*element) for element in name_elements]


def _read_alt_name(tag: int, value: bytes) -> tuple[str, str]:
    text = _decode_string(tag, value)
    if _ALT_NAME_KINDS[tag] == "IP":
        with suppress(ValueError):  # Some devices write the address as a text.
            text = str(ip_address(value))
    return _ALT_NAME_KINDS[tag], text
