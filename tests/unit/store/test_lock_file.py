"""Where the table of readers is: in memory if that can be, for a full disk ends who writes it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshlb.errors import StoreError
from meshlb.store import LmdbPins, lock_file
from meshlb.store.pins.reading import PinReader
from tests.fakes.pins import a_key, a_pin
from tests.unit.store.faults import failing, open_files

pytestmark = pytest.mark.skipif(
    not os.access(lock_file.SHARED_MEMORY, os.W_OK),
    reason=f"nothing can be written to {lock_file.SHARED_MEMORY}",
)


def table(directory: Path) -> Path:
    return Path(os.readlink(directory / "lock.mdb"))


def test_it_is_in_memory_whole_from_the_start_and_ends_with_the_node(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path)
    place = table(tmp_path)
    about = place.stat()
    assert place.parent == lock_file.SHARED_MEMORY
    assert about.st_blocks * 512 >= about.st_size > lock_file.READERS_MAX * 64
    assert store.environment.lmdb.info()["max_readers"] >= lock_file.READERS_MAX
    store.close()
    assert not place.exists()
    LmdbPins(tmp_path).close()
    assert table(tmp_path) == place, "a full disk need not take another link"


def test_a_copy_of_a_directory_has_a_table_of_its_own(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path / "one")
    store.put(a_key(), a_pin())
    store.commit()
    shutil.copytree(tmp_path / "one", tmp_path / "two", symlinks=True)
    copy = LmdbPins(tmp_path / "two")
    assert table(tmp_path / "one") != table(tmp_path / "two")
    assert copy.get(a_key()) == a_pin()
    copy.close()
    store.close()


def test_without_shared_memory_the_lock_file_is_next_to_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    LmdbPins(tmp_path).close()
    monkeypatch.setattr(lock_file, "SHARED_MEMORY", tmp_path / "nothing")
    store = LmdbPins(tmp_path)
    about = (tmp_path / "lock.mdb").lstat()
    assert about.st_blocks * 512 >= about.st_size > 0
    assert not (tmp_path / "lock.mdb").is_symlink()
    store.close()


def test_tables_of_nodes_that_were_killed_are_removed_and_those_in_use_are_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = (
        "import sys; from pathlib import Path; from meshlb.store import LmdbPins\n"
        "store = LmdbPins(Path(sys.argv[1])); LmdbPins(Path(sys.argv[1], 'second')).close()\n"
        "print('open', flush=True); input()"
    )
    children = []
    for name in ("killed", "running"):
        child = subprocess.Popen(
            [sys.executable, "-c", program, str(tmp_path / name)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert child.stdout is not None
        assert child.stdout.readline() == b"open\n"
        children.append(child)
    killed, running = children
    killed.kill()
    killed.communicate()
    monkeypatch.setattr(lock_file, "SHARED_MEMORY", tmp_path / "memory")
    lock_file.SHARED_MEMORY.mkdir()
    # Links to the two: other nodes of this machine have their tables in the real place.
    links = [lock_file.SHARED_MEMORY / f"meshlb-readers-{name}" for name in ("killed", "running")]
    for link in links:
        link.symlink_to(table(tmp_path / link.name.rpartition("-")[2]))
    monkeypatch.setattr(lock_file, "SETTLED_S", 0.0)
    LmdbPins(tmp_path / "new").close()
    assert [link.is_symlink() for link in links] == [False, True]
    table(tmp_path / "killed").unlink()
    running.communicate(b"\n")


def test_a_reader_with_a_different_lock_table_than_the_writer_is_refused(tmp_path: Path) -> None:
    """Such as where systemd-logind has removed it, at the end of a user's session."""
    store = LmdbPins(tmp_path)
    heeded = store.environment.reader_table_id
    assert heeded == lock_file.reader_table_id(tmp_path)
    other = table(tmp_path).with_name(f"{table(tmp_path).name}.other")
    other.touch()
    other.replace(table(tmp_path))
    program = (
        "import sys; from pathlib import Path; from meshlb.store.pins.reading import PinReader\n"
        "PinReader(Path(sys.argv[1]), readers=int(sys.argv[2]))"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path), str(heeded)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert "its table of readers was removed" in ran.stderr
    store.close()
    with pytest.raises(StoreError, match="cannot be read"):
        PinReader(tmp_path / "nothing", readers=heeded)


def test_a_node_with_a_fast_clock_leaves_the_table_of_a_starting_one(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(lock_file, "SHARED_MEMORY", tmp_path)
    (starting := tmp_path / "meshlb-readers-starting").touch()
    monkeypatch.setattr("time.time", lambda: 1e10)
    lock_file.prepare(tmp_path)
    assert starting.exists()


@pytest.fixture
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A private folder in place of the shared memory."""
    folder = tmp_path / "memory"
    folder.mkdir()
    monkeypatch.setattr(lock_file, "SHARED_MEMORY", folder)
    return folder


def test_a_killed_node_gets_an_empty_table_even_on_a_full_disk(
    tmp_path: Path, memory: Path
) -> None:
    (tmp_path / "lock.mdb.new").touch()
    lock_file.prepare(tmp_path)
    table(tmp_path).write_bytes(b"dead readers")
    with failing("os.symlink"):
        lock_file.prepare(tmp_path)
    assert list(memory.iterdir()) == [table(tmp_path)]
    assert not any(table(tmp_path).read_bytes())
    assert open_files(tmp_path) == []


@pytest.mark.parametrize("function", ["os.posix_fallocate", "os.symlink"])
def test_a_table_that_cannot_be_completed_leaves_nothing_in_memory(
    tmp_path: Path, memory: Path, function: str
) -> None:
    assert lock_file.reader_table_id(tmp_path) == 0
    with failing(function):
        lock_file.prepare(tmp_path)
    assert list(memory.iterdir()) == []
    assert (tmp_path / "lock.mdb").is_file()


def test_a_process_sweeps_abandoned_tables_but_not_its_own(
    tmp_path: Path, memory: Path, monkeypatch
) -> None:
    monkeypatch.setattr(lock_file, "SETTLED_S", float("-inf"))
    (memory / "meshlb-readers-abandoned").touch()
    stores = [tmp_path / "pins", tmp_path / "values"]
    for store in stores:
        store.mkdir()
        lock_file.prepare(store)
    assert set(memory.iterdir()) == set(map(table, stores))
