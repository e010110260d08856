"""Converts the regular expressions of other proxies into conditions and rewrites of routes.

Those proxies use PCRE, and meshlb uses RE2, which has no lookahead. Forms with an exact translation
are converted: `^/api/(?!public)` becomes "`^/api/`, unless `^/api/public`".

A `Condition` is an OR of ANDs of criteria, each of which tests one option of a route.
"""

import re
from typing import Final

from meshlb.core.expressions import ExpressionError, expression_of, path_expression_of
from meshlb.foreign_syntax.nginx.templates import has_literal_brace
from meshlb.migration.draft import Options, is_valid_option
from meshlb.migration.routing.criteria import (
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
"""Matches the expressions that match every path, such as `^/` and `^/(.*)$`."""
_LITERAL_CHARACTER: Final = r"(?:[\w/~-]|\\[./_-])"
"""One literal character of a path in an expression, with its escape if it has one."""
_LOOKAHEAD: Final = re.compile(
    r"(?P<before>(?:\\.|[^\\(|])*)\(\?!(?P<excluded>(?:\\.|[^\\()]|\([^()]*\))*)\)(?P<after>.*)"
)
"""Splits an expression around a negative lookahead: `before(?!excluded)after`."""
_is_anchored_literal = re.compile(rf"\^{_LITERAL_CHARACTER}*", re.ASCII).fullmatch
_is_list_of_literals = re.compile(
    rf"{_LITERAL_CHARACTER}+(?:\|{_LITERAL_CHARACTER}+)*", re.ASCII
).fullmatch
_GROUP_REFERENCE: Final = re.compile(r"\$(?:([1-9])|\{([1-9])\})")
"""Matches a reference to a group in a template: `$1` or `${1}`."""
_OPTIONAL_PORT: Final = re.compile(r"\((?:\?:)?:(?:[^()]|\(\[0-9\]\))*\)\?|\(\?:|\[[^]]*\]")
r"""Matches the parts of a host expression in which a `:` does not demand a port: an optional group
such as `(:\d+)?`, the opening `(?:`, and a character class.
"""


@dataclass(frozen=True, slots=True)
class PathExpression:
    """A regular expression for paths, converted from PCRE.

    Attributes:
        text: the `path_regex` for a route, with the same groups as the original.
        condition: the condition under which the original matches. It also has the exceptions that a
            lookahead made, which `text` may lack.
    """

    text: str
    condition: Condition

    def convert_template(self, template: str) -> str:
        """Return `template` with each `$1` written as `{1}`, as routes expect it.

        A reference to a group that does not exist is removed.
        """
        group_count = path_expression_of(self.text).groups

        def placeholder(reference: re.Match[str]) -> str:
            number = int(reference[1] or reference[2])
            return f"{{{number}}}" if number <= group_count else ""

        return _GROUP_REFERENCE.sub(placeholder, template)

    def with_regex_if_needed(self, options: Options) -> Options:
        """Return `options`, plus `path_regex` if their rewrite or redirect uses its groups."""
        template = options.get("rewrite") or options.get("redirect") or ""
        return {**options, "path_regex": self.text} if re.search(r"\{\d\}", template) else options

    def rewrite_to(self, template: str) -> Options | None:
        """Return the options that rewrite paths to `template`; None if a route cannot."""
        if has_literal_brace(template):
            return None
        path = self.convert_template(template)
        is_valid = "$" not in path and is_valid_option("listener.*.routes.*.rewrite", path)
        return self.with_regex_if_needed({"rewrite": path}) if is_valid else None


def path_expression(text: str, *, ignores_case: bool = False) -> PathExpression | None:
    """Convert the PCRE expression `text` for paths; return None if RE2 cannot express it."""
    if text.startswith("(?i)"):
        text = text.removeprefix("(?i)")
        ignores_case = True
    if _EVERY_PATH.fullmatch(text):
        return PathExpression(text or "^", ALWAYS)
    text, excluded = _without_lookahead(text)
    regexes = [_with_case_flag(regex, ignores_case=ignores_case) for regex in (text, *excluded)]
    if not all(is_valid_option("listener.*.routes.*.path_regex", regex) for regex in regexes):
        return None
    required, *exceptions = (one_of([Criterion("path_regex", regex)]) for regex in regexes)
    return PathExpression(regexes[0], all_of([required, *map(negated, exceptions)]))


def path_regex_condition(text: str, *, ignores_case: bool = False) -> Condition | None:
    """Return the condition that an expression matches a path; None if RE2 cannot express it."""
    converted = path_expression(text, ignores_case=ignores_case)
    return None if converted is None else converted.condition


def host_regex_condition(text: str) -> Condition | None:
    """Return the condition that an expression matches the host.

    Returns None if RE2 cannot express it, or if it demands a port, which routes do not match.
    """
    if not is_valid_option("listener.*.routes.*.host_regex", text) or ":" in _OPTIONAL_PORT.sub(
        "", text
    ):
        return None
    return one_of([Criterion("host_regex", text)])


def value_regex_condition(
    option: str, name: str, text: str, *, ignores_case: bool
) -> Condition | None:
    """Return the condition that an expression matches the value of the request part `name`.

    `option` is `header`, `cookie` or `query`. Returns None if a route cannot test that.
    """
    text = _with_case_flag(text, ignores_case=ignores_case)
    if option == "query" and "%" in text:
        return None  # The expression expects percent-encoding, but routes match the decoded value.
    if not is_valid_option(f"listener.*.routes.*.{option}_regex", {name: text}):
        return None
    return one_of([Criterion(f"{option}_regex", text, name)])


def regex_matches_value(text: str, value: str, *, ignores_case: bool = False) -> bool:
    """Return whether an expression matches a known `value`.

    Raises:
        ExpressionError: RE2 cannot express it.
    """
    expression = expression_of(_with_case_flag(text, ignores_case=ignores_case))
    return expression.matches(value.encode(errors="replace"))


def _with_case_flag(text: str, *, ignores_case: bool) -> str:
    return f"(?i){text}" if ignores_case else text


def _without_lookahead(text: str) -> tuple[str, list[str]]:
    """Rewrite an expression that has one `(?!…)`; return it with the expressions to exclude.

    If a rewrite would change its meaning, the expression is returned as it is, with nothing to
    exclude.
    """
    match = _LOOKAHEAD.fullmatch(text)
    if match is None:
        return text, []
    before, excluded, after = match.group("before", "excluded", "after")
    # With a top-level `|` after it, or a quantifier, the lookahead does not apply to every match.
    if "|" in re.sub(r"\\.|\([^()]*\)", "", after) or after.startswith(("?", "*", "+", "{")):
        return text, []

    # After an anchored literal the lookahead has a fixed position, so it can become an exception.
    if _is_anchored_literal(before):
        try:
            # Empty groups replace those of the lookahead, so that later groups keep their numbers.
            empty_groups = "()" * expression_of(excluded).groups
        except ExpressionError:
            return text, []
        return before + empty_groups + after, [
            before + (f"(?:{excluded})" if "|" in excluded else excluded)
        ]

    # Elsewhere an exception would exclude too much: `/\.(?!well-known)` has to match
    # `/.well-known/.git`. So spell out what may follow, if the lookahead is only a list of words.
    if (
        after in ("", ".*", ".*$")
        and len(excluded) <= WORDS_BYTES_MAX
        and _is_list_of_literals(excluded)
    ):
        return before + _none_of(excluded.replace("\\", "").split("|")), []
    return text, []


def _none_of(words: list[str]) -> str:
    """Return an expression that matches the beginning of a text that begins with none of `words`.

    For `ab` that is `(?:$|[^a]|a(?:$|[^b]))`.
    """
    first_letters = sorted({word[0] for word in words})
    alternatives = ["$", f"[^{re.escape(''.join(first_letters))}]"]
    for first in first_letters:
        suffixes = [word[1:] for word in words if word[0] == first]
        if all(suffixes):  # Otherwise a whole word has been matched.
            alternatives.append(re.escape(first) + _none_of(suffixes))
    return f"(?:{'|'.join(alternatives)})"
