"""Regular expressions from the configuration, which RE2 matches in linear time.

With backtracking, one crafted URL could stall a node on an expression such as `(a+)+$`. An
expression is searched for in bytes, as nginx does, so a text need not be UTF-8.
docs/adr/0063-regular-expressions-are-matched-by-re2.md has the reasons.

The module also reads an expression's tokens, to estimate the worst cost of a search, and to find a
literal prefix that rules out most texts without a search.
"""

__lazy_modules__ = ["re2", "re2._re2"]

import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from itertools import pairwise
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import re2
from re2._re2 import RE2

EXPRESSION_BYTES_MAX: Final = 4_096
"""The longest expression. The longest real ones are lists of crawlers; nginx allows 4 KiB."""

INSTRUCTIONS_MAX: Final = 4_096
"""The largest compiled expression. A usual one has ten instructions, and `a{1000}` a thousand."""

GROUPS_MAX: Final = 32
"""The most capturing groups. RE2 copies all of them in each step of its slowest search.

Further unnamed groups are made non-capturing rather than refused, because the usual expression for
mobile browsers has dozens.
"""

MEMORY_BYTES_MAX: Final = 64 << 10
"""The memory that RE2 may use for an expression, plus `MEMORY_BYTES_PER_BYTE` for each of its
bytes. Beyond that, RE2 searches without its cache of states.
"""
MEMORY_BYTES_PER_BYTE: Final = 64
"""How much more memory RE2 may use for each byte of the expression's text."""

UNUSED_EXPRESSIONS_MAX: Final = 256
"""The most expressions that stay compiled although no settings and no route refer to them."""

Span = tuple[int, int]
"""Where a group begins and ends; both are -1 if it has no part in the match."""

_TOKEN: Final = re.compile(
    r"\\Q.*?(?:\\E|\Z)|\\.|\[\^?\]?(?:\[:\^?[a-z]+:\]|\\.|[^\]\\])*\]?|.", re.DOTALL
)
r"""One token of an expression: a `\Q…\E` quotation, an escape, a character class or a character."""
_LITERAL_PREFIX: Final = re.compile(r"(?:\(\?i\))?\^((?:(?:[\w/~-]|\\[./-])(?![*?{]))*)", re.ASCII)
"""A leading `^`, and in group 1 the literal characters after it that are not made optional."""
_REPETITION: Final = re.compile(r"\{(?:\d{1,4},)?(\d{1,4}),?\}", re.ASCII)
"""A counted repetition such as `{3}` or `{1,9}`; group 1 is its last number."""
_LITERAL: Final = re.compile(r"[\w /%=,;@~&-]|\\[ ./-]", re.ASCII)
"""A token that matches only one character, itself."""
_ANCHOR: Final = re.compile(r"(?:\(\?i\))?\^(?![*?{]|\\Q|\(\?[\w-]*\))")
"""A leading `^` that no following repetition can make optional."""
_IGNORE_CASE: Final = "(?i)"
_CAPITAL: Final = re.compile(r"[A-Z\x80-\U0010ffff]|\\[x0-7]")
_CLASS_WITH_CAPITALS: Final = re.compile(
    r"\[(?:\\x\{\w*\}|\\x\w\w|\\[^x]|[^\\])*?"
    r"(?:[A-Z]|:upper:|\\x(?:\{0*)?(?i:4[1-9a-f]|5[0-9a])|\\1(?:0[1-7]|[12][0-7]|3[0-2]))",
    re.DOTALL,
)
"""Matches a class with a capital letter, which may be a hexadecimal or an octal escape."""
_UNBOUNDED_REPETITION: Final = re.compile(r"[*+]|,\}")
"""A repetition without an upper limit: `*`, `+` or `{n,}`."""
_ESCAPE_IN_EXPRESSION: Final = re.compile(r"\\[^%]|\\?%(?!2[Ff])([0-9A-Fa-f]{2})", re.DOTALL)
"""In an expression: a backslash escape, or a percent escape other than `%2F`, whose digits are
group 1.
"""
_LOWER_CASE_SLASH: Final = re.compile(rf"(\\?%2f)|{_TOKEN.pattern}", re.DOTALL)
"""In an expression: `%2f` outside of classes and quotations, as group 1, or else one token."""
_ESCAPE_IN_PATH: Final = re.compile(rb"%(?!2F)([0-9A-F]{2})")
"""In a normalised path: a percent escape other than `%2F`."""

_PCRE_ADVICE: Final = {
    r"invalid perl operator: \(\?<?[=!]": (
        "RE2 has no lookahead or lookbehind; use `unless`, or a route in front of this one"
    ),
    r"invalid escape sequence: \\[1-9gk]|.*: \(\?P=": "RE2 has no backreferences; list the cases",
    r"bad repetition operator: .*\+$|invalid perl operator: \(\?>": (
        "RE2 has no possessive repetitions or atomic groups, and needs none; write plain ones"
    ),
    r"invalid escape sequence: \\Z": r"RE2 has no `\Z`; write `$`",
}
"""Advice for PCRE syntax that RE2 lacks, by a pattern that matches RE2's error message."""

_TOO_LARGE: Final = (
    f"expected a regular expression of at most {INSTRUCTIONS_MAX:,} instructions, but it is "
    "larger; write `+` or `*` in place of long repetitions such as `{1,1000}`"
)


class ExpressionError(ValueError):
    """An expression cannot be used; the text says why, and what to do."""


class _Program(NamedTuple):
    groups: int
    """The number of capturing groups."""
    size: int
    """The number of RE2 instructions."""
    search: Callable[[bytes, int, int], Sequence[Span]]


def _compile(source: bytes, memory_bytes: int) -> _Program:
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1
    options.dot_nl = True  # Otherwise `%0A` would bypass an access rule with `.*`.
    options.log_errors = False
    options.max_mem = memory_bytes
    return (_compile_with_binding if _has_binding() else _compile_with_wrapper)(source, options)


def _compile_with_binding(source: bytes, options: Any) -> _Program:
    """Compile with RE2's private binding; the public wrapper costs five times a search's time."""
    compiled = RE2(source, options)
    error = compiled.error()
    if not compiled.ok():
        raise ExpressionError(_error_message(error.decode(errors="replace")))
    search = partial(compiled.Match, RE2.Anchor.UNANCHORED)
    return _Program(compiled.NumberOfCapturingGroups(), compiled.ProgramSize(), search)


def _compile_with_wrapper(source: bytes, options: Any) -> _Program:
    """Compile with RE2's public `re`-style wrapper, in case the private binding has changed."""
    try:
        compiled = re2.compile(source, options)
    except re2.error as error:
        reason = error.args[0]
        text = reason.decode(errors="replace") if isinstance(reason, bytes) else str(reason)
        raise ExpressionError(_error_message(text)) from None
    groups = range(compiled.groups + 1)

    def search(text: bytes, start: int, end: int) -> Sequence[Span]:
        match = compiled.search(text, start, end)
        return [(-1, -1) if match is None else match.span(group) for group in groups]

    return _Program(compiled.groups, compiled.programsize, search)


@cache
def _has_binding() -> bool:
    """Return whether RE2's private binding exists, and gets a trial search right."""
    try:
        program = _compile_with_binding(b"b(c)", re2.Options())
        return program.search(b"abc", 0, 3) == [(1, 3), (2, 3)]
    except ImportError, AttributeError, TypeError:
        return False


def missing_names() -> tuple[str, ...]:
    """Return the private names that the installed `re2` lacks, for a warning that it is slower.

    The result is empty while no expression is in use.
    """
    return ("re2._re2.RE2",) if _in_use and not _has_binding() else ()


class Expression:
    """A compiled expression; `expression_of` returns one.

    Attributes:
        groups: the number of capturing groups.
        size: the number of instructions, which is the most work for each byte of a text.
        beginning: a literal prefix in lower case. Each matching text begins with it, apart from
            case. It may be empty.
        search: takes a text, a start and an end, and returns the `Span` of the match and of each
            group.
    """

    beginning: bytes
    search: Callable[[bytes, int, int], Sequence[Span]]

    __slots__ = (
        "__weakref__",
        "_any_case",
        "_is_bounded",
        "_text",
        "_work_per_byte",
        "beginning",
        "groups",
        "search",
        "size",
    )

    def __init__(self, text: str, *, is_derived: bool = False) -> None:
        """Compile `text`. If it `is_derived` from a valid one, it may be beyond the size limits."""
        self._text = text
        self._any_case: Expression | None = None
        source = text.encode(errors="replace")
        if not is_derived:
            _check_before_compiling(text, source)

        memory_bytes = MEMORY_BYTES_MAX + MEMORY_BYTES_PER_BYTE * len(source)
        compiled = _compile(source, memory_bytes)
        if compiled.groups > GROUPS_MAX:
            compiled = _compile(_with_fewer_groups(text).encode(errors="replace"), memory_bytes)
        self.groups, self.size, self.search = compiled
        if self.size > INSTRUCTIONS_MAX and not is_derived:
            raise ExpressionError(_TOO_LARGE)
        if self.groups > GROUPS_MAX:
            raise ExpressionError(
                f"expected at most {GROUPS_MAX} groups, but found {self.groups}; write `(?:…)` for "
                "those that are not used"
            )

        self.beginning = _literal_prefix_of(text)
        self._is_bounded = _is_anchored(text) and _UNBOUNDED_REPETITION.search(text) is None
        """Whether a search reads at most `size` bytes, however long the text is."""
        self._work_per_byte: int = (
            self.size if "{" in text else min(self.size, _work_per_byte_of(text))
        )
        """The most instructions that run for one byte. With a counted repetition it may be all."""

    @property
    def literal_start(self) -> bytes:
        """The `beginning` in the case in which it is written; empty if case is ignored."""
        match = _LITERAL_PREFIX.match(self._text)
        if match is None or self._text.startswith(_IGNORE_CASE):
            return b""
        return match[1].replace("\\", "").encode()[: len(self.beginning)]

    @property
    def has_capitals(self) -> bool:
        """Whether the text may name a capital letter, be it by an escape."""
        return _CAPITAL.search(self._text) is not None

    def in_any_case(self) -> Expression:
        """Return this expression, ignoring case except where it is about case.

        That is after `(?-i)`, and in a class with capitals: `[A-Z]` must not match every letter.
        """
        if self._text.startswith(_IGNORE_CASE):
            return self
        if self._any_case is None:
            tokens = (
                f"(?-i:{token})" if _CLASS_WITH_CAPITALS.match(token) else token
                for token in _TOKEN.findall(self._text)
            )
            self._any_case = Expression(_IGNORE_CASE + "".join(tokens), is_derived=True)
        return self._any_case

    def matches(self, text: bytes) -> bool:
        """Return whether the expression is found anywhere in `text`."""
        return self.search(text, 0, len(text))[0][0] >= 0

    def worst_case_work(self, size_bytes: int) -> int:
        """Return how many instructions RE2 carries out, at worst, for a text of this length."""
        return self._work_per_byte * (
            min(size_bytes, self.size) if self._is_bounded else size_bytes
        )

    def may_match(self, path: bytes) -> bool:
        """Return whether `path` has the expression's literal prefix, and so is worth a search."""
        return path[: len(self.beginning)].lower() == self.beginning

    def search_path(self, path: bytes) -> Sequence[Span]:
        """Search a normalised path, as routes compare it, with its percent escapes decoded.

        Only `%2F` stays encoded, because it does not separate segments. The spans refer to `path`
        itself.
        """
        if b"%" not in path:
            return self.search(path, 0, len(path))
        decoded, offsets = _decode(path)
        spans = self.search(decoded, 0, len(decoded))
        if spans[0][0] < 0 and decoded.endswith(b"\n"):
            # No match. But a backend's `$` may also match before a final newline, as PCRE's does.
            spans = self.search(decoded[:-1], 0, len(decoded) - 1)
        return [(offsets[start], offsets[end]) for start, end in spans]

    def groups_in(self, path: bytes) -> list[bytes] | None:
        """Return the captured groups as they appear in `path`, or None if it does not match."""
        if not self.may_match(path):
            return None
        match_span, *spans = self.search_path(path)
        return None if match_span[0] < 0 else [path[start:end] for start, end in spans]


@lru_cache(4)  # Hundreds of expressions may read the same path, and its shorter names, in turn.
def _decode(path: bytes) -> tuple[bytes, Sequence[int]]:
    """Percent-decode `path`; return the result, and the offset in `path` of each of its bytes.

    Two more offsets follow: the length of `path`, for the end of a match, and -1, so that the span
    (-1, -1) of an unmatched group maps to itself.
    """
    decoded = bytearray()
    offsets = list[int]()
    offset = 0
    # `split` alternates between literal text and the two digits of an escape.
    for index, part in enumerate(_ESCAPE_IN_PATH.split(path)):
        is_escape = index % 2
        decoded += bytes.fromhex(part.decode()) if is_escape else part
        offsets += (offset,) if is_escape else range(offset, offset + len(part))
        offset += len(part) + is_escape  # An escape has one more byte, its `%`.
    return bytes(decoded), (*offsets, offset, -1)


_in_use: Final[WeakValueDictionary[str, Expression]] = WeakValueDictionary()
"""The compiled expressions that something still refers to, by their text."""


@lru_cache(UNUSED_EXPRESSIONS_MAX)
def expression_of(text: str) -> Expression:
    """Return `text` compiled; all routes with the same text share the result.

    Raises:
        ExpressionError: `text` is not valid for RE2, or is beyond a limit.
    """
    expression = _in_use.get(text)
    if expression is None:
        expression = _in_use[text] = Expression(text)
    return expression


def path_expression_of(text: str) -> Expression:
    """Compile `text` for paths, in which an escape such as `%20` matches the decoded byte."""
    if "%2f" in text:  # A normalised path spells an encoded slash `%2F`, whatever the client sent.
        text = _LOWER_CASE_SLASH.sub(lambda match: "%2[Ff]" if match[1] else match[0], text)
    return expression_of(
        _ESCAPE_IN_EXPRESSION.sub(lambda match: rf"\x{match[1]}" if match[1] else match[0], text)
    )


def host_expression_of(text: str) -> Expression:
    """Compile `text` for host names, whose case makes no difference."""
    return expression_of(f"(?i){text}")


def _check_before_compiling(text: str, source: bytes) -> None:
    """Refuse an expression that RE2 would take long to compile: seconds for Unicode classes."""
    if len(source) > EXPRESSION_BYTES_MAX:
        raise ExpressionError(
            f"expected a regular expression of at most {EXPRESSION_BYTES_MAX:,} bytes, but found "
            f"{len(source):,}; divide it among several routes"
        )
    # Remove escaped backslashes first, so that `\\p` is not taken for a Unicode class.
    if re.search(r"\\[pP]", text.replace("\\\\", "")):
        raise ExpressionError(
            r"expressions match bytes, so there are no Unicode classes such as `\pL`; write "
            r"`[A-Za-z\x80-\xff]` for letters"
        )
    # Each repetition is compiled as copies, so their counts give an estimate of the size.
    if sum(map(int, _REPETITION.findall(text))) > INSTRUCTIONS_MAX:
        raise ExpressionError(_TOO_LARGE)


def _error_message(error: str) -> str:
    """Return the message for the user for RE2's `error`, with advice if there is any."""
    if error.startswith("pattern too large"):
        return _TOO_LARGE
    advice = next((text for pattern, text in _PCRE_ADVICE.items() if re.match(pattern, error)), "")
    return advice or f"expected a regular expression in the syntax of RE2, but found: {error[:80]}"


def _with_fewer_groups(text: str) -> str:
    """Make the unnamed groups after the first `GROUPS_MAX` non-capturing; `text` must be valid."""
    tokens = _TOKEN.findall(text)
    groups = 0
    for index, token in enumerate(tokens):
        if token == "(":
            is_unnamed_group = tokens[index + 1] != "?"
            if is_unnamed_group or tokens[index + 2] in "P<":  # `(?P<name>` and `(?<name>` capture.
                groups += 1
            if is_unnamed_group and groups > GROUPS_MAX:
                tokens[index] = "(?:"
    return "".join(tokens)


def _work_per_byte_of(text: str) -> int:
    """Return how many instructions can be active at once, if `text` has no counted repetitions.

    A literal character that follows another is compared only if the previous byte of the searched
    text was that other character. So most of a long list of words is idle at any byte.
    """
    always_active = 4  # RE2 adds a loop in front, and the start and end of a search.
    # By character: how many literals directly follow it. Only one character's are active at once.
    followers = Counter[str]()
    for previous, token in pairwise(["", *_TOKEN.findall(text)]):
        if not _LITERAL.fullmatch(token):
            always_active += 0 if token == "|" else 3 * len(token.encode(errors="replace"))
        elif _LITERAL.fullmatch(previous):
            followers[previous[-1].lower()] += 1
        else:
            always_active += 1
    return always_active + max(followers.values(), default=0)


def _has_alternatives(text: str) -> bool:
    """Return whether a valid expression has a `|` outside of its groups."""
    depth = 0
    for token in _TOKEN.findall(text):
        if token == "(":
            depth += 1
        elif token == ")":
            depth -= 1
        if token == "|" and not depth:
            return True
    return False


def _is_anchored(text: str) -> bool:
    """Return whether it is certain that a valid expression matches only at the start of a text."""
    return _ANCHOR.match(text) is not None and not _has_alternatives(text)


def _literal_prefix_of(text: str) -> bytes:
    """Return the literal prefix in lower case, such as `/api/` for `^/api/.*`; empty if none."""
    match = _LITERAL_PREFIX.match(text)
    if match is None or _has_alternatives(text):
        return b""
    prefix = match[1].replace("\\", "").lower().encode()
    # A repetition after `(?i)` or an empty `\Q\E` applies to the character before them, which may
    # make that character optional.
    return prefix[:-1] if text.startswith(("(?", r"\Q"), match.end()) else prefix
