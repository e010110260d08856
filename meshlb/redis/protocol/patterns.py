"""Compiles the glob patterns of PSUBSCRIBE: `*`, `?`, `[a-c]`, `[^a]`, and a backslash to escape.

A pattern becomes a regular expression that does not backtrack before the last `*`: the text between
two `*` has a fixed length, so its first match is as good as any. For example, `a*b*c` becomes
`a(?>.*?b).*c`.
"""

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Final

_ANY: Final = b"*"
_MEANING: Final = re.compile(rb"[*?\[\\]")
"""Finds the first byte of a pattern that has a special meaning."""
_BYTES: Final = frozenset(range(256))


def compiled(pattern: bytes) -> re.Pattern[bytes]:
    """Return a regular expression whose `fullmatch` accepts the channels that `pattern` matches."""
    # Split the pattern at each `*`.
    pieces: list[list[bytes]] = [[]]
    for item in _items(pattern):
        if item == _ANY:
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
    special = _MEANING.search(pattern)
    return pattern if special is None else pattern[: special.start()]


def _items(pattern: bytes) -> Iterator[bytes]:
    """Yield `_ANY` for each `*`, and an expression that matches one byte for everything else."""
    index = 0
    while index < len(pattern):
        char = pattern[index : index + 1]
        index += 1
        if char == b"*":
            yield _ANY
        elif char == b"?":
            yield b"."
        elif char == b"[":
            allowed, index = _one_of(pattern, index)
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


def _one_of(pattern: bytes, at: int) -> tuple[list[int], int]:
    """Parse the character class `[…]` whose content starts at `at`; its `]` may be missing.

    Returns:
        The sorted byte values that it allows, and the index after it.
    """
    is_negated = pattern[at : at + 1] == b"^"
    if is_negated:
        at += 1
    allowed: set[int] = set()
    while at < len(pattern) and pattern[at : at + 1] != b"]":
        if pattern[at : at + 1] == b"\\" and at + 1 < len(pattern):
            at += 1
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            bounds = pattern[at], pattern[at + 2]
            allowed.update(range(min(bounds), max(bounds) + 1))
            at += 3
            continue
        allowed.add(pattern[at])
        at += 1
    return sorted(_BYTES - allowed if is_negated else allowed), at + 1
