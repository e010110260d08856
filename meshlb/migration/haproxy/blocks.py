"""Finds the lines of `haproxy.cfg` that are in force, and fills in environment variables.

For example, lines between `.if defined(TLS)` and `.endif` are kept only if `TLS` is set. See
"Environment variables" and "Conditional blocks" in HAProxy's configuration manual.

If a condition depends on an unset variable or on how HAProxy was built, we can only guess which
branch HAProxy took. A wrong guess must not silently admit clients. So an `UNREADABLE_RULE` line,
which makes the import fail closed, is emitted for each `allow` in a guessed branch, and for each
rule that may refuse clients in a branch that a guess has left out.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.haproxy.access import action_of, advice_on, may_refuse
from meshlb.migration.haproxy.syntax import (
    SECTION_KINDS,
    UNREADABLE_RULE,
    VARIABLE,
    Line,
    split_words,
    unset_variables_in,
)
from meshlb.migration.notes import Notes
from meshlb.records import dataclass

_PREDICATE: Final = re.compile(r"\w+(?:\([^)]*\))?")
"""Matches one predicate of a condition, such as `defined(TLS)`, or a number."""
_REDUCTIONS: Final = (
    *((r"\(([01])\)", r"\1"), ("!0", "1"), ("!1", "0")),
    *(("1&&1", "1"), ("[01]&&[01]", "0"), (r"(?<!&)0\|\|0(?!&)", "0")),
    (r"(?<!&)[01]\|\|[01](?!&)", "1"),
)
"""Rewrites that evaluate a condition such as `1&&!0`; earlier ones bind tighter."""

_LOOKS_AT_VARIABLES: Final = re.compile(r"\$|defined\(|streq\(|strneq\(|strstr\(")
_GUESSED_BRANCH_ADVICE: Final = (
    "HAProxy may have taken another branch: remove the `.if`, or this line, and import again"
)


_is_code: Final = re.compile(
    r"(?:acl|backend|balance|bind|cookie|default_backend|frontend|http-re\w+|listen|log|maxconn|mode|"
    r"option|redirect|re[qs]\w+|server|stats|stick|tcp-re\w+|timeout|use_backend)\s"
).match
"""Matches a comment that seems to be a disabled line of configuration."""


def _is_prose(comment: str) -> bool:
    """Return whether a comment is prose, rather than a disabled line or an ornament."""
    return _is_code(comment) is None and re.search(r"\w", comment) is not None


@dataclass(slots=True)
class _Block:
    """One open `.if` … `.endif` block.

    Attributes:
        is_active: whether the lines of the current branch are in force.
        was_active: whether any branch so far has been in force.
        failed_condition: the `.if` or `.elif` line of the current branch, if its condition depends
            on the environment and did not hold; None otherwise, and once it has got its note.
        is_guess: whether HAProxy may have taken another branch. It is reset when a section begins
            in a branch that is left out.
    """

    is_active: bool
    was_active: bool
    failed_condition: Line | None = None
    is_guess: bool = False


def active_lines_of(
    text: str, start: SourceLine, variables: dict[str, str], notes: Notes
) -> Iterator[Line]:
    """Yield the lines of a file that are in force; `start` is the position of its first line.

    Directives such as `setenv` change `variables`. A block that is left out because of the
    environment of `meshlb import` gets a note.
    """
    blocks: list[_Block] = []
    comments_above: list[str] = []
    for number, raw_line in enumerate(text.split("\n"), start.line):
        words = split_words(raw_line, variables)
        if not words:
            # A blank line, or a ruler such as `#----`, detaches the comments above it from the next
            # line.
            comment_line = raw_line.strip(" \t\r#=*-")
            comments_above = [*comments_above, comment_line] if comment_line else []
            continue
        comment = " ".join(filter(_is_prose, comments_above))
        comments_above = []

        line = Line(SourceLine(start.file, number), tuple(words))
        if words[0] in (".if", ".elif", ".else", ".endif"):
            _apply_directive(blocks, line, raw_line, variables)
        elif words[0].startswith("."):
            continue  # The other directives, such as `.warning`, only print a message.
        elif all(block.is_active for block in blocks):
            _set_variables(words, variables)
            # An `accept` that has no effect has no advice, and needs no marker.
            admits = action_of(line) in ("allow", "accept") and advice_on(line)
            if admits and any(block.is_guess for block in blocks):
                # The made-up line has the start of the rule, and the advice for the user.
                yield Line(
                    line.place, (UNREADABLE_RULE, " ".join(words[:2]), _GUESSED_BRANCH_ADVICE)
                )
            yield Line(line.place, line.words, comment)
        else:
            _note_left_out(blocks, notes)
            if words[0] in SECTION_KINDS:
                # The rules that follow belong to a section that is left out.
                blocks[-1].is_guess = False
            if all(block.is_active or block.is_guess for block in blocks) and may_refuse(line):
                yield Line(
                    line.place, (UNREADABLE_RULE, " ".join(words[:2]), _GUESSED_BRANCH_ADVICE)
                )


def _apply_directive(
    blocks: list[_Block], line: Line, raw_line: str, variables: Mapping[str, str]
) -> None:
    """Apply an `.if`, `.elif`, `.else` or `.endif` line to the stack of open `blocks`."""
    kind = line.words[0]
    if kind == ".if":
        blocks.append(_Block(is_active=False, was_active=False))
    elif not blocks:
        return  # HAProxy rejects such a file.
    if kind == ".endif":
        blocks.pop()
        return

    block = blocks[-1]
    # An unset variable stands for an empty text.
    condition = " ".join(
        VARIABLE.sub("", word) if unset_variables_in([word]) else word for word in line.words[1:]
    )
    block.is_active = not block.was_active and (
        kind == ".else" or evaluate_condition(condition, variables)
    )
    block.was_active |= block.is_active

    # The result is a guess if a variable is unset here, or if it depends on HAProxy's build.
    variable_names = re.findall(r"(?:defined\(|\$\{?)(\w+)", raw_line)
    block.is_guess |= bool(
        variable_names - variables.keys() or re.search("version|feature|enabled", raw_line)
    )
    is_left_out_by_environment = (
        not block.was_active and _LOOKS_AT_VARIABLES.search(raw_line) is not None
    )
    block.failed_condition = line if is_left_out_by_environment else None


def _note_left_out(blocks: Sequence[_Block], notes: Notes) -> None:
    """Add one note for the outermost inactive branch, if the environment has disabled it."""
    block = next(block for block in blocks if not block.is_active)
    if (line := block.failed_condition) is not None:
        advice = (
            "does not hold in the environment of this command, so the lines below it are left "
            "out: set the variables as for HAProxy, and import again"
        )
        notes.add_for_line(line, advice)
        block.failed_condition = None


def _set_variables(words: Sequence[str], variables: dict[str, str]) -> None:
    match words:
        case ("setenv" | "presetenv", name, value, *_) if unset_variables_in([value]):
            if words[0] == "setenv":
                variables.pop(name, None)  # Its value is not known either.
        case ("setenv", name, value, *_):
            variables[name] = value
        case ("presetenv", name, value, *_):
            variables.setdefault(name, value)
        case ("unsetenv", *names):
            for name in names:
                variables.pop(name, None)
        case ("resetenv", *names):
            for name in variables.keys() - set(names):
                del variables[name]


def evaluate_condition(condition: str, variables: Mapping[str, str]) -> bool:
    """Return whether the condition of a block holds for the newest HAProxy with all features."""
    # Replace each predicate by 0 or 1, then apply the tightest rewrite until none matches.
    expression = _PREDICATE.sub(
        lambda predicate: str(int(_is_true(predicate[0], variables))), condition
    )
    expression = re.sub(r"\s", "", expression)
    previous = ""
    while expression != previous:
        previous = expression
        for pattern, result in _REDUCTIONS:
            expression, count = re.subn(pattern, result, expression)
            if count:
                break
    return expression == "1"


def _is_true(predicate: str, variables: Mapping[str, str]) -> bool:
    """Evaluate one predicate, such as `streq(a,b)`, or a number; an unknown one is false."""
    name, _, rest = predicate.partition("(")
    arguments = rest.removesuffix(")").split(",")
    first, second = (*arguments, "")[:2]
    match name:
        case "defined":
            return first in variables
        case "streq":
            return first == second
        case "strneq":
            return first != second
        case "strstr":
            return second in first
        case "feature" | "version_atleast" | "openssl_version_atleast" | "ssllib_name_startswith":
            return True
    return name.isdigit() and int(name) != 0
