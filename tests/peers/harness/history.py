"""The program as it was, out of the history of this repository."""

import fcntl
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.peers.harness.c_part import add_module
from tests.peers.harness.child import HISTORY, REPOSITORY
from tests.peers.harness.pythons import PYTHON_FILE, python_for_source, python_of

RELEASES = {"0.10.0": "f92d455a", "0.11.0": "53040024"}
"""The commit of each release that this program works with."""

TOO_OLD = "65f66b62"
"""The commit of 0.9.1, the last release that this program refuses."""

LATEST_RELEASE = [*RELEASES][-1]


def extract(commit: str, folder: Path, *paths: str) -> Path:
    """Copy `paths` of `commit` into `folder`, or skip the test where the history is not here."""
    program = compiled(commit)
    folder.mkdir(parents=True, exist_ok=True)
    for path in paths:
        if (program / path).is_dir():
            shutil.copytree(program / path, folder / path)
        else:
            shutil.copy2(program / path, folder / path)
    return folder


def compiled(commit: str) -> Path:
    """All files of `commit` with the bytecode of its program, made once per checkout.

    Else each of its nodes would compile it anew, which takes longer than many a test. Nodes
    that run in this folder are forked. A test that changes or upgrades the program uses `extract`.

    Each of `RELEASES` also has its C part, as its users do; building that takes a minute.
    """
    program = with_bytecode(commit)
    if commit in RELEASES.values():
        add_module(commit, program, program, python_of(program))
    return program


def with_bytecode(commit: str) -> Path:
    """Return the same folder as `compiled`, without building the C part."""
    made, half = HISTORY / commit, HISTORY / "half"
    HISTORY.mkdir(parents=True, exist_ok=True)
    with (HISTORY / "lock").open("w") as one_at_a_time:
        fcntl.flock(one_at_a_time, fcntl.LOCK_EX)
        if (made / PYTHON_FILE).exists():
            return made
        archive = subprocess.run(
            ["git", "archive", commit], cwd=REPOSITORY, capture_output=True, check=False
        )
        if archive.returncode != 0:
            pytest.skip(f"the history of this checkout does not go back to {commit[:7]}")
        for unfinished in (half, made):  # A run may have been ended while it made one.
            shutil.rmtree(unfinished, ignore_errors=True)
        half.mkdir()
        subprocess.run(["tar", "--extract"], cwd=half, input=archive.stdout, check=True)
        python = python_for_source(half)
        (half / PYTHON_FILE).write_text(f"{python}\n")
        subprocess.run([python, "-m", "compileall", "-qq", half / "meshlb"], check=True)
        return half.rename(made)
