import re
import subprocess
import sys
from pathlib import Path

import pytest

from meshlb import __version__, version
from meshlb._revision import REVISION
from meshlb.version import is_too_old

COMMIT = "0123456789abcdef0123456789abcdef01234567"


def write(folder: Path, **files: str) -> None:
    for name, text in files.items():
        path = folder / name.replace("__", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")


@pytest.mark.parametrize(
    "files",
    [
        {"HEAD": COMMIT},
        {"HEAD": "ref: refs/heads/main", "refs__heads__main": COMMIT},
        {
            "HEAD": "ref: refs/heads/main",
            "packed-refs": f"# pack-refs with: peeled\n{'f' * 40} refs/heads/a\n"
            f"{COMMIT} refs/heads/main",
        },
    ],
)
def test_a_checkout_names_its_commit_without_git(tmp_path: Path, files: dict[str, str]) -> None:
    write(tmp_path / ".git", **files)
    assert version._commit_of(str(tmp_path)) == COMMIT


def test_a_worktree_names_its_commit(tmp_path: Path) -> None:
    common = tmp_path / "clone" / ".git"
    write(common, refs__heads__next=COMMIT)
    write(common / "worktrees" / "next", HEAD="ref: refs/heads/next", commondir="../..")
    write(tmp_path / "next", **{".git": f"gitdir: {common / 'worktrees' / 'next'}"})
    assert version._commit_of(str(tmp_path / "next")) == COMMIT


def test_without_a_checkout_no_commit_is_named(tmp_path: Path) -> None:
    assert version._commit_of(str(tmp_path)) == ""
    assert version.version_at("") == version.NEXT_RELEASE


def test_two_commits_have_two_versions_that_pip_understands() -> None:
    one, other = version.version_at(f"g{COMMIT}"), version.version_at(f"g{COMMIT[::-1]}")
    assert one != other or "dev" not in version.NEXT_RELEASE, "only a release has no commit"
    assert re.fullmatch(r"[0-9.]+(\.dev[0-9]+\+[a-z0-9]+)?", one)


def test_the_revision_is_a_placeholder_or_a_commit_hash() -> None:
    assert REVISION == "$Format:g%H$" or re.fullmatch("[gs][0-9a-f]{40,64}", REVISION)
    assert version.revision() in ("", REVISION) or REVISION.startswith("$")


def test_the_command_says_the_version() -> None:
    said = subprocess.run([sys.executable, "-m", "meshlb", "--version"], capture_output=True)
    assert f"version {__version__}".encode() in said.stdout


@pytest.mark.parametrize("old", ["0.1.0", "0.2.0.dev0", "0.9.1", "0.10.0.dev0+g1a2b3c4d"])
def test_a_version_before_the_oldest_release_is_too_old(old: str) -> None:
    assert is_too_old(old)


@pytest.mark.parametrize("other", ["0.10.0", "0.10.1.dev0", "0.11.0.dev0+g1a2b", "1.0.0", "", "x"])
def test_later_versions_and_other_texts_are_not_too_old(other: str) -> None:
    assert not is_too_old(other)
