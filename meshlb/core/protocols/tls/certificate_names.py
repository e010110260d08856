"""Reads the serial number and the names of a certificate (RFC 5280 4.1).

Old devices have certificates that OpenSSL accepts and `cryptography` refuses, such as those with an
underscore in a PrintableString. So this reader follows only the lengths, and skips every field that
it does not need. It returns all names or raises, and never a part of them. Verifies nothing.
"""

from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

OID_BYTES_MAX: Final = 256
"""The longest identifier, at five times the longest in use. The time to read one grows with the
square of its length, and the log shows the names of strangers' certificates too."""

_OCTETS, _OID, _VERSION, _EXTENSIONS = 0x04, 0x06, 0xA0, 0xA3
_NOT_TEXTS: Final = (0x03, 0x30)
"""The tags of a bit string and of a sequence, such as a `postalAddress`."""
_CONSTRUCTED: Final = 0x20
_LONG_TAG: Final = 0x1F
_LONG_LENGTH: Final = 0x80
_WIDE_STRINGS: Final = {0x1C: "utf-32-be", 0x1E: "utf-16-be"}
_ALTERNATIVE_NAMES: Final = "2.5.29.17"
_KINDS: Final = {0x81: "email", 0x82: "DNS", 0x86: "URI", 0x87: "IP"}

DistinguishedName = list[list[tuple[str, str | bytes]]]
"""The relative names, each with the OIDs and values of its attributes; bytes for `_NOT_TEXTS`."""


class CertificateNames(NamedTuple):
    """The parts of a certificate that say whose it is."""

    serial: int
    issuer: DistinguishedName
    subject: DistinguishedName
    alternatives: list[tuple[str, str]]
    """The kind and the text of each alternative name that is one of `_KINDS`."""


def read_names(der: bytes) -> CertificateNames:
    """Return the names in a certificate; raise `ValueError` unless all of them can be read."""
    (certificate,) = _contents(der)
    signed, _algorithm, _signature = _contents(certificate)
    fields = _elements(signed)
    serial, _, issuer, _validity, subject, *_ = (part for tag, part in fields if tag != _VERSION)
    return CertificateNames(
        int.from_bytes(serial, signed=True),
        _name(issuer),
        _name(subject),
        [name for tag, part in fields if tag == _EXTENSIONS for name in _alternatives(part)],
    )


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the content of each element in a series (X.690 8.1)."""
    found = []
    at = 0
    while at < len(der):
        tag, size_bytes = der[at : at + 2]
        at += 2
        if tag & _LONG_TAG == _LONG_TAG or size_bytes == _LONG_LENGTH:
            raise ValueError("an element has a long tag or no length")
        if size_bytes > _LONG_LENGTH:
            begin = at
            at = at + size_bytes - _LONG_LENGTH
            size_bytes = int.from_bytes(der[begin:at])
        begin = at
        at = at + size_bytes
        if at > len(der):
            raise ValueError("an element is cut short")
        found.append((tag, der[begin:at]))
    return found


def _contents(der: bytes) -> list[bytes]:
    return [content for _, content in _elements(der)]


def _name(der: bytes) -> DistinguishedName:
    return [list(map(_attribute, _contents(relative))) for relative in _contents(der)]


def _attribute(der: bytes) -> tuple[str, str | bytes]:
    oid, (tag, value) = _elements(der)
    return _dotted(*oid), value if tag in _NOT_TEXTS else _text(tag, value)


def _text(tag: int, value: bytes) -> str:
    if tag & _CONSTRUCTED:
        raise ValueError("a name is in pieces")
    if tag in _WIDE_STRINGS:
        return value.decode(_WIDE_STRINGS[tag])
    with suppress(UnicodeDecodeError):
        return value.decode()
    return value.decode("latin-1")


def _dotted(tag: int, oid: bytes) -> str:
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
    first = min(numbers[0] // 40, 2)
    return ".".join(map(str, (first, numbers[0] - 40 * first, *numbers[1:])))


def _alternatives(der: bytes) -> list[tuple[str, str]]:
    (extensions,), found = _contents(der), []
    for extension in _contents(extensions):
        oid, *_, (tag, value) = _elements(extension)
        if _dotted(*oid) == _ALTERNATIVE_NAMES:
            if tag != _OCTETS:
                raise ValueError("the alternative names are in pieces")
            (names,) = _contents(value)
            found += [each for each in _elements(names) if each[0] & ~_CONSTRUCTED in _KINDS]
    return [_alternative(*each) for each in found]


def _alternative(tag: int, value: bytes) -> tuple[str, str]:
    text = _text(tag, value)
    if _KINDS[tag] == "IP":
        with suppress(ValueError):  # Some devices write the address as a text.
            text = str(ip_address(value))
    return _KINDS[tag], text
