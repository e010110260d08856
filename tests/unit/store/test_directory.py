"""A temporary directory ends with the last process of its node, and with no other."""

import os
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from meshlb.errors import StoreError
from meshlb.store.directory import StoreDirectory, open_pins, stores_set_aside
from meshlb.store.integrity import Owner
from tests.descriptors import descriptors_left


def test_a_configured_directory_is_kept_on_close(tmp_path: Path) -> None:
    directory = StoreDirectory(tmp_path)
    assert directory.path == tmp_path
    directory.close()
    assert tmp_path.is_dir()


def test_a_temporary_directory_is_removed_on_close() -> None:
    directory = StoreDirectory(None)
    (directory.path / "file").touch()
    directory.close()
    assert not directory.path.exists()
    directory.close()


def test_an_inherited_directory_is_removed_only_by_its_owner() -> None:
    first = StoreDirectory(None)
    second = StoreDirectory(None, inherited=first.path)
    assert second.path == first.path
    second.close()
    assert first.path.is_dir()
    first.close()
    assert not first.path.exists()


def test_a_handed_over_directory_is_removed_by_the_next_process() -> None:
    first = StoreDirectory(None)
    second = StoreDirectory(None, inherited=first.path)
    second.take_ownership()
    first.hand_over()
    first.close()
    assert second.path.is_dir()
    second.close()
    assert not second.path.exists()


def test_where_none_can_be_made_the_error_says_what_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(StoreError, match=r"set node\.data_dir"):
        StoreDirectory(None)


def test_to_mark_files_as_used_never_fails_for_want_of_a_descriptor() -> None:
    directory = StoreDirectory(None)
    with descriptors_left(0):
        directory.touch()
    directory.close()


def test_all_files_are_marked_as_used_despite_a_dangling_link(tmp_path: Path) -> None:
    (tmp_path / "lock.mdb").symlink_to("nothing")
    (tmp_path / "values").mkdir()
    paths = [tmp_path / "values/key", tmp_path / "values", tmp_path]
    for path in paths:
        path.touch()
        os.utime(path, (0, 0))
    StoreDirectory(tmp_path).touch()
    assert [path for path in paths if path.stat().st_mtime == 0] == []


def test_a_journal_is_set_aside_only_if_its_tables_are_lost(tmp_path: Path) -> None:
    for name in ("owner", "data.mdb"):
        (tmp_path / name).touch()
    for content in (b"without tables", b"with tables"):
        (tmp_path / "journal").write_bytes(content)
        with closing(open_pins(tmp_path, Owner("shop", "a"), on_unusable="stop")) as store:
            assert store.environment.is_durable
        kept = [path.read_bytes() for path in tmp_path.glob("journal*.unusable")]
        assert kept == [b"without tables"]


def test_a_dangling_link_is_not_a_store_that_was_set_aside(tmp_path: Path) -> None:
    (tmp_path / "data.mdb.unusable").symlink_to("nothing")
    assert stores_set_aside(tmp_path) == []
