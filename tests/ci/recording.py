"""Brings the table of costs up to date from journals, and prints what it says."""

import re
import subprocess
import sys
from pathlib import Path

from tests.ci import costs, journal, turns

DEAREST_SHOWN = 20


def record(journals: list[Path]) -> None:
    """Update the table; where journals have the same test, the last one applies."""
    new: costs.Table = {}
    for file in journals:
        new |= costs.measured(journal.read(file))
    if not new:
        raise SystemExit(
            "ci: the journals have no costs. If they exist and tests have passed, the kernel has"
            " refused to count CPU time: run as root, or set kernel.perf_event_paranoid to 2"
        )
    tried = set(journal.outcomes(journal.read(*journals), "test"))
    table = costs.updated(costs.load(), new, existing=existing_tests(), tried=tried)
    costs.save(turns.assigned(table))


def existing_tests() -> set[str]:
    print("Listing all tests, to drop the costs of those that are gone", flush=True)
    argv = [sys.executable, "-m", "pytest", "--collect-only"]
    listed = subprocess.run(argv, capture_output=True, text=True, check=False)
    if listed.returncode:
        raise SystemExit(f"{listed.stdout[-4_000:]}{listed.stderr}ci: cannot list the tests")
    return set(re.findall(r"^tests/\S+::.*", listed.stdout, re.MULTILINE))


def report() -> bool:
    """Print the dearest tests and the length of each turn; return whether all fit the budget."""
    table = costs.load()
    print(" CPU, s  waiting, s  test")
    dearest = sorted(table.items(), key=lambda row: -row[1].total_s)[:DEAREST_SHOWN]
    for test, cost in [*dearest, ("all tests", costs.total(table.values()))]:
        print(f"{cost.cpu_s:7.0f}{cost.wait_s:12.0f}  {test}")
    for turn in turns.TURNS:
        print(f"turn {turn}: {turns.minutes(table, turn):.1f} of {turns.BUDGET_MINUTES} minutes")
    for message in (messages := turns.over_budget(table)):
        print(message)
    return not messages
