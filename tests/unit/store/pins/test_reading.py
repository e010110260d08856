from collections.abc import Iterator
from pathlib import Path

import pytest

from meshlb.errors import StoreError
from meshlb.store import LmdbPins
from meshlb.store.pins.reading import PinReader
from tests.fakes.pin_journal import begin_journal
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.store.pins.other_process import OtherProcess


@pytest.fixture
def other_process(store: LmdbPins, tmp_path: Path) -> Iterator["OtherProcess"]:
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
        store.empty_journal(250)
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


def test_names_that_are_new_since_are_known(store: LmdbPins, other_process: OtherProcess) -> None:
    for number in range(5):
        store.put(a_key(number), a_pin(f"backend-{number}"))
        store.commit()
        assert other_process.get(a_key(number)) == f"backend-{number} 0"


def test_a_number_that_has_another_name_now_is_read_again(
    store: LmdbPins, other_process: OtherProcess
) -> None:
    store.put(a_key(), a_pin("old"))
    store.commit()
    number = store.names.find("old")
    assert other_process.get(a_key()) == "old 0"
    for backend in ("between", "new"):
        store.put(a_key(), a_pin(backend))
        store.sweep(NOW)
    assert store.names.find("new") == number
    assert other_process.get(a_key()) == "new 0"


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
    store.environment.free_readers()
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
    other_process = OtherProcess(tmp_path, "--count-stands-still")
    try:
        assert other_process.get(a_key()) == "s1 0"
        store.put(a_key(), a_pin("s2", epoch=1))
        store.commit()
        assert other_process.get(a_key()) == "s1 0"
    finally:
        other_process.end()
        store.close()
