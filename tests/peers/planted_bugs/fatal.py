"""The closed list of places whose failure may end a process; docs/architecture.md says why."""

import re
from collections.abc import Sequence

from tests.peers.planted_bugs.program import Frame

_IN_LOOP = r"net/(reactor|direct_poll|deadlines|alarms)\.py:\S+"

FATAL = {
    # No other frame may follow: a handler that the loop calls is not part of it.
    "reactor": rf"net/reactor\.py:run( {_IN_LOOP})*$|net/alarms\.py:run( {_IN_LOOP})*$",
    "member loop": r"cluster/member_loop\.py:(run|run_round|run_woken|run_due|on_flushed)\b",
    "commit of a store": r"store/\S+:(_|force_|begin_|end_)?commit\b",
    # A node prints only the cause, whose traceback begins in the wrapper of `@fatal`.
    "FatalError": r"^FatalError|net/containment\.py:call\b",
}
"""Patterns for a traceback that is written as `FILE:FUNCTION FILE:FUNCTION`, innermost last."""


def fatal_part(frames: Sequence[Frame], *, is_fatal_error: bool) -> str:
    """Return the entry that allows an exit with this traceback, or an empty string."""
    path = "FatalError " * is_fatal_error + " ".join(f"{it.file}:{it.function}" for it in frames)
    return next((name for name, pattern in FATAL.items() if re.search(pattern, path)), "")
