"""Compares versions of meshlb side by side on ordinary events. Needs root, nginx and nftables.

It fails if a row cannot be run, or is worse in two runs without a trade in the changelog.
"""

import argparse
import gc
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import combinations
from pathlib import Path

import pytest

from tests.descriptors import allow_descriptors
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.history import RELEASES
from tests.peers.sick.releases import java_client, trial
from tests.peers.sick.releases.site import Program
from tests.peers.sick.releases.table import HARMLESS, ROWS, EventRow
from tests.peers.sick.releases.verdicts import (
    CHECKOUT,
    Figures,
    Grade,
    Round,
    RowVerdict,
    judge,
    order,
    run_rounds,
)

LINE = "{:26} {:8} {:>12} {:>11} {:>9} {:>9} {:>14} {:>8} {:>12} {:>8}  {}"
LEGEND = """failed: requests; cut: connections; split: sessions with two backends;
unready: seconds in which clients reach no ready node;
waited: the longest wait of a new client, in seconds; twice: requests carried out twice;
missed: messages that connected subscribers lack or got twice; ended: lost subscriptions"""
START_GAP_S = 2.0
"""Sites start one after another, so that their busy phases do not coincide."""
TRIES = 3
"""A busy machine can spoil a run."""
ERRORS_MAX = 2
"""Any other error may be the version's fault, so the second one fails the row."""


class Comparison:
    """Runs the versions of a row at the same time, so that they meet the same load."""

    def __init__(self, versions: Sequence[str], folder: Path) -> None:
        self._programs = {version: Program(version) for version in versions}
        self._folder = folder
        self._gate = threading.Lock()

    def rounds(self, row: EventRow) -> list[Round]:
        return run_rounds([*self._programs], partial(self._round, row))

    def _round(self, row: EventRow, versions: Sequence[str]) -> Round:
        with ThreadPoolExecutor(len(versions)) as threads:
            return dict(zip(versions, threads.map(partial(self._run, row), versions), strict=True))

    def _run(self, row: EventRow, version: str) -> Figures | None:
        runs = self._folder / row.name / version
        errors = 0
        for _ in range(TRIES):
            folder = runs / str(1 + len([*runs.glob("*")]))
            folder.mkdir(parents=True)
            with self._gate:
                time.sleep(START_GAP_S)
            try:
                return trial.run(row, self._programs[version], folder)
            except (Exception, pytest.skip.Exception) as error:
                (folder / "error").write_text(traceback.format_exc())
                print(f"({row.name} could not be run at {version}: {error!r:.200})")
                if not isinstance(error, trial.BusyMachineError):
                    errors += 1
                if errors == ERRORS_MAX:
                    break
        return None


def print_row(row: EventRow, rounds: Sequence[Round], verdicts: Sequence[RowVerdict]) -> None:
    def cells(results: Round) -> list[str]:
        return [
            "/".join(str(getattr(results.get(version), figure, "-")) for version in rounds[0])
            for figure in Figures._fields
        ]

    remarks = [
        f"{each.new} against {each.old}: {each.grade} ({', '.join(each.figures) or 'no figures'})"
        for each in verdicts
        if each.grade is not Grade.OK
    ]
    kind = "harmless" if row in HARMLESS else "fault"
    print(LINE.format(row.name, kind, *cells(rounds[0]), "; ".join(remarks) or Grade.OK))
    for results in rounds[1:]:
        print(LINE.format("  second run", "", *cells(results), "").rstrip())


def print_summary(versions: Sequence[str], verdicts: Sequence[tuple[str, RowVerdict]]) -> None:
    for old, new in combinations(versions, 2):
        print(f"\n{new} against {old}")
        grades = {row: it.grade for row, it in verdicts if (it.new, it.old) == (new, old)}
        for grade in Grade:
            if rows := [row for row in grades if grades[row] is grade]:
                print(f"  {grade}: {len(rows) if grade is Grade.OK else ', '.join(rows)}")


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.peers.sick.releases", description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], help="parts of the names of rows")
    parser.add_argument("--old", nargs="+", required=True, choices=RELEASES, metavar="RELEASE")
    parser.add_argument("--new", default=CHECKOUT, choices=[*RELEASES, CHECKOUT], metavar="RELEASE")
    parser.add_argument("--jobs", type=int, default=9, help="how many sites run side by side")
    given = parser.parse_args()
    if given.new in given.old:
        parser.error(f"{given.new} cannot be compared with itself")
    for word in given.words:
        if not any(word in row.name for row in ROWS):
            parser.error(f"no row matches {word}; there are {', '.join(row.name for row in ROWS)}")
    rows = [row for row in ROWS if any(word in row.name for word in given.words)]
    versions = [*sorted(set(given.old), key=order), given.new]
    changelog = (REPOSITORY / "CHANGELOG.md").read_text()
    folder = Path(tempfile.mkdtemp(prefix="meshlb-sick-"))
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Nodes and faults end with this process.
    sys.stdout.reconfigure(line_buffering=True)
    allow_descriptors()
    java_client.compile_program()
    comparison = Comparison(versions, folder)
    gc.freeze()  # A full collection holds up the users of all sites.

    print(
        f"{len(rows)} rows, with logs in {folder}\nFigures are for {'/'.join(versions)}.\n{LEGEND}"
    )
    print(LINE.format("row", "kind", *Figures._fields, "verdict"))
    verdicts = []
    with ThreadPoolExecutor(max(1, given.jobs // len(versions))) as threads:
        for row, rounds in zip(rows, threads.map(comparison.rounds, rows), strict=True):
            found = [*judge(row.name, rounds, changelog)]
            print_row(row, rounds, found)
            verdicts += [(row.name, each) for each in found]
    print_summary(versions, verdicts)
    if failed := sorted({row for row, verdict in verdicts if verdict.fails(given.new)}):
        sys.exit(f"\n{given.new} has failed in {', '.join(failed)}. The logs are in {folder}")


if __name__ == "__main__":
    main()
