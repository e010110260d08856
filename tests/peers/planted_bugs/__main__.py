"""Plant bugs in functions drawn from those that a busy node runs, on several sites at a time."""

import argparse
import json
import re
import shutil
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter, deque
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from tests.descriptors import allow_descriptors
from tests.peers.harness.child import REPOSITORY, Child
from tests.peers.harness.loaded import Loader
from tests.peers.planted_bugs.program import Program
from tests.peers.planted_bugs.trials import HARMS, Result, Trials, drawn

RESULTS = REPOSITORY / "build" / "planted-bugs.jsonl"
SITES_LOST_MAX = 3
"""How many sites a thread builds, if they do not serve again after a restart."""


class Run:
    """The functions that are left and the results, which the threads of all sites share."""

    def __init__(self, chosen: argparse.Namespace, folder: Path) -> None:
        self._chosen, self._folder = chosen, folder
        self._began_at = time.monotonic()
        self._program = Program(folder / "program")
        self._lock = threading.Lock()
        self.waiting: deque[str] = deque()
        self._spare: deque[str] = deque()
        self.results: list[Result] = []
        self.lost_sites: list[str] = []

    def run(self) -> None:
        with ExitStack() as stack:
            ran = self._new_site("recording", stack).record()
        # A function that is asked for by name may be one that seldom runs.
        only, count = self._chosen.only, self._chosen.functions
        names = [it for it in self._program.numbers if re.search(only, it)] if only else ran
        order = drawn(names, self._chosen.seed)
        self.waiting += order[:count]
        self._spare += order[count:]
        print(f"The node runs {len(ran)} of {len(self._program.numbers)} functions.", flush=True)
        threads = [
            threading.Thread(target=self._work, args=(number,), daemon=True)
            for number in range(min(self._chosen.sites, len(self.waiting)))
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _new_site(self, name: str, stack: ExitStack) -> Trials:
        return Trials(self._folder / name, self._program, stack, workers=self._chosen.workers)

    def _work(self, number: int) -> None:
        for attempt in range(SITES_LOST_MAX):
            site, function = f"site-{number}-{attempt}", None
            try:
                with ExitStack() as stack:
                    trials = self._new_site(site, stack)
                    while function := self._next():
                        self._note(trials.plant(function), site)
                return
            except Exception:
                print(f"LOST {site}: {traceback.format_exc()}", flush=True)
                self.lost_sites.append(site)
                if function:
                    self.waiting.append(function)

    def _next(self) -> str | None:
        with self._lock:
            return self.waiting.popleft() if self.waiting else None

    def _note(self, result: Result, site: str) -> None:
        with self._lock, RESULTS.open("a") as file:
            about = {"site": str(self._folder / site), "workers": self._chosen.workers}
            print(json.dumps(asdict(result) | about), file=file)
            self.results.append(result)
            if not result.raised and self._spare:
                self.waiting.append(self._spare.popleft())
            done = sum(bool(each.raised) for each in self.results)
            head = f"{done:3} {time.monotonic() - self._began_at:4.0f} s  {result.function}"
            print(f"{head}: {outcome(result)}", *result.lines(), sep="\n", flush=True)


def outcome(result: Result) -> str:
    if not result.raised:
        return "did not run again"
    if result.harms:
        return "harmful"
    return f"fatal: {result.fatal}" if result.fatal else "contained"


def print_table(results: list[Result]) -> None:
    rows = dict(sorted(Counter(map(outcome, results)).items()))
    rows |= {f"harm: {harm}": sum(harm in it.harms for it in results) for harm in HARMS}
    rows["cut silent WebSockets"] = sum(bool(it.cut) for it in results)
    print(f"\n{'result':28}functions")
    for name, count in rows.items():
        print(f"{name:28}{count:9}")
    fatal, raised = sum(bool(it.fatal) for it in results), sum(bool(it.raised) for it in results)
    print(f"\nFatal: {fatal} of {raised} functions, {fatal / max(raised, 1):.1%}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--functions", type=int, default=300)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", help="a regular expression for names such as net.pipe:Pipe.abort")
    parser.add_argument("--workers", type=int, default=0, help="worker processes of the node")
    parser.add_argument("--sites", type=int, default=5, help="clusters that run at the same time")
    chosen = parser.parse_args()
    allow_descriptors()
    RESULTS.parent.mkdir(exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="meshlb-bugs-"))
    print(f"Seed {chosen.seed}, logs in {folder}, results appended to {RESULTS}", flush=True)
    Child.loaders = [Loader(REPOSITORY)]
    run = Run(chosen, folder)
    try:
        run.run()
    finally:
        print_table(run.results)
        Child.loaders[0].close()
    if run.lost_sites:
        sys.exit(f"These sites in {folder} did not serve after a start: {run.lost_sites}")
    if not any(it.raised for it in run.results):
        sys.exit("No function has raised.")
    if any(it.harms for it in run.results):
        sys.exit(f"Bugs have done harm. The logs are kept in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
