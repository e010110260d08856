"""Runs pytest in a sandbox, against the accidents of mutants.

A mutant of a store may delete the wrong files, and one of an access rule may connect to a
forbidden address. So the machine's files are read-only, and its network and processes are hidden.
"""

import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.own_network import isolated_python

BUBBLEWRAP = shlex.split(
    "bwrap --ro-bind / / --dev /dev --proc /proc --tmpfs /run --unshare-pid --die-with-parent"
)

LACKING = "Mutants need a sandbox, which cannot be made here. Install bubblewrap, and try as root."


def sandbox() -> list[str] | None:
    """Return the start of a command that runs a program in a sandbox, if this machine allows it."""
    python = isolated_python(may_download=False)
    if python is None or not shutil.which("bwrap"):
        return None
    *own_network, _ = shlex.split(python)
    command = [*own_network, *BUBBLEWRAP]
    trial = subprocess.run([*command, "true"], capture_output=True, check=False)
    return command if trial.returncode == 0 else None


def run_pytests(plugin: str, arguments_of_each: list[list[str]], writable: list[Path]) -> None:
    """Run several pytests at once with this plugin, each in its own sandbox."""
    command = sandbox() or sys.exit(LACKING)
    with tempfile.TemporaryDirectory() as folder:
        for path in (Path(folder), *writable):
            command += ["--bind", str(path.resolve()), str(path.resolve())]
        command += ["env", f"TMPDIR={folder}", f"HYPOTHESIS_STORAGE_DIRECTORY={folder}"]
        command += [sys.executable, "-m", "pytest", "-q", "-pno:cacheprovider"]
        command += [f"-ptests.mutants.{plugin}"]
        processes = [
            subprocess.Popen([*command, f"--basetemp={folder}/{number}", *arguments])
            for number, arguments in enumerate(arguments_of_each)
        ]
        statuses = {process.wait() for process in processes}
    # A test that fails while it is recorded is only left out.
    if statuses - {
        pytest.ExitCode.OK,
        pytest.ExitCode.TESTS_FAILED,
        pytest.ExitCode.NO_TESTS_COLLECTED,
    }:
        sys.exit("pytest has ended early; see its output above")
