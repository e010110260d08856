"""Makes one machine sick in many ways, and compares each with switching it off and with moving no
duty. Needs root. A figure such as 0/4 has the row's result first, and then that without moves.
"""

import argparse
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.descriptors import allow_descriptors
from tests.peers.harness.child import REPOSITORY, Child
from tests.peers.harness.loaded import Loader
from tests.peers.sick.site import SHAPES
from tests.peers.sick.table import CONTROL, ROWS, Row
from tests.peers.sick.trial import Outcome, run

LINE = "{:27} {:7} {:>4} {:>7} {:>16} {:8} {:>6} {:20} {}"
TITLES = "row,verdict,lost,failed,last failure (s),address,duties,proof of the fault,finding"
START_GAP_S = 4.0
"""Sites start one after another, so that their busy phases do not coincide."""

Runs = tuple[Outcome, Outcome]
"""A row, and its control in which no duty moves."""


def choose(words: list[str]) -> list[tuple[str, Row]]:
    """Return the rows whose names have one of the words, after their controls."""
    rows = [
        (shape, row)
        for row in ROWS
        for shape in SHAPES
        if any(word in f"{shape}/{row.name}" for word in words)
    ]
    if not rows:
        names = ", ".join(row.name for row in ROWS)
        sys.exit(f"No row matches. Rows are named {'|'.join(SHAPES)}/FAULT, with one of: {names}")
    return [*dict.fromkeys([*((shape, CONTROL) for shape, _ in rows), *rows])]


def report(name: str, trial: Future[Runs], control: Future[Runs], totals: Counter) -> bool:
    """Print and count a row; return whether it has failed."""
    try:
        (outcome, unmoved), (usual, _) = trial.result(), control.result()
    except pytest.skip.Exception as reason:
        print(f"{name:27} skipped: {reason}")
        return False
    except Exception as error:
        print(f"{name:27} FAILED  it or its control could not be run: {error!r}")
        return True
    regrets = [*outcome.regrets(unmoved)]
    complaints = [*regrets, *outcome.complaints(usual)]
    if any(unmoved.given_up.values()):
        complaints.append(f"duties have moved in the control: {unmoved.given_up}")
    figures = (
        f"{outcome.lost}/{unmoved.lost}",
        f"{outcome.failures()}/{unmoved.failures()}",
        f"{outcome.last_failure_s:.0f}/{unmoved.last_failure_s:.0f}",
        outcome.address,
        sum(outcome.given_up.values()),
    )
    verdict = "FAILED" if complaints else "ok"
    print(LINE.format(name, verdict, *figures, outcome.proof, outcome.finding))
    for complaint in complaints:
        print(f"    {complaint}")
    totals.update(ran=1, worse=bool(regrets))
    if outcome.row.source:
        totals.update(sick=1, named=bool(outcome.finding))
    return bool(complaints)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.peers.sick", description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], help="parts of names: pair/disk-full")
    parser.add_argument("--jobs", type=int, default=7, help="how many rows run side by side")
    given = parser.parse_args()
    rows, folder = choose(given.words), Path(tempfile.mkdtemp(prefix="meshlb-sick-"))
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Nodes and faults end with this process.
    sys.stdout.reconfigure(line_buffering=True)
    allow_descriptors()
    Child.loaders = [Loader(REPOSITORY)]
    gate, totals = threading.Lock(), Counter()

    def start(shape: str, row: Row, on_sickness: str) -> Outcome:
        with gate:
            time.sleep(START_GAP_S)
        return run(shape, row, folder / shape / row.name / on_sickness, on_sickness)

    def compare(shape: str, row: Row) -> Runs:
        """Run a row and its control; a run in which no duty has moved is its own control."""
        outcome = start(shape, row, "hand-over")
        return outcome, start(shape, row, "report") if any(outcome.given_up.values()) else outcome

    print(f"{len(rows)} rows of 1 or 2 minutes, {given.jobs} at a time, with logs in {folder}")
    print(LINE.format(*TITLES.split(",")))
    with ThreadPoolExecutor(given.jobs) as threads:
        trials = {each: threads.submit(compare, *each) for each in rows}
        for (shape, row), trial in trials.items():
            if report(f"{shape}/{row.name}", trial, trials[shape, CONTROL], totals):
                totals["failed"] += 1
            else:
                shutil.rmtree(folder / shape / row.name, ignore_errors=True)
    summary = (
        "In {worse} of {ran} rows clients fare worse than if no duty moved. "
        "Of {sick} sick machines, {named} are named."
    )
    print(summary.format_map(totals))
    if totals["failed"]:
        sys.exit(f"{totals['failed']} rows have failed. Their logs are kept in {folder}")
    shutil.rmtree(folder)
    if not totals["ran"]:
        sys.exit("All rows were skipped. Run this as root, with iproute2 and nginx installed.")


if __name__ == "__main__":
    main()
