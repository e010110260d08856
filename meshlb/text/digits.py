"""Parses untrusted decimal numbers strictly.

`int` alone is not enough: it accepts signs, blanks and the digits of other scripts, and raises an
error for more than 4,300 digits, even if they are leading zeros.
"""


def whole_number(text: str | bytes, *, at_least: int = 0, at_most: int) -> int | None:
    """Return the number that `text` consists of; None if it is not one, or is out of range."""
    if not (text.isascii() and text.isdigit()):
        return None
    digits = (text if isinstance(text, str) else text.decode()).lstrip("0")
    if len(digits) > len(str(at_most)):
        return None
    number = int(digits or "0")
    return number if at_least <= number <= at_most else None
