"""Matches and intersects path globs: `/app/*` and `*.php` have `/app/*.php` in common."""

import re
from typing import Final

from meshlb.core.protocols.http import path_patterns

WILDCARD_SAMPLE: Final = "…"
"""The character that replaces a `*` in a sample path. No path has it, so only a `*` matches it."""


def sample_of(glob: str) -> str:
    """Return a path that `glob` matches but no narrower glob does: `/app/…` for `/app/*`."""
    sample = re.sub(r"\*+", WILDCARD_SAMPLE, glob)
    return sample if sample.startswith("/") else f"/{sample}"  # Every path begins with a slash.


def as_glob(text: str) -> str:
    """Return `text` as a glob: a route reads `/app*` as a plain prefix, so it becomes `/app**`."""
    return f"{text}*" if text.endswith("*") and not path_patterns.is_pattern(text) else text


def matches(glob: str, path: str) -> bool:
    """Return whether `glob` matches `path`, which may be a sample from `sample_of`."""
    if "*" not in glob:
        return glob == path
    return path_patterns.matches(path_patterns.pieces_of(glob.encode()), path.encode())


def intersect(one: str, other: str) -> list[str]:
    """Return the globs for the paths that two globs both match, in alphabetical order."""
    # Dynamic programming from the ends of the globs: `table[i, j]` has the globs for the
    # intersection of `one[i:]` and `other[j:]`.
    table: dict[tuple[int, int], frozenset[str]] = {}

    def prepend(character: str, i: int, j: int) -> frozenset[str]:
        """Return the globs of `table[i, j]` with `character` in front; two stars become one."""
        suffixes = table.get((i, j), frozenset())
        return frozenset(
            character + suffix.lstrip("*" if character == "*" else "") for suffix in suffixes
        )

    for i in range(len(one), -1, -1):
        for j in range(len(other), -1, -1):
            first = one[i : i + 1]  # Empty at the end of the glob.
            second = other[j : j + 1]
            if "*" not in (first, second):
                # Literal characters have to be equal, or both globs have to end here.
                if_equal = prepend(first, i + 1, j + 1) if first else frozenset([""])
                table[i, j] = if_equal if first == second else frozenset()
            elif first == second:
                # Both stars match the same text, until either of them ends.
                table[i, j] = prepend("*", i + 1, j) | prepend("*", i, j + 1)
            elif first == "*":
                # The star ends here, or it also matches the other glob's character.
                table[i, j] = prepend("", i + 1, j) | prepend(second, i, j + 1)
            else:
                table[i, j] = prepend("", i, j + 1) | prepend(first, i + 1, j)
    return sorted({*map(as_glob, table[0, 0])})
