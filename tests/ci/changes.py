"""Finds the paths that a submission changes, and the tests that they concern."""

import hashlib
import re
import subprocess
from pathlib import Path

from tests.ci.turns import SETTINGS

RECENT_S = 3 * 3_600
"""Where nothing says which commits are new, those from this long before the last one are."""

IMPORTERS_MAX = 10
"""A module that more test files import is tried by every turn."""


def git(*words: str) -> str:
    """Return the output of git, or nothing if it fails or is missing."""
    try:
        ran = subprocess.run(["git", *words], capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return ""
    return ran.stdout.decode(errors="replace").strip()


def commit_of(name: str) -> str:
    return git("rev-parse", "--verify", f"{name}^{{commit}}")


def untracked() -> list[str]:
    return git("ls-files", "-z", "--others", "--exclude-standard").split("\0")[:-1]


def revision() -> str:
    """Return the commit, with a hash of the changes that are not committed; empty without git."""
    new = [path for path in untracked() if not path.startswith("tests/fuzz/found/")]  # Results.
    changes = git("diff", "--binary", "HEAD") + git("hash-object", "--", *new)
    suffix = f"+{hashlib.sha256(changes.encode()).hexdigest()[:6]}" if changes else ""
    return commit_of("HEAD")[:10] + suffix


def base_commit(named: str) -> str:
    """Return the last commit before the submission, or HEAD if the history has none."""
    head = commit_of("HEAD")
    if base := git("merge-base", "HEAD", named):
        return base
    if (base := git("merge-base", "HEAD", "origin/main")) not in ("", head):
        return base
    before = int(git("log", "-1", "--format=%ct") or 0) - RECENT_S
    return git("rev-list", "-1", f"--min-age={before}", "HEAD") or head


def changed_since(base: str) -> list[str]:
    return git("diff", "-z", "--name-only", "--no-renames", base).split("\0")[:-1] + untracked()


def concerned(paths: list[str]) -> tuple[str, ...]:
    """Return the beginnings of the names of the tests and parts that these paths concern."""
    found = set()
    for rule in SETTINGS["concern"]:
        if any(path.startswith(tuple(rule["paths"])) for path in paths):
            found.update(rule["runs"])
    texts = {str(file): file.read_text() for file in Path("tests").rglob("test_*.py")}
    for path in paths:
        if path in texts:
            found.add(path)
        if path.startswith("tests/") and path.endswith(".py"):
            package, _, name = map(re.escape, path[:-3].replace("/", ".").rpartition("."))
            imports = re.compile(rf"{package}(\.| import (.*, )?){name}\b")
            importers = [file for file, text in texts.items() if imports.search(text)]
            if len(importers) <= IMPORTERS_MAX:
                found.update(importers)
    return tuple(sorted(found))
