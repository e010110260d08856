"""The table `costs.tsv`: what each file of tests costs, and in which turn CI runs it.

CPU time includes all processes of a test, and is scaled to a machine on which `reference_s` takes
`REFERENCE_S`. Waiting is an estimate: the part of a test's duration that its CPU time and the
machine's load do not explain.
"""

import math
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from tests import tiers
from tests.ci.journal import Line

FILE = Path(__file__).with_suffix(".tsv")
HEADING = "cpu_s\twait_s\tturn\tfile"
REFERENCE_S = 0.06
EVERY_TURN = 0

STANDARD = "make test-standard"
"""The one row of all tests that this target runs. The row of a file has only its other tests."""


@dataclass(frozen=True, slots=True)
class Cost:
    cpu_s: float = 0.0
    wait_s: float = 0.0
    turn: int = EVERY_TURN

    @property
    def total_s(self) -> float:
        return self.cpu_s + self.wait_s


Table = dict[str, Cost]


def reference_s() -> float:
    """Return the CPU time that this machine needs for a fixed piece of work in Python."""
    began_s = time.thread_time()
    for _ in range(5):
        table = {f"key-{number}": number for number in range(10_000)}
        sorted(table, key=lambda key: key[::-1])
    return time.thread_time() - began_s


def total(costs: Iterable[Cost]) -> Cost:
    listed = list(costs)
    return Cost(sum(each.cpu_s for each in listed), sum(each.wait_s for each in listed))


def load() -> Table:
    rows = (line.split("\t", 3) for line in FILE.read_text().splitlines()[1:] if line)
    return {row: Cost(float(cpu), float(wait), int(turn)) for cpu, wait, turn, row in rows}


def save(table: Table) -> None:
    rows = (
        f"{it.cpu_s:.1f}\t{it.wait_s:.1f}\t{it.turn}\t{row}" for row, it in sorted(table.items())
    )
    FILE.write_text("\n".join([HEADING, *rows, ""]))


def measured(lines: list[Line]) -> Table:
    """Return the rows for the tests that have passed. A test that ran twice is counted once."""
    references = [line["reference_s"] for line in lines if "reference_s" in line]
    # Not the median: a virtual core alternates between two speeds, and tests run at both.
    scale = REFERENCE_S / statistics.mean(references or [REFERENCE_S])
    rows = defaultdict[str, dict[str, Cost]](dict)
    for line in lines:
        if line.get("outcome") != "passed" or math.isnan(line.get("cpu_s", math.nan)):
            continue
        test = line["test"]
        row = STANDARD if tiers.is_in_test_standard(test) else tiers.file_of(test)
        wait_s = line["wall_s"] - line["cpu_s"] * max(1, line["load"])
        rows[row][test] = Cost(line["cpu_s"] * scale, max(0, wait_s))
    return {row: total(tests.values()) for row, tests in rows.items()}


def updated(table: Table, new: Table) -> Table:
    """Return `table` with the `new` costs, and without the files that are gone."""
    changed = {row: replace(cost, turn=table.get(row, cost).turn) for row, cost in new.items()}
    rows = table | changed
    return {row: cost for row, cost in rows.items() if row == STANDARD or Path(row).exists()}
