"""Normalises URL paths before they are compared with routes and access rules.

A rule for `/admin` must not be bypassed by `/x/../%61dmin`, so paths (without the query) are
normalised. `plain_path` follows RFC 3986 to the letter, and `compared_path` also merges slashes.
Servers take still more paths for equal; `path_readings` lists those.
"""

import re

_has_escape_or_dot = re.compile(rb"%|/\.").search
_slashes = re.compile(rb"//+")
_percent_escape = re.compile(rb"%(?:([0-9A-Fa-f]{2})|(?=[0-9A-Fa-f]?%[0-9A-Fa-f]{2}))")
"""Matches an escape, or a stray `%` that could become one: `%%361` must not turn into `%61`."""
_is_unreserved = re.compile(rb"[A-Za-z0-9._~-]").fullmatch


def plain_path(path: bytes) -> bytes:
    """Return the shortest form of `path` (RFC 3986 6.2.2): `/%61pi/./v1/../v2` is `/api/v2`.

    Only letters, digits and `-._~` are unescaped, so an escaped slash does not separate segments.
    """
    if _has_escape_or_dot(path) is None:
        return path
    return resolve_dot_segments(_percent_escape.sub(_normalise_escape, path))


def resolve_dot_segments(path: bytes) -> bytes:
    """Remove the segments `.` and `..` from `path` (RFC 3986 5.2.4)."""
    if b"/." not in path:
        return path

    raw_segments = path.split(b"/")
    segments: list[bytes] = []
    for segment in raw_segments:
        if segment != b"..":
            if segment != b".":
                segments.append(segment)
        elif len(segments) > 1:  # The empty first item stands for the root, and stays.
            segments.pop()
    if raw_segments[-1] in (b".", b".."):
        segments.append(b"")  # `/a/b/..` is `/a/`, with a final slash.
    return b"/".join(segments) if len(segments) > 1 else b"/"


def normalised_prefix(path: bytes) -> bytes:
    """Normalise a prefix `path` that ends with `*`, and return it without the star.

    A letter stands in for the star meanwhile: `/.*` is meant to match `/.git`, so its `/.` must not
    be removed as a dot segment.
    """
    return plain_path(path[:-1] + b"x")[:-1]


def normalised_pattern(path: bytes) -> bytes:
    """Normalise the percent-escapes of a pattern, but keep its dot segments.

    Between the stars of a pattern, no segment is known to be complete.
    """
    return _percent_escape.sub(_normalise_escape, path)


def compared_path(path: bytes) -> bytes:
    """Return `path` as routes compare it: `//api//v2` is `/api/v2`, as on most servers."""
    return plain_path(merge_slashes(path))


def merge_slashes(path: bytes) -> bytes:
    """Replace several slashes in a row by one."""
    return _slashes.sub(b"/", path) if b"//" in path else path


def _normalise_escape(match: re.Match[bytes]) -> bytes:
    """Decode the escape of an unreserved character; return other escapes in upper case."""
    if match[1] is None:  # a stray `%`
        return b"%25"
    character = bytes.fromhex(match[1].decode())
    return character if _is_unreserved(character) else match[0].upper()
