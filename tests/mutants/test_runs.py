"""The command tells caught mutants from survivors in a small project, and lets none do harm."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.sandbox import LACKING, sandbox

SOURCE = """\
class Door:
    @property
    def is_locked(self):
        return True

def is_full(count, limit):
    return count >= limit

def empty(queue):
    while queue:
        queue.pop()

def clean(path, is_draft):
    if is_draft:
        path.unlink()
"""

TESTS = """\
import pathlib, sys
from product import Door, clean, empty, is_full

def test_everything():
    assert Door().is_locked
    assert is_full(9, 3)
    queue = [1]
    empty(queue)
    assert not queue
    clean(pathlib.Path("precious"), is_draft=False)

def test_that_fails_in_every_trial():
    is_full(3, 3)
    assert "tests.mutants.trials" not in sys.modules
"""


def test_only_mutants_that_make_a_sound_test_fail_or_hang_count_as_caught(tmp_path):
    if sandbox() is None:
        pytest.skip(LACKING)
    (tmp_path / "product.py").write_text(SOURCE)
    (tmp_path / "test_product.py").write_text(TESTS)
    (tmp_path / "areas.toml").write_text('tests = ["test_product.py"]\nareas.all = ["product.py"]')
    (tmp_path / "precious").touch()

    output = subprocess.check_output(
        [sys.executable, "-m", "tests.mutants", "--areas=areas.toml", "--jobs=1", "--sample=9"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
        text=True,
    )

    assert output.splitlines()[-3:] == [
        "product.py:7: `count >= limit` -> `count > limit`",
        "product.py:15: `path.unlink()` -> `pass` (no test runs this line)",
        "4 of 6 mutants were caught",
    ]
    assert (tmp_path / "precious").exists()
