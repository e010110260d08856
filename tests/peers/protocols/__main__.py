"""Checks each feature with each protocol, in every variant of a node."""

import argparse
import sys
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.peers.harness.child import REPOSITORY, Child
from tests.peers.harness.loaded import Loader
from tests.peers.protocols.trial import Variant, reload, run_cells, upgrade


def works(variant: Variant, only: str) -> bool:
    with TemporaryDirectory() as folder:
        cells = run_cells(variant, Path(folder), only)
    failures = [f"  {name}: {failure}" for name, failure in cells.items() if failure]
    summary = f"{variant}: {len(cells) - len(failures)} of {len(cells)} cells work"
    print(summary, *failures, sep="\n", flush=True)
    return not failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="?", default="", help="a pattern, such as udp or splits-tcp")
    given = parser.parse_args()
    Child.loaders = [Loader(REPOSITORY)]
    variants = product((True, False), (0, 2), ([], [reload], [upgrade]))
    results = [works(Variant(*each), given.only) for each in variants]
    sys.exit(not all(results))


main()
