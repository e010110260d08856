"""What a node finds on its disk after it was killed."""

import json
from pathlib import Path

import pytest

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.saved_copy import CHANGES_MAX, SavedCopy

API = "https://api.test"
MANY = {Name("shop", f"n{n}"): {"value": n} for n in range(20 * CHANGES_MAX)}
FIRST, SECOND, *_ = MANY
NEW = Name("shop", "new")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "objects.json"


def opened(path: Path, *, is_secret: bool = False) -> SavedCopy:
    return SavedCopy(path, API, is_secret=is_secret)


def filled(path: Path, *, is_secret: bool = False) -> SavedCopy:
    copy = opened(path, is_secret=is_secret)
    copy.save(MANY, 1.0, as_single_file=False)
    return copy


def test_a_few_changes_are_saved_without_writing_all_objects(path: Path) -> None:
    copy, before = filled(path), path.read_bytes()
    changed = {**MANY, NEW: {}, FIRST: {"value": "other"}}
    del changed[SECOND]
    for objects in (changed, MANY):
        copy.save(objects, 2.0, as_single_file=False)
        assert (opened(path).load(), path.read_bytes()) == ((objects, 2.0), before)


def test_all_objects_are_written_again_after_too_many_changes(path: Path) -> None:
    copy = filled(path)
    for count, files in ((CHANGES_MAX, 2), (CHANGES_MAX + 1, 1)):
        objects = dict(list(MANY.items())[count:])
        copy.save(objects, 2.0, as_single_file=False)
        assert (opened(path).load(), len(list(path.parent.iterdir()))) == ((objects, 2.0), files)


def test_a_file_of_an_earlier_release_is_read_without_older_changes_and_replaced(
    path: Path,
) -> None:
    copy = filled(path)
    copy.save({**MANY, NEW: {}}, 2.0, as_single_file=False)
    earlier = {"format": 1, "api": API, "heard_at": 3.0, "objects": [[*FIRST, {}]]}
    path.with_name("draft").write_text(json.dumps(earlier))
    path.with_name("draft").replace(path)
    assert opened(path).load() == ({FIRST: {}}, 3.0)
    copy.save({**MANY, NEW: {}}, 4.0, as_single_file=False)
    assert opened(path).load() == ({**MANY, NEW: {}}, 4.0)


def test_damaged_changes_leave_the_other_objects(path: Path) -> None:
    filled(path).save({**MANY, NEW: {}}, 2.0, as_single_file=False)
    path.with_suffix(".changes.json").write_text("{")
    assert opened(path).load() == (MANY, 1.0)


def test_a_replaced_secret_does_not_stay_on_the_disk(path: Path) -> None:
    copy = opened(path, is_secret=True)
    for key in ("old key", "new key"):
        copy.save({**MANY, NEW: {"key": key}}, 1.0, as_single_file=False)
    assert not [file for file in path.parent.iterdir() if b"old key" in file.read_bytes()]


def test_changes_of_a_large_share_of_few_objects_are_saved_as_a_whole(path: Path) -> None:
    copy = opened(path)
    for objects in ({FIRST: {}}, {FIRST: {}, NEW: {}}):
        copy.save(objects, 1.0, as_single_file=False)
    assert not copy.has_changes_file
