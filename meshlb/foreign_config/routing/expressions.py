"""Converts the regular expressions of other proxies into conditions and rewrites of routes.

Those proxies use PCRE, and meshlb uses RE2, which has no lookahead. Forms with an exact translation
are converted: `^/api/(?!public)` becomes "`^/api/`, unless `^/api/public`".
"""

import re
from typing import Final

from meshlb.core.expressions import ExpressionError, expression_of, path_expression_of
from meshlb.foreign_config.draft import Options, fits
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    Condition,
    Criterion,
    all_of,
    negated,
    one_of,
)
from meshlb.records import dataclass

WORDS_BYTES_MAX: Final = 200
"""The longest word list in a `(?!a|b)` that is expanded for RE2. A longer one becomes a note."""

_EVERY_PATH: Final = re.compile(r"\^?/?|\^?/?(?:\.\*|\(\.\*\))\$?")
_LETTER: Final = r"(?:[\w/~-]|\\[./_-])"
_LOOKAHEAD: Final = re.compile(
    r"(?P<before>(?:\\.|[^\\(|])*)\(\?!(?P<excluded>(?:\\.|[^\\()]|\([^()]*\))*)\)(?P<after>.*)"
)
_is_fixed_beginning = re.compile(rf"\^{_LETTER}*", re.ASCII).fullmatch
_are_words = re.compile(rf"{_LETTER}+(?:\|{_LETTER}+)*", re.ASCII).fullmatch
_GROUP: Final = re.compile(r"\$(?:([1-9])|\{([1-9])\})")
_OPTIONAL_PORT: Final = re.compile(r"\((?:\?:)?:(?:[^()]|\(\[0-9\]\))*\)\?|\(\?:|\[[^]]*\]")


@dataclass(frozen=True, slots=True)
class PathExpression:
    """An expression for paths.

    Attributes:
        text: the `path_regex`, with the same groups as the original.
        where: the condition that the original matches.
    """

    text: str
    where: Condition

    def filled(self, template: str) -> str:
        """Return `template` with `{1}` for `$1`, and nothing for a group that does not exist."""
        groups = path_expression_of(self.text).groups

        def placeholder(found: re.Match[str]) -> str:
            number = int(found[1] or found[2])
            return f"{{{number}}}" if number <= groups else ""

        return _GROUP.sub(placeholder, template)

    def with_groups(self, options: Options) -> Options:
        """Return `options` of a route, with the expression if they refer to its groups."""
        text = options.get("rewrite") or options.get("redirect") or ""
        return {**options, "path_regex": self.text} if re.search(r"\{\d\}", text) else options

    def rewrite_to(self, template: str) -> Options | None:
        """Return the options that rewrite paths to `template`; None if a route cannot."""
        path = self.filled(template)
        is_good = "$" not in path and fits("listener.*.routes.*.rewrite", path)
        return self.with_groups({"rewrite": path}) if is_good else None


def path_expression(text: str, *, ignores_case: bool = False) -> PathExpression | None:
    """Return an expression of PCRE for paths; None if RE2 cannot express it."""
    if text.startswith("(?i)"):
        text = text.removeprefix("(?i)")
        ignores_case = True
    if _EVERY_PATH.fullmatch(text):
        return PathExpression(text or "^", ALWAYS)
    text, excluded = _without_lookahead(text)
    tests = [_flagged(each, ignores_case=ignores_case) for each in (text, *excluded)]
    if not all(fits("listener.*.routes.*.path_regex", each) for each in tests):
        return None
    taken, *others = (one_of([Criterion("path_regex", each)]) for each in tests)
    return PathExpression(tests[0], all_of([taken, *map(negated, others)]))


def paths_of(text: str, *, ignores_case: bool = False) -> Condition | None:
    """Return the condition that an expression matches a path; None if RE2 cannot express it."""
    found = path_expression(text, ignores_case=ignores_case)
    return None if found is None else found.where


def hosts_of(text: str) -> Condition | None:
    """Return the condition that an expression matches a host; None also if it needs a port."""
    if not fits("listener.*.routes.*.host_regex", text) or ":" in _OPTIONAL_PORT.sub("", text):
        return None
    return one_of([Criterion("host_regex", text)])


def values_of(option: str, name: str, text: str, *, ignores_case: bool) -> Condition | None:
    """Return the condition that an expression matches a `header`, a `cookie` or a `query` value."""
    text = _flagged(text, ignores_case=ignores_case)
    if option == "query" and "%" in text:
        return None  # Routes match the decoded value.
    if not fits(f"listener.*.routes.*.{option}_regex", {name: text}):
        return None
    return one_of([Criterion(f"{option}_regex", text, name)])


def is_found(text: str, value: str, *, ignores_case: bool = False) -> bool:
    """Return whether an expression matches a known `value`.

    Raises:
        ExpressionError: RE2 cannot express it.
    """
    expression = expression_of(_flagged(text, ignores_case=ignores_case))
    return expression.matches(value.encode(errors="replace"))


def _flagged(text: str, *, ignores_case: bool) -> str:
    return f"(?i){text}" if ignores_case else text


def _without_lookahead(text: str) -> tuple[str, list[str]]:
    """Split an expression with one `(?!…)` into (expression without it, excluded expressions).

    An expression for which that would change the meaning is returned as it is.
    """
    found = _LOOKAHEAD.fullmatch(text)
    if found is None:
        return text, []
    before, excluded, after = found.group("before", "excluded", "after")
    if "|" in re.sub(r"\\.|\([^()]*\)", "", after) or after.startswith(("?", "*", "+", "{")):
        return text, []
    if _is_fixed_beginning(before):
        try:
            groups = "()" * expression_of(excluded).groups
        except ExpressionError:
            return text, []
        return before + groups + after, [
            before + (f"(?:{excluded})" if "|" in excluded else excluded)
        ]
    if after in ("", ".*", ".*$") and len(excluded) <= WORDS_BYTES_MAX and _are_words(excluded):
        # `unless` would also exclude `/.well-known/.git` from `/\.(?!well-known)`.
        return before + _none_of(excluded.replace("\\", "").split("|")), []
    return text, []


def _none_of(words: list[str]) -> str:
    """Return an expression for the beginning of a text that begins with none of `words`."""
    firsts = sorted({word[0] for word in words})
    ways = ["$", f"[^{re.escape(''.join(firsts))}]"]
    for first in firsts:
        rests = [word[1:] for word in words if word[0] == first]
        if all(rests):
            ways.append(re.escape(first) + _none_of(rests))
    return f"(?:{'|'.join(ways)})"
