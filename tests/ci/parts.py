"""The parts of which a submission's run and a full run consist, and the record of their results."""

import math
import os
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.ci import commands, journal
from tests.ci.commands import OutOfTimeError, show
from tests.tiers import file_of

PYTHON = ".venv/bin/python"
CANNOT_RUN = 77
"""The exit status of a script for which this machine lacks something."""

COMMAND_S_MAX = 25 * 60
"""A build, a download or the gate hangs if it takes longer; it must not use up the tests' time."""

SINGLE_TRY = ("test", "test-standard")
"""The tests of these targets get no second try, and CI fails if they do not finish."""

SECOND_TRY_S = 8 * 60
"""Failed tests may run again for this long after the deadline."""


class PartFailedError(Exception):
    """Says what has failed."""


class CannotRunError(Exception):
    """Says what this machine lacks."""


def _skips(lines: list[journal.Line]) -> Iterator[str]:
    """Yield a line for each reason for which tests have skipped, with their files."""
    files: dict[str, list[str]] = {}
    for test, line in {line["test"]: line for line in lines if "test" in line}.items():
        if line["outcome"] == "skipped":
            reason = line.get("reason", "no reason").partition("\n")[0]
            files.setdefault(reason, []).append(file_of(test))
    for reason, names in sorted(files.items()):
        yield f"skipped {len(names)} in {', '.join(sorted(set(names)))}: {reason}"


class Runner:
    """Runs parts until a deadline, writes their results to a journal, and keeps a summary."""

    def __init__(self, journal_file: Path, deadline: float = math.inf) -> None:
        self.journal_file, self.deadline = journal_file, deadline
        self._notes: list[str] = []
        self._gaps: list[str] = []
        self.has_failed = False

    def note(self, text: str) -> None:
        """Print a line now, and again in the summary."""
        show(f"ci: {text}")
        self._notes.append(text)

    def note_gap(self, text: str) -> None:
        """Do as `note`, for something that this run has not shown; the summary ends with these."""
        show(f"ci: {text}")
        self._gaps.append(text)

    @property
    def summary(self) -> list[str]:
        gaps = [*_skips(journal.read(self.journal_file)), *self._gaps]
        heading = "NOT SHOWN by this run:" if gaps else "nothing was left out, skipped or repeated"
        return [f"ci: {text}" for text in (*self._notes, heading, *gaps)]

    def part(self, name: str, work: Callable[[], None]) -> bool:
        """Run one part, and return whether it has passed."""
        show(f"ci: {name}")
        began, outcome, reason = time.monotonic(), "passed", ""
        try:
            work()
        except PartFailedError as error:
            outcome, reason, self.has_failed = "FAILED", f": {error}", True
        except CannotRunError as error:
            outcome, reason = "left out", f": {error}"
        except OutOfTimeError:
            outcome = "left out"
            reason = ": interrupted" if commands.interrupted.is_set() else ": the time is up"
        journal.append(self.journal_file, part=name, outcome=outcome, at=time.time())
        note = self.note_gap if outcome == "left out" else self.note
        note(f"{name}: {outcome}{reason} ({(time.monotonic() - began) / 60:.1f} min)")
        return outcome == "passed"

    def status_of(
        self, *argv: str, on_line: Callable[[str], None] = show, limit_s: float = COMMAND_S_MAX
    ) -> int:
        hangs_at = time.monotonic() + limit_s
        try:
            return commands.run(list(argv), deadline=min(self.deadline, hangs_at), on_line=on_line)
        except OutOfTimeError:
            if hangs_at < min(self.deadline, time.monotonic()):
                raise PartFailedError(f"`{shlex.join(argv)}` took over {limit_s} s") from None
            raise

    def call(self, *argv: str) -> None:
        if (status := self.status_of(*argv)) == CANNOT_RUN:
            raise CannotRunError(f"`{shlex.join(argv)}` cannot run here; see its output")
        if status:
            raise PartFailedError(f"`{shlex.join(argv)}` ended with status {status}")

    def demo(self) -> None:
        self.call("make", "demo", "DEMO_SECONDS=10")

    def check(self) -> None:
        self.call("make", "check")

    def docs(self) -> None:
        self.call("make", "docs")

    def gate(self) -> None:
        self.call(PYTHON, "-m", "tests.gate")

    def fuzz(self) -> None:
        found = Path("tests/fuzz/found")
        known = set(found.glob("*/*"))
        try:
            self.call(".ci/fuzz")
        except OutOfTimeError:  # One fuzzer may have found a fault while others still ran.
            if new := {str(file): file.read_bytes() for file in set(found.glob("*/*")) - known}:
                raise PartFailedError(f"these inputs fail: {new}") from None
            raise

    def download(self) -> None:
        """Get the programs that some extended tests need; those tests skip without them."""
        if self.status_of(".ci/kubernetes"):
            self.note("Kubernetes could not be installed; the tests that need it will skip")

        def on_line(line: str) -> None:
            show(line)
            if os.path.isdir(line):
                os.environ["MESHLB_TEST_REDIS"] = line

        self.status_of(".ci/redis-source", on_line=on_line)

    def packages(self) -> None:
        if not (shutil.which("dpkg-deb") and shutil.which("strip")):
            raise CannotRunError("dpkg-deb or strip is not installed")
        self.call("make", "deb")
        with ThreadPoolExecutor(1) as background:
            image = background.submit(self.status_of, "make", "image")
            if has_micromamba := shutil.which("micromamba"):
                self.call("make", "archive")
        if image.result():
            Path("dist/meshlb-image.tar").unlink(missing_ok=True)  # It has an earlier program.
            raise CannotRunError("`make image` has failed; it needs root, buildah and a mirror")
        if not has_micromamba:
            raise CannotRunError("the archive needs micromamba")

    def other_debian(self) -> None:
        """Run the README's two commands as a plain user, on a fresh Debian of the other release."""
        release = "trixie" if "bookworm" in Path("/etc/os-release").read_text() else "bookworm"
        root = tempfile.mkdtemp(prefix=f"meshlb-{release}-")
        make = (".ci/debian", "run", root, "tests", "make")

        def note_skips(line: str) -> None:
            show(line)
            if line.startswith("SKIPPED"):
                self.note_gap(f"`make test` on Debian {release}: {line.strip()}")

        try:
            if self.status_of(".ci/debian", "make", root, release):
                raise CannotRunError(f"Debian {release} needs root, mmdebstrap and micromamba")
            self.call(*make, "demo", "DEMO_SECONDS=10")
            # The first failure ends the run, so that the deadline cannot hide it.
            if self.status_of(*make, "test", "PYTEST_ARGS=--exitfirst -rfEs", on_line=note_skips):
                raise PartFailedError(f"see the output of `make test` on Debian {release}")
        finally:
            subprocess.run([".ci/debian", "remove", root], check=False)

    def tests(self, *targets: str, without: Iterable[str] = ()) -> None:
        """Run the tests of these targets of make, except the named tests and files."""
        errors: list[Exception] = []
        with tempfile.NamedTemporaryFile("w") as excluded:
            print(*without, sep="\n", file=excluded, flush=True)
            for target in targets:
                try:
                    self._target(target, f"--without={excluded.name}")
                except PartFailedError as error:
                    errors.insert(0, error)
                except OutOfTimeError as error:
                    errors.append(error)
        if errors:
            raise errors[0]

    def _target(self, target: str, selection: str) -> None:
        options = ["-rfEs", f"--journal={self.journal_file}"]
        earlier = len(journal.read(self.journal_file))
        try:
            status = self.status_of(
                "make", target, f"PYTEST_ARGS={shlex.join([*options, selection])}", limit_s=math.inf
            )
        except OutOfTimeError:
            status = None
        lines = journal.read(self.journal_file)[earlier:]
        outcomes = journal.outcomes(lines, "test")
        missing = {test for line in lines for test in line.get("planned", ())} - outcomes.keys()
        failed = [test for test, outcome in outcomes.items() if outcome in ("failed", "crashed")]
        if status is None and target not in SINGLE_TRY and not commands.interrupted.is_set():
            for test in sorted(missing) if lines else [f"all of `make {target}`"]:
                self.note_gap(f"left out, as the time is up: {test}")
        is_aborted = "crashed" in outcomes.values() or bool(status and (missing or not failed))
        if failed and target not in SINGLE_TRY and not is_aborted:
            failed = self._second_try(failed, options)
        for test in failed:
            self.note(f"FAILED {test}")
        if failed or is_aborted:
            raise PartFailedError(f"see the output of `make {target}`")
        if status is None:
            raise OutOfTimeError

    def _second_try(self, tests: list[str], options: list[str]) -> list[str]:
        """Run failed tests one at a time, and return those that have not passed then either."""
        show("ci: running the failed tests a second time")
        argv = [PYTHON, "-m", "pytest", "--numprocesses=1", "--maxfail=5", *options, *tests]
        try:
            commands.run(argv, deadline=self.deadline + SECOND_TRY_S)
        except OutOfTimeError:
            self.note("the second run of the failed tests was stopped")
        outcomes = journal.outcomes(journal.read(self.journal_file), "test")
        for test in tests:
            if outcomes[test] == "passed":
                self.note_gap(f"passed only in the second run: {test}")
        return [test for test in tests if outcomes[test] != "passed"]
