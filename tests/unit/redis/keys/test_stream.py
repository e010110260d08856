import pytest

from meshlb.redis.keys.elements import PartContent
from meshlb.redis.keys.stream import (
    FIRST_ID,
    ID_HALF_MAX,
    LAST_ID,
    SMALL_CHUNKS_MAX,
    TAIL_BYTES_MAX,
    TAIL_ENTRIES_MAX,
    Entry,
    EntryId,
    EntryStream,
    NewChunks,
    next_id,
)


def stream_of(*ids: int) -> EntryStream:
    """A stream that was stored with these entries."""
    tail = [Entry(EntryId(number, 0), [b"a", b"b"]) for number in ids]
    return EntryStream(b"uid", tail[-1].id if tail else FIRST_ID, tail=tail)


def chunking(stream: EntryStream) -> NewChunks:
    """New chunks, as one that stores them gets them."""
    steps = stream.plan_parts(lambda: b"random")
    while True:
        try:
            next(steps)
        except StopIteration as end:
            new: NewChunks = end.value
            return new


def divided(*chunks: list[int]) -> EntryStream:
    """A stream whose entries are in these chunks."""
    stream, stored = EntryStream(b"uid", EntryId(9, 0)), dict[bytes, PartContent]()
    for ids in chunks:
        stream.tail = stream_of(*ids).tail
        new = chunking(stream)
        stored.update(new.contents)
        stream.adopt_parts(new)
    stream.find_chunk = stored.get
    return stream


def ids_of(stream: EntryStream) -> list[int]:
    return [entry.id.ms for entry in stream.between(FIRST_ID, LAST_ID)]


def test_ids_rise_though_the_clock_goes_back() -> None:
    assert next_id(EntryId(5, 3), 7) == EntryId(7, 0)
    assert next_id(EntryId(5, 3), 5) == EntryId(5, 4)
    assert next_id(EntryId(5, 3), 2) == EntryId(5, 4)
    assert next_id(EntryId(5, ID_HALF_MAX), 5) == EntryId(6, 0)
    assert LAST_ID.next() == LAST_ID


def test_many_entries_or_large_ones_need_a_chunk() -> None:
    assert not stream_of(*range(TAIL_ENTRIES_MAX - 1)).is_tail_full
    assert stream_of(*range(TAIL_ENTRIES_MAX)).is_tail_full
    large = Entry(EntryId(1, 0), [bytes(TAIL_BYTES_MAX)])
    assert EntryStream(b"uid", large.id, tail=[large]).is_tail_full


def test_an_entry_that_may_come_to_nothing_is_in_no_chunk() -> None:
    stream = stream_of(1, 2)
    stream.add(Entry(EntryId(3, 0), []))
    stream.adopt_parts(chunking(stream))
    assert [entry.id.ms for entry in stream.tail] == [3]


def test_only_the_entries_that_are_still_there_move_to_a_chunk() -> None:
    new = chunking(stream_of(1, 2))
    moved = stream_of(1, 2, 3)
    moved.adopt_parts(new)
    assert [entry.id.ms for entry in moved.tail] == [3]
    assert moved.length == 3
    for other in (moved, stream_of(2, 3, 4), stream_of(1), stream_of()):
        before = other.copied()
        other.adopt_parts(new)
        assert other == before


def test_trimming_counts_entries_within_a_chunk() -> None:
    stream = divided([1, 2, 3], [4, 5, 6])
    stream.add(Entry(EntryId(7, 0), []))
    stream.trim_to(3, is_exact=True)
    assert (ids_of(stream), stream.trimmed_count, len(stream.chunks)) == ([5, 6, 7], 1, 1)
    stream.trim_to(1, is_exact=False)
    assert ids_of(stream) == [7]
    stream.trim_to(0, is_exact=True)
    assert stream.length == 0


def test_entries_before_an_id_go() -> None:
    stream = divided([1, 2, 3], [4, 5, 6], [7])
    stream.trim_before(EntryId(5, 1), is_exact=False)
    assert ids_of(stream) == [4, 5, 6, 7]
    stream.trim_before(EntryId(5, 1), is_exact=True)
    assert ids_of(stream) == [6, 7]


def test_a_chunk_goes_with_the_last_of_its_entries() -> None:
    stream = divided([1, 2, 3], [4, 5])
    stream.delete([EntryId(1, 0), EntryId(3, 0), EntryId(3, 5)])
    assert (ids_of(stream), stream.length) == ([2, 4, 5], 3)
    stream.delete([EntryId(2, 0)])
    assert (ids_of(stream), stream.deleted_ids, len(stream.chunks)) == ([4, 5], [], 1)


def test_a_long_stream_fills_its_chunks_whatever_the_number_of_entries() -> None:
    stream = stream_of(*range(1, (SMALL_CHUNKS_MAX + 10) * TAIL_ENTRIES_MAX))
    chunks = chunking(stream).after.chunks
    assert {chunk.entries for chunk in chunks[:SMALL_CHUNKS_MAX]} == {TAIL_ENTRIES_MAX}
    assert chunks[SMALL_CHUNKS_MAX].entries > 5 * TAIL_ENTRIES_MAX

    stream = stream_of(*range(100_000, 100_000 + 2 * TAIL_ENTRIES_MAX))
    assert stream.is_tail_full
    stream.chunks = [*chunks]
    assert not stream.is_tail_full


@pytest.mark.parametrize(("size_bytes", "most"), [(1, TAIL_ENTRIES_MAX), (TAIL_BYTES_MAX, 1)])
def test_a_chunk_is_limited_in_entries_and_bytes(size_bytes: int, most: int) -> None:
    tail = [Entry(EntryId(n + 1, 0), [b"a", bytes(size_bytes)]) for n in range(most + 1)]
    new = chunking(EntryStream(b"uid", tail[-1].id, tail=tail))
    assert [len(content) for content in new.contents.values()] == [most, 1]


def test_an_emptied_chunk_behind_an_old_entry_is_dropped_with_its_deleted_ids() -> None:
    stream = divided([1, 2], [3, 4], [5, 6], [7, 8])
    stream.delete(EntryId(number, 0) for number in (0, 2, 3, 4, 5, 7, 8))
    assert (ids_of(stream), stream.length) == ([1, 6], 2)
    assert [entry_id.ms for entry_id in stream.deleted_ids] == [2, 5]
    assert [chunk.first.ms for chunk in stream.chunks] == [1, 5]
