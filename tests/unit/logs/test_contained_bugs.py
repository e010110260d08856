"""The check that fails a test in which meshlb has contained an exception."""

import subprocess
import sys
from pathlib import Path

import pytest

from meshlb.net.containment import Contained
from tests import contained_bugs

PROGRAM = """
import sys
from meshlb.logs import bugs, log_output
log_output.configure(level="info", form=sys.argv[1])
bugs.log.warning("not a bug", part="sums")
try:
    1 / 0
except ZeroDivisionError:
    bugs.report_bug("sums")
"""


def test_a_bug_in_this_process_is_found_once() -> None:
    with Contained("sums"):
        raise ZeroDivisionError
    (found,) = contained_bugs.take()
    assert found.startswith("ZeroDivisionError in sums")


@pytest.mark.parametrize("form", ["json", "text"])
def test_a_bug_in_the_log_of_another_process_is_found_once(tmp_path: Path, form: str) -> None:
    with (log := tmp_path / "log").open("wb") as output:
        contained_bugs.watch(log, lambda: not output.closed)
        subprocess.run([sys.executable, "-c", PROGRAM, form], stderr=output, check=True)
        (found,) = contained_bugs.take()
    assert "ZeroDivisionError" in found
