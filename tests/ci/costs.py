"""The table `costs.tsv`: what each test costs, and in which turn CI runs it.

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
HEADING = "cpu_s\twait_s\tturn\ttest"
REFERENCE_S = 0.06
EVERY_TURN = 0

OWN_ROW_S = 1.0
"""The tests of `make test` that cost less share the row `SMALL` of their file."""
SMALL, FIXTURES = "::(small tests)", "::(shared fixtures)"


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


def file_of(test: str) -> str:
    return test.partition("::")[0]


def total(costs: Iterable[Cost]) -> Cost:
    listed = list(costs)
    return Cost(sum(each.cpu_s for each in listed), sum(each.wait_s for each in listed))


def load() -> Table:
    rows = (line.split("\t", 3) for line in FILE.read_text().splitlines()[1:] if line)
    return {test: Cost(float(cpu), float(wait), int(turn)) for cpu, wait, turn, test in rows}


def save(table: Table) -> None:
    rows = (
        f"{it.cpu_s:.1f}\t{it.wait_s:.1f}\t{it.turn}\t{test}" for test, it in sorted(table.items())
    )
    FILE.write_text("\n".join([HEADING, *rows, ""]))


def measured(lines: list[Line]) -> Table:
    """Return the cost of each test that has passed, and of each file's shared fixtures."""
    references = [line["reference_s"] for line in lines if "reference_s" in line]
    # Not the median: a virtual core alternates between two speeds, and tests run at both.
    scale = REFERENCE_S / statistics.mean(references or [REFERENCE_S])

    def cost(cpu_s: float, wall_s: float, load: float) -> Cost:
        return Cost(max(0, cpu_s) * scale, max(0, wall_s - cpu_s * max(1, load)))

    table: Table = {}
    fixtures = defaultdict[str, Table](dict)
    for line in lines:
        if line.get("outcome") != "passed" or math.isnan(line.get("cpu_s", math.nan)):
            continue
        cpu_s, wall_s = line["cpu_s"], line["wall_s"]
        for name, spent in line["fixtures"].items():
            fixtures[file_of(line["test"]) + FIXTURES][name] = cost(*spent, line["load"])
            cpu_s, wall_s = cpu_s - spent[0], wall_s - spent[1]
        table[line["test"]] = cost(cpu_s, wall_s, line["load"])
    shared = {row: total(each.values()) for row, each in fixtures.items()}
    return table | {row: each for row, each in shared.items() if each.total_s >= OWN_ROW_S}


def updated(table: Table, new: Table, *, existing: set[str], tried: set[str]) -> Table:
    """Return `table` with the `new` costs, and without tests that are not among the `existing`.

    The rows that a file's tests share are replaced only if all of them were `tried`.
    """
    files, partial = set(map(file_of, existing)), set(map(file_of, existing - tried))
    kept = existing | {file + row for file in partial for row in (SMALL, FIXTURES)}
    result = {test: cost for test, cost in table.items() if test in kept and test not in new}
    small = defaultdict[str, list[Cost]](list)
    for test, cost in new.items():
        if test not in existing and test.removesuffix(FIXTURES) not in files:
            continue
        if cost.total_s < OWN_ROW_S and tiers.is_in_make_test(test):
            small[file_of(test) + SMALL].append(cost)
        else:
            result[test] = replace(cost, turn=table.get(test, cost).turn)
    return {row: total(costs) for row, costs in small.items()} | result
