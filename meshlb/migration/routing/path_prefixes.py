r"""Recognises rewrites that only remove a prefix from the path, as most do.

A rewrite of `^/api/(.*)` to `/$1` becomes `strip_prefix = "/api"`. A pattern is recognised only if
it is in this grammar, in which everything has one meaning:

    pattern = ["^"] literal ["(" ["?:"] literal {"|" literal} ")" literal] ending ["$"]
    literal = {letter | digit | one of "/_~@:,;=&!-" | "\." | "\/" | "\_" | "\-"}

The endings are listed in `_ENDINGS`. Any other pattern stays a regular expression (`expressions`).
"""

import re
from itertools import permutations
from typing import Final

from meshlb.migration.routing.criteria import Condition, Criterion, one_of
from meshlb.records import dataclass

ALTERNATIVES_MAX: Final = 50
"""The most alternatives that become prefixes. A pattern with more stays a regular expression."""

_ENDINGS: Final = {
    "(.*)": ("*", 1, True),
    "(/.*)": ("/*", 1, True),
    "(/.*)?$": ("", 1, True),
    "/?(.*)": ("*", 1, False),
    "(/?)(.*)": ("*", 2, False),
    "(/)?(.*)": ("*", 2, False),
    "(/)(.*)": ("/*", 2, False),
    "(/|$)(.*)": ("", 2, False),
    "($|/)(.*)": ("", 2, False),
    "(?:/|$)(.*)": ("", 1, False),
}
"""For each ending: what it adds to the `path` of a route (`/api` matches only whole segments, and
`/api*` any path that begins so), the number of its last group, and whether that group captures all
that follows the literal text.
"""

_LITERAL: Final = r"(?:[\w/~@:,;=&!-]|\\[./_-])*?"
_PATTERN: Final = re.compile(
    rf"\^?(?P<head>{_LITERAL})"
    rf"(?:\((?P<plain>\?:)?(?P<either>{_LITERAL}(?:\|{_LITERAL})+)\)(?P<middle>{_LITERAL}))?"
    rf"(?P<ending>{'|'.join(map(re.escape, _ENDINGS))})\$?",
    re.ASCII,
)
_is_normalised: Final = re.compile(r"(?:/(?!\.\.?(?:/|$))[^/]+)*/?").fullmatch
"""Matches a path without `//` and dot segments, which routes never see."""


@dataclass(frozen=True, slots=True)
class Prefix:
    """One literal beginning of the paths that a pattern matches.

    Attributes:
        text: the literal text.
        route_path: the `path` of a route that matches the same paths.
        rest_group: the number of the group that captures the rest of the path.
        captures_all: whether that group has all that follows `text`; otherwise it may lack a slash.
    """

    text: str
    route_path: str
    rest_group: int
    captures_all: bool


def prefixes_of(pattern: str) -> list[Prefix]:
    """Return the prefixes that a pattern matches; empty if it is not in the grammar."""
    match = _PATTERN.fullmatch(pattern)
    if match is None:
        return []
    suffix, rest_group, captures_all = _ENDINGS[match["ending"]]
    if match["either"] and not match["plain"]:
        rest_group += 1  # The alternatives are a capturing group, which comes first.
    texts = [
        f"{match['head']}{alternative}{match['middle'] or ''}".replace("\\", "")
        for alternative in (match["either"] or "").split("|")
    ]
    is_exact = (
        len(texts) <= ALTERNATIVES_MAX
        and all(_is_normalised(text if suffix == "*" else f"{text}/") for text in texts)
        # Where two alternatives match, the result would depend on their order.
        and not any(
            (one + suffix.rstrip("*")).startswith(other + ("" if suffix == "*" else "/"))
            for one, other in permutations(texts, 2)
        )
    )
    if not is_exact:
        return []
    return [
        Prefix(text, (text or "/") + (suffix if text else "*"), rest_group, captures_all)
        for text in texts
    ]


def prefixes_to_strip(pattern: str, target: str) -> list[tuple[Condition, str]]:
    r"""Return (condition, prefix to strip) pairs for a rewrite of `pattern` to `target`.

    `target` is a template such as `/$2`, or HAProxy's `/\2`. The list is empty if the rewrite does
    more than strip a prefix. The new path always begins with exactly one slash.
    """
    template = re.fullmatch(r"(/[^$\\]*|)[$\\](\d)", target, re.ASCII)
    pairs = []
    for prefix in prefixes_of(pattern):
        if template is None or int(template[2]) != prefix.rest_group:
            return []
        if template[1] in ("", "/"):
            strip = prefix.text.rstrip("/")
        elif prefix.captures_all and prefix.text.endswith(template[1]):
            strip = prefix.text.removesuffix(template[1])
        else:
            return []
        pairs.append((one_of([Criterion("path", prefix.route_path)]), strip))
    return pairs


def prefix_to_strip(path: str, new_path: str) -> str | None:
    """Return the prefix to strip so that `path`, with all below it, is moved to `new_path`.

    The result is empty if there is nothing to strip, and None if stripping is not enough.
    """
    if path.endswith("/") and new_path and not new_path.endswith("/"):
        return None  # Replacing `/a/` with `/a` would turn `/a/b` into `/ab`.
    path = path.rstrip("/")
    new_path = new_path.rstrip("/")
    return path.removesuffix(new_path) if path.endswith(new_path) else None
