"""Writes the access logs: one line for each response.

`access_line` formats the lines. Requests only queue their lines here, and a thread writes them once
a second, so that a slow disk or reader delays no request. Each batch opens its file again, so log
rotation needs no signal to the node. Several processes may write to the same destination: a batch
is appended to a file with a single write, and goes to a pipe or socket in pieces of whole lines,
which the kernel does not mix with those of others. A named pipe is also held open between batches,
because its reader would take the last writer's close for the end of its input.
"""

import errno
import os
import socket
import stat
import tempfile
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from select import PIPE_BUF
from typing import Any, Final

import structlog
import trio

from meshlb.config.schema import ListenerSettings, RedisSettings, Settings
from meshlb.config.values.log_destinations import STDERR, STDOUT, LogDestination, Syslog
from meshlb.counters import ProxyCounters
from meshlb.errors import ConfigError
from meshlb.logs.bugs import report_bug
from meshlb.logs.log_output import is_writable
from meshlb.model import UnixAddress
from meshlb.net import alarms
from meshlb.net.containment import run_once
from meshlb.net.deferred import DeferredCalls
from meshlb.net.sockets.tcp import describe
from meshlb.proxy.logs.access_line import MONTHS, AccessLine

WRITE_EVERY_S: Final = 1.0

LINES_MAX: Final = 65_536
"""The most lines that wait for one destination; further lines are dropped and counted."""

BATCH_S_MAX: Final = 1.0
"""How long a batch waits for a slow reader.

Lines that are left then go with the next batch, or are dropped when the process ends.
"""

SYSLOG_BYTES_MAX: Final = 65_000
"""The longest syslog message, which has to fit a datagram; a longer line is cut."""

SPREAD_S: Final = 0.8
GAP_S_MAX: Final = 0.01
"""Syslog by UDP spreads a batch over `SPREAD_S`, with at most `GAP_S_MAX` between two lines.

The usual receive buffer holds fewer than 200 lines, and nothing tells a sender that it is full.
"""

PAUSE_S_MIN: Final = 0.002
"""The shortest pause between datagrams. Shorter gaps add up, as a pause costs a thread switch."""

CATCH_UP_S_MAX: Final = 0.02
"""The most time by which a syslog sender that has fallen behind catches up, with a burst."""

STREAMS: Final = {STDOUT: 1, STDERR: 2}
"""The descriptors of the standard streams."""

FILE_MODE: Final = 0o640
"""The mode of a new log file: not world-readable, since it has clients' URLs and addresses."""

NOTE: Final = "note"
"""The name of the `AccessLog` method by which the C code queues a line."""

DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The errors of a disk that has no space for a new file at the moment."""

log = structlog.get_logger()


class AccessLog:
    """One destination of log lines, such as a file, and the lines that wait for it."""

    __slots__ = (
        "_counters",
        "_destination",
        "_failure",
        "_is_torn",
        "_lines",
        "_pipe",
        "_pipe_lock",
        "_reported_failure",
        "_unformatted",
        "_unwritten",
    )

    def __init__(self, destination: LogDestination, counters: ProxyCounters) -> None:
        """Count dropped lines in `counters`."""
        self._destination = destination
        self._counters = counters
        self._lines: list[bytes] = []
        """The lines for the next batch."""
        self._unformatted = DeferredCalls()
        """Calls that each format one line, and add it to `_lines`."""
        self._unwritten: deque[bytes] = deque()
        """The lines of the batch that is being written, and any that an earlier batch has left."""
        self._failure = ""
        """Why the last batch could not be written; empty if it could."""
        self._reported_failure = ""
        """This log's key in `failing_access_logs`; empty if it has none."""
        self._is_torn = False
        """Whether the last write to the file was partial, so that it may end within a line."""
        self._pipe: int | None = None
        """The descriptor that keeps a named pipe open."""
        self._pipe_lock = threading.Lock()

    @property
    def pending_count(self) -> int:
        """The number of lines that have not been written yet."""
        return len(self._unformatted) + len(self._lines) + len(self._unwritten)

    def note(self, line: bytes) -> None:
        """Queue a line for the next batch."""
        if self._unformatted:  # Lines from `note_later` are older, so they go first.
            self._unformatted.run()
        if len(self._lines) + len(self._unwritten) >= LINES_MAX:
            self._counters.access_lines_lost += 1
            self._counters.access_lines_over_limit += 1
            return
        self._lines.append(line)

    def note_later(self, formatter: Callable[[AccessLine], bytes], line: AccessLine) -> None:
        """Queue `line`, but format it later, together with others."""
        self._unformatted.add(lambda: self.note(formatter(line)))

    def take_batch(self) -> list[bytes]:
        """Return the next batch, which the caller must `write`."""
        self._unformatted.run()
        lines = self._lines
        self._lines = []
        return lines

    def write(self, lines: list[bytes], pause: Callable[[float], None] = time.sleep) -> None:
        """Write a batch. This blocks, and only one thread at a time may call it.

        `pause` waits between datagrams.
        """
        destination = self._destination
        self._unwritten += lines
        try:
            if isinstance(destination, Syslog):
                _send_to_syslog(destination, self._unwritten, pause)
            else:
                self._write_to(destination)
        except OSError as error:
            self._counters.access_lines_lost += len(self._unwritten)
            self._unwritten.clear()
            if not self._failure:
                log.error(
                    "cannot write an access log; dropping its lines",
                    path=str(destination),
                    reason=describe(error),
                )
            self._failure = describe(error)
        except Exception:
            report_bug("access logs")
            self._counters.access_lines_lost += len(self._unwritten)
            self._unwritten.clear()
        else:
            if self._failure:
                log.info("writing an access log works again", path=str(destination))
            self._failure = ""

    def report_failure(self) -> None:
        """Let the counters show whether the last batch has failed; call this on the event loop."""
        failing = self._counters.failing_access_logs
        failing.pop(self._reported_failure, None)
        self._reported_failure = self._failure and f"{self._destination}\n{self._failure}"
        if self._reported_failure:
            failing[self._reported_failure] = 1

    def hold_pipe(self) -> None:
        """Keep the destination open, if it is a named pipe that has a reader."""
        if isinstance(self._destination, Path):
            with suppress(OSError):  # The next batch tries again, and reports the reason.
                if self._destination.is_fifo():
                    self._replace_pipe(_open(self._destination))

    def release_pipe(self) -> None:
        """Close what `hold_pipe` or the last batch has kept open."""
        self._replace_pipe(None)

    def _replace_pipe(self, descriptor: int | None) -> None:
        with self._pipe_lock:
            if self._pipe is not None:
                os.close(self._pipe)
            self._pipe = descriptor

    def _write_to(self, path: Path) -> None:
        descriptor = _open(path)
        try:
            mode = os.fstat(descriptor).st_mode
            self._replace_pipe(os.dup(descriptor) if stat.S_ISFIFO(mode) else None)
            if stat.S_ISREG(mode):
                self._append(descriptor)
            else:
                _write_to_stream(descriptor, self._unwritten)
        finally:
            os.close(descriptor)

    def _append(self, descriptor: int) -> None:
        """Append the unwritten lines to a regular file, with a single write if possible."""
        batch = (b"\n" if self._is_torn else b"") + b"".join(self._unwritten)
        while batch:
            batch = batch[os.write(descriptor, batch) :]
            self._is_torn = bool(batch)
        self._unwritten.clear()


class AccessLogs:
    """All access logs of a process. Listeners with the same destination share one."""

    def __init__(self, counters: ProxyCounters, before_batch: Callable[[], None]) -> None:
        """Count dropped lines in `counters`.

        `before_batch` is called before each batch, to queue the lines that are buffered elsewhere.
        """
        self._counters = counters
        self._before_batch = before_batch
        self._logs: dict[LogDestination, AccessLog] = {}

    def log_for(self, destination: LogDestination | None) -> AccessLog | None:
        """Return the log that writes to `destination`, or None without one."""
        if destination is None:
            return None
        return self._logs.setdefault(destination, AccessLog(destination, self._counters))

    def hold_pipes(self, settings: Settings) -> None:
        """Keep the named pipes of `settings` open. This uses the disk, so it is for a start.

        It waits for no line, so that a reader outlives the old process of an upgrade. A pipe that a
        reload adds is held from its first batch on.
        """
        for table in settings.access_log_tables.values():
            if (access_log := self.log_for(table.access_log)) is not None:
                access_log.hold_pipe()

    def release_other_pipes(self, settings: Settings) -> None:
        """Close the named pipes that `settings` no longer has."""
        wanted = {table.access_log for table in settings.access_log_tables.values()}
        for destination in self._logs.keys() - wanted:
            self._logs[destination].release_pipe()

    async def run(self) -> None:
        """Write the queued lines about every `WRITE_EVERY_S`, until cancelled."""
        # Each log has its own lock, so that a destination that hangs delays no other one.
        locks: defaultdict[AccessLog, trio.Lock] = defaultdict(trio.Lock)
        async with trio.open_nursery() as nursery:
            while True:
                for access_log in self._logs.values():
                    lock = locks[access_log]
                    if access_log.pending_count and not lock.statistics().tasks_waiting:
                        # `run_once` reports an exception as a bug, so that this loop goes on.
                        nursery.start_soon(run_once, "access logs", _write_batch, access_log, lock)
                # Wait until there are lines again, and look for them every `WRITE_EVERY_S`.
                await alarms.until(self._has_lines, WRITE_EVERY_S)

    def _has_lines(self) -> bool:
        self._before_batch()
        return any(access_log.pending_count for access_log in self._logs.values())

    def close(self) -> None:
        """Write the lines that are still queued."""
        self._before_batch()
        for access_log in self._logs.values():
            if access_log.pending_count:
                access_log.write(access_log.take_batch())
            access_log.release_pipe()


async def _write_batch(access_log: AccessLog, lock: trio.Lock) -> None:
    """Write the next batch under `lock`, so that no two threads write the same log."""
    async with lock:
        if not access_log.pending_count:  # The batch before this one had all the lines.
            return
        lines = access_log.take_batch()
        # Once they are taken, the lines are written even if the process is stopping.
        with trio.CancelScope(shield=True):
            try:
                limiter = trio.CapacityLimiter(1)
                await trio.to_thread.run_sync(access_log.write, lines, limiter=limiter)
            except RuntimeError:
                # No thread can be started. Write on the event loop, but without the pauses between
                # datagrams, which would delay clients.
                access_log.write(lines, pause=lambda _: None)
        access_log.report_failure()


def check_log_files(
    listeners: Iterable[ListenerSettings],
    redis: RedisSettings | None = None,
    *,
    creates: bool = True,
) -> None:
    """Open the file of each `access_log` once, to find out whether it can be written.

    A syslog server is not tried, because it may start later. Of a named pipe only the permissions
    are checked, because closing it would end its reader. If `creates` is False, a missing file is
    not created; its folder is tested with a temporary file instead.

    Raises:
        ConfigError: a file cannot be written, for a reason that will not go away without a change.
    """
    logs = {f"listener {listener.name}": listener.access_log for listener in listeners}
    if redis is not None:
        logs["Redis port"] = redis.access_log
    for owner, path in logs.items():
        if not isinstance(path, Path):
            continue
        try:
            if path.is_fifo() and os.access(path, os.W_OK, effective_ids=True):
                continue
            if creates or path in STREAMS or path.exists():
                os.close(_open(path))
            else:
                tempfile.TemporaryFile(dir=os.path.dirname(os.path.realpath(path))).close()
        except OSError as error:
            if error.errno in DISK_FULL_ERRNOS:
                continue  # Lines are dropped until the disk has space.
            reason = f"{owner}: access_log {path}: {describe(error)}"
            if error.errno == errno.ENXIO and path.is_socket():
                reason += f'; for a syslog socket, write "syslog:server=unix:{path}"'
            raise ConfigError([reason]) from error


def _open(path: Path) -> int:
    """Open `path` for appending. Fail, rather than wait, if it is a pipe without a reader."""
    # Duplicate a standard stream instead of opening its path. Opening fails if the stream is a
    # socket, or a pipe of another user.
    if (stream := _stream_at(path)) is not None:
        return os.dup(stream)
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_CLOEXEC
    return os.open(path, flags, FILE_MODE)


def _stream_at(path: Path) -> int | None:
    """Return the descriptor of the standard stream at `path`, which may be a link, or None."""
    if path in STREAMS:
        return STREAMS[path]
    with suppress(OSError):
        status = path.stat()
        for stream in STREAMS.values():
            if not stat.S_ISCHR(status.st_mode) and os.path.samestat(status, os.fstat(stream)):
                return stream
    return None


def _write_to_stream(descriptor: int, lines: deque[bytes]) -> None:
    """Write `lines` to a pipe, socket or terminal for at most `BATCH_S_MAX`; remove those written.

    Other processes share the flags of a standard stream, so it is not made non-blocking.
    """
    deadline = time.monotonic() + BATCH_S_MAX
    while lines and (remaining_s := deadline - time.monotonic()) > 0:
        # Collect whole lines up to `PIPE_BUF`, which the kernel writes to a pipe atomically.
        piece = bytearray()
        for line in lines:
            if piece and len(piece) + len(line) > PIPE_BUF:
                break
            piece += line
        if not is_writable(descriptor, timeout_s=remaining_s):
            return
        with suppress(BlockingIOError):  # Another process has filled the pipe in the meantime.
            written = os.write(descriptor, piece[:PIPE_BUF])
            while lines and written >= len(lines[0]):
                written -= len(lines.popleft())
            if written:
                lines[0] = lines[0][written:]


def _send_to_syslog(syslog: Syslog, lines: deque[bytes], pause: Callable[[float], None]) -> None:
    """Send `lines` to a syslog server as one message each (RFC 3164), and remove those sent.

    That takes at most `BATCH_S_MAX`, not counting the pauses that spread the messages.
    """
    server = syslog.server
    now = time.localtime()
    header = f"<{syslog.priority}>{MONTHS[now.tm_mon - 1]} {time.strftime('%e %T', now)} "
    address: Any
    if isinstance(server, UnixAddress):
        family = socket.AF_UNIX
        address = server.path
    else:
        addresses = socket.getaddrinfo(server.host, server.port, type=socket.SOCK_DGRAM)
        family, *_, address = addresses[0]
        # Only UDP gets the host name: a local server adds it, and journald would take it for the
        # tag.
        header += f"{socket.gethostname()} " if syslog.has_hostname else ""
    prefix = f"{header}{syslog.tag}: ".encode()

    # UDP has no flow control, so its messages are paced.
    gap_s = 0.0 if family == socket.AF_UNIX else min(GAP_S_MAX, SPREAD_S / (len(lines) or 1))
    next_send_at = time.monotonic()
    deadline = next_send_at + BATCH_S_MAX
    with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        if family == socket.AF_UNIX:
            # Only a connected socket can wait until the server's buffer has space.
            sock.connect(address)
        while lines and (remaining_s := deadline - time.monotonic()) > 0:
            try:
                sock.sendto((prefix + lines[0][:-1])[:SYSLOG_BYTES_MAX], address)
            except BlockingIOError:
                is_writable(sock.fileno(), timeout_s=remaining_s)  # This call waits.
                continue
            lines.popleft()
            sent_at = time.monotonic()
            next_send_at = max(next_send_at + gap_s, sent_at - CATCH_UP_S_MAX)
            if lines and next_send_at - sent_at >= PAUSE_S_MIN:
                pause(next_send_at - sent_at)
                deadline += time.monotonic() - sent_at
