"""The version of this program. Between two releases it tells commits apart.

The commit is known in a checkout, in an archive of one, and in whatever was built from these. It is
read without the program `git`, which a machine may lack, and which refuses the checkout of another
user. This module imports little, because every command loads it.
"""

import os

from meshlb._revision import REVISION

NEXT_RELEASE = "0.9.0.dev0"
"""The version without the commit, which is appended only if this contains `dev`."""

REVISION_CHARACTERS = 9
"""The length of the revision that is shown: `g` and eight digits, as in `git describe`."""


def current_version() -> str:
    """Return the version in the form that `pip` compares, such as `0.4.0.dev0+g1a2b3c4d`."""
    return version_at(revision())


def version_at(found: str) -> str:
    """The version of the program at a revision; an empty one is unknown."""
    is_release = "dev" not in NEXT_RELEASE
    label = "" if is_release or not found else f"+{found[:REVISION_CHARACTERS]}"
    return NEXT_RELEASE + label


def revision() -> str:
    """Return `g` followed by the commit's hash; empty if that is not known."""
    if not REVISION.startswith("$"):
        return REVISION
    commit = _commit_of(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    return f"g{commit}" if commit else ""


def _commit_of(checkout: str) -> str:
    """Return the hash of the commit at HEAD; see gitrepository-layout(5)."""
    try:
        place = os.path.join(checkout, ".git")
        if os.path.isfile(place):  # A worktree or a submodule.
            place = os.path.join(checkout, _read(place).removeprefix("gitdir: "))
        head = _read(place, "HEAD")
        if not head.startswith("ref: "):
            return head
        name = head.removeprefix("ref: ")
        if os.path.isfile(os.path.join(place, "commondir")):
            place = os.path.join(place, _read(place, "commondir"))
        if os.path.isfile(os.path.join(place, name)):
            return _read(place, name)
        packed = (line.partition(" ") for line in _read(place, "packed-refs").splitlines())
        return next((commit for commit, _, ref in packed if ref == name), "")
    except OSError:
        return ""


def _read(*parts: str) -> str:
    with open(os.path.join(*parts), encoding="utf-8") as file:
        return file.read().strip()
