"""A removed secret is remembered until it is installed again."""

from pathlib import Path

import pytest

from meshlb.errors import StoreError
from meshlb.store.retired_secrets import read_removal_markers, write_removal_markers
from meshlb.wire.messages import KeyOverride


def test_the_latest_removal_of_each_secret_stays_until_it_is_installed(tmp_path: Path) -> None:
    first = KeyOverride(b"key1", 1, "a")
    later = KeyOverride(b"key1", 2**64 - 1, "a")
    other = KeyOverride(b"key2", 2, "a")
    (tmp_path / "notes.txt").touch()
    for removed, installed, has_changed, expected in (
        ([first], [], True, {first}),
        ([first], [], False, {first}),
        ([other], [], True, {first, other}),
        ([later], [], True, {later, other}),
        ([], [other.key_id], True, {later}),
    ):
        assert write_removal_markers(tmp_path, removed, installed) == has_changed
        assert set(read_removal_markers(tmp_path, by="a")) == expected
    assert (tmp_path / "notes.txt").exists()


def test_removals_that_cannot_be_read_are_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreError):
        read_removal_markers(tmp_path / "file", by="a")
