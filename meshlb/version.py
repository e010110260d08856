"""The version of this program, which includes the commit unless it is a release.

The commit is known in a checkout, in an archive of one, and in whatever was built from these. It is
read without the program `git`, which a machine may lack, and which refuses the checkout of another
user. This module imports little, because every command loads it.
"""

import os

from meshlb._revision import REVISION

NEXT_RELEASE = "0.12.0.dev0"
"""The version without the commit. The commit is appended only if this contains `dev`."""

OLDEST_RELEASE = "0.10.0"
"""The oldest release whose nodes and processes this program works with."""

UPGRADE_PATH = f"upgrade all nodes to meshlb {OLDEST_RELEASE} first, and then to this release"
"""What to do about a release before that; each refusal of one ends with this."""

REVISION_CHARACTERS = 9
"""The length of the revision that is shown: `g` and eight digits, as in `git describe`."""


def current_version() -> str:
    """Return the version in the form that `pip` compares, such as `1.2.0.dev0+g1a2b3c4d`."""
    return version_at(revision())


def version_at(commit: str) -> str:
    """Return the version of the program at the revision `commit`, which is empty if unknown."""
    is_release = "dev" not in NEXT_RELEASE
    label = "" if is_release or not commit else f"+{commit[:REVISION_CHARACTERS]}"
    return NEXT_RELEASE + label


def is_too_old(version: str) -> bool:
    """Return whether `version` is before `OLDEST_RELEASE`; False if it is not a version."""
    numbers = version.split(".")[:3]
    if len(numbers) < 3 or not all(number.isdecimal() for number in numbers):
        return False
    # A build such as 1.2.0.dev0 comes before the release 1.2.0.
    return (*map(int, numbers), "dev" not in version) < (*map(int, OLDEST_RELEASE.split(".")), True)


def revision() -> str:
    """Return `g` followed by the commit's hash; empty if that is not known."""
    if not REVISION.startswith("$"):  # `git archive` or a build has replaced the placeholder.
        return REVISION
    commit = _commit_of(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    return f"g{commit}" if commit else ""


def _commit_of(checkout: str) -> str:
    """Return the hash of the commit at HEAD; see gitrepository-layout(5)."""
    try:
        git_dir = os.path.join(checkout, ".git")
        if os.path.isfile(git_dir):  # A worktree or a submodule.
            git_dir = os.path.join(checkout, _read(git_dir).removeprefix("gitdir: "))
        head = _read(git_dir, "HEAD")
        if not head.startswith("ref: "):  # A detached HEAD is the hash itself.
            return head
        ref_name = head.removeprefix("ref: ")
        # A worktree shares the refs of its main repository.
        if os.path.isfile(os.path.join(git_dir, "commondir")):
            git_dir = os.path.join(git_dir, _read(git_dir, "commondir"))
        if os.path.isfile(os.path.join(git_dir, ref_name)):
            return _read(git_dir, ref_name)
        packed = (line.partition(" ") for line in _read(git_dir, "packed-refs").splitlines())
        return next((commit for commit, _, ref in packed if ref == ref_name), "")
    except OSError:
        return ""


def _read(*parts: str) -> str:
    with open(os.path.join(*parts), encoding="utf-8") as file:
        return file.read().strip()
