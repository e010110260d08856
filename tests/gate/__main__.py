"""Count the instructions and wake-ups of two programs, and fail if the new one needs more.

Exits with 1 after a rise that tests/gate/rises.toml does not allow, and with 77 if valgrind, a
compiler or the git history is missing.
"""

import argparse
import os
import shlex
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from rich.console import Console
from rich.table import Table

from tests.bench.frame import rows_named
from tests.gate import verdict
from tests.gate.cluster import Equipment, running
from tests.gate.programs import Program
from tests.gate.rows import ROWS
from tests.gate.verdict import COUNTS_MAX, RISES, Comparison, Figures
from tests.own_network import isolated_python
from tests.peers.harness.backends import require
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.history import LATEST_RELEASE

CANNOT_RUN = 77


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.gate", description=__doc__)
    add, program = parser.add_argument, "a release, a commit or the folder of a checkout"
    add("--old", default=LATEST_RELEASE, help=f"{program}; default: {LATEST_RELEASE}")
    add("--new", default=str(REPOSITORY), help=f"{program}; default: this checkout")
    add("--rows", default="", help=f"some of {','.join(ROWS)}; default: all")
    add("--profiles", type=Path, metavar="FOLDER", help="keep callgrind's profiles there")
    add("--isolated", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    allowed = read_allowed(since=options.old)
    allowed = {row: allowed[row] for row in rows_named(options.rows, ROWS)}
    require("valgrind", "cc", "git")
    old, new = Program.find(options.old), Program.find(options.new)  # pip needs the network.
    if not options.isolated and (python := isolated_python(may_download=False)):
        argv = [*shlex.split(python), "-m", "tests.gate", "--isolated", *sys.argv[1:]]
        os.execvp(argv[0], argv)

    with tempfile.TemporaryDirectory(prefix="meshlb-gate-") as root:
        equipment = Equipment.build(Path(root))

        def count(side: str, program: Program, rows: Sequence[str], number: int) -> Figures:
            again = f" again ({number} of {COUNTS_MAX})" * (number > 1)
            print(f"Counting {program.name}{again}", flush=True)
            figures = {}
            with running(program, equipment, Path(root, f"{side}-{number}"), seed=number) as nodes:
                for row in rows:
                    figures[row] = ROWS[row].count(nodes)
                    print(f"  {row}: {figures[row]:,.0f}", flush=True)
                    if options.profiles and nodes.profile(row).exists():
                        keep_profile(nodes.profile(row), options.profiles / f"{row}.{side}")
            return figures

        results = verdict.compare(
            lambda *which: (count("old", old, *which), count("new", new, *which)), allowed
        )
    return report(results, old.name, new.name)


def keep_profile(profile: Path, copy: Path) -> None:
    """Copy a profile for `callgrind_annotate`, which misreads calls that began before it."""
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(profile.read_text().replace("\ncalls=0 ", "\ncalls=1 "))


def read_allowed(*, since: str) -> Figures:
    tolerances = {name: row.tolerance_percent for name, row in ROWS.items()}
    try:
        rises = verdict.parse_rises(RISES.read_text())
        return verdict.allowed_percents(tolerances, rises, since=since)
    except ValueError as error:
        raise SystemExit(f"{RISES}: {error}") from None


def report(results: Mapping[str, Comparison], old: str, new: str) -> int:
    """Print the table and the verdict, and return the exit code."""
    table = Table("row", "unit")
    for column in (old, new, "change (%)", "allowed (%)"):
        table.add_column(column, justify="right")
    for row, each in results.items():
        figures = f"{each.old:,.0f}", f"{each.new:,.0f}", f"{each.percent:+.1f}"
        table.add_row(row, ROWS[row].unit, *figures, f"{each.allowed_percent:+.1f}")
    Console(width=120).print(table)
    if failed := [row for row, each in results.items() if each.is_too_high]:
        print(f"FAILED: {', '.join(failed)} rose by more than is allowed, in {COUNTS_MAX} counts.")
        print("To find the cause, add: --profiles FOLDER")
        print(f"If the rise is intended, give its reason in {RISES.relative_to(REPOSITORY)}.")
        return 1
    print("Passed: no row rose by more than is allowed.")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except pytest.skip.Exception as reason:  # The harness reports missing tools in this way.
        print(f"Cannot run the gate: {reason}", file=sys.stderr)
        sys.exit(CANNOT_RUN)
