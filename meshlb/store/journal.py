"""The write-ahead log (journal) of a store: recent commits that its LMDB tables do not have yet.

An LMDB commit writes pages all over its file, and flushes the disk twice. The journal makes such
commits rare: it appends each batch of changes as one checksummed entry, which error messages call a
group. The store of values flushes each entry at once, unless the option `flush` is "second"; the
store of pins flushes later.

From time to time a checkpoint writes everything in the journal to LMDB. The same LMDB commit stores
a new generation, a random id with which each further entry begins. The next entry is written at the
beginning of the file again, and entries of older generations are ignored. A mark at the end of the
file shows that the file has not been emptied, truncated or filled with zeros.

If each entry is flushed at once, a power cut can damage only the last, which was not acknowledged.
Otherwise it may lose any unflushed entry, so reading stops at the first gap.

New pins have to be journaled even during a checkpoint, which still needs the old entries. So their
next generation begins in a second file, `journal.bridge`. The generation after that is in the first
file again.
"""

import errno
import os
import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.errors import StoreError, UnusableStoreError
from meshlb.files.atomic_writes import fsync_directory
from meshlb.store.files import read_private
from meshlb.store.integrity import damaged_store_error

JOURNAL_FILE: Final = "journal"
"""The name of the main journal file, which is next to the LMDB files."""

BRIDGE_FILE: Final = "journal.bridge"
"""The name of the second journal file of pins, to which a checkpoint of the first one switches."""
JOURNAL_FILES: Final = JOURNAL_FILE, BRIDGE_FILE

_BRIDGE_GENERATION_PREFIX: Final = b"brdg"
"""The prefix of the ids of generations that are in the bridge file."""

JOURNAL_BYTES_MAX: Final = 2 * 1024 * 1024
"""The size of the journal of values; when it is full, its entries are written to LMDB.

It holds some thousand changes, which LMDB writes in some milliseconds.
"""

GENERATION_BYTES: Final = 8

_HEADER: Final = struct.Struct(f"<{GENERATION_BYTES}sII")
"""The header of an entry: its generation, its sequence number, and the length of its payload.

A CRC-32 of header and payload follows, and then the payload.
"""
_CHECKSUM: Final = struct.Struct("<I")
_PAYLOAD_OFFSET: Final = _HEADER.size + _CHECKSUM.size
_END_MARK: Final = b"meshlb journal end\n"
_PAGE_BYTES: Final = 4_096
_PREFETCH_BYTES: Final = 256 * 1024
"""How much of the file the kernel is asked to cache, from where the next entry is written."""


def journal_file_of(generation: bytes) -> str:
    """Return the name of the journal file that has the entries of `generation`."""
    return BRIDGE_FILE if generation.startswith(_BRIDGE_GENERATION_PREFIX) else JOURNAL_FILE


def new_generation(name: str = JOURNAL_FILE) -> bytes:
    """Return a random generation id for the journal file `name`."""
    prefix = _BRIDGE_GENERATION_PREFIX if name == BRIDGE_FILE else b"j"
    return prefix + os.urandom(GENERATION_BYTES - len(prefix))


class Journal:
    """A journal file that is open for writing until `close`.

    `write_and_flush`, `mark_end` and `flush` may be called in any thread.

    Attributes:
        has_failed: whether a write or a flush has failed in this generation. Further changes then
            have to go directly to LMDB, because the kernel may have dropped what it could not
            write.
    """

    def __init__(
        self, directory: Path, name: str = JOURNAL_FILE, *, flushes_name: bool = True
    ) -> None:
        """Open or create the journal file `name` in `directory`.

        If `flushes_name` is False, the directory is not fsynced until `resize`.

        Raises:
            StoreError: the file cannot be opened.
        """
        self._path = directory / name
        self._generation = b""
        """The id with which new entries begin; empty while the journal is not in use."""
        self._next_sequence_number = self._write_offset = 0
        self._capacity_bytes = JOURNAL_BYTES_MAX
        """The space for entries; the end mark is at this offset."""
        self.has_failed = False
        try:
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            self._descriptor = os.open(self._path, flags, 0o600)
            if flushes_name:
                fsync_directory(directory)
        except OSError as error:
            raise StoreError(f"{self._path}: {error.strerror}") from error

    def resize(self, capacity_bytes: int) -> bool:
        """Set the space for entries, and write the end mark; return whether that has succeeded.

        Call this only when LMDB no longer needs the entries in this file.
        """
        self._capacity_bytes = capacity_bytes
        try:
            os.ftruncate(self._descriptor, capacity_bytes)
            fsync_directory(self._path.parent)
            # A file without links has been deleted, so the next start would not find it.
            return os.fstat(self._descriptor).st_nlink > 0 and self.mark_end()
        except OSError:
            return False

    def clear(self) -> None:
        """Truncate the file to free its space, once LMDB no longer needs its entries."""
        with suppress(OSError):
            os.ftruncate(self._descriptor, 0)

    def mark_end(self) -> bool:
        """Write the mark that `check_end_mark` expects, and return whether it is on the disk."""
        try:
            if not self._has_end_mark():
                os.pwrite(self._descriptor, _END_MARK, self._capacity_bytes)
            os.fdatasync(self._descriptor)
            # Reading the file has cached it in large chunks, and a small write would make a whole
            # chunk dirty. So drop the cache, and prefetch only the part that is written next.
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            os.posix_fadvise(self._descriptor, 0, _PREFETCH_BYTES, os.POSIX_FADV_WILLNEED)
        except OSError:
            return False
        return True

    def _has_end_mark(self) -> bool:
        return os.pread(self._descriptor, len(_END_MARK), self._capacity_bytes) == _END_MARK

    def begin_generation(self, generation: bytes) -> None:
        """Start `generation` at the beginning of the file, because LMDB has all entries so far."""
        self._generation = generation
        self._next_sequence_number = 0
        self._write_offset = 0
        self.has_failed = False

    def has_space_for(self, payload_bytes: int) -> bool:
        """Return whether the journal is writable, and has space for a payload of this size."""
        end = self._write_offset + _PAYLOAD_OFFSET + payload_bytes
        return self.is_writable and end <= self._capacity_bytes

    @property
    def is_writable(self) -> bool:
        """Whether a generation has been started, and has not failed."""
        return bool(self._generation) and not self.has_failed

    @property
    def fill_ratio(self) -> float:
        """The fraction of the journal that is in use, from 0 to 1."""
        return self._write_offset / max(1, self._capacity_bytes)

    def write_and_flush(self, payload: bytes) -> OSError | None:
        """Append an entry and flush it to the disk; return the error, or None on success."""
        return self.write(payload, is_durable=True)

    def write(self, payload: bytes, *, is_durable: bool = False) -> OSError | None:
        """Append an entry; return the error, or None on success.

        The entry survives a crash of the process. With `is_durable` it is flushed, and so also
        survives a power cut.
        """
        header = _HEADER.pack(self._generation, self._next_sequence_number, len(payload))
        remaining = header + _CHECKSUM.pack(zlib.crc32(payload, zlib.crc32(header))) + payload
        try:
            while remaining:
                written = os.pwrite(self._descriptor, remaining, self._write_offset)
                self._write_offset += written
                remaining = remaining[written:]
            if is_durable:
                os.fdatasync(self._descriptor)
        except OSError as error:
            self.has_failed = True
            return error
        self._next_sequence_number += 1
        return None

    def flush(self) -> None:
        """Flush all entries so far to the disk.

        Raises:
            StoreError: the disk fails, or somebody has removed or emptied the file.
        """
        try:
            os.fdatasync(self._descriptor)
            if not os.fstat(self._descriptor).st_nlink or not self._has_end_mark():
                raise OSError(errno.ENOENT, "it was removed or emptied")
            # A write to a part of a page would wait for the disk if that page is not cached.
            os.posix_fadvise(
                self._descriptor, self._write_offset, _PREFETCH_BYTES, os.POSIX_FADV_WILLNEED
            )
        except OSError as error:
            self.has_failed = True
            raise StoreError(f"cannot flush {self._path}: {error.strerror}") from error

    def close(self) -> None:
        """Close the file; closing twice does no harm."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class JournalTail:
    """Follows the journal that another process is writing, like `tail -f`, until `close`."""

    def __init__(self, directory: Path) -> None:
        """Open the journal in `directory`; if there is none, only `read` fails."""
        self.generation = b""
        self._read_offset = 0
        self._descriptors: dict[str, int] = {}
        for name in JOURNAL_FILES:
            with suppress(FileNotFoundError):
                descriptor = os.open(directory / name, os.O_RDONLY | os.O_CLOEXEC)
                # Turn read-ahead off: it caches large chunks, which the writer would make dirty.
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
                self._descriptors[name] = descriptor

    def begin_generation(self, generation: bytes) -> None:
        """Continue with the first entry of `generation`."""
        self.generation = generation
        self._read_offset = 0

    def read(self) -> Iterator[bytes]:
        """Yield the payloads of the entries completed since the last call; may raise OSError."""
        generation = self.generation
        read_bytes = _PAGE_BYTES
        descriptor = self._descriptors.get(journal_file_of(generation), -1)
        while generation:  # An empty generation means that the store has no journal.
            content = os.pread(descriptor, read_bytes, self._read_offset)
            offset = 0
            while content.startswith(generation, offset) and (entry := _entry_at(content, offset)):
                yield entry[1]
                offset += _PAYLOAD_OFFSET + len(entry[1])
            self._read_offset += offset

            # Stop at the end of the file, or if the next bytes cannot begin another entry.
            next_bytes = content[offset : offset + GENERATION_BYTES]
            if len(content) < read_bytes or not generation.startswith(next_bytes):
                return
            if not offset:  # An entry begins here, but it was not read completely.
                if _PAYLOAD_OFFSET + _HEADER.unpack_from(content)[2] <= read_bytes:
                    return  # It fits into what was read, so it is still being written.
                read_bytes *= 4

    def close(self) -> None:
        """Close the files; closing twice does no harm."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def check_end_mark(directory: Path, name: str = JOURNAL_FILE, *, contents: str) -> None:
    """Check that a journal file still ends with the mark that `Journal.mark_end` has written.

    Raises:
        UnusableStoreError: the mark is gone, so confirmed commits may be gone too.
        StoreError: the file cannot be read.
    """
    end = b""
    try:
        with suppress(FileNotFoundError), (directory / name).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - len(_END_MARK)))
            end = file.read()
    except OSError as error:
        raise StoreError(f"{directory / name}: {error.strerror}") from error
    if end != _END_MARK:
        raise damaged_store_error(directory, "its journal has lost its end", contents=contents)


def read_entries(
    directory: Path, generation: bytes, *, contents: str, ends_at_gap: bool = False
) -> Iterator[bytes]:
    """Yield the payloads of the entries of `generation` in a store's journal, in order.

    Args:
        contents: what the store holds ("pins" or "values"), for error messages.
        ends_at_gap: whether a missing entry ends the reading without an error. Set it if entries
            were not flushed one by one, because a power cut may lose any unflushed entry.

    Raises:
        UnusableStoreError: an entry other than the last one is damaged.
        StoreError: the file cannot be read.
    """
    for expected, (number, payload) in enumerate(numbered_entries(directory, generation)):
        if number != expected:
            if ends_at_gap:
                return
            raise gap_error(number, directory, contents=contents)
        yield payload


def gap_error(number: int, directory: Path, *, contents: str) -> UnusableStoreError:
    """Return the error for a journal that has lost a flushed entry before the entry `number`."""
    reason = f"group {number + 1} of its journal follows a damaged one"
    return damaged_store_error(directory, reason, contents=contents)


def numbered_entries(directory: Path, generation: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (sequence number, payload) of each intact entry of `generation`.

    Raises:
        StoreError: the file cannot be read.
    """
    content = read_private(directory / journal_file_of(generation)) or b""
    offset = 0
    if not content.startswith(generation) and _entry_at(content, 0):
        return  # The file begins with an intact entry of another generation.
    while (offset := content.find(generation, offset)) >= 0:
        if (entry := _entry_at(content, offset)) is None:
            offset += 1  # The entry is damaged, and its length may be too, so search for the next.
            continue
        yield entry
        offset += _PAYLOAD_OFFSET + len(entry[1])


def _entry_at(content: bytes, start: int) -> tuple[int, bytes] | None:
    """Return (sequence number, payload) of the entry at `start`; None unless it is intact."""
    if start + _PAYLOAD_OFFSET > len(content):
        return None
    header = content[start : start + _HEADER.size]
    _, number, payload_bytes = _HEADER.unpack(header)
    (checksum,) = _CHECKSUM.unpack_from(content, start + _HEADER.size)
    payload = content[start + _PAYLOAD_OFFSET : start + _PAYLOAD_OFFSET + payload_bytes]
    is_intact = (
        len(payload) == payload_bytes and zlib.crc32(payload, zlib.crc32(header)) == checksum
    )
    return (number, payload) if is_intact else None
