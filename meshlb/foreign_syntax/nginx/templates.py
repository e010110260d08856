"""Splits a word of nginx into literal text and variables, as `ngx_http_script_compile` does.

    >>> pieces_of("https://${Host}_$12")
    ('https://', Variable('host'), '_', Variable('1'), '2')

nginx has no escape for `$`, so every `$` in a word that may have variables begins one.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

_VARIABLE: Final = re.compile(r"\$(?:([1-9])|\{(\w*)\}|(\w*))", re.ASCII)
_ALIASES: Final = {"document_uri": "uri", "query_string": "args"}
_CASE_KEEPING_PREFIXES: Final = ("arg", "cookie")
"""nginx ignores the case of all names, but that of a cookie or parameter is what clients send."""


class Variable(NamedTuple):
    """A variable, or the number of a regex group. The name is empty after a stray `$`."""

    name: str


Pieces = tuple[str | Variable, ...]
"""A word in which no literal text is empty, and none follows another."""


def pieces_of(word: str) -> Pieces:
    """Return the literal texts and the variables of `word`, each variable by its usual name."""
    pieces = list[str | Variable]()
    end = 0
    for match in _VARIABLE.finditer(word):
        pieces += [word[end : match.start()], _variable(match[1] or match[2] or match[3] or "")]
        end = match.end()
    return tuple(piece for piece in (*pieces, word[end:]) if piece != "")


def word_of(pieces: Iterable[str | Variable]) -> str:
    """Return a word that has these `pieces`, with braces only where a variable needs them."""
    word = ""
    for piece in reversed([*pieces]):
        if isinstance(piece, str):
            word = piece + word
        elif re.match(r"\w", word, re.ASCII) and not re.fullmatch("[1-9]", piece.name):
            word = f"${{{piece.name}}}{word}"
        else:
            word = f"${piece.name}{word}"
    return word


def variables_in(word: str) -> list[str]:
    """Return the names of the variables in `word`, in order."""
    return [piece.name for piece in pieces_of(word) if isinstance(piece, Variable)]


def has_literal_brace(word: str) -> bool:
    """Return whether the text of `word` has a brace, which a route would take for a placeholder."""
    return any("{" in piece for piece in pieces_of(word) if isinstance(piece, str))


def sole_variable(word: str) -> str:
    """Return the name of the variable that `word` consists of; empty if it is anything else."""
    match pieces_of(word):
        case (Variable(name),):
            return name
    return ""


def literal_prefix(word: str) -> str:
    """Return the text of `word` before its first variable."""
    return word.partition("$")[0]


def substituted(word: str, values: Mapping[str, str]) -> str:
    """Return `word` with the variables that have `values` replaced, and the others spelt as usual.

    A value may have variables itself.
    """
    return word_of(
        inner
        for piece in pieces_of(word)
        for inner in (
            pieces_of(values[piece.name])
            if isinstance(piece, Variable) and piece.name in values
            else (piece,)
        )
    )


def without_query_variable(word: str) -> tuple[str, bool]:
    """Return `word` without a final `$is_args$args`, `?$args` or `&$args`, and if it had one."""
    usual = substituted(word, {})
    rest = re.sub(r"(?:\$is_args|[?&])\$args\Z", "", usual)
    return rest, rest != usual


def path_in(target: str) -> str:
    """Return a target without its query, which begins at `?` or `$is_args`."""
    return re.split(r"\?|\$is_args\b", substituted(target, {}))[0]


def _variable(name: str) -> Variable:
    prefix, separator, rest = name.partition("_")
    if prefix.lower() in _CASE_KEEPING_PREFIXES:
        return Variable(prefix.lower() + separator + rest)
    return Variable(_ALIASES.get(name.lower(), name.lower()))
