"""Lists the paths that backends may take a request's path for, so that access rules judge them all.

nginx reads `/a%2F..%2Fadmin` as `/admin`, Werkzeug as `/a/../admin`, and Express as it stands. Such
a result is a *reading*. Each server applies some of a few steps in an order of its own, and a
server behind it applies more. So we keep no list of servers, but apply `_STEPS` in every order
until no new reading comes up.

Differences that change no segment, such as letter case, are the subject of
`proxy.routing.route_spellings`. `tests/peers/spellings` lets real servers judge both.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Self

from meshlb.core.expressions import Expression
from meshlb.core.protocols.http.paths import (
    compared_path,
    merge_slashes,
    normalised_pattern,
    plain_path,
    resolve_dot_segments,
)

READINGS_MAX: Final = 128
"""The most readings of one path; a request with more is refused.

A URL with a `;` and an escaped slash has eight. Only a mix of dot segments and most kinds of
separator comes near the limit.
"""

READINGS_BYTES_MAX: Final = 256 << 10
"""The most bytes in all readings of one path, which bounds the work for a long one."""

LONG_PATH_READINGS_MAX: Final = 8
"""The readings that a path of any length may have, in spite of `READINGS_BYTES_MAX`."""

is_ambiguous = re.compile(
    rb"(?i)//|[;\\]|%(?:2[EF]|3B|5C|0A|25[\dA-F]{2}|3\d|[46][1-6])|/\.\.?(?:/|\Z)"
).search
"""Finds what one of the `_STEPS` may change. A path without it has a single reading.

An escaped hex digit counts, because it may be part of a second escape, as in `%25%36%31`.
"""

has_double_dots = re.compile(
    rb"(?i)(?:[/\\]|%(?:25)*(?:2F|5C))(?:\.|%(?:25)*2E){2}(?:[/\\;]|%(?:25)*(?:2F|3B|5C)|\Z)"
).search
"""Finds a `..` segment in any spelling, if no hex digit of an escape is itself escaped."""

_find_double_dots = re.compile(rb"/\.\.(?:/|\Z)").search
_find_single_dot = re.compile(rb"/\.(?:/|\Z)").search
_split_at_escaped_dots = re.compile(rb"%2[Ee]").split
_escaped_escape = re.compile(rb"%25(?=[0-9A-Fa-f]{2})")

_OUTSIDE: Final = b"/ "
"""A segment that no request can name, because a target has no spaces."""


class TooManyReadingsError(Exception):
    """A path is beyond `READINGS_MAX` or `READINGS_BYTES_MAX`, so it cannot be judged."""


def _normalise_escapes(path: bytes) -> bytes:
    """Normalise escapes, but keep escaped dots: a server may resolve only the plain ones."""
    normalised = b"%2E".join(map(normalised_pattern, _split_at_escaped_dots(path)))
    return normalised if has_double_dots(normalised) else normalised.replace(b"%2E", b".")


def _decode_twice(path: bytes) -> bytes:
    """Read `%2561` as `a`, as an application does that decodes what its server has decoded."""
    decoded, count = _escaped_escape.subn(b"%", path)
    return _normalise_escapes(decoded) if count else path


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
    _decode_twice,
)


def readings_of(path: bytes) -> list[bytes]:
    """Return the readings of `path`, with normalised escapes. Some may have `..` segments.

    Raises:
        TooManyReadingsError: there are too many.
    """
    if is_ambiguous(path) is None:
        return [normalised_pattern(path)]

    count_max = min(READINGS_MAX, max(READINGS_BYTES_MAX // len(path), LONG_PATH_READINGS_MAX))
    found = [_normalise_escapes(path)]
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
    return has_double_dots(normalised_pattern(path)) is not None and not all(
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


class Respelled(bytes):
    """A reading that routes take to match more than its bytes do.

    Attributes:
        matches: the regular expressions that it matches in another letter case. A path cannot be
            written as an expression has it.
        is_also_get: the request is a HEAD, which backends answer with their code for GET.
    """

    matches: Sequence[Expression]
    is_also_get: bool

    @classmethod
    def of(
        cls, reading: bytes, *, matches: Sequence[Expression] = (), is_also_get: bool = False
    ) -> Self:
        """Return `reading` with these properties, in addition to the `matches` that it has."""
        respelled = cls(reading)
        respelled.matches = (*matches, *reading.matches) if isinstance(reading, cls) else matches
        respelled.is_also_get = is_also_get
        return respelled
