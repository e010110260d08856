"""Types the runbooks in drawn orders on three machines under traffic. Needs root and `make deb`."""

import argparse
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import pytest

from tests.peers.runbooks import by_hand, jobs
from tests.peers.runbooks.site import RunbookSite, packages, running_site
from tests.peers.runbooks.terminal import ONLY_LOOKS

LINE = "{:48} {:>8} {:>7} {:>6} {:>7} {:>8} {:>4}"
VISITS = "served", "retried", "unserved"


def print_table(site: RunbookSite, seed: int, only: list[str]) -> None:
    """Print a row for each job, and its commands except those that only look."""
    print(LINE.format("job", "commands", "seconds", *VISITS, "lost"))
    begin, before = time.monotonic(), site.traffic.counts.copy()
    order = [job for word in only for job in jobs.chain_with(word)] or jobs.drawn_order(seed)
    for job, typed in jobs.run(site, order, seed):
        now, counts = time.monotonic(), site.traffic.counts.copy()
        commands = [each for each in typed if not ONLY_LOOKS.match(each.line)]
        visits = [counts[each] - before[each] for each in VISITS]
        lost = len(site.traffic.lost)
        print(LINE.format(job.section, len(commands), round(now - begin), *visits, lost))
        for command in commands:
            print(f"    {command.machine}# {command.line}")
        begin, before = now, counts
    print(f"All is well, and all {len(site.traffic.users)} users have their sessions.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.peers.runbooks", description=__doc__)
    parser.add_argument("only", nargs="*", help="words of headings: do these jobs, in this order")
    parser.add_argument("--seed", type=int, default=0, help="odd ones give members certificates")
    parser.add_argument("--seeds", type=int, default=1, help="how many orders to run")
    parser.add_argument("--by-hand", action="store_true", help="let a person type the commands")
    given = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    folder, failed = Path(tempfile.mkdtemp(prefix="meshlb-runbooks-")), []
    with packages(folder / "packages") as releases:
        for seed in range(given.seed, given.seed + given.seeds):
            logs, certificates = folder / str(seed), seed % 2 == 1
            kind = "with" if certificates else "without"
            print(f"\nSeed {seed}, {kind} members' certificates. Logs and transcript: {logs}")
            try:
                with running_site(logs, releases, certificates=certificates) as site:
                    by_hand.serve(site) if given.by_hand else print_table(site, seed, given.only)
            except Exception, pytest.fail.Exception:
                traceback.print_exc()
                failed.append(seed)
    sys.exit(f"These seeds have failed: {failed}" if failed else 0)


if __name__ == "__main__":
    try:
        main()
    except pytest.skip.Exception as reason:
        sys.exit(f"Nothing was run: {reason}")
    except KeyboardInterrupt:
        sys.exit(130)
