"""Several files change together, and can be looked at before."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshlb.config.drafts import DraftPath, Drafts, NewFile, SetAside, drafts, recover


def new(**files: str) -> dict[str, NewFile]:
    return {name: NewFile(text.encode(), 0o640) for name, text in files.items()}


def content(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir()}


def test_drafts_are_visible_only_through_draft_path(tmp_path: Path):
    (tmp_path / "key").write_text("old")
    with drafts(tmp_path / "conf", {tmp_path / n: f for n, f in new(key="1", pem="2").items()}):
        assert (DraftPath(tmp_path) / "key").read_text() == "1"
        assert (DraftPath(tmp_path) / "pem").exists()
        assert (tmp_path / "key").read_text() == "old"
        assert not (tmp_path / "pem").exists()
    assert content(tmp_path) == {"key": "old"}
    assert DraftPath(tmp_path) / "key" == tmp_path / "key"
    assert (DraftPath(tmp_path) / "key").read_text() == "old"


def test_commit_installs_all_files_with_their_modes_and_keeps_symlinks(tmp_path: Path):
    for folder in ("real", "sub"):
        (tmp_path / folder).mkdir()
    (tmp_path / "key").symlink_to("real/key")
    files = {tmp_path / "key": NewFile(b"1", 0o600), tmp_path / "sub/pem": NewFile(b"2", 0o644)}
    with drafts(tmp_path / "conf", files) as made:
        made.commit()
    assert (tmp_path / "key").is_symlink()
    assert (tmp_path / "real/key").read_text() == "1"
    assert (tmp_path / "real/key").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "sub/pem").read_text() == "2"
    assert sorted(path.name for path in tmp_path.rglob("*") if path.is_file()) == [
        "key",
        "key",
        "pem",
    ]


def test_no_draft_is_left_if_one_cannot_be_written(tmp_path: Path):
    (tmp_path / "file").write_text("")
    files = {tmp_path / "key": NewFile(b"1", 0o600), tmp_path / "file/pem": NewFile(b"2", 0o644)}
    with pytest.raises(OSError, match="file"), drafts(tmp_path / "conf", files):
        raise AssertionError("there are no drafts")
    assert content(tmp_path) == {"file": ""}


KILLED = """
import os, sys
from pathlib import Path
from meshlb.config.drafts import NewFile, drafts
folder, count = Path(sys.argv[1]), int(sys.argv[2])
replace = os.replace
def replace_some(source, target, **folders):
    global count
    if not count:
        os._exit(9)
    count -= 1
    replace(source, target, **folders)
os.replace = replace_some
with drafts(folder / "conf", {folder / n: NewFile(b"new", 0o600) for n in "abc"}) as made:
    made.commit()
"""


@pytest.mark.parametrize("renames", range(4))
def test_a_process_that_is_killed_in_the_middle_leaves_all_or_none(tmp_path: Path, renames: int):
    for name in "ab":
        (tmp_path / name).write_text("old")
    done = subprocess.run([sys.executable, "-c", KILLED, str(tmp_path), str(renames)])
    assert done.returncode == 9
    recover(tmp_path / "conf")
    shown = {name: text for name, text in content(tmp_path).items() if len(name) == 1}
    assert shown == (dict.fromkeys("abc", "new") if renames else dict.fromkeys("ab", "old"))
    # What the killed one has left is no draft of another process, and goes with the next ones.
    assert (DraftPath(tmp_path) / "a").read_text() == shown["a"]
    with drafts(tmp_path / "conf", {tmp_path / n: NewFile(b"newer", 0o600) for n in "abc"}) as made:
        made.commit()
    left = {name: text for name, text in content(tmp_path).items() if os.path.splitext(name)[1]}
    assert content(tmp_path) == dict.fromkeys("abc", "newer") | left
    assert not any("newer" in text for text in left.values())


def test_a_name_that_begins_another_one_leaves_its_draft_alone(tmp_path: Path):
    texts = {"site.key": "1", "site": "2"}
    with drafts(tmp_path / "conf", {tmp_path / n: f for n, f in new(**texts).items()}) as made:
        made.commit()
    assert content(tmp_path) == texts


def test_a_journal_renames_only_files_that_have_a_draft(tmp_path: Path):
    (tmp_path / "far").mkdir()
    moves = {"a": "b", "b": "b.old", ".c.0.meshlb-new": "far/c", "surplus": "surplus.old"}
    for name in moves:
        (tmp_path / name).touch()
    Drafts(tmp_path / "conf", {tmp_path / "surplus": SetAside(tmp_path / "surplus.old")}).write()
    journal = {str(tmp_path / old): str(tmp_path / new) for old, new in moves.items()}
    (tmp_path / ".conf.meshlb-files").write_text(json.dumps(journal))
    recover(tmp_path / "conf")
    assert [name for name in moves if not (tmp_path / name).exists()] == ["surplus"]


def test_new_content_inherits_no_setuid_bit(tmp_path: Path):
    (path := tmp_path / "program").touch()
    path.chmod(0o4755)
    assert NewFile.in_place_of(path, b"").mode == 0o755
