"""Finds the exceptions that meshlb has survived, in this process and in the logs of others."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from meshlb.logs.bugs import bugs
from meshlb.net.containment import FatalError

REPORT = re.compile(
    r'^\{(?=.*"part": ).*Traceback \(most recent.*'
    r"|^.* part=.*\n.*Traceback \(most recent.*(?:\n .*)*\n?.*",
    re.MULTILINE,
)
"""What `report_bug` logs, as JSON or as text."""

_logs: dict[Path, tuple[int, Callable[[], bool]]] = {}
"""How many bytes of each log have been read, and whether its process still runs."""


def watch(log: Path, is_running: Callable[[], bool]) -> None:
    """Search all that is added to this log from now on."""
    _logs[log] = (_logs[log][0] if log in _logs else log.stat().st_size), is_running


@contextmanager
def none_contained() -> Iterator[None]:
    """Raise an ordinary exception for any bug in the block, as simulators and fuzzers expect."""
    before = bugs.total
    try:
        yield
    except FatalError as error:
        raise error.__cause__ from None
    assert bugs.total == before, "\n".join(["meshlb has contained a bug", *take()])


def reports_in(text: str) -> list[str]:
    return REPORT.findall(text) if "Traceback" in text else []


def take() -> list[str]:
    """Describe each bug that was contained since the last call."""
    found = ["\n  ".join([f"{bug.error} in {bug.part}", *bug.frames]) for bug in bugs.take()]
    for log, (offset, is_running) in list(_logs.items()):
        may_grow, added = is_running(), b""
        with suppress(OSError):
            if log.is_file():  # Some tests log to a pipe.
                with log.open("rb") as file:
                    file.seek(offset)
                    added = file.read().rpartition(b"\n")[0]
        for report in reports_in(added.decode(errors="replace")):
            found.append(f"{log}: {report}".replace("\\n", "\n  "))
        if may_grow:
            _logs[log] = offset + len(added), is_running
        else:
            del _logs[log]
    return found
