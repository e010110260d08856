"""Normalises and checks the patterns by which a route's `certificate` matches client certificates.

A pattern is compared with one field of `ClientIdentity`, which holds a certificate's subject,
serial number and so on as strings; `name` says which field. A fingerprint may be pasted as
`SHA256:AB:CD:...`, while that field has only the digits. A pattern that can never match is an
error: a route that denies it would let everybody pass.
"""

import re
from contextlib import suppress
from ipaddress import IPv6Address
from typing import Final
from urllib.parse import quote

from meshlb.core.protocols.tls.client_identity import (
    ATTRIBUTE_NAMES,
    SAFE_IN_ALT_NAMES,
    attribute_text,
)

_FINGERPRINT_DIGITS: Final = {"fingerprint": 64, "sha1": 40}
"""The number of hexadecimal digits in each kind of fingerprint."""

_OIDS_BY_OPENSSL_NAME: Final = {
    "generationqualifier": "2.5.4.44",
    "houseidentifier": "2.5.4.51",
    "initials": "2.5.4.43",
    "jurisdictionc": "1.3.6.1.4.1.311.60.2.1.3",
    "jurisdictionl": "1.3.6.1.4.1.311.60.2.1.1",
    "jurisdictionst": "1.3.6.1.4.1.311.60.2.1.2",
    "mail": "0.9.2342.19200300.100.1.3",
    "name": "2.5.4.41",
    "postofficebox": "2.5.4.18",
    "role": "2.5.4.72",
    "telephonenumber": "2.5.4.20",
    "unstructuredaddress": "1.2.840.113549.1.9.8",
    "unstructuredname": "1.2.840.113549.1.9.2",
    "x500uniqueidentifier": "2.5.4.45",
}
"""The attributes that OpenSSL prints by name and `ClientIdentity` by number, in lower case."""

_KNOWN_ATTRIBUTES: Final = {*_OIDS_BY_OPENSSL_NAME, *map(str.lower, ATTRIBUTE_NAMES.values())}

_rdn = re.compile(r"(?:\\.?|[^\\,])+")
_attribute = re.compile(r"(?:\\.?|[^\\,+])+")
"""These match the parts of a name between unescaped commas, and between unescaped plus signs."""
_dumped_string = re.compile(r"(?i)#(?:0C|13|16)[0-7][0-9A-F]((?:[0-9A-F]{2})*)").fullmatch
"""Matches a DER string in hexadecimal, as OpenSSL prints the value of an unknown attribute."""
_around_digits = re.compile(r"(?i)\A(?:[\w -]+=|sha-?(?:1|256):)? *(?:0x)?|[: ]|(?<=\w)-")
"""Matches what tools print around hexadecimal digits: a label, `0x`, and separators."""
_not_ascii = re.compile(r"[^ -~]+")
_escapes_or_backslash = re.compile(
    r"(?i)((?:\\[89a-f][0-9a-f]){2,}|\\(?:[01][0-9a-f]|20|5c|7f)"
    r"|\\[0-9a-f]{0,2}(?=\*)|(?<=\*)\\[89ab][0-9a-f])|\\"  # A star may hide part of an escape.
)
"""Matches a hexadecimal escape that is to be kept, as group 1, or else a literal backslash."""
_is_in_other_form = re.compile(
    r"(?i)\A(?:/|subject=|issuer=|[^=*]*\Z)|(?<!\\), \w+ ?=|(?:\A|[,*])(?:CN|OU?|C) = "
    r"|(?:\A|(?<!\\),)(?:E|S|email)="
).search
"""Finds signs of a name that is not in the form of RFC 4514, such as `/CN=ann` or `CN = ann`."""
_is_alternative_name = re.compile(r"(?i)(?:DNS|IP|email|URI):|[a-z]*\*").match


def normalise_certificate_pattern(name: str, pattern: str) -> str:
    """Return `pattern` spelt as `ClientIdentity` spells the field `name`, such as "serial"."""
    if name in _FINGERPRINT_DIGITS or name == "serial":
        digits = _around_digits.sub("", pattern)
        if name == "serial" and digits.isalnum():
            # A serial number has an even number of digits, and no further leading zeros.
            digits = digits.lstrip("0") or "0"
            return "0" * (len(digits) % 2) + digits
        return digits

    # Alternative names are percent-encoded; other fields have a backslash and two digits for each
    # byte that is not printable ASCII.
    if name == "names":
        # Spaces stay, so that `pattern_correction` finds them.
        encoded = quote(pattern, safe=SAFE_IN_ALT_NAMES + "%, ")
        return re.sub(r"(?i)(?<=\bIP:)[0-9a-f:]+(?=,|\Z)", _shortened_ipv6, encoded)
    if name == "common_name":  # Escape a literal backslash, as in `CORP\ann`.
        pattern = _escapes_or_backslash.sub(lambda match: match[1] or r"\5C", pattern)
    return _not_ascii.sub(lambda match: quote(match[0]).replace("%", "\\"), pattern)


def _shortened_ipv6(match: re.Match[str]) -> str:
    with suppress(ValueError):
        return str(IPv6Address(match[0]))
    return match[0]


def certificate_pattern_spellings(name: str, pattern: str) -> list[str]:
    """Return the normalised patterns of which the field `name` has to match one.

    A subject or an issuer may be written as `ClientIdentity` has it, or as OpenSSL prints it.
    """
    spellings = [pattern]
    if name in ("subject", "issuer"):
        converted = _rdn.sub(_rdn_from_openssl, pattern)
        spellings.append(re.sub(r"\\ \Z", r"\\20", converted))
    return list(dict.fromkeys(normalise_certificate_pattern(name, text) for text in spellings))


def _rdn_from_openssl(rdn: re.Match[str]) -> str:
    """Convert a relative distinguished name from OpenSSL's spelling to that of `ClientIdentity`."""
    attributes = _attribute.findall(rdn[0])
    if "+".join(attributes) != rdn[0] or not all("=" in text for text in attributes):
        return rdn[0]  # Only whole attributes can be converted.
    converted = []
    for text in reversed(attributes):  # OpenSSL prints those of one RDN in reverse order.
        key, _, value = text.partition("=")
        bare_key = key.lstrip("*")
        key = key.removesuffix(bare_key) + _OIDS_BY_OPENSSL_NAME.get(bare_key.lower(), bare_key)
        if dump := _dumped_string(value):
            decoded = bytes.fromhex(dump[1]).decode(errors="replace")
            if "*" not in decoded:  # A star would become a wildcard.
                value = attribute_text((key, decoded)).partition("=")[2]
        converted.append(f"{key}={value}")
    return "+".join(converted)


def pattern_correction(name: str, pattern: str) -> str:
    """Return a description of what to write instead of a pattern that cannot match, or ""."""
    text = normalise_certificate_pattern(name, pattern)
    is_hex = re.fullmatch(r"-?[0-9A-Fa-f*]+", text)
    if name in _FINGERPRINT_DIGITS and not (
        is_hex and ("*" in text or len(text) == _FINGERPRINT_DIGITS[name])
    ):
        return "64 hexadecimal digits for `fingerprint` (SHA-256), or 40 for `sha1`"
    if name == "serial" and not is_hex:
        return "hexadecimal digits"
    if name == "verify" and "*" not in text and text.upper() not in ("SUCCESS", "NONE"):
        return '"SUCCESS" or "NONE", because an invalid certificate ends the handshake'
    if name in ("subject", "issuer") and _is_in_other_form(text):
        return f'a name like "CN=ann,O=Shop", from `openssl x509 -{name} -nameopt RFC2253`'
    if name in ("subject", "issuer"):
        for key in (part.partition("=")[0] for part in _attribute.findall(text) if "=" in part):
            if key.isalpha() and key.lower() not in _KNOWN_ATTRIBUTES:
                return f'a short name such as "CN", or a number such as "2.5.4.3", for "{key}"'
    if name == "common_name" and (not text or text.upper().startswith(("CN=", "/CN="))):
        return 'the name alone, such as "ann"'
    if name == "names" and (
        " " in text or not _is_alternative_name(text) or re.search(r"(?i)DNS:[^,]*[^ -~]", pattern)
    ):
        return 'names like "DNS:a.example,IP:10.0.0.1", without spaces and with hosts in ASCII'
    return ""


def regex_correction(name: str, expression: str) -> str:
    """Like `pattern_correction`, for a regular expression, which is not normalised."""
    if not expression.isascii():
        escaped = "%C3%B6" if name == "names" else r"\\C3\\B6"
        return f"only ASCII, with the bytes of other characters escaped: {escaped} for ö"
    if name in _FINGERPRINT_DIGITS or name == "serial":
        wrong_case_digit, case = ("[a-f]", "upper") if name == "serial" else ("[A-F]", "lower")
        # Look only at literal text: remove escapes, character classes and the openings of groups.
        literal = re.sub(r"\\.|\[.*?\]+|\(\?P?<\w+>|\(\?\w*:", "", expression)
        if ":" in literal or ("(?i" not in expression and re.search(wrong_case_digit, literal)):
            return f"hexadecimal digits in {case} case, without colons"
    return ""
