"""Lines that are settings from 0.11.0 on, and comments for releases up to 0.10.0.

    #0.11: login_host = "host"

A release rejects options that it does not know. With this mark, one file serves both releases
during an upgrade, and travels with the pushes and backups of either.
"""

import re
from typing import Final

from meshlb.errors import ConfigError

MARK: Final = "#0.11:"

MARKED_OPTIONS: Final = (
    "client_header",
    "drop_underscore_headers",
    "ephemeral",
    "login_host",
    "preempt",
    "proxy_protocol_from",
    "trusted_headers",
)
"""The options that may follow the mark: those that 0.10.0 lacks.

Any other one would hide from the checks of a 0.10.0 node that passes the file on.
"""

_STRING_OR_COMMENT: Final = re.compile(
    rf"""
    ^[ \t]* {re.escape(MARK)} (?P<setting> [^\n]* )
    | \#[^\n]*
    | "{{3}}(?:\\.|[^\\])*?"{{3}}(?!") | '{{3}}.*?'{{3}}(?!') | "(?:\\.|[^"\\\n])*" | '[^'\n]*'
    """,
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
"""Matches a marked line. It also consumes strings and comments, in which a mark means nothing."""


def unmarked(text: str) -> str:
    """Return a TOML text with blanks in place of its marks, so that all positions stay the same.

    Raises:
        ConfigError: a mark is not followed by one of the `MARKED_OPTIONS`.
    """

    def without_mark(found: re.Match[str]) -> str:
        setting = found["setting"]
        if setting is None:
            return found[0]
        if setting.partition("=")[0].strip() not in MARKED_OPTIONS:
            line = text.count("\n", 0, found.start()) + 1
            expected = f"expected one line that sets one of {', '.join(MARKED_OPTIONS)}"
            raise ConfigError([f"line {line}: after `{MARK}`, {expected}; else remove the mark"])
        return setting.rjust(len(found[0]))

    return _STRING_OR_COMMENT.sub(without_mark, text) if MARK in text else text
