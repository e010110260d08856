"""The entries of a Redis stream, in the order of their ids.

Each XADD rewrites the key's value, so that value has to stay small. It holds only the newest
entries, the tail. Once these are many or large, they move to a chunk: a separate stored value that
is never changed. Chunks are to a stream what parts are to other large keys (see `elements`). A
chunk lasts for as long as its key refers to it.

The two sides of a partition may put different entries at the same position of a stream. So the
reference to a chunk has a tag, by which a reader recognizes the right entries (see `part_keys`).
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final, NamedTuple, Self
from zlib import crc32

import msgpack

from meshlb.redis.keys.elements import FindPart, MissingError, PartContent, contents_of

TAIL_BYTES_MAX: Final = 16 * 1024
TAIL_ENTRIES_MAX: Final = 100
"""The limits of the tail, in bytes and in entries; beyond either, its entries move to a chunk."""

SMALL_CHUNKS_MAX: Final = 256
"""The number of chunks from which only `TAIL_BYTES_MAX` limits the tail and the further chunks.

Each XADD writes the list of all chunks, so a long stream needs few and full ones.
"""

ID_HALF_MAX: Final = 2**64 - 1
"""The greatest value of either half of an entry's id; each half has 64 bits."""

type FindBytesMax = Callable[[int], float]
"""A function that returns the size that a stream may reach, given the size of its chunks."""

_ENTRY_OVERHEAD_BYTES: Final = 24
_ID_HALF_BYTES: Final = 8
_COUNT_BYTES: Final = 4
_CHECKSUM_BYTES: Final = 4
_TAG_BYTES: Final = 8
_NO_TAG: Final = bytes(_TAG_BYTES)


class EntryId(NamedTuple):
    """The time at which an entry was added, and its sequence number within that millisecond."""

    ms: int
    number: int

    def next(self) -> EntryId:
        """Return the next greater id, or this one if it is the greatest."""
        if self.number < ID_HALF_MAX:
            return EntryId(self.ms, self.number + 1)
        return EntryId(self.ms + 1, 0) if self.ms < ID_HALF_MAX else self

    def __str__(self) -> str:
        return f"{self.ms}-{self.number}"


FIRST_ID: Final = EntryId(0, 0)
LAST_ID: Final = EntryId(ID_HALF_MAX, ID_HALF_MAX)


class Entry(NamedTuple):
    """One entry; `fields` alternates names and values, such as `[b"user", b"ada"]`."""

    id: EntryId
    fields: Sequence[bytes]

    @property
    def size_bytes(self) -> int:
        """The approximate stored size of the entry, including its id and framing."""
        return _ENTRY_OVERHEAD_BYTES + sum(map(len, self.fields)) + 3 * len(self.fields)


class Chunk(NamedTuple):
    """A stream's reference to a chunk, the separate value that holds some of its older entries."""

    first: EntryId
    """The id of the chunk's first entry, from which the chunk's stored key is derived."""
    entries: int
    size_bytes: int
    """The stored size of the entries; 0 if the chunk is dated."""
    tag: bytes = b""
    """A checksum of the entries, and random bytes; empty if 0.9.0 or before has written the key."""
    expires_at_s: int = 0
    """For a dated chunk, the time from which it may be gone, in seconds since 1970; else 0.

    Releases up to 0.10.0 date each chunk that they make, and delete it a day later.
    """


class ChunkName(bytes):
    """The name of a chunk: its position, its number of entries, and its tag."""

    @classmethod
    def of(cls, uid: bytes, chunk: Chunk) -> Self:
        """Return the name of a chunk of the stream `uid`."""
        count = chunk.entries.to_bytes(_COUNT_BYTES)
        return cls(position_of(uid, chunk.first) + count + (chunk.tag or _NO_TAG))

    @property
    def position(self) -> bytes:
        """The uid of the stream, and the id of the chunk's first entry."""
        return self[: -_COUNT_BYTES - _TAG_BYTES]

    @property
    def entry_count(self) -> int:
        """The number of entries that belong to this chunk; the stored value may have more."""
        return int.from_bytes(self[-_COUNT_BYTES - _TAG_BYTES : -_TAG_BYTES])

    @property
    def tag(self) -> bytes:
        """The chunk's tag; see `Chunk`."""
        return b"" if self.endswith(_NO_TAG) else self[-_TAG_BYTES:]

    def matches(self, entries: Sequence[Entry]) -> bool:
        """Return whether `entries` are those of this chunk, as far as its tag tells."""
        return not self.tag or self.tag.startswith(_checksum_of(entries))


class OverdueChunkName(ChunkName):
    """The name of a dated chunk whose date has passed. If it is gone, it has no entries."""


def position_of(uid: bytes, entry_id: EntryId) -> bytes:
    """Return the position of an entry of the stream `uid`; positions sort like the ids."""
    return uid + entry_id.ms.to_bytes(_ID_HALF_BYTES) + entry_id.number.to_bytes(_ID_HALF_BYTES)


def _checksum_of(entries: Sequence[Entry]) -> bytes:
    return crc32(msgpack.packb(entries)).to_bytes(_CHECKSUM_BYTES)


class ChunkList(NamedTuple):
    """The chunks of a stream, the oldest one first."""

    uid: bytes
    chunks: Sequence[Chunk]

    @property
    def names(self) -> list[ChunkName]:
        """The names of the chunks."""
        return [ChunkName.of(self.uid, chunk) for chunk in self.chunks]

    @property
    def size_bytes(self) -> int:
        """The stored size of the entries in the chunks."""
        return sum([chunk.size_bytes for chunk in self.chunks])


class NewChunks(NamedTuple):
    """New chunks for the entries of a stream's tail."""

    before: ChunkList
    """All chunks of the stream before the move, which applies only while it still has these."""
    after: ChunkList
    """All chunks of the stream after the move."""
    contents: Mapping[bytes, PartContent]
    """The contents of the new chunks, by their names. Each maps an index to an entry."""


class EntryStream:
    """The content of a key that holds a stream: its older entries in chunks, and then its tail.

    An operation that needs entries of chunks which are not in memory raises a `MissingError`, and
    changes nothing. In the private methods, the chunk index `len(chunks)` stands for the tail.

    Attributes:
        uid: a unique id of the stream, with which the names of its chunks begin.
        last_id: the id that was assigned last, even if its entry was deleted since.
        trimmed_count: the number of entries at the start of the first chunk that were trimmed.
        chunks: the references to the chunks, the oldest one first.
        tail: the newest entries, which are in the key's own value.
        deleted_ids: the ids of deleted entries, in order. The entries themselves stay in place,
            because another node may be about to move them to a chunk.
        find_chunk: returns the entries of a chunk, given its name; or None if it is not in memory.
        find_bytes_max: returns the size that the stream may reach, given that of its chunks.
    """

    def __init__(
        self,
        uid: bytes,
        last_id: EntryId = FIRST_ID,
        trimmed_count: int = 0,
        chunks: Iterable[Chunk] = (),
        tail: Iterable[Entry] = (),
        deleted_ids: Iterable[EntryId] = (),
    ) -> None:
        self.uid = uid
        self.last_id = last_id
        self.trimmed_count = trimmed_count
        self.chunks = [*chunks]
        self.tail = [*tail]
        self.deleted_ids = [*deleted_ids]
        self.find_chunk: FindPart = _find_no_chunk
        self.find_bytes_max: FindBytesMax = no_size_limit
        self._added_bytes = 0
        """The size of the entries that the current command has added."""
        self._last_stored_id = last_id
        """The last id that the stream had before the current command.

        Later entries may never be committed, so they must not move to a chunk yet.
        """

    def __eq__(self, other: object) -> bool:
        return isinstance(other, EntryStream) and self._state() == other._state()

    def _state(self) -> tuple[object, ...]:
        """Return the fields that are stored, in the order of the constructor's parameters."""
        return self.uid, self.last_id, self.trimmed_count, self.chunks, self.tail, self.deleted_ids

    def copied(self) -> EntryStream:
        """Return a copy that can be changed independently."""
        copy = EntryStream(*self._state())  # type: ignore[arg-type]  # the constructor's arguments
        copy.find_chunk = self.find_chunk
        copy.find_bytes_max = self.find_bytes_max
        copy._added_bytes = self._added_bytes
        copy._last_stored_id = self._last_stored_id
        return copy

    def without_parts(self, uid: bytes) -> EntryStream:
        """Return a copy with all entries in its tail, for RENAME: chunks belong to the old key."""
        return EntryStream(uid, self.last_id, tail=self.between(FIRST_ID, LAST_ID))

    # Reading -----------------------------------------------------------------------------

    @property
    def length(self) -> int:
        """The number of entries in the stream, without the trimmed and deleted ones."""
        entries = sum(chunk.entries for chunk in self.chunks) + len(self.tail)
        return entries - self.trimmed_count - len(self.deleted_ids)

    @property
    def is_too_large(self) -> bool:
        """Whether the stream has used up its share of the store."""
        stored_bytes = self.parts.size_bytes
        return stored_bytes + self._added_bytes > self.find_bytes_max(stored_bytes)

    def between(
        self,
        first: EntryId,
        last: EntryId,
        limit: int | None = None,
        *,
        is_reversed: bool = False,
    ) -> list[Entry]:
        """Return the entries with ids from `first` to `last`, both inclusive.

        The oldest entry comes first, or the newest if `is_reversed`. At most `limit` entries are
        returned, unless that is None.
        """
        found: list[Entry] = []
        step = -1 if is_reversed else 1
        start_ids = [*self._start_ids(), LAST_ID]
        for chunk_index in range(len(self.chunks) + 1)[::step]:
            is_tail = chunk_index == len(self.chunks)
            # Skip the chunks that lie outside the range, so that they need not be fetched.
            if start_ids[chunk_index] <= last and (is_tail or start_ids[chunk_index + 1] > first):
                entries = self._live_entries(chunk_index)[::step]
                found += [entry for entry in entries if first <= entry.id <= last]
                if limit is not None and len(found) >= limit:
                    break
        return found[:limit]

    def _start_ids(self) -> list[EntryId]:
        """Return the id at which each chunk begins, and then the one at which the tail begins."""
        tail_start = self.tail[0].id if self.tail else LAST_ID
        return [*(chunk.first for chunk in self.chunks), tail_start]

    def _live_entries(self, chunk_index: int) -> list[Entry]:
        """Return the entries of a chunk, or of the tail, that were neither trimmed nor deleted."""
        # Only the first chunk has trimmed entries.
        trimmed_count = 0 if chunk_index else self.trimmed_count
        entries = self._all_entries(chunk_index)[trimmed_count:]
        if not entries:
            return []
        start = bisect_left(self.deleted_ids, entries[0].id)
        deleted_ids = {*self.deleted_ids[start : start + len(entries)]}
        return [entry for entry in entries if entry.id not in deleted_ids]

    def _all_entries(self, chunk_index: int) -> Sequence[Entry]:
        """Return the entries of a chunk, or of the tail, including trimmed and deleted ones."""
        if chunk_index == len(self.chunks):
            return self.tail
        name = ChunkName.of(self.uid, self.chunks[chunk_index])
        content = self.find_chunk(name)
        if content is None:
            raise MissingError([name], self.parts.names)
        return [*content.values()]

    def part_contents(self, names: Iterable[bytes]) -> dict[bytes, PartContent]:
        """Return the contents of the chunks with these names."""
        return contents_of(names, self.find_chunk, self.parts.names)

    # Changing ----------------------------------------------------------------------------

    def add(self, entry: Entry) -> None:
        """Add an entry, whose id must be greater than all before."""
        self.last_id = entry.id
        self.tail.append(entry)
        self._added_bytes += entry.size_bytes

    def delete(self, ids: Iterable[EntryId]) -> None:
        """Delete the entries with these ids; ids without an entry are ignored."""
        wanted = {*ids}
        start_ids = self._start_ids()
        chunk_indexes = {bisect_right(start_ids, entry_id) - 1 for entry_id in wanted} - {-1}
        found = {
            entry.id
            for chunk_index in chunk_indexes
            for entry in self._live_entries(chunk_index)
            if entry.id in wanted
        }
        self.deleted_ids = sorted({*self.deleted_ids, *found})
        self.trim_to(self.length, is_exact=False)  # This drops leading chunks that are now empty.
        self._drop_empty_chunks()

    def _drop_empty_chunks(self) -> None:
        """Drop the chunks after the first whose entries are all deleted, and forget their ids.

        Otherwise one old entry that stays in a queue would keep the ids of all later ones.
        """
        start_ids = self._start_ids()
        for chunk_index in reversed(range(1, len(self.chunks))):
            start = bisect_left(self.deleted_ids, start_ids[chunk_index])
            stop = bisect_left(self.deleted_ids, start_ids[chunk_index + 1])
            if stop - start == self.chunks[chunk_index].entries:
                del self.chunks[chunk_index], self.deleted_ids[start:stop]

    def trim_to(self, length: int, *, is_exact: bool) -> None:
        """Remove the oldest entries until `length` remain, as XTRIM with MAXLEN does.

        Unless `is_exact`, only whole chunks are removed, so more entries may remain.
        """
        excess = self.length - length
        chunk_index = 0
        # Skip the leading chunks whose entries are all in excess.
        while chunk_index < len(self.chunks):
            count = self._live_count(chunk_index)
            if count > max(0, excess):
                break
            excess -= count
            chunk_index += 1
        if is_exact and excess > 0:
            entries = self._live_entries(chunk_index)
            first_kept_id = entries[excess].id if excess < len(entries) else self.last_id.next()
            self._remove_before(chunk_index, first_kept_id)
        elif chunk_index:
            self._remove_before(chunk_index)

    def trim_before(self, first: EntryId, *, is_exact: bool) -> None:
        """Remove entries with ids below `first`; if not `is_exact`, only whole chunks of them."""
        # A chunk can be removed as a whole if the next chunk, or the tail, begins by `first`.
        chunk_index = sum(1 for start_id in self._start_ids()[1:] if start_id <= first)
        if is_exact:
            self._remove_before(chunk_index, first)
        elif chunk_index:
            self._remove_before(chunk_index)

    def drop_expired(self, now_s: int) -> None:
        """Drop the dated chunks that are gone. Call this before reading or counting entries.

        A date does not tell that: a chunk that has seen the upgrade from 0.10.0 outlives its date.
        """
        overdue: dict[bytes, int] = {
            OverdueChunkName.of(self.uid, chunk): index
            for index, chunk in enumerate(self.chunks)
            if 0 < chunk.expires_at_s <= now_s
        }
        if overdue:
            contents = self.part_contents(overdue)
            if gone := [index for name, index in overdue.items() if not contents[name]]:
                self._remove_before(gone[-1] + 1)

    def _live_count(self, chunk_index: int) -> int:
        """Return how many entries of a chunk were neither trimmed nor deleted."""
        count = self.chunks[chunk_index].entries - (0 if chunk_index else self.trimmed_count)
        if self.deleted_ids:
            start_id, end_id = self._start_ids()[chunk_index : chunk_index + 2]
            count -= bisect_left(self.deleted_ids, end_id) - bisect_left(self.deleted_ids, start_id)
        return count

    def _remove_before(self, chunk_index: int, first_kept_id: EntryId | None = None) -> None:
        """Remove all chunks before the one at `chunk_index`, and the first entries of that one.

        The entries with ids below `first_kept_id` are removed; none if that is None.
        """
        trimmed_count = 0 if chunk_index else self.trimmed_count
        if first_kept_id is None:
            first_kept_id = self._start_ids()[chunk_index]
        else:
            trimmed_count = bisect_left(
                self._all_entries(chunk_index), first_kept_id, trimmed_count, key=itemgetter(0)
            )
        # Entries of the tail can really be removed. A chunk never changes, so its trimmed entries
        # are only counted.
        if chunk_index == len(self.chunks):
            del self.tail[:trimmed_count]
            trimmed_count = 0
        self.chunks = self.chunks[chunk_index:]
        self.trimmed_count = trimmed_count
        self.deleted_ids = self.deleted_ids[bisect_left(self.deleted_ids, first_kept_id) :]

    # Chunks ------------------------------------------------------------------------------

    @property
    def parts(self) -> ChunkList:
        """The chunks, which hold the entries that are not in the value of the key."""
        return ChunkList(self.uid, [*self.chunks])

    @property
    def _movable_entries(self) -> list[Entry]:
        """The entries of the tail from before the current command, which may move to a chunk."""
        return self.tail[: bisect_left(self.tail, self._last_stored_id.next(), key=itemgetter(0))]

    @property
    def is_bulk_add(self) -> bool:
        """Whether the current command, such as a script, has added several entries."""
        return len(self.tail) > len(self._movable_entries) + 1

    def allow_moving_new_entries(self) -> None:
        """Let all entries but the last move to chunks, which have to be committed with the key."""
        self._last_stored_id = self.tail[-2].id

    @property
    def is_tail_full(self) -> bool:
        """Whether the tail is so long that it should become a chunk."""
        entries = self._movable_entries
        size_bytes = sum(entry.size_bytes for entry in entries)
        return len(entries) >= _entries_max(len(self.chunks)) or size_bytes > TAIL_BYTES_MAX

    def plan_parts(self, new_name: Callable[[], bytes]) -> Generator[None, None, NewChunks]:
        """Build new chunks for the tail.

        Nothing is stored or changed yet. The generator yields after each chunk, so that it can be
        paused. `new_name` returns random bytes for a chunk's tag.
        """
        movable = self._movable_entries
        new_chunks: list[Chunk] = []
        contents: dict[bytes, PartContent] = {}
        start = 0
        while start < len(movable):
            # A chunk gets as many entries as fit into twice the tail's size limit, but at least
            # one, and no more than the tail may have.
            stop = start + _entries_max(len(self.chunks) + len(new_chunks))
            running_sizes = accumulate(entry.size_bytes for entry in movable[start:stop])
            count = max(1, sum(1 for size in running_sizes if size <= 2 * TAIL_BYTES_MAX))
            entries = movable[start : start + count]
            tag = (_checksum_of(entries) + new_name())[:_TAG_BYTES]
            new_chunks.append(Chunk(entries[0].id, count, len(msgpack.packb(entries)), tag))
            contents[ChunkName.of(self.uid, new_chunks[-1])] = dict(enumerate(entries))
            start += count
            yield
        return NewChunks(self.parts, ChunkList(self.uid, [*self.chunks, *new_chunks]), contents)

    def adopt_parts(self, new_chunks: NewChunks) -> None:
        """Switch to the chunks of `new_chunks`, which the caller has stored, and shorten the tail.

        Nothing happens if the chunks, or the entries that move, have changed since `plan_parts`.
        """
        moved = [entry for content in new_chunks.contents.values() for entry in content.values()]
        if self.parts == new_chunks.before and self.tail[: len(moved)] == moved:
            self.chunks = [*new_chunks.after.chunks]
            del self.tail[: len(moved)]


def _entries_max(chunk_count: int) -> int:
    """Return the most entries in the tail, or in the next chunk, after this many chunks."""
    if chunk_count < SMALL_CHUNKS_MAX:
        return TAIL_ENTRIES_MAX
    return TAIL_BYTES_MAX // _ENTRY_OVERHEAD_BYTES


def no_size_limit(stored_bytes: int) -> float:
    """Return infinity, as the `FindBytesMax` of a stream that is new, or is only read."""
    return math.inf


def next_id(last: EntryId, now_ms: int) -> EntryId:
    """Return the id for an entry that is added now: it is above `last` even if the clock is not."""
    return max(EntryId(now_ms, 0), last.next())


def _find_no_chunk(name: bytes) -> None:
    """Find nothing, for a stream that has no chunks in memory."""
