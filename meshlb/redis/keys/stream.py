"""The entries of a stream in the order of their ids, the newest ones in the value of the key.

Each XADD rewrites the key's value, so that value has to stay small. Once the newest entries (the
*tail*) are many or large, they move to a *chunk*: a separate value that is never changed. A chunk
expires after `CHUNK_S`, even if a key still refers to it.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterable, Mapping, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final, NamedTuple, Self

from meshlb.redis.keys.elements import Content, Find, MissingError, contents_of

TAIL_BYTES_MAX: Final = 16 * 1024
TAIL_ENTRIES_MAX: Final = 100
"""Limits of the newest entries in the value; beyond them they move to a chunk."""

CHUNK_S: Final = 24 * 3600
"""Minimum lifetime of an entry after it has moved to a chunk, unless it is trimmed."""

_UNDATED: Final = CHUNK_S
"""The expiry, in 1970, that releases up to 0.8.0 give a chunk made by a command such as EXPIRE."""

NUMBER_MAX: Final = 2**64 - 1
"""Both halves of an entry's id have 64 bits."""

_NUMBER_BYTES: Final = 8
_COUNT_BYTES: Final = 4


class EntryId(NamedTuple):
    """The time at which an entry was added, and its number within that millisecond."""

    ms: int
    number: int

    def next(self) -> "EntryId":
        """Return the next greater id, or this one if it is the greatest."""
        if self.number < NUMBER_MAX:
            return EntryId(self.ms, self.number + 1)
        return EntryId(self.ms + 1, 0) if self.ms < NUMBER_MAX else self

    def __str__(self) -> str:
        return f"{self.ms}-{self.number}"


FIRST_ID: Final = EntryId(0, 0)
LAST_ID: Final = EntryId(NUMBER_MAX, NUMBER_MAX)


class Entry(NamedTuple):
    """One entry; `fields` alternates names and values, such as `[b"user", b"ada"]`."""

    id: EntryId
    fields: Sequence[bytes]

    @property
    def size_bytes(self) -> int:
        """Approximate size of the entry."""
        return 24 + sum(map(len, self.fields)) + 3 * len(self.fields)


class Chunk(NamedTuple):
    """A reference to older entries; the id of the first one names the value that has them."""

    first: EntryId
    entries: int
    expires_at_s: int
    """Wall clock, seconds since 1970."""

    def has_expired(self, now_s: int) -> bool:
        """Return whether the value that has the entries may be gone."""
        if self.expires_at_s == _UNDATED:
            # The value was stored for `CHUNK_S`, some time after the first entry was added. That
            # entry's id says when, unless the client has chosen it.
            added_at_s = self.first.ms // 1_000
            return not added_at_s <= now_s < added_at_s + CHUNK_S
        return self.expires_at_s <= now_s


class ChunkName(bytes):
    """The name of a chunk: its stream, the id of its first entry, and its number of entries.

    Several nodes may store the same chunk at the same moment, with more entries or fewer.
    """

    @classmethod
    def of(cls, uid: bytes, chunk: Chunk) -> Self:
        """Return the name of a chunk of the stream `uid`."""
        place = b"".join(half.to_bytes(_NUMBER_BYTES) for half in chunk.first)
        return cls(uid + place + chunk.entries.to_bytes(_COUNT_BYTES))

    @property
    def place(self) -> bytes:
        """The key of the chunk in the database of chunks."""
        return bytes(self[:-_COUNT_BYTES])

    @property
    def entries(self) -> int:
        """How many of the entries that are stored under that key belong to the chunk."""
        return int.from_bytes(self[-_COUNT_BYTES:])


class Chunks(NamedTuple):
    """The chunks of a stream, the oldest one first."""

    uid: bytes
    chunks: Sequence[Chunk]

    @property
    def names(self) -> list[ChunkName]:
        """The names of the chunks."""
        return [ChunkName.of(self.uid, chunk) for chunk in self.chunks]


class Chunking(NamedTuple):
    """New chunks for the newest entries."""

    before: Chunks
    after: Chunks
    contents: Mapping[bytes, Content]
    """Contents of the new chunks, by their names: entries by their numbers."""


class EntryStream:
    """The content of a key that holds a stream.

    An operation that needs entries of chunks which are not loaded raises a `MissingError`, and
    changes nothing.

    Attributes:
        uid: names the chunks, together with the ids of their first entries.
        last: the id that was assigned last, even if its entry was deleted since.
        trimmed: number of entries at the start of the first chunk that were trimmed.
        chunks: the oldest one first.
        tail: the newest entries.
        gone: the ids of deleted entries, in order. The entries themselves stay in place, because
            another node may be about to move them to a chunk.
        find: returns the entries of a chunk by its name, as for elements.
    """

    def __init__(
        self,
        uid: bytes,
        last: EntryId = FIRST_ID,
        trimmed: int = 0,
        chunks: Iterable[Chunk] = (),
        tail: Iterable[Entry] = (),
        gone: Iterable[EntryId] = (),
    ) -> None:
        self.uid = uid
        self.last = last
        self.trimmed = trimmed
        self.chunks, self.tail, self.gone = [*chunks], [*tail], [*gone]
        self.find: Find = lambda name: None
        self._stored = last
        """Id of the last stored entry.

        Later ones may never be committed, so no chunk has them yet.
        """

    def __eq__(self, other: object) -> bool:
        return isinstance(other, EntryStream) and self._state() == other._state()

    def _state(self) -> tuple[object, ...]:
        return self.uid, self.last, self.trimmed, self.chunks, self.tail, self.gone

    def copied(self) -> "EntryStream":
        """Return a copy that can be changed independently."""
        copy = EntryStream(*self._state())  # type: ignore[arg-type]  # they come from the same place
        copy.find = self.find
        copy._stored = self._stored
        return copy

    def undivided(self, uid: bytes) -> "EntryStream":
        """Return a copy with all entries in its tail, for RENAME: chunks belong to the old key."""
        return EntryStream(uid, self.last, tail=self.between(FIRST_ID, LAST_ID))

    # Reading -----------------------------------------------------------------------------

    @property
    def length(self) -> int:
        """Number of entries in the stream."""
        entries = sum(chunk.entries for chunk in self.chunks) + len(self.tail)
        return entries - self.trimmed - len(self.gone)

    def between(
        self,
        first: EntryId,
        last: EntryId,
        most: int | None = None,
        *,
        is_reversed: bool = False,
    ) -> list[Entry]:
        """Return entries from one id to another, `most` at most, newest first if `is_reversed`."""
        found: list[Entry] = []
        step = -1 if is_reversed else 1
        firsts = [*self._firsts(), LAST_ID]
        for number in range(len(self.chunks) + 1)[::step]:
            is_tail = number == len(self.chunks)
            if firsts[number] <= last and (is_tail or firsts[number + 1] > first):
                entries = self._entries(number)[::step]
                found += [entry for entry in entries if first <= entry.id <= last]
                if most is not None and len(found) >= most:
                    break
        return found[:most]

    def _firsts(self) -> list[EntryId]:
        """Return the id at which each chunk begins, and then the one at which the tail begins."""
        tail_start = self.tail[0].id if self.tail else LAST_ID
        return [*(chunk.first for chunk in self.chunks), tail_start]

    def _entries(self, number: int) -> list[Entry]:
        """Return the remaining entries of a chunk; the number after the last chunk is the tail."""
        entries = self._all_entries(number)[0 if number else self.trimmed :]
        gone = {*self.gone}
        return [entry for entry in entries if entry.id not in gone]

    def _all_entries(self, number: int) -> Sequence[Entry]:
        if number == len(self.chunks):
            return self.tail
        name = ChunkName.of(self.uid, self.chunks[number])
        content = self.find(name)
        if content is None:
            raise MissingError([name], self.parts.names)
        return [*content.values()]

    def contents(self, names: Iterable[bytes]) -> dict[bytes, Content]:
        """Return the contents of the chunks with these names."""
        return contents_of(names, self.find, self.parts.names)

    # Changing ----------------------------------------------------------------------------

    def add(self, entry: Entry) -> None:
        """Add an entry, whose id must be greater than all before."""
        self.last = entry.id
        self.tail.append(entry)

    def delete(self, ids: Iterable[EntryId]) -> None:
        """Delete the entries with these ids; ids without an entry are ignored."""
        found = {entry.id for each in ids for entry in self.between(each, each)}
        self.gone = sorted({*self.gone, *found})
        self.trim_to(self.length, is_exact=False)

    def trim_to(self, length: int, *, is_exact: bool) -> None:
        """Trim the stream to `length` entries, or to somewhat more if only whole chunks may go."""
        excess = self.length - length
        number = 0
        while number < len(self.chunks) and (count := self._count(number)) <= max(0, excess):
            excess -= count
            number += 1
        if is_exact and excess > 0:
            entries = self._entries(number)
            self._cut(number, entries[excess].id if excess < len(entries) else self.last.next())
        elif number:
            self._cut(number)

    def trim_before(self, first: EntryId, *, is_exact: bool) -> None:
        """Remove entries with ids below `first`; if not `is_exact`, only whole chunks of them."""
        number = sum(1 for each in self._firsts()[1:] if each <= first)
        if is_exact:
            self._cut(number, first)
        elif number:
            self._cut(number)

    def drop_expired(self, now_s: int) -> None:
        """Drop the chunks that have expired. Call this before reading or counting entries."""
        expired = [n for n, chunk in enumerate(self.chunks) if chunk.has_expired(now_s)]
        if expired:
            self._cut(expired[-1] + 1)

    def _count(self, number: int) -> int:
        """Return how many entries of a chunk were neither trimmed nor deleted."""
        count = self.chunks[number].entries - (0 if number else self.trimmed)
        if self.gone:
            first, end = self._firsts()[number : number + 2]
            count -= bisect_left(self.gone, end) - bisect_left(self.gone, first)
        return count

    def _cut(self, number: int, first: EntryId | None = None) -> None:
        """Remove all chunks before chunk `number`, and the entries before `first` in that chunk."""
        start = 0 if number else self.trimmed
        if first is None:
            first = self._firsts()[number]
        else:
            start = bisect_left(self._all_entries(number), first, start, key=itemgetter(0))
        if number == len(self.chunks):
            del self.tail[:start]
            start = 0
        self.chunks = self.chunks[number:]
        self.trimmed = start
        self.gone = self.gone[bisect_left(self.gone, first) :]

    # Chunks ------------------------------------------------------------------------------

    @property
    def parts(self) -> Chunks:
        """The chunks, which hold the entries that are not in the value of the key."""
        return Chunks(self.uid, [*self.chunks])

    @property
    def _movable(self) -> list[Entry]:
        """The entries of the tail that were stored before the present change."""
        return self.tail[: bisect_left(self.tail, self._stored.next(), key=itemgetter(0))]

    @property
    def is_crowded(self) -> bool:
        """Whether the tail is so long that it should become a chunk."""
        entries = self._movable
        size_bytes = sum(entry.size_bytes for entry in entries)
        return len(entries) >= TAIL_ENTRIES_MAX or size_bytes > TAIL_BYTES_MAX

    def plan_parts(self, now_s: int) -> Generator[None, None, Chunking]:
        """Return new chunks for the tail, which last `CHUNK_S` from `now_s`. Yields after each."""
        movable = self._movable
        new: list[Chunk] = []
        contents: dict[bytes, Content] = {}
        start = 0
        while start < len(movable):
            sizes = accumulate(entry.size_bytes for entry in movable[start:][:TAIL_ENTRIES_MAX])
            count = max(1, sum(1 for size in sizes if size <= 2 * TAIL_BYTES_MAX))
            entries = movable[start : start + count]
            new.append(Chunk(entries[0].id, count, now_s + CHUNK_S))
            contents[ChunkName.of(self.uid, new[-1])] = dict(enumerate(entries))
            start += count
            yield
        return Chunking(self.parts, Chunks(self.uid, [*self.chunks, *new]), contents)

    def adopt_parts(self, new: Chunking) -> None:
        """Use the new chunks, which are stored, unless the stream has changed in the meantime."""
        moved = [entry for content in new.contents.values() for entry in content.values()]
        if self.parts == new.before and self.tail[: len(moved)] == moved:
            self.chunks = [*new.after.chunks]
            del self.tail[: len(moved)]


def next_id(last: EntryId, now_ms: int) -> EntryId:
    """Return the id for an entry that is added now."""
    return max(EntryId(now_ms, 0), last.next())
