"""A plugin of pytest that tries mutants, each in a fork of the process that has loaded the tests.

The fork replaces the code of one function in memory, so no file changes. Programs that a test
starts, and values that were computed during imports, do not have the bug.
"""

import ctypes
import faulthandler
import gc
import importlib
import json
import multiprocessing
import os
import resource
import shutil
import signal
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from types import FunctionType

import pytest
from hypothesis import Phase, settings

from tests.ci import journal
from tests.mutants.changes import Mutant, mutants_of

MEMORY_BYTES_MAX = 3 << 30
"""A mutant may fill a list in an endless loop."""

NOT_STARTED = -1


class Trials:
    def __init__(self, session: pytest.Session, seconds: dict[str, float]) -> None:
        self._items = {item.nodeid: item for item in session.items}
        self._seconds = seconds
        self._temporary_folder = Path(session.config.option.basetemp)
        self._running_index = multiprocessing.RawValue(ctypes.c_int)
        self._is_sound: dict[str, bool] = {}
        """Says of each test that has failed with a mutant whether it passes without one."""
        self._catches = defaultdict(Counter)
        """How many mutants of each function each test has caught."""
        self._functions = defaultdict(list)
        gc.unfreeze()
        for each in gc.get_objects():
            if type(each) is FunctionType:
                code = each.__code__
                self._functions[code.co_filename, code.co_qualname, code.co_firstlineno].append(
                    each
                )
        gc.freeze()

    def catcher_of(self, mutant: Mutant, tests: list[str], *, confirms: bool) -> str | None:
        """Return a test that fails or hangs with the mutant, and passes without it.

        With `confirms`, it must fail twice, and an earlier pass without a mutant does not count.
        """
        catches = self._catches[mutant.function]
        tests = [test for test in tests if test in self._items and self._is_sound.get(test, True)]
        tests.sort(key=lambda test: -catches[test] / self._seconds[test])
        while tests and (failed := self._first_failure(mutant, tests)):
            same_tests = tests[: tests.index(failed) + 1]
            if confirms and self._first_failure(mutant, same_tests) is None:
                tests.remove(failed)
                continue
            if confirms or failed not in self._is_sound:
                self._is_sound[failed] = self._first_failure(None, same_tests) is None
            if self._is_sound[failed]:
                catches[failed] += 1
                return failed
            print(f"ignored, as it also fails without a mutant: {failed}", flush=True)
            tests.remove(failed)
        return None

    def _first_failure(self, mutant: Mutant | None, tests: list[str]) -> str | None:
        self._running_index.value = NOT_STARTED
        child = os.fork()
        if child == 0:
            try:
                os.setsid()
                if mutant:
                    self._plant(mutant)
                self._run(tests)
                os._exit(0)
            finally:
                os._exit(1)
        try:
            os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)  # A failed test leaves its processes behind.
        _, status = os.waitpid(child, 0)
        shutil.rmtree(self._temporary_folder, ignore_errors=True)
        if self._running_index.value == NOT_STARTED:
            raise RuntimeError(f"no test could start with the mutant {mutant and mutant.name}")
        return tests[self._running_index.value] if status else None

    def _plant(self, mutant: Mutant) -> None:
        code = mutant.compile()
        functions = self._functions[code.co_filename, code.co_qualname, code.co_firstlineno]
        assert functions
        for function in functions:
            function.__code__ = code

    def _run(self, tests: list[str]) -> None:
        """Run tests until one fails, which ends the process. So do the timers, if a test hangs."""
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        faulthandler.disable()
        items = [self._items[test] for test in tests]
        for index, (item, next_item) in enumerate(pairwise([*items, None])):
            self._running_index.value = index
            usual_s = self._seconds[item.nodeid]
            signal.setitimer(signal.ITIMER_PROF, 1.5 + 3 * usual_s)
            signal.setitimer(signal.ITIMER_REAL, 10 + 5 * usual_s)
            item.ihook.pytest_runtest_protocol(item=item, nextitem=next_item)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--plan", type=Path, help="Read the mutants and their tests from this file.")
    parser.addoption("--results", type=Path, help="Append each mutant's result to this file.")


def pytest_configure() -> None:
    """Keep hypothesis from shrinking a failing example, which nobody would read."""
    settings.register_profile("mutants", settings(), phases=[Phase.explicit, Phase.generate])
    settings.load_profile("mutants")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """End the fork at the first failure; its report would take longer than most tests."""
    if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
        os._exit(1)
    report = yield
    if report.failed:  # A test of `unittest`, such as a state machine, fails only here.
        os._exit(1)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus() -> tuple[str, str, str]:
    """Print nothing for a single test."""
    return "", "", ""


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    if session.testsfailed:
        raise session.Interrupted("some test files cannot be imported")
    plan = json.loads(session.config.option.plan.read_text())
    mutants = {}
    for path in plan["sources"]:
        importlib.import_module(path.removesuffix(".py").replace("/", "."))
        mutants |= {mutant.name: mutant for mutant in mutants_of(path)}
    trials = Trials(session, plan["seconds"])
    for name, tests in plan["tests"].items():
        catcher = trials.catcher_of(mutants[name], tests, confirms=plan["confirms"])
        journal.append(session.config.option.results, mutant=name, outcome=catcher)
        print("." if catcher else "s", end="", flush=True)
    return True
