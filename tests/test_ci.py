"""The scripts of CI in a small project, with stand-ins for everything that installs or builds."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.peers.harness.child import REPOSITORY

STAND_INS = {
    ".ci/tools": "",
    ".ci/kubernetes": "",
    ".ci/redis-source": "",
    ".ci/debian": '[ "$1" != remove ] || rmdir "$2"',
    ".venv/bin/python": f'exec {shlex.quote(sys.executable)} "$@"',
    "bin/sudo": 'shift 2; exec "$@"',
    "bin/make": 'echo "$1" >> targets; case $1 in test*) echo "7 passed in 0.50s" ;; esac',
}
MAKE_WITH_PYTEST = ".venv/bin/python -m pytest -q ${2#PYTEST_ARGS=}"
FAILS_ONCE = """
import os

def test_fails_once():
    if not os.path.exists("has-run"):
        os.mkdir("has-run")
        assert False
"""


def run(
    folder: Path, command: str, stand_ins: dict[str, str], **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a script of `.ci` in a folder that has these shell scripts in place of the real ones."""
    shutil.copytree(REPOSITORY / ".ci", folder / ".ci")
    for name, text in (STAND_INS | stand_ins).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    variables |= {
        "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "TMPDIR": str(folder),
    }
    script, *words = command.split()
    argv = [folder / ".ci" / script, *words]
    return subprocess.run(argv, env=variables, capture_output=True, text=True)


def test_ci_runs_each_target_once_and_ends_with_the_closing_line_of_pytest(tmp_path: Path) -> None:
    ran = run(tmp_path, "run", {})
    assert ran.returncode == 0, ran.stdout + ran.stderr
    targets = (tmp_path / "targets").read_text().split()
    assert targets.count("test") == 1
    assert targets[-3:] == ["test-alone", "test-extended", "fuzz"]
    assert ran.stdout.endswith("\n7 passed in 0.50s\n")


def test_ci_runs_the_readmes_commands_with_the_open_files_of_a_login(tmp_path: Path) -> None:
    stand_ins = {
        "bin/make": 'echo "${AS:-root} $1 $(ulimit -Sn)" >> targets',
        ".ci/debian": '[ "$1" = run ] || exit 0; export AS=$3; shift 3; exec "$@"',
    }
    assert run(tmp_path, "run", stand_ins).returncode == 0
    made = (tmp_path / "targets").read_text().splitlines()
    assert made[:3] == ["root demo 1024", "root test 1024", "root docs 1024"]
    assert [it for it in made if it.startswith("tests")] == ["tests demo 1024", "tests test 1024"]


@pytest.mark.parametrize("target", ["deb", "archive"])
def test_a_build_that_fails_in_the_background_fails_ci(tmp_path: Path, target: str) -> None:
    tools = {f"bin/{name}": "" for name in ("dpkg-deb", "strip", "micromamba")}
    make = f'[ "$1" != {target} ] || {{ echo "it is broken"; exit 1; }}'
    ran = run(tmp_path, "run", tools | {"bin/make": make})
    assert ran.returncode == 1
    assert "it is broken" in ran.stdout
    assert "make deb image: FAILED" in ran.stdout


@pytest.mark.parametrize("tasks", ["run", "make|run"])
def test_ci_fails_when_the_second_debian_is_killed_for_time(tmp_path: Path, tasks: str) -> None:
    hangs = f"case $1 in {tasks}) exec sleep 600 ;; esac"
    ran = run(tmp_path, "run", {".ci/debian": hangs}, CI_SECONDS_MAX="1")
    assert ran.returncode == 1
    (result,) = (line for line in ran.stdout.splitlines() if "make test on Debian" in line)
    assert "FAILED, because CI's 1 s were used up" in result


def test_ci_passes_and_says_so_where_no_second_debian_can_be_installed(tmp_path: Path) -> None:
    ran = run(tmp_path, "run", {".ci/debian": "exit 1"})
    assert ran.returncode == 0
    assert "left out, as its root cannot be made here" in ran.stdout


def test_ci_names_what_it_leaves_out_for_lack_of_time(tmp_path: Path) -> None:
    ran = run(tmp_path, "run", {}, CI_SECONDS_MAX="290")
    assert ran.returncode == 0
    assert "make fuzz: left out, as only " in ran.stdout
    assert (tmp_path / "targets").read_text().split()[-2:] == ["test-alone", "test-extended"]


def test_the_tests_of_make_test_get_no_second_run(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILS_ONCE)
    ran = run(tmp_path, "test test", {"bin/make": MAKE_WITH_PYTEST})
    assert "1 failed" in ran.stdout
    assert ran.returncode == 1


def test_a_test_that_passes_only_in_the_second_run_is_printed(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(f"{FAILS_ONCE}\ndef test_passes(): pass\n")
    ran = run(tmp_path, "test test-extended", {"bin/make": MAKE_WITH_PYTEST})
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert [line for line in ran.stdout.splitlines() if line.startswith("ci: passed only")] == [
        "ci: passed only in the second run: test_it.py::test_fails_once"
    ]


@pytest.mark.parametrize("body", ["assert False", "raise KeyboardInterrupt", "os._exit(1)"])
def test_a_second_run_hides_neither_a_failure_nor_an_aborted_run(tmp_path: Path, body: str) -> None:
    (tmp_path / "test_it.py").write_text(f"{FAILS_ONCE}\ndef test_next(): {body}\n")
    assert run(tmp_path, "test test-extended", {"bin/make": MAKE_WITH_PYTEST}).returncode == 1


def test_a_second_run_does_not_hide_a_crashed_worker(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILS_ONCE.replace("assert False", "os._exit(1)"))
    make = f"{MAKE_WITH_PYTEST} -p xdist.plugin --numprocesses 1"
    ran = run(tmp_path, "test test-extended", {"bin/make": make})
    assert "1 failed" in ran.stdout
    assert ran.returncode == 1
