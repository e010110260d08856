"""Divides the dear tests into turns, and calculates how long CI takes in each turn.

Each submission runs one turn. `turns.toml` has the parts of CI that are not tests.
"""

import tomllib
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

from tests import tiers
from tests.ci.costs import EVERY_TURN, FIXTURES, SMALL, Cost, Table, file_of, total

SETTINGS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
PARTS = SETTINGS["parts"]
TURNS = (1, 2, 3)
BUDGET_MINUTES = 45
CORES = 2
JOBS_OF_MAKE_TEST, JOBS_OF_EXTENDED = 2 * CORES, 3 * CORES

CHEAP = Cost(cpu_s=1.0, wait_s=5.0)
"""A test that costs no more runs in every turn, unless it needs dear fixtures or the packages."""

LONG_S = 60
"""A longer test starts early, and may have another turn than the rest of its file."""


def needs_packages(test: str) -> bool:
    return test.startswith(tuple(PARTS["packages"]["needed_by"]))


def is_in_make_test(row: str) -> bool:
    return row.endswith(SMALL) or tiers.is_in_make_test(row)


def duration_s(costs: list[Cost], jobs: int) -> float:
    """Return how long tests take, `jobs` at a time: the cores or the jobs are always busy."""
    both = total(costs)
    return max(both.cpu_s / CORES, both.total_s / jobs, *(each.total_s for each in costs))


def minutes(table: Table, turn: int) -> float:
    """Return how long `.ci/run` takes in this turn, on the machine to which costs are scaled."""
    by_jobs = defaultdict[int, list[Cost]](list)
    for row, cost in table.items():
        if is_in_make_test(row):
            by_jobs[JOBS_OF_MAKE_TEST].append(cost)
        elif cost.turn in (EVERY_TURN, turn):
            by_jobs[1 if tiers.tier_of(row) == "alone" else JOBS_OF_EXTENDED].append(cost)
    others = sum(part["minutes"] for part in PARTS.values() if part.get("turn", turn) == turn)
    return others + sum(duration_s(costs, jobs) for jobs, costs in by_jobs.items()) / 60


def over_budget(table: Table) -> list[str]:
    """Return a message for each turn that takes too long."""
    return [
        f"turn {turn} may take {BUDGET_MINUTES} minutes, but its recorded costs give {needed:.1f};"
        " make tests cheaper and run `make costs`, or change their turn in tests/ci/costs.tsv"
        for turn in TURNS
        if (needed := minutes(table, turn)) > BUDGET_MINUTES
    ]


def assigned(table: Table) -> Table:
    """Give a turn to each dear test that has none.

    The others keep theirs: a test that changed turns with each recording could miss many in a row.
    """
    result: Table = {}
    groups = defaultdict[str, Table](dict)
    for row, cost in table.items():
        fixtures = table.get(file_of(row) + FIXTURES, Cost())
        alone = total([cost, fixtures])
        if needs_packages(row):
            result[row] = replace(cost, turn=PARTS["packages"]["turn"])
        elif is_in_make_test(row) or (alone.cpu_s <= CHEAP.cpu_s and alone.wait_s <= CHEAP.wait_s):
            result[row] = replace(cost, turn=EVERY_TURN)
        elif row.startswith(tuple(SETTINGS["sanitized"])):
            groups["sanitized"][row] = cost
        else:
            is_apart = cost.total_s > LONG_S and not fixtures.total_s
            groups[row if is_apart else file_of(row)][row] = cost

    def turn_of(group: Table) -> int:
        return max(cost.turn for cost in group.values())

    for group in sorted(
        groups.values(), key=lambda it: (-turn_of(it), -total(it.values()).total_s)
    ):
        turn = turn_of(group) or min(TURNS, key=lambda each: minutes(result, each))
        result |= {row: replace(cost, turn=cost.turn or turn) for row, cost in group.items()}
    return result
