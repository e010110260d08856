import os
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.errors import StoreError, UnusableStoreError
from meshlb.store.journal import (
    JOURNAL_BYTES_MAX,
    JOURNAL_FILE,
    JOURNAL_FILES,
    Journal,
    JournalTail,
    check_end_mark,
    new_generation,
    read_entries,
)
from tests.examples import examples
from tests.unit.store.faults import failing, open_files

FIRST, SECOND = b"1" * 8, b"2" * 8


def written(directory: Path, *groups: bytes, generation: bytes = FIRST) -> Path:
    """The file of a journal with these groups."""
    journal = Journal(directory)
    journal.begin_generation(generation)
    for group in groups:
        assert journal.write_and_flush(group) is None
    journal.close()
    return directory / JOURNAL_FILE


def groups(directory: Path, generation: bytes = FIRST) -> list[bytes]:
    return list(read_entries(directory, generation, contents="values"))


def test_groups_come_back_in_their_order_until_another_generation_begins(tmp_path: Path) -> None:
    assert groups(tmp_path) == []
    written(tmp_path, b"one", b"", b"three")
    assert groups(tmp_path) == [b"one", b"", b"three"]
    assert groups(tmp_path, SECOND) == []
    written(tmp_path, b"new", generation=SECOND)
    assert groups(tmp_path, SECOND) == [b"new"]
    assert groups(tmp_path) == []


def test_it_takes_nothing_before_a_generation_begins_nor_beyond_its_room(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    assert not journal.has_space_for(1)
    journal.begin_generation(FIRST)
    assert journal.has_space_for(JOURNAL_BYTES_MAX - 100)
    assert not journal.has_space_for(JOURNAL_BYTES_MAX)
    assert journal.write_and_flush(bytes(JOURNAL_BYTES_MAX // 2)) is None
    assert not journal.has_space_for(JOURNAL_BYTES_MAX // 2)
    journal.begin_generation(SECOND)
    assert journal.has_space_for(JOURNAL_BYTES_MAX // 2)
    journal.close()


def test_a_journal_has_no_room_after_a_failed_append(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    journal.begin_generation(FIRST)
    journal.close()
    assert isinstance(journal.write_and_flush(b"one"), OSError)
    assert not journal.has_space_for(1)


@examples(100, in_search=200)
@given(
    sizes=st.lists(st.integers(0, 40), min_size=1, max_size=5),
    at=st.integers(0, 400),
    change=st.sampled_from(["cut", "change", "replace"]),
    noise=st.binary(min_size=1, max_size=80),
)
def test_a_damaged_tail_is_dropped_and_a_gap_is_an_error(
    tmp_path_factory: pytest.TempPathFactory,
    sizes: list[int],
    at: int,
    change: str,
    noise: bytes,
) -> None:
    directory = tmp_path_factory.mktemp("journal")
    whole = [os.urandom(size) for size in sizes]
    file = written(directory, *whole)
    content = bytearray(file.read_bytes())
    at %= len(content)
    if change == "cut":
        del content[at:]
    elif change == "change":
        content[at] ^= noise[0] or 1
    else:
        content[at:] = noise
    file.write_bytes(content)
    try:
        found = groups(directory)
    except UnusableStoreError:
        found = None
    if found is None:
        assert change == "change"
    else:
        assert found == whole[: len(found)]
    if change == "cut":
        sizes_bytes = [20 + len(group) for group in whole]
        assert found == [g for n, g in enumerate(whole) if sum(sizes_bytes[: n + 1]) <= at]


@pytest.mark.parametrize("page", [0, 1])
def test_a_page_of_zeros_before_later_groups_is_an_error(tmp_path: Path, page: int) -> None:
    file = written(tmp_path, *(os.urandom(100) for _ in range(100)))
    content = bytearray(file.read_bytes())
    content[page * 4096 : (page + 1) * 4096] = bytes(4096)
    file.write_bytes(content)
    with pytest.raises(UnusableStoreError, match="follows a damaged one"):
        groups(tmp_path)


@pytest.mark.parametrize("name", JOURNAL_FILES)
def test_a_tail_reads_each_group_once_wherever_a_page_ends(tmp_path: Path, name: str) -> None:
    with closing(Journal(tmp_path, name)) as journal, closing(JournalTail(tmp_path)) as tail:
        assert list(tail.read()) == []
        for size_bytes in (0, *range(4_050, 4_100), 70_000, 0):
            generation = new_generation(name)
            journal.begin_generation(generation)
            tail.begin_generation(generation)
            for batch in ([], [bytes(size_bytes), b"next", b""], [], [b"last"]):
                for group in batch:
                    journal.write(group)
                assert list(tail.read()) == batch
    journal.close()
    assert open_files(tmp_path) == []


@pytest.mark.parametrize("rest", [b"", bytes(8_192)], ids=["at the end", "before zeros"])
def test_a_tail_waits_for_a_group_that_is_being_written(tmp_path: Path, rest: bytes) -> None:
    path = written(tmp_path, b"one")
    content = path.read_bytes()
    with closing(JournalTail(tmp_path)) as tail, path.open("wb", buffering=0) as file:
        file.write(rest)
        file.seek(0)
        tail.begin_generation(FIRST)
        for byte in content:
            assert list(tail.read()) == []
            file.write(bytes([byte]))
        assert list(tail.read()) == [b"one"]


def test_the_next_generation_has_room_after_a_failed_write(tmp_path: Path) -> None:
    with closing(Journal(tmp_path)) as journal:
        assert not journal.has_failed
        journal.begin_generation(FIRST)
        with failing("os.pwrite"):
            assert journal.write(b"one")
        journal.begin_generation(SECOND)
        assert journal.has_space_for(1)


def test_a_journal_keeps_its_mark_when_it_shrinks_and_fills(tmp_path: Path) -> None:
    written(tmp_path, bytes(500))
    with closing(Journal(tmp_path)) as journal:
        assert journal.resize(100)
        journal.begin_generation(SECOND)
        journal.write(bytes(max(filter(journal.has_space_for, range(200)))))
        assert journal.fill_ratio == 1
        check_end_mark(tmp_path, contents="pins")
        journal.clear()
    assert (tmp_path / JOURNAL_FILE).read_bytes() == b""


def test_a_resize_fails_if_the_disk_fails_or_the_file_was_removed(tmp_path: Path) -> None:
    with closing(Journal(tmp_path)) as journal:
        for function in ("os.ftruncate", "os.pwrite", "os.fdatasync"):
            with failing(function):
                assert journal.resize(100) is False
        (tmp_path / JOURNAL_FILE).unlink()
        assert not journal.resize(100)


def test_an_unreadable_journal_is_not_taken_for_a_damaged_one(tmp_path: Path) -> None:
    (tmp_path / JOURNAL_FILE).mkdir()
    with pytest.raises(StoreError, match="Is a directory"):
        check_end_mark(tmp_path, contents="pins")
