"""Sends the same traffic to a compiled and a plain node, with drawn configurations."""

import argparse
import asyncio
import multiprocessing
import os
import shutil
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from tests.peers.twins.compiled.comparison import (
    BATCH_CASES,
    COMPILED,
    Totals,
    comparison,
    sanitized,
)
from tests.peers.twins.compiled.playback import CASES
from tests.peers.twins.compiled.raw_cases import draw_raw_case
from tests.peers.twins.twin import Program


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many configurations to draw")
    parser.add_argument("--raw", action="store_true", help="draw only cases for TCP and UDP")
    parser.add_argument("--replay", type=Path, help="play the cases in this file, and show all")
    parser.add_argument("--sanitize", action="store_true", help="compile with AddressSanitizer")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="pairs of nodes")
    parser.add_argument("--patience", type=float, default=20, help="seconds to wait for a step")
    chosen = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="meshlb-twins-"))
    program = sanitized(folder / "source") if chosen.sanitize else COMPILED
    seeds = range(chosen.seed, chosen.seed + chosen.seeds)
    batches = [seeds[at : at + BATCH_CASES] for at in range(0, len(seeds), BATCH_CASES)]
    shares = [batches[job :: chosen.jobs] for job in range(min(chosen.jobs, len(batches)))]
    # Only a forked process has the functions of a package's `__main__`.
    with ProcessPoolExecutor(len(shares), multiprocessing.get_context("fork")) as jobs:
        totals = sum(jobs.map(partial(run, chosen, program, folder), shares), Totals())
    print(totals)
    if not totals.differences:
        shutil.rmtree(folder)
    sys.exit(bool(totals.differences) or not totals.is_plausible)


def run(chosen: argparse.Namespace, program: Program, folder: Path, batches: list[range]) -> Totals:
    async def compare() -> Totals:
        own = folder / f"from-{batches[0][0]}"
        async with comparison(own, compiled=program, patience_s=chosen.patience) as both:
            for seeds in batches:
                if chosen.replay:
                    cases = CASES.validate_json(chosen.replay.read_bytes())
                    found = await both.differences(cases, show=print)
                else:
                    draw = draw_raw_case if chosen.raw else both.draw
                    found = await both.differences([*map(draw, seeds)])
                for difference in found:
                    print(difference, flush=True)
        return both.totals

    return asyncio.run(compare())


if __name__ == "__main__":
    main()
