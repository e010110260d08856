"""Uses and operates three nodes for a long time, and judges them by protocol/guarantees.md."""

import argparse
import json
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from tests.descriptors import allow_descriptors
from tests.own_network import MACHINE, isolated_python
from tests.peers.harness.history import RELEASES, extract
from tests.peers.harness.mesh import duties_given_up
from tests.peers.site.machines import Cable
from tests.peers.soak import resources, small_tables
from tests.peers.soak.judge import Judge, clock, describe
from tests.peers.soak.links import BadLink, shrink_buffers
from tests.peers.soak.logs import LogReader
from tests.peers.soak.operations import Operator
from tests.peers.soak.site import NO_ANSWER, SoakSite
from tests.peers.soak.streams import StreamUsers
from tests.peers.soak.users import Crowd

SAMPLE_S = 10.0
SAMPLES_PER_LINE = 3

VERDICT_DELAY_S = 30.0
"""How long an incident waits for its cause to appear in a log."""


class Soak:
    """One run at a site that has started."""

    def __init__(self, site: SoakSite, links: list[BadLink], seed: int) -> None:
        self.site, self.judge = site, Judge()
        self._crowd = Crowd(site, self.judge, seed)
        self._streams, self._links = StreamUsers(site, self.judge, seed), links
        self._operator = Operator(site, self.judge, seed)
        self._logs = [LogReader(node.name, node.log, self.judge) for node in site.nodes]
        self._histories = {node: [] for node in site.nodes}

    def run(self, duration_s: float) -> None:
        self.judge.announce(f"users begin at {time.strftime('%T', time.gmtime())} UTC")
        try:
            with ThreadPoolExecutor() as threads, self._streams.at_work(), self._crowd.at_work():
                jobs = [threads.submit(self._watch)]
                for link in self._links:
                    jobs.append(threads.submit(link.work, self.judge, self._crowd.is_over))
                self._operator.work(duration_s)
            for job in jobs:
                job.result()
        except KeyboardInterrupt:
            self.judge.defect("the cluster", "the run was interrupted")
        for link in self._links:
            if not link.packets:
                self.judge.defect("the site", f"no packet has crossed the link of {link.cable}")
        for log in self._logs:
            log.read()
        if resources.LEVEL_S_MIN <= duration_s <= self.judge.now():
            self._check_level(duration_s)
        self.judge.decide()

    def _watch(self) -> None:
        for number in count(1):
            if self._crowd.is_over.wait(SAMPLE_S):
                return
            self._measure()
            for log in self._logs:
                log.read()
            for violation in self.judge.decide(before=self.judge.now() - VERDICT_DELAY_S):
                print(describe(violation), flush=True)
            if number % SAMPLES_PER_LINE == 0:
                print(f"{clock(self.judge.now())}  {self._totals()}{self._usage()}", flush=True)

    def _measure(self) -> None:
        for node, history in self._histories.items():
            if node is self.site.absent:
                continue
            try:
                history.append((self.judge.now(), resources.measure(node)))
            except (*NO_ANSWER, AssertionError) as error:  # It may be between two processes.
                self.judge.announce(f"cannot measure {node.name}: {error}")
                continue
            with (node.folder / "resources.jsonl").open("a") as file:
                print(json.dumps(history[-1]), file=file)

    def _check_level(self, end: float) -> None:
        for node, history in self._histories.items():
            columns = [*resources.GROWTH_MAX] if node is self.site.steady else ["disk, MB"]
            for text in resources.growth(history, columns, end=end):
                self.judge.defect(node.name, text)

    def _totals(self) -> str:
        users, answers = self._crowd.users.total(), self._crowd.answers.total()
        return f"{users:,} users, {answers:,} answers, {len(self.judge.violations)} violations"

    def _usage(self) -> str:
        text = "; {0} has {memory, MB} MB, {descriptors} descriptors, {series} series"
        history = self._histories[self.site.steady]
        return text.format(self.site.steady.name, **history[-1][1]) if history else ""

    def report(self) -> str:
        lines = []
        for node, history in self._histories.items():
            title = node.name + ", which never restarts" * (node is self.site.steady)
            lines += ["", title, *resources.table(history)]
        lines += ["", f"{'protocol':<12}{'users':>10}{'answers':>10}"]
        for protocol, users in self._crowd.users.items():
            lines.append(f"{protocol:<12}{users:>10,}{self._crowd.answers[protocol]:>10,}")
        lines += ["", *self._streams.table(), ""]
        for link in self._links:
            counts = ", ".join(f"{fault} {it:,}" for fault, it in sorted(link.packets.items()))
            lines.append(f"Packets of {link.cable}: {counts}")
        lines += ["", f"Duties moved {duties_given_up(self.site.nodes)} times."]
        lines += ["", "Incidents with a cause:"]
        lines += [f"{times:>8}  {cause}" for cause, times in sorted(self.judge.explained.items())]
        if retries := self._operator.retries:
            lines += ["", "Commands that failed and were retried:"]
            lines += [f"{times:>8}  meshlb {name}" for name, times in sorted(retries.items())]
        if self.judge.now() < resources.LEVEL_S_MIN:
            lines += ["", f"Growth is judged in runs from {resources.LEVEL_S_MIN // 60} minutes."]
        return "\n".join([*lines, "", *self.judge.report(), self._totals()])


def _bad_links(site: SoakSite, seed: int) -> list[BadLink]:
    if not (reason := site.no_cables):
        try:
            shrink_buffers(site)
            return [BadLink(site, cable, seed) for cable in (Cable.CLIENTS, Cable.BACKENDS)]
        except (OSError, pytest.skip.Exception) as error:
            reason = str(error)
    print(f"The links lose nothing, because {reason}")
    return []


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.peers.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="run at least this long")
    parser.add_argument("--seed", type=int, default=0, help="decides the schedule")
    parser.add_argument("--release", choices=RELEASES, help="run this one, not the checkout")
    chosen = parser.parse_args()
    if MACHINE not in os.environ and (python := isolated_python(may_download=False)):
        command = [*shlex.split(python), *sys.orig_argv[1:]]
        os.execvp(command[0], command)
    allow_descriptors()
    for number in (signal.SIGTERM, signal.SIGHUP):  # An upgraded node would outlive this process.
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="meshlb-soak-"))
    print(f"Seed {chosen.seed}, {chosen.minutes:g} minutes, logs in {folder}", flush=True)
    with ExitStack() as stack:
        site = SoakSite(folder, stack)
        links = _bad_links(site, chosen.seed)
        if not site.control:
            print("There is no control, because haproxy is not installed")
        for node in site.nodes if chosen.release else ():
            node.cwd = extract(RELEASES[chosen.release], folder / f"{node.name}.program", "meshlb")
        if not chosen.release:  # A release may have other tables.
            site.steady.run_as(small_tables.__name__)
        site.start()
        soak = Soak(site, links, chosen.seed)
        soak.run(60 * chosen.minutes)
        print(report := soak.report(), flush=True)
    if soak.judge.violations:
        (folder / "report.txt").write_text(report + "\n")
        sys.exit(f"Seed {chosen.seed} has failed. The logs and this report are kept in {folder}")
    shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
