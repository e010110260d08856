"""A plugin of pytest that records which lines each test runs, and the reader of its records.

A test file is recorded again when it changes. An outdated record can hide a test that would catch
a mutant, but cannot make a mutant look caught.
"""

import hashlib
import json
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable
from pathlib import Path

import coverage
import pytest

from tests.mutants.changes import Mutant, functions_of
from tests.tiers import file_of

TEST_S_MAX = 15
"""A test whose recording takes longer is left out: each survivor would wait for it."""


def record_of(folder: Path, test_file: str) -> Path:
    digest = hashlib.sha256(test_file.encode() + Path(test_file).read_bytes()).hexdigest()
    return folder / f"{digest[:16]}.json"


class Recorder:
    def __init__(self, folder: Path, sources: list[str]) -> None:
        self._folder = folder
        self._sources = sources
        self._coverage = coverage.Coverage(data_file=None, config_file=False, include=sources)
        self._coverage.set_option("run:core", "ctrace")  # Python 3.14's default has no contexts.
        self._coverage.set_option("run:disable_warnings", ["no-data-collected"])
        self._seconds = Counter[str]()
        self._not_passed: set[str] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, object, object]:
        with self._coverage.collect():
            result = yield
        self._save(session.config.args)
        return result

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._coverage.switch_context(nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration
        if not report.passed:
            self._not_passed.add(report.nodeid)

    def _save(self, test_files: list[str]) -> None:
        places = defaultdict(list)
        traced = self._coverage.get_data()
        for path in self._sources:
            tests_at = traced.contexts_by_lineno(str(Path(path).resolve()))
            for function in functions_of(path):
                for line in range(function.first_line, function.node.end_lineno + 1):
                    place = function.place_of(line)
                    for test in tests_at.get(line, ()):
                        places[test].append(place)
        rows = defaultdict(list)
        for test in sorted(places.keys() - self._not_passed):
            if self._seconds[test] <= TEST_S_MAX:
                rows[file_of(test)].append((test, self._seconds[test], places[test]))
        for file in test_files:
            record_of(self._folder, file).write_text(json.dumps(rows[file]))


class Reach:
    """The recorded tests that run each line."""

    def __init__(self, folder: Path, test_files: Iterable[str]) -> None:
        self.seconds: dict[str, float] = {}
        self._tests_at = defaultdict(list)
        for file in test_files:
            for test, seconds, places in json.loads(record_of(folder, file).read_text()):
                self.seconds[test] = seconds
                for place in places:
                    self._tests_at[place].append(test)

    def tests_for(self, mutant: Mutant, budget_s: float) -> list[str]:
        """Return tests that run the line, up to the budget, beginning with the module's own.

        Cheap tests come first, but the many cases of one test must not crowd out other tests.
        """
        source = Path(mutant.function.path)
        own_file = f"/{source.parent.name}/test_{source.name}::"
        cases = Counter[str]()
        ranks = {}
        for test in sorted({test for place in mutant.places for test in self._tests_at[place]}):
            function = test.partition("[")[0]
            cases[function] += 1
            ranks[test] = (own_file not in test, self.seconds[test] * cases[function])
        chosen = []
        for test in sorted(ranks, key=ranks.__getitem__):
            if budget_s <= 0:
                break
            chosen.append(test)
            budget_s -= self.seconds[test]
        return chosen


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--records", type=Path, help="Write the records into this folder.")
    parser.addoption("--source", action="append", help="Record the lines of this file.")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Recorder(config.option.records, config.option.source))
