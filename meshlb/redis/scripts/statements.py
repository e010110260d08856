"""Finds the commands whose replies a Lua script ignores, so that it need not wait for them.

A `redis.call(…)` that is a statement of its own discards its result, and is rewritten to
`__without_reply(redis.call)(…)`. The search uses only a tokeniser, not a parser. A call that it
misses is merely slower.
"""

import re
from typing import Final

WRAPPER_NAME: Final = b"__without_reply"
"""The name of the function in `sandbox.lua` that is wrapped around the callee of such a call."""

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

_BLOCK_OPENERS: Final = frozenset({b"{", b"do", b"function", b"if", b"repeat"})
_BLOCK_CLOSERS: Final = frozenset({b"}", b"end", b"until"})

_BEFORE_EXPRESSION: Final = frozenset(
    b"and elseif for function if in local not or return until while".split()
)
"""The keywords after which no statement can begin."""


def mark_unused_replies(text: bytes) -> bytes:
    """Return `text` with `WRAPPER_NAME` wrapped around each `redis.call` whose result is unused.

    `text` must be valid Lua. Its line numbers do not change.
    """
    matches = [match for match in _TOKEN.finditer(text) if not match[0].startswith(b"--")]
    # The semicolons give every token two neighbours. So `tokens[i]` belongs to `matches[i - 1]`.
    tokens = [b";", *(match[0] for match in matches), b";"]
    # Also look for aliases, such as `rcall` after `local rcall = redis.call`. A wrong guess does no
    # harm, because `WRAPPER_NAME` checks the function at run time.
    callees = _CALLS | {
        tokens[index - 2]
        for index, token in enumerate(tokens)
        if token in _CALLS and tokens[index - 1] == b"="
    }

    open_parentheses: list[int] = []
    open_blocks: list[bytes] = []
    callees_to_wrap: list[re.Match[bytes]] = []
    for index, token in enumerate(tokens):
        if token in _BLOCK_OPENERS:
            open_blocks.append(token)
        elif token in _BLOCK_CLOSERS:
            open_blocks.pop()
        elif token == b"(":
            open_parentheses.append(index)
        elif token == b")":
            callee = open_parentheses.pop() - 1  # The index of the token before the "(".
            is_statement = _may_precede_statement(tokens[callee - 1]) and not _continues_expression(
                tokens[index + 1]
            )
            # Directly within a table constructor, a semicolon separates values, not statements.
            if is_statement and tokens[callee] in callees and open_blocks[-1:] != [b"{"]:
                callees_to_wrap.append(matches[callee - 1])

    pieces = []
    copied_up_to = 0
    for match in sorted(callees_to_wrap, key=re.Match.start):
        pieces += [text[copied_up_to : match.start()], WRAPPER_NAME, b"(", match[0], b")"]
        copied_up_to = match.end()
    return b"".join([*pieces, text[copied_up_to:]])


def _may_precede_statement(token: bytes) -> bool:
    """Return whether a name that follows `token` begins a statement."""
    last_character = token[-1:]
    return (
        last_character.isalnum() or last_character in b"_;)]}'\""
    ) and token not in _BEFORE_EXPRESSION


def _continues_expression(token: bytes) -> bool:
    """Return whether `token` indexes or calls the result of the call before it."""
    return token[:1] in b".:[({'\""
