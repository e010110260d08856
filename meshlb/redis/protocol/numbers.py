"""Parses numbers and times in the arguments of commands, as Redis does.

An invalid number raises a `CommandError`. If a function has the parameter `error`, that is the text
of the exception, and so the client's reply.

Redis computes INCRBYFLOAT in the C type `long double`. To give the same digits,
`add_as_long_double` imitates that type with exact fractions.
"""

import math
import re
from decimal import Decimal, InvalidOperation
from typing import Final, NamedTuple

from meshlb.redis.keys.changes import SYNTAX_ERROR, CommandError

INTEGER_MAX: Final = 2**63 - 1
"""The largest integer in Redis, whose integers have 64 bits."""
INTEGER_MIN: Final = -(2**63)
"""The smallest integer in Redis."""

NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_POSITIVE: Final = "ERR value is out of range, must be positive"
NOT_A_FLOAT: Final = "ERR value is not a valid float"

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT: Final = re.compile(rb"[+-]?(?:\d++\.?\d*+|\.\d++)(?:[eE][+-]?\d++)?")
"""Its quantifiers are possessive, because backtracking in many digits would take minutes."""
_NOT_ZERO: Final = re.compile(rb"[+-]?[0.]*[1-9]")
"""Matches a number that has a digit other than 0 before its exponent."""
_INFINITE: Final = re.compile(rb"[+-]?inf(?:inity)?", re.IGNORECASE)

FLOAT_BYTES_MAX: Final = 5 * 1024 - 1
"""The longest text that Redis reads as a number."""

MANTISSA_BITS: Final = 64
"""The number of binary digits in the mantissa of a `long double` on x86."""
LOWEST_EXPONENT: Final = -16_382
"""The lowest binary exponent of a normal `long double`; smaller numbers have fewer digits."""
HIGHEST_EXPONENT: Final = 16_383
"""The highest binary exponent of a `long double`."""

_SMALLEST_MAGNITUDE: Final = Decimal("1.9e-4951")
"""About the smallest magnitude that a `long double` does not round to 0."""
_LARGEST_MAGNITUDE: Final = Decimal("1.1897314953572318e+4932")
"""The largest magnitude that a `long double` can hold."""

DECIMALS: Final = 17
"""The number of digits after the decimal point that Redis writes."""


def integer(text: bytes, error: str = NOT_AN_INTEGER, *, least: int = INTEGER_MIN) -> int:
    """Parse a 64-bit integer that is at least `least`; refuse blanks, a plus and leading zeros."""
    if _INTEGER.fullmatch(text) and least <= (number := int(text)) <= INTEGER_MAX:
        return number
    raise CommandError(error)


def decimal(text: bytes, error: str = NOT_A_FLOAT) -> Decimal:
    """Parse a number that may have a fraction or an exponent, or be infinite."""
    if len(text) <= FLOAT_BYTES_MAX and (_FLOAT.fullmatch(text) or _INFINITE.fullmatch(text)):
        try:
            number = Decimal(text.decode())
        except InvalidOperation:
            raise CommandError(error) from None
        # Zero and infinity are valid; any other number has to fit into a `long double`.
        if (
            not (number and number.is_finite())
            or _SMALLEST_MAGNITUDE <= number.copy_abs() <= _LARGEST_MAGNITUDE
        ):
            return number
    raise CommandError(error)


def score(text: bytes, error: str = NOT_A_FLOAT, *, is_bound: bool = False) -> float:
    """Parse a score of a sorted set, which may be infinite.

    Args:
        is_bound: whether this is a bound of a range of scores, which may also be a number that
            is too large or too small for a `double`.

    Raises:
        CommandError: the text is invalid, or a `double` cannot hold the score.
    """
    if _FLOAT.fullmatch(text):
        number = float(text)
        # `float` overflows to infinity and underflows to zero; a score must do neither.
        if is_bound or (math.isfinite(number) and (number or not _NOT_ZERO.match(text))):
            return number
    elif _INFINITE.fullmatch(text):
        return float(text)
    raise CommandError(error)


def add_as_long_double(first: Decimal, second: Decimal) -> bytes:
    """Add two numbers as `long double`, and return the text, without exponent or trailing zeros."""
    if first.is_finite() and second.is_finite():
        first_numerator, first_denominator = _round_to_long_double(*first.as_integer_ratio())
        second_numerator, second_denominator = _round_to_long_double(*second.as_integer_ratio())
        numerator, denominator = _round_to_long_double(
            first_numerator * second_denominator + second_numerator * first_denominator,
            first_denominator * second_denominator,
        )
        if numerator.bit_length() <= HIGHEST_EXPONENT + denominator.bit_length():  # No overflow.
            return _format_fraction(numerator, denominator)
    raise CommandError("ERR increment would produce NaN or Infinity")


def _round_to_long_double(numerator: int, denominator: int) -> tuple[int, int]:
    """Round a fraction to the nearest `long double`, and return its numerator and denominator."""
    # Find the binary exponent. The difference of the bit lengths may be too high by one.
    exponent = numerator.bit_length() - denominator.bit_length()
    if abs(numerator) << max(0, -exponent) < denominator << max(0, exponent):
        exponent -= 1

    fraction_bits = MANTISSA_BITS - 1 - max(exponent, LOWEST_EXPONENT)
    scale = 1 << abs(fraction_bits)
    if fraction_bits < 0:  # The number is so large that it is rounded to a multiple of `scale`.
        return _divide_rounded(numerator, denominator * scale) * scale, 1
    return _divide_rounded(numerator * scale, denominator), scale


def _divide_rounded(numerator: int, denominator: int) -> int:
    """Divide, and round to the nearest integer; round a tie to the even one."""
    quotient, remainder = divmod(numerator, denominator)
    rounds_up = 2 * remainder > denominator or (2 * remainder == denominator and quotient % 2 == 1)
    return quotient + 1 if rounds_up else quotient


def _format_fraction(numerator: int, denominator: int) -> bytes:
    """Format a fraction with at most `DECIMALS` digits after the point."""
    # Format through `Decimal`, because `str` refuses integers with very many digits.
    scaled = Decimal(_divide_rounded(abs(numerator) * 10**DECIMALS, denominator))
    digits = f"{scaled:f}".rjust(DECIMALS + 1, "0")
    text = f"{digits[:-DECIMALS]}.{digits[-DECIMALS:]}".rstrip("0").rstrip(".")
    return f"-{text}".encode() if numerator < 0 and text != "0" else text.encode()


class Expiry(NamedTuple):
    """The expiry of a key, as a command specifies it.

    Attributes:
        amount: the number in the command, in units of `unit_ms`.
        is_absolute: whether that is a Unix time; otherwise it counts from now.
        command: the name of the command, for error messages.
    """

    amount: int
    unit_ms: int
    is_absolute: bool
    command: str

    def at_ms(self, now_ms: int) -> int:
        """Return the expiry as Unix time in milliseconds.

        Any time up to the start of 1970 gives 1, because 0 would mean that the key never expires.
        """
        expires_at_ms = self.amount * self.unit_ms + (0 if self.is_absolute else now_ms)
        if not INTEGER_MIN <= self.amount * self.unit_ms <= expires_at_ms <= INTEGER_MAX:
            raise CommandError(f"ERR invalid expire time in '{self.command}' command")
        return max(1, expires_at_ms)


_EXPIRY_OPTIONS: Final = {
    b"EX": (1_000, False),
    b"PX": (1, False),
    b"EXAT": (1_000, True),
    b"PXAT": (1, True),
}
"""For each option, its unit in milliseconds, and whether it gives an absolute time."""


def expiry_option(option: bytes, amount: bytes, command: str) -> Expiry:
    """Parse an option such as `EX 10`."""
    if option.upper() not in _EXPIRY_OPTIONS:
        raise CommandError(SYNTAX_ERROR)
    number = integer(amount)
    if number <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    return Expiry(number, *_EXPIRY_OPTIONS[option.upper()], command)
