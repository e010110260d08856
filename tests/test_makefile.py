"""The targets of the Makefile that a newcomer runs first, with a stand-in for Python and pip."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tests.peers.harness.child import REPOSITORY, wait_until

OF_OUTER_MAKE = ("MAKE", "MFLAGS", "PYTEST_ARGS")

PYTHON = """\
#!/bin/sh
case "$*" in
*"-m venv"*)
    echo made >> "{folder}/environments"
    rm -rf "{folder}/venv" && mkdir -p "{folder}/venv/bin"
    cp "{folder}/python" "{folder}/pip" "{folder}/venv/bin" ;;
esac
"""
PIP = """\
#!/bin/sh
trap 'exit 1' INT    # as pip itself: it ends as if it had failed
echo "$*" >> "{folder}/installed"
until test -e "{folder}/is-quick"; do sleep 0.1; done
"""


class Installation:
    """A checkout in which somebody calls `make` for the first time."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name, text in (("python", PYTHON), ("pip", PIP)):
            (folder / name).write_text(text.format(folder=folder))
            (folder / name).chmod(0o755)

    def start(self, shell: str, stamp_name: str = ".runtime-installed") -> subprocess.Popen[str]:
        """Install what a demo needs, or with `.installed` what tests need."""
        return self.make(f"SHELL={shell}", str(self.folder / "venv" / stamp_name))

    def make(self, *arguments: str) -> subprocess.Popen[str]:
        variables = [f"VENV={self.folder / 'venv'}", f"PYTHON={self.folder / 'python'}"]
        return subprocess.Popen(
            ["make", *variables, *arguments],
            cwd=REPOSITORY,
            env={k: v for k, v in os.environ.items() if not k.startswith(OF_OUTER_MAKE)},
            start_new_session=True,
            stderr=subprocess.PIPE,
            text=True,
            # A shell in the background has its children ignore it.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL) and None,
        )

    def lines(self, name: str) -> list[str]:
        file = self.folder / name
        return file.read_text().splitlines() if file.exists() else []


def ended(call: subprocess.Popen[str]) -> int:
    """Wait for the end of a call; its exit status."""
    call.communicate()
    return call.returncode


@pytest.mark.parametrize("shell", ["/bin/sh", "/bin/bash"])
def test_an_interrupted_installation_begins_again(tmp_path: Path, shell: str) -> None:
    if not (shutil.which("make") and Path(shell).exists()):
        pytest.skip("there is no make, or no such shell")
    installation = Installation(tmp_path)
    interrupted = installation.start(shell)
    wait_until(lambda: len(installation.lines("installed")) == 2, "pip runs twice")
    os.killpg(interrupted.pid, signal.SIGINT)
    _, told = interrupted.communicate()
    assert interrupted.returncode != 0
    assert "Installing meshlb" in told

    (tmp_path / "is-quick").touch()
    for _ in range(2):
        assert ended(installation.start(shell)) == 0
    assert installation.lines("environments") == ["made", "made"]
    assert len(installation.lines("installed")) == 4


def test_a_demo_does_not_use_what_an_interrupted_installation_for_tests_has_left(
    tmp_path: Path,
) -> None:
    if not shutil.which("make"):
        pytest.skip("there is no make")
    installation = Installation(tmp_path)
    (tmp_path / "is-quick").touch()
    assert ended(installation.start("/bin/sh")) == 0
    (tmp_path / "is-quick").unlink()
    interrupted = installation.start("/bin/sh", ".installed")
    wait_until(lambda: len(installation.lines("installed")) == 3, "pip runs again")
    os.killpg(interrupted.pid, signal.SIGINT)
    assert ended(interrupted) != 0

    (tmp_path / "is-quick").touch()
    assert ended(installation.start("/bin/sh")) == 0
    assert installation.lines("environments") == ["made", "made"]


def test_two_calls_at_once_install_once(tmp_path: Path) -> None:
    if not (shutil.which("make") and shutil.which("flock")):
        pytest.skip("there is no make, or no flock")
    installation = Installation(tmp_path)
    calls = [installation.start("/bin/sh") for _ in range(2)]
    wait_until(lambda: len(installation.lines("installed")) == 2, "pip runs twice")
    calls.append(installation.start("/bin/sh"))
    assert calls[-1].stderr is not None
    assert "Installing" in calls[-1].stderr.readline()
    (tmp_path / "is-quick").touch()
    for call in calls:
        assert ended(call) == 0
    assert installation.lines("environments") == ["made"]
    assert len(installation.lines("installed")) == 2


@pytest.mark.parametrize(
    ("arguments", "installs_all"),
    [
        (["test"], False),
        (["test", "PYTEST_ARGS=--exitfirst -k sticky"], False),
        (["test", "PYTEST_ARGS='tests/test_docs.py::test_it[a]'"], True),
        (["test", "PYTEST_ARGS=-x tests/browser"], True),
        (["test-standard"], True),
        (["venv"], True),
    ],
    ids=str,
)
def test_only_the_sample_does_without_the_tools(
    tmp_path: Path, arguments: list[str], installs_all: bool
) -> None:
    if not shutil.which("make"):
        pytest.skip("there is no make")
    installation = Installation(tmp_path)
    (tmp_path / "is-quick").touch()
    assert ended(installation.make(*arguments)) == 0
    *_, last = installation.lines("installed")
    assert last.endswith("--requirement requirements-dev.lock") == installs_all
    assert ("pytest-trio" in last) != installs_all
