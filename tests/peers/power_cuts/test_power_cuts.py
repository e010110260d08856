"""A few cuts of `python -m tests.peers.power_cuts`."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.peers.harness.child import PYTHON, REPOSITORY
from tests.peers.power_cuts import life
from tests.peers.power_cuts.__main__ import SKIPPED


def test_nodes_start_after_power_cuts_in_commits_with_all_that_was_promised(tmp_path: Path) -> None:
    """No time counts here: values are due once they are confirmed, and pins after a stop."""
    survive(5, tmp_path, "--flush=always", "--pins=1000", "--lag=inf", "--phase", *life.PHASES)


def test_commands_last_or_can_be_repeated_after_power_cuts(tmp_path: Path) -> None:
    survive(6, tmp_path, "--phase", "push", "restore", "--aim", "config", "end")


def survive(cuts: int, tmp_path: Path, *more: str) -> None:
    options = f"--cuts={cuts}", "--file-system=ext4", *more
    done = subprocess.run(
        [PYTHON, "-m", "tests.peers.power_cuts", *options],
        cwd=REPOSITORY,
        env=os.environ | {"TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode == SKIPPED:
        pytest.skip(done.stdout.rpartition("skipped: ")[2].strip())
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(" ok\n") == cuts, done.stdout
