"""Cuts the power of real nodes at drawn flushes, and checks that they start with all that was
promised. Needs root. A seed repeats the draws, but not the timing of the recording.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from random import Random

import pytest

from meshlb.files.memory_files import SHARED_MEMORY
from tests.peers.harness import backends
from tests.peers.harness.child import PYTHON, REPOSITORY, Child
from tests.peers.harness.loaded import Loader
from tests.peers.power_cuts import chores, life
from tests.peers.power_cuts.cuts import AIMS, Cut, Outcome, draw, judge
from tests.peers.power_cuts.disk import MKFS_OPTIONS, RecordedDisk, probe, run

PHASES = *life.PHASES, *chores.PHASES
CHORES = "chores"
"""In place of a value of `flush`: the recording of an operator's commands, with the default."""

SKIPPED = 77
"""The exit status if this machine lacks something."""

UNSHARE = "unshare", "--net", "--pid", "--kill-child", "--mount-proc"
LINE = "{:14} {:>5} {:>8} {:>7} {:>20} {:>22}"
TITLES = "", "cuts", "usable", "failed", "oldest lost pin (s)", "oldest lost value (s)"


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    add, kinds, flushes = parser.add_argument, [*MKFS_OPTIONS], ["always", "second"]
    add("--cuts", type=int, default=200, help="how many cuts, shared by all recordings")
    add("--seed", type=int, default=1)
    add("--file-system", nargs="+", choices=kinds, default=kinds)
    add("--flush", nargs="+", choices=flushes, default=flushes, help="the node's option")
    add("--phase", nargs="+", choices=PHASES, default=PHASES, help="cut only in these")
    add("--aim", nargs="+", choices=AIMS, default=AIMS, help="cut only at such flushes")
    add("--pins", type=int, default=24_000, help="in traffic; the default fills the journal")
    add("--lag", type=float, default=1.5, help='the "last second" with its flush, in seconds')
    add("--isolated", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not {*given.phase} & {*life.PHASES}:
        given.flush = []
    if {*given.phase} & {*chores.PHASES}:
        given.flush = [*given.flush, CHORES]
    if given.cuts < len(given.file_system) * len(given.flush):
        parser.error("--cuts must be at least 1 for each recording")
    return given


def isolate() -> None:
    """Start again in namespaces, with which all processes, mounts and loop devices end."""
    if os.geteuid():
        pytest.skip("only root can mount file systems")
    backends.require("setpriv", "unshare", "mount", "ip", "nginx")
    probe("no namespaces", *UNSHARE, "true")
    again = PYTHON, "-um", __package__, "--isolated", *sys.argv[1:]
    os.execvp("setpriv", ["setpriv", "--pdeathsig", "KILL", *UNSHARE, *again])


def trial(
    kind: str, flush: str, count: int, folder: Path, given: argparse.Namespace
) -> Iterator[tuple[Cut, Outcome]]:
    """Make one recording, and try `count` cuts of it."""
    scratch, seed = Path(tempfile.mkdtemp(dir=SHARED_MEMORY)), f"{given.seed} {kind} {flush}"
    disk = RecordedDisk(kind, folder / "disk", scratch)
    backends.start(servers := [backends.nginx(name, folder) for name in ("s1", "s2", "s3")])
    phases = [each for each in given.phase if (each in chores.PHASES) == (flush == CHORES)]
    print(f"recording {folder.name}")
    if flush == CHORES:
        site = chores.Operator(folder, servers, phases)
        with disk.recording():
            site.live()
        print(f"{len(disk.flushes)} flushes")
    else:
        site = life.RecordedPair(folder, servers, flush, seed)
        with disk.recording():
            site.live(given.pins)
        pins, changes = len(site.visitors.pins), site.writer.confirmed
        print(f"{len(disk.flushes)} flushes, for {pins} pins and {changes} changes of values")
        assert changes, "the node has confirmed no value"
    lag_s = given.lag if flush == "second" else 0.0
    for cut in draw(disk.flushes, site, phases, given.aim, count, Random(seed)):
        disk.cut(cut.number, cut.kept, scratch / "left")
        with disk.mounted(scratch / "left"):
            at = disk.flushes[cut.number].at
            outcome = judge(site, at, pins_lag_s=given.lag, values_lag_s=lag_s)
        if outcome.failure:
            disk.cut(cut.number, cut.kept, folder / f"flush-{cut.number}.image")
        yield cut, outcome
    if flush == CHORES:
        site.close()
    shutil.rmtree(scratch)


def summary(name: str, outcomes: list[Outcome]) -> str:
    return LINE.format(
        name,
        len(outcomes),
        sum(each.is_usable for each in outcomes),
        sum(bool(each.failure) for each in outcomes),
        f"{max(each.pins_lost_s for each in outcomes):.2f}",
        f"{max(each.values_lost_s for each in outcomes):.2f}",
    )


def main() -> None:
    given = options()
    if not given.isolated or os.getpid() != 1:
        isolate()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Process 1 would ignore it.
    run(backends.tool("ip"), "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "tmpfs", SHARED_MEMORY)
    Child.loaders = [Loader(REPOSITORY)]
    folder, rows = Path(tempfile.mkdtemp(prefix="meshlb-power-cuts-")), defaultdict(list)
    recordings = {"-".join(each): each for each in product(given.file_system, given.flush)}
    print(f"{given.cuts} cuts with seed {given.seed}, with logs in {folder}")
    for turn, (name, (kind, flush)) in enumerate(recordings.items()):
        count = len(range(turn, given.cuts, len(recordings)))
        for cut, outcome in trial(kind, flush, count, folder / name, given):
            for row in (name, cut.phase, cut.aim, "all"):
                rows[row].append(outcome)
            verdict = f"FAILED: {outcome.failure}" if outcome.failure else "ok"
            where = f"flush {cut.number:<5} {cut.phase:8} {cut.aim:7}"
            print(f"{len(rows['all']):4}/{given.cuts} {where} {verdict}")
    if not rows["all"]:
        sys.exit("No flush fits these phases and aims")
    print(LINE.format(*TITLES))
    for names in (recordings, PHASES, AIMS, ["all"]):
        print(*(summary(name, rows[name]) for name in names if rows[name]), "", sep="\n")
    if any(each.failure for each in rows["all"]):
        sys.exit(f"The logs and disk images of the failed cuts are kept in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    try:
        main()
    except pytest.skip.Exception as reason:
        print(f"skipped: {reason}")
        sys.exit(SKIPPED)
