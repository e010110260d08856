"""Limits the damage of an unexpected exception, and reports it as a bug.

All nodes run the same code on the same input, so a bug that ends one node ends them all. Therefore
an exception ends only the smallest thing that owns it:

    the owner is                 use                     what the exception ends
    a connection or a request    `abort_after_bug`       that object, by its `abort`
    the task of a connection     `run_or_abort`          that connection, by its `abort`
    a callback of the reactor    `abort_callback_owner`  the object of that method, if abortable
    one of several subscribers   `call_each`             that call
    a block, such as one round   `Contained`             the block
    a task that does one job     `run_once`              the task
    a long-lived task            `keep_running`          the task, which restarts after a pause
    a step that must be done     `call_until_done`       that call, which a task then repeats

The argument `part` is the name of the subsystem under which the bug is reported. Hot code uses
`except Exception: report_bug(part)` instead of `Contained`, because that costs nothing.

An exception in a child task or in an alarm reaches the task that owns it, and so the nearest of
these handlers. A subsystem keeps its results in an object that outlives its task. In `finally` it
releases what it must not keep while it is not running, such as an address for which it has a lease:

    nursery.start_soon(keep_running, "floating addresses", addresses.run)

Only a few tasks run without containment, such as the reactor (the epoll loop), the member loop and
the commits of the stores. Where other code calls their functions, these are marked as `fatal`.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial, wraps
from typing import Any, Final, Protocol, Self

import trio

from meshlb.logs.bugs import report_bug

PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 30.0
"""The back-off before a failed task starts again doubles between these limits. It is reset once the
task has run for `PAUSE_S_MAX`.
"""


class FatalError(BaseException):
    """Ends the process, because continuing after its `__cause__` could break a guarantee.

    It is not an `Exception`, so none of the handlers in this module catches it.
    """


def fatal[**P, T](part: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that turns each exception of a function into a `FatalError`.

    It is for functions that must not be left half done. `part` names their subsystem.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def wrapper(*arguments: P.args, **keywords: P.kwargs) -> T:
            try:
                return function(*arguments, **keywords)
            except Exception as error:
                raise FatalError(part) from error

        return wrapper

    return decorate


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
    """Report the exception that `callback` has just raised, and abort its object if possible."""
    while isinstance(callback, partial):
        callback = callback.func
    owner = getattr(callback, "__self__", callback)
    if hasattr(owner, "abort"):
        abort_after_bug(owner)
    else:
        report_bug("callbacks")


def call_each[*Ts](
    part: str, callbacks: Iterable[Callable[[*Ts], object]], *arguments: *Ts
) -> None:
    """Call all `callbacks`, even if some of them raise."""
    for callback in callbacks:
        try:
            callback(*arguments)
        except Exception:
            report_bug(part)


class Contained:
    """A context manager that reports an exception as a bug in `part`, and suppresses it."""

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
        failures, base_exceptions = group.split(Exception)
        if failures is None:  # Cancellations and fatal errors are not bugs to be contained.
            return False
        self.has_failed = True
        report_bug(self._part)
        if base_exceptions is not None:
            # A cancellation or a fatal error has come at the same time.
            raise base_exceptions from None
        return True


async def run_once(part: str, job: Callable[..., Awaitable[object]], *arguments: object) -> None:
    """Await `job`; if it raises, report that as a bug in `part`, and return normally."""
    with Contained(part):
        await job(*arguments)


async def run_or_abort[*Ts](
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

    With `nursery.start`, `run` gets a `task_status`. The caller goes on once `run` has reported
    that it has started, or has raised.
    """
    first_start = _StartOnceStatus(task_status)
    keywords = {} if task_status is trio.TASK_STATUS_IGNORED else {"task_status": first_start}
    pause_s = PAUSE_S_MIN
    while True:
        began_at = trio.current_time()
        with Contained(part):
            await run(*arguments, **keywords)
            return
        first_start.started()  # `run` has raised; do not leave `nursery.start` waiting.
        if trio.current_time() - began_at >= PAUSE_S_MAX:
            pause_s = PAUSE_S_MIN
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_S_MAX)


def call_until_done(nursery: trio.Nursery, part: str, step: Callable[[], object]) -> None:
    """Call `step` now; after each exception, a task calls it again after a growing pause."""

    async def retry() -> None:
        step()

    with Contained(part):
        step()
        return
    nursery.start_soon(keep_running, part, retry)


class _StartOnceStatus:
    """A task status that passes on only the first call of `started`."""

    def __init__(self, status: trio.TaskStatus[Any]) -> None:
        self._status = status

    def started(self, value: object = None) -> None:
        status = self._status
        self._status = trio.TASK_STATUS_IGNORED
        status.started(value)
