"""The write-ahead log of a store: recent commits that its LMDB tables do not have yet.

An LMDB commit writes pages all over its file, and flushes the disk twice. The journal makes such
commits rare: it appends each batch of changes as one checksummed record, a *group*. The store of
values flushes each group at once, unless `flush = "second"`; the store of pins flushes later.

Groups belong to a *generation*, a random id that is stored in the tables. An LMDB commit includes
everything in the journal, and names a new generation: the next group is written at the beginning of
the file again, and older groups are ignored. A mark at the end of the file shows that it has not
been emptied, truncated or filled with zeros.

If each group is flushed at once, a power cut can damage only the last, which was not acknowledged.
Otherwise it may lose any unflushed group, so reading stops at the first gap.

New pins must be written while an LMDB commit is still under way and needs the old groups. So their
next generation begins in a second file, the *bridge*; the one after it is in the first file again.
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
from meshlb.store.files import flush_names, read_private
from meshlb.store.integrity import damaged

JOURNAL: Final = "journal"
"""The name of the file, next to the store."""

BRIDGE: Final = "journal.bridge"
JOURNALS: Final = JOURNAL, BRIDGE

_IN_BRIDGE: Final = b"brdg"
"""The prefix of the ids of generations that are in the bridge file."""

JOURNAL_BYTES_MAX: Final = 2 * 1024 * 1024
"""The size of the journal of values; when it is full, the tables are committed. It has room for
some thousand changes, which takes LMDB some milliseconds."""

GENERATION_BYTES: Final = 8

_HEAD: Final = struct.Struct(f"<{GENERATION_BYTES}sII")
"""The generation, the number of the group, and its length. A checksum follows, and then the
group."""
_CHECK: Final = struct.Struct("<I")
_BEFORE: Final = _HEAD.size + _CHECK.size
_END_MARK: Final = b"meshlb journal end\n"
_PAGE_BYTES: Final = 4_096
_AHEAD_BYTES: Final = 256 * 1024


def file_of(generation: bytes) -> str:
    """Return the name of the file that has the groups of `generation`."""
    return BRIDGE if generation.startswith(_IN_BRIDGE) else JOURNAL


def new_generation(name: str = JOURNAL) -> bytes:
    """Return a random generation id for the journal file `name`."""
    prefix = _IN_BRIDGE if name == BRIDGE else b"j"
    return prefix + os.urandom(GENERATION_BYTES - len(prefix))


class Journal:
    """The file, open until `close`. `append`, `mark_end` and `flush` may be called in any thread.

    Attributes:
        has_failed: whether a write or a flush of this generation has failed. Further groups have to
            go to the tables then, because the kernel may have dropped what it could not write.
    """

    def __init__(self, directory: Path, name: str = JOURNAL, *, flushes_name: bool = True) -> None:
        """Open or create the journal. Without `flushes_name`, only `resize` fsyncs the directory.

        Raises:
            StoreError: it cannot be opened.
        """
        self._path = directory / name
        self._generation = b""
        self._number = self._end = 0
        self._room_bytes = JOURNAL_BYTES_MAX
        self.has_failed = False
        try:
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
            self._descriptor = os.open(self._path, flags, 0o600)
            if flushes_name:
                flush_names(directory)
        except OSError as error:
            raise StoreError(f"{self._path}: {error.strerror}") from error

    def resize(self, room_bytes: int) -> bool:
        """Resize a journal that the tables on disk no longer need; see `mark_end`."""
        self._room_bytes = room_bytes
        try:
            os.ftruncate(self._descriptor, room_bytes)
            flush_names(self._path.parent)
            return os.fstat(self._descriptor).st_nlink > 0 and self.mark_end()
        except OSError:
            return False

    def clear(self) -> None:
        """Free the space of a journal that the tables on disk no longer need."""
        with suppress(OSError):
            os.ftruncate(self._descriptor, 0)

    def mark_end(self) -> bool:
        """Write the mark that `check_end` expects, and return whether it is on the disk."""
        try:
            if not self._is_marked():
                os.pwrite(self._descriptor, _END_MARK, self._room_bytes)
            os.fdatasync(self._descriptor)
            # Reading the file has cached it in large pieces, which a write would dirty as a whole.
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            os.posix_fadvise(self._descriptor, 0, _AHEAD_BYTES, os.POSIX_FADV_WILLNEED)
        except OSError:
            return False
        return True

    def _is_marked(self) -> bool:
        return os.pread(self._descriptor, len(_END_MARK), self._room_bytes) == _END_MARK

    def begin(self, generation: bytes) -> None:
        """Start a generation with the next group, because the tables have all groups so far."""
        self._generation = generation
        self._number = 0
        self._end = 0
        self.has_failed = False

    def has_room(self, group_bytes: int) -> bool:
        """Return whether a group fits into the journal, and a generation has been started."""
        end = self._end + _BEFORE + group_bytes
        return self.is_writable and end <= self._room_bytes

    @property
    def is_writable(self) -> bool:
        """Whether a generation has been started, and has not failed."""
        return bool(self._generation) and not self.has_failed

    @property
    def filled(self) -> float:
        """The fraction of the journal that is in use, from 0 to 1."""
        return self._end / max(1, self._room_bytes)

    def append(self, group: bytes) -> OSError | None:
        """Write `group` to the disk; return the error if that has failed."""
        return self.write(group, is_durable=True)

    def write(self, group: bytes, *, is_durable: bool = False) -> OSError | None:
        """Write `group` so that it survives the process; return the error if that has failed."""
        head = _HEAD.pack(self._generation, self._number, len(group))
        whole = head + _CHECK.pack(zlib.crc32(group, zlib.crc32(head))) + group
        try:
            while whole:
                written = os.pwrite(self._descriptor, whole, self._end)
                self._end += written
                whole = whole[written:]
            if is_durable:
                os.fdatasync(self._descriptor)
        except OSError as error:
            self.has_failed = True
            return error
        self._number += 1
        return None

    def flush(self) -> None:
        """Flush all groups so far.

        Raises:
            StoreError: the disk fails, or somebody has removed or emptied the file.
        """
        try:
            os.fdatasync(self._descriptor)
            if not os.fstat(self._descriptor).st_nlink or not self._is_marked():
                raise OSError(errno.ENOENT, "it was removed or emptied")
            # A write to a part of a page would wait for the disk if that page is not cached.
            os.posix_fadvise(self._descriptor, self._end, _AHEAD_BYTES, os.POSIX_FADV_WILLNEED)
        except OSError as error:
            self.has_failed = True
            raise StoreError(f"cannot flush {self._path}: {error.strerror}") from error

    def close(self) -> None:
        """Close the file; closing twice does no harm."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class JournalTail:
    """Reads the groups that another process writes, until `close`."""

    def __init__(self, directory: Path) -> None:
        """Open the journal in `directory`; if there is none, only `read` fails."""
        self.generation = b""
        self._end = 0
        self._descriptors: dict[str, int] = {}
        for name in JOURNALS:
            with suppress(FileNotFoundError):
                opened = os.open(directory / name, os.O_RDONLY | os.O_CLOEXEC)
                os.posix_fadvise(opened, 0, 0, os.POSIX_FADV_RANDOM)  # See `mark_end`.
                self._descriptors[name] = opened

    def begin(self, generation: bytes) -> None:
        """Continue with the first group of `generation`."""
        self.generation = generation
        self._end = 0

    def read(self) -> Iterator[bytes]:
        """Yield the groups that were completed since the last call; may raise OSError."""
        generation = self.generation
        size_bytes = _PAGE_BYTES
        descriptor = self._descriptors.get(file_of(generation), -1)
        while generation:
            content = os.pread(descriptor, size_bytes, self._end)
            start = 0
            while content.startswith(generation, start) and (found := _group_at(content, start)):
                yield found[1]
                start += _BEFORE + len(found[1])
            self._end += start
            following = content[start : start + GENERATION_BYTES]
            if len(content) < size_bytes or not generation.startswith(following):
                return
            if not start:
                if _BEFORE + _HEAD.unpack_from(content)[2] <= size_bytes:
                    return  # The group is being written.
                size_bytes *= 4

    def close(self) -> None:
        """Close the files; closing twice does no harm."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def check_end(directory: Path, name: str = JOURNAL, *, contents: str) -> None:
    """Check a journal whose end was marked.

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
        raise damaged(directory, "its journal has lost its end", contents=contents)


def groups_in(
    directory: Path, generation: bytes, *, contents: str, ends_at_gap: bool = False
) -> Iterator[bytes]:
    """Yield the groups of `generation` in the journal of a store, in their order.

    `contents` says what the store holds, for messages. With `ends_at_gap`, a missing group ends the
    reading without an error: a power cut may lose any of the groups that were not flushed yet.

    Raises:
        UnusableStoreError: a group is damaged that is not the last one.
        StoreError: the file cannot be read.
    """
    for expected, (number, group) in enumerate(numbered_groups(directory, generation)):
        if number != expected:
            if ends_at_gap:
                return
            raise gap_before(number, directory, contents=contents)
        yield group


def gap_before(number: int, directory: Path, *, contents: str) -> UnusableStoreError:
    """Return the error for a journal that has lost a flushed group."""
    reason = f"group {number + 1} of its journal follows a damaged one"
    return damaged(directory, reason, contents=contents)


def numbered_groups(directory: Path, generation: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the intact groups of `generation` with their numbers; may raise StoreError."""
    content = read_private(directory / file_of(generation)) or b""
    start = 0
    if not content.startswith(generation) and _group_at(content, 0):
        return  # The journal belongs to other tables.
    while (start := content.find(generation, start)) >= 0:
        if (found := _group_at(content, start)) is None:
            start += 1  # Its length may be damaged too, so the next group is searched for.
            continue
        yield found
        start += _BEFORE + len(found[1])


def _group_at(content: bytes, start: int) -> tuple[int, bytes] | None:
    """Return the number and the bytes of the group that begins at `start`, if it is intact."""
    if start + _BEFORE > len(content):
        return None
    head = content[start : start + _HEAD.size]
    _, number, group_bytes = _HEAD.unpack(head)
    (check,) = _CHECK.unpack_from(content, start + _HEAD.size)
    group = content[start + _BEFORE : start + _BEFORE + group_bytes]
    is_intact = len(group) == group_bytes and zlib.crc32(group, zlib.crc32(head)) == check
    return (number, group) if is_intact else None
