"""Parses Set-Cookie as browsers do, to predict which cookies they will send back.

This covers the syntax, the dates, and the reasons for which a browser drops a cookie (RFC 6265bis
5.1.1, 5.6 and 5.7). Reasons that depend on the URL that the browser requested are ignored, because
proxies in front may have rewritten it. At worst, a cookie is considered stored although no browser
sends it back.
"""

import re
from calendar import monthrange, timegm
from collections.abc import Iterable
from typing import Final

from meshlb.records import dataclass

COOKIE_BYTES_MAX: Final = 4_096
"""The limit of browsers for a cookie's name and value together; they ignore a longer cookie."""
ATTRIBUTE_BYTES_MAX: Final = 1_024
"""The limit of browsers for the value of an attribute; they ignore a longer attribute."""

_WHITESPACE: Final = b" \t"
_has_controls = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]").search
_max_age = re.compile(rb"-?[0-9]++").fullmatch

_split_date_tokens = re.compile(rb"[\t\x20-\x2f\x3b-\x40\x5b-\x60\x7b-\x7e]++").split
_time = re.compile(rb"([0-9]{1,2}):([0-9]{1,2}):([0-9]{1,2})(?![0-9])").match
_day = re.compile(rb"([0-9]{1,2})(?![0-9])").match
_month = re.compile(rb"(?i)jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec").match
_year = re.compile(rb"([0-9]{2,4})(?![0-9])").match
_MONTHS: Final = b"janfebmaraprmayjunjulaugsepoctnovdec"
_YEAR_MIN: Final = 1601

CookieIdentity = tuple[bytes, bytes, bytes, bool]


@dataclass(frozen=True, slots=True)
class SetCookie:
    """A cookie that a browser stores, or one that makes it delete an earlier one.

    Attributes:
        name: the case-sensitive name.
        value: the whole value, perhaps with quotes and whitespace.
        domain: the domain of the cookie, without a leading dot; empty for a host-only cookie.
        is_deletion: whether the cookie has expired, which also deletes an earlier one with the same
            `identity`.
        is_partitioned: whether browsers keep it apart for each top-level site (CHIPS).
        same_site: the value of SameSite in lower case; empty without one.
    """

    name: bytes
    value: bytes
    domain: bytes
    path: bytes
    is_deletion: bool
    is_partitioned: bool = False
    is_secure: bool = False
    is_http_only: bool = False
    same_site: bytes = b""

    @property
    def identity(self) -> CookieIdentity:
        """The parts that have to be equal for one cookie to replace another."""
        return self.name, self.domain, self.path, self.is_partitioned


def read_set_cookie(
    field: bytes, *, now: float | None, default_path: bytes = b""
) -> SetCookie | None:
    """Return the cookie in the value of a Set-Cookie field, or None if browsers ignore it.

    Args:
        field: the value of the field.
        now: the time in Unix seconds by the clock of the server that wrote `field`, if it is known.
        default_path: the path of a cookie without a Path, which depends on the requested address.
    """
    pair, *attributes = field.split(b";")
    name, equals, value = pair.partition(b"=")
    name = name.strip(_WHITESPACE)
    value = value.strip(_WHITESPACE)
    if not (equals and name) or len(name) + len(value) > COOKIE_BYTES_MAX or _has_controls(field):
        return None

    attributes_by_name: dict[bytes, bytes] = {}
    for attribute in attributes:
        key, _, attribute_value = attribute.partition(b"=")
        key = key.strip(_WHITESPACE).lower()
        attribute_value = attribute_value.strip(_WHITESPACE)
        if len(attribute_value) <= ATTRIBUTE_BYTES_MAX and _is_valid_attribute(
            key, attribute_value
        ):
            attributes_by_name[key] = attribute_value
    domain = attributes_by_name.get(b"domain", b"").removeprefix(b".").lower()
    path = attributes_by_name.get(b"path", b"")

    # Browsers ignore a cookie whose attributes do not meet the requirements of its name's prefix.
    prefix = name[:9].lower()
    if prefix == b"__secure-" and b"secure" not in attributes_by_name:
        return None
    if prefix.startswith(b"__host-") and (
        b"secure" not in attributes_by_name or domain or path != b"/"
    ):
        return None

    if not path.startswith(b"/"):
        path = default_path
    return SetCookie(
        name,
        value,
        domain,
        path,
        _is_expired(attributes_by_name, now),
        b"partitioned" in attributes_by_name,
        b"secure" in attributes_by_name,
        b"httponly" in attributes_by_name,
        attributes_by_name.get(b"samesite", b"").lower(),
    )


def kept_cookies(fields: Iterable[bytes], *, now: float | None) -> list[SetCookie]:
    """Return the cookies that a browser stores, given the Set-Cookie values of one response."""
    stored: dict[CookieIdentity, SetCookie] = {}
    for field in fields:
        cookie = read_set_cookie(field, now=now)
        if cookie is not None:
            stored.pop(cookie.identity, None)
            if not cookie.is_deletion:
                stored[cookie.identity] = cookie
    return list(stored.values())


def parse_cookie_date(text: bytes) -> int | None:
    """Return a date in Unix seconds, in any form and order that browsers accept, or None."""
    time = day = month = year = None
    for token in _split_date_tokens(text):
        if time is None and (match := _time(token)):
            time = match
        elif day is None and (match := _day(token)):
            day = int(match[1])
        elif month is None and (match := _month(token)):
            month = _MONTHS.index(match[0].lower()) // 3 + 1
        elif year is None and (match := _year(token)):
            year = int(match[1])
    if time is None or day is None or month is None or year is None:
        return None
    if year < 100:
        year += 1900 if year >= 70 else 2000
    hour, minute, second = map(int, time.groups())
    if year < _YEAR_MIN or hour > 23 or minute > 59 or second > 59:
        return None
    if not 1 <= day <= monthrange(year, month)[1]:
        return None
    return timegm((year, month, day, hour, minute, second))


def _is_valid_attribute(key: bytes, content: bytes) -> bool:
    """Return whether an attribute is valid, and so replaces an earlier one of its name."""
    if key == b"max-age":
        return _max_age(content) is not None
    return key != b"expires" or parse_cookie_date(content) is not None


def _is_expired(attributes: dict[bytes, bytes], now: float | None) -> bool:
    """Return whether the cookie has already expired. Max-Age takes precedence over Expires."""
    max_age = attributes.get(b"max-age")
    if max_age is not None:
        return max_age.startswith(b"-") or not max_age.strip(b"0")  # It is negative or zero.
    expires = attributes.get(b"expires")
    if expires is None or now is None:
        return False
    date = parse_cookie_date(expires)
    return date is not None and date <= now
