"""Compiles the glob patterns of PSUBSCRIBE: `*`, `?`, `[a-c]`, `[^a]`, and a backslash to escape.

A pattern becomes a regular expression that does not backtrack before the last `*`: the text between
two `*` has a fixed length, so its first match is as good as any. For example, `a*b*c` becomes
`a(?>.*?b).*c`.
"""

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Final

_STAR: Final = b"*"
_SPECIAL_BYTE: Final = re.compile(rb"[*?\[\\]")
"""Finds the first byte of a pattern that has a special meaning."""
_ALL_BYTES: Final = frozenset(range(256))


def compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Return a regular expression whose `fullmatch` accepts the channels that `pattern` matches."""
    # Split the pattern at each `*`.
    pieces: list[list[bytes]] = [[]]
    for item in _translate(pattern):
        if item == _STAR:
            pieces.append([])
        else:
            pieces[-1].append(item)

    first, *others = (b"".join(piece) for piece in pieces)
    if not others:
        return re.compile(first, re.DOTALL)
    *inner, last = others
    # `(?>…)` is an atomic group, which prevents the backtracking.
    between = b"".join(b"(?>.*?%b)" % piece for piece in inner if piece)
    return re.compile(first + between + b".*" + last, re.DOTALL)


def literal_prefix(pattern: bytes) -> bytes:
    """Return the part of `pattern` before its first special byte; every match begins with it."""
    special = _SPECIAL_BYTE.search(pattern)
    return pattern if special is None else pattern[: special.start()]


def _translate(pattern: bytes) -> Iterator[bytes]:
    """Yield `_STAR` for each `*`, and an expression that matches one byte for everything else."""
    index = 0
    while index < len(pattern):
        char = pattern[index : index + 1]
        index += 1
        if char == b"*":
            yield _STAR
        elif char == b"?":
            yield b"."
        elif char == b"[":
            allowed, index = _parse_class(pattern, index)
            # A regular expression cannot have an empty class; `(?!)` also matches nothing.
            yield b"[%b]" % b"".join(_ranges(allowed)) if allowed else b"(?!)"
        elif char == b"\\" and index < len(pattern):
            yield re.escape(pattern[index : index + 1])
            index += 1
        else:
            yield re.escape(char)


def _ranges(byte_values: list[int]) -> Iterator[bytes]:
    """Yield sorted byte values as ranges of a character class; a full list compiles more slowly."""
    # Consecutive values have the same difference from their index.
    for _, run in groupby(enumerate(byte_values), lambda item: item[1] - item[0]):
        consecutive = [value for _, value in run]
        yield b"\\x%02x-\\x%02x" % (consecutive[0], consecutive[-1])


def _parse_class(pattern: bytes, index: int) -> tuple[list[int], int]:
    """Parse the character class `[…]` whose content starts at `index`; its `]` may be missing.

    Returns:
        The sorted byte values that it allows, and the index after it.
    """
    is_negated = pattern[index : index + 1] == b"^"
    if is_negated:
        index += 1
    allowed: set[int] = set()
    while index < len(pattern) and pattern[index : index + 1] != b"]":
        if pattern[index : index + 1] == b"\\" and index + 1 < len(pattern):
            index += 1
        elif pattern[index + 1 : index + 2] == b"-" and index + 2 < len(pattern):
            bounds = pattern[index], pattern[index + 2]
            allowed.update(range(min(bounds), max(bounds) + 1))
            index += 3
            continue
        allowed.add(pattern[index])
        index += 1
    return sorted(_ALL_BYTES - allowed if is_negated else allowed), index + 1
