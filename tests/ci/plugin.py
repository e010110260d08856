"""A plugin of pytest that leaves tests out, keeps a journal, and reports failures at once."""

import faulthandler
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.ci import journal
from tests.ci.meter import Meter
from tests.tiers import file_of


class CleanUpTimeout:
    """Applies `faulthandler_timeout` to the clean-up of a failed test too.

    At a failure pytest stops that timer for a debugger, and does not start it again.
    """

    def __init__(self) -> None:
        self._errors = os.dup(sys.__stderr__.fileno())

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self, node: pytest.Item | pytest.Collector) -> None:
        timeout_s = float(node.config.getini("faulthandler_timeout") or 0)
        if timeout_s and isinstance(node, pytest.Item):
            faulthandler.dump_traceback_later(timeout_s, file=self._errors, exit=True)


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
    parser.addoption("--without", type=Path, help="Leave out the tests and files listed here.")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(CleanUpTimeout())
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
        items[:] = [
            item for item in items if excluded.isdisjoint((item.nodeid, file_of(item.nodeid)))
        ]


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    file = session.config.getoption("without")
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and file and file.read_text().strip():
        session.exitstatus = pytest.ExitCode.OK
