import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from meshlb.errors import StoreError
from meshlb.store import LmdbPins, lock_file
from meshlb.store.pins.packing import pack
from meshlb.store.pins.pin_journal import BATCH_PINS_MIN
from meshlb.store.pins.reading import PinReader
from tests.fakes.pin_journal import add_unlogged, begin_journal, killed
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.store.faults import open_files
from tests.unit.store.pins.checks import commit
from tests.unit.store.pins.other_process import OtherProcess


@pytest.fixture
def other_process(store: LmdbPins, tmp_path: Path) -> Iterator[OtherProcess]:
    reader = OtherProcess(tmp_path)
    yield reader
    reader.end()


def test_a_reader_sees_a_pin_as_soon_as_it_is_committed_and_not_before(
    store: LmdbPins, other_process: OtherProcess
) -> None:
    assert other_process.get(a_key()) == "none"
    store.put(a_key(), a_pin("s1"))
    assert other_process.get(a_key()) == "none"
    store.commit()
    assert other_process.get(a_key()) == "s1 0"
    store.put(a_key(), a_pin("s2", epoch=1))
    assert other_process.get(a_key()) == "s1 0"
    store.commit()
    assert other_process.get(a_key()) == "s2 1"


def test_a_reader_follows_the_journal_through_slices_and_generations(
    store: LmdbPins, other_process: OtherProcess
) -> None:
    for turn in range(6):
        begin_journal(store)
        for number in range(600):
            store.put(a_key(number), a_pin(f"s{turn}", epoch=turn))
            if number < 200:  # Small groups across pages, then one of several pages.
                store.commit()
        store.commit()
        store.checkpoint_next_slice(250)
        for _ in range(5):  # Through the bridge, and back.
            if turn != 2:  # It sleeps through a whole generation.
                assert {other_process.get(a_key(n)) for n in (599, 199, 0)} == {f"s{turn} {turn}"}
            store.put(a_key(0), a_pin(f"s{turn}", epoch=turn))
            store.commit()
    store.put(a_key(0), a_pin("latest", epoch=9))
    store.commit()
    assert other_process.get(a_key(0)) == "latest 9"
    begin_journal(store)
    store.sweep(NOW + 1e6)
    assert other_process.get(a_key(0)) == "none"


def test_the_first_look_up_in_a_new_generation_reads_its_journal(store, tmp_path) -> None:
    commit(store, {a_key(): a_pin("s1")})
    other_process = OtherProcess(tmp_path, "--count-step=1")
    try:
        assert other_process.get(a_key()) == "s1 0"
        begin_journal(store)
        commit(store, {a_key(): a_pin("s2", epoch=1)})
        assert other_process.get(a_key()) == "s2 1"
    finally:
        other_process.end()


def test_names_that_are_new_since_are_known(store: LmdbPins, other_process: OtherProcess) -> None:
    for number in range(5):
        store.put(a_key(number), a_pin(f"backend-{number}"))
        store.commit()
        assert other_process.get(a_key(number)) == f"backend-{number} 0"


def test_a_number_that_has_another_name_now_is_read_again(
    store: LmdbPins, other_process: OtherProcess
) -> None:
    keys = [a_key(1), a_key(2)]
    commit(store, dict.fromkeys(keys, a_pin("old")))
    number = store.names.find("old")
    assert [other_process.get(key) for key in keys] == ["old 0", "old 0"]
    for backend in ("between", "new"):
        commit(store, dict.fromkeys(keys, a_pin(backend)))
        store.sweep(NOW)
    assert store.names.find("new") == number
    assert [other_process.get(key) for key in keys] == ["new 0", "new 0"]


def test_the_table_that_takes_the_place_of_another_is_followed(
    store: LmdbPins, other_process: OtherProcess
) -> None:
    for turn in range(3):  # The third is in the place of the first again.
        store.put(a_key(1), a_pin("s1", epoch=turn))
        store.commit()
        assert other_process.get(a_key(1)) == f"s1 {turn}"
        store.incoming().activate()
        assert other_process.get(a_key(1)) == "none"
        store.drop_replaced()
        assert other_process.get(a_key(1)) == "none"


def test_a_map_that_has_grown_meanwhile_is_followed(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path, map_bytes=128 << 10)
    store.put(a_key(), a_pin())
    store.commit()
    other_process = OtherProcess(tmp_path, "--map-bytes", str(128 << 10))
    try:
        assert other_process.get(a_key()) == "s1 0"
        for number in range(20_000):
            store.put(a_key(number), a_pin("s2", epoch=1))
        store.commit()
        assert other_process.get(a_key(19_999)) == "s2 1"
    finally:
        other_process.end()
        store.close()


def test_a_reader_that_is_killed_in_mid_look_up_holds_no_pages(
    store: LmdbPins, tmp_path: Path
) -> None:
    other_process = OtherProcess(tmp_path, "--stops-half-way")
    assert other_process.get(a_key()) == "none"
    pid = str(other_process.child.pid)
    assert pid in store.environment.lmdb.readers()
    other_process.child.kill()
    other_process.end()
    store.environment.clear_dead_readers()
    assert pid not in store.environment.lmdb.readers()


def test_nothing_is_held_between_two_look_ups(store: LmdbPins, other_process: OtherProcess) -> None:
    assert other_process.get(a_key()) == "none"
    assert str(other_process.child.pid) not in store.environment.lmdb.readers()


def test_a_directory_without_a_store_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="cannot be read"):
        PinReader(tmp_path / "nothing")


def test_nothing_is_read_again_while_nothing_has_changed(tmp_path: Path) -> None:
    """Shown by a reader whose count of changes does not move: it goes on saying what it knew."""
    store = LmdbPins(tmp_path)
    store.put(a_key(), a_pin("s1"))
    store.commit()
    other_process = OtherProcess(tmp_path, "--count-step=0")
    try:
        assert other_process.get(a_key()) == "s1 0"
        store.put(a_key(), a_pin("s2", epoch=1))
        store.commit()
        assert other_process.get(a_key()) == "s1 0"
    finally:
        other_process.end()
        store.close()


# A process can open an environment only once, so these readers get a copy of the files.


@pytest.mark.parametrize("is_counted", [False, True])
def test_the_journal_takes_precedence_over_the_tables(store, tmp_path, is_counted) -> None:
    keys = [a_key(number) for number in range(4)]
    commit(store, {keys[0]: a_pin(), keys[1]: a_pin(), keys[2]: a_pin(expires_at=0)})
    store.update_quota(NOW, 0)
    begin_journal(store)
    folder = killed(store, tmp_path / "copy")
    commits: list[bool] = []
    store.environment.on_write.subscribe(commits.append)
    with closing(PinReader(folder, changes=commits.__len__ if is_counted else None)) as reader:
        for backend in ("s2", "", "s3", "s1"):
            assert [reader.get(key) for key in keys * 2] == [store.get(key) for key in keys * 2]
            store.put(keys[1], a_pin(backend))
            store.sweep(NOW)
            shutil.copy(tmp_path / "journal", folder)
            if not backend:
                reader.read_journal_ahead()
    assert open_files(folder) == []
    with pytest.raises(StoreError, match="cannot be read"):
        reader.get(keys[3])


def test_a_reader_that_has_caught_up_needs_the_journal_no_longer(store, tmp_path) -> None:
    store.update_quota(NOW, 0)
    begin_journal(store)
    folder = killed(store, tmp_path / "copy")
    with closing(PinReader(folder, changes=lambda: 1)) as reader:
        commit(store, {a_key(): a_pin()})
        shutil.copy(tmp_path / "journal", folder)
        reader.read_journal_ahead()
        (folder / "journal").write_bytes(b"")
        assert reader.get(a_key()) == a_pin()


def test_a_reader_treats_damaged_pins_as_missing(store: LmdbPins, tmp_path: Path) -> None:
    commit(store, {a_key(9): a_pin()})
    value = pack(a_pin(), store.names)
    damaged = {a_key(1): value[:-1] + b"\x0f", a_key(2): b"\7" + value[1:], a_key(3): b"nonsense"}
    table = store.environment.lmdb.open_db(b"pins")
    store.environment.write(lambda it: it.cursor(table).putmulti(damaged.items()))
    with closing(PinReader(killed(store, tmp_path / "copy"))) as reader:
        assert [reader.get(key) for key in [*damaged, *damaged]] == [None] * 6
        assert reader.get(a_key(9)) == a_pin()


def test_a_reader_needs_the_table_of_readers_that_the_writer_uses(store, tmp_path) -> None:
    folder = killed(store, tmp_path / "copy")
    PinReader(folder).close()
    readers = lock_file.reader_table_id(folder)
    with pytest.raises(StoreError) as refusal:
        PinReader(folder, readers=readers + 1)
    assert open_files(folder) == []
    assert "table of readers was removed" in str(refusal.value)
    PinReader(folder, readers=readers).close()


def test_a_reader_refuses_a_store_whose_journal_is_missing(store, tmp_path) -> None:
    begin_journal(store)
    folder = killed(store, tmp_path / "copy")
    (folder / "journal").unlink()
    with pytest.raises(StoreError) as refusal:
        PinReader(folder)
    assert open_files(folder) == []
    assert "the journal in" in str(refusal.value)


def test_a_reader_sees_an_unlogged_pin_also_after_a_checkpoint(
    store: LmdbPins, other_process: OtherProcess
) -> None:
    begin_journal(store)
    add_unlogged(store, a_key(), a_pin("s1"))
    assert other_process.get(a_key()) == "s1 0"
    for number in range(1, 3 * BATCH_PINS_MIN):
        store.put(a_key(number + 100), a_pin("s2"))
        store.commit()
    assert other_process.get(a_key()) == "s1 0"
    store.put(a_key(), a_pin("s3", epoch=1))
    store.commit()
    assert other_process.get(a_key()) == "s3 1"
