"""Whatever confirms that data is saved has flushed it first, and then the name of its file.

The system calls run as usual, and are only recorded. `tests/peers/power_cuts` cuts a real disk.
"""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from meshlb.cli.backup.archive import atomic_replace
from meshlb.config.drafts import NewFile, drafts
from meshlb.config.file import _overwrite
from meshlb.errors import StoreError
from meshlb.store import LmdbPins, integrity
from meshlb.store.environment import Environment
from meshlb.store.files import keyring_file, write_private
from meshlb.store.journal import Journal
from meshlb.store.values.behind_mark import mark_ahead, mark_behind
from meshlb.store.values.lmdb_values import LmdbValues
from meshlb.wire.messages import KeyOverride, KeyringState
from meshlb.wire.seal import CLUSTER_LABEL_BYTES
from tests.fakes.pins import a_pin
from tests.fakes.records import KEYRING, a_record


class Disk:
    """The writes, flushes and renames below one folder, which is called `.`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.flushed_bytes = 0
        """The size of the latest file when it was flushed."""
        self.is_failing = False
        self._calls: list[str] = []

    def note(self, call: str, path: str | Path) -> None:
        if Path(path).is_relative_to(self.folder):
            name = str(Path(path).relative_to(self.folder))
            is_draft = name.endswith(".new") or (name.startswith(".") and name != ".")
            self._calls.append(f"{call} {'draft' if is_draft else name}")
            if call == "flush" and os.path.isfile(path):
                self.flushed_bytes = os.path.getsize(path)

    def take(self) -> list[str]:
        """Return the calls since the last time."""
        calls, self._calls = self._calls, []
        return calls


class RecordedLmdb:
    """An LMDB environment that reports its forced flushes."""

    def __init__(self, environment: lmdb.Environment, disk: Disk) -> None:
        self._environment = environment
        self._disk = disk

    def __getattr__(self, name: str) -> object:
        return getattr(self._environment, name)

    def __enter__(self) -> RecordedLmdb:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def sync(self, force: bool = False) -> None:
        if self._disk.is_failing:
            raise lmdb.DiskError("the disk fails")
        self._environment.sync(force)
        if force:
            self._disk.note("flush tables in", self.path())


def path_of(file) -> str:
    return os.readlink(f"/proc/self/fd/{file if isinstance(file, int) else file.fileno()}")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path.resolve())
    real_replace, real_open = os.replace, lmdb.open

    def recorded(name: str, call):
        def record(file, *arguments):
            disk.note(name, path_of(file))
            return call(file, *arguments)

        return record

    def replace(old, new, **folders) -> None:
        real_replace(old, new, **folders)
        disk.note("rename to", Path(path_of(folders["dst_dir_fd"]), new) if folders else new)

    with pytest.MonkeyPatch.context() as patch:
        for function, name in {"pwrite": "write", "fsync": "flush", "fdatasync": "flush"}.items():
            patch.setattr(os, function, recorded(name, getattr(os, function)))
        patch.setattr(os, "replace", replace)
        patch.setattr(lmdb, "open", lambda *a, **k: RecordedLmdb(real_open(*a, **k), disk))
        yield disk


def write_backup(path: Path, content: bytes) -> None:
    with atomic_replace(path) as file:
        file.write(content)


def write_pushed(path: Path, content: bytes) -> None:
    with drafts(path, {path: NewFile(content)}) as made:
        made.commit()


@pytest.mark.parametrize("write", [write_private, write_backup, write_pushed])
def test_a_file_is_whole_on_the_disk_before_it_gets_its_name(disk: Disk, write) -> None:
    write(disk.folder / "file", b"content")
    assert disk.take() == ["flush draft", "rename to file", "flush ."]
    assert disk.flushed_bytes == len(b"content")


def test_a_file_that_is_written_in_place_is_flushed(disk: Disk) -> None:
    (disk.folder / "file").touch()
    _overwrite(disk.folder / "file", b"content")
    assert (disk.take(), disk.flushed_bytes) == (["flush file"], len(b"content"))


def test_new_tables_are_flushed_before_they_get_their_name(disk: Disk) -> None:
    with closing(Environment(disk.folder, is_durable=True)):
        calls = disk.take()
    start = calls.index("flush tables in draft")
    assert calls[start + 1 : start + 3] == ["rename to data.mdb", "flush ."]


def test_a_journal_flushes_its_name_and_its_end_before_it_is_used(disk: Disk) -> None:
    with closing(Journal(disk.folder)) as journal:
        assert disk.take() == ["flush ."]
        assert journal.resize(4_096)
        assert disk.take() == ["flush .", "write journal", "flush journal"]


@pytest.mark.parametrize("is_flushed_late", [False, True])
def test_a_value_is_flushed_by_its_commit_or_else_by_the_next_sync(disk: Disk, is_flushed_late):
    with closing(LmdbValues(disk.folder, KEYRING, is_durable=True)) as store:
        flags = store.environment.lmdb.flags()
        assert (flags["sync"], flags["metasync"]) == (True, True)
        store.open_journal(is_flushed_late=is_flushed_late)
        for value in (b"begins the journal", b"is written to it"):
            disk.take()
            store.put(b"key", a_record(value))
            store.commit()
        assert store.needs_sync == is_flushed_late
        if is_flushed_late:
            store.sync()
        assert not store.needs_sync
        assert disk.take() == ["write journal", "flush journal"]


def test_pins_need_a_sync_until_one_has_succeeded(disk: Disk) -> None:
    with closing(LmdbPins(disk.folder)) as store:
        store.put(bytes(16), a_pin("s1"))
        store.commit()
        disk.take()
        disk.is_failing = True
        with pytest.raises(StoreError, match="cannot flush"):
            store.sync()
        assert store.needs_sync
        disk.is_failing = False
        store.sync()
        assert (disk.take(), store.needs_sync) == (["flush tables in ."], False)
    assert not (disk.folder / "clean").exists(), "the kernel may have dropped pages"


def test_missed_writes_are_flushed_before_the_mark_for_them_goes(disk: Disk) -> None:
    for name in ("journal", "behind"):
        (disk.folder / name).touch()
    mark_behind(disk.folder, is_behind=False)
    assert disk.take() == ["flush journal", "rename to not-behind", "flush ."]
    mark_ahead(disk.folder, is_ahead=True)
    assert disk.take() == ["flush ."]


def test_the_files_of_a_damaged_store_are_set_aside_in_their_order(disk: Disk) -> None:
    for name in (integrity.DATA_FILE, integrity.OWNER_FILE):
        (disk.folder / name).touch()
    integrity.set_aside(disk.folder)
    assert [call.split()[0] for call in disk.take()] == ["rename", "flush"] * 2


def test_the_removal_of_a_secret_is_flushed_before_the_keyring_and_its_mark(disk: Disk) -> None:
    label = bytes(CLUSTER_LABEL_BYTES)
    removed = (KeyOverride(b"gone", 1, "lb-1"),)
    keyring_file(disk.folder, label).save(
        KeyringState((), removed, None, (), b"used", bytes(32), 0)
    )
    notes, *others = disk.take()
    assert notes == f"flush retired-secrets.{label.hex()}"
    assert others == ["flush draft", "rename to keyring", "flush .", "flush ."]


@pytest.mark.parametrize("is_failing", [False, True])
def test_tables_are_marked_as_clean_only_after_a_flush(disk: Disk, is_failing: bool) -> None:
    disk.is_failing = is_failing
    with closing(Environment(disk.folder)):
        disk.take()
    assert disk.take() == ([] if is_failing else ["flush tables in .", "rename to clean"])
