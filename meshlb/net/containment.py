"""Lets an unexpected exception end only the smallest thing that owns it, and reports it as a bug.

All nodes run the same code on the same input, so a bug that ends one node ends them all.

    the owner is                 use                     what the exception ends
    a connection or a request    `abort_after_bug`       that object, by its `abort`
    the task of a connection     `run_or_abort`          that connection, by its `abort`
    a callback of the reactor    `abort_callback_owner`  the object of that method, if abortable
    one of several subscribers   `call_each`             that call
    a block, such as one round   `Contained`             the block
    a task that does one job     `run_once`              the task
    a task that lasts: a part    `keep_running`          the task, which restarts after a pause
    a step that must be done     `call_until_done`       that call, which a task then repeats

Code that runs often uses `except Exception: report_bug(part)` for a block, which costs nothing.

An exception in a child task or in an alarm reaches the task that owns it, and so the nearest of
these. A part keeps its results in an object that outlives its task, and releases in `finally` what
it must not keep without running, such as what a lease allows:

    nursery.start_soon(keep_running, "floating addresses", addresses.run)

Only the few tasks that docs/architecture.md lists as fatal run without containment. Where their
code is called by others, it is marked as `fatal`.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial, wraps
from typing import Any, Final, ParamSpec, Protocol, Self, TypeVar, TypeVarTuple

import trio

from meshlb.logs.bugs import report_bug

PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 30.0
"""The pause before a failed part starts again doubles between these limits. It is short again once
the part has run for `PAUSE_S_MAX`."""

P = ParamSpec("P")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class FatalError(BaseException):
    """Ends the process, because going on after its `__cause__` could break a promise.

    It is not an `Exception`, so nothing contains it.
    """


def fatal(part: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Mark a function of `part` that must not be left half done: it raises only `FatalError`."""

    def mark(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*arguments: P.args, **keywords: P.kwargs) -> T:
            try:
                return function(*arguments, **keywords)
            except Exception as error:
                raise FatalError(part) from error

        return call

    return mark


class Abortable(Protocol):
    """A connection, or anything else that can be ended at once."""

    def abort(self) -> None:
        """End at once, and release everything."""
        ...


def abort_after_bug(subject: Abortable) -> None:
    """Report the exception that is being handled, and end `subject`."""
    kind = type(subject).__name__
    report_bug("connections", "internal error on a connection; closing it", kind=kind)
    try:
        subject.abort()
    except Exception:
        report_bug("connections", "could not close a failed connection", kind=kind)


def abort_callback_owner(callback: object) -> None:
    """Report the exception that `callback` has just raised, and end its object if it can be."""
    while isinstance(callback, partial):
        callback = callback.func
    owner = getattr(callback, "__self__", callback)
    if hasattr(owner, "abort"):
        abort_after_bug(owner)
    else:
        report_bug("callbacks")


def call_each(part: str, callbacks: Iterable[Callable[[*Ts], object]], *arguments: *Ts) -> None:
    """Call all `callbacks`, even if some of them raise."""
    for callback in callbacks:
        try:
            callback(*arguments)
        except Exception:
            report_bug(part)


class Contained:
    """A block whose exception is reported as a bug in `part`, and goes no further."""

    __slots__ = ("_part", "has_failed")

    def __init__(self, part: str) -> None:
        self._part = part
        self.has_failed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None:
            return False
        group = error if isinstance(error, BaseExceptionGroup) else BaseExceptionGroup("", [error])
        failures, others = group.split(Exception)
        if failures is None:
            return False
        self.has_failed = True
        report_bug(self._part)
        if others is not None:  # A cancellation or a fatal error has come at the same time.
            raise others from None
        return True


async def run_once(part: str, job: Callable[..., Awaitable[object]], *arguments: object) -> None:
    """Await `job`; its exception is reported as a bug in `part`, and goes no further."""
    with Contained(part):
        await job(*arguments)


async def run_or_abort(
    owner: Abortable, job: Callable[[*Ts], Awaitable[object]], *arguments: *Ts
) -> None:
    """Await `job`; its exception is reported as a bug, and ends `owner`."""
    try:
        await job(*arguments)
    except Exception:
        abort_after_bug(owner)


async def keep_running(
    part: str,
    run: Callable[..., Awaitable[object]],
    *arguments: object,
    task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Await `run` until it returns; after each exception, call it again after a growing pause.

    With `nursery.start`, `run` gets a `task_status`. The caller goes on once `run` has started, or
    has failed to.
    """
    first_start = _FirstStart(task_status)
    keywords = {} if task_status is trio.TASK_STATUS_IGNORED else {"task_status": first_start}
    pause_s = PAUSE_S_MIN
    while True:
        began_at = trio.current_time()
        with Contained(part):
            await run(*arguments, **keywords)
            return
        first_start.started()
        if trio.current_time() - began_at >= PAUSE_S_MAX:
            pause_s = PAUSE_S_MIN
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_S_MAX)


def call_until_done(nursery: trio.Nursery, part: str, step: Callable[[], object]) -> None:
    """Call `step` now; after each exception, a task calls it again after a growing pause."""

    async def again() -> None:
        step()

    with Contained(part):
        step()
        return
    nursery.start_soon(keep_running, part, again)


class _FirstStart:
    """A task status that passes on only the first call of `started`."""

    def __init__(self, status: trio.TaskStatus[Any]) -> None:
        self._status = status

    def started(self, value: object = None) -> None:
        status = self._status
        self._status = trio.TASK_STATUS_IGNORED
        status.started(value)
