"""Matches and intersects path globs: `/app/*` and `*.php` have `/app/*.php` in common."""

import re
from typing import Final

from meshlb.core.protocols.http import path_patterns

STANDS_FOR_ANY: Final = "…"
"""Stands for a `*` in a sample path. No path, and so no other test, has this character."""


def sample_of(glob: str) -> str:
    """Return a path that `glob` matches but no narrower glob does: `/app/…` for `/app/*`."""
    sample = re.sub(r"\*+", STANDS_FOR_ANY, glob)
    return sample if sample.startswith("/") else f"/{sample}"  # All paths do.


def as_glob(text: str) -> str:
    """Return `text` as a glob: `/app*` would be a plain prefix, so it becomes `/app**`."""
    return f"{text}*" if text.endswith("*") and not path_patterns.is_pattern(text) else text


def takes(glob: str, path: str) -> bool:
    """Return whether `glob` matches `path`, or all paths of which `path` is the sample."""
    if "*" not in glob:
        return glob == path
    return path_patterns.matches(path_patterns.pieces_of(glob.encode()), path.encode())


def common(one: str, other: str) -> list[str]:
    """Return the patterns for what two patterns both match, in alphabetical order."""
    rests: dict[tuple[int, int], frozenset[str]] = {}
    """`rests[i, j]` has the globs for the intersection of `one[i:]` and `other[j:]`."""

    def prefixed_rests(letter: str, at: int, to: int) -> frozenset[str]:
        found = rests.get((at, to), frozenset())
        return frozenset(letter + each.lstrip("*" if letter == "*" else "") for each in found)

    for at in range(len(one), -1, -1):
        for to in range(len(other), -1, -1):
            first, second = one[at : at + 1], other[to : to + 1]
            if "*" not in (first, second):
                same = prefixed_rests(first, at + 1, to + 1) if first else frozenset([""])
                rests[at, to] = same if first == second else frozenset()
            elif first == second:
                rests[at, to] = prefixed_rests("*", at + 1, to) | prefixed_rests("*", at, to + 1)
            elif first == "*":
                rests[at, to] = prefixed_rests("", at + 1, to) | prefixed_rests(second, at, to + 1)
            else:
                rests[at, to] = prefixed_rests("", at, to + 1) | prefixed_rests(first, at + 1, to)
    return sorted({*map(as_glob, rests[0, 0])})
