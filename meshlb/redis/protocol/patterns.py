"""The patterns of PSUBSCRIBE, as Redis reads them: `*`, `?`, `[a-c]`, `[^a]`, and a backslash.

A pattern becomes a regular expression that does not backtrack before the last `*`: the text between
two `*` has a fixed length, so the first match is as good as any.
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
    """Return an expression whose `fullmatch` accepts the channels that `pattern` matches."""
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
    between = b"".join(b"(?>.*?%b)" % piece for piece in inner if piece)
    return re.compile(first + between + b".*" + last, re.DOTALL)


def literal_prefix(pattern: bytes) -> bytes:
    """Return the text with which every channel begins that `pattern` matches."""
    found = _MEANING.search(pattern)
    return pattern if found is None else pattern[: found.start()]


def _items(pattern: bytes) -> Iterator[bytes]:
    """Yield an expression for each byte that a channel must have, and `_ANY` for each `*`."""
    at = 0
    while at < len(pattern):
        char = pattern[at : at + 1]
        at += 1
        if char == b"*":
            yield _ANY
        elif char == b"?":
            yield b"."
        elif char == b"[":
            allowed, at = _one_of(pattern, at)
            yield b"[%b]" % b"".join(_ranges(allowed)) if allowed else b"(?!)"
        elif char == b"\\" and at < len(pattern):
            yield re.escape(pattern[at : at + 1])
            at += 1
        else:
            yield re.escape(char)


def _ranges(numbers: list[int]) -> Iterator[bytes]:
    """Yield sorted bytes as ranges of a regular expression: a full list compiles more slowly."""
    for _, run in groupby(enumerate(numbers), lambda item: item[1] - item[0]):
        alike = [number for _, number in run]
        yield b"\\x%02x-\\x%02x" % (alike[0], alike[-1])


def _one_of(pattern: bytes, at: int) -> tuple[list[int], int]:
    """Return the bytes that `[…]` allows, and the index behind it; its `]` may be missing."""
    is_negated = pattern[at : at + 1] == b"^"
    at += is_negated
    allowed: set[int] = set()
    while at < len(pattern) and pattern[at : at + 1] != b"]":
        if pattern[at : at + 1] == b"\\" and at + 1 < len(pattern):
            at += 1
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            ends = pattern[at], pattern[at + 2]
            allowed.update(range(min(ends), max(ends) + 1))
            at += 3
            continue
        allowed.add(pattern[at])
        at += 1
    return sorted(_BYTES - allowed if is_negated else allowed), at + 1
