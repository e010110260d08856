"""Normalises URL paths before they are compared with routes and access rules.

A rule for `/admin` must not be bypassed by `/x/../%61dmin`, so paths (without the query) are
normalised. Servers differ in which paths they consider equal, so there are several forms.
`plain_path` follows RFC 3986 to the letter, `compared_path` also merges slashes, and `lenient_path`
reads a path as the most lenient servers do.
"""

import re

_has_escape_or_dot = re.compile(rb"%|/\.").search
is_ambiguous = re.compile(rb"//|;|\\|%2[Ff]|%5[Cc]").search
"""Finds what servers read in different ways: `//`, `;`, a backslash, or an escaped separator.

For such a path, `lenient_path` may differ from `compared_path`.
"""

has_dot_segment = re.compile(rb"(?i)(?:[/\\]|%2F|%5C)(?:\.|%2E){2}(?:[/\\;]|%2F|%5C|\Z)").search
"""Finds a `..` segment in any spelling. A single dot is ignored: it cannot escape from a folder,
and APT asks for `/./Packages`.
"""

_slashes = re.compile(rb"//+")
_separators = re.compile(rb"/|\\|%2F|%5C")
_percent_escape = re.compile(rb"%(?:([0-9A-Fa-f]{2})|(?=[0-9A-Fa-f]?%[0-9A-Fa-f]{2}))")
"""Matches an escape, or a stray `%` that could become one: `%%361` must not turn into `%61`."""
_is_unreserved = re.compile(rb"[A-Za-z0-9._~-]").fullmatch


def plain_path(path: bytes) -> bytes:
    """Return the shortest form of `path` (RFC 3986 6.2.2): `/%61pi/./v1/../v2` is `/api/v2`.

    Only letters, digits and `-._~` are unescaped, so an escaped slash does not separate segments.
    """
    if _has_escape_or_dot(path) is None:
        return path

    raw_segments = _percent_escape.sub(_normalise_escape, path).split(b"/")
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
    return plain_path(_slashes.sub(b"/", path) if b"//" in path else path)


def lenient_path(path: bytes) -> bytes:
    """Return `path` normalised as the most lenient backend would do it.

    Such a backend treats backslashes and escaped slashes as separators, several in a row as one,
    and drops the parameters of segments: `/x%2F..//admin;v=1` is `/admin`.
    """
    return plain_path(_normalise_separators(path))


def unresolved_interpretations(path: bytes) -> tuple[bytes, ...]:
    """Return the ways in which servers that do not resolve dot segments may read `path`.

    Starlette decodes `%2F` before it routes, so it serves `/admin%2F../x` below `/admin`.
    """
    literal = normalised_pattern(path)
    variants = [literal]
    # A route that rewrites the path sends its `compared_path`, which may still hide a dot segment
    # behind an escaped slash.
    for sent_path in (literal, compared_path(path)):
        if has_dot_segment(sent_path):
            variants.append(sent_path.replace(b"%2F", b"/"))
            variants.append(_normalise_separators(sent_path))
    return tuple(dict.fromkeys(variants))  # without duplicates, in order


def _normalise_separators(path: bytes) -> bytes:
    """Normalise separators and drop parameters like `lenient_path`, but keep dot segments."""
    unescaped = _percent_escape.sub(_normalise_escape, path)
    segments = [segment.partition(b";")[0] for segment in _separators.split(unescaped)]
    # Drop empty segments, except the last one, which stands for a final slash.
    last_segment = segments[-1:] if segments[-1] else [b""]
    return b"/".join([b"", *filter(None, segments[:-1]), *last_segment])


def path_interpretations(path: bytes) -> tuple[bytes, ...]:
    """Return all ways in which servers may read `path`, starting with its `plain_path`."""
    if is_ambiguous(path) is None:
        return (plain_path(path),)
    return tuple(
        dict.fromkeys(normalise(path) for normalise in (plain_path, compared_path, lenient_path))
    )


def _normalise_escape(match: re.Match[bytes]) -> bytes:
    """Decode the escape of an unreserved character; return other escapes in upper case."""
    if match[1] is None:  # a stray `%`
        return b"%25"
    character = bytes.fromhex(match[1].decode())
    return character if _is_unreserved(character) else match[0].upper()
