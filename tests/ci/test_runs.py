"""CI in a small project, with real pytest and git, and stand-ins for installing and building."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.ci import commands, costs, journal
from tests.ci.commands import OutOfTimeError
from tests.ci.meter import FamilyClock
from tests.ci.parts import PartFailedError, Runner
from tests.peers.harness.backends import require
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.kubernetes import program

PYTHON = f'exec {shlex.quote(sys.executable)} "$@"'
MAKE = """
[ "$1" != --jobs=2 ] || { make "$2" && exec make "$3"; exit; }
echo "${AS:-}$1 $(ulimit -Sn)" >> build/made
[ "$1" != "${BROKEN:-}" ] || exit 2
[ -z "${AS:-}" ] || exit 0
case $1 in
    test) folder=vectors ;;
    test-standard) folder=unit ;;
    test-extended) folder=peers ;;
    *) exit 0 ;;
esac
[ -d tests/$folder ] || exit 0
exec .venv/bin/python -m pytest -n${JOBS:-0} ${2#PYTEST_ARGS=} tests/$folder
"""
PYTEST_INI = """[pytest]
addopts = -q -p xdist.plugin -p tests.ci.plugin
faulthandler_exit_on_timeout = true
"""
STAND_INS = {
    ".ci/tools": "",
    ".ci/kubernetes": "",
    ".ci/redis-source": "",
    ".ci/debian": '[ "$1" = run ] || exit 0; export AS="$3: "; shift 3; exec "$@"',
    ".venv/bin/python": f'[ "$2" != tests.gate ] || exec make gate; {PYTHON}',
    "bin/dpkg-deb": "",
    "bin/make": MAKE,
    "bin/micromamba": "",
    "bin/python3.15": '[ "$1" != -c ] || exec echo "$0"; '  # CI starts without any library.
    + PYTHON.replace(' "$@"', ' -S "$@"'),
    "bin/strip": "",
    "bin/sudo": 'shift 2; exec "$@"',
}
FAILS_ONCE = "assert os.path.exists('build/once') or os.mkdir('build/once')"
AWAITS_DOCS = """
import pathlib, time
while "make docs" not in next(pathlib.Path("build/ci").iterdir()).read_text():
    time.sleep(0.1)
"""
HANGS_ONCE = "os.path.exists('build/hung') or (os.mkdir('build/hung'), time.sleep(900))"
JUMPS_AT_A_HANG = (
    "import os, runpy, time;"
    "time.monotonic = lambda: time.time() + 9_000 * os.path.exists('build/hung');"
    "runpy.run_module('tests.ci')"
)


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in (".ci", "tests/ci"):
            shutil.copytree(
                REPOSITORY / name, folder / name, ignore=shutil.ignore_patterns("test_*", "*.pyc.*")
            )
        for name in ("__init__.py", "tiers.py", "tiers.toml"):
            shutil.copy(REPOSITORY / "tests" / name, folder / "tests")
        shutil.copy(REPOSITORY / ".python-version", folder)
        for name, text in STAND_INS.items():
            self.write(name, f"#!/bin/sh\n{text}")
        self.write("tests/ci/costs.tsv", costs.HEADING)
        self.write("pytest.ini", PYTEST_INI)
        self.write(".gitignore", "build\n__pycache__")
        self.take("ran")
        self.git("init")
        self.commit()

    def write(self, name: str, text: str) -> None:
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n")
        file.chmod(0o755)

    def add_test(self, name: str, body: str = "", *, turn: int | None = None, place="peers") -> str:
        file = f"tests/{place}/test_{name}.py"
        notes = f"os.system('echo {name} >> build/ran')"
        self.write(file, f"import os, time\ndef test_it():\n    {notes}\n    {body}")
        if turn is not None:
            with (self.folder / "tests/ci/costs.tsv").open("a") as table:
                print(0, 0, turn, file, sep="\t", file=table)
        return f"{file}::test_it"

    def git(self, *words: str) -> str:
        argv = ["git", "-c", "user.name=a", "-c", "user.email=a@a.test", *words]
        return subprocess.check_output(argv, cwd=self.folder, env={}, text=True)

    def commit(self) -> str:
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message=Change")
        return self.git("rev-parse", "HEAD")[:10]

    def start(self, command: str, **variables: str) -> subprocess.Popen[str]:
        usual = {
            "CI_TURN": "3",
            "PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "TMPDIR": str(self.folder / "build"),
        }
        return subprocess.Popen(
            shlex.split(command),
            cwd=self.folder,
            env=usual | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, command: str = ".ci/run", *, status: int = 0, **variables: str) -> str:
        process = self.start(command, **variables)
        output, _ = process.communicate()
        assert process.returncode == status, output
        return output

    def take(self, name: str) -> list[str]:
        """Return the tests that `ran`, or the targets that were `made`, since the last call."""
        file = self.folder / "build" / name
        lines = file.read_text().strip().splitlines() if file.exists() else []
        self.write(f"build/{name}", "")
        return lines


@pytest.fixture
def project(tmp_path: Path) -> Project:
    require("git")
    return Project(tmp_path / "project")


def test_a_submission_runs_its_turn_and_the_cheap_new_and_concerned_tests(project: Project) -> None:
    turns = {"cheap": 0, "due": 3, "edited": 1, "new": None, "waiting": 1}
    for name, turn in turns.items():
        project.add_test(name, turn=turn)
    project.add_test("importing_it", "from tests.peers import aid", turn=1)
    project.add_test("mixed_releases", turn=2, place="peers/upgrade")  # `turns.toml` names it.
    base = project.commit()
    project.add_test("edited", "pass")
    project.write("tests/peers/aid.py", "")
    project.write("meshlb/wire/codec.py", "")
    project.commit()
    output = project.run(CI_BASE=base)
    ran = project.take("ran")
    assert ran == ["cheap", "due", "edited", "importing_it", "new", "mixed_releases"]
    assert output.endswith("\n6 passed, 0 failed, 0 skipped\n")


def test_four_commits_in_a_row_run_every_part_with_a_logins_open_files(project: Project) -> None:
    for _ in range(4):
        project.commit()
        project.run(CI_TURN="")
    made = project.take("made")
    assert made[:2] == ["demo 1024", "test 1024"]
    for target in ("demo", "test", "check", "test-standard", "docs", "gate", "test-alone"):
        assert made.count(f"{target} 1024") == 4, target
    for target in ("tests: demo", "tests: test", "fuzz", "deb"):
        assert made.count(f"{target} 1024") == 1, target


@pytest.mark.parametrize(
    "target", ["demo", "check", "docs", "gate", "deb", "archive", "test-alone"]
)
def test_any_part_that_fails_fails_ci(project: Project, target: str) -> None:
    assert ": FAILED: " in project.run(status=1, BROKEN=target, CI_TURN="2")


@pytest.mark.parametrize(
    ("place", "later"), [("vectors", []), ("unit", ["check 1024", "test-standard 1024"])]
)
def test_ci_stops_when_a_standard_test_fails_and_gives_it_no_second_try(
    project: Project, place: str, later: list[str]
) -> None:
    test = project.add_test("a", FAILS_ONCE, place=place)
    assert f"ci: FAILED {test}\n" in project.run(status=1)
    assert sorted(project.take("made")) == sorted(["demo 1024", "test 1024", *later])


def test_ci_fails_if_the_time_is_up_before_the_standard_tests_end(project: Project) -> None:
    project.add_test("a", HANGS_ONCE, place="unit")
    output = project.run(f'python3 -c "{JUMPS_AT_A_HANG}" submission', status=1)
    assert "a part that every submission needs did not pass" in output


def test_a_failure_is_printed_while_later_tests_still_run(project: Project) -> None:
    test = project.add_test("a", "assert False", place="unit")
    project.add_test("b", HANGS_ONCE, place="unit")
    with project.start(".ci/run", JOBS="1") as ci:
        assert any(line.startswith(f"failed: {test}") for line in ci.stdout)
        ci.terminate()
        assert "0 passed, 1 failed" in ci.communicate()[0]


def test_the_last_lines_name_what_was_skipped_repeated_or_left_out(project: Project) -> None:
    test = project.add_test("a", FAILS_ONCE)
    project.add_test("b", "import pytest; pytest.skip('no tool')")
    project.write("tests/peers/test_c.py", "import pytest; pytest.importorskip('x', reason='no x')")
    project.add_test("d", turn=1)
    last_lines = project.run(CI_BASE=project.commit()).partition("ci: NOT SHOWN by this run:\n")[2]
    assert last_lines.splitlines()[:4] == [
        "ci: skipped 1 in tests/peers/test_b.py: no tool",
        "ci: skipped 1 in tests/peers/test_c.py: no x",
        f"ci: passed only in the second run: {test}",
        "ci: left to other turns: 1 files of tests, other Debian, packages",
    ]


def test_a_finding_of_the_fuzzers_fails_ci_and_its_input_is_printed(project: Project) -> None:
    project.write("tests/fuzz/found/http/crash", "GET")
    assert "echo R0VUCg== | base64 --decode" in project.run(status=1, BROKEN="fuzz")


def test_the_deadline_hides_no_finding_of_a_fuzzer(tmp_path, monkeypatch) -> None:
    class Late(Runner):
        def call(self, *argv: str) -> None:
            Path("tests/fuzz/found/http").mkdir(parents=True)
            Path("tests/fuzz/found/http/crash").write_text("GET")
            raise OutOfTimeError

    monkeypatch.chdir(tmp_path)
    with pytest.raises(PartFailedError, match="GET"):
        Late(tmp_path / "journal").fuzz()


@pytest.mark.parametrize("body", ["assert False", "raise KeyboardInterrupt", "os._exit(1)", "("])
def test_a_second_run_hides_neither_a_failure_nor_an_aborted_run(project: Project, body) -> None:
    project.add_test("a", FAILS_ONCE)
    project.add_test("b", body)
    project.run(status=1, JOBS="1")


def test_a_test_that_hangs_is_ended_with_its_stack_and_the_others_run(project: Project) -> None:
    test = project.add_test("a", HANGS_ONCE, turn=0)
    project.add_test("b")
    output = project.run(status=1, JOBS="1", PYTEST_ADDOPTS="-o faulthandler_timeout=3")
    assert "Timeout (0:00:03)!" in output
    assert f"ci: FAILED {test}\n" in output
    assert output.endswith("\n1 passed, 1 failed, 0 skipped\n")


def test_a_hang_in_the_clean_up_of_a_failed_test_is_ended_too(project: Project) -> None:
    body = "request.addfinalizer(lambda: time.sleep(900)); assert False"
    project.write("tests/peers/test_a.py", f"import time\ndef test_it(request): {body}")
    output = project.run(status=1, JOBS="1", PYTEST_ADDOPTS="-o faulthandler_timeout=3")
    assert "Timeout (0:00:03)!" in output


def test_ci_ends_in_time_and_names_what_it_has_left_out(project: Project) -> None:
    done, slow, late = (project.add_test(name, HANGS_ONCE * (name == "b")) for name in "abc")
    # The jump must not look like a hang of the commands that run next to the tests.
    project.write("tests/peers/conftest.py", AWAITS_DOCS)
    output = project.run(f'python3 -c "{JUMPS_AT_A_HANG}" submission', JOBS="1")
    named = [it for it in (done, slow, late) if f"left out, as the time is up: {it}" in output]
    assert named == [slow, late]
    assert "fuzzers: left out: the time is up" in output


def test_ci_fails_if_the_time_is_too_short_for_the_readmes_commands(project: Project) -> None:
    assert "make demo: left out" in project.run(status=1, CI_SECONDS_MAX="0")


def test_ci_passes_and_says_so_where_no_second_debian_can_be_installed(project: Project) -> None:
    project.write(".ci/debian", "#!/bin/sh\nexit 1")
    assert "other Debian: left out: Debian " in project.run()


def test_ci_warns_if_a_file_without_a_record_breaks_the_budget(project: Project) -> None:
    if not FamilyClock.is_available():
        pytest.skip("the kernel does not let this user count CPU time")
    project.add_test("a", "time.monotonic = lambda real=time.monotonic: real() + 30_000")
    assert "ci: warning: turn 1 may take 45 minutes" in project.run()


def test_the_cost_of_a_test_includes_an_orphan_that_was_killed(project: Project) -> None:
    if not FamilyClock.is_available():
        pytest.skip("the kernel does not let this user count CPU time")
    project.add_test("a", "os.system('( (ulimit -t 1; while :; do :; done) & ) | cat')")
    project.run(".venv/bin/python -m pytest --journal=build/journal")
    (line,) = journal.read(project.folder / "build/journal")
    assert line["cpu_s"] > 0.5


def test_a_command_is_ended_with_children_that_have_left_its_group() -> None:
    children = []

    def interrupt(line: str) -> None:
        children.append(Path(f"/proc/{line}/cwd"))
        raise KeyboardInterrupt

    argv = ["sh", "-c", "setsid sh -c 'echo $$; exec sleep 900' & wait"]
    with pytest.raises(KeyboardInterrupt):
        commands.run(argv, deadline=time.monotonic() + 900, on_line=interrupt)
    wait_until(lambda: not children[0].exists(), "the child has ended")


ALL = "python3 -m tests.ci all"


def rows(output: str) -> dict[str, list[str]]:
    table = output.partition("last passed at\n")[2].splitlines()
    return {line[:22].strip(): line[22:].rsplit(maxsplit=1) for line in table}


def test_a_full_run_continues_and_says_where_each_part_last_passed(project: Project) -> None:
    for name, turn in {"a": 1, "b": 2, "c": 2, "d": 3}.items():
        project.add_test(name, HANGS_ONCE * (name == "c"), turn=turn)
    first = project.commit()
    with project.start(ALL) as run:
        wait_until((project.folder / "build/hung").exists, "the third test runs")
        run.send_signal(signal.SIGINT)
        table = rows(run.communicate()[0])
    assert (run.returncode, project.take("ran")) == (1, ["a", "b", "c"])
    assert (table["turn 1"], table["turn 2"]) == (["passed", first], ["left out", "never"])

    assert "All parts have passed." in project.run(ALL)
    assert project.take("ran") == ["c", "d"]
    assert [line.split()[0] for line in project.take("made")].count("demo") == 1

    project.write("meshlb/new.py", "")
    assert rows(project.run(f"{ALL} --status", status=1))["turn 2"] == ["not run", first]
    second = project.commit()
    assert rows(project.run(f"{ALL} --only 'turn 3'"))["turn 3"] == ["passed", second]
    project.run(f"{ALL} --since {first}")
    assert project.take("ran") == ["d"]


def test_a_full_run_needs_the_image(project: Project) -> None:
    project.add_test("image", turn=2, place="peers/packaging")
    parts = rows(project.run(ALL, status=1, BROKEN="image"))
    assert parts["packages"] == parts["turn 2"] == ["left out", "never"]


def test_a_command_that_hangs_fails_its_part(tmp_path: Path) -> None:
    runner = Runner(tmp_path / "journal")
    runner.part("build", lambda: runner.status_of("sleep", "900", limit_s=0.1))
    assert runner.has_failed


def test_no_result_is_kept_of_a_checkout_that_changed_meanwhile(project: Project) -> None:
    project.add_test("a", "os.system('touch new.py')", place="unit")
    assert rows(project.run(ALL, status=1))["make test-standard"] == ["not run", "never"]


def test_actionlint_accepts_the_workflow() -> None:
    argv = [program("actionlint"), REPOSITORY / ".github/workflows/ci.yml"]
    linted = subprocess.run(argv, capture_output=True, text=True)
    assert linted.returncode == 0, linted.stdout + linted.stderr
