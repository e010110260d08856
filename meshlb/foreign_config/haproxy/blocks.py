"""Finds the lines of `haproxy.cfg` that are in force, and fills in environment variables.

For example, lines between `.if defined(TLS)` and `.endif` are kept only if `TLS` is set. See
"Environment variables" and "Conditional blocks" in HAProxy's configuration manual.

A branch is a *guess* if its condition depends on an unset variable or on HAProxy's build. A wrong
guess must not silently admit clients. So a `DOUBTFUL` line marks each rule that admits clients in a
guessed branch, and each rule that may refuse them in a branch that a guess has left out.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshlb.foreign_config.haproxy.access import action_of, advice_on, may_refuse
from meshlb.foreign_config.haproxy.syntax import (
    DOUBTFUL,
    SECTIONS,
    VARIABLE,
    Line,
    filled_in,
    words_of,
)
from meshlb.foreign_config.notes import Notes
from meshlb.foreign_config.source import SourceLine
from meshlb.records import dataclass

_ADDRESSES: Final = {"bind": 1, "nameserver": 2, "server": 2, "server-template": 3, "source": 1}
"""The position of the address in each kind of line, where variables need no quotes."""

_BRACED: Final = re.compile(rf"(?=\$\{{){VARIABLE.pattern}", re.ASCII)
_PREDICATE: Final = re.compile(r"\w+(?:\([^)]*\))?")
_REDUCED: Final = (
    *((r"\(([01])\)", r"\1"), ("!0", "1"), ("!1", "0")),
    *(("1&&1", "1"), ("[01]&&[01]", "0"), (r"(?<!&)0\|\|0(?!&)", "0")),
    (r"(?<!&)[01]\|\|[01](?!&)", "1"),
)
"""Rewrites that evaluate a condition such as `1&&!0`; earlier ones bind tighter."""

_LOOKS_AT_VARIABLES: Final = re.compile(r"\$|defined\(|streq\(|strneq\(|strstr\(")
_GUESSED: Final = (
    "HAProxy may have taken another branch: remove the `.if`, or this line, and import again"
)


_is_code: Final = re.compile(
    r"(?:acl|backend|balance|bind|cookie|default_backend|frontend|http-re\w+|listen|log|maxconn|mode|"
    r"option|redirect|re[qs]\w+|server|stats|stick|tcp-re\w+|timeout|use_backend)\s"
).match


def _is_prose(comment: str) -> bool:
    """Return whether a comment is prose, rather than a disabled line or an ornament."""
    return _is_code(comment) is None and re.search(r"\w", comment) is not None


@dataclass(slots=True)
class _Block:
    """A conditional block of the file.

    Attributes:
        is_active: whether the lines of the current branch are in force.
        was_active: whether those of any branch so far were.
        left_out: the condition of the current branch, if it depends on the environment and did not
            hold.
        is_guess: whether HAProxy may have taken another branch, within the same section.
    """

    is_active: bool
    was_active: bool
    left_out: Line | None = None
    is_guess: bool = False


def lines_of(
    text: str, start: SourceLine, variables: dict[str, str], notes: Notes
) -> Iterator[Line]:
    """Yield the lines of a file that are in force; `start` is the first line.

    Directives such as `setenv` change `variables`. A block that is left out because of this
    command's environment becomes a note.
    """
    blocks: list[_Block] = []
    comments_above: list[str] = []
    for number, raw in enumerate(text.split("\n"), start.line):
        words = words_of(raw, variables)
        if not words:
            comment_line = raw.strip(" \t\r#=*-")
            comments_above = [*comments_above, comment_line] if comment_line else []
            continue
        comment = " ".join(filter(_is_prose, comments_above))
        comments_above = []
        line = Line(SourceLine(start.file, number), tuple(words))
        if words[0] in (".if", ".elif", ".else", ".endif"):
            _enter(blocks, line, raw, variables)
        elif words[0].startswith("."):
            continue  # The others print a message.
        elif all(block.is_active for block in blocks):
            _set_variables(words, variables)
            if (address_at := _ADDRESSES.get(words[0], len(words))) < len(words):
                words[address_at] = filled_in(words[address_at], variables)
            # Elsewhere, `${NAME}` is usually a placeholder that another tool fills in first.
            filled = tuple([filled_in(word, variables, _BRACED) for word in words])
            admits = action_of(line) in ("allow", "accept") and advice_on(line)
            if admits and any(each.is_guess for each in blocks):
                yield Line(line.place, (DOUBTFUL, " ".join(words[:2]), _GUESSED))
            yield Line(line.place, filled, comment)
        else:
            _note_left_out(blocks, notes)
            if words[0] in SECTIONS:  # The rules that follow belong to a section that is left out.
                blocks[-1].is_guess = False
            if all(each.is_active or each.is_guess for each in blocks) and may_refuse(line):
                yield Line(line.place, (DOUBTFUL, " ".join(words[:2]), _GUESSED))


def _enter(blocks: list[_Block], line: Line, raw: str, variables: Mapping[str, str]) -> None:
    """Begin a branch of a block, or end the block."""
    kind = line.words[0]
    if kind == ".if":
        blocks.append(_Block(is_active=False, was_active=False))
    elif not blocks:
        return  # HAProxy rejects such a file.
    if kind == ".endif":
        blocks.pop()
        return
    block = blocks[-1]
    condition = VARIABLE.sub(lambda each: each["default"] or "", " ".join(line.words[1:]))
    block.is_active = not block.was_active and (kind == ".else" or holds(condition, variables))
    block.was_active |= block.is_active
    names = re.findall(r"(?:defined\(|\$\{?)(\w+)", raw)
    block.is_guess |= bool(names - variables.keys() or re.search("version|feature|enabled", raw))
    is_left_out_by_environment = (
        not block.was_active and _LOOKS_AT_VARIABLES.search(raw) is not None
    )
    block.left_out = line if is_left_out_by_environment else None


def _note_left_out(blocks: Sequence[_Block], notes: Notes) -> None:
    """Add one note for the outermost inactive branch, if the environment has disabled it."""
    block = next(block for block in blocks if not block.is_active)
    if (line := block.left_out) is not None:
        instead = (
            "does not hold in the environment of this command, so the lines below it are left "
            "out: set the variables as for HAProxy, and import again"
        )
        notes.about(line, instead)
        block.left_out = None


def _set_variables(words: Sequence[str], variables: dict[str, str]) -> None:
    match words:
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


def holds(test: str, variables: Mapping[str, str]) -> bool:
    """Return whether the condition of a block holds for the newest HAProxy with all features."""
    # Replace each predicate by 0 or 1, then apply the tightest rewrite until none matches.
    expression = _PREDICATE.sub(lambda each: str(int(_is_true(each[0], variables))), test)
    expression = re.sub(r"\s", "", expression)
    before = ""
    while expression != before:
        before = expression
        for pattern, result in _REDUCED:
            expression, count = re.subn(pattern, result, expression)
            if count:
                break
    return expression == "1"


def _is_true(predicate: str, variables: Mapping[str, str]) -> bool:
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
