"""A seed that has shown a fault shows it again, in any process."""

import os
import subprocess
import sys
from pathlib import Path

from tests.sim.replay import SIMULATORS


def digests(*seeds: str, hash_seed: str) -> dict[str, str]:
    printed = subprocess.run(
        [sys.executable, "-m", "tests.sim.replay", *seeds],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    ).stdout
    return dict(line.split(": ") for line in printed.splitlines())


def test_one_seed_gives_one_run_however_python_orders_its_sets() -> None:
    first, again = digests("8", "7", hash_seed="1"), digests("7", hash_seed="4")
    assert again == {name: first[name] for name in again}
    assert len({*first.values()}) == 2 * len(SIMULATORS), "another seed gives another run"
