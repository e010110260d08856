"""Stores the bytes of one body: in memory while they are few, and otherwise in an unnamed file.

    0           read offset                 size of the file     size of the body
    ├───────────────────── the file ──────────────┼───── `_tail` ─────┤
                     └─ read ahead ─┘

New bytes are appended to `_tail`, in memory. Well before that reaches a limit, a task begins to
move it to the file, so the sender pauses only if the disk is slower than it. Bytes that cannot be
written stay in `_tail`, so whatever was appended can be read.

The event loop never waits for the disk. `read` returns at once what the kernel has in its page
cache; the same task reads anything else ahead, in a thread.
"""

import contextlib
import os
from collections.abc import Callable
from typing import IO, Final, Protocol

import trio

from meshlb.net.containment import abort_after_bug, run_or_abort
from meshlb.net.reactor import Reactor
from meshlb.net.stream import READ_BYTES
from meshlb.proxy.buffers.memory_and_disk_limits import (
    BODY_LIMIT,
    DISK_ERROR,
    NODE_LIMIT,
    BufferLimits,
    Overflow,
    open_unnamed_file,
)

_NO_WAIT: Final[int] = getattr(os, "RWF_NOWAIT", 0)
"""Makes a read fail instead of wait; 0 on a Python that was built for old systems."""


class SpoolOwner(Protocol):
    """The code that fills and reads a spool, for one exchange (a request with its response)."""

    def on_spool_ready(self) -> None:
        """Continue, because a read or write of the file has finished.

        The spool may now have capacity, bytes to read, or an `overflow`.
        """

    def on_spool_failed(self, reason: str) -> None:
        """End the exchange, because the file cannot be read."""

    def abort(self) -> None:
        """End the exchange, because one of these methods has raised an exception."""


class Spool:
    """The stored bytes of one body. Its owner has to `close` it.

    Attributes:
        size_bytes: how much has been appended.
        overflow: the disk limit or error that forbids appending more; None if there is none.
    """

    def __init__(
        self,
        limits: BufferLimits,
        reactor: Reactor,
        nursery: trio.Nursery,
        owner: SpoolOwner,
        *,
        file_bytes_max: int,
    ) -> None:
        self.size_bytes = 0
        self.overflow: Overflow | None = None
        self._limits = limits
        self._reactor = reactor
        self._nursery = nursery
        self._owner = owner
        self._file_bytes_max = file_bytes_max
        self._file: IO[bytes] | None = None
        # The size of the file, the position of `read`, and the bytes that are counted against the
        # node's limits on memory and on disk space.
        self._file_bytes = self._read_offset = self._memory_bytes = self._disk_bytes = 0
        self._tail = bytearray()
        self._read_ahead_bytes = memoryview(b"")
        # The first two flags are the work that the file's task has to do.
        self._must_write = self._must_read = self._is_closed = False
        self._has_work: trio.Event | None = None
        """The event that wakes the task which owns the file; None until that task has started."""

    @property
    def free_bytes(self) -> int:
        """The free memory under the limits of this body and of the node; negative beyond one."""
        limits = self._limits
        return min(limits.settings.body_memory_bytes - self._memory_bytes, limits.free_memory_bytes)

    @property
    def has_capacity(self) -> bool:
        """Whether the sender may continue: there is no overflow, and no wait for the disk."""
        return self.overflow is None and not (self._must_write and self.free_bytes < 0)

    @property
    def is_fully_read(self) -> bool:
        """Whether `read` has returned everything that was appended."""
        return self._read_offset == self.size_bytes

    def append(self, piece: bytes, *, is_last: bool = False) -> None:
        """Store `piece`, even beyond the limits. The last piece never starts a new file."""
        self._tail += piece
        self.size_bytes += len(piece)
        self._update_memory_usage()
        if self._must_write:
            return
        if is_last and self._has_work is None:  # There is no file yet.
            return
        if self._should_write():
            self._must_write = True
            self._wake_file_task()

    def read(self) -> bytes:
        """Return the next piece of the body.

        The piece is empty at the end, or if the caller has to wait for `on_spool_ready`.
        """
        if self._read_ahead_bytes:
            piece = bytes(self._read_ahead_bytes[:READ_BYTES])
            # A new empty view lets the old buffer be freed.
            self._read_ahead_bytes = self._read_ahead_bytes[READ_BYTES:] or memoryview(b"")
            self._update_memory_usage()
        elif (start := self._read_offset - self._file_bytes) >= 0:  # The reader is beyond the file.
            piece = bytes(self._tail[start : start + READ_BYTES])
        elif not (piece := self._read_cached() if _NO_WAIT else b""):
            # The bytes are not in the page cache, or this Python cannot tell. The task reads them.
            self._must_read = True
            self._wake_file_task()
            return b""
        self._read_offset += len(piece)
        return piece

    def rewind(self) -> None:
        """Let `read` begin with the first byte again."""
        self._read_offset = 0
        self._read_ahead_bytes = memoryview(b"")
        self._update_memory_usage()

    def close(self) -> None:
        """Free the memory now, and the file soon. The owner is not called any more."""
        self._is_closed = True
        self._tail = bytearray()
        self._read_ahead_bytes = memoryview(b"")
        self._update_memory_usage()
        if self._has_work is not None:
            self._has_work.set()

    def abort(self) -> None:
        """End the owner after an internal error, unless it no longer needs the body."""
        if not self._is_closed:
            self._owner.abort()

    def _read_cached(self) -> bytes:
        """Return the next piece of the file if the kernel has it in memory; otherwise nothing."""
        assert self._file is not None
        piece = bytearray(min(READ_BYTES, self._file_bytes - self._read_offset))
        try:
            size_bytes = os.preadv(self._file.fileno(), [piece], self._read_offset, _NO_WAIT)
        except OSError:  # It would wait, or the file system cannot tell.
            return b""
        return bytes(memoryview(piece)[:size_bytes])

    def _should_write(self) -> bool:
        """Return whether to write `_tail` to the file now, well before memory runs out."""
        if not self._tail or self.overflow is not None:
            return False
        settings = self._limits.settings
        return (
            len(self._tail) > settings.body_memory_bytes // 4
            or self._limits.free_memory_bytes < settings.memory_bytes // 2
        )

    def _update_memory_usage(self) -> None:
        held_bytes = len(self._tail) + len(self._read_ahead_bytes)
        self._limits.use_memory(held_bytes - self._memory_bytes)
        self._memory_bytes = held_bytes

    # The task that owns the file

    def _wake_file_task(self) -> None:
        """Wake the task that owns the file, and start it on first use."""
        if self._has_work is None:
            self._has_work = trio.Event()
            self._nursery.start_soon(run_or_abort, self, self._run_file_task)
        self._has_work.set()

    async def _run_file_task(self) -> None:
        """Read and write the file as requested until the spool is closed; then close the file."""
        try:
            while not self._is_closed:
                if self._must_read:
                    await self._read_ahead()
                elif self._must_write:
                    await self._write_tail()
                else:
                    self._has_work = trio.Event()
                    await self._has_work.wait()
                    continue
                self._notify(self._owner.on_spool_ready)
        except OSError as error:
            reason = f"a buffered body cannot be read back: {error.strerror or error}"
            self._notify(lambda: self._owner.on_spool_failed(reason))
        finally:
            self._limits.use_disk(-self._disk_bytes)
            if self._file is not None:
                await self._close_file(self._file)

    def _notify(self, callback: Callable[[], None]) -> None:
        if not self._is_closed:
            self._reactor.update_time()
            try:
                callback()
            except Exception:
                abort_after_bug(self._owner)

    async def _read_ahead(self) -> None:
        assert self._file is not None
        limits = self._limits
        start = self._read_offset
        if start >= self._file_bytes:
            # The reader has found the rest of the file in the page cache meanwhile. That is usual
            # on XFS, where `_read_cached` fails for as long as the file is being written.
            self._must_read = False
            return
        async with limits.disk_threads:
            wanted_bytes = min(limits.settings.body_memory_bytes // 4, limits.free_memory_bytes)
            # Even if memory is short, read enough for one piece.
            size_bytes = min(max(wanted_bytes, READ_BYTES), self._file_bytes - start)
            content = await _in_thread(os.pread, self._file.fileno(), size_bytes, start)
        if len(content) < size_bytes:
            raise OSError("its file has become shorter")
        self._must_read = False
        # `rewind` or `close` may have been called during the read.
        if self._read_offset == start and not self._is_closed:
            self._read_ahead_bytes = memoryview(content)
            self._update_memory_usage()

    async def _write_tail(self) -> None:
        """Append `_tail` to the file; set `overflow` if a limit or an error prevents that."""
        limits = self._limits
        async with limits.disk_threads:
            content = bytes(self._tail)  # The tail may grow while the thread writes.
            self.overflow = self._check_disk_limits(len(content))
            if content and self.overflow is None:
                # Reserve the space first, since other spools check the quota during the write.
                self._disk_bytes += len(content)
                limits.use_disk(len(content))
                try:
                    await _in_thread(self._write, content)
                except OSError as error:
                    self.overflow = Overflow(
                        DISK_ERROR,
                        f"a body cannot be buffered in a file: {error.strerror or error}; make "
                        "room, or choose another `node.buffers.directory`",
                    )
                else:
                    limits.counters.written_bytes += len(content)
                    self._file_bytes += len(content)
                    del self._tail[: len(content)]
                    self._update_memory_usage()
        self._must_write = self._should_write()

    def _check_disk_limits(self, size_bytes: int) -> Overflow | None:
        """Return the limit that writing `size_bytes` more would exceed; None if there is none."""
        if self._file_bytes + size_bytes > self._file_bytes_max:
            return Overflow(BODY_LIMIT, "a buffered body has reached `node.buffers.body_disk`")
        if size_bytes > self._limits.free_disk_bytes:
            return Overflow(NODE_LIMIT, "the buffered bodies have reached `node.buffers.disk`")
        return None

    def _write(self, content: bytes) -> None:
        """Append `content` to the file, which is made if necessary. Runs in a thread."""
        if self._file is None:
            self._file = open_unnamed_file(self._limits.settings.directory)
        unwritten = memoryview(content)
        while unwritten:
            unwritten = unwritten[self._file.write(unwritten) :]

    async def _close_file(self, file: IO[bytes]) -> None:
        """Close `file` in a thread, because freeing a gigabyte takes a while."""
        with contextlib.suppress(OSError):  # Nobody needs its content any more.
            try:
                async with self._limits.disk_threads:
                    await _in_thread(file.close)
            finally:
                file.close()  # In case the thread has not run; closing twice is harmless.


async def _in_thread[*Ts, T](job: Callable[[*Ts], T], *arguments: *Ts) -> T:
    """Run `job` in a thread and return its result, without using trio's shared thread limit.

    Raises:
        OSError: from `job`, or because the system has no thread to spare.
    """
    try:
        return await trio.to_thread.run_sync(job, *arguments, limiter=trio.CapacityLimiter(1))
    except RuntimeError as error:
        raise OSError(str(error)) from error
