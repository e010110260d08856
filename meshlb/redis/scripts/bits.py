"""The `bit` library of Lua scripts, which works on 32-bit integers as LuaBitOp does."""

from collections.abc import Callable
from functools import reduce
from operator import and_, or_, xor
from typing import Any, Final

from meshlb.redis.scripts.errors import ScriptError

BITS: Final = 32
_MASK: Final = 2**BITS - 1

_BITWISE_OPERATORS: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"band": and_,
    b"bor": or_,
    b"bxor": xor,
}
"""The functions that take any number of arguments."""

_SHIFTS: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"lshift": lambda number, by: number << by,
    b"rshift": lambda number, by: number >> by,
    b"arshift": lambda number, by: _signed(number) >> by,
    b"rol": lambda number, by: number << by | number >> (BITS - by),
    b"ror": lambda number, by: number >> by | number << (BITS - by),
}
"""The shifts and rotations, which take a number and a count of bits."""


def compute(name: bytes, *arguments: Any) -> int | bytes:
    """Return the result of the function `name` of the `bit` library.

    Raises:
        ScriptError: an argument is missing, or not a number.
    """
    try:
        first, *others = [round(float(argument)) for argument in arguments]
        number = first & _MASK
        if name in _BITWISE_OPERATORS:
            return _signed(reduce(_BITWISE_OPERATORS[name], others, number))
        if name in _SHIFTS:
            return _signed(_SHIFTS[name](number, others[0] % BITS))
    except IndexError, OverflowError, TypeError, ValueError:
        raise ScriptError(f"ERR bad argument to '{name.decode()}' (number expected)") from None

    if name == b"tohex":
        digits = others[0] if others else 8  # A negative count asks for upper case.
        text = f"{number:08x}"[-min(8, abs(digits)) :] if digits else ""
        return (text if digits > 0 else text.upper()).encode()
    if name == b"bswap":
        return _signed(int.from_bytes(number.to_bytes(4), "little"))
    return _signed(~number if name == b"bnot" else number)  # The remaining function is `tobit`.


def _signed(number: int) -> int:
    """Return the low 32 bits of `number` as a signed integer, in two's complement."""
    sign_bit = 1 << (BITS - 1)
    return ((number & _MASK) ^ sign_bit) - sign_bit
