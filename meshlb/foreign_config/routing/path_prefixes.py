"""Recognises rewrites that only remove a prefix from the path, as most do.

A rewrite of `^/api/(.*)` to `/$1` becomes `strip_prefix = "/api"`. For others, see `expressions`.
"""

import re
from typing import Final

from meshlb.foreign_config.routing.criteria import Condition, Criterion, one_of
from meshlb.records import dataclass

ALTERNATIVES_MAX: Final = 50
"""The most alternatives in one pattern. A pattern with more becomes a note, and is left out."""

_TEXT: Final = r"(?:[A-Za-z0-9_~@:,;=&!%/-]|\\[./_-]|\.(?![*+?]))*"
_PATTERN: Final = re.compile(
    rf"\^?(?P<head>{_TEXT})"
    rf"(?:\((?P<plain>\?:)?(?P<either>[\w./\\-]+(?:\|[\w./\\-]+)+)\)(?P<middle>{_TEXT}))?"
    r"(?P<tail>[^A-Za-z0-9].*)?",
    re.ASCII | re.DOTALL,
)

_BELOW: Final = {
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
"""Regex endings that mean "this path and below", each with the group for the rest (0: none)."""

_AFTER: Final = {
    "": 0,
    ".*": 0,
    ".+": 0,
    "(.*)": 1,
    "(.+)": 1,
    "(/.*)?": 1,
    "(/)?(.*)": 2,
    "(/?)(.*)": 2,
}
"""Like `_BELOW`, for endings that let the prefix stop mid-segment, as in `/api(.*)`."""

_OPTIONAL: Final = {"*": 0, "?": 0, "?.*": 0, "?(.*)": 1}
"""Like `_BELOW`, for endings that make the last character optional, as in `/api/?(.*)`."""


@dataclass(frozen=True, slots=True)
class Prefix:
    """A path prefix, or an exact path, that was found in a regular expression.

    `rest` numbers the group that captures the rest. With `is_beginning`, `/api` matches `/apix`.
    """

    path: str
    is_exact: bool = False
    rest: int = 0
    is_beginning: bool = False


def prefixes(pattern: str) -> list[Prefix]:
    """Return the paths that a regular expression matches; empty if prefixes cannot express it."""
    match = _PATTERN.fullmatch(pattern)
    if match is None:
        return []
    tail = match["tail"] or ""
    if tail not in _BELOW and tail.endswith(("*$", "*)$", "+$", "+)$")):
        tail = tail[:-1]  # A `$` makes no difference after `.*`.
    words = match["either"].split("|") if match["either"] else [""]
    paths = [_literal(match["head"] + word + (match["middle"] or "")) for word in words]
    if len(paths) > ALTERNATIVES_MAX or not all(path.startswith("/") for path in paths if path):
        return []
    if tail in ("$", "?$"):
        found = paths if tail == "$" else [each for path in paths for each in (path[:-1], path)]
        return [Prefix(path or "/", is_exact=True) for path in dict.fromkeys(found)]
    ends = next((each for each in (_BELOW, _AFTER, _OPTIONAL) if tail in each), None)
    if ends is None:
        return []
    if ends is _OPTIONAL:
        paths = [path[:-1] for path in paths]
    rest = ends[tail]
    rest += bool(rest and match["either"] and not match["plain"])
    within = ends is not _BELOW
    return [
        Prefix(path or "/", rest=rest, is_beginning=within and not f"/{path}".endswith("/"))
        for path in paths
    ]


def stripping(pattern: str, target: str) -> list[tuple[Condition, str]]:
    """Return (condition, prefix to strip) pairs for a rewrite; empty if it does more than strip."""
    found = [(_at(each), strip_by_groups(each, target)) for each in prefixes(pattern)]
    known = [(where, strip) for where, strip in found if strip is not None]
    return known if len(known) == len(found) else []


def _at(prefix: Prefix) -> Condition:
    is_open = prefix.is_beginning or (prefix.path.endswith("/") and not prefix.is_exact)
    path = f"{prefix.path}*" if is_open else prefix.path
    return one_of([Criterion("path", path, is_exact=prefix.is_exact)])


def strip_for(path: str, become: str) -> str | None:
    """Return the prefix to strip so that `path` and all below it turn into `become`.

    Empty if there is nothing to strip, None if stripping is not enough.
    """
    if path.endswith("/") and become and not become.endswith("/"):
        return None  # `/a/b` would become `/ab`.
    path = path.rstrip("/")
    become = become.rstrip("/")
    return path.removesuffix(become) if path.endswith(become) else None


def strip_by_groups(prefix: Prefix, target: str) -> str | None:
    """Return the prefix to strip for a template such as `/$2`; HAProxy has a backslash there."""
    match = re.fullmatch(r"([^$\\]*)[$\\](\d)", target, re.ASCII)
    if match is None or int(match[2]) != prefix.rest or not prefix.rest:
        return None
    return strip_for(prefix.path, match[1])


def _literal(pattern: str) -> str:
    return re.sub(r"\\(.)", r"\1", pattern)
