"""Runs all turns, as a release needs, and continues where an earlier run stopped.

Each revision of the checkout has a journal. Parts and tests that have passed there do not run
again.
"""

from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

from tests.ci import changes, commands, costs, journal, turns
from tests.ci.commands import show
from tests.ci.parts import CannotRunError, Runner


class FullRun:
    def __init__(self, results: Path, since: str) -> None:
        """Accept the results of this revision, and of the commits from `since` on."""
        self._results, self._revision = results, changes.revision()
        if not self._revision:
            raise SystemExit("ci: results are kept by commit, but this is not a clone; make one")
        accepted = [self._revision]
        if since:
            first = changes.commit_of(since)
            if not first or changes.git("merge-base", "HEAD", first) != first:
                raise SystemExit(f"ci: SINCE must be a commit of this branch, but is {since!r}")
            later = changes.git("rev-list", "--reverse", "--ancestry-path", f"{first}..HEAD")
            accepted[:0] = [commit[:10] for commit in (first, *later.split())]
        self._journals = [results / f"all-{revision}.jsonl" for revision in accepted]
        runner = self._runner = Runner(self._journals[-1])
        self._download, self._packages = cache(runner.download), cache(runner.packages)
        self._parts = self._test_parts()

    def _test_parts(self) -> dict[str, Callable[[], None]]:
        runner = self._runner
        return {
            "make demo": runner.demo,
            "make test": lambda: runner.tests("test", without=self._passed("test")),
            "make check": runner.check,
            "make test-standard": lambda: runner.tests(
                "test-standard", without=self._passed("test")
            ),
            "make docs": runner.docs,
            "gate": runner.gate,
            "packages": self._packages,
            "cheap tests": partial(self._turn, costs.EVERY_TURN),
            **{f"turn {turn}": partial(self._turn, turn) for turn in turns.TURNS},
            "other Debian": runner.other_debian,
            "fuzzers": runner.fuzz,
        }

    def run(self, only: str, *, is_dry: bool) -> bool:
        """Run the parts whose names begin with `only`, and return whether all have passed."""
        chosen = [name for name in self._parts if name.startswith(only)]
        if not chosen:
            raise SystemExit(f"ci: no part begins with {only!r}; choose from {[*self._parts]}")
        passed = self._passed("part")
        for name in chosen:
            if not (is_dry or name in passed or commands.interrupted.is_set()):
                self._run_part(name)
        self._report()
        return self._passed("part").issuperset(chosen)

    def _run_part(self, name: str) -> None:
        with self._runner.journal_file.open("ab") as file:
            size = file.tell()
            self._runner.part(name, self._parts[name])
            if changes.revision() != self._revision:
                file.truncate(size)
                self._report()
                raise SystemExit(f"ci: the checkout has changed, so {name!r} must run again")

    def _passed(self, kind: str) -> set[str]:
        outcomes = journal.outcomes(journal.read(*self._journals), kind)
        return {name for name, outcome in outcomes.items() if outcome == "passed"}

    def _turn(self, turn: int) -> None:
        table = costs.load()
        without = self._passed("test") | {file for file in table if table[file].turn != turn}
        self._download()
        try:
            if any(map(turns.needs_packages, table.keys() - without)):
                self._packages()
        except CannotRunError:  # The tests of packages skip, so the turn has not passed.
            self._runner.tests("test-extended", "test-alone", without=without)
            raise
        self._runner.tests("test-extended", "test-alone", without=without)

    def _report(self) -> None:
        passes = sorted(
            (line["at"], line["part"], file.stem.removeprefix("all-"))
            for file in self._results.glob("all-*.jsonl")
            for line in journal.read(file)
            if "part" in line and line["outcome"] == "passed"
        )
        last = {part: revision for _, part, revision in passes}
        lines = journal.read(*self._journals)
        now = journal.outcomes(lines, "part")
        show("\n".join(["", *self._runner.summary, "", f"{'part':22}{'now':10}last passed at"]))
        for name in self._parts:
            show(f"{name:22}{now.get(name, 'not run'):10}{last.get(name, 'never')}")
        if skipped := [*journal.outcomes(lines, "test").values()].count("skipped"):
            show(f"Skipped tests: {skipped}. The output of pytest has the reasons.")
        left = sum(now.get(name) != "passed" for name in self._parts)
        show(
            f"Parts left: {left}. `make test-all` continues." if left else "All parts have passed."
        )
