"""Lists the paths that backends may take a request's path for, so that access rules judge them all.

nginx reads `/a%2F..%2Fadmin` as `/admin`, Werkzeug as `/a/../admin`, and Express as it stands. Such
a result is a *reading*. Each server applies some of a few steps in an order of its own, and a
server behind it applies more. So we keep no list of servers, but apply `_STEPS` in every order
until no new reading comes up.

Most servers also decode the escapes of punctuation, which changes no segment. `RouteSpelling`
covers that: it writes a reading as a route has written its own path.

`tests/peers/spellings` lets real servers judge both. Not covered are servers that decode twice,
ignore case, or ignore a final slash.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Self
from urllib.parse import quote_from_bytes, unquote_to_bytes

from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.paths import (
    compared_path,
    merge_slashes,
    normalised_pattern,
    plain_path,
    resolve_dot_segments,
)
from meshlb.records import dataclass

READINGS_MAX: Final = 128
"""The most readings of one path; a request with more is refused.

A URL with a `;` and an escaped slash has eight. Only a mix of dot segments and most kinds of
separator comes near the limit.
"""

READINGS_BYTES_MAX: Final = 256 << 10
"""The most bytes in all readings of one path, which bounds the work for a long one."""

LONG_PATH_READINGS_MAX: Final = 8
"""The readings that a path of any length may have, in spite of `READINGS_BYTES_MAX`."""

is_ambiguous = re.compile(rb"(?i)//|[;\\]|%(?:2[EF]|3B|5C|0A)|/\.\.?(?:/|\Z)").search
"""Finds what one of the `_STEPS` may change. A path without it has a single reading."""

has_double_dots = re.compile(rb"(?i)(?:[/\\]|%2F|%5C)(?:\.|%2E){2}(?:[/\\;]|%2F|%3B|%5C|\Z)").search
"""Finds a `..` segment in any spelling."""

_find_double_dots = re.compile(rb"/\.\.(?:/|\Z)").search
_find_single_dot = re.compile(rb"/\.(?:/|\Z)").search
_split_at_escaped_dots = re.compile(rb"%2[Ee]").split

_PUNCTUATION: Final = b"!\"$%&'()*+,:;<=>@[\\]^`{|}"
"""The characters that a path may have both plain and escaped, and that routes compare as written.
"""

_OUTSIDE: Final = b"/ "
"""A segment that no request can name, because a target has no spaces."""


class TooManyReadingsError(Exception):
    """A path is beyond `READINGS_MAX` or `READINGS_BYTES_MAX`, so it cannot be judged."""


def _resolve_as_file_name(path: bytes) -> bytes:
    """Resolve dot segments as `os.path.normpath` does, which reads `/page/.` as `/page`."""
    if not path.endswith((b"/.", b"/..")):
        return path
    return resolve_dot_segments(path).rstrip(b"/") or b"/"


def _drop_host(path: bytes) -> bytes:
    """Read `//host/admin` as `/admin`, as URL parsers such as JavaScript's `new URL` do."""
    if not path.startswith(b"//"):
        return path
    return b"/" + path.lstrip(b"/").partition(b"/")[2]


_STEPS: Final[Sequence[Callable[[bytes], bytes]]] = (
    resolve_dot_segments,
    merge_slashes,
    lambda path: path.replace(b"%2E", b"."),
    lambda path: path.replace(b"%2F", b"/"),
    lambda path: path.replace(b"%3B", b";"),
    lambda path: path.replace(b"%5C", b"\\"),
    lambda path: path.replace(b"\\", b"/"),
    partial(re.compile(rb";[^/]*").sub, b""),  # Servlet containers drop such parameters.
    # The `$` of Python's and Perl's regular expressions also matches before a final newline.
    lambda path: path.removesuffix(b"%0A"),
    _resolve_as_file_name,
    _drop_host,
)


def readings_of(path: bytes) -> list[bytes]:
    """Return the readings of `path`, with normalised escapes. Some may have `..` segments.

    Raises:
        TooManyReadingsError: there are too many.
    """
    if is_ambiguous(path) is None:
        return [normalised_pattern(path)]

    # Escaped dots stay for now, because a server may resolve only the plain ones.
    start = b"%2E".join(map(normalised_pattern, _split_at_escaped_dots(path)))
    count_max = min(READINGS_MAX, max(READINGS_BYTES_MAX // len(path), LONG_PATH_READINGS_MAX))
    found = [start if has_double_dots(start) else start.replace(b"%2E", b".")]
    known = set(found)
    for reading in found:  # The list grows meanwhile.
        for step in _STEPS:
            if (changed := step(reading)) not in known:
                known.add(changed)
                found.append(changed)
        if len(found) > count_max:
            raise TooManyReadingsError

    # A single dot leaves no folder, and APT asks for `/./Packages`, so it is always resolved.
    return [
        reading
        for reading in found
        if b"%2E" not in reading and (is_unresolved(reading) or not _find_single_dot(reading))
    ]


def is_unresolved(reading: bytes) -> bool:
    """Return whether `reading` is that of a server which takes `..` for an ordinary segment."""
    return _find_double_dots(reading) is not None


def may_leave_root(path: bytes) -> bool:
    """Return whether a `..` segment in `path` leads above its root in some reading.

    Raises:
        TooManyReadingsError: as `readings_of` does.
    """
    return has_double_dots(path) is not None and not all(
        reading.startswith(_OUTSIDE) for reading in readings_of(_OUTSIDE + path)
    )


def readings_for_login(path: bytes) -> list[bytes]:
    """Return the paths that a login service has to admit, beginning with the `plain_path`.

    The backend gets a normalised path, so only the readings of that count. A service would resolve
    `/admin/../x` itself, so it is asked about `/admin/` in place of that reading.

    Raises:
        TooManyReadingsError: as `readings_of` does.
    """
    readings = (
        reading
        for sent_path in dict.fromkeys((plain_path(path), compared_path(path)))
        for reading in readings_of(sent_path)
    )
    return list(dict.fromkeys(map(_before_double_dots, readings)))


def _before_double_dots(reading: bytes) -> bytes:
    match = _find_double_dots(reading)
    return reading if match is None else resolve_dot_segments(reading[: match.start() + 1])


@dataclass(frozen=True, slots=True)
class RouteSpelling:
    """The path of a route that has other spellings, such as `/a:b` with `/a%3Ab`.

    Attributes:
        pieces: the path around its stars. A prefix is followed by an empty piece.
        decoded_pieces: the same with all escapes decoded; in lower case if `ignores_case`.
        ignores_case: the path is a pattern.
    """

    pieces: tuple[bytes, ...]
    decoded_pieces: tuple[bytes, ...]
    ignores_case: bool

    @classmethod
    def of(cls, path: bytes, *, is_pattern: bool) -> Self | None:
        """Return the spelling of a route's normalised `path`; None if it has no other."""
        pieces = tuple(path.split(b"*")) if is_pattern else (path, b"")
        decoded = tuple(map(unquote_to_bytes, pieces))
        has_punctuation = any(byte in _PUNCTUATION for piece in decoded for byte in piece)
        if not has_punctuation and b"%2F" not in path:
            return None
        return cls(pieces, tuple(map(bytes.lower, decoded)) if is_pattern else decoded, is_pattern)

    @property
    def has_escapes(self) -> bool:
        """Whether a path without any escape can be another spelling of this one."""
        return any(b"%" in piece for piece in self.pieces)

    def respell(self, reading: bytes, decoded_reading: bytes) -> bytes | None:
        """Return `reading` in this spelling; None if it already is, or is another path."""
        if self.ignores_case:
            captures = path_patterns.wildcard_captures(self.decoded_pieces, decoded_reading)
            if captures is None or path_patterns.matches([*map(bytes.lower, self.pieces)], reading):
                return None
        else:
            prefix = self.decoded_pieces[0]
            if not decoded_reading.startswith(prefix) or reading.startswith(self.pieces[0]):
                return None
            captures = [decoded_reading[len(prefix) :]]

        safe = b"/" + _PUNCTUATION.replace(b"%", b"")
        texts = (quote_from_bytes(capture, safe).encode() for capture in (*captures, b""))
        return b"".join(piece + text for piece, text in zip(self.pieces, texts, strict=True))
