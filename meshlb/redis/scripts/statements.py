"""Finds the commands of a script whose replies it does not use, so that it need not wait for them.

A `redis.call(…)` that is a statement of its own discards its result, and is rewritten to
`__without_reply(redis.call)(…)`. A call that this module misses is merely slower.
"""

import re
from typing import Final

MARK: Final = b"__without_reply"
"""The function of `sandbox.lua` that is wrapped around the callee of such a statement."""

_TOKEN: Final = re.compile(
    rb"""
      --\[(=*)\[.*?\]\1\] | --[^\n\r]*                          # comments
    | \[(=*)\[.*?\]\2\]                                         # strings
    | "[^"\\]*+(?:\\.[^"\\]*+)*" | '[^'\\]*+(?:\\.[^'\\]*+)*'
    | [A-Za-z_]\w*+(?:\.\w++)* | \d[\w.]*+ | \S                 # names, numbers, signs
    """,
    re.VERBOSE | re.DOTALL,
)

_CALLS: Final = frozenset({b"redis.call", b"server.call"})

_OPENING: Final = frozenset({b"{", b"do", b"function", b"if", b"repeat"})
_CLOSING: Final = frozenset({b"}", b"end", b"until"})

_BEFORE_EXPRESSION: Final = frozenset(
    b"and elseif for function if in local not or return until while".split()
)
"""The keywords after which no statement can begin."""


def marked(text: bytes) -> bytes:
    """Wrap `MARK` around each `redis.call` with an unused result; line numbers do not change."""
    matches = [each for each in _TOKEN.finditer(text) if not each[0].startswith(b"--")]
    words = [b";", *(each[0] for each in matches), b";"]
    callees = _CALLS | {
        words[at - 2] for at, word in enumerate(words) if word in _CALLS and words[at - 1] == b"="
    }
    opened: list[int] = []
    blocks: list[bytes] = []  # Directly within a table, a semicolon separates expressions.
    statements: list[re.Match[bytes]] = []
    for at, word in enumerate(words):
        if word in _OPENING:
            blocks.append(word)
        elif word in _CLOSING:
            blocks.pop()
        elif word == b"(":
            opened.append(at)
        elif word == b")":
            callee = opened.pop() - 1
            is_alone = _may_precede(words[callee - 1]) and not _continues(words[at + 1])
            if is_alone and words[callee] in callees and blocks[-1:] != [b"{"]:
                statements.append(matches[callee - 1])
    pieces = []
    done = 0
    for each in sorted(statements, key=re.Match.start):
        pieces += [text[done : each.start()], MARK, b"(", each[0], b")"]
        done = each.end()
    return b"".join([*pieces, text[done:]])


def _may_precede(word: bytes) -> bool:
    """Return whether a name that follows `word` begins a statement."""
    last = word[-1:]
    return (last.isalnum() or last in b"_;)]}'\"") and word not in _BEFORE_EXPRESSION


def _continues(word: bytes) -> bool:
    """Return whether `word` indexes or calls the result of the call before it."""
    return word[:1] in b".:[({'\""
