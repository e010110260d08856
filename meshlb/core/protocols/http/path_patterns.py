"""Path patterns in which `*` stands for any characters, such as `*.php` and `*/.git/*`.

Patterns ignore case: `*.jpg` also matches `/LOGO.JPG`, which a server may read as `/logo.jpg`.
"""

from collections.abc import Sequence


def is_pattern(path: str) -> bool:
    """Return whether the path of a route has a `*` anywhere but at its end.

    A path whose only `*` is at the end is an ordinary prefix.
    """
    return "*" in path[:-1]


def pieces_of(pattern: bytes) -> list[bytes]:
    """Return the literal pieces of a pattern, in lower case: the text around its stars."""
    return pattern.lower().split(b"*")


def matches(pieces: Sequence[bytes], path: bytes) -> bool:
    """Return whether `path` matches the pattern whose literal `pieces` come from `pieces_of`."""
    return wildcard_captures(pieces, path) is not None


def wildcard_captures(pieces: Sequence[bytes], path: bytes) -> list[bytes] | None:
    """Return the parts of `path` that the stars of a pattern match, or None if it does not match.

    Each piece is searched for once, after the previous one. So the cost is linear in the length of
    the path, whatever a client sends, and each star but the last one matches as little as possible.

    Args:
        pieces: the literal pieces of the pattern, from `pieces_of`; at least two.
        path: the whole path.
    """
    lower_path = path.lower()
    first, *middle, last = pieces
    if not lower_path.startswith(first):
        return None
    matched_end = len(first)
    captures = []
    for piece in middle:
        piece_start = lower_path.find(piece, matched_end)
        if piece_start < 0:
            return None
        captures.append(path[matched_end:piece_start])
        matched_end = piece_start + len(piece)
    # The last piece must not overlap the part that is already matched.
    if len(path) - len(last) < matched_end or not lower_path.endswith(last):
        return None
    return [*captures, path[matched_end : len(path) - len(last)]]
