"""`meshlb` that counts its bytecode instructions from one SIGUSR1 to the next; see `bytecode`."""

import marshal
import os
import runpy
import signal
import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

Counts = Counter[tuple[str, int, str, int]]
"""Instructions by the file, first line and name of their function, and by their own line."""

CALLS = -1
"""Stands for the line in the entry that counts the calls of a function."""

BELOW = os.environ.get("COUNTED_BELOW")
"""If set, only the function of this name counts, with all that it calls."""

WITHOUT = os.environ.get("COUNTED_WITHOUT", "").split()
"""Functions below it that do not count, with all that they call."""

counts: Counts = Counter()


def is_counted(frame: FrameType) -> bool:
    name, caller = frame.f_code.co_qualname, frame.f_back
    is_below = caller is not None and caller.f_trace is not None
    return BELOW in (None, name) or (is_below and name not in WITHOUT)


def count(frame: FrameType, event: str, argument: Any) -> Any:
    """What the interpreter calls when a function begins, and then for each instruction of it."""
    if event == "call" and not is_counted(frame):
        return None
    frame.f_trace_lines = False
    frame.f_trace_opcodes = True
    if event in ("call", "opcode"):
        code, line = frame.f_code, CALLS if event == "call" else frame.f_lineno or 0
        counts[code.co_filename, code.co_firstlineno, code.co_qualname, line] += 1
    return count


def begin_or_end(*_: Any) -> None:
    if sys.gettrace() is None:
        sys.settrace(count)
        return
    sys.settrace(None)
    file = Path(os.environ["COUNTED"])
    unfinished = file.with_suffix(".new")
    unfinished.write_bytes(marshal.dumps(dict(counts)))
    counts.clear()
    unfinished.rename(file)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, begin_or_end)
    runpy.run_module("meshlb", run_name="__main__", alter_sys=True)
