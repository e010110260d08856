"""Checks the models of the protocol with Spin: what must hold, and what must break without a rule.

    python protocol/model/check.py            every run, in the bounds of a few minutes
    python protocol/model/check.py --small    those that `make test-all` does too, in seconds
    python protocol/model/check.py --trace NAME   the events that lead to the fault of one run

Needs `spin` and a C compiler (`cc` or `gcc`); uses nothing but the standard library. With `tcc` the
small runs take half the time.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
DEPTH_MAX = 10_000
MEMORY_MB_MAX = 6_000
SMALL_TABLE_BITS = 20
"""Of the table of states; the usual one takes longer to clear than a small run to search."""
TIMEOUT_S = 900


@dataclass(frozen=True, slots=True)
class Run:
    """One model in one set of bounds."""

    model: str
    defines: str
    """Switches of the model, apart by spaces."""
    breaks: bool = False
    """A rule is left out, and Spin has to find what that leads to."""
    is_small: bool = False
    """Fast enough for `make test-all`."""

    @property
    def name(self) -> str:
        """What to call it by."""
        return f"{self.model}: {self.defines}" if self.defines else self.model


def _holds(model: str, *defines: str, is_small: bool = False) -> list[Run]:
    return [Run(model, each, is_small=is_small) for each in defines]


def _breaks(model: str, *defines: str, is_small: bool = False) -> list[Run]:
    return [Run(model, each, breaks=True, is_small=is_small) for each in defines]


RUNS: tuple[Run, ...] = (
    *_holds("refutation", "ACCUSATIONS=1", is_small=True),
    *_holds("refutation", "FAREWELL", "ACCUSATIONS=3", "OBSERVERS=3 ACCUSATIONS=1"),
    *_breaks(
        "refutation",
        "ALIVE_OVERRIDES",
        "ACCUSER_RAISES",
        "SUBJECT_KEEPS",
        "NO_ANSWER",
        "DEAF_TO_THE_PAST",
        is_small=True,
    ),
    *_holds("claims", "CRASHER=1", "JOINER=0", "JOINER=0 RETURNS LOSSES=1", is_small=True),
    *_breaks(
        "claims",
        "CRASHER=0 NO_CHECK",
        "CRASHER=0 NO_ACK",
        "CRASHER=0 FORGET_HELD",
        "CRASHER=1 FORGET_PROPOSAL",
        "JOINER=0 RETURNS LOSSES=1 NO_QUERY",
        is_small=True,
    ),
    *_holds(
        "claims",
        "CRASHER=0 TRIES=3",
        "CRASHER=1 TRIES=3",
        "PROVISIONAL CRASHER=0 TRIES=3",
        "PROVISIONAL CRASHER=1 TRIES=3",
        "PROVISIONAL JOINER=0 TRIES=1",
        "JOINER=0 CRASHER=1",
        "JOINER=0 CRASHER=2",
        "JOINER=0 LEAVER=1",
        "SUSPECT=0 TRIES=1 CAP=6",
        "SUSPECT=1 TRIES=1 CAP=6",
        "SUSPECT=2 TRIES=1 CAP=6",
        "CRASHER=0 LOSSES=2 TRIES=3",
        "CRASHER=1 LOSSES=2 TRIES=3",
        "JOINER=0 RETURNS LOSSES=2 TRIES=3",
        "PROVISIONAL JOINER=0 RETURNS LOSSES=1 TRIES=1",
        "JOINER=0 CRASHER=2 RETURNS LOSSES=1 TRIES=1",
        "SUSPECT=0 LOSSES=1 TRIES=1 CAP=6",
        "N=4 JOINER=0 RETURNS LOSSES=1",
        "N=4 CRASHER=0",
        "N=4 CRASHER=1 EVERYWHERE",
        "N=4 JOINER=0",
        "N=4 JOINER=3 TRIES=1",
        "N=4 LEAVER=0",
        "N=4 LEAVER=1",
        "N=4 CRASHER=0 LEAVER=1 TRIES=1 CAP=5",
        "N=4 JOINER=0 CRASHER=1 TRIES=1 CAP=5",
    ),
    *_breaks(
        "claims",
        "JOINER=0 RETURNS LOSSES=1 WITNESS",
        "JOINER=0 CRASHER=2 RETURNS LOSSES=1 TRIES=1 WAIT_FOR_THE_DEAD",
        "JOINER=1 SUSPECT=0 LOSSES=2 TRIES=1 CAP=5 NO_QUERY",
        "N=4 CRASHER=0 FORGET_RECENT",
        "N=4 CRASHER=1 EVERYWHERE LATE_WORDS_STAY",
        "PROVISIONAL CRASHER=1 TRIES=3 PROVISIONAL_OBJECTS",
        "N=4 JOINER=0 CRASHER=1 TRIES=1 CAP=5 NO_BARRIER",
        "N=4 CRASHER=0 LEAVER=1 TRIES=1 CAP=5 LEAVE_AT_ONCE",
    ),
    *_holds("claims", "RESIGNER=1 TRIES=1", is_small=True),
    *_holds("claims", "RESIGNER=0", "RESIGNER=0 CRASHER=1 TRIES=1 CAP=4"),
    *_holds("claims", "N=4 RESIGNER=0 CRASHER=1 ONLY_COPY TERMS=1 TRIES=1", is_small=True),
    *_breaks(
        "claims", "N=4 RESIGNER=0 CRASHER=1 ONLY_COPY TERMS=1 TRIES=1 NO_HANDOVER", is_small=True
    ),
    # A primary that leaves while its backup dies: README.md, "Bounds".
    *_breaks("claims", "N=4 CRASHER=1 LEAVER=0 TRIES=1 CAP=5"),
    *_holds("direct", "N=2", "ISSUED", "OLD=0", is_small=True),
    *_holds("direct", "", "N=2 CHANGES=2 OTHERS=2", "N=2 REQUESTS=3 CHANGES=1", "CHANGES=1"),
    *_holds(
        "direct", "CRASHER=2 MIRROR=1", "ISSUED CRASHER=2 MIRROR=1", "ISSUED CRASHER=2 MIRROR=0"
    ),
    *_breaks(
        "direct",
        "N=2 OPEN_CLAIMS_STAY",
        "N=2 IGNORES_DISPUTE",
        "N=2 CLAIMS_AT_ONCE",
        "N=2 CHANGES=1 INTENT_FIRST",
        "N=2 OLD=0 IGNORES_OLD",
        is_small=True,
    ),
    *_breaks(
        "direct",
        "ONE_ASK",
        "ISSUED CRASHER=2 MIRROR=1 MIRRORS_UNASKED",
        "ISSUED CRASHER=2 MIRROR=0 FORGETS_BEFORE_MARKERS",
    ),
    *_holds("start", "", is_small=True),
    *_breaks("start", "LIVE_SUFFICE IN_ANY_ORDER", "PULL_ONE", "NEVER_LOOK", is_small=True),
    *_holds("start", "IN_ANY_ORDER", "LATE"),
    *_breaks("start", "WITNESS", "LATE WITNESS", "LATE LIVE_SUFFICE"),
    *_holds("meeting", "", is_small=True),
    *_breaks("meeting", "NEVER_COMPARE", "MARKER_FIRST", is_small=True),
    *_holds("tie", "", is_small=True),
    *_holds("tie", "CHANGES=3"),
    *_breaks("tie", "ASIDE_STAYS_QUORATE", "OLD_ACKS", "NOT_PASSED_ON", "WITNESS", is_small=True),
    *_holds("abstention", "", is_small=True),
    *_breaks("abstention", "ALONE_WITHOUT_LOOK", "READS_OWN_RECORD", "ANY_VERSION", is_small=True),
    *_holds("pair", "", is_small=True),
    *_holds("pair", "CHANGES=2 CRASHES=2"),
    *_breaks("pair", "ANY_COMPARISON", "LIST_WHILE_AHEAD", is_small=True),
    *_breaks(
        "pair",
        "CHANGES=2 CRASHES=0 EITHER_VOTER",
        "CHANGES=2 ALONE_BEFORE_SAVED",
        "CHANGES=2 PASSES_WHILE_AHEAD",
        "CHANGES=2 TRUSTS_ITS_DISK",
        "CHANGES=2 WITNESS",
    ),
    *_holds("silence", "", is_small=True),
    *_breaks(
        "silence",
        "SILENCE_ALONE",
        "SERVING_LETS_GO",
        "CUT_OFF_STAYS",
        "NEVER_PROVEN",
        "AT_ONCE",
        is_small=True,
    ),
    *_holds("sites", "", is_small=True),
    *_breaks("sites", "NO_RIVALS", "NO_OWN_LEASE", "NO_PROBE", "WITNESS", is_small=True),
    *_holds("voters", "VOTERS=7", "LOSER=0 FIRST=1", is_small=True),
    *_breaks(
        "voters",
        "VOTERS=7 TWO_AT_ONCE",
        "VOTERS=7 NOT_WHOLE",
        "VOTERS=7 OLD_VOTES",
        "LOSER=0 FIRST=1 UNSEEN_LIST",
        "LOSER=0 FIRST=1 NOT_ALL_THERE",
        is_small=True,
    ),
    *_holds("voters", "", "FIRST=1", "VOTERS=7 FIRST=1", "LOSER=0", "VOTERS=7 LOSER=0 FIRST=1"),
    *_breaks("voters", "VOTERS=7 FORGET_LIST", "VOTERS=7 WITNESS"),
)
"""All runs."""


class MissingToolError(Exception):
    """Spin or a C compiler is not installed."""


def compiler(*, is_small: bool = False) -> str | None:
    """The C compiler, if there is one; for a small run the one that is done first."""
    quick = shutil.which("tcc") if is_small else None
    return quick or shutil.which("cc") or shutil.which("gcc")


def missing_tool() -> str:
    """What is not installed; empty where nothing is missing."""
    if shutil.which("spin") is None:
        return "spin"
    return "" if compiler() else "cc"


@dataclass(frozen=True, slots=True)
class Outcome:
    """What came of a run."""

    is_broken: bool
    states: int
    seconds: float
    trace: str
    """The events that lead to the fault, one a line; empty where none is expected to be read."""

    def is_expected(self, run: Run) -> bool:
        """True where the model holds, or breaks, as it should."""
        return self.is_broken == run.breaks


def check(run: Run, directory: Path, *, shortest: bool = False) -> Outcome:
    """Checks `run` in the empty `directory`.

    Args:
        run: what to check.
        directory: where the generated program and the trail go.
        shortest: look for the shortest way to a fault, which takes longer.

    Raises:
        MissingToolError: where Spin or a C compiler is missing.
        RuntimeError: where the model could not be checked in full.
    """
    if tool := missing_tool():
        raise MissingToolError(f"{tool} is not installed")
    source = directory / f"{run.model}.pml"
    shutil.copy(HERE / source.name, source)
    defines = [f"-D{define}" for define in run.defines.split()]
    began = time.monotonic()
    _call(directory, "spin", "-a", *defines, source.name)
    # A small run takes longer to compile than to check. Spin's hash takes some new states for old
    # ones, the more the smaller they are: in `start` a third, in `claims` one in ten thousand.
    is_hashed = run.model == "claims"
    options = ["-O0"] if run.is_small else ["-O2", "-DHC4" if is_hashed else "-DCOLLAPSE"]
    if shortest:
        options.append("-DREACH")
    flags = ["-w", "-DSAFETY", f"-DMEMLIM={MEMORY_MB_MAX}", *options]
    _call(directory, str(compiler(is_small=run.is_small)), *flags, "-o", "pan", "pan.c")
    limits = [f"-m{DEPTH_MAX}", *([f"-w{SMALL_TABLE_BITS}"] if run.is_small else [])]
    report = _call(directory, "./pan", *limits, *(["-i"] if shortest else []))
    faults = re.search(r"errors: (\d+)", report)
    states = re.search(r"(\d+) states, stored", report)
    if faults is None or states is None or ("Search not completed" in report and faults[1] == "0"):
        raise RuntimeError(f"{run.name}: not checked in full\n{report}")
    is_broken = faults[1] != "0"
    trace = ""
    if is_broken and (shortest or not run.breaks):
        trail = _call(directory, "spin", "-t", "-T", *defines, source.name, may_fail=True)
        trace = trail.partition("spin: ")[0]
    return Outcome(is_broken, int(states[1]), time.monotonic() - began, trace)


def _call(directory: Path, *command: str, may_fail: bool = False) -> str:
    done = subprocess.run(
        command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    if done.returncode and not may_fail:
        raise RuntimeError(f"{' '.join(command)}:\n{done.stdout}{done.stderr}")
    return done.stdout


def main() -> int:
    """Checks what the command line asks for; 0 where all is as it should be."""
    parser = argparse.ArgumentParser(description="Check the models of the protocol with Spin.")
    parser.add_argument("--small", action="store_true", help="only what `make test-all` checks")
    parser.add_argument("--trace", metavar="NAME", help="show how the run of that name breaks")
    arguments = parser.parse_args()
    if tool := missing_tool():
        print(f"{tool} is not installed (on Debian: apt-get install spin gcc)", file=sys.stderr)
        return 1
    runs = [run for run in RUNS if run.is_small or not arguments.small]
    if arguments.trace is not None:
        runs = [run for run in RUNS if run.name == arguments.trace]
    unexpected = 0
    for run in runs:
        with tempfile.TemporaryDirectory(prefix="meshlb-model-") as directory:
            outcome = check(run, Path(directory), shortest=arguments.trace is not None)
        unexpected += not outcome.is_expected(run)
        verdict = "breaks" if outcome.is_broken else "holds"
        note = "" if outcome.is_expected(run) else "  UNEXPECTED"
        print(
            f"{verdict:6} {outcome.states:>10,} states {outcome.seconds:6.1f} s  {run.name}{note}"
        )
        if arguments.trace is not None or (outcome.is_broken and note):
            print(outcome.trace)
        sys.stdout.flush()
    if not runs:
        print(f"no run is called {arguments.trace!r}", file=sys.stderr)
    return 1 if unexpected or not runs else 0


if __name__ == "__main__":
    sys.exit(main())
