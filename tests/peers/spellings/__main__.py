"""Sends generated spellings of closed pages through nodes to real servers, and lists the leaks."""

import argparse
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.peers.harness.child import Child
from tests.peers.spellings.trial import Trial


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--spellings", type=int, default=100_000)
    given = parser.parse_args()
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # Apache reads the pages as another user.
        try:
            with closing(Trial(Path(folder))) as trial:
                result = trial.run(seed=given.seed, count=given.spellings, shows_progress=True)
        finally:
            for child in Child.started:
                child.kill()

    share = given.spellings // len(result.without_node)
    print(f"Closed pages that {share:,} spellings reach without a node:", dict(result.without_node))
    print(
        f"{len(result.leaking_spellings):,} of {given.spellings:,} spellings reach a closed page "
        f"through a node, in {result.requests:,} requests"
    )
    sys.exit(bool(result.leaks))


main()
