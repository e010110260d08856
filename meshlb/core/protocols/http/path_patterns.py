"""Path patterns in which `*` stands for any characters, such as `*.php` and `*/.git/*`.

Patterns ignore case: `*.jpg` also matches `/LOGO.JPG`, which a server may read as `/logo.jpg`.
"""

from collections.abc import Sequence


def is_pattern(path: str) -> bool:
    """Return whether the path of a route has a `*` anywhere but at its end."""
    return "*" in path[:-1]


def pieces_of(pattern: bytes) -> list[bytes]:
    """Return the lower-case text between the stars of a pattern."""
    return pattern.lower().split(b"*")


def matches(pieces: Sequence[bytes], path: bytes) -> bool:
    """Return whether `path` matches a pattern; see `starred`."""
    return starred(pieces, path) is not None


def starred(pieces: Sequence[bytes], path: bytes) -> list[bytes] | None:
    """Return the parts of `path` that the stars of a pattern match, or None if it does not match.

    Each piece is searched for once, after the previous one. So the cost is linear in the length of
    the path, whatever a client sends, and each star but the last one matches as little as possible.

    Args:
        pieces: see `pieces_of`; at least two.
        path: the whole path.
    """
    small = path.lower()
    first, *others, last = pieces
    if not small.startswith(first):
        return None
    end = len(first)
    found = []
    for piece in others:
        at = small.find(piece, end)
        if at < 0:
            return None
        found.append(path[end:at])
        end = at + len(piece)
    if len(path) - len(last) < end or not small.endswith(last):
        return None
    return [*found, path[end : len(path) - len(last)]]
