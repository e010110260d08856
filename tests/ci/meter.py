"""A plugin of pytest that writes the result and the cost of each test to a journal.

`--journal FILE` appends one line of JSON for each test as soon as it has ended, so a run that is
interrupted loses nothing. `tests.ci.costs` turns journals into the table of costs.
"""

import ctypes
import json
import os
import platform
import struct
import time
from collections.abc import Generator
from pathlib import Path

import pytest

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
REFERENCE_INTERVAL_S = 10.0
"""The speed of a virtual machine changes with its neighbours, so it is measured again and again."""


def reference_s() -> float:
    """Return the CPU time that this machine needs for a fixed piece of work in Python."""
    began_s = time.thread_time()
    for _ in range(5):
        table = {f"key-{number}": number for number in range(10_000)}
        sorted(table, key=lambda key: key[::-1])
    return time.thread_time() - began_s


class FamilyClock:
    """The CPU time of this process and all its descendants, including orphaned and killed ones."""

    def __init__(self) -> None:
        software, task_clock, inherit, exclude_kernel, close_on_exec = 1, 1, 2, 32, 8
        # Plain users must set `exclude_kernel`; this clock counts the kernel's time all the same.
        event = struct.pack("IIQ24xQ16x", software, 64, task_clock, inherit | exclude_kernel)
        number = PERF_EVENT_OPEN.get(platform.machine(), -1)
        self._counter = ctypes.CDLL(None).syscall(number, event, 0, -1, -1, close_on_exec)

    def seconds(self) -> float:
        """Return the time, or NaN where the kernel has refused the counter."""
        if self._counter < 0:
            return float("nan")
        return struct.unpack("Q", os.read(self._counter, 8))[0] / 1e9


class Meter:
    """Measures the tests of one process."""

    def __init__(self, journal: Path) -> None:
        self._journal, self._clock = journal, FamilyClock()
        self._reference_due_s = 0.0
        self._line: dict = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        line = self._line = {"test": item.nodeid, "outcome": "passed", "fixtures": {}}
        if time.monotonic() >= self._reference_due_s:
            line["reference_s"] = reference_s()
            self._reference_due_s = time.monotonic() + REFERENCE_INTERVAL_S
        cpu_s, wall_s, load = self._clock.seconds(), time.monotonic(), os.getloadavg()[0]
        result = yield
        line["cpu_s"], line["wall_s"] = self._clock.seconds() - cpu_s, time.monotonic() - wall_s
        line["load"] = (load + os.getloadavg()[0]) / 2 / (os.cpu_count() or 1)
        with self._journal.open("a") as file:
            file.write(json.dumps(line) + "\n")
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef
    ) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        cpu_s, wall_s = self._clock.seconds(), time.monotonic()
        try:
            return (yield)
        finally:
            spent = self._clock.seconds() - cpu_s, time.monotonic() - wall_s
            self._line["fixtures"][fixturedef.argname] = spent

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed or (report.skipped and not hasattr(report, "wasxfail")):
            self._line["outcome"] = report.outcome


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--journal", type=Path, help="Append each test's result and cost to this file."
    )


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if (journal := config.getoption("journal")) and not config.pluginmanager.has_plugin("dsession"):
        config.pluginmanager.register(Meter(journal.absolute()))
