"""Writes the access logs: one line for each response.

Owns the log files; `access_line` formats the lines. Requests only queue their lines here, and a
thread writes them once a second, so that a slow disk delays no request. Each batch opens the file
again, so log rotation needs no signal to the node. Several processes may write to the same file,
because each batch is appended with a single write.
"""

import errno
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.config.schema import ListenerSettings
from meshlb.counters import ProxyCounters
from meshlb.errors import ConfigError
from meshlb.net.sockets import describe

WRITE_EVERY_S: Final = 1.0

LINES_MAX: Final = 65_536
"""The most lines that wait for one file; further lines are dropped and counted."""

MODE: Final = 0o640
"""The mode of a new log file. It is private because targets and addresses are the clients' own."""

FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""Errors of a disk that has no room for a new file at the moment."""

log = structlog.get_logger()


class AccessLog:
    """One access-log file and the lines that wait for it."""

    __slots__ = ("_counters", "_is_failing", "_is_torn", "_lines", "_path")

    def __init__(self, path: Path, counters: ProxyCounters) -> None:
        """Count dropped lines in `counters`."""
        self._path = path
        self._counters = counters
        self._lines: list[bytes] = []
        self._is_failing = False
        self._is_torn = False

    def note(self, line: bytes) -> None:
        """Queue a line for the next batch."""
        if len(self._lines) >= LINES_MAX:
            self._counters.access_lines_lost += 1
            return
        self._lines.append(line)

    def take(self) -> list[bytes]:
        """Return the next batch, which the caller must `write`."""
        lines, self._lines = self._lines, []
        return lines

    def write(self, lines: list[bytes]) -> None:
        """Append a batch. This blocks, and only one thread at a time may call it."""
        try:
            self._append((b"\n" if self._is_torn else b"") + b"".join(lines))
        except OSError as error:
            self._counters.access_lines_lost += len(lines)
            if not self._is_failing:
                log.error(
                    "cannot write an access log; dropping its lines",
                    path=str(self._path),
                    reason=describe(error),
                )
            self._is_failing = True
        else:
            if self._is_failing:
                log.info("writing an access log works again", path=str(self._path))
            self._is_failing = False

    def _append(self, batch: bytes) -> None:
        descriptor = _open(self._path)
        try:
            while batch:
                batch = batch[os.write(descriptor, batch) :]
                self._is_torn = bool(batch)
        finally:
            os.close(descriptor)


class AccessLogs:
    """All access-log files of a data plane; listeners may share one."""

    def __init__(self, counters: ProxyCounters) -> None:
        """Count dropped lines in `counters`."""
        self._counters = counters
        self._logs: dict[Path, AccessLog] = {}

    def at(self, path: Path | None) -> AccessLog | None:
        """Return the log that writes to `path`, or None without a path."""
        if path is None:
            return None
        return self._logs.setdefault(path, AccessLog(path, self._counters))

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            await trio.sleep(WRITE_EVERY_S)
            for each in list(self._logs.values()):
                if lines := each.take():
                    try:
                        await trio.to_thread.run_sync(each.write, lines)
                    except RuntimeError:  # No thread can be started.
                        each.write(lines)

    def close(self) -> None:
        """Write the lines that are still queued."""
        for each in self._logs.values():
            if lines := each.take():
                each.write(lines)


def try_out(listeners: Iterable[ListenerSettings]) -> None:
    """Open each `access_log` once, to find out whether it can be written.

    Raises:
        ConfigError: a file cannot be written, for a reason that will not go away without a change.
    """
    for listener in listeners:
        path = listener.access_log
        if path is None:
            continue
        try:
            os.close(_open(path))
        except OSError as error:
            if error.errno in FULL or (error.errno == errno.ENXIO and path.is_fifo()):
                continue  # Lines are dropped until there is room or a reader.
            reason = f"listener {listener.name}: access_log {path}: {describe(error)}"
            raise ConfigError([reason]) from error


def _open(path: Path) -> int:
    """Open `path` for appending. Fail, rather than wait, if it is a pipe without a reader."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_CLOEXEC
    return os.open(path, flags, MODE)
