"""Logs and counts the unexpected exceptions that this process has survived.

`net.containment` decides what such an exception ends. Each is reported with the part of the node
that it has interrupted, named as an operator would name it, such as "health checks".

Workers, and old processes that remain after an upgrade, pass their bugs on to the node's main
process. After an upgrade the register is empty, as the new program may have fixed the old bugs.
"""

import contextlib
import sys
import threading
import time
import traceback
from typing import Final, NamedTuple

import structlog

from meshlb.bounded import keep_newest

BUGS_MAX: Final = 32
"""The most distinct bugs that are kept. Beyond it, the bug that occurred longest ago is forgotten.
"""

FRAMES_MAX: Final = 12
"""How many of the innermost frames of a traceback are kept; the log has all of them."""

log = structlog.get_logger()


class Bug(NamedTuple):
    """All occurrences of one exception at one line.

    The exception's message is left out, because it may quote the data of users.
    """

    part: str
    """The part of the node that was interrupted, such as "health checks"."""
    error: str
    """The name of the exception's class."""
    frames: tuple[str, ...]
    """The traceback of the latest occurrence, innermost last."""
    times: int
    last_at: float
    """The time of the latest occurrence, in monotonic seconds."""


class BugRegister:
    """The bugs of a process, to which any thread may add; `total` counts all occurrences."""

    def __init__(self) -> None:
        self._bugs: dict[tuple[str, ...], Bug] = {}
        self._lock = threading.RLock()
        self.total = 0

    def add(self, bug: Bug) -> None:
        """Count the occurrences of `bug`, together with earlier ones."""
        # Occurrences are the same bug if they agree in part, exception class and innermost frame.
        key = bug.part, bug.error, *bug.frames[-1:]
        with self._lock:
            self.total += bug.times
            if (earlier := self._bugs.get(key)) is not None:
                bug = bug._replace(times=earlier.times + bug.times)
            keep_newest(self._bugs, key, bug, BUGS_MAX)

    def all(self) -> list[Bug]:
        """Return the bugs, ordered by their latest occurrence."""
        with self._lock:
            return list(self._bugs.values())

    def take(self) -> list[Bug]:
        """Return the bugs, ordered by their latest occurrence, and forget them."""
        with self._lock:
            taken = self.all()
            self._bugs = {}
        return taken


bugs: Final = BugRegister()


def report_bug(
    part: str, event: str = "internal error; this node keeps running", /, **fields: object
) -> None:
    """Count the exception that is being handled, and log it as `event`. This never raises."""
    with contextlib.suppress(Exception):
        error = first_failure(sys.exception())
        frames = frames_of(error)[-FRAMES_MAX:]
        bugs.add(Bug(part, type(error).__name__, frames, 1, time.monotonic()))
    with contextlib.suppress(Exception):
        log.exception(event, part=part, **fields)


def first_failure(error: BaseException | None) -> BaseException | None:
    """Return `error`; of an exception group, its first exception, preferably not a cancellation."""
    while isinstance(error, BaseExceptionGroup):
        error = (error.subgroup(Exception) or error).exceptions[0]
    return error


def frames_of(error: BaseException | None) -> tuple[str, ...]:
    """Return the module, line and function of each frame of the traceback, innermost last."""
    return tuple(
        f"{frame.f_globals.get('__name__')}:{line} in {frame.f_code.co_qualname}"
        for frame, line in traceback.walk_tb(error.__traceback__ if error else None)
    )
