"""The program behind `.ci/run`, `make test-all` and `make costs`.

It imports only the standard library, because CI starts it before `make demo` installs anything.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from tests.ci import commands, recording, submission
from tests.ci.everything import FullRun

JOURNALS_MAX = 30
"""Older journals of a kind are deleted; each has some megabytes."""


def results_folder() -> Path:
    folder = Path(os.environ.get("CI_RESULTS") or "build/ci").absolute()
    folder.mkdir(parents=True, exist_ok=True)
    for kind in ("all", "submission"):
        for file in sorted(folder.glob(f"{kind}-*.jsonl"), key=os.path.getmtime)[:-JOURNALS_MAX]:
            file.unlink()
    return folder


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python -m tests.ci")
    tasks = parser.add_subparsers(dest="task", required=True)
    task = tasks.add_parser("submission", help="Run what one submission needs.")
    task.add_argument("--elapsed", type=int, default=0, help="The seconds that CI has used.")
    task = tasks.add_parser("all", help="Run or continue all turns.")
    task.add_argument("--only", default="", help="Run the parts whose names begin with this.")
    task.add_argument("--since", default="", help="Accept results from this commit on.")
    task.add_argument("--status", action="store_true", help="Only show the results so far.")
    task = tasks.add_parser("costs", help="Show the costs, after recording those in the journals.")
    task.add_argument("journals", type=Path, nargs="*")
    given = parser.parse_args()
    if given.task == "costs":
        if given.journals:
            recording.record(given.journals)
        return recording.report()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # as by nohup
            signal.signal(number, lambda *_: commands.interrupted.set())
    if given.task == "submission":
        return submission.run(results_folder(), given.elapsed)
    full_run = FullRun(results_folder(), given.since)
    return full_run.run(given.only, is_dry=given.status)


sys.exit(not main())
