"""The program as it was, out of the history of this repository."""

import compileall
import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.peers.harness.c_part import add_module
from tests.peers.harness.child import HISTORY, REPOSITORY

RELEASED = "eaee650df22d4ede8992503892b715a143c6fee4"
"""What people run; all that they have written for it goes on to work."""


RELEASED_VALUES = "34b1ba6"
"""A later program that people run, the first with values."""

RELEASED_PUSHES = "ed0e319f"
"""Another one, the first that knows `meshlb push`."""

RELEASES = {
    "0.2.0": "cd577547",
    "0.3.0": "8e8d9027",
    "0.3.1": "ea03db08",
    "0.3.2": "46c256f7",
    "0.4.0": "f1ff7b82",
    "0.4.1": "64a67b95",
    "0.5.0": "f0e27dfb",
    "0.5.1": "4cb3ef04",
    "0.6.0": "d52689c0",
    "0.6.1": "3ed66ea4",
    "0.7.0": "d840cd79",
    "0.7.1": "5a16c957",
    "0.8.0": "0efa04cf",
    "0.8.1": "f65fff6c",
    "0.9.0": "106ea52d",
    "0.9.1": "65f66b62",
    "0.10.0": "f92d455a",
}
"""The commit of each release that has a number."""

LATEST_RELEASE = [*RELEASES][-1]

needs_modern_build = pytest.mark.skipif(
    not hasattr(os, "memfd_create"),
    reason="this Python is built for old systems, which that earlier release does not support",
)
"""For the scripts of releases up to 0.9.1, and for the workers of the first releases."""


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

    The latest release also has its C part, as its users do; building that takes a minute.
    """
    program = with_bytecode(commit)
    if commit == RELEASES[LATEST_RELEASE]:
        add_module(LATEST_RELEASE, program, program)
    return program


def with_bytecode(commit: str) -> Path:
    """Return the same folder as `compiled`, without building the C part."""
    made, half = HISTORY / commit, HISTORY / "half"
    HISTORY.mkdir(parents=True, exist_ok=True)
    with (HISTORY / "lock").open("w") as one_at_a_time:
        fcntl.flock(one_at_a_time, fcntl.LOCK_EX)
        if made.exists():
            return made
        archive = subprocess.run(
            ["git", "archive", commit], cwd=REPOSITORY, capture_output=True, check=False
        )
        if archive.returncode != 0:
            pytest.skip(f"the history of this checkout does not go back to {commit[:7]}")
        shutil.rmtree(half, ignore_errors=True)  # A run may have been ended while it made one.
        half.mkdir()
        subprocess.run(["tar", "--extract"], cwd=half, input=archive.stdout, check=True)
        compileall.compile_dir(half / "meshlb", quiet=2)
        return half.rename(made)
