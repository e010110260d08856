"""A plugin of pytest that leaves tests out, limits their time, and reports failures at once."""

import faulthandler
import os
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests import tiers
from tests.ci import costs, journal, turns
from tests.ci.meter import Meter

LIMIT_S_MIN = 300.0
"""More than the harnesses wait for one thing, because their messages say more than a stack."""

UNRECORDED = costs.Cost(cpu_s=60, wait_s=60)
"""The cost from which the limit of a new extended test follows."""


def limit_s(test: str, table: costs.Table, slowdown: float) -> float:
    """Return the time after which a test hangs, if computing takes `slowdown` times as long."""
    own = table.get(test, costs.Cost() if tiers.is_in_make_test(test) else UNRECORDED)
    cost = costs.total([own, table.get(costs.file_of(test) + costs.FIXTURES, costs.Cost())])
    if test.startswith(sanitized := tuple(turns.SETTINGS["sanitized"])):
        # Any of them may have to make their build, or to wait for it.
        sharing = [table[name] for name in table if name.startswith(sanitized)]
        cost = max([cost, *sharing], key=lambda each: each.cpu_s)
    least_s = float(os.environ.get("MESHLB_TEST_LIMIT_S") or LIMIT_S_MIN)
    return least_s + 3 * (cost.cpu_s * slowdown + cost.wait_s)


class Watchdog:
    """Prints all stacks and ends the process if a test hangs, even in C; xdist starts another."""

    def __init__(self, config: pytest.Config) -> None:
        self._table, self._errors = costs.load(), os.dup(sys.__stderr__.fileno())
        self._slowness = max(1, costs.reference_s() / costs.REFERENCE_S)
        self._jobs = getattr(config, "workerinput", {}).get("workercount", 1)

    def _start(self, item: pytest.Item) -> None:
        crowding = max(1, max(self._jobs, os.getloadavg()[0]) / len(os.sched_getaffinity(0)))
        seconds = limit_s(item.nodeid, self._table, self._slowness * crowding)
        faulthandler.dump_traceback_later(seconds, file=self._errors, exit=True)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._start(item)
        try:
            return (yield)
        finally:
            faulthandler.cancel_dump_traceback_later()

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self, node: object) -> None:
        """Watch the clean-up of a failed test too; pytest has stopped the timer for a debugger."""
        if isinstance(node, pytest.Item):
            self._start(node)


class Reporter:
    """Names each failure when it happens, and notes it, as the test may never reach its end."""

    def __init__(self, config: pytest.Config) -> None:
        self._config, self._journal = config, config.getoption("journal")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            if self._journal and report.when != "???":  # That is how xdist marks a crash.
                journal.append(self._journal, test=report.nodeid, outcome="failed")
            headline = str(report.longrepr).partition("\n")[0]
            self._config.get_terminal_writer().write(
                f"\nfailed: {report.nodeid}: {headline}\n", flush=True
            )

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.pytest_handlecrashitem(report.nodeid)
        elif report.skipped and self._journal:  # A whole file has skipped itself.
            reason = report.longrepr[2].removeprefix("Skipped: ")
            journal.append(self._journal, test=report.nodeid, outcome="skipped", reason=reason)

    @pytest.hookimpl(optionalhook=True)
    def pytest_handlecrashitem(self, crashitem: str) -> None:
        if self._journal:
            journal.append(self._journal, test=crashitem, outcome="crashed")

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, node: Any, ids: list[str]) -> None:
        if self._journal and node.gateway.id == "gw0":
            journal.append(self._journal, planned=ids)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--journal", type=Path, help="Append each test's result and cost to this file."
    )
    parser.addoption("--without", type=Path, help="Leave out the tests that this file lists.")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Watchdog(config))
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reporter(config))


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if (file := config.getoption("journal")) and not config.pluginmanager.has_plugin("dsession"):
        config.pluginmanager.register(Meter(file.absolute()))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if file := config.getoption("without"):
        excluded = set(file.read_text().splitlines())
        items[:] = [item for item in items if item.nodeid not in excluded]


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    file = session.config.getoption("without")
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and file and file.read_text().strip():
        session.exitstatus = pytest.ExitCode.OK
