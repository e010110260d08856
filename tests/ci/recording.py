"""Brings the table of costs up to date from journals, and prints what it says."""

from pathlib import Path

from tests.ci import costs, journal, turns

DEAREST_SHOWN = 20


def record(journals: list[Path]) -> None:
    """Update the table; where journals have the same test, the last one applies."""
    new = costs.measured(journal.read(*journals))
    if not new:
        raise SystemExit(
            "ci: the journals have no costs. If they exist and tests have passed, the kernel has"
            " refused to count CPU time: run as root, or set kernel.perf_event_paranoid to 2"
        )
    costs.save(turns.assigned(costs.updated(costs.load(), new)))


def report() -> bool:
    """Print the dearest files and the length of each turn; return whether all fit the budget."""
    table = costs.load()
    print(" CPU, s  waiting, s  file")
    dearest = sorted(table.items(), key=lambda row: -row[1].total_s)[:DEAREST_SHOWN]
    for row, cost in [*dearest, ("all tests", costs.total(table.values()))]:
        print(f"{cost.cpu_s:7.0f}{cost.wait_s:12.0f}  {row}")
    for turn in turns.TURNS:
        print(f"turn {turn}: {turns.minutes(table, turn):.1f} of {turns.BUDGET_MINUTES} minutes")
    for message in (messages := turns.over_budget(table)):
        print(message)
    return not messages
