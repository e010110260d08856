"""Commands whose standard streams were closed by whoever started them."""

import os
import subprocess
import sys

from meshlb.cli import exit_codes

CLOSED = "<&- >&- 2>&-"


def test_a_command_whose_streams_were_closed_does_its_work() -> None:
    command = f"exec {sys.executable} -m meshlb keygen {CLOSED}"
    assert subprocess.run(["sh", "-c", command], timeout=60, check=False).returncode == 0


def test_descriptors_of_closed_standard_streams_are_not_reused() -> None:
    opening = "import os; from meshlb.cli import exit_codes; exit_codes.open_missing_streams()"
    command = f"exec {sys.executable} -c '{opening}; os._exit(os.dup(0))' {CLOSED}"
    ended = subprocess.run(["sh", "-c", command], timeout=60, check=False)
    assert ended.returncode > exit_codes.STDERR


def test_a_closed_standard_input_is_read_as_an_empty_one(tmp_path) -> None:
    command = f"exec {sys.executable} -m meshlb join - --folder {tmp_path}"
    closed, empty = (
        subprocess.run(
            ["sh", "-c", f"{command} {stdin}"], capture_output=True, timeout=60, check=False
        )
        for stdin in ("<&-", "</dev/null")
    )
    assert b"token" in empty.stderr
    assert (closed.returncode, closed.stderr) == (empty.returncode, empty.stderr)


def test_a_character_that_the_locale_lacks_is_printed_as_an_escape() -> None:
    program = "from meshlb.cli.exit_codes import *\n"
    program += r"run_and_exit(lambda: echo('\xe9 \u2192 b'), [])"
    ended = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONIOENCODING": "latin-1"},
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert (ended.returncode, ended.stdout) == (0, b"\xe9 \\u2192 b\n")
