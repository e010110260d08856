"""Recognises rewrites that only remove a prefix from the path, as most do.

A rewrite of `^/api/(.*)` to `/$1` becomes `strip_prefix = "/api"`. For others, see `expressions`.
"""

import re
from typing import Final

from meshlb.foreign_config.routing.criteria import Condition, Criterion, one_of
from meshlb.records import dataclass

ALTERNATIVES_MAX: Final = 50
"""The most alternatives in one pattern. A pattern with more becomes a note, and is left out."""

_LITERAL_TEXT: Final = r"(?:[A-Za-z0-9_~@:,;=&!%/-]|\\[./_-]|\.(?![*+?]))*"
"""Literal text in a regular expression. A `.` without a quantifier is taken for a dot."""
_PREFIX_REGEX: Final = re.compile(
    rf"\^?(?P<head>{_LITERAL_TEXT})"
    rf"(?:\((?P<plain>\?:)?(?P<either>[\w./\\-]+(?:\|[\w./\\-]+)+)\)(?P<middle>{_LITERAL_TEXT}))?"
    r"(?P<tail>[^A-Za-z0-9].*)?",
    re.ASCII | re.DOTALL,
)
"""Splits a regular expression such as `^/(api|app)/v1(.*)` into literal text (`head`), a group of
alternatives (`either`; `plain` if it does not capture), more literal text (`middle`), and the
ending (`tail`).
"""

_WHOLE_SEGMENT_ENDINGS: Final = {
    "(/|$)": 0,
    "(?:/|$)": 0,
    "($|/)": 0,
    "(/.*)": 1,
    "(/|$)(.*)": 2,
    "($|/)(.*)": 2,
    "(?:/|$)(.*)": 1,
    "(/)(.*)": 2,
    "(/.*)?$": 1,
    "(?:/.*)?$": 0,
}
"""The endings that mean "this path and everything below it", as in `/api(/|$)(.*)`. Each has the
number of its group that captures the rest of the path, or 0 if there is no such group.
"""

_MID_SEGMENT_ENDINGS: Final = {
    "": 0,
    ".*": 0,
    ".+": 0,
    "(.*)": 1,
    "(.+)": 1,
    "(/.*)?": 1,
    "(/)?(.*)": 2,
    "(/?)(.*)": 2,
}
"""Like `_WHOLE_SEGMENT_ENDINGS`, for endings that let the prefix stop mid-segment, as in
`/api(.*)`.
"""

_OPTIONAL_CHARACTER_ENDINGS: Final = {"*": 0, "?": 0, "?.*": 0, "?(.*)": 1}
"""Like `_WHOLE_SEGMENT_ENDINGS`, for endings that make the last character optional, as in
`/api/?(.*)`.
"""


@dataclass(frozen=True, slots=True)
class Prefix:
    """A path prefix, or an exact path, that was found in a regular expression.

    Attributes:
        rest_group: the number of the group that captures the rest of the path; 0 if there is none.
        may_end_mid_segment: whether the prefix `/api` also matches `/apix`.
    """

    path: str
    is_exact: bool = False
    rest_group: int = 0
    may_end_mid_segment: bool = False


def prefixes_of(pattern: str) -> list[Prefix]:
    """Return the paths that a regular expression matches; empty if prefixes cannot express it."""
    match = _PREFIX_REGEX.fullmatch(pattern)
    if match is None:
        return []
    tail = match["tail"] or ""
    if tail not in _WHOLE_SEGMENT_ENDINGS and tail.endswith(("*$", "*)$", "+$", "+)$")):
        tail = tail[:-1]  # A `$` makes no difference after `.*`.
    alternatives = match["either"].split("|") if match["either"] else [""]
    paths = [
        _unescape(match["head"] + alternative + (match["middle"] or ""))
        for alternative in alternatives
    ]
    if len(paths) > ALTERNATIVES_MAX or not all(path.startswith("/") for path in paths if path):
        return []

    if tail in ("$", "?$"):
        # With `?$`, as in `/api/?$`, each path also matches without its last character.
        exact_paths = (
            paths if tail == "$" else [variant for path in paths for variant in (path[:-1], path)]
        )
        return [Prefix(path or "/", is_exact=True) for path in dict.fromkeys(exact_paths)]

    endings = next(
        (
            table
            for table in (_WHOLE_SEGMENT_ENDINGS, _MID_SEGMENT_ENDINGS, _OPTIONAL_CHARACTER_ENDINGS)
            if tail in table
        ),
        None,
    )
    if endings is None:
        return []
    if endings is _OPTIONAL_CHARACTER_ENDINGS:
        paths = [path[:-1] for path in paths]
    rest_group = endings[tail]
    if rest_group and match["either"] and not match["plain"]:
        rest_group += 1  # The alternatives are a capturing group, which comes first.
    allows_mid_segment = endings is not _WHOLE_SEGMENT_ENDINGS
    return [
        Prefix(
            path or "/",
            rest_group=rest_group,
            may_end_mid_segment=allows_mid_segment and not f"/{path}".endswith("/"),
        )
        for path in paths
    ]


def prefixes_to_strip(pattern: str, target: str) -> list[tuple[Condition, str]]:
    """Return (condition, prefix to strip) pairs for a rewrite of `pattern` to `target`.

    The list is empty if the rewrite does more than strip a prefix.
    """
    pairs = [
        (_condition_of(prefix), prefix_to_strip_for_template(prefix, target))
        for prefix in prefixes_of(pattern)
    ]
    strippable = [(condition, strip) for condition, strip in pairs if strip is not None]
    return strippable if len(strippable) == len(pairs) else []


def _condition_of(prefix: Prefix) -> Condition:
    """Return the condition that a request's path matches `prefix`."""
    # A route's `/api` matches only whole segments, and `/api*` any path that begins so.
    needs_star = prefix.may_end_mid_segment or (prefix.path.endswith("/") and not prefix.is_exact)
    path = f"{prefix.path}*" if needs_star else prefix.path
    return one_of([Criterion("path", path, is_exact=prefix.is_exact)])


def prefix_to_strip(path: str, new_path: str) -> str | None:
    """Return the prefix to strip so that `path`, with all below it, is moved to `new_path`.

    The result is empty if there is nothing to strip, and None if stripping is not enough.
    """
    if path.endswith("/") and new_path and not new_path.endswith("/"):
        return None  # Replacing `/a/` with `/a` would turn `/a/b` into `/ab`.
    path = path.rstrip("/")
    new_path = new_path.rstrip("/")
    return path.removesuffix(new_path) if path.endswith(new_path) else None


def prefix_to_strip_for_template(prefix: Prefix, target: str) -> str | None:
    """Return the prefix to strip for a rewrite of `prefix` to a template such as `/$2`.

    HAProxy writes a backslash in place of the `$`. Returns None if stripping is not enough, for
    example because the template does not end with the group that has the rest of the path.
    """
    match = re.fullmatch(r"([^$\\]*)[$\\](\d)", target, re.ASCII)
    if match is None or int(match[2]) != prefix.rest_group or not prefix.rest_group:
        return None
    if prefix.may_end_mid_segment and match[1].endswith("/") and match[1] != "/":
        return None  # Replacing `/a` with `/a/` turns `/ab` into `/a/b`.
    return prefix_to_strip(prefix.path, match[1])


def _unescape(pattern: str) -> str:
    return re.sub(r"\\(.)", r"\1", pattern)
