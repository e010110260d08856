"""Parses numbers and times in the arguments of commands, as Redis does.

An invalid number raises a `CommandError`, with `error` as its text if that is an argument.
"""

import math
import re
from decimal import Decimal, InvalidOperation
from typing import Final, NamedTuple

from meshlb.redis.keys.changes import SYNTAX, CommandError

INTEGER_MAX: Final = 2**63 - 1
INTEGER_MIN: Final = -(2**63)
"""Range of an integer in Redis, which has 64 bits."""

NO_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_POSITIVE: Final = "ERR value is out of range, must be positive"
NO_FLOAT: Final = "ERR value is not a valid float"

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT: Final = re.compile(rb"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?")
_NOT_ZERO: Final = re.compile(rb"[+-]?[0.]*[1-9]")
_INFINITE: Final = re.compile(rb"[+-]?inf(?:inity)?", re.IGNORECASE)

FLOAT_BYTES_MAX: Final = 5 * 1024 - 1
"""The longest text that Redis reads as a number."""

PRECISION: Final = 64
LOWEST_POWER: Final = -16_382
HIGHEST_POWER: Final = 16_383
"""Range of `long double`, in which Redis computes: it has this many binary digits on x86.

The first digit stands for a power of two between these limits; smaller numbers have fewer digits.
"""

_LEAST: Final = Decimal("1.9e-4951")
_MOST: Final = Decimal("1.1897314953572318e+4932")
"""Smallest and largest magnitude of a valid number; `long double` cannot hold others."""

DECIMALS: Final = 17
"""Digits behind the point that Redis writes."""


def integer(text: bytes, error: str = NO_INTEGER, *, least: int = INTEGER_MIN) -> int:
    """Parse a 64-bit integer of at least `least`, without blanks, a plus or leading zeros."""
    if _INTEGER.fullmatch(text) and least <= (number := int(text)) <= INTEGER_MAX:
        return number
    raise CommandError(error)


def decimal(text: bytes, error: str = NO_FLOAT) -> Decimal:
    """Parse a number that may have a fraction or an exponent, or be infinite."""
    if len(text) <= FLOAT_BYTES_MAX and (_FLOAT.fullmatch(text) or _INFINITE.fullmatch(text)):
        try:
            number = Decimal(text.decode())
        except InvalidOperation:
            raise CommandError(error) from None
        if not (number and number.is_finite()) or _LEAST <= abs(number) <= _MOST:
            return number
    raise CommandError(error)


def score(text: bytes, error: str = NO_FLOAT, *, is_bound: bool = False) -> float:
    """Parse a score of a sorted set, which may be infinite, or the bound of a range of scores.

    Raises:
        CommandError: the text is invalid, or a `double` cannot hold the number. A bound may be
            greater than any number.
    """
    if _FLOAT.fullmatch(text):
        number = float(text)
        if is_bound or (math.isfinite(number) and (number or not _NOT_ZERO.match(text))):
            return number
    elif _INFINITE.fullmatch(text):
        return float(text)
    raise CommandError(error)


def summed(one: Decimal, other: Decimal) -> bytes:
    """Return the sum as text, without an exponent or unnecessary zeros."""
    if one.is_finite() and other.is_finite():
        number, parts = _nearest(*one.as_integer_ratio())
        more, its_parts = _nearest(*other.as_integer_ratio())
        total, parts = _nearest(number * its_parts + more * parts, parts * its_parts)
        if total.bit_length() <= HIGHEST_POWER + parts.bit_length():
            return _text_of(total, parts)
    raise CommandError("ERR increment would produce NaN or Infinity")


def _nearest(number: int, parts: int) -> tuple[int, int]:
    """Round a fraction to the nearest `long double`, and return it as a fraction."""
    power = number.bit_length() - parts.bit_length()
    if abs(number) << max(0, -power) < parts << max(0, power):
        power -= 1
    digits = PRECISION - 1 - max(power, LOWEST_POWER)  # The digits behind the point.
    unit = 1 << abs(digits)
    if digits < 0:
        return _divided(number, parts * unit) * unit, 1
    return _divided(number * unit, parts), unit


def _divided(number: int, parts: int) -> int:
    """Divide, and round to the nearest integer; round a tie to the even one."""
    whole, rest = divmod(number, parts)
    return whole + (2 * rest > parts or (2 * rest == parts and whole % 2))


def _text_of(number: int, parts: int) -> bytes:
    scaled = Decimal(_divided(abs(number) * 10**DECIMALS, parts))  # `str(int)` has a length limit.
    digits = f"{scaled:f}".rjust(DECIMALS + 1, "0")
    text = f"{digits[:-DECIMALS]}.{digits[-DECIMALS:]}".rstrip("0").rstrip(".")
    return f"-{text}".encode() if number < 0 and text != "0" else text.encode()


class Expiry(NamedTuple):
    """The expiry of a key, as a command specifies it."""

    amount: int
    unit_ms: int
    is_absolute: bool
    command: str

    @property
    def is_ahead(self) -> bool:
        """Whether the expiry is certainly later than now."""
        return self.amount > 0 and not self.is_absolute

    def at_ms(self, now_ms: int) -> int:
        """Return the expiry as wall-clock time; 1 for any time before 1970."""
        at = self.amount * self.unit_ms + (0 if self.is_absolute else now_ms)
        if not INTEGER_MIN <= self.amount * self.unit_ms <= at <= INTEGER_MAX:
            raise CommandError(f"ERR invalid expire time in '{self.command}' command")
        return max(1, at)


_EXPIRY_WORDS: Final = {
    b"EX": (1_000, False),
    b"PX": (1, False),
    b"EXAT": (1_000, True),
    b"PXAT": (1, True),
}


def expiry_option(word: bytes, amount: bytes, command: str) -> Expiry:
    """Parse an option such as `EX 10`."""
    if word.upper() not in _EXPIRY_WORDS:
        raise CommandError(SYNTAX)
    number = integer(amount)
    if number <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return Expiry(number, *_EXPIRY_WORDS[word.upper()], command)
