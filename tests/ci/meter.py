"""Measures each test with all its processes, for `pytest --journal FILE`."""

import ctypes
import os
import platform
import struct
import time
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.ci import journal
from tests.ci.costs import reference_s

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
REFERENCE_INTERVAL_S = 10.0
"""The speed of a virtual machine changes with its neighbours, so it is measured again and again."""


class FamilyClock:
    """The CPU time of this process and all its descendants, including orphaned and killed ones."""

    def __init__(self) -> None:
        software, task_clock, inherit, exclude_kernel, close_on_exec = 1, 1, 2, 32, 8
        # Plain users must set `exclude_kernel`; this clock counts the kernel's time all the same.
        event = struct.pack("IIQ24xQ16x", software, 64, task_clock, inherit | exclude_kernel)
        number = PERF_EVENT_OPEN.get(platform.machine(), -1)
        self._counter = ctypes.CDLL(None).syscall(number, event, 0, -1, -1, close_on_exec)

    @classmethod
    def is_available(cls) -> bool:
        if (counter := cls()._counter) >= 0:
            os.close(counter)
        return counter >= 0

    def seconds(self) -> float:
        """Return the time, or NaN where the kernel has refused the counter."""
        if self._counter < 0:
            return float("nan")
        return struct.unpack("Q", os.read(self._counter, 8))[0] / 1e9


class Meter:
    """Measures the tests of one process."""

    def __init__(self, file: Path) -> None:
        self._journal, self._clock = file, FamilyClock()
        self._reference_due_s = 0.0
        self._line: journal.Line = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        line = self._line = {"test": item.nodeid, "outcome": "passed"}
        if time.monotonic() >= self._reference_due_s:
            line["reference_s"] = reference_s()
            self._reference_due_s = time.monotonic() + REFERENCE_INTERVAL_S
        cpu_s, wall_s, load = self._clock.seconds(), time.monotonic(), os.getloadavg()[0]
        result = yield
        line["cpu_s"], line["wall_s"] = self._clock.seconds() - cpu_s, time.monotonic() - wall_s
        line["load"] = (load + os.getloadavg()[0]) / 2 / (os.cpu_count() or 1)
        journal.append(self._journal, **line)
        return result

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        is_skipped = report.skipped and not hasattr(report, "wasxfail")
        if report.failed or (is_skipped and self._line["outcome"] == "passed"):
            self._line["outcome"] = report.outcome
        if is_skipped:
            self._line["reason"] = report.longrepr[2].removeprefix("Skipped: ")
