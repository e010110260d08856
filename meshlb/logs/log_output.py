"""Configures a node's log: it goes to stderr, as text in a terminal and as JSON elsewhere.

The reader of the log may stall (a stopped terminal, a container's log driver, a hung disk), and no
event loop should wait for that. So after `make_stderr_non_blocking`, a thread does the writing. A
line that cannot be written, because the disk is full or the reader is gone, is lost, and the node
continues.
"""

import atexit
import contextlib
import io
import logging
import os
import select
import sys
import threading
import time
from collections.abc import Mapping
from queue import SimpleQueue
from typing import Any, Final, TextIO

import structlog

from meshlb.logs import journald
from meshlb.logs.bugs import first_failure, frames_of, report_bug
from meshlb.logs.recent_events import recent
from meshlb.logs.throttle import LogThrottle
from meshlb.text.terminal import legible, legible_lines

LINES_MAX: Final = 4_096
"""The most lines that wait to be written; further ones are dropped, and counted."""

FLUSH_S_MAX, FLUSH_STALL_S_MAX = 5.0, 1.0
"""How long an exiting process waits to flush its log: in total, and without any progress."""

WRITE_RETRY_S: Final = 0.25
"""The pause of the writing thread after an internal error."""

STDERR: Final = 2

current_options = {"level": "info", "form": "auto"}
"""The arguments of the latest `configure`, so that workers can be started with the same ones."""

log = structlog.get_logger()


class NonBlockingStderr(io.TextIOBase):
    """Replaces `sys.stderr`: `write` never waits, as a thread does the actual writing.

    A line is either queued as a whole, or dropped.

    Attributes:
        dropped: how many lines were lost since the start.
    """

    def __init__(self, descriptor: int) -> None:
        """Write to `descriptor`, whose flags stay as they are: other processes may share it."""
        self.dropped = 0
        self._descriptor = descriptor
        self._reported_drops = 0
        """How many of the dropped lines the log has mentioned."""
        self._write_count = 0
        self._has_partial_line = False
        """Whether a failed write has left half a line, which the next write has to end first."""
        self._is_thread_running = False
        self._local = threading.local()
        """Per thread, the attribute `begun` has the text that is not followed by a newline yet."""
        # `SimpleQueue` allows a `put` during a `put`, for instance by a destructor that logs. An
        # event in the queue is set once the lines before it are written; see `drain`.
        self._queue: SimpleQueue[bytes | threading.Event] = SimpleQueue()

    @property
    def encoding(self) -> str:  # type: ignore[override]  # the base has a plain attribute
        """The encoding of the written text."""
        return "utf-8"

    def fileno(self) -> int:
        """Return the descriptor, for code that writes to it directly."""
        return self._descriptor

    def isatty(self) -> bool:
        """Return whether the output is a terminal."""
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, text: str) -> int:
        """Queue all complete lines, and keep an unfinished line for the next call."""
        unwritten = getattr(self._local, "begun", "") + text
        complete_lines, newline, partial_line = unwritten.rpartition("\n")
        self._local.begun = partial_line
        if newline:
            self._queue_or_drop((complete_lines + newline).encode(errors="backslashreplace"))
        return len(text)

    def _queue_or_drop(self, lines: bytes) -> None:
        if self._queue.qsize() >= LINES_MAX:
            self.dropped += lines.count(b"\n")
        elif self._ensure_thread():
            self._queue.put(lines)
        elif is_writable(self._descriptor):  # There is no thread, so write here if that is quick.
            self._write_blocking(lines)
        else:
            self.dropped += lines.count(b"\n")

    def _ensure_thread(self) -> bool:
        """Start the writing thread unless it is running; return False if that is not possible."""
        if not self._is_thread_running:
            # Set this first, in case starting the thread writes to stderr.
            self._is_thread_running = True
            try:
                threading.Thread(target=self._run, name="log", daemon=True).start()
            except RuntimeError:  # The machine has no thread to spare just now.
                self._is_thread_running = False
        return self._is_thread_running

    def _run(self) -> None:
        while True:
            try:
                self._write_all()
            except Exception:
                report_bug("logging")
                time.sleep(WRITE_RETRY_S)

    def _write_all(self) -> None:
        while True:
            lines = self._queue.get()
            if isinstance(lines, threading.Event):
                lines.set()
            elif self._write_blocking(lines) and self._queue.qsize() < LINES_MAX // 2:
                # The output works again and the queue has space, so report the lines that were
                # lost.
                newly_dropped = self.dropped - self._reported_drops
                self._reported_drops = self.dropped
                if newly_dropped:
                    log.warning(
                        "dropped lines of this log: its output did not accept them",
                        lines=newly_dropped,
                    )

    def _write_blocking(self, lines: bytes) -> bool:
        """Write `lines`, however long it takes; return whether that succeeded."""
        remaining = memoryview(b"\n" + lines if self._has_partial_line else lines)
        size = len(remaining)
        try:
            while remaining:
                try:
                    remaining = remaining[os.write(self._descriptor, remaining) :]
                except BlockingIOError:  # Another process that shares it has made it non-blocking.
                    is_writable(self._descriptor, timeout_s=1.0)
        except OSError:
            self.dropped += lines.count(b"\n")
            self._has_partial_line = self._has_partial_line or len(remaining) < size
            return False
        self._has_partial_line = False
        self._write_count += 1
        return True

    def drain(self) -> None:
        """Wait a limited time until everything is written; give up if the output is stalled."""
        if getattr(self._local, "begun", ""):
            self.write("\n")
        all_written = threading.Event()
        self._queue.put(all_written)
        deadline = time.monotonic() + FLUSH_S_MAX
        written = -1  # The loop ends when a wait has passed without any write.
        while written != self._write_count and time.monotonic() < deadline:
            written = self._write_count
            if not self._is_thread_running or all_written.wait(FLUSH_STALL_S_MAX):
                return


def is_writable(descriptor: int, *, timeout_s: float = 0.0) -> bool:
    """Return whether a short line can be written without blocking, now or within `timeout_s`."""
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return bool(poll.poll(timeout_s * 1_000))


_non_blocking_stderr: NonBlockingStderr | None = None


def make_stderr_non_blocking() -> None:
    """Make sure that writing to stderr never blocks this process from now on."""
    global _non_blocking_stderr
    if sys.stderr is not sys.__stderr__:
        return  # A test has replaced it, or this was done before.
    # If stdin, stdout or stderr is closed, open /dev/null in its place. Otherwise a file of the
    # store could get that descriptor.
    with contextlib.suppress(OSError):
        while (descriptor := os.open(os.devnull, os.O_RDWR)) <= STDERR:
            pass
        os.close(descriptor)
    sys.stderr = _non_blocking_stderr = NonBlockingStderr(STDERR)
    atexit.register(_non_blocking_stderr.drain)


def drain() -> None:
    """Wait a limited time until this process's log is written, unless the output is stalled."""
    if _non_blocking_stderr is not None:
        _non_blocking_stderr.drain()


def dropped() -> int:
    """Return how many lines of this process were lost."""
    return 0 if _non_blocking_stderr is None else _non_blocking_stderr.dropped


def configure(*, level: str, form: str) -> None:
    """Configure structlog for this process; `level` and `form` are the options of `meshlb run`."""
    current_options.update(level=level, form=form)
    min_level = logging.getLevelName(level.upper())
    in_colour = sys.stderr.isatty()
    as_text = form == "text" or (form == "auto" and in_colour)

    processors: list[structlog.typing.Processor] = [
        _TracebackThrottle(),
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _record_and_filter(min_level),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    render: structlog.typing.Processor
    if as_text:
        processors.append(_escape_unprintable)
        render = structlog.dev.ConsoleRenderer(
            colors=in_colour, exception_formatter=_write_traceback
        )
    else:
        processors += [structlog.processors.format_exc_info, _put_main_fields_first]
        render = structlog.processors.JSONRenderer()
    processors.append(_with_journal_priority(render) if journald.stderr_is_journal() else render)

    structlog.configure(
        processors=processors,
        # Even at a higher level, info events have to reach the list of recent events.
        wrapper_class=_logger_class(min(min_level, logging.INFO)),
        logger_factory=structlog.WriteLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=False,
    )

    accept_logger = logging.getLogger("trio.serve_listeners")
    accept_logger.handlers = [_AcceptFailureHandler()]
    accept_logger.propagate = False


def _logger_class(min_level: int) -> type[structlog.typing.FilteringBoundLogger]:
    """Return a class of loggers that never raise, so that a bug in logging costs only its line."""

    def write(
        logger: structlog.BoundLoggerBase, method: str, event: str | None = None, /, **fields: Any
    ) -> None:
        try:
            structlog.BoundLoggerBase._proxy_to_logger(logger, method, event, **fields)
        except OSError:
            pass  # The output is full or closed.
        except Exception:
            _report_failure_to_log(fields)

    # In spite of its underscore, structlog documents this method for subclasses.
    base = structlog.make_filtering_bound_logger(min_level)
    return type("ContainedLogger", (base,), {"_proxy_to_logger": write})


def _report_failure_to_log(fields: Mapping[str, Any]) -> None:
    """Report the exception that logging a line with `fields` has raised.

    If that line was itself such a report, do nothing, which avoids endless recursion.
    """
    if fields.get("part") != "logging":
        report_bug("logging")


def _record_and_filter(min_level: int) -> structlog.typing.Processor:
    """Return a processor that records each event as recent, and drops those below `min_level`.

    So the list of recent events is the same at every level of the log.
    """

    def process(
        logger: object, method: str, fields: structlog.typing.EventDict
    ) -> structlog.typing.EventDict:
        try:
            recent.add(fields["level"], fields["event"], fields)
        except Exception:
            _report_failure_to_log(fields)
        if logging.getLevelName(fields["level"].upper()) < min_level:
            raise structlog.DropEvent
        return fields

    return process


ERROR_LOG_EVERY_S: Final = 10.0
ERROR_LOG_EVERY_S_MAX: Final = 6 * 3_600.0
"""The time before the log repeats an internal error doubles between these limits."""


class _TracebackThrottle:
    """Drops a traceback that was logged a short time ago, as each client may hit the same bug."""

    def __init__(self) -> None:
        self._throttle = LogThrottle(ERROR_LOG_EVERY_S, interval_s_max=ERROR_LOG_EVERY_S_MAX)

    def __call__(
        self, logger: object, method: str, fields: structlog.typing.EventDict
    ) -> structlog.typing.EventDict:
        if fields.get("exc_info") is True and (error := first_failure(sys.exception())) is not None:
            kind = fields["event"], fields.get("part"), type(error).__name__, frames_of(error)
            times = self._throttle.due(time.monotonic(), kind)
            if not times:
                raise structlog.DropEvent
            fields["times"] = times
        return fields


ACCEPT_FAILURE_LOG_EVERY_S: Final = 60.0
"""How often the log repeats that connections cannot be accepted, as for lack of descriptors."""


class _AcceptFailureHandler(logging.Handler):
    """Logs in one line why trio cannot accept connections, which it reports ten times a second.

    This covers the ports of the admin API, Redis, the cluster and DNS. The proxy's listeners log
    such failures themselves.
    """

    def __init__(self) -> None:
        super().__init__()
        self._throttle = LogThrottle(ACCEPT_FAILURE_LOG_EVERY_S)

    def emit(self, record: logging.LogRecord) -> None:
        """Log the failure, unless one was logged within the last minute."""
        if not self._throttle.due(time.monotonic()):
            return
        error = record.exc_info[1] if record.exc_info else None
        reason = getattr(error, "strerror", None) or record.getMessage()
        log.error("cannot accept new connections; logged at most once a minute", reason=reason)


class _Quoted:
    """A text that is shown in quotes, with an escape sequence for each unprintable character."""

    __slots__ = ("_text",)

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return repr(self._text)


def _escape_unprintable(
    logger: object, method: str, fields: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Escape all unprintable characters, so that a terminal gets nothing but text."""
    for name, value in fields.items():
        if isinstance(value, str) and not value.isprintable():
            fields[name] = legible(value) if name == "event" else _Quoted(value)
    return fields


def _write_traceback(file: TextIO, exc_info: structlog.typing.ExcInfo) -> None:
    buffer = io.StringIO()
    structlog.dev.plain_traceback(buffer, exc_info)
    file.write(legible_lines(buffer.getvalue()))


def _put_main_fields_first(
    logger: object, method: str, fields: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Put the time, level and event first, as a pager shows only the beginning of a line."""
    return {name: fields.pop(name) for name in ("timestamp", "level", "event")} | dict(fields)


def _with_journal_priority(render: structlog.typing.Processor) -> structlog.typing.Processor:
    """Wrap the renderer `render`, so that each line begins with its priority for the journal."""

    def render_with_priority(
        logger: object, method: str, fields: structlog.typing.EventDict
    ) -> str:
        level = fields["level"]
        return journald.with_priority(str(render(logger, method, fields)), level)

    return render_with_priority
