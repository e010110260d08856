"""Divides the dear files of tests into turns, and calculates how long CI takes in each turn.

Each submission runs one turn. `turns.toml` has the parts of CI that are not tests.
"""

import tomllib
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

from tests import tiers
from tests.ci.costs import EVERY_TURN, STANDARD, Cost, Table, total

SETTINGS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
PARTS = SETTINGS["parts"]
TURNS = (1, 2, 3, 4)
BUDGET_MINUTES = 45
CORES = 2
JOBS_OF_STANDARD = 2 * CORES
JOBS_OF_EXTENDED = 3 * CORES

CHEAP = Cost(cpu_s=5.0, wait_s=15.0)
"""A file that costs no more runs in every turn, unless it needs the packages."""


def needs_packages(file: str) -> bool:
    return file in PARTS["packages"]["needed_by"]


def duration_s(costs: list[Cost], jobs: int) -> float:
    """Return how long tests take, `jobs` at a time: the cores or the jobs are always busy."""
    both = total(costs)
    return max(both.cpu_s / CORES, both.total_s / jobs)


def minutes(table: Table, turn: int) -> float:
    """Return how long `.ci/run` takes in this turn, on the machine to which costs are scaled."""
    by_jobs = defaultdict[int, list[Cost]](list)
    for row, cost in table.items():
        if row == STANDARD:
            by_jobs[JOBS_OF_STANDARD].append(cost)
        elif cost.turn in (EVERY_TURN, turn):
            by_jobs[1 if tiers.tier_of(row) == "alone" else JOBS_OF_EXTENDED].append(cost)
    others = sum(part["minutes"] for part in PARTS.values() if part.get("turn", turn) == turn)
    return others + sum(duration_s(costs, jobs) for jobs, costs in by_jobs.items()) / 60


def over_budget(table: Table) -> list[str]:
    """Return a message for each turn that takes too long."""
    return [
        f"turn {turn} may take {BUDGET_MINUTES} minutes, but its recorded costs give {needed:.1f};"
        " make tests cheaper, or change the turn of a file in tests/ci/costs.tsv"
        for turn in TURNS
        if (needed := minutes(table, turn)) > BUDGET_MINUTES
    ]


def assigned(table: Table) -> Table:
    """Put each dear file that has no turn into the shortest one.

    The others keep theirs: a file that changed turns with each recording could miss many in a row.
    """
    result: Table = {}
    new: Table = {}
    for row, cost in table.items():
        is_cheap = cost.cpu_s <= CHEAP.cpu_s and cost.wait_s <= CHEAP.wait_s
        if needs_packages(row):
            result[row] = replace(cost, turn=PARTS["packages"]["turn"])
        elif is_cheap or row in (STANDARD, *SETTINGS["every_turn"]):
            result[row] = replace(cost, turn=EVERY_TURN)
        elif cost.turn != EVERY_TURN:
            result[row] = cost
        else:
            new[row] = cost
    for row in sorted(new, key=lambda row: -new[row].total_s):
        result[row] = replace(new[row], turn=min(TURNS, key=lambda turn: minutes(result, turn)))
    return result
