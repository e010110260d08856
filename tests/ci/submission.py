"""What CI runs for one submission: the standard checks, cheap and concerned tests, and a turn."""

import os
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.ci import changes, commands, costs, journal, turns
from tests.ci.commands import show
from tests.ci.parts import Runner

SECONDS_MAX = 78 * 60
"""CI is killed after 90 minutes, with no result. Second tries and clean-up need the rest."""


def run(results: Path, elapsed_s: int) -> bool:
    """Run it all, and return whether nothing has failed."""
    began = time.monotonic() - elapsed_s
    descriptor, name = tempfile.mkstemp(dir=results, prefix="submission-", suffix=".jsonl")
    os.close(descriptor)
    runner = Runner(Path(name), began + int(os.environ.get("CI_SECONDS_MAX") or SECONDS_MAX))
    turn, base = chosen_turn(), changes.base_commit(os.environ.get("CI_BASE", ""))
    concerned = changes.concerned(changes.changed_since(base))
    runner.note(f"turn {turn}, and the tests that the changes since {base[:10]} concern")
    with ThreadPoolExecutor(1) as background:
        downloads = background.submit(runner.part, "downloads", runner.download)
        works = runner.part("make demo", runner.demo)
        works = works and runner.part("make test", lambda: runner.tests("test"))
        works = works and check_and_test(runner)
        if not works:
            commands.interrupted.set()
        downloads.result()
    if works:
        run_the_rest(runner, turn, concerned)
    else:
        runner.note("FAILED: a part that every submission needs did not pass, so no other has run")
    runner.note(f"{(time.monotonic() - began) / 60:.1f} minutes in all")
    counts = Counter(journal.outcomes(journal.read(runner.journal_file), "test").values())
    show("\n".join(["", *runner.summary]))
    failed = counts["failed"] + counts["crashed"]
    show(f"{counts['passed']} passed, {failed} failed, {counts['skipped']} skipped")
    return works and not runner.has_failed and not commands.interrupted.is_set()


def check_and_test(runner: Runner) -> bool:
    """Run `make check` and `make test-standard`, and return whether both have passed."""
    with ThreadPoolExecutor(1) as background:  # The checks compute while many tests wait.
        checks = background.submit(runner.part, "make check", runner.check)
        have_passed = runner.part("make test-standard", lambda: runner.tests("test-standard"))
    return have_passed and checks.result()


def chosen_turn() -> int:
    if not (named := os.environ.get("CI_TURN")):
        return turns.TURNS[int(changes.git("rev-list", "--count", "HEAD") or 0) % len(turns.TURNS)]
    if named not in map(str, turns.TURNS):
        raise SystemExit(f"ci: CI_TURN must be one of {turns.TURNS}, but is {named!r}")
    return int(named)


def run_the_rest(runner: Runner, turn: int, concerned: tuple[str, ...]) -> None:
    table = costs.load()
    waiting = {
        file
        for file, cost in table.items()
        if cost.turn not in (costs.EVERY_TURN, turn) and not file.startswith(concerned)
    }

    def is_due(part: str) -> bool:
        return turns.PARTS[part]["turn"] == turn or part in concerned

    with ThreadPoolExecutor(1) as background:  # A busy machine disturbs neither of these two.
        gate = background.submit(runner.part, "gate", runner.gate)
        docs = background.submit(runner.part, "make docs", runner.docs)
        if is_due("packages") or any(map(turns.needs_packages, table.keys() - waiting)):
            runner.part("packages", runner.packages)
        runner.part("make test-extended", lambda: runner.tests("test-extended", without=waiting))
        gate.result(), docs.result()
    runner.part("make test-alone", lambda: runner.tests("test-alone", without=waiting))
    if is_due("other Debian"):
        runner.part("other Debian", runner.other_debian)
    if is_due("fuzzers"):  # Last, since the inputs that they find become tests.
        runner.part("fuzzers", runner.fuzz)
    warn_of_costs(runner, table)
    done = journal.outcomes(journal.read(runner.journal_file), "part")
    parts = [name for name, part in turns.PARTS.items() if "turn" in part and name not in done]
    runner.note_gap(f"left to other turns: {', '.join([f'{len(waiting)} files of tests', *parts])}")
    runner.note_gap("left to a release: the other checks of tests/ci/README.md")


def warn_of_costs(runner: Runner, table: costs.Table) -> None:
    """Name the files that cost far more than is recorded, and the turns that are now too long."""
    measured = costs.measured(journal.read(runner.journal_file))
    for row, cost in measured.items():
        recorded_s = table.get(row, costs.Cost()).cpu_s
        if cost.cpu_s > 2 * recorded_s + 15:
            runner.note(
                f"warning: {cost.cpu_s:.0f} s of CPU, but {recorded_s:.0f} s are recorded: {row}"
            )
    for message in turns.over_budget(costs.updated(table, measured)):
        runner.note(f"warning: {message}")
